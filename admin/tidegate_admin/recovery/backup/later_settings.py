"""Chooses the settings of a restored service: the newest ones, unless they would delete data or can't be used."""

# ruff: noqa: PLC0415 # a bridge needs no core
from __future__ import annotations

import tempfile
import tomllib
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Final

from tidegate_admin.install.installation import Installation
from tidegate_admin.install.rollback import Rollback
from tidegate_admin.notices import Notice
from tidegate_admin.settings.quantities import in_numbers
from tidegate_runtime.files import read_text, replace_file
from tidegate_runtime.toml_text import with_values
from tidegate_wire.errors import ConfigError, TidegateError

ESSENTIAL: Final = ("core", "bridge")
"""A restore never leaves these out. An operator may have uninstalled them to move the server to another machine."""
_OF_THE_DATA: Final = ("node_id", "voters")


def keeping_data(service: Installation, earlier: str, later: str) -> tuple[str, list[str]]:
    """Return the later settings without the changes that would delete data, and a line about each such change.

    The files that the settings name need not exist yet. Raises `TidegateError` or `ValueError` for invalid settings.
    """
    old, new = in_numbers(tomllib.loads(earlier)), in_numbers(tomllib.loads(later))
    kept: dict[str, Any] = {name: old.get(name) for name in _OF_THE_DATA if old.get(name) != new.get(name)}
    lines, command = [], service.name.install_command
    retentions = (name for name in new if name.endswith("_retention_days"))
    if shorter := [name for name in retentions if float(new[name]) < float(old.get(name, "inf"))]:
        kept |= {name: old.get(name) for name in shorter}
        options = " ".join(f"--set {name}={float(new[name]):g}" for name in shorter)
        lines.append(f"the shorter retention of tidegate-{service.name}; to repeat it, run `{command} {options}`")
    before, wanted = ({key: str(value) for key, value in one.get("topic_defaults", {}).items()} for one in (old, new))
    if before != wanted:
        from tidegate_core.cluster.metadata.restored import settings_keeping_data

        if (safe := settings_keeping_data(before, wanted, {})) != wanted:
            kept["topic_defaults"] = safe or None
            setting = ", ".join(f'"{key}" = "{value}"' for key, value in wanted.items())
            remedy = f"write topic_defaults = {{{setting}}} into {service.config}, and run `{command}`"
            lines.append(f"the shorter default retention of streams; to repeat it, {remedy}")
    return with_values(later, kept) if kept else later, lines


def install_newest(
    services: list[Installation],
    earlier: Mapping[str, str | None],
    install: Callable[[Installation, str], None],
    rollback: Rollback,
) -> list[Notice]:
    """Install each service with its settings file, or else with the `earlier` settings of `Combined`.

    A service that has only later settings, and can't use them, is removed from the list. Raises what `install` raises.
    """
    notices = []
    for service in list(services):
        try:
            if str(service.name) in earlier:
                _check_data_dir(service)
            install(service, read_text(service.config))
        except TidegateError as error:
            if str(service.name) not in earlier:
                raise
            reason = str(error).partition("; nothing was")[0]
            if (text := earlier[str(service.name)]) is None:
                services.remove(service)
                outcome = f"tidegate-{service.name} is not installed; correct that, and run "
                outcome += f"`{service.name.install_command}`"
            else:
                rollback.protect(aside := service.config.with_suffix(".toml.later"))
                with suppress(FileNotFoundError):
                    replace_file(aside, service.config.read_bytes(), mode=0o600)
                install(service, text)
                outcome = f"the earlier settings are used, and the latest are in {aside}"
            notices.append(
                Notice("warning", f"the latest {service.config.name} does not work ({reason}), so {outcome}")
            )
    return notices


def _check_data_dir(service: Installation) -> None:
    if path := dict(service.settings()).get("data_dir"):
        try:
            tempfile.TemporaryFile(dir=next(one for one in (path, *path.parents) if one.exists())).close()
        except OSError as error:
            raise ConfigError(f"data_dir {path} can't be written: {error.strerror}") from error

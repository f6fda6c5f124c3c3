"""Installs each restored service with its newest settings, or with those of the backup if the newest don't work."""

import tempfile
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path

from tidegate_admin.install.installation import Installation
from tidegate_admin.install.rollback import Rollback
from tidegate_admin.notices import Notice
from tidegate_runtime.files import read_text, replace_file
from tidegate_wire.errors import ConfigError, TidegateError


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
                Notice("warning", f"the latest {service.config.name} does not work ({error.problem}), so {outcome}")
            )
    return notices


def _check_data_dir(service: Installation) -> None:
    if path := dict(service.settings()).get("data_dir"):
        try:
            tempfile.TemporaryFile(dir=next(filter(Path.exists, (path, *path.parents)))).close()
        except OSError as error:
            raise ConfigError(f"data_dir {path} can't be written: {error.strerror}") from error

"""Keeps what any command has changed on a server with that server's last backup."""

# ruff: noqa: PLC0415 # on any other machine, a command loads nothing for this
from __future__ import annotations

import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final

from tidegate_runtime.container import is_container

_PROBES: Final = ("status", "doctor")
WRITE_RECORDS: Final = ("mapping", "alarms", "config", "site", "device", "command", "bridge", "server", "status")
"""The internal streams are read after these commands. `status` writes nothing, but catches up on missed changes."""
NOT_REPEATED: Final = (
    "group reset",
    "group delete",
    "sink postgres remap",
    "sink postgres reload",
    "sink postgres retention",
    "sink postgres retry",
)
"""A restore prints these commands instead of repeating them."""
_NOTED_OPTIONS: Final = (
    "--to",
    "--stream",
    "--partition",
    "--topic",
    "--site",
    "--table",
    "--config",
    "--accept-loss",
    "--context",
    "--core",
)
"""Other options may hold a password."""
_CHANGE_THE_CORE: Final = ("reader", "user", "acl", "stream", "sink", "alarms", "mapping", "config")
_LEFT_OUT: Final = (["server", "restore"], ["server", "backup-changes"], ["completion"], ["service"])


@contextmanager
def changes_kept(words: Sequence[str], context: Any) -> Iterator[None]:
    """Wrap the command with these words and this Click context. One that fails may have changed something too."""
    root = Path(context.params.get("root") or os.environ.get("TIDEGATE_ROOT") or "/").absolute()
    has_backup = os.access(root / "etc/tidegate/last-backup.json", os.F_OK)
    if words[0] in _PROBES:
        _keep(words, root)
    elif list(words) == ["site", "sync"] and has_backup and not context.params["recover"]:
        from tidegate_admin.install.server.layout import ServerLayout
        from tidegate_admin.recovery.backup.changes import check_not_rolled_back

        check_not_rolled_back(ServerLayout(root))
    try:
        yield
        if has_backup and " ".join(words) in NOT_REPEATED:
            _note(words, context, root)
    finally:
        if words[0] not in _PROBES and list(words) not in _LEFT_OUT:
            _keep(words, root)


def _note(words: Sequence[str], context: Any, root: Path) -> None:
    from tidegate_admin.recovery.backup.not_repeated import note_command

    typed = list(words)
    for parameter in context.command.params:
        value, option = context.params.get(parameter.name), parameter.opts[0]
        if value and "--dry-run" in parameter.opts:
            return
        for one in value if isinstance(value, list | tuple) else filter(None, [value]):
            if not option.startswith("-"):
                typed.append(str(one))
            elif option in _NOTED_OPTIONS:
                typed += [option] if one is True else [option, str(one)]
    with suppress(OSError):  # the user may not change the server
        note_command(root / "etc/tidegate", typed)


def _is_beside_a_service(root: Path) -> bool:
    """A service's container lacks the backups and the CA's folder. `admin` keeps the changes within a minute."""
    from tidegate_admin.observe.doctor.service import running_service
    from tidegate_admin.service_names import installed_services

    return any(running_service(one.component, root / f"etc/tidegate/{one}.toml") for one in installed_services(root))


def _keep(words: Sequence[str], root: Path) -> None:
    if sys.platform != "linux":  # a server needs Linux
        return
    etc = root / "etc/tidegate"
    has_backup = os.access(etc / "last-backup.json", os.F_OK)
    if not (has_backup or (words[0] in _CHANGE_THE_CORE and os.access(etc / "core.toml", os.F_OK))):
        return
    if is_container() and _is_beside_a_service(root):
        return
    from tidegate_admin.install.server.layout import ServerLayout
    from tidegate_admin.recovery.backup.changes import copy_core_metadata, keep_changes
    from tidegate_cli.commands.notices import show_notices

    if not has_backup:  # `cluster restore` and `site sync --recover` need the copy too
        with suppress(OSError, ModuleNotFoundError):
            copy_core_metadata(ServerLayout(root), with_records=words[0] in WRITE_RECORDS)
        return
    notices = keep_changes(ServerLayout(root), probe=words[0] in _PROBES, with_records=words[0] in WRITE_RECORDS)
    if words[0] != "status":  # it lists them with all that needs attention
        show_notices(notices)

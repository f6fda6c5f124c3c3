"""Keeps what any command has changed on a server with that server's last backup.

`changes_kept` wraps every command, and knows none by name. A changed file is found by comparison. Any other change is
stated by the code that writes it, through `tidegate_runtime.writes`. So a new command needs no entry anywhere.
"""

import os
import sys
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from tidegate_runtime.container import is_container
from tidegate_runtime.writes import Write, writes_noted
lazy from tidegate_admin.install.server.layout import ServerLayout
lazy from tidegate_admin.notices import Notice
lazy from tidegate_admin.observe.doctor.service import running_service
lazy from tidegate_admin.recovery.backup.changes import check_not_rolled_back, copy_core_metadata, keep_changes
lazy from tidegate_admin.recovery.backup.not_repeated import note_command
lazy from tidegate_admin.service_names import installed_services
lazy from tidegate_cli.commands.notices import show_notices

_ATTRIBUTE: Final = "keeping"


@dataclass(frozen=True, slots=True, kw_only=True)
class Keeping:
    """A decorator with which a command states how it differs from the others."""

    afterwards: bool = True
    """Whether changes are kept when the command has finished."""
    catches_up: bool = False
    """Whether the internal streams are then read in any case, for the records that other machines have written."""
    noted_options: Collection[str] = ()
    """The options that a restore prints with the command, if it can't repeat it. Any other may hold a password."""

    def __call__[Function: Callable[..., None]](self, function: Function) -> Function:
        """Attach this to a command's function."""
        setattr(function, _ATTRIBUTE, self)
        return function


@contextmanager
def changes_kept(context: Any) -> Iterator[None]:
    """Wrap the command of this Click context. One that fails or is interrupted may have changed something too."""
    keeping: Keeping = getattr(context.command.callback, _ATTRIBUTE, Keeping())
    root = _root(context.params.get("root"))
    with writes_noted() as written:
        try:
            yield
            if Write.NOT_REPEATED in written and _has_backup(root):
                _note(context, keeping.noted_options, root)
        finally:
            if keeping.afterwards and (notices := _keep(root, written, catches_up=keeping.catches_up)):
                show_notices(notices)


def keep_now(written: set[Write]) -> list[Notice]:
    """Keep a change of a command that goes on running, such as the monitor. Return the warnings."""
    return _keep(_root(), written, catches_up=False)


def probe_backups(*, with_records: bool) -> list[Notice]:
    """Give this server's backups the changes that they lack, if it has any. Return the warnings."""
    if not (_has_backup(root := _root()) and _can_keep(root)):
        return []
    return keep_changes(ServerLayout(root), probe=True, with_records=with_records)


def refuse_if_rolled_back() -> None:
    """Raise `RefusedError` if this is a server whose backup has changes that it has forgotten."""
    if _has_backup(root := _root()):
        check_not_rolled_back(ServerLayout(root))


def _root(given: Path | None = None) -> Path:
    return Path(given or os.environ.get("TIDEGATE_ROOT") or "/").absolute()


def _has_backup(root: Path) -> bool:
    return os.access(root / "etc/tidegate/last-backup.json", os.F_OK)


def _can_keep(root: Path) -> bool:
    """A service's container lacks the backups and the CA's folder. `admin` keeps the changes within a minute."""
    if sys.platform != "linux":  # a server needs Linux
        return False
    if not is_container():
        return True
    services = installed_services(root)
    return not any(running_service(name.component, root / f"etc/tidegate/{name}.toml") for name in services)


def _note(context: Any, noted_options: Collection[str], root: Path) -> None:
    typed = context.command_path.split()[1:]  # a command that is built when it is called has no parent contexts
    for parameter in context.command.params:
        given, option = context.params.get(parameter.name), parameter.opts[0]
        for value in given if isinstance(given, list | tuple) else filter(None, [given]):
            if not option.startswith("-"):
                typed.append(str(value))
            elif option in noted_options:
                typed += [option] if value is True else [option, str(value)]
    with suppress(OSError):  # the user may not change the server
        note_command(root / "etc/tidegate", typed)


def _keep(root: Path, written: set[Write], *, catches_up: bool) -> list[Notice]:
    has_backup, has_records = _has_backup(root), Write.RECORDS in written
    changed_own_core = (has_records or Write.METADATA in written) and os.access(
        root / "etc/tidegate/core.toml", os.F_OK
    )
    if not ((has_backup or changed_own_core) and _can_keep(root)):
        return []
    if has_backup:
        return keep_changes(ServerLayout(root), with_records=has_records or catches_up)
    with suppress(OSError, ModuleNotFoundError):  # `cluster restore` and `site sync --recover` need the copy too
        copy_core_metadata(ServerLayout(root), with_records=has_records)
    return []

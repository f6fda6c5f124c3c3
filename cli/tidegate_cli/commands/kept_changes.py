"""Keeps what any command has changed on a server with that server's last backup."""

# ruff: noqa: PLC0415 # on any other machine, a command loads nothing for this
from __future__ import annotations

import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

_PROBES: Final = ("status", "doctor")
_CHANGE_THE_CORE: Final = ("reader", "user", "acl", "stream", "sink", "alarms")
_LEFT_OUT: Final = (["server", "restore"], ["server", "backup-changes"], ["completion"])


@contextmanager
def changes_kept(words: Sequence[str], root: Path | None) -> Iterator[None]:
    """Wrap the command with these words. One that fails may have changed something too."""
    root = Path(root or os.environ.get("TIDEGATE_ROOT") or "/").absolute()
    if words[0] in _PROBES:
        _keep(words, root)
    elif list(words) == ["site", "sync"] and os.access(root / "etc/tidegate/last-backup.json", os.F_OK):
        from tidegate_admin.machine.backup.changes import check_not_rolled_back
        from tidegate_admin.machine.server.layout import ServerLayout

        check_not_rolled_back(ServerLayout(root))
    try:
        yield
    finally:
        if words[0] not in _PROBES and list(words) not in _LEFT_OUT:
            _keep(words, root)


def _keep(words: Sequence[str], root: Path) -> None:
    if sys.platform != "linux":  # a server needs Linux
        return
    etc = root / "etc/tidegate"
    has_backup = os.access(etc / "last-backup.json", os.F_OK)
    if not (has_backup or (words[0] in _CHANGE_THE_CORE and os.access(etc / "core.toml", os.F_OK))):
        return
    from tidegate_admin.machine.backup.changes import copy_core_metadata, keep_changes
    from tidegate_admin.machine.server.layout import ServerLayout
    from tidegate_cli.commands.notices import show_notices

    if not has_backup:  # `cluster restore` needs the copy too
        with suppress(OSError, ModuleNotFoundError):
            copy_core_metadata(ServerLayout(root))
        return
    notices = keep_changes(ServerLayout(root), probe=words[0] in _PROBES)
    if words[0] != "status":  # it lists them with all that needs attention
        show_notices(notices)

"""Reads how much room this machine's daily backups take."""

from pathlib import Path

from tidegate_admin.observe.state.model import BackupsView
from tidegate_admin.recovery.backup.last import LastBackup, has_timer
from tidegate_admin.trust.contexts.store import ContextFile
from tidegate_runtime.disks.room import this_machine


def read_backups() -> BackupsView | None:
    """Return None without daily backups. Their disk is not touched, because a network share may hang."""
    etc = ContextFile.of_machine().path.parent
    last = LastBackup.read(etc)
    if (usage := last.daily_usage) is None or not has_timer(etc):
        return None
    folder = str(Path(last.daily_path).parent)
    return BackupsView(
        folder=folder,
        time_ms=last.daily_time_ms,
        machine=this_machine(),
        usage=usage,
        dumps_bytes=last.daily_dumps_bytes,
    )

"""Reads and writes the file `restored`, from which a restored node learns which logs come from the backup (ADR 0055).

It holds the backup's time and the end of each log, as JSON. A log that has grown beyond that end has already jumped, or
has caught up with other nodes, so the file never needs to change. Up to version 0.3.0 the file was empty.
"""

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from pathlib import Path

import structlog

from tidegate_core.log.files import replace_file
from tidegate_core.log.leaps import Mark
from tidegate_core.partition.data_dir import RESTORED_NAME
from tidegate_core.partition.partition import Partition

_log = structlog.get_logger()


@dataclass(frozen=True, slots=True)
class RestoreNote:
    """The content of the file."""

    backup_ms: int
    logs: Mapping[str, tuple[str, int]]
    """The topic id and the end offset of each log, by the name of its directory."""
    plan: Mark | None = None
    """Where the partitions continue. Without it, as in version 0.4.0, they make a large jump."""

    def is_as_restored(self, partition: Partition) -> bool:
        """Return whether a log comes from the backup, and nothing has been appended to it since."""
        topic_id, end_offset = self.logs.get(f"{partition.topic}-{partition.index}", ("", 0))
        return topic_id == partition.key.topic_id.hex and partition.log_end_offset <= end_offset

    def write(self, directory: Path) -> None:
        """Write the file durably. Raise OSError if that fails."""
        replace_file(directory / RESTORED_NAME, json.dumps(asdict(self)).encode() + b"\n", durable=True)


def read_restore_note(directory: Path) -> RestoreNote | None:
    """Return the note of a data directory, or None if it has no readable one. Raise OSError if the disk fails."""
    path = directory / RESTORED_NAME
    try:
        if not (data := path.read_bytes()):
            return None
        fields = json.loads(data)
        logs = {name: (str(topic_id), int(end)) for name, (topic_id, end) in fields["logs"].items()}
        plan = Mark(*map(int, fields["plan"])) if fields.get("plan") else None
        return RestoreNote(int(fields["backup_ms"]), logs, plan)
    except FileNotFoundError:
        return None
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        hint = "if the node has not run since the restore, restore it again: it would reuse offsets"
        _log.warning("restore_note_damaged", path=str(path), problem=repr(error), hint=hint)
        return None

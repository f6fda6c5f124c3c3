"""Reads and writes the evidence from which a restore chooses the next offset (ADR 0055)."""

import json
from pathlib import Path
from typing import Final

from tidegate_core.log.checkpoint import CHECKPOINT_NAME, load_checkpoint
from tidegate_core.log.files import seal, unseal
from tidegate_core.log.leaps import Mark
from tidegate_core.partition.restore_note import read_restore_note

MARK_NAME: Final = "offset-mark"
"""The file in a node's backup that has the highest next offset of its partitions, and the backup's time."""
_KIND: Final = b"TGOMARK1"


def encode_mark(mark: Mark) -> bytes:
    """Return the content of a file that holds a mark."""
    return seal(_KIND, json.dumps(mark._asdict()).encode() + b"\n")


def read_mark(file: Path) -> Mark | None:
    """Return None if the file does not exist. Raise DamagedFile or OSError if it can't be read."""
    try:
        fields = json.loads(unseal(_KIND, file.read_bytes()))
    except FileNotFoundError:
        return None
    return Mark(fields["offset"], fields["time_ms"])


def jumps_in(directory: Path) -> list[Mark]:
    """Return where the latest jumps of a data directory, or of its copy, ended. Raise DamagedFile or OSError."""
    note = read_restore_note(directory)
    marks = [note.plan] if note and note.plan else []
    for file in directory.glob(f"*/{CHECKPOINT_NAME}"):
        if checkpoint := load_checkpoint(file.parent):
            marks += [Mark(jump.to_offset, jump.time_ms) for _, jump in checkpoint.jumps[-1:]]
    return marks

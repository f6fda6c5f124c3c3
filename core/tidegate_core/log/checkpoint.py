"""Reads and writes a partition's `checkpoint` file, with state that the segments lack or that is slow to rebuild.

- `log_start_offset`: records before it were deleted, and must not reappear.
- `recovery_point`: everything before it is synced and verified, so startup scans only from here.
- `leader_epochs`: where each epoch begins (KIP-101).
- `voter_sets`: the voters from each offset on (KIP-853). Their control records may have been deleted.
- `compacted_to`: batches before it may lack records that compaction removed, here or on the leader.
- `segment_created_ms`: when the segment of the recovery point was created, for `segment.ms`.
- `segment_times`: each segment's end and time of last append, on the node's `RunningClock`.
- `controls`: the offset of each control record, and the number of offsets hidden from clients after it.
- `jumps`: the client offsets that were skipped after a loss, and when.

A missing or damaged file costs a full scan of the log, but never a record. The file holds its content twice, because
the voters can't be recovered from anywhere else once their records are deleted.

An unreplicated log also has the file `synced`, with the offset up to which records may have been acknowledged. That
distinguishes damage at the end of the log from a write that a crash interrupted.
"""

import json
import os
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from tidegate_core.log.client_offsets import JumpEntries, decode_jump_entries
from tidegate_core.log.files import DamagedFile, replace_file, seal, seal_twice, sync_directory, unseal, unseal_either
from tidegate_core.log.segment import OFFSET_ZERO, LogPosition
from tidegate_wire.identifiers import LeaderEpoch, NodeId, Offset

CHECKPOINT_NAME: Final = "checkpoint"
SYNCED_NAME: Final = "synced"
_SYNCED_KIND: Final = b"TGSYNCD1"
_KIND: Final = b"TGCHECK2"
_KIND_ONCE: Final = b"TGCHECK1"
"""The older format, from before voters were stored, which holds the content only once."""


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """The content of the file."""

    log_start_offset: Offset = OFFSET_ZERO
    recovery_point: LogPosition | None = None
    leader_epochs: tuple[tuple[LeaderEpoch, Offset], ...] = ()
    segment_created_ms: int = 0
    voter_sets: tuple[tuple[int, tuple[NodeId, ...]], ...] = ()
    compacted_to: Offset = OFFSET_ZERO
    segment_times: tuple[tuple[int, int], ...] | None = ()
    controls: tuple[tuple[int, int], ...] | None = ()
    """The control records. Both fields are None in a file from a version that did not store them."""
    jumps: JumpEntries = ()

    def encode(self) -> bytes:
        """Encode the checkpoint as readable JSON after a checksummed header."""
        point = self.recovery_point
        fields = {
            "log_start_offset": self.log_start_offset,
            "recovery_point": None if point is None else point._asdict(),
            "leader_epochs": self.leader_epochs,
            "segment_created_ms": self.segment_created_ms,
            "voter_sets": self.voter_sets,
            "compacted_to": self.compacted_to,
            "segment_times": self.segment_times,
            "controls": self.controls,
            "jumps": self.jumps,
        }
        return seal_twice(_KIND, json.dumps(fields).encode() + b"\n")

    @classmethod
    def decode(cls, data: bytes) -> Checkpoint:
        """Decode the output of `encode`. Raise DamagedFile if it is invalid."""
        try:
            fields = json.loads(_unseal(data))
            point = fields["recovery_point"]
            return cls(
                log_start_offset=Offset(fields["log_start_offset"]),
                recovery_point=None if point is None else LogPosition(**point),
                leader_epochs=tuple((LeaderEpoch(epoch), Offset(start)) for epoch, start in fields["leader_epochs"]),
                segment_created_ms=fields["segment_created_ms"],
                voter_sets=tuple(
                    (offset, tuple(NodeId(voter) for voter in voters))
                    for offset, voters in fields.get("voter_sets", ())
                ),
                compacted_to=Offset(fields.get("compacted_to", OFFSET_ZERO)),
                segment_times=_pairs(fields.get("segment_times")),
                controls=_pairs(fields.get("controls")),
                jumps=decode_jump_entries(fields.get("jumps", ())),
            )
        except (KeyError, TypeError) as error:
            raise DamagedFile(f"a field is missing or has the wrong type: {error}") from error


def _pairs(listed: list[list[int]] | None) -> tuple[tuple[int, int], ...] | None:
    return None if listed is None else tuple((first, second) for first, second in listed)


def _unseal(data: bytes) -> bytes:
    try:
        return unseal_either(_KIND, data)
    except DamagedFile:
        return unseal(_KIND_ONCE, data)


def load_checkpoint(directory: Path) -> Checkpoint | None:
    """Return the checkpoint in `directory`, or None. Raise DamagedFile if damaged, and OSError if unreadable."""
    try:
        return Checkpoint.decode((directory / CHECKPOINT_NAME).read_bytes())
    except FileNotFoundError:
        return None


class CheckpointWriter:
    """Writes the file from any thread; a slower thread never undoes what a faster one wrote."""

    def __init__(self, directory: Path, content: Checkpoint) -> None:
        self._path = directory / CHECKPOINT_NAME
        self._content = content
        self._lock = threading.Lock()
        self.generation = 0
        """Increases when the log is truncated or closed, which invalidates earlier recovery points."""

    @property
    def recovery_point(self) -> LogPosition | None:
        """The recovery point in the file."""
        return self._content.recovery_point

    def is_at(self, end: LogPosition) -> bool:
        """Return whether the file is up to date for a log that ends at `end`."""
        return self._content.recovery_point == end and self._content.segment_times is not None

    def advance(self, generation: int, content: Checkpoint, prepare: Callable[[], None]) -> None:
        """Advance the recovery point, after `prepare` has written what must be on disk first.

        Nothing is done if the log was truncated or closed since `generation`, or the point is further already.

        Raises:
            OSError: the file has its old content.
        """
        with self._lock:
            old, new = self._content.recovery_point, content.recovery_point
            assert new is not None
            if generation == self.generation and (old is None or old.offset <= new.offset):
                prepare()
                self._write(replace(content, log_start_offset=self._content.log_start_offset))

    def void(self) -> None:
        """Invalidate all pending recovery points, because the log is being truncated or closed."""
        with self._lock:
            self.generation += 1

    def raise_log_start(self, offset: Offset) -> None:
        """Durably raise the log start offset. On OSError, the file is unchanged."""
        with self._lock:
            if offset > self._content.log_start_offset:
                self._write(replace(self._content, log_start_offset=offset))

    def truncate(self, content: Checkpoint) -> None:
        """Move the recovery point back to that of `content`, before the log is truncated there.

        On OSError, the file is unchanged.
        """
        with self._lock:
            self.generation += 1
            old, new = self._content.recovery_point, content.recovery_point
            assert new is not None
            if old is None or old.offset > new.offset:
                self._write(replace(content, log_start_offset=self._content.log_start_offset))

    def begin_anew(self, write: Callable[[], Checkpoint]) -> None:
        """Reset the log. `write` replaces all its files, and returns the new checkpoint or raises OSError."""
        with self._lock:
            self.generation += 1
            self._content = write()

    def _write(self, content: Checkpoint) -> None:
        replace_file(self._path, content.encode(), durable=True)
        self._content = content


class SyncedEnd:
    """The file `synced`. It is written after each sync but not synced itself, so it may lag but is never ahead."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / SYNCED_NAME

    def load(self) -> Offset | None:
        """Return the stored offset, or None if the file is missing or damaged."""
        try:
            return Offset(int(unseal(_SYNCED_KIND, self._path.read_bytes())))
        except OSError, ValueError:
            return None

    def note(self, offset: Offset) -> None:
        """Record that everything before `offset` is on disk."""
        with suppress(OSError):
            descriptor = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o640)
            try:
                os.pwrite(descriptor, seal(_SYNCED_KIND, b"%020d\n" % offset), 0)
            finally:
                os.close(descriptor)

    def remove(self) -> None:
        """Remove the file, because the log is replicated from now on. On OSError, it may still exist."""
        if self._path.exists():
            self._path.unlink()
            sync_directory(self._path.parent)

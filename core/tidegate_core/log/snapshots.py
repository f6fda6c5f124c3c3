"""Stores snapshots of the state that a log's records produce, so that the state outlives those records.

`<offset>.snapshot` holds the producers, and `<offset>.state` the application's state (the metadata image). Both are
checksummed and synced. Two of each are kept that no truncation can remove, so that the older one can replace a damaged
newer one.

A follower whose log ends before the leader's starts installs a `PartitionSnapshot`: the length of a JSON header
(uint32), the header, the producers, and the state. A crash leaves either its old log or the new one:

1. The snapshot is written to the file `reset` and synced. This commits the reset.
2. All other files except the partition's identity are removed, and the snapshot's content is written and synced.
3. The file `reset` is removed. A start that finds this file resumes at step 2.
"""

import json
import struct
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import structlog

from tidegate_core.log.checkpoint import CHECKPOINT_NAME, Checkpoint
from tidegate_core.log.client_offsets import JumpEntries, decode_jump_entries
from tidegate_core.log.files import DELETED_SUFFIX, DamagedFile, replace_file, seal, sync_directory, unseal
from tidegate_core.log.identity import IDENTITY_NAME
from tidegate_core.log.producers import ProducerStates
from tidegate_core.log.reserve import Pool, using_reserve
from tidegate_core.log.segment import OFFSET_MAX, SEGMENT_SUFFIX, LogPosition, segment_path
from tidegate_wire.identifiers import LeaderEpoch, NodeId, Offset

SNAPSHOT_SUFFIX: Final = ".snapshot"
SNAPSHOTS_KEPT: Final = 2
_PRODUCERS_KIND: Final = b"TGPRODS1"

STATE_SUFFIX: Final = ".state"
STATES_KEPT: Final = 2
_STATE_KIND: Final = b"TGSTATE1"

_HEAD_BYTES: Final = struct.Struct(">I")

RESET_NAME: Final = "reset"
_RESET_KIND: Final = b"TGRESET1"

_logger = structlog.get_logger()


def write_snapshot(directory: Path, offset: Offset, states: ProducerStates, *, committed: Offset) -> None:
    """Durably write the producers as of `offset`, and remove old snapshots. Raise OSError if that fails.

    The log may be truncated down to `committed`, so the newest snapshot at or before that offset is always kept.
    """
    replace_file(
        directory / f"{offset:020d}{SNAPSHOT_SUFFIX}", seal(_PRODUCERS_KIND, states.encode(offset)), durable=True
    )
    old = [path for found, path in _newest_first(directory, SNAPSHOT_SUFFIX) if found <= committed]
    for path in old[SNAPSHOTS_KEPT:]:
        path.unlink(missing_ok=True)


def remove_snapshots(directory: Path, after: int) -> None:
    """Remove the snapshots after the offset `after`, where the log was truncated. Raise OSError if that fails."""
    for offset, path in _newest_first(directory, SNAPSHOT_SUFFIX):
        if offset > after:
            path.unlink(missing_ok=True)


def snapshot_offset(directory: Path, offset_max: int) -> Offset:
    """Return the offset of the newest snapshot at or below `offset_max`, or 0."""
    return Offset(next((offset for offset, _ in _newest_first(directory, SNAPSHOT_SUFFIX) if offset <= offset_max), 0))


def load_snapshot(directory: Path, offset_max: int = OFFSET_MAX) -> tuple[Offset, ProducerStates]:
    """Load the newest intact snapshot at or below `offset_max`, or return offset 0 and no producers.

    Raises OSError if a file can't be read.
    """
    for offset, path in _newest_first(directory, SNAPSHOT_SUFFIX):
        if offset > offset_max:
            continue
        try:
            return ProducerStates.decode(unseal(_PRODUCERS_KIND, path.read_bytes()))
        except (DamagedFile, ValueError) as error:
            _logger.warning("producer_snapshot_damaged", path=str(path), problem=str(error))
    return Offset(0), ProducerStates()


def _newest_first(directory: Path, suffix: str) -> list[tuple[Offset, Path]]:
    paths = [path for path in directory.glob(f"*{suffix}") if path.stem.isdigit()]
    return sorted(((Offset(int(path.stem)), path) for path in paths), reverse=True)


def write_app_state(directory: Path, offset: Offset, data: bytes) -> None:
    """Write the state as of `offset`, on disk when this returns, and remove old ones.

    Raises:
        OSError: it was not written.
    """
    replace_file(_state_path(directory, offset), seal(_STATE_KIND, data), durable=True)
    for _, path in _newest_first(directory, STATE_SUFFIX)[STATES_KEPT:]:
        path.unlink(missing_ok=True)


def app_state_at(directory: Path, offset: Offset) -> bytes | None:
    """Return the state as of `offset`, or None if there is none, as in most logs.

    Raises:
        OSError: the file can't be read.
        DamagedFile: it is not what was written.
    """
    try:
        data = _state_path(directory, offset).read_bytes()
    except FileNotFoundError:
        return None
    return unseal(_STATE_KIND, data)


def load_app_state(directory: Path) -> tuple[Offset, bytes] | None:
    """The newest whole state, and its offset.

    Raises:
        OSError: a file can't be read.
    """
    for offset, path in _newest_first(directory, STATE_SUFFIX):
        try:
            return offset, unseal(_STATE_KIND, path.read_bytes())
        except DamagedFile as error:
            _logger.error("state_damaged", path=str(path), problem=str(error))  # noqa: TRY400
    return None


def _state_path(directory: Path, offset: Offset) -> Path:
    return directory / f"{offset:020d}{STATE_SUFFIX}"


@dataclass(frozen=True, slots=True, kw_only=True)
class PartitionSnapshot:
    """The state of a partition as of `offset`, for a follower that starts there."""

    offset: Offset
    leader_epochs: tuple[tuple[LeaderEpoch, Offset], ...]
    """The epochs of the records before `offset`."""
    voters: tuple[NodeId, ...]
    producers: ProducerStates
    """The committed producer state, which may be later than `offset`. Replaying from `offset` gives the same state."""
    app_state: bytes | None
    compacted_to: Offset
    """Records before this offset were removed by compaction, tombstones among them."""
    controls: tuple[tuple[int, int], ...] = ()
    """The entries of `ClientOffsets` before `offset`."""
    jumps: JumpEntries = ()

    def encode(self) -> bytes:
        """Encode the snapshot for transfer to a follower."""
        producers = self.producers.encode(self.offset)
        head = json.dumps(
            {
                "offset": self.offset,
                "leader_epochs": self.leader_epochs,
                "voters": self.voters,
                "producers_bytes": len(producers),
                "has_app_state": self.app_state is not None,
                "compacted_to": self.compacted_to,
                "controls": self.controls,
                "jumps": self.jumps,
            }
        ).encode()
        return b"".join((_HEAD_BYTES.pack(len(head)), head, producers, self.app_state or b""))

    @classmethod
    def decode(cls, data: bytes) -> PartitionSnapshot:
        """Read what `encode` made.

        Raises:
            ValueError: the data is malformed.
        """
        try:
            (size,) = _HEAD_BYTES.unpack_from(data)
            at = _HEAD_BYTES.size + size
            head = json.loads(data[_HEAD_BYTES.size : at])
            end = at + head["producers_bytes"]
            _, producers = ProducerStates.decode(data[at:end])
            return cls(
                offset=Offset(int(head["offset"])),
                leader_epochs=tuple((LeaderEpoch(epoch), Offset(start)) for epoch, start in head["leader_epochs"]),
                voters=tuple(NodeId(int(voter)) for voter in head["voters"]),
                producers=producers,
                app_state=data[end:] if head["has_app_state"] else None,
                compacted_to=Offset(int(head["compacted_to"])),
                controls=tuple((int(offset), int(hidden)) for offset, hidden in head.get("controls", ())),
                jumps=decode_jump_entries(head.get("jumps", ())),
            )
        except (struct.error, KeyError, TypeError, RecursionError) as error:
            raise ValueError(f"not a partition's snapshot: {error!r}") from error


def decide_reset(directory: Path, snapshot: PartitionSnapshot) -> None:
    """Commit the reset (step 1). On OSError, the log is unchanged."""
    with using_reserve(directory.parent, Pool.RECOVERY):
        replace_file(directory / RESET_NAME, seal(_RESET_KIND, snapshot.encode()), durable=True)


def carry_out_reset(directory: Path, snapshot: PartitionSnapshot) -> tuple[Checkpoint, list[Path]]:
    """Run steps 2 and 3, which are idempotent. Return the new checkpoint and the files still to be freed.

    After an OSError, the next start finishes the reset.
    """
    gone = []
    for path in sorted(directory.iterdir()):
        if path.suffix == SEGMENT_SUFFIX:
            gone.append(path.rename(path.with_name(path.name + DELETED_SUFFIX)))
        elif path.name not in {RESET_NAME, IDENTITY_NAME} and path.suffix != DELETED_SUFFIX:
            path.unlink(missing_ok=True)
    offset = snapshot.offset
    write_snapshot(directory, offset, snapshot.producers, committed=offset)
    if snapshot.app_state is not None:
        write_app_state(directory, offset, snapshot.app_state)
    checkpoint = Checkpoint(
        log_start_offset=offset,
        recovery_point=LogPosition(offset, offset, 0),
        leader_epochs=snapshot.leader_epochs,
        voter_sets=((-1, snapshot.voters),),
        compacted_to=snapshot.compacted_to,
        controls=snapshot.controls,
        jumps=snapshot.jumps,
    )
    replace_file(directory / CHECKPOINT_NAME, checkpoint.encode(), durable=True)
    segment_path(directory, offset).touch(0o640)
    sync_directory(directory)
    (directory / RESET_NAME).unlink()
    sync_directory(directory)
    return checkpoint, gone


def finish_reset(directory: Path) -> list[Path]:
    """Finish an interrupted reset at startup, and return the files still to be freed.

    Raises OSError if the directory can't be changed, and DamagedFile if the file `reset` is unreadable.
    """
    try:
        data = (directory / RESET_NAME).read_bytes()
    except FileNotFoundError:
        return []
    try:
        snapshot = PartitionSnapshot.decode(unseal(_RESET_KIND, data))
    except ValueError as error:
        raise DamagedFile(f"{directory / RESET_NAME}: {error}") from error
    _, gone = carry_out_reset(directory, snapshot)
    _logger.info("reset_finished", partition=directory.name, offset=snapshot.offset)
    return gone

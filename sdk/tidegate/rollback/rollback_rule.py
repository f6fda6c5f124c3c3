"""Decides whether a position is still valid in a partition, and where to continue if it is not. It does no I/O."""

from collections.abc import Mapping, Sequence
from typing import Literal, NamedTuple

from tidegate.checkpoint import Checkpoint, Fingerprint
from tidegate.rollback.commit_record import CommitRecord
from tidegate_wire.kafka.offset_jumps import OffsetJump

Found = Fingerprint | Literal["lost", "deleted", "passed"]
"""What is at an offset now. It is `lost` if the partition ends before it, and `deleted` if retention has removed it.

It is `passed` if the partition has later records but not this one, as after compaction or an offset jump.
"""


class Claim(NamedTuple):
    """A position to check."""

    checkpoint: Checkpoint
    origin: Literal["on_assign", "start", "reading"]
    """With `start`, it comes from the group, `start` or a seek. With `reading`, the running consumer has reached it."""
    stored: CommitRecord | None = None
    """With `reading`: what the group had for the partition before."""
    is_plain: bool = False
    """The program gave a bare number. If nothing else explains why it is beyond the end, it may be a mistake."""

    def is_ahead_of(self, record: CommitRecord) -> bool:
        """Whether `on_assign` has given a position beyond the group's, as after a rollback or to skip a backlog."""
        return self.origin == "on_assign" and record.reach < self.checkpoint.offset


class Divergence(NamedTuple):
    """The history has changed after `agreed`."""

    agreed: int
    reason: str


def find_divergence(
    claim: Claim,
    found: Mapping[int, Found],
    *,
    stream_id: str = "",
    record: CommitRecord | None = None,
    jumps: Sequence[OffsetJump] = (),
) -> Divergence | None:
    """Compare a position with the partition's records, topic id and jumps, and with what the group has committed."""
    position, known_id, fingerprints = claim.checkpoint
    if known_id and stream_id and known_id != stream_id:
        return Divergence(0, "the stream was created again, or is on another cluster")
    found = {offset: "lost" if _jump_at(offset, jumps) else now for offset, now in found.items()}
    in_record = _first_difference(record.fingerprints, found) if record else None
    own = _first_difference(fingerprints, found)
    if own is None and found.get(position - 1) == "lost":
        jump = _jump_at(position - 1, jumps)  # the end of a jump is a valid position
        own = position - 1 if (position < jump.to_offset if jump else not claim.is_plain) else None
    if own is not None:
        known = record.fingerprints if record is not None and not fingerprints else fingerprints
        agreed = _agreed(known, found, min(own, own if in_record is None else in_record), jumps)
        if record is not None and in_record is None and record.reach <= own and not _is_restore(own, jumps):
            agreed = record.reach
        return Divergence(agreed, _describe(own, found))
    if record is not None and in_record is not None:
        agreed = _agreed(record.fingerprints, found, in_record, jumps)
        return Divergence(agreed, _describe(in_record, found)) if agreed < position else None
    reach = record.reach if record else 0
    if record is not None and claim.is_ahead_of(record) and not _is_skip(position, record, found, jumps):
        return Divergence(reach, f"the core has a record of deliveries to this group only up to offset {reach}")
    if claim.stored is not None and reach < min(claim.stored.reach, position):
        return Divergence(reach, f"the group's offset has gone back from {claim.stored.reach} to {reach}")
    return None


def _is_skip(position: int, record: CommitRecord, found: Mapping[int, Found], jumps: Sequence[OffsetJump]) -> bool:
    """Whether a position beyond the group's is the program's choice, and not a remnant of a lost history."""
    if record.delivered is not None:
        return False
    # The core jumps once a site reveals a rollback. Until then, it has given used offsets to other events.
    if any(jump.backup_ms is None and position <= jump.from_offset for jump in jumps):
        return False
    return found.get(position - 1) != "lost" or any(jump.to_offset == position for jump in jumps)


def _jump_at(offset: int, jumps: Sequence[OffsetJump]) -> OffsetJump | None:
    return next((jump for jump in jumps if jump.from_offset <= offset < jump.to_offset), None)


def _is_restore(offset: int, jumps: Sequence[OffsetJump]) -> bool:
    """Whether a restore from a backup has skipped the offset."""
    return (jump := _jump_at(offset, jumps)) is not None and jump.backup_ms is not None


def _first_difference(fingerprints: Sequence[Fingerprint], found: Mapping[int, Found]) -> int | None:
    for one in fingerprints:
        now = found.get(one.offset)
        if now == "lost" or (isinstance(now, Fingerprint) and not one.matches(now)):
            return one.offset
    return None


def _agreed(
    fingerprints: Sequence[Fingerprint], found: Mapping[int, Found], differing: int, jumps: Sequence[OffsetJump]
) -> int:
    """Return an offset before which the reader has had every record that the partition has now.

    A reader that has followed the restore of an older backup may lack the end of this one. After a rollback without a
    restore, the last record that matches proves nothing, because a resend may have put it back by chance.
    """
    if (jump := _jump_at(differing, jumps)) is not None and jump.continues_backup(differing):
        return jump.from_offset
    same = [one for one in fingerprints if one.offset < differing and isinstance(found.get(one.offset), Fingerprint)]
    proven = same if _is_restore(differing, jumps) else same[:-1]
    return proven[-1].offset + 1 if proven else 0


def _describe(offset: int, found: Mapping[int, Found]) -> str:
    if found[offset] == "lost":
        return f"the core no longer has the event at offset {offset}"
    return f"the core has another event at offset {offset}"

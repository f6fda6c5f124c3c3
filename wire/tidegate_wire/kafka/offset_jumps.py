"""Describes the offsets that a partition of the built-in core skipped after it lost records (ADR 0055).

A node returns the jumps of its replicas as the topic setting `JUMPS_SETTING`, if a request names that setting.
"""

import json
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

JUMPS_SETTING: Final = "tidegate.offset.jumps"

JUMPED_MIN: Final = 10**9
"""No jump ends below this offset. A partition whose offsets are all lower has no jump between them."""
_LARGE_MIN: Final = 10**15


class OffsetJump(NamedTuple):
    """No record has an offset from `from_offset` up to, but not including, `to_offset`."""

    from_offset: int
    to_offset: int
    time_ms: int
    """When the core noticed the loss."""
    backup_ms: int | None = None
    """The time of the restored backup.

    It is None if no restore caused the jump. Offsets shortly before `from_offset` may then have been used twice.
    """

    def continues_backup(self, offset: int) -> bool:
        """Return whether a skipped offset was reached by counting on from the restored backup, without another jump.

        A small jump ends at least `JUMPED_MIN` beyond each backup. After a large jump, all jumps are large, and one
        after the backup ends at that time in microseconds, or later.
        """
        if self.backup_ms is None:
            return False
        return offset < (self.from_offset + JUMPED_MIN if self.from_offset < _LARGE_MIN else 1000 * self.backup_ms)


def is_in_jump(jumps: Iterable[OffsetJump], offset: int) -> bool:
    """Return whether one of the jumps skipped this offset."""
    return any(jump.from_offset <= offset < jump.to_offset for jump in jumps)


def count_offsets(jumps: Iterable[OffsetJump], start: int, end: int) -> int:
    """Return how many offsets from `start` up to `end` were not skipped. It is 0 if `end` is before `start`."""
    count = end - start
    for jump in jumps:
        count -= max(0, min(end, jump.to_offset) - max(start, jump.from_offset))
    return max(0, count)


def offset_before(jumps: Sequence[OffsetJump], end: int, count: int) -> int:
    """Return `end - count`, where skipped offsets don't count. The result may be before the partition's start."""
    for jump in reversed(jumps):
        if jump.from_offset < end:
            after = max(0, end - jump.to_offset)
            if count <= after:
                break
            end, count = jump.from_offset, count - after
    return end - count


def offset_after(jumps: Iterable[OffsetJump], start: int, count: int) -> int:
    """Return `start + count`, where skipped offsets don't count."""
    for jump in jumps:
        if jump.to_offset > start:
            before = max(0, jump.from_offset - start)
            if count <= before:
                break
            start, count = jump.to_offset, count - before
    return start + count


def encode_jumps(by_partition: Mapping[int, Sequence[OffsetJump]]) -> str:
    """Return the value of `JUMPS_SETTING`."""
    return json.dumps({index: [jump._asdict() for jump in jumps] for index, jumps in by_partition.items()})


def decode_jumps(text: str) -> dict[int, tuple[OffsetJump, ...]]:
    """Read the value of `JUMPS_SETTING`, and ignore unknown fields. Raise ValueError if it is malformed."""
    try:
        return {
            int(index): tuple(OffsetJump(*(one[name] for name in OffsetJump._fields)) for one in jumps)
            for index, jumps in json.loads(text).items()
        }
    except (KeyError, TypeError, AttributeError) as error:
        raise ValueError(f"{JUMPS_SETTING} can't be read: {error!r}") from error

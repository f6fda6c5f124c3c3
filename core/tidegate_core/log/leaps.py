"""Chooses offsets, leader epochs and producer ids that a lost part of the cluster's history can't have used (ADR 0055).

A restored disk does not know how far the lost one had counted. But no counter grows faster than the clock, so each can
continue from the current time. If marks show how high the offsets were at some times, the offsets only need to advance
by the time since then. The functions do no I/O and read no clock.
"""

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from tidegate_wire.identifiers import LeaderEpoch

PER_MS: Final = 1000
"""Offsets and producer ids are assumed to grow by at most a million a second on average."""

NUMBER_MAX: Final = 2**53 - 2**48
"""No jump ends above this, because JavaScript and Prometheus can't count beyond 2**53."""
EPOCH_MAX: Final = 2**31 - 2**24

CLOCK_MIN_MS: Final = 1_735_689_600_000
CLOCK_MAX_MS: Final = 3_629_145_600_000
"""A time before 2025 or after 2084 is wrong. The seconds in between fit into a leader epoch."""

MARGIN_MS: Final = 1_000_000
SPREAD_MS: Final = 3_600_000
"""With a wrong clock, a counter advances by the margin plus a part of the spread that differs between attempts."""

SKEW_MS: Final = 60_000
"""A clock that lags a counter by less than this is not wrong. Another node's clock may have set that counter."""

CLAIM_AHEAD_MS: Final = 30 * 86_400_000
"""How far ahead of the clock an edge's receipt can move the offsets. A stolen edge could claim any offset."""

CLOCK_OFFSET_MIN: Final = CLOCK_MIN_MS * PER_MS
"""A large jump, which is one to the Unix time in microseconds, ends above this offset."""

PLAN_HOLDS_MS: Final = 3_600_000
"""A node that starts within this time after its restore continues exactly at the offset that the restore printed."""


class Mark(NamedTuple):
    """At `time_ms`, no partition was beyond `offset`."""

    offset: int
    time_ms: int

    def at(self, now_ms: int) -> int:
        """Return an offset that counting on from this mark can't have passed."""
        return self.offset + PER_MS * max(0, now_ms - self.time_ms)


class Loss(NamedTuple):
    """Why a partition's offsets jump."""

    time_ms: int
    """When the core noticed the loss."""
    backup_ms: int | None = None
    """The time of the restored backup, if there was a restore."""
    to_offset: int = 0
    """Where the restore has decided to continue. With 0, the jump is a large one."""


def is_plausible(now_ms: int, backup_ms: int | None = None) -> bool:
    """Return whether the clock can be right, given that it must be later than the backup."""
    return max(CLOCK_MIN_MS, backup_ms or 0) <= now_ms < CLOCK_MAX_MS


def plan_restore(
    now_ms: int, backup_ms: int, backups: Sequence[Mark], jumps: Sequence[Mark], *, is_complete: bool
) -> Mark | None:
    """Return where all partitions of a cluster's only node continue, or None if the clock can't be right.

    `backups` are the marks of the cluster's backups, and `jumps` those of its known earlier jumps. Every backup counts,
    because each may have been restored before. Without `is_complete`, some of that evidence is missing.
    """
    if not is_plausible(now_ms, backup_ms):
        return None
    jumps = [one for one in jumps if all(one.offset > backup.offset for backup in backups)]  # else a backup covers it
    margin, marks = MARGIN_MS * PER_MS, [*backups, *jumps]
    if is_complete and backups and all(CLOCK_MIN_MS <= one.time_ms <= now_ms for one in marks):
        small = max([*(one.at(now_ms) + margin for one in backups), *(one.at(now_ms) for one in jumps)])
        if small < CLOCK_OFFSET_MIN:
            return Mark(small, now_ms)
    large = now_ms * PER_MS
    for one in marks:  # a fast clock or a receipt may have put a mark ahead of the clock
        if one.offset >= CLOCK_OFFSET_MIN and (one.offset >= now_ms * PER_MS or one.offset > one.time_ms * PER_MS):
            since_ms = next((ms for ms in (one.time_ms, backup_ms) if CLOCK_MIN_MS <= ms <= now_ms), now_ms)
            large = max(large, Mark(one.offset + margin, since_ms).at(now_ms))
    return Mark(min(large, NUMBER_MAX), now_ms)


def planned_offset(plan: Mark, now_ms: int) -> int:
    """Return where a restored node continues. If it starts late, the server that it replaces may have run meanwhile."""
    is_late = is_plausible(now_ms) and now_ms - plan.time_ms > PLAN_HOLDS_MS
    return min(plan.at(now_ms), NUMBER_MAX) if is_late else plan.offset


def offset_after_loss(next_offset: int, now_ms: int, backup_ms: int | None, *, claimed: int = 0) -> int:
    """Return the end of a large jump from `next_offset`. A receipt has `claimed` an offset."""
    trusted_ms = now_ms if is_plausible(now_ms) else CLOCK_MIN_MS
    used = max(next_offset, min(claimed, (trusted_ms + CLAIM_AHEAD_MS) * PER_MS))
    return max(next_offset, min(_beyond(used, now_ms, backup_ms, lambda ms: ms * PER_MS), NUMBER_MAX))


def epoch_after_loss(last_epoch: int, now_ms: int, backup_ms: int | None) -> LeaderEpoch:
    """Return the lowest epoch for the next leader. Clients ignore a leader whose epoch is lower than one they know."""
    leapt = min(_beyond(last_epoch, now_ms, backup_ms, lambda ms: (ms - CLOCK_MIN_MS) // 1000), EPOCH_MAX)
    return LeaderEpoch(max(last_epoch + 1, leapt))


def first_producer_id(next_id: int, now_ms: int, *, may_have_lost: bool) -> int:
    """Return where the next block of producer ids starts. With `may_have_lost`, `next_id` may be rolled back."""
    if may_have_lost:
        return max(next_id, min(_beyond(next_id, now_ms, None, lambda ms: ms * PER_MS), NUMBER_MAX))
    return max(next_id, now_ms * PER_MS) if is_plausible(now_ms) else next_id


def _beyond(used: int, now_ms: int, backup_ms: int | None, at: Callable[[int], int]) -> int:
    """Return a number above `used` that grows with the clock. `at` converts a time to the counter's scale."""
    if backup_ms is not None and not is_plausible(backup_ms):
        backup_ms = None
    floor = max(used, at(backup_ms or CLOCK_MIN_MS))
    if is_plausible(now_ms, backup_ms):
        if backup_ms is not None:  # this is at(now_ms), unless an earlier wrong clock has put the counter ahead
            return floor + max(at(now_ms) - at(backup_ms), 1)
        if at(now_ms) > used:
            return at(now_ms)
        if at(now_ms + SKEW_MS) > used:
            return used + at(CLOCK_MIN_MS + 1000 + now_ms % 1000) - at(CLOCK_MIN_MS)
    return floor + at(CLOCK_MIN_MS + MARGIN_MS + now_ms % SPREAD_MS) - at(CLOCK_MIN_MS)

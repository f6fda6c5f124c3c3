"""Chooses offsets, leader epochs and producer ids that a lost part of the cluster's history can't have used (ADR 0055).

A restored disk does not know how far the lost one had counted. But no counter grows faster than the clock, so each can
continue from the current time. The functions do no I/O and read no clock.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from tidegate_wire.identifiers import LeaderEpoch

PER_MS: Final = 1000
"""Offsets and producer ids continue at the Unix time in microseconds. That allows a million a second on average."""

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


class Loss(NamedTuple):
    """Why a partition's offsets jump."""

    time_ms: int
    """When the core noticed the loss."""
    backup_ms: int | None = None
    """The time of the restored backup, if there was a restore."""


def is_plausible(now_ms: int, backup_ms: int | None = None) -> bool:
    """Return whether the clock can be right, given that it must be later than the backup."""
    return max(CLOCK_MIN_MS, backup_ms or 0) <= now_ms < CLOCK_MAX_MS


def offset_after_loss(next_offset: int, now_ms: int, backup_ms: int | None, *, claimed: int = 0) -> int:
    """Return the next offset of a partition that would continue at `next_offset`. A receipt has `claimed` an offset."""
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

"""The exact ends of jumps, at the boundaries of each rule. `test_restore_histories.py` checks their invariant."""

import pytest

from tidegate_core.log.leaps import (
    CLOCK_MAX_MS,
    CLOCK_MIN_MS,
    CLOCK_OFFSET_MIN,
    EPOCH_MAX,
    NUMBER_MAX,
    Mark,
    epoch_after_loss,
    first_producer_id,
    is_plausible,
    offset_after_loss,
    plan_restore,
    planned_offset,
)

HOUR_MS, DAY_MS = 3_600_000, 86_400_000
BACKUP_MS = 1_800_000_000_000
NOW_MS = BACKUP_MS + 60_250
SINCE_BACKUP, MARGIN, CLOCK = 60_250_000, 10**9, 1000 * NOW_MS
"""These are numbers of offsets. The last one is the Unix time in microseconds."""
OWN = Mark(5000, BACKUP_MS)
AHEAD = CLOCK + 10**12


def test_a_clock_is_plausible_from_2025_and_from_the_backup_until_2084():
    times_ms = (CLOCK_MIN_MS - 1, CLOCK_MIN_MS, CLOCK_MAX_MS - 1, CLOCK_MAX_MS)
    assert [is_plausible(now_ms) for now_ms in times_ms] == [False, True, True, False]
    assert [is_plausible(now_ms, BACKUP_MS) for now_ms in (BACKUP_MS - 1, BACKUP_MS)] == [False, True]


def test_a_mark_rises_with_the_time_and_never_falls():
    assert [OWN.at(BACKUP_MS + elapsed_ms) for elapsed_ms in (-5, 0, 2)] == [5000, 5000, 7000]


PLANS = {
    "one backup": ([OWN], [], 5000 + SINCE_BACKUP + MARGIN),
    "a backup of this moment": ([OWN, Mark(10**9, NOW_MS)], [], 10**9 + MARGIN),
    "a backup of the earliest time": ([Mark(0, CLOCK_MIN_MS)], [], CLOCK - CLOCK_OFFSET_MIN + MARGIN),
    "a jump, which has its margin already": ([OWN], [Mark(10**10, BACKUP_MS)], 10**10 + SINCE_BACKUP),
    "a jump that a backup has reached": ([OWN], [Mark(5000, 0)], 5000 + SINCE_BACKUP + MARGIN),
    "no backup's mark": ([], [Mark(5000, BACKUP_MS)], CLOCK),
    "a mark from the future": ([OWN, Mark(6000, NOW_MS + 1)], [], CLOCK),
    "a mark from before 2025": ([OWN], [Mark(6000, CLOCK_MIN_MS - 1)], CLOCK),
    "a small jump would reach the large ones": ([Mark(CLOCK_OFFSET_MIN - MARGIN, NOW_MS)], [], CLOCK),
    "an earlier large jump": ([OWN], [Mark(1000 * BACKUP_MS, BACKUP_MS)], CLOCK),
    "a large jump of this moment": ([OWN], [Mark(CLOCK, NOW_MS)], CLOCK + MARGIN),
    "a mark ahead of its time": ([OWN], [Mark(1000 * BACKUP_MS + 1, BACKUP_MS)], CLOCK + 1 + MARGIN),
    "a mark ahead since 2025": ([OWN], [Mark(CLOCK_OFFSET_MIN + 1, CLOCK_MIN_MS)], CLOCK + 1 + MARGIN),
    "a mark of a fast clock": ([OWN], [Mark(AHEAD, AHEAD // 1000)], AHEAD + SINCE_BACKUP + MARGIN),
    "two marks ahead": ([OWN], [Mark(AHEAD, NOW_MS), Mark(CLOCK, NOW_MS)], AHEAD + MARGIN),
    "a mark at the limit": ([OWN], [Mark(NUMBER_MAX, NOW_MS)], NUMBER_MAX),
}


@pytest.mark.parametrize(("backups", "jumps", "offset"), PLANS.values(), ids=PLANS)
def test_a_restore_continues_above_every_mark(backups, jumps, offset):
    assert plan_restore(NOW_MS, BACKUP_MS, backups, jumps, is_complete=True) == Mark(offset, NOW_MS)


def test_a_large_mark_with_a_wrong_time_counts_from_the_backup():
    plan = plan_restore(NOW_MS, CLOCK_MIN_MS, [], [Mark(CLOCK_OFFSET_MIN, 0)], is_complete=True)
    assert plan == Mark(CLOCK + MARGIN, NOW_MS)


def test_a_restore_with_incomplete_evidence_or_wrong_times_relies_on_the_clock_or_has_no_plan():
    assert plan_restore(NOW_MS, BACKUP_MS, [OWN], [], is_complete=False) == Mark(CLOCK, NOW_MS)
    assert plan_restore(NOW_MS, 0, [Mark(AHEAD, 0)], [], is_complete=True) == Mark(AHEAD + MARGIN, NOW_MS)
    assert plan_restore(BACKUP_MS - 1, BACKUP_MS, [OWN], [], is_complete=True) is None


def test_a_node_that_starts_more_than_an_hour_after_its_restore_continues_further():
    starts_ms = (BACKUP_MS + HOUR_MS, BACKUP_MS + HOUR_MS + 1, CLOCK_MAX_MS)
    assert [planned_offset(OWN, now_ms) for now_ms in starts_ms] == [5000, 5000 + 1000 * (HOUR_MS + 1), 5000]
    assert planned_offset(Mark(NUMBER_MAX, BACKUP_MS), BACKUP_MS + DAY_MS) == NUMBER_MAX


LOSSES = {
    "a restore": (5000, NOW_MS, BACKUP_MS, CLOCK),
    "a restore in the backup's millisecond": (5000, BACKUP_MS, BACKUP_MS, 1000 * BACKUP_MS + 1),
    "offsets ahead of the clock": (AHEAD, NOW_MS, BACKUP_MS, AHEAD + SINCE_BACKUP),
    "a backup with a wrong time": (5000, NOW_MS, CLOCK_MAX_MS, CLOCK),
    "a rollback": (CLOCK - 1, NOW_MS, None, CLOCK),
    "a rollback just after a jump": (CLOCK, NOW_MS, None, CLOCK + 1_250_000),
    "a clock that lags by a minute": (CLOCK + 60 * 10**6, NOW_MS, None, CLOCK + 60 * 10**6 + MARGIN + 60_250_000),
    "a clock before the backup": (5000, BACKUP_MS - HOUR_MS + 7, BACKUP_MS, 1000 * BACKUP_MS + MARGIN + 7000),
    "a clock before 2025": (5000, 7, None, CLOCK_OFFSET_MIN + MARGIN + 7000),
    "offsets beyond the limit": (NUMBER_MAX + 1, NOW_MS, None, NUMBER_MAX + 1),
}


@pytest.mark.parametrize(("next_offset", "now_ms", "backup_ms", "expected"), LOSSES.values(), ids=LOSSES)
def test_a_large_jump_follows_the_clock_or_else_advances_by_a_margin(next_offset, now_ms, backup_ms, expected):
    assert offset_after_loss(next_offset, now_ms, backup_ms) == expected


def test_a_receipt_moves_the_offsets_at_most_30_days_ahead_of_a_plausible_clock():
    assert offset_after_loss(0, NOW_MS, BACKUP_MS, claimed=AHEAD) == AHEAD + SINCE_BACKUP
    assert offset_after_loss(0, NOW_MS, BACKUP_MS, claimed=2**62) == CLOCK + 30_000 * DAY_MS + SINCE_BACKUP
    assert offset_after_loss(0, 0, None, claimed=2**62) == CLOCK_OFFSET_MIN + 30_000 * DAY_MS + MARGIN


def test_an_epoch_continues_at_the_seconds_since_2025_and_always_rises():
    assert epoch_after_loss(7, NOW_MS, BACKUP_MS) == 64_310_460
    assert epoch_after_loss(10**9, NOW_MS, BACKUP_MS) == 10**9 + 60
    assert epoch_after_loss(EPOCH_MAX, NOW_MS, BACKUP_MS) == EPOCH_MAX + 1


def test_producer_ids_start_at_a_plausible_clock_and_never_go_back():
    cases = ((7, NOW_MS), (AHEAD, NOW_MS), (7, CLOCK_MAX_MS))
    assert [first_producer_id(*case, may_have_lost=False) for case in cases] == [CLOCK, AHEAD, 7]
    cases = ((7, NOW_MS), (CLOCK, NOW_MS), (NUMBER_MAX - 1, NOW_MS), (NUMBER_MAX + 1, NOW_MS))
    expected = [CLOCK, CLOCK + 1_250_000, NUMBER_MAX, NUMBER_MAX + 1]
    assert [first_producer_id(*case, may_have_lost=True) for case in cases] == expected

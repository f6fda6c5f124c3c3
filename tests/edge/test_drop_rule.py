"""Tests how many of its oldest events a full log drops, and which events have expired."""

from itertools import product

import pytest

from tidegate_edge.event_log import drop_rule
from tidegate_edge.event_log.drop_rule import BIRTHS_BYTES_MAX, STEP_BYTES, Limit
from tidegate_edge.event_log.event import INDEX_BYTES
from tidegate_edge.event_log.state import LogLimits, LogStats, StreamState
from tidegate_edge.stream_policy import StreamPolicy

KIB, MIB = 2**10, 2**20


def event(size_bytes):
    return [bytes(size_bytes - INDEX_BYTES)]


def test_a_log_below_its_limit_drops_nothing_and_needs_no_query():
    assert Limit(100, False, 5).to_drop(99, pytest.fail, pytest.fail) is None


@pytest.mark.parametrize(
    ("used", "unsent", "own", "amount"),
    [
        (141, 141, 141, 15),
        (150, 150, 150, 24),
        (150, 35, 150, 15),  # a quarter of the limit is left to the newest events
        (150, 34, 150, None),
        (150, 150, 21, 11),  # a higher priority has its share, and the margin takes at most half of that
        (150, 150, 20, None),
    ],
)
def test_the_excess_and_the_margin_are_dropped_unless_they_are_protected(used, unsent, own, amount):
    limit = Limit(99, False, 15).for_rank(2, 21)
    assert limit.to_drop(used, lambda: unsent, lambda: own) == amount


def test_no_more_than_the_margin_is_dropped_beyond_the_limit_or_from_the_newest_events():
    limit = Limit(40, False, 3).for_rank(1, 10)
    for used, unsent, own in product(range(45, 70, 2), range(0, 45, 2), range(0, 45, 2)):
        if amount := limit.to_drop(used, unsent.__int__, own.__int__):
            assert (used - amount >= 47, unsent - amount >= 9, own - amount >= 7) == (True, True, True)


@pytest.mark.parametrize(
    ("is_bytes", "amount", "size_bytes", "taken"),
    [(True, 300, 100, 4), (True, 301, 100, 5), (False, 3, 100, 4), (False, 5, STEP_BYTES // 2, 3)],
)
def test_events_are_taken_up_to_the_amount_or_one_step(is_bytes, amount, size_bytes, taken):
    kept_birth = []
    oldest = iter([kept_birth, *[event(size_bytes)] * 9])
    assert Limit(10_000, is_bytes, 1_000).take(amount, oldest, is_last_resort=True)
    assert len(list(oldest)) == 10 - taken


@pytest.mark.parametrize(("size", "margin", "fewest"), [(100, 3, 3), (11, 3, 2), (100, 1, 1)])
def test_a_trickle_is_dropped_only_to_spare_a_higher_priority(size, margin, fewest):
    limit = Limit(size, False, margin)
    assert limit.take(50, [event(20)] * fewest, is_last_resort=True)
    assert not limit.take(50, [event(20)] * (fewest - 1), is_last_resort=True)
    assert limit.take(50, [event(20)] * (fewest - 1), is_last_resort=False)


@pytest.mark.parametrize(
    ("size_bytes", "loss_records", "log_margin", "stream_margin"),
    [
        (16 * KIB + 1, 0, 4 * KIB, 2 * KIB),
        (128 * KIB, 0, 8 * KIB, 8 * KIB),
        (MIB + 1, 0, 16 * KIB, 16 * KIB),
        (MIB, 20, 20 * KIB, 20 * KIB),
        (MIB, 1_000, 256 * KIB, 128 * KIB),
        (1_024 * MIB, 0, MIB, MIB),
    ],
)
def test_the_margin_in_bytes_grows_with_the_limit_and_loss_records(size_bytes, loss_records, log_margin, stream_margin):
    assert drop_rule.bytes_limit(size_bytes, loss_records) == Limit(size_bytes, True, log_margin)
    assert drop_rule.stream_limit(size_bytes, loss_records) == Limit(size_bytes, True, stream_margin)


@pytest.mark.parametrize(
    ("events", "loss_records", "margin"),
    [(6_400, 0, 2), (6_400, 3, 32), (6_401, 99, 100), (100, 99, 32), (21, 99, 10), (1, 99, 2), (10**6, 999, 4_096)],
)
def test_the_margin_in_events_grows_with_the_limit_and_loss_records(events, loss_records, margin):
    assert drop_rule.events_limit(events, loss_records) == Limit(events, False, margin)


@pytest.mark.parametrize(
    ("events", "kept_events", "events_max", "used_bytes", "is_full"),
    [
        (5, 1, 5, 0, True),
        (4, 0, 5, 99, False),
        (1, 0, None, 100, True),
        (0, 0, None, 100, False),
        (1, 1, None, 100, False),
    ],
)
def test_only_a_backlog_fills_the_log(events, kept_events, events_max, used_bytes, is_full):
    stats = LogStats({"events": StreamState(1, "events", events=events, kept_events=kept_events)})
    assert drop_rule.is_full(stats, LogLimits(backlog_events_max=events_max), lambda: used_bytes, 100) is is_full


def test_births_may_take_a_quarter_of_the_lowest_limit():
    policies = {"small": StreamPolicy(backlog_bytes_max=MIB + 1), "large": StreamPolicy(backlog_bytes_max=16 * MIB)}
    limits = LogLimits(backlog_bytes_max=8 * MIB, backlog_events_max=41, policies=policies)
    assert drop_rule.births_max(limits, "small") == (MIB // 4, 10)
    assert drop_rule.births_max(limits, "large") == drop_rule.births_max(limits, "other") == (2 * MIB, 10)
    bytes_max, count_max = drop_rule.births_max(LogLimits(), "other")
    assert bytes_max == BIRTHS_BYTES_MAX < count_max


def test_a_full_log_waits_a_second_before_it_drops_an_expired_event():
    assert (drop_rule.is_overdue(6_000, 5_000), drop_rule.is_overdue(6_001, 5_000)) == (False, True)


@pytest.mark.parametrize(
    ("ages_ms", "size_bytes", "count", "is_done"),
    [
        ([12, 11, 10, 12], 100, 2, True),
        ([12, 11, 11], STEP_BYTES // 2, 2, False),
        ([12, 11], STEP_BYTES - 1, 2, False),
        ([], 100, 0, True),
    ],
)
def test_events_expire_in_steps_up_to_the_first_that_is_young_enough(ages_ms, size_bytes, count, is_done):
    taken = []

    def take(age_ms):
        taken.append(age_ms)
        return event(size_bytes)

    assert drop_rule.take_expired(ages_ms, int, 10, take) is is_done
    assert taken == ages_ms[:count]

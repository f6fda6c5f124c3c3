"""Tests rates and histories with an injected clock."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tidegate_admin.observe.state.cluster import ELECTIONS_MAX, ElectionDetector
from tidegate_admin.observe.state.rates import HISTORY_S, MARKS_MAX, STEP_MS, CounterRate, RateHistory, WatermarkHistory


def test_a_counters_rate_is_what_it_grew_by_over_the_last_seconds() -> None:
    rate = CounterRate(3.0)
    assert rate.read(1_000, 10.0) == 0
    assert rate.read(1_100, 11.0) == 100
    for second in range(12, 30):
        rate.read(1_100 + 50 * (second - 11), float(second))
    assert rate.per_s == pytest.approx(50)


def test_a_counter_that_was_restarted_has_no_rate_until_it_is_read_twice() -> None:
    rate = CounterRate()
    rate.read(5_000, 1.0)
    rate.read(6_000, 2.0)
    assert rate.read(10, 3.0) == 0
    assert rate.read(20, 4.0) == 10


def test_a_clock_that_was_set_back_has_no_rate_until_it_went_on() -> None:
    rate = CounterRate()
    rate.read(100, 1_000.0)
    assert rate.read(200, 500.0) == 0
    assert rate.read(210, 501.0) == 10


@given(st.lists(st.tuples(st.integers(0, 2**63), st.floats(0, 1e10)), max_size=50))
def test_a_rate_is_never_negative_whatever_is_read(readings: list[tuple[int, float]]) -> None:
    rate = CounterRate()
    for value, now_s in readings:
        assert rate.read(value, now_s) >= 0


def test_a_history_has_one_value_a_second_and_two_minutes_of_them() -> None:
    history = RateHistory()
    for quarter in range(4 * 300):
        history.add(float(quarter // 4), 7.0 + quarter / 4)
    assert history.values == tuple(float(value) for value in range(300 - HISTORY_S, 300))


def test_a_second_that_was_missed_has_the_rate_before_and_a_minute_that_was_missed_has_none() -> None:
    history = RateHistory()
    history.add(5.0, 1.0)
    history.add(6.0, 3.0)
    assert history.values == (5.0, 5.0, 6.0)
    history.add(7.0, 13.0)
    assert history.values == (5.0, 5.0, 6.0, *[0.0] * 9, 7.0)


def test_an_offset_was_written_when_the_watermark_passed_it() -> None:
    history = WatermarkHistory()
    for step in range(20):
        history.add(100 * step, 1_000_000 + STEP_MS * step)
    assert history.written_ms(100) == 1_000_000 + STEP_MS
    assert history.written_ms(150) == 1_000_000 + STEP_MS + STEP_MS // 2
    assert history.written_ms(1_899) == pytest.approx(1_000_000 + STEP_MS * 19, abs=STEP_MS / 50)
    assert history.written_ms(1_900) is None, "it is not there yet"


def test_an_offset_that_came_after_a_pause_was_not_written_during_it() -> None:
    history = WatermarkHistory()
    for second in range(600):
        history.add(100, 1_000 * second)
    history.add(200, 600_000)
    written = history.written_ms(100)
    assert written is not None
    assert written >= 590_000


def test_offsets_from_before_the_first_look_and_from_too_long_ago_are_not_known() -> None:
    history = WatermarkHistory()
    history.add(500, 0)
    assert history.written_ms(499) is None
    for step in range(1, 3 * MARKS_MAX):
        history.add(500 + step, STEP_MS * step)
    assert history.written_ms(501) is None
    assert history.written_ms(500 + 2 * MARKS_MAX + 5) is not None


def test_a_partition_that_was_made_anew_has_a_history_of_its_own() -> None:
    history = WatermarkHistory()
    history.add(1_000, 0)
    history.add(2_000, 10_000)
    history.add(5, 20_000)
    history.add(10, 30_000)
    assert history.written_ms(1_500) is None
    assert history.written_ms(7) == 24_000


def test_a_leader_epoch_that_grew_is_an_election_once_there_is_a_leader() -> None:
    watch = ElectionDetector()
    watch.look([("events", 0, 3, 1), ("events", 1, 3, 2)], 1_000)
    assert not watch.elections
    watch.look([("events", 0, 4, None), ("events", 1, 3, 2)], 2_000)
    assert not watch.elections
    watch.look([("events", 0, 5, 3), ("events", 1, 3, 2)], 3_000)
    (election,) = watch.elections
    assert (election.at_ms, election.stream, election.partition) == (3_000, "events", 0)
    assert (election.epoch, election.leader, election.before) == (5, 3, 1)


def test_a_node_that_has_not_heard_of_an_election_yet_does_not_undo_it() -> None:
    watch = ElectionDetector()
    watch.look([("events", 0, 3, 1)], 1)
    watch.look([("events", 0, 4, 2)], 2)
    watch.look([("events", 0, 3, 1)], 3)
    watch.look([("events", 0, 4, 2)], 4)
    assert len(watch.elections) == 1


def test_a_cluster_that_tells_no_epochs_has_elections_by_its_leaders() -> None:
    watch = ElectionDetector()
    for now_ms, leader in enumerate((1, 1, 2, 2, 1)):
        watch.look([("events", 0, -1, leader)], now_ms)
    assert [(election.before, election.leader) for election in watch.elections] == [(1, 2), (2, 1)]


def test_the_same_leader_elected_again_is_an_election_too() -> None:
    watch = ElectionDetector()
    watch.look([("events", 0, 3, 1)], 1)
    watch.look([("events", 0, 4, 1)], 2)
    assert [(election.before, election.leader) for election in watch.elections] == [(1, 1)]


def test_a_deleted_stream_is_forgotten_and_only_so_many_elections_are_kept() -> None:
    watch = ElectionDetector()
    watch.look([("events", 0, 3, 1)], 1)
    watch.forget(["events"])
    watch.look([("events", 0, 0, 2)], 2)
    assert not watch.elections
    for epoch in range(1, 2 * ELECTIONS_MAX):
        watch.look([("events", 0, epoch, 1 + epoch % 3)], epoch)
    assert len(watch.elections) == ELECTIONS_MAX
    assert watch.elections[-1].epoch == 2 * ELECTIONS_MAX - 1

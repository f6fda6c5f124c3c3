"""The decisions that guard PostgreSQL's history: when a retention is in force, and when it is reported as failing."""

import random
import time

import pytest

from tidegate.sink_report import SinkNotice
from tidegate_sinks.postgres.partitions.layout import Partition
from tidegate_sinks.postgres.retention import guard
from tidegate_sinks.postgres.retention.guard import Answer, Clock, Standing
from tidegate_sinks.postgres.settings import PostgresSettings

DAY_S, START_S = 86_400, 1_800_000_000


def at(days):
    return Clock(START_S + days * DAY_S, START_S + days * DAY_S)


WAITING = Standing(days=365, waiting_days=36, due_s=START_S + DAY_S, expired_rows="1,587")


def test_each_kind_of_rows_has_its_own_setting():
    settings = PostgresSettings(core=["127.0.0.1:1"], dsn="", events_retention_days=7, hourly_retention_days=900)
    assert guard.wanted_days(settings) == {"events": 7, "values": None, "hourly": 900}


@pytest.mark.parametrize(
    ("clock", "agreed_s", "latest_s"),
    [(Clock(50, 90, 80), 50, 80), (Clock(50, 40, 30), 40, 50), (Clock(50, None), 0, 50), (Clock(0, None), 0, 0)],
    ids=["a slow database", "a fast database", "no event", "no clock"],
)
def test_ages_count_from_the_slower_clock_and_a_wait_from_the_faster_one(clock, agreed_s, latest_s):
    assert (clock.agreed_s(), clock.latest_s()) == (agreed_s, latest_s)


def test_a_wait_keeps_the_retention_in_force_and_deletes_nothing():
    standing = guard.waiting(Standing(days=365, problem="Why.", overdue_since_s=1), 36, at(0), "1,587")
    assert standing == WAITING
    assert guard.applied_days({"events": Standing(days=7), "values": standing, "hourly": Standing()}) == {"events": 7}


@pytest.mark.parametrize(
    ("earlier", "answer", "cutoff_days"),
    [
        (Standing(), None, -36),
        (None, Answer(36, False, START_S), -36),
        (None, Answer(3, True, START_S), -37.5),
        (None, None, -37.5),
    ],
)
def test_any_expired_row_begins_a_wait_but_after_an_upgrade_only_an_overdue_one(earlier, answer, cutoff_days):
    slow = Clock(START_S - 600, START_S, START_S)
    assert guard.wait_cutoff_s(earlier, 36, slow, answer, []) == pytest.approx(at(cutoff_days).now_s, abs=1)


def test_after_an_upgrade_a_row_that_waited_for_its_partition_begins_no_wait():
    first_day = START_S // DAY_S - 39
    assert guard.wait_cutoff_s(None, 36, at(0), None, [Partition(first_day, first_day + 4)]) == first_day * DAY_S


@pytest.mark.parametrize(
    ("in_force_days", "earlier_days", "asks"),
    [
        ([], {}, True),
        ([], {"values": 365}, True),
        ([], {"values": 36}, False),
        ([], {"events": 36}, True),
        ([None], {"values": 36}, True),
        ([36], {"values": 365}, False),
        ([365, None], {}, True),
        ([365, 7], {}, False),
        ([365, 7], {"values": 365}, True),
        ([365, 7], {"values": 7}, False),
    ],
)
def test_the_operator_is_asked_about_a_retention_that_is_shorter_than_this_sinks(in_force_days, earlier_days, asks):
    assert guard.needs_answer(36, [Standing(days=days) for days in in_force_days], earlier_days, "values") == asks


def test_the_operator_is_asked_about_a_retention_that_waits():
    assert guard.needs_answer(36, [WAITING, Standing(days=7)], {}, "values")


@pytest.mark.parametrize("days", [None, 365, 400])
def test_a_retention_that_is_no_shorter_applies_at_once_and_ends_the_wait(days):
    assert guard.reviewed(WAITING, days, at(0.5), None) == Standing(days=days)


def test_a_shorter_retention_waits_a_day():
    assert guard.reviewed(WAITING, 36, at(0.999), None) == WAITING
    assert WAITING.days == 365
    assert guard.reviewed(WAITING, 36, at(1), None) == Standing(days=36)


def test_another_short_retention_does_not_inherit_the_wait_or_the_confirmation():
    assert guard.reviewed(WAITING, 3, at(2), Answer(36, True, at(2).now_s)) is None


@pytest.mark.parametrize(
    ("answer", "days"),
    [
        (Answer(36, True, START_S), 36),
        (Answer(36, False, START_S), 365),
        (Answer(36, True, at(0.1).now_s - DAY_S), 365),
        (Answer(36, True, START_S + 2 * DAY_S), 365),
    ],
)
def test_only_a_recent_confirmation_skips_the_wait(answer, days):
    assert guard.reviewed(WAITING, 36, at(0.1), answer).days == days


@pytest.mark.parametrize("clock", [Clock(at(900).now_s, START_S), Clock(START_S, at(900).now_s), Clock(2e9, None)])
def test_one_fast_clock_does_not_end_the_wait(clock):
    assert guard.reviewed(WAITING, 36, clock, None) == WAITING


def test_a_wait_that_began_under_a_fast_clock_begins_anew():
    assert guard.reviewed(WAITING, 36, at(-0.999), None) == WAITING
    assert guard.reviewed(WAITING, 36, at(-1), None) is None
    assert guard.reviewed(WAITING, 36, Clock(at(-400).now_s, None, START_S), None) == WAITING


@pytest.mark.parametrize("is_start", [False, True])
def test_only_a_sink_that_starts_with_another_setting_overrules_a_confirmation(is_start):
    answer = Answer(36, True, START_S)
    standing = guard.spending(Standing(days=365), answer, 365, is_start=is_start)
    assert (guard.reviewed(standing, 36, at(0), answer) is None) == is_start


def test_a_confirmation_does_not_cover_the_same_number_a_second_time():
    answer = Answer(36, True, START_S)
    assert guard.spending(WAITING, answer, 36, is_start=True) == WAITING, "it has not done its job yet"
    confirmed = guard.spending(guard.reviewed(WAITING, 36, at(0), answer), answer, 36, is_start=False)
    assert confirmed.days == 36
    longer = guard.reviewed(confirmed, 365, at(0), answer)
    assert guard.reviewed(longer, 36, at(0), answer) is None
    assert guard.reviewed(guard.waiting(longer, 36, at(0), "1"), 36, at(0), answer).days == 365


@pytest.mark.parametrize("seed", range(20))
def test_without_a_confirmation_a_retention_shortens_only_after_it_was_set_for_a_day(seed):
    chance, standing, now_days, setting, set_days = random.Random(seed), Standing(), 0.0, None, 0.0
    shortened = 0
    for _ in range(300):
        now_days += chance.choice([0.01, 0.3, 0.9])
        if chance.random() < 0.3 and (new := chance.choice([None, 3, 36, 365])) != setting:
            setting, set_days = new, now_days
        clock = at(now_days)._replace(now_s=at(now_days + chance.choice([0] * 20 + [400])).now_s)
        before = standing
        standing = guard.reviewed(before, setting, clock, None) or guard.waiting(before, setting, clock, "1")
        assert not guard.is_shorter(standing.days, setting)
        if guard.is_shorter(standing.days, before.days):
            shortened += 1
            assert now_days - set_days >= 0.999
    assert shortened


def test_the_notice_counts_down():
    def detail(days):
        (notice,) = guard.notices({"values": WAITING}, at(days).now_s)
        assert notice == SinkNotice("retention_waits", "", "values", notice.detail)
        return notice.detail

    deletes = "values_retention_days = 36 deletes 1,587 of the stored values. That begins"
    assert detail(0.25) == f"{deletes} in 18 h 0 min, at 2027-01-16 08:00 UTC."
    assert detail(1) == f"{deletes} once the sink has an event from after 2027-01-16 08:00 UTC."


def test_a_retention_fails_at_once_without_progress_and_after_an_hour_with_too_little():
    def after(standing, days, before_s, oldest_s):
        return guard.after_round(standing, at(days), oldest_before_s=before_s, oldest_s=oldest_s, obstacle="Why.")

    applied = Standing(days=10)
    assert after(applied, 0, 60, 60).problem == "Expired rows from 1970-01-01 00:01 UTC on are still there. Why."
    catching_up = after(after(applied, 0, 1, 2), 0.04, 2, 3)
    assert not catching_up.problem
    assert (behind := after(catching_up, 1 / 24, 3, 4)).problem
    assert after(behind, 0.06, 4, None) == applied
    assert guard.notices({"events": behind}, 0) == [SinkNotice("retention_fails", "", "events", behind.problem)]


@pytest.mark.parametrize(("time_s", "text"), [(-1e18, "1970-01-01 00:00"), (1e18, "6325-04-08 15:04")])
def test_a_row_of_any_time_is_reported_in_utc(time_s, text, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setenv("TZ", "UTC-9")
        time.tzset()
        failing = guard.after_round(Standing(days=1), at(0), oldest_before_s=time_s, oldest_s=time_s, obstacle="")
    time.tzset()
    assert f"from {text} UTC on" in failing.problem

"""The decisions that guard PostgreSQL's history: when a retention is in force, and when it is reported as failing."""

import random

import pytest

from tidegate_sinks.postgres.retention import guard
from tidegate_sinks.postgres.retention.guard import Answer, Clock, Standing

DAY_S, START_S = 86_400, 1_800_000_000


def at(days):
    return Clock(START_S + days * DAY_S, START_S + days * DAY_S)


WAITING = guard.waiting(Standing(days=365), 36, at(0), "1,587")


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
        (Answer(36, True, START_S - DAY_S), 365),
        (Answer(36, True, START_S + 2 * DAY_S), 365),
    ],
)
def test_only_a_recent_confirmation_skips_the_wait(answer, days):
    assert guard.reviewed(WAITING, 36, at(0.1), answer).days == days


@pytest.mark.parametrize("clock", [Clock(at(900).now_s, START_S), Clock(START_S, at(900).now_s), Clock(2e9, None)])
def test_one_fast_clock_does_not_end_the_wait(clock):
    assert guard.reviewed(WAITING, 36, clock, None) == WAITING


def test_a_wait_that_began_under_a_fast_clock_begins_anew():
    assert guard.reviewed(WAITING, 36, at(-400), None) is None
    assert guard.reviewed(WAITING, 36, Clock(at(-400).now_s, None, START_S), None) == WAITING


@pytest.mark.parametrize("is_start", [False, True])
def test_only_a_sink_that_starts_with_another_setting_overrules_a_confirmation(is_start):
    answer = Answer(36, True, START_S)
    standing = guard.spending(Standing(days=365), answer, 365, is_start=is_start)
    assert (guard.reviewed(standing, 36, at(0), answer) is None) == is_start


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
        return notice.detail

    deletes = "values_retention_days = 36 deletes 1,587 of the stored values. That begins"
    assert detail(0.25) == f"{deletes} in 18 h 0 min, at 2027-01-16 08:00 UTC."
    assert detail(2) == f"{deletes} once the sink has an event from after 2027-01-16 08:00 UTC."


def test_a_retention_fails_at_once_without_progress_and_after_an_hour_with_too_little():
    def after(standing, days, before_s, oldest_s):
        return guard.after_round(standing, at(days), oldest_before_s=before_s, oldest_s=oldest_s, obstacle="Why.")

    applied = Standing(days=10)
    assert after(applied, 0, 60, 60).problem == "Expired rows from 1970-01-01 00:01 UTC on are still there. Why."
    catching_up = after(after(applied, 0, 1, 2), 0.04, 2, 3)
    assert not catching_up.problem
    assert (behind := after(catching_up, 0.05, 3, 4)).problem
    assert after(behind, 0.06, 4, None) == applied

"""The decisions that guard PostgreSQL's history: when a retention is in force, and when it is reported as failing."""

import random
import time
from dataclasses import replace
from itertools import product

import pytest

from tidegate.sink_report import SinkNotice
from tidegate_sinks.postgres.partitions.layout import Partition
from tidegate_sinks.postgres.retention import guard
from tidegate_sinks.postgres.retention.guard import Answer, Clock, Standing
from tidegate_sinks.postgres.settings import PostgresSettings

DAY_S, START_S = 86_400, 1_800_000_000


def at(days):
    return Clock(START_S + days * DAY_S, START_S + days * DAY_S)


WAITING = Standing(days=365, waiting_days=36, expired_rows="1,587")


def test_each_kind_of_rows_has_its_own_setting():
    settings = PostgresSettings(core=["127.0.0.1:1"], dsn="", events_retention_days=7, hourly_retention_days=900)
    assert guard.wanted_days(settings) == {"events": 7, "values": None, "hourly": 900}


@pytest.mark.parametrize(
    ("clock", "agreed_s", "latest_s"),
    [(Clock(50, 90, 80), 50, 80), (Clock(50, 40, 30), 40, 50), (Clock(50, None), 0, 50), (Clock(0, None), 0, 0)],
    ids=["a slow database", "a fast database", "no event", "no clock"],
)
def test_ages_count_from_the_slower_clock_and_a_count_from_the_faster_one(clock, agreed_s, latest_s):
    assert (clock.agreed_s(), clock.latest_s()) == (agreed_s, latest_s)


def test_the_retention_in_force_goes_on_while_a_shorter_one_waits():
    failing = Standing(days=365, problem="Why.", overdue_since_s=1)
    assert guard.reviewed(failing, 36, at(0), None) == replace(failing, waiting_days=36)
    assert guard.reviewed(replace(failing, waiting_days=36), 365, at(0), None) == failing
    standings = {"events": Standing(days=7), "values": WAITING, "hourly": Standing(waiting_days=9)}
    assert guard.applied_days(standings) == {"events": 7, "values": 365}


def test_rows_are_counted_by_the_faster_clock_and_without_a_record_only_overdue_ones_count():
    slow = Clock(START_S - 600, START_S, START_S)
    assert guard.expired_cutoff_s(36, slow) == at(-36).now_s
    assert guard.applied_cutoff_s(36, slow, []) == pytest.approx(at(-37.5).now_s, abs=1)


def test_after_an_upgrade_a_row_that_waited_for_its_partition_needs_no_confirmation():
    first_day = START_S // DAY_S - 39
    assert guard.applied_cutoff_s(36, at(0), [Partition(first_day, first_day + 4)]) == first_day * DAY_S


def test_a_sink_is_known_by_its_group_and_its_name():
    settings = PostgresSettings(core=["127.0.0.1:1"], dsn="")
    assert guard.sink_key(settings) == "/"
    assert guard.sink_key(settings.model_copy(update={"group": "g", "service_name": "archive"})) == "g/archive"


def test_a_further_sink_starts_from_the_longest_retention_of_the_others():
    assert guard.starting_point("/", {}) is None
    assert guard.starting_point("/", {"/": WAITING, "/b": Standing()}) == WAITING
    assert guard.starting_point("/c", {"/": WAITING, "/b": Standing(days=7)}) == Standing(days=365)
    assert guard.starting_point("/c", {"/": WAITING, "/b": Standing()}) == Standing()


@pytest.mark.parametrize(
    ("spent_s", "answer_s", "is_restored"),
    [(None, None, False), (5, 5, False), (5, 6, False), (5, 4, True), (5, None, True)],
)
def test_a_database_without_the_answer_that_was_used_is_a_restored_one(spent_s, answer_s, is_restored):
    assert guard.is_restored(Standing(spent_answer_s=spent_s), answer_s and Answer(36, True, answer_s)) == is_restored


def test_of_sinks_that_share_a_record_the_one_with_the_shortest_setting_keeps_it():
    by_setting = [Standing(days=7), WAITING, Standing(days=365), Standing()]
    for own, stored in product(by_setting, repeat=2):
        assert guard.replaces(own, stored) == (by_setting.index(own) < by_setting.index(stored))
    assert guard.replaces(Standing(), None)


@pytest.mark.parametrize(
    ("days", "in_force_days", "waiting", "asked"),
    [
        (36, None, [], 36),
        (36, 365, [90], 36),
        (36, 36, [None], None),
        (36, 7, [36, 90], 36),
        (365, 365, [None, 3, 36], 36),
        (None, None, [36], 36),
        (None, 365, [], None),
    ],
)
def test_a_command_asks_about_its_own_shorter_retention_or_else_about_a_sinks(days, in_force_days, waiting, asked):
    assert guard.unconfirmed(days, in_force_days, [Standing(waiting_days=one) for one in waiting]) == asked


@pytest.mark.parametrize("days", [None, 365, 400])
def test_a_retention_that_is_no_shorter_applies_at_once_and_ends_the_wait(days):
    assert guard.reviewed(WAITING, days, at(0.5), None) == Standing(days=days)


@pytest.mark.parametrize("days", [0, 1, 10_000])
def test_no_time_confirms_a_shorter_retention(days):
    assert guard.reviewed(WAITING, 36, at(days), None) == WAITING


def test_another_short_retention_does_not_inherit_the_count_or_the_confirmation():
    assert guard.reviewed(WAITING, 3, at(2), Answer(36, True, at(2).now_s)) == Standing(days=365, waiting_days=3)


@pytest.mark.parametrize(
    ("answer", "days"),
    [
        (Answer(36, True, START_S), 36),
        (Answer(36, False, START_S), 365),
        (Answer(36, True, at(0.1).now_s - DAY_S), 365),
        (Answer(36, True, START_S + 2 * DAY_S), 365),
    ],
)
def test_only_a_recent_confirmation_counts(answer, days):
    assert guard.reviewed(WAITING, 36, at(0.1), answer).days == days


@pytest.mark.parametrize("is_start", [False, True])
def test_only_a_sink_that_starts_with_another_setting_overrules_a_confirmation(is_start):
    answer = Answer(36, True, START_S)
    standing = guard.spending(Standing(days=365), answer, 365, is_start=is_start)
    assert guard.reviewed(standing, 36, at(0), answer).days == (365 if is_start else 36)


def test_a_confirmation_does_not_cover_the_same_number_a_second_time():
    answer = Answer(36, True, START_S)
    assert guard.spending(WAITING, answer, 36, is_start=True) == WAITING, "it has not done its job yet"
    confirmed = guard.spending(guard.reviewed(WAITING, 36, at(0), answer), answer, 36, is_start=False)
    assert confirmed.days == 36
    longer = guard.reviewed(confirmed, 365, at(0), answer)
    assert guard.reviewed(longer, 36, at(0), answer).days == 365


@pytest.mark.parametrize("seed", range(20))
def test_a_retention_shortens_only_by_a_confirmation_of_that_number_which_counts_once(seed):
    chance, standing, now_days, answer, used = random.Random(seed), Standing(), 0.0, None, []
    for _ in range(300):
        now_days += chance.choice([0.01, 0.3, 400])
        setting, clock, before = chance.choice([None, 3, 36, 365]), at(now_days), standing
        if chance.random() < 0.5:
            answer = Answer(chance.choice([3, 36, 365]), chance.random() < 0.8, clock.now_s)
        standing = guard.reviewed(before, setting, clock, answer)
        standing = guard.spending(standing, answer, setting, is_start=chance.random() < 0.5)
        assert not guard.is_shorter(standing.days, setting)
        assert (standing.waiting_days or standing.days) == setting
        if guard.is_shorter(standing.days, before.days):
            assert (answer.days, answer.is_confirmed, answer in used) == (setting, True, False)
            used.append(answer)
    assert used


@pytest.mark.parametrize(("days", "kept"), [(365, "for 365 days"), (None, "all")])
def test_the_notice_says_what_is_deleted_and_what_applies_meanwhile(days, kept):
    detail = (
        "values_retention_days = 36 deletes 1,587 of the stored values. Until that is confirmed, the sink keeps them"
    )
    notice = SinkNotice("retention_waits", "", "values", f"{detail} {kept}.")
    assert guard.notices({"values": replace(WAITING, days=days)}) == [notice]


def test_a_retention_fails_at_once_without_progress_and_after_an_hour_with_too_little():
    def after(standing, days, before_s, oldest_s):
        return guard.after_round(standing, at(days), oldest_before_s=before_s, oldest_s=oldest_s, obstacle="Why.")

    applied = Standing(days=10)
    assert after(applied, 0, 60, 60).problem == "Expired rows from 1970-01-01 00:01 UTC on are still there. Why."
    catching_up = after(after(applied, 0, 1, 2), 0.04, 2, 3)
    assert not catching_up.problem
    assert (behind := after(catching_up, 1 / 24, 3, 4)).problem
    assert after(behind, 0.06, 4, None) == applied
    assert guard.notices({"events": behind}) == [SinkNotice("retention_fails", "", "events", behind.problem)]


@pytest.mark.parametrize(("time_s", "text"), [(-1e18, "1970-01-01 00:00"), (1e18, "6325-04-08 15:04")])
def test_a_row_of_any_time_is_reported_in_utc(time_s, text, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setenv("TZ", "UTC-9")
        time.tzset()
        failing = guard.after_round(Standing(days=1), at(0), oldest_before_s=time_s, oldest_s=time_s, obstacle="")
    time.tzset()
    assert f"from {text} UTC on" in failing.problem

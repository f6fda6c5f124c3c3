"""A wrong clock neither makes nor hides an alarm. Times are in minutes."""

import itertools

import pytest

from tests.alarms.rig import DOOR, SILENT, WARM, Rig, at

ERRORS = [0, -3, -20, -60, -(10**6), 3, 60, 600]


def freezer(minute):
    """Its door is open for eight minutes, and later for twelve."""
    return -9 if 10 <= minute < 18 or 30 <= minute < 42 else -20


@pytest.mark.parametrize("is_live", [True, False])
@pytest.mark.parametrize("step_at", [1, 10, 11, 14, 18, 30, 31, 36, 42])
def test_a_device_clock_may_step_anywhere_to_anything(step_at, is_live):
    for before, after in itertools.product(ERRORS, repeat=2):
        rig = Rig(WARM, SILENT)
        for minute in range(50):
            if is_live:
                rig.advance(minute)
            rig.send(minute, freezer(minute), time=at(minute + (before if minute < step_at else after)) - 1)
            if minute == step_at:
                rig.restart()
        assert rig.alarms() == [pytest.approx((30, 40, 42), abs=0.01)], (before, after)


@pytest.mark.parametrize("is_marked", [True, False])
@pytest.mark.parametrize("error", [-29 * 10**6, -600, -20, 20, 600, 10**7])
@pytest.mark.parametrize("wrong", [range(1, 14), range(14, 99), range(12, 36), range(1, 99)], ids=str)
def test_a_site_clock_may_be_wrong_for_a_while(wrong, error, is_marked):
    rig = Rig(WARM, SILENT)
    for minute in range(50):
        rig.advance(minute - 0.1)
        headers = {"edge-clock": str(error * 60_000)} if is_marked and minute in wrong else {}
        rig.send(minute, freezer(minute), received=at(minute + error * (minute in wrong)), headers=headers, delay=0)
    rig.advance(80)
    assert rig.alarms() == [pytest.approx(one, abs=0.11) for one in [(30, 40, 42), (49, 79, None)]]


def test_a_backlog_from_a_clock_that_was_never_set_keeps_its_durations():
    rig = Rig(WARM)
    rig.send(0, -20)
    for minute in range(50):
        rig.send(minute, freezer(minute), received=60_000 * minute, headers={"edge-clock": "unset"})
    assert rig.alarms() == [(30, 40, 42)]


@pytest.mark.parametrize("error", [0, -600, 60])
@pytest.mark.parametrize("each", [1, 7])
def test_buffered_samples_count_with_their_own_times(each, error):
    rig = Rig(WARM)
    for minute in [*range(5), *range(5, 50, each)]:
        own = range(minute, minute + (1 if minute < 5 else each))
        records = [{"n": "celsius", "t": at(one + error) / 1000 - 0.001, "v": freezer(one)} for one in own]
        rig.send(minute if minute < 5 else 55 + minute / 1000, records)
    assert rig.alarms() == [pytest.approx((30, 40, 42), abs=0.01)]


def test_a_first_message_from_a_slow_clock_has_not_lasted_when_the_clock_is_set():
    rig = Rig(WARM)
    for minute, error, celsius in [(0, -20, -9), (0.1, 0.001, -9), (0.2, 0.001, -20)]:
        rig.send(minute, celsius, time=at(minute + error))
    assert rig.alarms() == []


def test_a_door_whose_clock_steps_back_as_it_opens_is_not_taken_for_history():
    rig = Rig(DOOR | {"for": "10m"})
    rig.send(0, "closed")
    rig.send(1, "open", time=at(-60))
    rig.advance(11)
    assert rig.alarms() == [(1, 11, None)]


@pytest.mark.parametrize("is_report_first", [True, False])
def test_a_short_power_cut_is_no_silence(is_report_first):
    rig = Rig(SILENT)
    rig.send(0, -20)
    rig.advance(27)
    if is_report_first:
        rig.engine.note_start("shop", at(32))
    rig.send(33, 1, topic="other")
    rig.engine.note_start("shop", at(32))
    for minute in range(35, 70, 2):
        rig.advance(minute)
    assert rig.alarms() == [(0, 62, None)]


def test_a_replaced_edge_whose_clock_is_slow_is_not_taken_for_a_replay():
    rig = Rig(WARM)
    rig.send(0, -20, sequence=1000)
    for minute in (60, 70):
        rig.send(minute, -9, received=at(minute - 600), headers={"edge-clock": "-36000000"})
    assert rig.alarms() == [(60, 70, None)]


@pytest.mark.parametrize("error", [-600, 10**5])
def test_a_buffer_keeps_its_times_under_a_wrong_site_clock(error):
    rig, headers = Rig(WARM), {"edge-clock": str(error * 60_000)}
    for minute in range(50):
        rig.send(55 + minute / 1000 + error, {"celsius": freezer(minute), "ts": at(minute)}, headers=headers)
    assert rig.alarms() == [(30, 40, 42)]


@pytest.mark.parametrize("age", [120, 40 * 1440, 365 * 1440])
@pytest.mark.parametrize("pause", [1, 20])
def test_old_readings_clear_no_alarm(age, pause):
    rig = Rig(WARM)
    for minute in (0, 10):
        rig.send(minute, {"celsius": -9, "ts": at(minute) - 1})
    for count in range(3):
        rig.send(10 + pause + count / 100, {"celsius": -20, "ts": at(count - age)})
    rig.advance(60)
    assert rig.alarms() == [pytest.approx((0, 10, None), abs=0.01)]


@pytest.mark.parametrize("pause", [1, 20])
def test_a_reading_from_weeks_ago_raises_no_alarm(pause):
    rig = Rig(WARM)
    rig.send(0, {"celsius": -20, "ts": at(0) - 1})
    rig.send(pause, {"celsius": -9, "ts": at(-40 * 1440)})
    rig.advance(120)
    assert rig.alarms() == []


def test_a_clock_that_restarts_for_each_message_hides_no_alarm():
    rig = Rig(WARM)
    rig.send(0, {"celsius": -20, "ts": at(0) - 1})
    for minute in (20, 40, 60):
        rig.send(minute, {"celsius": -9, "ts": at(-400 * 1440)})
    assert rig.alarms() == [(20, 30, None)]

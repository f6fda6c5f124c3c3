"""An upload may be slow, incomplete or mixed with live readings. Times are in minutes, or in seconds if so named."""

from itertools import product

import pytest

from tests.alarms.rig import SILENT, WARM, Rig, at
from tidegate_alarms.sites import Sites

LIMIT = {"name": "limit", "topic": "freezers/+", "field": "celsius", "above": -15}
GUARDED = LIMIT | {"for": "2m", "while": {"topic": "motors/+", "field": "mode", "state": "run", "off": "stop"}}


def reading(minute, celsius=-20):
    return {"ts": at(minute) - 1, "celsius": celsius, "mode": "run"}


def readings(minutes, warm=()):
    return [reading(one, -9 if one in warm else -20) for one in minutes]


def play(rig, messages, until_s):
    """Send each message at its second after minute 60, with the site's progress in each second."""
    for second in range(until_s):
        for _, payload, *topic in (one for one in messages if one[0] == second):
            rig.send(60 + second / 60, payload, topic=topic[0] if topic else "freezers/1")
        rig.advance(60 + second / 60)
    return rig


def times(rig, **fields):
    return [tuple(minute and round(minute, 1) for minute in one) for one in rig.alarms(**fields)]


def returned(rule=LIMIT, topics=("freezers/1",)):
    """Return a rig whose logger has missed the minutes 50 to 59."""
    rig = Rig(rule)
    for minute, topic in product([*range(45, 50), 60], topics):
        rig.send(minute, reading(minute), topic=topic)
    return rig


@pytest.mark.parametrize("past", ["none", "outage", "judged"])
@pytest.mark.parametrize(("old_s", "live_s"), [(5, 10), (5, 20), (5, 30), (15, 60), (60, 240)])
def test_old_samples_in_step_with_the_clock_clear_no_alarm(old_s, live_s, past):
    rig = Rig(LIMIT)
    for second in {"none": (), "outage": range(0, 3 * old_s, old_s), "judged": range(0, 3600, live_s)}[past]:
        rig.send(second / 60, reading(second / 60))
    live = [(one, reading(60 + one / 60, -9)) for one in range(0, 900, live_s)]
    old = [(one, reading(20 + one / 60)) for one in range(3, 900, old_s)]
    play(rig, live + old, 900)
    assert [(one.state, one.began_ms) for one in rig.records()] == [("raised", at(60) - 1)]


@pytest.mark.parametrize(
    ("old_s", "live_s", "has_past"), [(5, 20, True), (5, 30, True), (60, 240, True), (5, 30, False), (15, 100, False)]
)
def test_old_samples_in_step_with_the_clock_raise_no_present_alarm(old_s, live_s, has_past):
    rig = Rig(LIMIT)
    for second in range(0, 3 * old_s * has_past, old_s):
        rig.send(second / 60, reading(second / 60))
    live = [(one, reading(60 + one / 60)) for one in range(0, 900, live_s)]
    old = [(one, reading(20 + one / 60, -9 if one < 600 else -20)) for one in range(3, 900, old_s)]
    play(rig, live + old, 1600)
    assert [(one.state, one.late) for one in rig.records()] == [("raised", True), ("cleared", True)]
    assert times(rig) == [pytest.approx((20, 20, 30), abs=0.2)]


def test_a_clock_that_is_set_back_into_an_outage_clears_after_an_hour_with_the_true_end():
    rig = Rig(LIMIT)
    for minute in (0, 1, 2, 600):
        rig.send(minute, reading(minute, -9 if minute == 600 else -20))
    for minute in range(601, 662):
        assert ((600, 600, None) in times(rig)) == (minute <= 660)
        rig.send(minute, reading(minute - 300, -9 if minute < 620 else -20))
        rig.restart()
    assert times(rig, late=False) == [(600, 600, 620)]


def test_stale_samples_in_a_row_are_no_clock_that_stands():
    rig = Rig(SILENT | {"field": "celsius"})
    for minute in range(0, 300, 15):
        rig.send(minute, reading(minute))
    for minute, stale in [(340, 180), (450, 165), (1700, 225), (1900, 150)]:
        rig.advance(minute)
        rig.send(minute, reading(stale))
    assert times(rig) == [(285, 315, None)]


@pytest.mark.parametrize("rule", [LIMIT, GUARDED], ids=["limit", "guarded"])
def test_the_end_of_a_trial_judges_an_upload_that_is_still_open(rule):
    rig, buffer = returned(rule, ("motors/1", "freezers/1")), readings(range(50, 58), warm=range(52, 57))
    play(rig, [(2, buffer, "motors/1"), (2, buffer)], 3)
    assert times(rig) == []
    rig.engine.finish_uploads()
    assert times(rig) == [(52, 54 if rule is GUARDED else 52, 57)]


@pytest.mark.parametrize("is_list", [True, False])
@pytest.mark.parametrize("pause_s", [28, 400, 2000])
def test_samples_that_a_buffer_has_left_out_may_come_later(pause_s, is_list):
    first, rest = readings([50, 51, 57, 58, 59]), readings(range(52, 57), warm=range(60))
    messages = [(2, first), (pause_s, rest)] if is_list else [(2, one) for one in first] + [(pause_s, rest)]
    assert times(play(returned(), messages, pause_s + 15)) == [(52, 52, 57)]


@pytest.mark.parametrize("first", [[50, 51, 52], [50, 51, 52, 58, 59]])
def test_no_value_holds_through_the_pause_of_an_upload(first):
    rest = [one for one in range(50, 60) if one not in first]
    messages = [(2, readings(first, warm=[52])), (500, readings(rest))]
    assert times(play(returned(LIMIT | {"for": "3m"}), messages, 1200)) == []


@pytest.mark.parametrize("rule", [LIMIT, WARM], ids=["limit", "for"])
def test_a_lone_old_sample_does_not_hold_through_live_readings_without_times(rule):
    rig = Rig(rule)
    for minute in range(0, 5000, 10):
        rig.send(minute, -20)
    rig.send(4990.1, reading(700, -9))
    rig.send(5000, -20)
    rig.advance(5030)
    assert {one.field for one in rig.records()} == {"celsius was not judged"}


@pytest.mark.parametrize("count", [1, 3, 12])
def test_a_buffer_repeats_no_alarm_of_live_readings_without_times(count):
    rig, warm = Rig(LIMIT), [*range(5, 5 + 10 * count, 10), 170]
    for minute in [*range(150), 200]:
        rig.send(minute, -9 if minute in warm else -20)
    rig.restart()
    rig.send(200.01, readings(range(200), warm))
    rig.advance(230)
    assert times(rig, rule="limit") == [(one, one, one + 1) for one in warm]


@pytest.mark.parametrize("live_s", [(), (8,), (5, 8, 11, 14, 20), (10, 20)])
@pytest.mark.parametrize("step", [1, -1])
@pytest.mark.parametrize("rule", [LIMIT, GUARDED], ids=["limit", "guarded"])
def test_live_readings_do_not_delay_the_alarms_of_a_complete_buffer(rule, step, live_s):
    topics, buffer = ("motors/1", "freezers/1"), readings(range(50, 60)[::step], warm=range(53, 60))
    messages = [(6, buffer[:5]), (9, buffer[5:]), *((one, reading(60 + one / 60)) for one in live_s)]
    rig = play(returned(rule, topics), [(*one, topic) for one in messages for topic in topics], 22)
    assert times(rig) == [(53, 55 if rule is GUARDED else 53, 60)]


@pytest.mark.parametrize("more", [{}, {"clear_after": "5m"}])
@pytest.mark.parametrize(("age", "is_late"), [(0, False), (1, False), (3, True), (20, True)])
def test_a_record_is_late_by_its_own_times(age, is_late, more):
    rig, found = Rig(LIMIT | more), []
    sites = Sites(None, rig.engine, needs_labels=False)
    for first, warm in ((0, [9]), (10, range(10, 14 if more else 19))):
        rig.send(first + 9 + age, readings(range(first, first + 10), warm))
        found.append(sites.record_of(rig.engine.changes[-1], at(first + 9 + age)))
    assert [(one.state, one.late) for one in found] == [("raised", is_late), ("cleared", is_late)]

"""A sample that has been sent before is no sign of life."""

import pytest

from tests.alarms.rig import SILENT, WARM, Rig, at
from tidegate_alarms.mutes import Retirement

FIELD = SILENT | {"field": "celsius"}
DAY = 1440
either_rule = pytest.mark.parametrize("rule", [SILENT, FIELD], ids=["messages", "field"])


def sample(minute, celsius=-20.0, **more):
    return {"time": at(minute), "celsius": celsius, **more}


def samples(*minutes):
    return {"battery": 90, "readings": [sample(minute, -20 - minute / 100) for minute in minutes]}


@either_rule
@pytest.mark.parametrize("lag", [0, 0.01, 3, -1.5, 600])
@pytest.mark.parametrize("minutes", [[100], [25], range(21, 200)], ids=["after", "before", "every minute"])
@pytest.mark.parametrize("restarts", [False, True])
def test_a_cached_sample_neither_ends_nor_delays_a_silence(rule, lag, minutes, restarts):
    rig = Rig(rule)
    for minute in (0, 10, 20):
        rig.send(minute, sample(minute - lag, -20 - minute / 10))
    for minute in minutes:
        rig.advance(minute)
        if restarts:
            rig.restart()
        rig.send(minute, sample(20 - lag, -22.0))
    rig.advance(200)
    assert rig.alarms() == [(20, 50, None)]
    rig.send(210, sample(210 - lag, -22.0))
    assert rig.alarms() == [(20, 50, 210)]


@either_rule
@pytest.mark.parametrize("copy", [{}, {"linkquality": None}, {"linkquality": 80, "update": {"state": "idle"}}])
def test_a_hubs_copy_may_have_other_fields(rule, copy):
    rig, live = Rig(rule), {"last_seen": at(-0.01), "celsius": -20}
    rig.send(0, live | {"linkquality": 80, "action": "single"}, topic="freezers/1", time=at(-0.01))
    for minute in (40, 50):
        rig.advance(minute)
        rig.send(minute, live | copy, time=at(-0.01))
    assert rig.alarms() == [(0, 30, None)]


@pytest.mark.parametrize("field", [{}, {"field": "temperature"}])
def test_zigbee2mqtt_needs_no_mapping(field):
    rig = Rig(SILENT | {"topic": "zigbee2mqtt/+"} | field)
    for minute in (0, 40):
        rig.advance(minute)
        rig.send(minute, {"temperature": 4.1, "last_seen": at(-0.01)}, topic="zigbee2mqtt/fridge")
    assert rig.alarms() == [(0, 30, None)]


@pytest.mark.parametrize("rule", [SILENT, SILENT | {"field": "*celsius"}])
@pytest.mark.parametrize("again", [(5, 10, 15), (15,)])
def test_a_list_that_is_sent_again_is_a_repeat(rule, again):
    rig = Rig(rule)
    rig.send(20, samples(5, 10, 15))
    rig.advance(60)
    rig.send(60, samples(*again))
    assert rig.alarms() == [(20, 50, None)]
    rig.send(70, samples(10, 15, 65))
    assert rig.alarms() == [(20, 50, 70)]


@either_rule
def test_a_sensor_that_is_only_known_from_a_cache_goes_silent(rule):
    rig = Rig(rule)
    for minute in range(100):
        rig.send(minute, sample(-3 * DAY))
        rig.advance(minute)
    assert rig.alarms() == [(0, 30, None)]


@either_rule
@pytest.mark.parametrize(
    "payload",
    [sample, lambda _: {"celsius": -20}, lambda minute: sample(-1, -20 - minute % 40)],
    ids=["new time", "no time", "the clock stands still"],
)
def test_a_sensor_that_measures_is_alive(rule, payload):
    rig = Rig(rule)
    for minute in range(0, 200, 20):
        rig.send(minute + 0.01, payload(minute))
        rig.advance(minute + 19)
    assert rig.alarms() == []


@pytest.mark.parametrize("lag", [0, 0.01, 3])
@pytest.mark.parametrize("first", [25, 70])
def test_older_messages_that_come_again_are_no_sign_of_life(lag, first):
    rig = Rig(SILENT)
    for minute in (0, 10, 20):
        rig.send(minute, sample(minute - lag, -20 - minute))
    for now in (first, first + 17, first + 60):
        rig.advance(now)
        rig.restart()
        for minute in (0, 10, 20) if now > first else (0,):
            rig.send(now + minute / 1000, sample(minute - lag, -20 - minute))
    rig.advance(200)
    assert rig.alarms() == [(20, 50, None)]


@pytest.mark.parametrize(
    "payload",
    [lambda minute: sample(minute - 60), lambda minute: sample(-DAY, minute)],
    ids=["set back", "restarts for each message"],
)
@pytest.mark.parametrize(("first", "alarms"), [(60, []), (105, [(40, 70, 125)])], ids=["running", "after a silence"])
def test_a_sensor_whose_clock_has_gone_back_is_alive(payload, first, alarms):
    rig = Rig(SILENT)
    for minute in (0, 20, 40):
        rig.send(minute, sample(minute - 0.01))
    for minute in range(first, 300, 20):
        rig.advance(minute)
        rig.send(minute, payload(minute - first + 60))
    assert rig.alarms() == alarms


def test_a_sensor_is_alive_while_it_uploads_its_buffer():
    rig = Rig(SILENT | {"silent_for": "1m"})
    rig.send(0, sample(-0.01))
    for step in range(1, 50):
        rig.send(step / 10, sample(10 * step - 600))
        rig.advance(step / 10)
    assert rig.alarms() == []


def test_one_probe_of_a_device_may_be_dead():
    rig = Rig(SILENT | {"name": "device"}, SILENT | {"field": "*celsius"})
    for minute in range(0, 100, 10):
        rig.send(minute + 0.01, {"inside": sample(0), "outside": sample(minute)})
        rig.advance(minute + 1)
    assert [(one.rule, one.field, one.state) for one in rig.records()] == [("silent", "inside.celsius", "raised")]


def test_a_dead_sensor_is_reported_without_silent_for():
    rig = Rig(WARM)
    for minute in range(21):
        rig.send(minute, sample(minute - 0.01))
    for minute in range(60, 2 * DAY, 60):
        rig.send(minute, sample(19.99))
        rig.advance(minute)
    assert rig.alarms() == [(20, 20 + DAY, None)]


def test_a_copy_that_lacks_a_field_opens_no_gap():
    rig = Rig(WARM, WARM | {"name": "weak", "field": "rssi", "above": 0, "field_required": True})
    rig.send(0, sample(-0.01, rssi=-70))
    for minute in range(1, 100):
        rig.send(minute, sample(-0.01))
        rig.advance(minute)
    assert rig.alarms() == []


def test_a_repeat_leaves_a_pending_alarm_alone():
    rig = Rig(WARM)
    for minute in range(20):
        rig.send(minute + 0.01, sample(0, -5))
        rig.advance(minute + 0.5)
    assert rig.alarms() == [(0, 10, None)]


def test_the_same_sample_with_a_bad_quality_is_no_repeat():
    rig = Rig(WARM)
    for minute, quality in enumerate(["good", "bad", "bad", "bad"]):
        rig.send(minute + 0.01, sample(0, quality=quality))
    rig.advance(30)
    assert [one.rule for one in rig.records()] == ["status"]


@either_rule
@pytest.mark.parametrize("is_forgotten", [False, True])
def test_a_repeat_does_not_bring_a_retired_sensor_back(rule, is_forgotten):
    rig = Rig(rule)

    for minute in () if is_forgotten else (0, 10, 20):
        rig.send(minute, sample(minute - 0.01))
    rig.engine.retire([Retirement(site="shop", topic="freezers/1", time_ms=at(25))])
    for minute in (40, 50):
        rig.send(minute, sample(19.99))
    rig.advance(100)
    assert rig.alarms() == []
    rig.send(100, sample(99.99))
    rig.advance(200)
    assert rig.alarms() == [(100, 130, None)]


RETAINED = {"mqtt-retain": "1"}
RESENT = RETAINED | {"mqtt-resent": "1"}


@either_rule
def test_a_resent_retained_message_neither_ends_nor_delays_a_silence(rule):
    rig = Rig(rule)
    for minute, headers in [(0, RETAINED), (20, RESENT), (40, RESENT), (60, RETAINED)]:
        rig.advance(minute)
        rig.restart()
        rig.send(minute, -20, headers=headers)
    assert rig.alarms() == [(0, 30, 60)]


@either_rule
def test_a_sensor_that_is_only_known_from_a_resent_message_goes_silent(rule):
    rig = Rig(rule)
    for minute in (0, 20, 40):
        rig.advance(minute)
        rig.send(minute, -20, headers=RESENT)
    assert rig.alarms() == [(0, 30, None)]


@pytest.mark.parametrize(("retained", "live", "alarms"), [(-20, -5, [(1, 11, None)]), (-5, -20, [])])
def test_a_resent_old_value_neither_clears_nor_raises(retained, live, alarms):
    rig = Rig(WARM)
    rig.send(0, retained, headers=RETAINED)
    rig.send(1, live)
    for minute in (5, 30, 60):
        rig.send(minute, retained, headers=RESENT)
        rig.advance(minute + 20)
    assert rig.alarms() == alarms


@pytest.mark.parametrize(
    "odd", [r'"\ud800": 1', r'"a": "5 \ud800"', r'"a": "\ud800"', '"a": NaN', '"a": 1e999', f'"a": {10**400}']
)
def test_any_message_can_be_saved(odd):
    rig = Rig(SILENT)
    for minute in (0, 20):
        rig.send(minute, f'{{"time": {at(-0.01)}, "celsius": 4, {odd}}}')
        rig.restart()
    rig.advance(100)
    assert len(rig.alarms()) == 1

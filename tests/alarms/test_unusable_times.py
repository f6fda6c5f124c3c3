"""A time that can't date the values still shows that a message is a repeat, once it has been seen to advance."""

from datetime import UTC, datetime

import pytest

from tests.alarms.rig import SILENT, WARM, Rig, at
from tidegate_values.mappings import TopicMapping, TopicMappings

YEAR = 525_600
either_rule = pytest.mark.parametrize("rule", [SILENT, SILENT | {"field": "*celsius"}], ids=["messages", "field"])


def local(minute, layout="%FT%T"):
    return datetime.fromtimestamp(at(minute) / 1000, UTC).strftime(layout)


def tasmota(minute, celsius=-20):
    return {"Time": local(minute + 120), "AM2301": {"celsius": celsius}, "TempUnit": "C"}


def send_all(rig, minutes, payload, **fields):
    for minute in minutes:
        rig.advance(minute)
        rig.send(minute, payload(minute), **fields)
    return rig


@either_rule
@pytest.mark.parametrize(
    "payload",
    [
        tasmota,
        lambda minute: {"StatusSNS": tasmota(minute)},
        lambda minute: {"time": local(minute), "celsius": -20},
        lambda minute: {"header": {"time": local(minute)}, "celsius": -20},
        lambda minute: {"ts": at(minute - 20 * YEAR), "celsius": -20},
        lambda minute: {"time": local(minute + YEAR) + "Z", "celsius": -20},
        lambda minute: {"last_seen": local(minute) + "Z", "celsius": -20},
        lambda minute: {"last_seen": at(minute), "celsius": -20, "update": {"state": "idle"}},
    ],
)
@pytest.mark.parametrize("minutes", [[100], [25], range(21, 200, 9)], ids=["after", "before", "often"])
def test_an_unchanged_time_with_unchanged_values_is_a_repeat(rule, payload, minutes):
    rig = send_all(Rig(rule), (10, 20), payload)
    rig.restart()
    send_all(rig, minutes, lambda _: payload(20)).advance(200)
    assert rig.alarms() == [(20, 50, None)]
    rig.send(210, payload(210))
    assert rig.alarms() == [(20, 50, 210)]


@either_rule
@pytest.mark.parametrize("settings", [{"time": "at"}, {"time": "at", "time_format": "%d.%m.%Y %H:%M:%S"}])
def test_a_mapping_may_say_where_the_time_is(rule, settings):
    mappings = TopicMappings([TopicMapping(topic="freezers/+", **settings)])
    layout = settings.get("time_format", "%FT%T")
    rig = send_all(
        Rig(rule), (10, 20, 60), lambda m: {"at": local(min(m, 20), layout), "celsius": 1}, mappings=mappings
    )
    assert rig.alarms() == [(20, 50, None)]


@either_rule
@pytest.mark.parametrize(
    "times",
    [
        lambda _: {"Time": "1970-01-01T00:00:00"},
        lambda _: {"last_calibration": local(-YEAR), "ENERGY": {"TotalStartTime": local(-YEAR)}},
        lambda minute: {"Time": f"1970-01-01T00:00:{min(minute, 15):02}"},
        lambda minute: {"Time": local(minute, "%FT%H:00:00")},
        lambda minute: {"Time": local(minute) if minute < 20 else "1970-01-01T00:00:08"},
        lambda minute: {"Time": local(min(minute, 20)), "rssi": min(minute, 22)},
        lambda minute: {"t": 20 + min(minute, 10)},
    ],
    ids=["stands", "no message's time", "restarts", "hours", "is reset", "stops", "a temperature"],
)
def test_a_steady_sensor_is_alive_unless_its_time_has_advanced_with_each_message(rule, times):
    assert send_all(Rig(rule), range(130), lambda minute: times(minute) | {"celsius": -20}).alarms() == []


def test_the_time_of_one_object_says_nothing_about_another_field():
    rig = Rig(SILENT | {"field": "celsius"})
    send_all(rig, range(100), lambda minute: {"gps": {"time": local(min(minute, 20))}, "celsius": -20})
    assert rig.alarms() == []


def test_another_value_with_the_same_time_is_judged():
    rig = send_all(Rig(WARM | {"field": "*celsius"}), (0, 10), tasmota)
    rig.send(11, tasmota(10, celsius=-5))
    rig.advance(30)
    assert rig.alarms() == [(11, 21, None)]


@either_rule
def test_a_repeat_that_is_read_again_is_still_one(rule):
    rig = send_all(Rig(rule), (10, 20, 60), lambda minute: tasmota(min(minute, 20)))
    rig.restart()
    rig.sequence = 0
    for minute in (10, 20, 60):
        rig.send(minute, tasmota(min(minute, 20)))
    assert rig.alarms() == [(20, 50, None)]

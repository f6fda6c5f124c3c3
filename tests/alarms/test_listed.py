"""A buffer in a list gives the alarms of its live field, whatever its samples are called."""

import pytest

from tests.alarms.rig import Rig, at
from tests.values.sensor_events import mappings_of

FIELDS = ["object.temperature", ["object.temperature", "object.history.temperature"], "*temperature"]
WARM = {"name": "warm", "topic": "#", "above": -15}
LEAK = {"name": "leak", "topic": "#", "field": "s", "state": "wet", "normal": "dry"}
INCIDENTS = [(20, 20, 28), (54, 54, 60)]


def celsius(minute):
    return -9.5 if 20 <= minute < 28 or 54 <= minute < 60 else -20


def live(rig, minutes, value=celsius):
    for minute in minutes:
        rig.send(minute, {"time": at(minute), "object": {"temperature": value(minute), "humidity": 50}})
        rig.advance(minute)


def history(rig, minute, minutes, key="history", value=celsius):
    samples = [{"timestamp": at(one) // 1000, "temperature": value(one), "humidity": 46} for one in minutes]
    rig.send(minute, {"time": at(minute), "object": {key: samples}})
    rig.advance(minute)


@pytest.mark.parametrize("field", FIELDS)
@pytest.mark.parametrize("size", [1, 5, 50])
@pytest.mark.parametrize("order", ["oldest", "newest", "before the present", "first message"])
def test_a_history_gives_the_alarms_of_live_readings(field, size, order):
    rig, minutes = Rig(WARM | {"field": field}), range(10, 60)[:: -1 if order == "newest" else 1]
    live(rig, () if order == "first message" else range(10))
    live(rig, [60] if order in ("oldest", "newest") else ())
    for start in range(0, 50, size):
        history(rig, 60.01 + start / 1000, minutes[start : start + size])
    rig.restart()
    live(rig, range(61, 200))
    assert rig.alarms() == (INCIDENTS if order in ("oldest", "newest") else [INCIDENTS[0], (54, 54, 61)])
    assert rig.open() == []
    assert [one.name for one in rig.engine.series() if one.name] == ["object.temperature"]


@pytest.mark.parametrize("field", ["values.ooc", "*ooc"])
@pytest.mark.parametrize("before", [range(10), ()])
def test_a_list_that_leaves_a_wrapper_out(field, before):
    def record(minute):
        return {"ts": at(minute), "values": {"ooc": celsius(minute)}}

    rig = Rig(WARM | {"field": field})
    for minute in before:
        rig.send(minute, record(minute))
    rig.send(59.9, [record(minute) for minute in range(10, 60)])
    for minute in range(60, 200):
        rig.send(minute, record(minute))
        rig.advance(minute)
    assert rig.alarms() == INCIDENTS


@pytest.mark.parametrize("field", FIELDS[::2])
def test_a_list_under_another_key_fills_a_hole(field):
    rig = Rig(WARM | {"field": field})
    live(rig, [*range(10), 60])
    history(rig, 60.1, range(10, 60), "resent")
    live(rig, range(61, 200))
    assert rig.alarms() == INCIDENTS


def test_minima_clear_no_present_alarm():
    rig = Rig(WARM | {"field": "object.temperature"})
    for minute in range(0, 100, 10):
        live(rig, [minute], lambda _: -9)
        history(rig, minute + 5, [minute + 3], "minima", lambda _: -20)
    assert rig.alarms() == [(0, 0, None)]


def test_another_sensors_list_keeps_its_own_alarms():
    rig = Rig(WARM | {"field": "*temperature"})
    live(rig, range(30), lambda _: -20)
    history(rig, 29.5, range(15, 29), "outdoor")
    assert rig.alarms(field="object.outdoor.temperature") == INCIDENTS[:1]


@pytest.mark.parametrize(("key", "minutes"), [("hourly", range(9, 300, 60)), ("forecast", [9.5])])
def test_a_forecast_is_no_buffer(key, minutes):
    rig = Rig(WARM | {"field": "object.temperature"})
    live(rig, range(9))
    history(rig, 10, minutes, key, lambda _: 5)
    live(rig, range(11, 19))
    assert rig.alarms() == []


@pytest.mark.parametrize("beside", [{}, {"battery": 90}])
def test_a_list_of_words(beside):
    def record(minute):
        return {"ts": at(minute), "s": "wet" if 53 <= minute < 56 else "dry", **beside}

    rig = Rig(LEAK)
    for minute in [*range(45, 50), 60]:
        rig.send(minute, record(minute))
    rig.send(60.01, [record(minute) for minute in range(50, 60)])
    rig.advance(62)
    assert rig.alarms() == [(53, 53, 56)]


@pytest.mark.parametrize("before", [range(10), ()])
def test_an_unread_list_is_reported_once_with_its_period(before):
    rig = Rig(WARM | {"field": "object.temperature"})
    live(rig, before)
    for start in range(10, 60, 10):
        samples = [{"ts": at(one), "pt": "ab"[one % 2], "temperature": -9} for one in range(start, start + 10)]
        rig.send(60 + start / 1000, {"object": {"history": samples}})
    rig.restart()
    live(rig, range(61, 200))
    assert rig.alarms() == rig.alarms(field="object.temperature was not judged") == [(10, 59, 59)]


def test_a_list_beyond_the_limit_is_reported():
    rig = Rig(WARM | {"field": "object.temperature"})
    history(rig, 0, range(-6000, 0), value=lambda _: -20)
    rig.advance(1)
    assert rig.alarms(field="object.temperature was not judged") == [(-6000, 0, 0)]


def test_a_history_beside_the_present_reading():
    rig = Rig(WARM | {"field": "temperature"})
    for minute in [*range(10), *range(60, 70)]:
        samples = [{"ts": at(one), "temperature": celsius(one)} for one in range(10, minute)]
        rig.send(minute, {"temperature": celsius(minute), "history": samples})
        rig.advance(minute)
    assert rig.alarms() == INCIDENTS


@pytest.mark.parametrize("field", FIELDS)
def test_each_of_two_outages_is_filled(field):
    rig = Rig(WARM | {"field": field})
    for start in (0, 100):
        live(rig, [*range(start, start + 10), start + 60], lambda minute: celsius(minute % 100))
        history(rig, start + 60.1, range(start + 10, start + 60), value=lambda minute: celsius(minute % 100))
        live(rig, range(start + 61, start + 100), lambda _: -20)
    assert rig.alarms() == [tuple(start + one for one in times) for start in (0, 100) for times in INCIDENTS]


def test_a_history_gets_the_scale_of_its_live_field():
    mappings = mappings_of(fields=[{"name": "temperature", "scale": 0.1}])
    rig = Rig(WARM | {"field": "temperature"})
    for minute in [*range(10), 60]:
        rig.send(minute, {"ts": at(minute), "temperature": -200}, mappings=mappings)
    samples = [{"ts": at(one), "temperature": 10 * celsius(one)} for one in range(10, 60)]
    rig.send(60.1, {"history": samples}, mappings=mappings)
    rig.advance(62)
    assert rig.alarms() == INCIDENTS

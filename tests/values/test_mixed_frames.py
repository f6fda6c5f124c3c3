"""A frame gives no increase across readings that may be from several sensors, and no payload breaks that search."""

import random

import cbor2
import pytest

from tests.values.sensor_events import START_MS, EventFactory, mappings_of
from tidegate import Event
from tidegate.frames import to_arrow
from tidegate_values.payloads import read_values
from tidegate_values.sensors import Sensors

COUNTER = [{"name": "kwh", "kind": "counter", "max_rate": "1000/h"}]


@pytest.mark.parametrize(
    ("ids", "settings", "increases"),
    [
        ([1, 2] * 5, {}, [None] * 10),
        ([1] * 5 + [2] * 5, {}, [None, 1, 1, 1, 1, None, 1, 1, 1, 1]),
        ([1, 2] * 5, {"source": "$none"}, [None] + [1] * 9),
        ([1, 2] * 5, {"not_source": "id"}, [None] + [1] * 9),
    ],
)
def test_the_increases_of_a_mixed_counter(ids, settings, increases):
    site = EventFactory(fields=COUNTER, **settings)
    events = [site.send(id=one, kwh=100 + at, after_s=60) for at, one in enumerate(ids)]
    frame = to_arrow(events, rows="values", fields=["kwh"]).to_pydict()
    assert (frame["increase"], frame["value"]) == (increases, list(range(100, 110)))


@pytest.mark.parametrize(
    ("sent", "increases"),
    [
        ([500, 501, 9636, 503, 504, 505], [None, 1, 0, 2, 1, 1]),
        ([500, 501, 0, 0, 504, 505], [None, 1, 0, 0, 3, 1]),
        ([500, None, "offline", 503, None, 505], [None, 0, 0, 3, 0, 2]),
        ([500, 501, 502, 503, 504, 0, 0, 507], [None, 1, 1, 1, 1, None, None, 3]),
        ([500, 501, *[None] * 10, 512], [None, 1, 0, 0, 0, 0, *[None] * 6, 11]),
    ],
)
def test_a_reading_that_is_left_out_adds_nothing_to_an_hour_that_has_a_number(sent, increases):
    mappings = mappings_of(fields=[COUNTER[0] | {"max_rate": "10/h"}])
    times_ms = range(START_MS - START_MS % 3_600_000, 2**60, 600_000)
    events = [
        Event.of({"kwh": one}, topic="t", received=time_ms, mappings=mappings)
        for one, time_ms in zip(sent, times_ms, strict=False)
    ]
    assert to_arrow(events, rows="values")["increase"].to_pylist() == increases


def test_no_payload_breaks_the_search_for_ids():
    keys = [
        "id",
        "name",
        "probe",
        "channel",
        "value",
        "slot",
        "a.b",
        "a/b",
        "0",
        "",
        "x=1,y",
        "\0",
        "$topic",
        "ts",
        "é" * 300,
    ]
    contents = [1, 2, 2.0, True, None, "", "1", "²", "p-1", "p-2", "\0", "x" * 5000, 10**5000, -1e308, b"\xff", [1, 2]]
    chance, sensors = random.Random(1), Sensors()

    def document(depth):
        inner = lambda: document(depth - 1) if depth and chance.random() < 0.4 else chance.choice(contents)  # noqa: E731
        one = {key: inner() for key in chance.sample(keys, chance.randint(0, 4))}
        return [one] if chance.random() < 0.2 else one

    for topic in range(300):
        for at, one in enumerate([document(2), document(2)] * 3 * chance.randint(1, 3)):
            place = {"topic": str(topic), "sequence": at + 1, "received": START_MS + at, "device": f"auto-{at:016x}"}
            event = Event.of(cbor2.dumps(one), headers={"content-type": "application/cbor"}, **place)
            sensors.by_sensor(event, read_values(event))
    assert len(sensors.doubts()) > 0

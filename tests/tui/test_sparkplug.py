"""The monitor shows Sparkplug B metrics as sensors."""

from tidegate import Event
from tidegate_tui.events.event_text import row_line
from tidegate_tui.events.filter import EventFilter
from tidegate_tui.events.sensors import SensorIndex
from tidegate_tui.events.series import SensorSeries
from tidegate_wire.sparkplug.codec import encode, read_definitions
from tidegate_wire.sparkplug.message import Context, Metric

BIRTH = encode([Metric("level", "Int16", 3, alias=1, unit="cm")])


def event(topic, payload, stale=None):
    return Event(
        stream="events",
        partition=0,
        offset=0,
        device="n",
        event_time_ms=1,
        payload=payload,
        headers=[("edge", b"plant-1"), ("topic", f"spBv1.0/g/{topic}".encode())],
        sparkplug_context=Context(read_definitions(BIRTH), stale=stale),
    )


DATA = event("DDATA/n/tank", encode([Metric(None, "Int16", -12, alias=1)]))


def test_birth_data_and_death_update_one_sensor():
    index = SensorIndex()
    historical = event("DDATA/n/tank", encode([Metric(None, "Int16", 7, alias=1, is_historical=True)]))
    command = event("DCMD/n/tank", encode([Metric(None, "Int16", 9, alias=1)]))
    index.add([event("DBIRTH/n/tank", BIRTH), DATA, historical, command, event("DDATA/n/tank", b"\xff")])
    (sensor,) = index.sensors()
    assert (sensor.key.label, sensor.value, sensor.unit, sensor.history) == (
        "plant-1 n tank/level",
        -12,
        "cm",
        (3, -12),
    )
    plotted = [value.number for one in (DATA, historical) for _, value in SensorSeries(sensor.key).readings_in(one)]
    assert plotted == [-12, 7]
    index.add([event("NDEATH/n", b"", stale={"": ("bdSeq",), "tank": ("level",)})])
    assert [sensor.value for sensor in index.sensors()] == ["stale"]


def test_tail_shows_and_filters_by_metric_names():
    assert "level=-12" in "".join(piece.text for piece in row_line(DATA, (), 40, ellipsis="~"))
    assert [EventFilter(text).matches(DATA) for text in (".level<0", ".level>0")] == [True, False]

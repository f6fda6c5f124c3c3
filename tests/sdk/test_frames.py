"""Frames have every selected sample, or report those that they leave out."""

import re
import tracemalloc
from datetime import UTC, datetime, timedelta

import pytest

from tests.support.gateway import Gateway
from tests.values import flat_payloads
from tidegate import BlockingConsumer, Event, frames
from tidegate.errors import ConfigError
from tidegate.frames import to_arrow, to_pandas
from tidegate_values.mappings import TopicMapping, TopicMappings

pytestmark = pytest.mark.slow

READINGS = [-18.0, -17.0, -9.0, -12.0, -16.0, -19.0]


def minute(number):
    return datetime(2024, 5, 1, tzinfo=UTC) + timedelta(minutes=number)


def packed():
    records = [{"n": "celsius", "u": "Cel", "t": minute(at).timestamp(), "v": one} for at, one in enumerate(READINGS)]
    return Event.of(records, time=minute(6))


def cells(table, *columns):
    return list(zip(*table.select(columns).to_pydict().values(), strict=True))


def test_each_sample_is_a_row_with_its_own_time(caplog):
    table = to_arrow([packed(), Event.of({"mode": "defrost", "door": "ON"}, time=minute(7))], rows="values")
    assert cells(table, "time", "field", "value", "text", "unit") == [
        *((minute(at), "celsius", one, None, "Cel") for at, one in enumerate(READINGS)),
        (minute(7), "mode", None, "defrost", None),
        (minute(7), "door", 1, "ON", None),
    ]
    origin = cells(table, "edge", "device", "topic", "stream", "id", "quality", "source")[0]
    assert origin == ("site-1", "device-1", "sensors/device-1", "events", packed().id, "good", None)
    assert not caplog.messages


@pytest.mark.parametrize(
    ("rows", "payload", "warning"),
    [("events", {"c": "ERR"}, "null for 1 texts"), ("values", {"c": [1, 2]}, "such as ['c.0', 'c.1']")],
)
def test_a_field_that_gives_no_number_is_reported(caplog, rows, payload, warning):
    to_arrow([Event.of(payload)], rows=rows, fields=["c"])
    (message,) = caplog.messages
    assert warning in message


def test_rows_of_events_report_the_samples_that_they_leave_out(caplog):
    assert to_arrow([packed()] * 2, fields=["celsius"])["celsius"].to_pylist() == [-19, -19]
    (message,) = caplog.messages
    assert 'leaves out 10; pass rows="values"' in message


@pytest.mark.parametrize("rows", ["events", "values"])
@pytest.mark.parametrize("payload", [b"\xff\x00", {"g": [0.5] * 2000}])
def test_a_payload_that_is_not_read_in_full_is_reported_once(caplog, rows, payload):
    to_arrow([Event.of(payload, topic="press")] * 3, rows=rows, fields=["g"])
    (message,) = caplog.messages
    assert message.startswith("3 of the payloads could not be read in full, such as one from 'site-1' on 'press': ")


@pytest.mark.parametrize(
    "payload", [rb'{"a": "\ud800", "\udfff": 1}', b'{"a": 1%s}' % (b"0" * 5000), b'{"a": NaN}', b""]
)
def test_no_payload_spoils_a_frame(payload):
    assert to_pandas([Event.of(payload), Event.of(7)], rows="values")["value"].iloc[-1] == 7


@pytest.mark.parametrize("rows", ["events", "values"])
def test_a_period_includes_a_backlog_that_comes_after_newer_events(rows):
    events = [Event.of(at, edge=edge, time=minute(at)) for edge in ("prompt", "late") for at in range(5)]
    table = to_arrow(events, rows=rows, fields=["value"], start=minute(1), end=minute(3))
    assert cells(table, "edge", "value") == [("prompt", 1), ("prompt", 2), ("late", 1), ("late", 2)]


def test_a_period_includes_samples_that_were_sent_after_its_end():
    assert list(to_pandas([packed()], rows="values", start=minute(1), end=minute(3))["value"]) == [-17, -9]


def test_a_site_that_has_not_delivered_the_whole_period_is_reported(tmp_path, caplog):
    def warnings(end):
        caplog.clear()
        to_arrow(BlockingConsumer("events", core=gateway.address("core"), until_end=True, completeness=True), end=end)
        return [record.message for record in caplog.records if record.name == "tidegate.frames"]

    with Gateway(tmp_path) as gateway:
        gateway.start("core", "bridge", "edge")
        gateway.end_fleet(gateway.start_fleet(devices=1, rate_hz=20))
        gateway.settled()
        assert not warnings(minute(0))
        gateway.stop("edge")
        (message,) = warnings(datetime.now(UTC))
        assert re.search(
            r"1 of 1 sites may still deliver events from before the end: edge-1 \(the last \d+ s\)$", message
        )


@pytest.mark.parametrize(
    ("topics", "expected"), [(["a/+"], ["a/b"]), ("a/#", ["a", "a/b", "a/b/c"]), (["+", "a"], ["a", "b"]), ([], [])]
)
def test_topic_filters(topics, expected):
    events = [Event.of(1, topic=topic) for topic in ("a", "a/b", "a/b/c", "b", "$x")]
    assert list(to_pandas(events, topics=topics)["topic"]) == expected


def test_a_field_is_the_same_whatever_else_was_read():
    ids = "hub-7", "probe-3", 1
    events = [Event.of({"sensor_id": one, "c": 20}, device="hub-7", topic="line/1/data") for one in ids]

    def fields(some):
        return to_arrow(some, rows="values", fields=["c"])["field"].to_pylist()

    assert fields(events) == [fields([one])[0] for one in events] == ["c", "probe-3/c", "1/c"]
    assert fields([Event.of({"id": "probe-7", "c": 20}, device="esp", topic="freezers/probe-7")]) == ["c"]


def test_two_sensors_never_share_a_device_and_field_even_across_chunks(monkeypatch):
    monkeypatch.setattr(frames, "_CHUNK_ROWS", 1)
    monkeypatch.setattr(frames, "_CHUNK_VALUE_ROWS", 1)
    mappings = TopicMappings([TopicMapping.parse({"topic": "list", "records": "$[*]", "device": "at"})])
    events = [Event.of({"model": "TH", "id": n, "c": n}, device=name) for name, n in (("x", 41), ("y", 5), ("x", 42))]
    events.append(Event.of([{"at": "a", "c": 1}, {"at": "b", "c": 2}], topic="list", mappings=mappings))
    rows = cells(to_arrow(events, rows="values", fields=["c"]), "device", "field", "value")
    assert rows == [("x", "TH,41/c", 41), ("y", "TH,5/c", 5), ("x", "TH,42/c", 42), ("a", "c", 1), ("b", "c", 2)]
    assert to_pandas(events, rows="values", fields=["TH,42/c", "b/c"])["value"].to_dict() == {0: 42, 1: 2}


@pytest.mark.parametrize("rows", ["events", "values"])
def test_chunks_change_nothing_in_a_dataframe(monkeypatch, rows):
    events = [packed(), Event.of({"mode": "defrost"}), Event.of({"celsius": 1})]
    whole = to_pandas(events, rows=rows, fields=["celsius", "mode"])
    monkeypatch.setattr(frames, "_CHUNK_ROWS", 1)
    monkeypatch.setattr(frames, "_CHUNK_VALUE_ROWS", 1)
    assert to_pandas(events, rows=rows, fields=["celsius", "mode"]).equals(whole)
    assert to_pandas([], rows=rows, fields=["celsius", "mode"]).dtypes.equals(whole.dtypes)


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"fields": ["celsius", "bar"]},
        {"fields": ["th7/bar", "door"]},
        {"start": datetime.fromtimestamp(flat_payloads.NOW_MS / 1000 + 500, UTC), "topics": ["a", "named"]},
    ],
)
def test_flat_payloads_give_the_same_frame_and_warnings_as_by_the_general_rules(monkeypatch, caplog, options):
    monkeypatch.setattr(frames, "_CHUNK_VALUE_ROWS", 500)
    events = list(flat_payloads.events(seed=1, count=3000))
    table, warnings = to_arrow(events, rows="values", **options), caplog.messages
    caplog.clear()
    monkeypatch.setattr("tidegate_values.payloads._FLAT_STARTS", frozenset())
    assert table.num_rows > 100
    assert table.equals(to_arrow(events, rows="values", **options))
    assert warnings == caplog.messages


def test_only_a_chunk_of_the_events_is_held_in_python():
    to_arrow([packed()])  # loads the libraries
    tracemalloc.start()
    try:
        table = to_arrow(Event.of(bytes(50_000)) for _ in range(1000))
        assert tracemalloc.get_traced_memory()[1] < table.nbytes / 4
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"rows": "samples"}, "rows: 'samples' is not"),
        ({"topics": ["a/#/b"]}, "topics: 'a/#/b' is not a topic filter"),
        ({"topics": ["$share/g/a"]}, "shared subscription"),
        ({"end": minute(0).replace(tzinfo=None)}, "end: .* time zone"),
        ({"start": "yesterday"}, "start: 'yesterday' is not a datetime"),
        ({"start": minute(1), "end": minute(0)}, "before the start"),
        ({"fields": ["topic"]}, "already has a column"),
    ],
)
def test_a_wrong_argument_is_reported_before_any_event_is_read(options, message):
    events = iter([packed()])
    with pytest.raises(ConfigError, match=message):
        to_pandas(events, **options)
    assert list(events)


def test_an_end_needs_a_consumer_that_ends(core):
    with pytest.raises(ConfigError, match="wait forever"):
        to_arrow(BlockingConsumer("events", core=core.address), end=minute(0))

"""What the sinks make of Sparkplug B events."""

import json

import pytest

from tests.sinks.postgres_rig import opened
from tests.sinks.rig import batch_of
from tests.sinks.sparkplug_events import data
from tests.support.markdown import manual, programs_of
from tests.support.postgres import query
from tidegate_sinks.mqtt.messages import message_of
from tidegate_sinks.values import json_of
from tidegate_wire.sparkplug.message import Metric


def test_transient_metrics_are_republished_but_not_stored():
    one = data(0, Metric(None, "Int16", -12, alias=1), Metric("a\0\\u0000", "Boolean", True, is_transient=True))
    assert [(metric["name"], metric["value"]) for metric in json.loads(json_of(one))["metrics"]] == [("level", -12)]
    published = json.loads(message_of(one, None, decodes_sparkplug=True).payload)
    assert [metric["name"] for metric in published["metrics"]] == ["level", "a\\x00\\u0000"]
    assert message_of(one, None).payload == one.payload
    assert message_of(data(1, payload=b"\xff"), None, decodes_sparkplug=True).payload == b"\xff"


@pytest.mark.peer("postgres")
async def test_metrics_become_rows_and_historical_ones_do_not_replace_the_last(dsn):
    imitation = b'{"birth_known": 1, "metrics": [1, {"time_ms": "x", "value": 1e999}]}'
    events = [
        data(0, payload=b"\xff"),
        data(1, payload=imitation),
        data(2, Metric(None, "Int16", -12, 2_000, alias=1), Metric("note", "String", "\0", 2**64 - 1)),
        data(3, Metric(None, "Int16", 5, 1_000, alias=1, is_historical=True)),
    ]
    async with opened(dsn) as target:
        await target.write(batch_of(events[:3]))
        await target.write(batch_of(events[3:]))
    assert query(dsn, "SELECT count(*) FROM readings") == [(4,)]
    fields = "SELECT field, value, extract(epoch FROM event_time) FROM readings_fields ORDER BY event_time"
    assert query(dsn, fields)[:2] == [("tank/level", 5, 1), ("tank/level", -12, 2)]
    assert query(dsn, "SELECT payload FROM readings_last") == [(events[2].payload,)]
    numbers, texts = programs_of(manual("data/sparkplug", "Sparkplug B in the sinks"), "sql")
    assert [row[3:5] for row in query(dsn, numbers) if row[2] == "tank/level"] == [(-12, "good")]
    assert [row[1:3] for row in query(dsn, texts)] == [("n", "\\x00")]
    assert query(dsn, "SELECT count(*) FROM readings_metrics") == [(5,)]
    metrics = "SELECT node_id, device_id, value, quality FROM readings_metrics WHERE name = 'level' ORDER BY time"
    assert query(dsn, metrics) == [("n", "tank", 5, "good"), ("n", "tank", -12, "good")]

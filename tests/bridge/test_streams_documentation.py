"""docs/development/stream-formats.md lists exactly the fields of Tidegate's own streams, in order and with types."""

import json
import re
from collections.abc import Mapping
from dataclasses import fields
from pathlib import Path
from typing import Any, get_type_hints

import pytest

from tests.bridge.conftest import Stage
from tests.bridge.fake_edge import FakeEdge
from tests.support.markdown import manual
from tidegate_bridge.status.batch_traces import BatchTrace
from tidegate_edge.event_log import EventLog, LogLimits, Rows
from tidegate_edge.event_log.event import Event
from tidegate_wire.uplink.bridge_report import BridgeLoad, BridgeReport
from tidegate_wire.uplink.event import (
    BATCHES_STREAM,
    BRIDGES_STREAM,
    EDGES_STREAM,
    LOSS_STREAM,
    PRODUCERS_STREAM,
)
from tidegate_wire.uplink.receipts import Resend
from tidegate_wire.uplink.status_report import WATCHES_STREAM, DeviceStatus, StatusReport, StreamStatus, Watch
from tidegate_wire.uplink.upgrade import UpgradeReport

TEXT = manual("development/stream-formats")

_FIELD = re.compile(r"^\| `(\w+)` \| ([\w ]+) \| .+ \|$", re.MULTILINE)

KINDS: dict[Any, str] = {
    str: "text",
    int: "number",
    bool: "true or false",
    bool | None: "true or false or null",
    int | None: "number or null",
    float | None: "number or null",
    dict[str, str]: "object",
    BridgeLoad | None: "object or null",
    UpgradeReport | None: "object or null",
}


def tables(stream: str) -> list[dict[str, str]]:
    """The tables of a stream's section: each field's name and type."""
    section = TEXT.split(f"\n## {stream}\n")[1].split("\n## ")[0]
    found = [dict(_FIELD.findall(part)) for part in section.split("| field | type | meaning |")[1:]]
    assert all(found), stream
    return found


def described(kind: type) -> dict[str, str]:
    """What a table has to say of a dataclass."""
    hints = get_type_hints(kind)
    return {field.name: KINDS.get(hints[field.name], "list") for field in fields(kind)}


def of_json(value: Mapping[str, Any]) -> dict[str, str]:
    """What a table has to say of an object."""
    return {name: KINDS[type(field)] for name, field in value.items()}


@pytest.mark.parametrize(
    ("stream", "kinds"),
    [
        (EDGES_STREAM, [StatusReport, StreamStatus, Resend, DeviceStatus]),
        (BRIDGES_STREAM, [BridgeReport]),
        (WATCHES_STREAM, [Watch]),
        (BATCHES_STREAM, [BatchTrace]),
    ],
)
def test_the_tables_have_the_fields_that_are_written(stream: str, kinds: list[type]) -> None:
    assert [list(table.items()) for table in tables(stream)] == [list(described(kind).items()) for kind in kinds]


async def test_the_table_of_losses_has_the_fields_that_an_edge_writes(tmp_path: Path) -> None:
    limits = LogLimits(backlog_events_max=50, when_full="drop_oldest", disk_free_bytes_min=0, reserve_bytes=0)
    log = await EventLog.open(tmp_path, edge="edge-1", streams=("events",), limits=limits)
    try:
        for _ in range(10):
            await log.append([Event("events", "d", "t", 0, 0, b"", 0, None)] * 20)

        def payloads(rows: Rows) -> list[bytes]:
            return rows.payloads

        losses = await log.read(LOSS_STREAM, 1, 2**62, payloads, rows_max=100, bytes_max=100_000)
    finally:
        await log.close()
    assert losses
    assert [of_json(json.loads(losses[0]))] == tables(LOSS_STREAM)


async def test_the_table_of_producers_has_the_fields_that_a_bridge_writes(stage: Stage) -> None:
    core = await stage.core()
    async with FakeEdge("edge-1", await stage.bridge_port(core)) as edge:
        await edge.say_hello("telemetry")
    (record,) = await stage.read(core, PRODUCERS_STREAM)
    assert record.value is not None
    assert [of_json(json.loads(record.value))] == tables(PRODUCERS_STREAM)

"""What the edge's tests share."""

import json
import sqlite3
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from tidegate_edge.event_log import Event, EventLog, LogLimits, Rows
from tidegate_edge.event_log.event import EventBurst
from tidegate_edge.event_log.opening import FILE_NAME
from tidegate_edge.settings import EdgeSettings

EDGE = "edge-1"


def event(number: int, *, stream: str = "events", device: str = "d1", **fields: Any) -> Event:
    """An event whose payload names device and number."""
    values: dict[str, Any] = {
        "topic": f"sensors/{device}",
        "event_time_ms": 1_700_000_000_000 + number,
        "receive_time_ms": 1_700_000_000_500 + number,
        "payload": json.dumps({"device": device, "sequence": number}).encode(),
        "packet_id": 0,
        "headers": None,
        "dup": False,
    }
    return Event(stream=stream, device=device, **(values | fields))


def burst(numbers: range, *, stream: str = "events", device: str = "d1") -> EventBurst:
    """The payloads of those events, as if they had come in one read."""
    payloads, count = [event(number, device=device).payload for number in numbers], len(numbers)
    return EventBurst(
        stream, device, [f"sensors/{device}"] * count, 1_700_000_000_000 + numbers[0], payloads, [0] * count
    )


@asynccontextmanager
async def open_log(
    directory: Path, *streams: str, limits: LogLimits | None = None, edge: str = EDGE
) -> AsyncIterator[EventLog]:
    log = await EventLog.open(directory, edge=edge, streams=streams or ("events",), limits=limits or small_disk())
    try:
        yield log
    finally:
        await log.close()


def small_disk(**limits: Any) -> LogLimits:
    """Limits that do not depend on how full the disk of the test machine is."""
    return LogLimits(**({"disk_free_bytes_min": 0, "reserve_bytes": 0} | limits))


async def stored(log: EventLog, stream: str = "events") -> list[dict[str, Any]]:
    """The JSON payloads of a stream, in the order of their sequences."""

    def convert(rows: Rows) -> list[dict[str, Any]]:
        return [json.loads(payload) for payload in rows.payloads]

    return await log.read(stream, 1, 2**62, convert, rows_max=10**6, bytes_max=2**40) or []


def query(directory: Path, sql: str) -> list[Any]:
    """What a person sees with the sqlite3 shell."""
    connection = sqlite3.connect(f"file:{directory / FILE_NAME}?mode=ro", uri=True)
    try:
        return connection.execute(sql).fetchall()
    finally:
        connection.close()


def edge_settings(tmp_path: Path, uplink_port: int, **fields: Any) -> EdgeSettings:
    values: dict[str, Any] = {
        "id": EDGE,
        "listen": "127.0.0.1:0",
        "uplink": f"mqtt://127.0.0.1:{uplink_port}",
        "data_dir": tmp_path / "data",
        "disk_free_bytes_min": 0,
        "reconnect_delay_s_max": 0.2,
        "ready_file": tmp_path / "ready.json",
    }
    return EdgeSettings.model_validate(values | fields)

"""Runs an uplink in the test's event loop."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from tests.edge.scripted_bridge import ScriptedBridge
from tests.edge.support import EDGE
from tests.support.waiting import until
from tidegate_broker import MqttEndpoint
from tidegate_edge.devices.table import DeviceTable
from tidegate_edge.event_log import EventLog
from tidegate_edge.settings import EdgeSettings
from tidegate_edge.status import EdgeStatus
from tidegate_edge.uplink import Uplink, UplinkOptions
from tidegate_runtime.address import Address


def options(port: int, *, by_device: tuple[str, ...] = (), linger_ms: int = 20) -> UplinkOptions:
    return UplinkOptions(
        edge=EDGE,
        address=Address("127.0.0.1", port),
        by_device=dict.fromkeys(by_device, True),
        linger_ms=linger_ms,
        keepalive_s=15,
        reconnect_delay_max_s=0.2,
        presence_interval_s=0.2,
        software="test",
    )


@asynccontextmanager
async def running(log: EventLog, settings: UplinkOptions) -> AsyncIterator[asyncio.Task[None]]:
    edge = EdgeSettings(id=EDGE, uplink=f"mqtt://{settings.address}", data_dir=Path.cwd())
    status = EdgeStatus(edge, log, MqttEndpoint(log.append), DeviceTable())  # type: ignore[arg-type] # takes nothing
    task = asyncio.create_task(Uplink(log, status, settings).run())
    try:
        yield task
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task


def sequences(bridge: ScriptedBridge, stream: str = "events") -> list[int]:
    return [int(dict(record.headers)[b"sequence"] or b"") for record in bridge.records(stream)]


async def drained(log: EventLog) -> None:
    await until(lambda: log.stats.events == 0, "the log is empty")

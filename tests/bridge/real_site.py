"""Runs real edges, bridges and a core in the test's event loop."""

import asyncio
import contextlib
import time
from random import Random

import pytest
from structlog.testing import capture_logs

from tests.edge.support import event
from tests.observability.scrape import scrape, value_of
from tests.support.peers import require_peer
from tests.support.ports import free_port
from tests.support.processes import mosquitto_broker
from tests.support.waiting import until
from tidegate_bridge.kafka import send_queue
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.status import edge_reports
from tidegate_edge.agent import Agent
from tidegate_edge.settings import EdgeSettings
from tidegate_edge.uplink import reports
from tidegate_runtime.address import Address
from tidegate_wire.records import RecordBatchBuilder
from tidegate_wire.uplink.event import EDGES_STREAM
from tidegate_wire.uplink.status_report import WATCHES_STREAM, StatusReport

TIMEOUT_S = 90
EDGE = "plant-7"


class InProcessRig:
    """A core, and what the tests do around it."""

    def __init__(self, stage, logs):
        self.stage = stage
        self.logs = logs
        self.core = Address("127.0.0.1", free_port())
        self.port = free_port()
        self.metrics_at = f"127.0.0.1:{free_port()}"
        self.published = []
        self._chance = Random(1)

    async def start_core(self):
        self.core_task = await self.stage.restartable_core(str(self.core))

    async def bridge(self, broker=None, **settings):
        way = {"broker": f"mqtt://127.0.0.1:{broker}"} if broker else {"listen": f"127.0.0.1:{self.port}"}
        settings = way | {"stream_partitions": 1, "metrics_listen": self.metrics_at} | settings
        return await self.stage.restartable_bridge(self.core, **settings)

    @contextlib.asynccontextmanager
    async def edge(self, port=None, card="card", **settings):
        usual = {"uplink": f"mqtt://127.0.0.1:{port or self.port}", "reconnect_delay_s_max": 0.1}
        data_dir = self.stage.directory / card
        agent = Agent(EdgeSettings(id=EDGE, listen="127.0.0.1:0", data_dir=data_dir, **usual | settings))
        try:
            await agent.start()
            yield agent.running
        finally:
            await agent.close()

    async def publish(self, edge, count, size_bytes=300):
        payloads = [self._chance.randbytes(size_bytes) for _ in range(count)]
        self.published += payloads
        await edge.log.append([event(0, payload=payload) for payload in payloads])

    async def values(self, stream="events"):
        return [record.value for record in await self.stage.read(self.core, stream)]

    async def all_arrive(self, edge):
        await until(lambda: edge.log.stats.events == 0)
        assert await self.values() == self.published

    async def until_read(self, stream, holds):
        return await until(
            lambda: self.values(stream), f"{stream} has the records", TIMEOUT_S, every_s=0.05, holds=holds
        )

    async def report(self, holds):
        values = await self.until_read(EDGES_STREAM, lambda values: values and holds(StatusReport.decode(values[-1])))
        return StatusReport.decode(values[-1])

    async def write(self, stream, key, value):
        client = KafkaClient([self.core], request_timeout_ms=30_000, chance=self._chance.random)
        builder = RecordBatchBuilder()
        builder.append(time.time_ns() // 1_000_000, key.encode(), value)
        try:
            await client.ensure_internal(WATCHES_STREAM)
            await client.produce(stream, 0, builder.build())
        finally:
            await client.close()

    async def metric(self, name, **labels):
        return value_of(await asyncio.to_thread(scrape, self.metrics_at), f"tidegate_bridge_{name}", **labels)

    def said(self, name):
        return [line for line in self.logs if line["event"] == name]


@pytest.fixture
async def site(stage, monkeypatch):
    monkeypatch.setattr(edge_reports, "POLL_S", 0.1)
    monkeypatch.setattr(send_queue, "OUT_OF_ORDER_MS", 200)
    monkeypatch.setattr("tidegate_edge.uplink.in_flight.OUT_OF_ORDER_MS", 300)
    monkeypatch.setattr(reports, "LOOK_INTERVAL_S", 0.2)
    with capture_logs() as logs:
        site = InProcessRig(stage, logs)
        await site.start_core()
        yield site


def mosquitto(site, config="", **options):
    return mosquitto_broker(require_peer("mosquitto"), site.stage.directory, extra_config=config, **options)

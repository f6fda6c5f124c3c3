"""Tests that a bridge leaves the work for other bridges' sites to them, and the reconciler's to the lease's holder."""

import asyncio
import time
from contextlib import AsyncExitStack
from random import Random

import pytest

from tests.support.waiting import until
from tidegate_bridge.commands import convergence
from tidegate_bridge.commands.convergence import Convergence
from tidegate_bridge.commands.downlink import Downlink
from tidegate_bridge.commands.ledger import Stage
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.kafka.internal_streams import CompactedWriter, read_whole
from tidegate_runtime.desired import lease
from tidegate_runtime.desired.declarations import DeclaredVersion, Waves, id_at
from tidegate_runtime.desired.records import DESIRED_STREAM
from tidegate_runtime.desired.scope import EVERY_SITE
from tidegate_runtime.tasks import cancel_and_wait
from tidegate_wire.uplink.commands import COMMANDS_STREAM, Command
from tidegate_wire.uplink.event import EDGES_STREAM
from tidegate_wire.uplink.status_report import StatusReport
from tidegate_wire.uplink.upgrade import UpgradeReport

pytestmark = pytest.mark.slow

PATIENCE_S = 60
CHANCE = Random(1).random


@pytest.fixture
async def rig(stage):
    """Yields functions that connect to a core, write to a stream, and run a task."""
    core = await stage.core()
    async with AsyncExitStack() as stack:

        def connect():
            client = KafkaClient([core], request_timeout_ms=10_000, chance=CHANCE)
            stack.push_async_callback(client.close)
            return client

        def run(job):
            stack.push_async_callback(cancel_and_wait, [task := asyncio.create_task(job)])
            return task

        client = connect()
        yield connect, lambda stream, values: CompactedWriter(client, stream, chance=CHANCE).write(values), run


async def test_a_bridge_notifies_only_the_edges_that_have_had_a_handshake_with_it(rig):
    (connect, write, run), notified = rig, []
    downlink = Downlink(connect(), connect, (), lambda edge, _: notified.append(edge), is_behind_broker=False)
    downlink.greeted("here")
    run(downlink.run())
    sites = ("elsewhere", "later", "here")
    await write(
        COMMANDS_STREAM, {site: Command(edge=site, device="d", id="1", expires_s=600).encode() for site in sites}
    )
    await until(lambda: downlink.count_open().get(Stage.NEW) == 3 and notified, "an edge is notified", PATIENCE_S)
    downlink.greeted("later")
    await until(lambda: "later" in notified, "an edge that connects is notified", PATIENCE_S)
    assert set(notified) == {"here", "later"}


async def test_a_bridge_knows_the_fleet_only_once_it_has_the_lease_and_repeats_no_command(rig, monkeypatch):
    connect, write, run = rig
    report = {"online": True, "software": "tidegate 0.5.0", "linger_ms": 0, "upgrade": UpgradeReport(state="idle")}
    await write(EDGES_STREAM, {site: StatusReport(edge=site, **report).encode() for site in "ab"})
    waves, scope = Waves(at_once=1, wait_s=600), EVERY_SITE
    declared = DeclaredVersion(id=id_at(time.time_ns() // 1_000_000), scope=scope, version="9.0.0", waves=waves)
    await write(DESIRED_STREAM, declared.records())
    first, second = (Convergence(connect(), name, (), lambda: True, CHANCE) for name in ("first", "second"))
    await (client := connect()).ensure_internal(COMMANDS_STREAM)
    running = run(first.run())
    await until(lambda: read_whole(client, COMMANDS_STREAM), "the first site gets its command", PATIENCE_S)
    differences = first.count_differences()
    assert (differences["working"], differences["waiting"]) == (1, 1)

    monkeypatch.setattr(convergence, "POLL_S", 0.05)
    run(second.run())
    await until(lambda: second._is_needed and second._has_read_progress, "the other bridge has read all", PATIENCE_S)
    await asyncio.sleep(0.3)
    assert second._fleet is None
    await cancel_and_wait([running])
    monkeypatch.setattr(lease, "EXPIRES_MS", 0)
    await until(lambda: second.count_differences() == differences, "the other bridge takes over", PATIENCE_S)
    assert [record.key for record in await read_whole(client, COMMANDS_STREAM)] == [b"a"]

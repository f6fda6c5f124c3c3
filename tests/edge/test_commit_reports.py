"""What an edge reports while its commits wait: for more messages, for a write budget, or for a disk that hangs."""

import asyncio
import itertools
import threading
import time
from contextlib import asynccontextmanager

import pytest
from structlog.testing import capture_logs

from tests.edge.courier import drained
from tests.support.device import Device
from tests.support.ports import free_port
from tests.support.waiting import wait_until
from tidegate_edge.agent import Agent
from tidegate_edge.devices.table import DeviceTable
from tidegate_edge.event_log import Change
from tidegate_edge.event_log.commit_policy import FEW_WRITES
from tidegate_edge.settings import EdgeSettings
from tidegate_edge.status import EdgeStatus
from tidegate_wire.mqtt.packets import Pingreq, Pingresp


@asynccontextmanager
async def edge(directory, **given):
    uplink = f"mqtt://127.0.0.1:{free_port()}"
    settings = EdgeSettings(id="e", listen="127.0.0.1:0", uplink=uplink, data_dir=directory, **given)
    agent = Agent(settings)
    try:
        with Device((await agent.start()).port, "sensor") as device:
            yield device, EdgeStatus(settings, agent.running.log, agent.running.endpoint, DeviceTable())
    finally:
        await agent.close()


async def test_a_site_is_not_complete_beyond_a_message_that_waits_for_its_commit(tmp_path):
    async with edge(tmp_path, commit_interval_ms=60_000) as (device, status):
        await asyncio.to_thread(device.connect)
        device.publish(b"1", 0, qos=0)
        device.send(Pingreq())
        await asyncio.to_thread(device.receive, Pingresp)
        received_by_ms = 1000 * time.time()
        await asyncio.sleep(0.05)
        report = await status.online("")
        assert (report.backlog_events, report.complete_ms <= received_by_ms) == (0, True)


async def test_a_budget_that_delays_a_device_is_logged_once_and_reported(tmp_path, monkeypatch):
    monkeypatch.setattr("tidegate_edge.event_log.writer.written_bytes", lambda: None)  # tmpfs counts no writes
    with capture_logs() as lines:
        async with edge(tmp_path, disk_write_budget_gb_day=1e-6, commit_interval_ms_max=20) as (device, status):
            assert (await status.online("")).budget_delay_ms == 0
            await asyncio.to_thread(device.connect)
            async with asyncio.timeout(60):  # the writes are counted only from time to time
                while not (await status.online("")).budget_delay_ms:
                    await asyncio.to_thread(device.publish_acknowledged, [b"1"])
            for _ in range(3):
                await asyncio.to_thread(device.publish_acknowledged, [b"1"])
            assert (await status.online("")).budget_delay_ms == 20
    assert [line["event"] for line in lines].count("event_log.budget_delays_devices") == 1


async def test_a_disk_that_hangs_is_reported_and_clients_connect_meanwhile(tmp_path, monkeypatch):
    monkeypatch.setattr("tidegate_edge.event_log.writer.HUNG_S", 0.5)
    hangs, returned = threading.Event(), threading.Event()

    class Hang(Change):
        def apply(self, transaction):
            assert transaction.connection  # so that it runs on the writer's thread
            hangs.set()
            returned.wait(60)

    async with edge(tmp_path) as (device, status):
        hanging = asyncio.create_task(status.log.change(Hang()))
        assert await asyncio.to_thread(hangs.wait, 60)
        await asyncio.to_thread(device.connect)
        assert "has not finished" in (await status.online("")).disk_trouble
        monkeypatch.undo()  # on a busy machine, an ordinary write can take as long as the shortened limit
        returned.set()
        await hanging
        await asyncio.to_thread(device.publish_acknowledged, [b"1"])
        assert not (await status.online("")).disk_trouble


@pytest.mark.parametrize("reads", [1, 2])
async def test_a_backlog_that_drains_while_a_report_is_assembled_has_no_age(tmp_path, monkeypatch, reads):
    async with edge(tmp_path) as (device, status):
        await asyncio.to_thread(device.connect)
        await asyncio.to_thread(device.publish_acknowledged, [b"1"])
        oldest_arrivals, counter = status.log._oldest_arrivals, itertools.count(1)

        async def read_and_then_drain():
            oldest = await oldest_arrivals()
            if next(counter) == reads:
                await drained(status.log)
            return oldest

        monkeypatch.setattr(status.log, "_oldest_arrivals", read_and_then_drain)
        report = await status.online("")
        assert (report.backlog_events, report.oldest_event_time_ms) == (0, None)


async def test_an_evicted_session_is_reported_for_an_hour(tmp_path, monkeypatch):
    async with edge(tmp_path, sessions_max=2, connections_max=2) as (device, status):
        assert (await status.online("")).evicted_sessions == 0
        for number in range(4):
            device.client_id = f"app-{number}"
            await asyncio.to_thread(device.connect)
        assert (await status.online("")).evicted_sessions
        monkeypatch.setattr("tidegate_edge.status.EVICTIONS_REPORTED_S", 0)
        assert (await status.online("")).evicted_sessions == 0


async def test_only_a_priority_above_the_default_ends_the_pause(tmp_path, monkeypatch):
    monkeypatch.setattr("tidegate_broker.connections.commit_rule.UNAWAITED_S", 3_600)
    monkeypatch.setattr("tidegate_edge.event_log.settings.FEW_WRITES", FEW_WRITES._replace(qos0_pause_ms=3_600_000))
    streams = [{"name": name, "topics": [name], "priority": level} for name, level in (("door", 6), ("bulk", 1))]
    async with edge(tmp_path, sd_card_bytes=10**9, streams=streams) as (device, status):
        await asyncio.to_thread(device.connect)
        await asyncio.to_thread(device.publish_acknowledged, [b"starts the pause"])
        for topic in ("meter", "bulk"):
            device.publish(b"1", 0, qos=0, topic=topic)
        await asyncio.sleep(0.2)
        assert status.log.stats.events == 1
        device.publish(b"open", 0, qos=0, topic="door")
        await asyncio.to_thread(wait_until, lambda: status.log.stats.events == 4, 10, "the door's event is stored")


async def test_the_edge_logs_what_it_takes_its_disk_for(tmp_path):
    with capture_logs() as lines:
        async with edge(tmp_path, sd_card_bytes=0):
            (policy,) = (line["policy"] for line in lines if line["event"] == "edge.commit_policy")
    assert policy == "on a disk that is no SD card (set by sd_card_bytes), events wait up to 40 ms for a shared commit"


@pytest.mark.parametrize(
    ("given", "pauses_ms"),
    [
        ({"metered": True, "uplink_linger_ms": 0}, (200, 900)),
        ({"uplink_linger_ms": 60_000}, (200, 900)),
        ({"uplink_linger_ms": 100}, (40, 40)),
        ({"commit_interval_ms_max": 200}, (200, 200)),
    ],
    ids=str,
)
def test_an_ssd_has_long_pauses_if_the_settings_ask_for_few_batches(tmp_path, given, pauses_ms):
    settings = EdgeSettings(id="e", uplink="mqtt://127.0.0.1:1", data_dir=tmp_path, sd_card_bytes=0, **given)
    assert settings.commit_policy(settings.disk())[:2] == pauses_ms

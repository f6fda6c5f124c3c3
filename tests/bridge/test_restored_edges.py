"""Tests edges with cloned or restored SD cards and with wrong clocks, against real bridges and a real core."""

# ruff: noqa: F811 # a test's argument has the name of an imported fixture

import random
import shutil
import time
from datetime import timedelta
from types import SimpleNamespace

import pytest
from kio.schema.delete_topics.v4.request import DeleteTopicsRequest

from tests.bridge.conftest import stop
from tests.bridge.real_site import site  # noqa: F401 # a fixture
from tests.edge.support import event
from tests.support.ports import free_port
from tests.support.waiting import until
from tidegate import Event
from tidegate_bridge.errors import refused
from tidegate_bridge.kafka.api import TopicSpec
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.uplink.batch_checks import StreamPolicy
from tidegate_edge.event_log.recovery.backup import back_up, restore
from tidegate_edge.uplink import health
from tidegate_wire.kafka.messages import ErrorCode


async def events(site):
    return [
        Event(
            stream="",
            partition=0,
            offset=0,
            device="",
            event_time_ms=one.timestamp_ms,
            payload=one.value,
            headers=[(name.decode(), value) for name, value in one.headers],
        )
        for one in await site.stage.read(site.core, "events")
    ]


@pytest.mark.parametrize("is_bridge_new", [False, True])
async def test_files_put_back_double_nothing_and_use_no_sequence_again(site, tmp_path, is_bridge_new):
    async with site.edge() as edge:
        await site.publish(edge, 50)
    shutil.copytree(tmp_path / "card", tmp_path / "copy")
    bridge = await site.bridge()
    async with site.edge() as edge:
        await site.publish(edge, 100)
        await site.all_arrive(edge)
    if is_bridge_new:
        await site.until_read("tidegate.producers", lambda values: b"[[0,150," in values[-1])
        await stop(bridge)
        await site.bridge()
    for _ in range(2):  # without an uplink, under numbers that are taken
        async with site.edge(free_port(), card="copy") as edge:
            await site.publish(edge, 30)
    async with site.edge(card="copy") as edge:
        await site.all_arrive(edge)
        await site.publish(edge, 10)
        await site.all_arrive(edge)
    assert [one.sequence for one in await events(site)] == list(range(1, 221))
    (said,) = site.said("uplink.resumed")
    assert (said["behind_sequence"], said["already_delivered"], said["renumbered"]) == (150, 50, 60)


async def test_a_backup_of_a_running_edge_and_an_empty_card_go_on_behind_the_core(site, tmp_path):
    await site.bridge()
    async with site.edge() as edge:
        for round_number in range(12):  # more batches than a core recognises
            await site.publish(edge, 5)
            if round_number == 1:
                back_up(tmp_path / "card", tmp_path / "backup.db")
            await site.all_arrive(edge)
    restore(tmp_path / "backup.db", tmp_path / "card", replace=True)
    for card in ("card", "empty"):
        async with site.edge(card=card) as edge:
            await site.publish(edge, 5)
            await site.all_arrive(edge)
    assert [one.sequence for one in await events(site)] == list(range(1, 71))


@pytest.mark.slow
@pytest.mark.parametrize("written_since", [0, 21])
async def test_what_a_core_that_was_put_back_has_lost_comes_again_from_an_edges_backup(site, tmp_path, written_since):
    await site.bridge()  # it runs throughout, and remembers what the core forgets
    async with site.edge() as edge:
        await site.publish(edge, 10)
        await site.all_arrive(edge)
    async with site.edge(free_port()) as edge:
        await site.publish(edge, 20)
    shutil.copytree(tmp_path / "card", tmp_path / "copy")
    await stop(site.core_task)
    shutil.copytree(tmp_path / "core", tmp_path / "old-core")
    await site.start_core()
    async with site.edge() as edge:
        await site.all_arrive(edge)
    await stop(site.core_task)
    shutil.rmtree(tmp_path / "core")
    shutil.move(tmp_path / "old-core", tmp_path / "core")
    await site.start_core()
    for _ in range(written_since):
        await site.write("events", "another", b"x")
        site.published.insert(10, b"x")
    async with site.edge(card="copy") as edge:
        await site.all_arrive(edge)


async def test_a_stream_that_was_made_anew_gets_all_of_a_backup(site, tmp_path, monkeypatch):
    async def fetch(client, stream, *place):  # as for the role of a bridge
        if stream == "events":
            raise refused(stream, ErrorCode.topic_authorization_failed)
        return await with_all_rights(client, stream, *place)

    async with site.edge() as edge:
        await site.publish(edge, 10)
    shutil.copytree(tmp_path / "card", tmp_path / "copy")
    await site.bridge()
    async with site.edge() as edge:
        await site.all_arrive(edge)
    client = KafkaClient([site.core], request_timeout_ms=30_000, chance=random.random)
    try:
        leader = await client.leader("events", 0)
        await leader.call(DeleteTopicsRequest(topic_names=("events",), timeout=timedelta(seconds=30)))
        await client.ensure_topics({"events": TopicSpec(partitions=1, configs={})})
    finally:
        await client.close()
    for _ in range(11):
        await site.write("events", "another", b"x")
        site.published.insert(0, b"x")
    with_all_rights = KafkaClient.fetch
    with monkeypatch.context() as patch:
        patch.setattr(KafkaClient, "fetch", fetch)
        async with site.edge(card="copy") as edge:
            await until(lambda: edge.log.stats.events == 0)
    assert await site.values() == site.published


@pytest.mark.parametrize("refused_to", ["card", "copy"])
async def test_a_stream_that_is_refused_at_first_doubles_nothing(site, tmp_path, monkeypatch, refused_to):
    closed = {}
    monkeypatch.setattr(StreamPolicy, "refusal", lambda _, stream: closed.get(stream))
    monkeypatch.setattr("tidegate_edge.uplink.window.RECHECK_MS", 100)
    async with site.edge() as edge:
        await site.publish(edge, 10)
    shutil.copytree(tmp_path / "card", tmp_path / "copy")
    await site.bridge()
    for card in ("card", "copy"):
        closed["events"] = "not yet" if card == refused_to else None
        async with site.edge(card=card) as edge:
            await site.publish(edge, 5)
            await until(lambda: edge.log.stats.producer)
            closed.clear()
            await site.all_arrive(edge)
    assert [one.sequence for one in await events(site)] == list(range(1, 21))


async def test_a_backup_brings_wanted_settings_back_and_sends_all_again_if_told_to(site, tmp_path):
    async with site.edge() as edge:
        await site.publish(edge, 10)
    (tmp_path / "card" / "wanted-settings.json").write_text("{}")
    back_up(tmp_path / "card", tmp_path / "backup.db")
    restore(tmp_path / "backup.db", tmp_path / "copy", resend=True)
    await site.bridge()
    for card in ("card", "copy"):
        wanted = tmp_path / card / "wanted-settings.json"
        assert wanted.read_text() == "{}"
        wanted.unlink()
        async with site.edge(card=card) as edge:
            await site.all_arrive(edge)
        site.published *= 2
    assert [one.sequence for one in await events(site)] == list(range(1, 21))


async def test_twins_at_two_bridges_are_named_by_both_edges_and_both_bridges(site):
    other = free_port()
    await site.bridge()
    await site.bridge(listen=f"127.0.0.1:{other}", metrics_listen=f"127.0.0.1:{free_port()}")
    async with site.edge() as one, site.edge(other, card="clone") as two:
        first, second = one.uplink.condition, two.uplink.condition
        await until(
            lambda: first.twin_address and (first.twin_address, second.twin_address) == (second.address, first.address)
        )
        await site.report(lambda report: report.twin_address)
    assert len(site.said("uplink.twin")) == len(site.said("edge_twin")) == 2


async def test_events_say_how_good_their_time_is(site, tmp_path, monkeypatch):
    clock = SimpleNamespace(time=lambda: time.time() - 3_600, monotonic=time.monotonic)
    monkeypatch.setattr(health, "time", clock)
    monkeypatch.setattr(health, "TIME_SYNCHRONIZED", tmp_path / "synchronized")
    async with site.edge() as edge:
        await edge.log.append([event(0)])
        await site.bridge()
        await until(lambda: edge.log.stats.events == 0)
        await edge.log.append([event(1)._replace(headers=(("unit", "bar"),))])
        clock.time = time.time
        await edge.log.append([event(2)])
        await until(lambda: edge.log.stats.events == 0)
    unset, off, right = await events(site)
    assert [one.time_quality for one in (unset, off, right)] == ["unset", "off", "ok"]
    assert (unset.clock_offset_ms, right.clock_offset_ms) == (None, None)
    assert off.clock_offset_ms == pytest.approx(-3_600_000, abs=60_000)
    assert off.user_properties == [("unit", "bar")]

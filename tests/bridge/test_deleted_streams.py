"""A deleted stream comes back as it was, and the cluster remembers that it was deleted."""

import asyncio
from dataclasses import replace
from random import Random

import pytest

from tests.support.waiting import until
from tidegate.kafka_admin import KafkaAdmin
from tidegate.kafka_admin.streams import alter_settings, create_stream, delete_stream
from tidegate_admin.cluster import streams
from tidegate_admin.cluster.stream_catalog import NOTED_MS, describe_returned, read_returned
from tidegate_bridge.kafka import stream_catalog
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.kafka.internal_streams import CompactedWriter
from tidegate_bridge.uplink.batch_checks import StreamPolicy
from tidegate_bridge.uplink.stream_finder import StreamFinder
from tidegate_wire.kafka.stream_records import STREAMS_STREAM, StreamRecord
from tidegate_wire.uplink.event import EDGES_STREAM
from tidegate_wire.uplink.status_report import StatusReport, StreamStatus

YEAR = {"retention.ms": str(365 * 86_400_000), "segment.ms": "3600000"}


@pytest.fixture
async def core(stage):
    return await stage.core()


@pytest.fixture
async def admin(core):
    async with KafkaAdmin(str(core)) as admin:
        yield admin


@pytest.fixture
async def client(core):
    client = KafkaClient([core], request_timeout_ms=5_000, chance=Random(1).random)
    yield client
    await client.close()


def finder(client):
    return StreamFinder(client, StreamPolicy(["*"], partitions=4), edge_streams_max=10)


async def write(client, stream, values):
    await CompactedWriter(client, stream, chance=Random(1).random).write(values)


async def own_settings(admin):
    found = (await streams.describe(admin, "kilns")).settings
    return {name: found[name].value for name in YEAR}


async def test_a_stream_that_other_tools_changed_and_deleted_comes_back_at_another_bridge(admin, client, monkeypatch):
    monkeypatch.setattr(stream_catalog, "ROUND_S", 0.01)
    await create_stream(admin, "kilns", partitions=2, replicas=None, settings={})
    await (first := finder(client)).find("plant-1", ["kilns"])
    old_id = (await first.catalog.read())["kilns"].topic_id
    await alter_settings(admin, "kilns", YEAR)
    following = asyncio.create_task(first.catalog.run())
    await until(
        first.catalog.read,
        "the catalog has the retention",
        every_s=0.02,
        holds=lambda catalog: YEAR.items() <= catalog["kilns"].settings.items(),
    )
    following.cancel()
    await asyncio.wait([following])
    await delete_stream(admin, "kilns")

    assert await (second := finder(client)).find("plant-1", ["kilns"]) == {"kilns": 2}
    assert await own_settings(admin) == YEAR
    assert [await second.was_deleted("kilns", one) for one in (old_id, "ab" * 16)] == [True, False]
    (note,), alerts = await read_returned(admin, 0)
    assert ("was deleted" in note, "2 partitions and retention 365d" in note, alerts) == (True, True, [])


async def test_stream_delete_names_the_writers_and_records_what_no_bridge_has_seen(admin, client):
    await create_stream(admin, "kilns", partitions=3, replicas=None, settings=YEAR)
    for site, name in (("plant-1", "kilns"), ("plant-2", "events")):
        report = StatusReport(edge=site, online=True, time_ms=1, streams=(StreamStatus(name=name, stored=1, freed=1),))
        await write(client, EDGES_STREAM, {site: report.encode()})
    await write(client, EDGES_STREAM, {"plant-1": StatusReport(edge="plant-1", online=False, time_ms=0).encode()})

    said = await streams.consequences_of_deletion(admin, await streams.plan_deletion(admin, ["kilns"]))
    assert "write to kilns: plant-1. It will come back, with 3 partitions and retention 365d" in said[1]
    assert "tidegate site resend" in said[2]
    await delete_stream(admin, "kilns")
    assert (await finder(client).find("plant-1", ["kilns"]), await own_settings(admin)) == ({"kilns": 3}, YEAR)


async def test_settings_that_are_not_known_are_noted_only_if_a_site_has_used_the_stream_before(admin, client):
    await (bridge := finder(client)).find("plant-1", ["kilns"])
    assert await read_returned(admin, 0) == ([], [])
    assert not await bridge.was_deleted("kilns", "ab" * 16)
    assert "earlier settings are not known" in (await read_returned(admin, 0)).notes[0]


async def test_settings_that_the_cluster_refuses_block_no_site_and_are_reported_until_an_alter(admin, client):
    cluster, settings = (await client.refresh(())).cluster_id, YEAR | {"retention.bytes": "-2"}
    record = StreamRecord(cluster=cluster, topic_id="ab" * 16, partitions=2, settings=settings)
    await write(client, STREAMS_STREAM, {"kilns": record.encode(), "junk": b"{"})
    assert await finder(client).find("plant-1", ["kilns"]) == {"kilns": 4}
    (alert,) = (await read_returned(admin, 0)).alerts
    assert "instead of 365d" in alert.text
    await (await streams.plan_alteration(admin, "kilns", None, {"retention.ms": "86400000"})).apply(admin)
    assert await read_returned(admin, 0) == ([], [])


def test_a_move_is_no_deletion_and_a_note_expires():
    before = StreamRecord(cluster="old", topic_id="aa", partitions=1, settings=YEAR)
    moved = replace(before, cluster="new", topic_id="bb")
    assert moved.after(before, 5) == moved
    returned = {"kilns": replace(before, topic_id="bb").after(before, 5)}
    assert [len(describe_returned(returned, now_ms).notes) for now_ms in (6, NOTED_MS + 6)] == [1, 0]


@pytest.mark.parametrize("chosen", [{}, {"retention.ms": str(7 * 86_400_000)}])
async def test_a_stream_that_comes_back_waits_for_sinks_only_if_it_did_before(admin, client, chosen):
    await create_stream(admin, "kilns", partitions=2, replicas=None, settings=chosen)
    await finder(client).find("plant-1", ["kilns"])
    await delete_stream(admin, "kilns")
    assert await finder(client).find("plant-1", ["kilns"]) == {"kilns": 2}
    assert (await streams.describe(admin, "kilns")).waits_for_sinks == (not chosen)

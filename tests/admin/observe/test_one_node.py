"""Tests the feed against a gateway of real processes with a single core node."""

import asyncio
import itertools
from collections.abc import Iterator
from contextlib import aclosing
from pathlib import Path

import pytest
from confluent_kafka import Consumer as KafkaConsumer
from confluent_kafka import Producer, TopicPartition

from tests.admin.observe.looking import gateway_alerts, is_healthy, see, watching
from tests.support.gateway import DEFAULT_STREAM, Gateway
from tests.support.ports import free_port
from tidegate.errors import ConfigError, TidegateError, UnknownStreamError
from tidegate_admin.observe.state.feed import TailFrom
from tidegate_admin.observe.state.kafka_feed import KafkaFeed
from tidegate_admin.observe.state.model import Health, LinkState, Snapshot, Source, StreamView

DEVICES = 4
RATE_HZ = 25.0


@pytest.fixture
def gateway(tmp_path: Path) -> Iterator[Gateway]:
    with Gateway(tmp_path, options={"edge": ["--presence-interval-s", "1"]}) as parts:
        parts.start("core", "bridge", "edge")
        yield parts


def _stream(picture: Snapshot, name: str = DEFAULT_STREAM) -> StreamView | None:
    return next((stream for stream in picture.streams if stream.name == name), None)


def _events(picture: Snapshot) -> int:
    stream = _stream(picture)
    return 0 if stream is None else stream.events


def test_a_core_that_is_no_address_is_refused_at_once() -> None:
    with pytest.raises(ConfigError, match="core: 'nonsense' is not HOST:PORT"):
        KafkaFeed("nonsense")


@pytest.mark.slow
@pytest.mark.usefixtures("repeats_count_at_once")
async def test_the_numbers_of_a_picture_are_those_of_the_gateway(gateway: Gateway) -> None:
    async with watching(gateway.address("core"), audit_from=TailFrom.EARLIEST) as feed:
        assert feed.snapshot.link.state is LinkState.CONNECTING
        fleet = gateway.start_fleet(devices=DEVICES, rate_hz=RATE_HZ, seconds=8)
        picture = await see(feed, lambda seen: len(seen.hops) == 5 and seen.hops[3].rate_per_s > 50)
        assert picture.link.state is LinkState.CONNECTED
        assert picture.link.cluster_id
        (node,) = picture.nodes
        assert (node.node_id, node.address, node.reachable) == (1, gateway.address("core"), True)
        assert (node.is_controller, is_healthy(node), picture.controller) == (True, True, 1)
        assert node.answer_ms is not None
        await asyncio.to_thread(fleet.wait, 30)
        published = gateway.published()
        picture = await see(feed, lambda seen: _events(seen) == published and bool(seen.integrity))
        stream = _stream(picture)
        assert stream is not None
        assert not stream.internal
        assert all(part.leader == 1 and part.in_sync == (1,) for part in stream.partitions)
        assert max(stream.history) > 50
        picture = await see(feed, lambda seen: bool(seen.integrity) and seen.integrity[0].read == published)
        (row,) = picture.integrity
        assert (row.edge, row.stream, row.read_from, row.read_to) == ("edge-1", DEFAULT_STREAM, 1, published)
        assert (row.gaps, row.doubles, row.out_of_order, row.lost) == (0, 0, 0, 0)
        (edge,) = (await see(feed, lambda seen: bool(seen.edges) and not gateway_alerts(seen))).edges
        assert (edge.name, edge.online) == ("edge-1", True)
        await see(feed, lambda seen: (_stream(seen) or seen.streams[0]).size_bytes not in (None, 0))
        sources = (Source.CLUSTER, Source.STREAMS, Source.GROUPS, Source.DISKS, Source.EDGES, Source.AUDIT)
        await see(feed, lambda seen: not any(seen.freshness[source].is_stale(seen.now_ms) for source in sources))


@pytest.mark.slow
async def test_pictures_come_at_most_four_times_a_second_and_end_with_the_subscription(gateway: Gateway) -> None:
    loop = asyncio.get_running_loop()
    async with watching(gateway.address("core")) as feed:
        gateway.start_fleet(devices=DEVICES, rate_hz=RATE_HZ, seconds=30)
        times: list[float] = []
        end = feed.subscribe(lambda picture: times.append(loop.time()))
        await see(feed, lambda picture: len(times) >= 12)
        assert all(after - before > 0.2 for before, after in itertools.pairwise(times))
        end()
        end()
        seen = len(times)
        now_ms = feed.snapshot.now_ms
        await see(feed, lambda picture: picture.now_ms > now_ms + 1_000)
        assert len(times) == seen


@pytest.mark.slow
async def test_an_edge_that_dies_is_an_alert_and_its_way_back_ends_it(gateway: Gateway) -> None:
    async with watching(gateway.address("core")) as feed:
        await see(feed, lambda seen: bool(seen.edges) and seen.edges[0].online)
        gateway.kill("edge")
        picture = await see(feed, lambda seen: seen.edges[0].offline)
        assert picture.edges[0].offline_since_ms is not None
        await see(
            feed, lambda seen: any(alert.text.startswith("Edge edge-1 has been offline") for alert in seen.alerts)
        )
        await asyncio.to_thread(gateway.start, "edge")
        await see(feed, lambda seen: seen.edges[0].online and not gateway_alerts(seen))


@pytest.mark.slow
@pytest.mark.usefixtures("repeats_count_at_once")
async def test_a_core_that_is_gone_leaves_the_last_values_and_is_found_again(gateway: Gateway) -> None:
    async with watching(gateway.address("core")) as feed:
        fleet = gateway.start_fleet(devices=DEVICES, rate_hz=RATE_HZ, seconds=1)
        await asyncio.to_thread(fleet.wait, 30)
        published = gateway.published()
        await see(feed, lambda seen: _events(seen) == published)
        gateway.kill("core")
        picture = await see(feed, lambda seen: seen.link.state is LinkState.LOST)
        assert picture.link.reason
        assert _events(picture) == published
        assert picture.hops[3].health is Health.DOWN
        assert any("can't be reached" in alert.text for alert in picture.alerts)
        picture = await see(feed, lambda seen: seen.freshness[Source.STREAMS].is_stale(seen.now_ms))
        assert picture.freshness[Source.STREAMS].error
        await asyncio.to_thread(gateway.start, "core")
        picture = await see(feed, lambda seen: seen.link.state is LinkState.CONNECTED)
        fleet = gateway.start_fleet(devices=DEVICES, rate_hz=RATE_HZ, seconds=3, name="e")
        await asyncio.to_thread(fleet.wait, 30)
        total = published + gateway.published("e")
        picture = await see(feed, lambda seen: _events(seen) == total and bool(seen.integrity))
        await see(feed, lambda seen: seen.integrity[0].read_to == total)
        assert feed.snapshot.integrity[0].gaps == feed.snapshot.integrity[0].doubles == 0
        await see(feed, lambda seen: not seen.freshness[Source.EDGES].is_stale(seen.now_ms))


@pytest.mark.slow
async def test_a_monitor_that_is_started_before_the_core_waits_for_it(tmp_path: Path) -> None:
    with Gateway(tmp_path) as gateway:
        async with watching(gateway.address("core")) as feed:
            picture = await see(feed, lambda seen: seen.link.state is LinkState.LOST)
            assert picture.streams == ()
            await asyncio.to_thread(gateway.start, "core")
            picture = await see(feed, lambda seen: seen.link.state is LinkState.CONNECTED)
            assert set(picture.link.missing_streams) == {
                "tidegate.edges",
                "tidegate.bridges",
                "tidegate.losses",
                "tidegate.batches",
            }


async def test_nobody_at_the_address_is_said_and_ends_at_once() -> None:
    async with watching(f"127.0.0.1:{free_port()}") as feed:
        picture = await see(feed, lambda seen: seen.link.state is LinkState.LOST)
        assert "can't be reached" in picture.link.reason
        began = asyncio.get_running_loop().time()
    assert asyncio.get_running_loop().time() - began < 5


@pytest.mark.slow
@pytest.mark.parametrize("protocol", ["classic", pytest.param("consumer", marks=pytest.mark.slow)])
async def test_a_groups_lag_is_shown_and_reset_but_only_while_it_has_no_members(
    gateway: Gateway, protocol: str
) -> None:
    core = gateway.address("core")
    fleet = gateway.start_fleet(devices=DEVICES, rate_hz=RATE_HZ, seconds=1)
    await asyncio.to_thread(fleet.wait, 30)
    await asyncio.to_thread(gateway.settled)
    published = gateway.published()
    settings = {"group.id": "dashboards", "group.protocol": protocol, "enable.auto.commit": False}
    consumer = KafkaConsumer({"bootstrap.servers": core} | settings)
    try:
        consumer.subscribe([DEFAULT_STREAM])
        async with watching(core) as feed:

            def poll() -> None:
                consumer.poll(0.1)

            while not consumer.assignment():
                await asyncio.to_thread(poll)
            (full,) = [
                partition
                for partition in consumer.assignment()
                if consumer.get_watermark_offsets(partition, timeout=10)[1] == published
            ]
            wanted = TopicPartition(DEFAULT_STREAM, full.partition, 10)
            consumer.commit(offsets=[wanted], asynchronous=False)
            # The feed reads a group's state and its offsets with separate requests, so the state can be the older one.
            expected = ("Stable", published - 10)
            picture = await see(feed, lambda seen: any((one.state, one.lag_events) == expected for one in seen.groups))
            (group,) = picture.groups
            assert (group.name, group.state, group.coordinator) == ("dashboards", "Stable", 1)
            (member,) = group.members
            assert member.partitions == tuple(
                (DEFAULT_STREAM, partition.partition) for partition in consumer.assignment()
            )
            picture = await see(feed, lambda seen: seen.groups[0].lag_s is not None)
            assert 0 < (picture.groups[0].lag_s or 0) < 120
            with pytest.raises(TidegateError, match="has 1 member"):
                await feed.reset_offsets("dashboards", DEFAULT_STREAM, TailFrom.LATEST)
            consumer.close()
            await see(feed, lambda seen: bool(seen.groups) and seen.groups[0].state == "Empty")
            await see(feed, lambda seen: any("has no members" in alert.text for alert in seen.alerts))
            said = await feed.reset_offsets("dashboards", DEFAULT_STREAM, TailFrom.LATEST)
            assert said == "Group dashboards was reset to the end of events (4 partitions)."
            picture = await see(feed, lambda seen: seen.groups[0].lag_events == 0)
            assert picture.groups[0].lag_s == 0
            await feed.reset_offsets("dashboards", DEFAULT_STREAM, TailFrom.EARLIEST)
            await see(feed, lambda seen: seen.groups[0].lag_events == published)
            with pytest.raises(UnknownStreamError):
                await feed.reset_offsets("dashboards", "nothing", TailFrom.EARLIEST)
    finally:
        consumer.close()


@pytest.mark.slow
async def test_a_tail_waits_for_its_reader_and_goes_on_over_a_restart_of_the_core(gateway: Gateway) -> None:
    core = gateway.address("core")
    async with watching(core) as feed:
        await see(feed, lambda seen: _stream(seen) is not None)
        gateway.start_fleet(devices=DEVICES, rate_hz=RATE_HZ, seconds=60)
        sequences: list[int] = []
        async with aclosing(feed.tail(DEFAULT_STREAM, TailFrom.EARLIEST)) as batches:  # type: ignore[type-var] # a generator
            async with asyncio.timeout(60):
                async for events in batches:
                    sequences += [event.sequence or 0 for event in events]
                    if len(sequences) > 100 and gateway.part("core").running() and sequences[-1] < 200:
                        gateway.kill("core")
                        await asyncio.to_thread(gateway.start, "core")
                    if sequences[-1] > 400:
                        break
        assert sequences == list(range(1, len(sequences) + 1))
        with pytest.raises(UnknownStreamError):
            async for _ in feed.tail("nothing", TailFrom.EARLIEST):
                pass


@pytest.mark.slow
async def test_an_event_is_traced_from_its_device_to_the_groups(gateway: Gateway) -> None:
    core = gateway.address("core")
    fleet = gateway.start_fleet(devices=1, rate_hz=20, seconds=2)
    await asyncio.to_thread(fleet.wait, 30)
    await asyncio.to_thread(gateway.settled)
    events = await asyncio.to_thread(gateway.read, DEFAULT_STREAM)
    early, late = events[2], events[-1]
    consumer = KafkaConsumer({"bootstrap.servers": core, "group.id": "dashboards"})
    try:
        between = TopicPartition(DEFAULT_STREAM, early.partition, early.offset + 1)
        await asyncio.to_thread(consumer.commit, offsets=[between], asynchronous=False)
    finally:
        consumer.close()
    async with watching(core) as feed:
        await see(feed, lambda seen: bool(seen.groups))
        trace = await feed.trace(early)
        hops = [step.hop for step in trace.steps]
        assert hops[:2] == ["device", "edge"]
        assert hops[-2:] == ["core", "group dashboards"]
        assert all(step.done for step in trace.steps)
        assert trace.steps[0].at_ms is None, "the simulated devices give their events no time of their own"
        assert trace.steps[1].at_ms == early.receive_time_ms
        last = (await feed.trace(late)).steps[-1]
        assert (last.hop, last.done) == ("group dashboards", False)


async def test_a_kafka_cluster_without_a_gateway_shows_what_it_has_and_says_what_is_missing() -> None:
    producer = Producer({"test.mock.num.brokers": 3, "bootstrap.servers": "replaced", "log_level": 0})
    for _ in range(50):
        producer.produce("orders", b"event", key=b"k", partition=1)
    assert producer.flush(10) == 0
    core = ",".join(f"{node.host}:{node.port}" for node in producer.list_topics(timeout=10).brokers.values())
    async with watching(core) as feed:
        picture = await see(
            feed, lambda seen: (_stream(seen, "orders") or StreamView(name="", partitions=())).events == 50
        )
        assert len(picture.nodes) == 3
        assert "tidegate.edges" in picture.link.missing_streams
        picture = await see(feed, lambda seen: bool(seen.freshness[Source.GROUPS].error))
        assert "does not have ListGroups" in picture.freshness[Source.GROUPS].error
        picture = await see(feed, lambda seen: bool(seen.freshness[Source.DISKS].error))
        assert "does not have DescribeLogDirs" in picture.freshness[Source.DISKS].error
        assert picture.integrity == ()
        async with aclosing(feed.tail("orders", TailFrom.EARLIEST)) as batches:  # type: ignore[type-var] # a generator
            events = await anext(aiter(batches))
        trace = await feed.trace(events[0])
        assert [(step.hop, step.done) for step in trace.steps] == [("core", True)]
    del producer  # the cluster goes with it

"""Tests the feed against three real nodes, through failures, elections and leader moves."""

import asyncio
from collections.abc import Iterator

import pytest
from confluent_kafka import Producer

from tests.admin.observe.looking import gateway_alerts, is_healthy, see, watching
from tests.support.cluster import Cluster
from tidegate.errors import RefusedError
from tidegate_admin.observe.state.feed import TailFrom
from tidegate_admin.observe.state.model import Health, LinkState, PartitionView, Snapshot

STREAM = "telemetry"
PARTITIONS = 6

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("repeats_count_at_once")]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("cluster")) as nodes:
        nodes.start()
        nodes.create_topic(STREAM, PARTITIONS)
        nodes.wait_in_sync(STREAM, PARTITIONS)
        nodes.wait_preferred(STREAM)
        yield nodes


def _partitions(picture: Snapshot) -> tuple[PartitionView, ...]:
    return next((stream.partitions for stream in picture.streams if stream.name == STREAM), ())


def _is_well(picture: Snapshot) -> bool:
    """And at rest: any other leader than the preferred one is about to hand over."""
    parts = _partitions(picture)
    return (
        bool(parts)
        and all(part.leader == part.replicas[0] and len(part.in_sync) == 3 for part in parts)
        and all(map(is_healthy, picture.nodes))
    )


def _produce(cluster: Cluster, first: int, count: int, partition: int, edge: bytes = b"oslo-1") -> None:
    """Events of an edge, numbered as it numbers them."""
    producer = Producer({"bootstrap.servers": cluster.bootstrap, "enable.idempotence": True})
    for number in range(first, first + count):
        headers: list[tuple[str, bytes]] = [("edge", edge), ("topic", b"t"), ("sequence", b"%d" % number)]
        producer.produce(STREAM, b"{}", key=b"d", partition=partition, headers=headers)  # type: ignore[arg-type]  # the stub wants str or bytes or None as values
    assert producer.flush(30) == 0


async def test_a_leaders_death_is_an_election_and_a_node_down_and_nothing_that_is_missing(cluster: Cluster) -> None:
    await asyncio.to_thread(_produce, cluster, 1, 500, 0)
    async with watching(cluster.bootstrap, audit_from=TailFrom.EARLIEST) as feed:
        picture = await see(feed, lambda seen: _is_well(seen) and len(seen.nodes) == 3)
        assert picture.elections == ()
        assert picture.controller in cluster.node_ids
        assert sum(node.leads for node in picture.nodes) >= PARTITIONS
        await see(feed, lambda seen: any(row.read == 500 for row in seen.integrity))
        victim = _partitions(picture)[0].leader
        assert victim is not None
        led = [part.partition for part in _partitions(picture) if part.leader == victim]
        cluster.kill(victim)

        def seen_dead(seen: Snapshot) -> bool:
            node = next(node for node in seen.nodes if node.node_id == victim)
            elected = {election.partition for election in seen.elections if election.stream == STREAM}
            parts = _partitions(seen)
            return (
                not node.reachable
                and elected >= set(led)
                and all(part.leader not in (None, victim) and victim not in part.in_sync for part in parts)
            )

        picture = await see(feed, seen_dead)
        node = next(node for node in picture.nodes if node.node_id == victim)
        assert (node.health, node.leads) == (Health.DOWN, 0)
        assert picture.link.state is LinkState.CONNECTED
        election = next(seen for seen in picture.elections if (seen.stream, seen.partition) == (STREAM, led[0]))
        assert election.before == victim
        assert election.leader in set(cluster.node_ids) - {victim}
        texts = [alert.text for alert in picture.alerts]
        assert any(text.startswith(f"Node {victim} at ") and "can't be reached" in text for text in texts), texts
        assert any(STREAM in text and "lagging replicas" in text for text in texts), texts
        assert picture.hops[3].count_ok == 2
        await asyncio.to_thread(_produce, cluster, 501, 500, 0)
        picture = await see(feed, lambda seen: any(row.read == 1_000 for row in seen.integrity))
        (row,) = (row for row in picture.integrity if row.edge == "oslo-1")
        assert (row.gaps, row.doubles, row.out_of_order) == (0, 0, 0)
        await asyncio.to_thread(cluster.start, victim)
        await see(feed, lambda seen: _is_well(seen) and not gateway_alerts(seen))


async def test_a_leader_is_moved_and_seen_to_move(cluster: Cluster) -> None:
    async with watching(cluster.bootstrap) as feed:
        picture = await see(feed, _is_well)
        part = _partitions(picture)[1]
        wanted = next(node for node in part.replicas if node != part.leader)
        said = await feed.move_leader(STREAM, 1, wanted)
        assert said == f"Node {wanted} leads {STREAM}[1] now. The previous leader was node {part.leader}."
        picture = await see(feed, lambda seen: _partitions(seen)[1].leader == wanted)
        assert any(
            (election.stream, election.partition, election.leader) == (STREAM, 1, wanted)
            for election in picture.elections
        )
        assert await feed.move_leader(STREAM, 1, wanted) == f"Node {wanted} already leads {STREAM}[1]."
        with pytest.raises(RefusedError, match="has no node 7"):
            await feed.move_leader(STREAM, 1, 7)


async def test_a_leader_is_not_moved_to_a_node_that_is_down(cluster: Cluster) -> None:
    async with watching(cluster.bootstrap) as feed:
        picture = await see(feed, _is_well)
        part = _partitions(picture)[2]
        victim = next(node for node in part.replicas if node != part.leader)
        cluster.kill(victim)
        try:
            await see(feed, lambda seen: victim not in _partitions(seen)[2].in_sync)
            with pytest.raises(RefusedError, match="is not in sync"):
                await feed.move_leader(STREAM, 2, victim)
        finally:
            await asyncio.to_thread(cluster.start, victim)
        await see(feed, _is_well)


async def test_a_node_that_stands_still_holds_nothing_up_but_itself(cluster: Cluster) -> None:
    async with watching(cluster.bootstrap) as feed:
        picture = await see(feed, _is_well)
        victim = _partitions(picture)[3].leader
        assert victim is not None
        cluster.freeze(victim)
        try:
            picture = await see(
                feed,
                lambda seen: (
                    all(part.leader not in (None, victim) for part in _partitions(seen))
                    and any(node.node_id == victim and not node.reachable for node in seen.nodes)
                ),
            )
            assert picture.link.state is LinkState.CONNECTED
            await asyncio.to_thread(_produce, cluster, 1, 10, 3, b"oslo-2")
            end = _partitions(picture)[3].high_watermark + 10
            await see(feed, lambda seen: _partitions(seen)[3].high_watermark == end)
        finally:
            cluster.thaw(victim)
        await see(feed, _is_well)


async def test_without_a_majority_partitions_have_no_leader_and_the_picture_says_so(cluster: Cluster) -> None:
    async with watching(cluster.bootstrap) as feed:
        picture = await see(feed, _is_well)
        survivor = picture.nodes[0].node_id
        others = [node for node in cluster.node_ids if node != survivor]
        cluster.kill(*others)
        try:
            picture = await see(feed, lambda seen: seen.link.state is LinkState.LOST or not _has_leaders(seen))
            assert any(alert.health is Health.DOWN for alert in picture.alerts)
            assert len(_partitions(picture)) == PARTITIONS
        finally:
            await asyncio.to_thread(cluster.start, *others)
        await see(feed, lambda seen: _is_well(seen) and seen.link.state is LinkState.CONNECTED)


def _has_leaders(picture: Snapshot) -> bool:
    return all(part.leader is not None for part in _partitions(picture))

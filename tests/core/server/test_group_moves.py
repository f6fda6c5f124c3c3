"""Consumer groups whose coordinator has just become another node, which their members do not know yet."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import OFFSET_STORED, Consumer, Message, TopicPartition

from tests.core.server.harness import REPLY_TIMEOUT_S, ClusterNodes, RawClient, batch_of, running_cluster, seconds
from tests.support.waiting import until
from tidegate_core.cluster.groups.records import OFFSETS_TOPIC
from tidegate_core.protocol.versions import Api
from tidegate_wire.kafka.messages import ErrorCode

EVENTS = [b"0", b"1", b"2", b"3"]
READ = 3
"""Of these events, by the group."""

PREFERRED = 0
"""What ElectLeaders is to elect: the first of the replicas."""


@pytest.fixture
async def nodes(tmp_path: Path) -> AsyncIterator[ClusterNodes]:
    """Three nodes, a topic with events, and the group `g`, which has read some of them."""
    async with running_cluster(tmp_path, offsets_partitions=1) as cluster:
        async with RawClient.connect(cluster.addresses[1]) as client:
            await client.create_topic("t")
        leader = await leader_of(cluster, "t")
        async with RawClient.connect(cluster.addresses[leader]) as client:
            assert (await client.produce("t", batch_of(*EVENTS))).error_code is ErrorCode.none
        coordinator = await coordinator_of(cluster)
        async with RawClient.connect(cluster.addresses[coordinator]) as client:
            parts = [{"partition_index": 0, "committed_offset": READ}]
            fields: dict[str, Any] = {"group_id": "g", "generation_id_or_member_epoch": -1}
            answer = await client.ask(Api.OFFSET_COMMIT, topics=[{"name": "t", "partitions": parts}], **fields)
            assert answer.topics[0].partitions[0].error_code is ErrorCode.none
        yield cluster


async def ask(cluster: ClusterNodes, node_id: int, api: Api, **fields: Any) -> Any:
    async with RawClient.connect(cluster.addresses[node_id]) as client:
        return await client.ask(api, **fields)


async def leader_of(cluster: ClusterNodes, topic: str) -> int:
    """The leader of a topic's only partition, in whose name all nodes agree."""

    async def leaders():
        named = set()
        for node_id in cluster.running:
            answer = await ask(cluster, node_id, Api.METADATA, topics=[{"name": topic}])
            named |= {part.leader_id for part in answer.topics[0].partitions} or {-1}
        return named

    (leader,) = await until(
        leaders,
        "the nodes agree on a leader",
        REPLY_TIMEOUT_S,
        every_s=0.02,
        holds=lambda named: len(named) == 1 and -1 not in named,
    )
    return int(leader)


async def coordinator_of(cluster: ClusterNodes) -> int:
    """Who keeps the group `g`, once that node has read its records."""

    async def loaded_coordinator():
        found = (await ask(cluster, 1, Api.FIND_COORDINATOR, coordinator_keys=("g",))).coordinators[0]
        if found.error_code is not ErrorCode.none:
            return None
        described = await ask(cluster, found.node_id, Api.DESCRIBE_GROUPS, groups=("g",))
        return int(found.node_id) if described.groups[0].error_code is ErrorCode.none else None

    return await until(loaded_coordinator, "the group is loaded", REPLY_TIMEOUT_S, every_s=0.02)


async def move_coordinator(cluster: ClusterNodes) -> None:
    """Let another node keep the groups; no connection ends by it."""
    old = await coordinator_of(cluster)
    new = next(node_id for node_id in cluster.running if node_id != old)
    replicas = (new, *(node_id for node_id in cluster.running if node_id != new))
    parts = [{"partition_index": 0, "replicas": replicas}]
    topics = [{"name": OFFSETS_TOPIC, "partitions": parts}]
    await ask(cluster, 1, Api.ALTER_PARTITION_REASSIGNMENTS, topics=topics, timeout=seconds(10))
    async with asyncio.timeout(REPLY_TIMEOUT_S):
        while await leader_of(cluster, OFFSETS_TOPIC) != new:
            wanted = [{"topic": OFFSETS_TOPIC, "partitions": (0,)}]
            await ask(
                cluster, 1, Api.ELECT_LEADERS, election_type=PREFERRED, topic_partitions=wanted, timeout=seconds(10)
            )


async def offsets(cluster: ClusterNodes, node_id: int) -> tuple[ErrorCode, list[int]]:
    """What a node says of the group `g`."""
    topics = [{"name": "t", "partition_indexes": (0,)}]
    (group,) = (await ask(cluster, node_id, Api.OFFSET_FETCH, groups=[{"group_id": "g", "topics": topics}])).groups
    return group.error_code, [part.committed_offset for topic in group.topics for part in topic.partitions]


async def test_any_node_says_how_far_a_group_has_read(nodes: ClusterNodes) -> None:
    for node_id in nodes.running:
        assert await offsets(nodes, node_id) == (ErrorCode.none, [READ])


async def test_whoever_asks_while_the_coordinator_dies_is_told_to_ask_again(nodes: ClusterNodes) -> None:
    await nodes.stop(await coordinator_of(nodes))
    for node_id in nodes.running:
        async with asyncio.timeout(REPLY_TIMEOUT_S):
            while (answer := await offsets(nodes, node_id)) != (ErrorCode.none, [READ]):
                assert answer == (ErrorCode.coordinator_load_in_progress, [])


async def test_librdkafka_goes_on_where_the_group_was_though_the_coordinator_has_moved(nodes: ClusterNodes) -> None:
    """It asks the one it knew, once; a member that is refused then stands still until the next rebalance."""
    bootstrap = ",".join(str(address) for address in nodes.addresses.values())
    consumer = Consumer({"bootstrap.servers": bootstrap, "group.id": "g", "enable.auto.commit": False})
    place = TopicPartition("t", 0, OFFSET_STORED)
    try:
        (known,) = await asyncio.to_thread(consumer.committed, [place], REPLY_TIMEOUT_S)
        assert known.offset == READ
        await move_coordinator(nodes)
        consumer.assign([place])
        message: Message | None = await asyncio.to_thread(consumer.poll, REPLY_TIMEOUT_S)
        assert message is not None
        assert (message.error(), message.value()) == (None, EVENTS[READ])
    finally:
        await asyncio.to_thread(consumer.close)

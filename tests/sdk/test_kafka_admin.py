"""Tests the admin client against a single core node, a cluster of three, and a Kafka that supports few of its APIs."""

import asyncio
import struct
import time
from collections.abc import AsyncIterator, Iterator

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition

from tests.sdk.streams import Core
from tests.support.cluster import Cluster
from tests.support.ports import free_port
from tests.support.waiting import until
from tidegate.errors import RefusedError, UnknownStreamError
from tidegate.kafka_admin import (
    EARLIEST,
    LATEST,
    ApiMissing,
    KafkaAdmin,
    PartitionInfo,
    RequestRefused,
    move_leader,
    reset_offsets,
)
from tidegate.kafka_admin.errors import CoreUnreachable
from tidegate.kafka_admin.requests import decode_assignment
from tidegate_values.event import StreamPartition

STREAM = "telemetry"
PARTITIONS = 4


@pytest.fixture
async def admin(core: Core) -> AsyncIterator[KafkaAdmin]:
    async with KafkaAdmin(core.address) as client:
        yield client


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("cluster")) as nodes:
        nodes.start()
        nodes.create_topic(STREAM, PARTITIONS)
        nodes.wait_in_sync(STREAM, PARTITIONS)
        nodes.wait_preferred(STREAM)
        yield nodes


def _commit(core: str, group: str, offsets: dict[StreamPartition, int]) -> None:
    consumer = Consumer({"bootstrap.servers": core, "group.id": group, "enable.auto.commit": False})
    try:
        wanted = [
            TopicPartition(partition.stream, partition.partition, offset) for partition, offset in offsets.items()
        ]
        consumer.commit(offsets=wanted, asynchronous=False)
    finally:
        consumer.close()


class _Member:
    """A consumer that takes part in a group until it is closed."""

    def __init__(self, core: str, group: str, stream: str) -> None:
        self.consumer = Consumer(
            {"bootstrap.servers": core, "group.id": group, "client.id": "reader", "enable.auto.commit": False}
        )
        self.consumer.subscribe([stream])

    def join(self, partitions: int) -> None:
        deadline = time.monotonic() + 30
        while len(self.consumer.assignment()) < partitions:
            assert time.monotonic() < deadline
            self.consumer.poll(0.1)


@pytest.mark.slow
async def test_a_core_tells_its_nodes_streams_and_where_they_end(core: Core, admin: KafkaAdmin) -> None:
    stream = core.new_stream(PARTITIONS)
    core.produce(stream, 10)
    cluster = await admin.describe_cluster()
    assert [str(address) for address in cluster.nodes.values()] == [core.address]
    assert cluster.controller == 1
    assert cluster.cluster_id
    topic = cluster.topics[stream]
    assert [(p.partition, p.leader, p.replicas, p.in_sync) for p in topic.partitions] == [
        (index, 1, (1,), (1,)) for index in range(PARTITIONS)
    ]
    partitions = [StreamPartition(stream, index) for index in range(PARTITIONS)]
    latest = await admin.list_offsets(partitions, LATEST)
    assert [latest[partition].offset for partition in partitions] == [2, 3, 3, 2]
    core.delete_before(stream, 1, 2)
    earliest = await admin.list_offsets(partitions, EARLIEST)
    assert [earliest[partition].offset for partition in partitions] == [0, 2, 0, 0]
    by_time = await admin.list_offsets([partitions[2]], 1_700_000_000_000 + 3)
    assert by_time[partitions[2]].offset == 1
    assert await admin.probe(1) > 0


async def test_a_core_tells_of_its_disk_and_of_its_quorum(core: Core, admin: KafkaAdmin) -> None:
    stream = core.new_stream(1)
    core.produce(stream, 1000, partitions=1)
    await admin.describe_cluster()
    disk = await admin.describe_disk(1)
    assert disk.sizes[StreamPartition(stream, 0)] > 1000
    assert disk.total_bytes is not None
    assert disk.free_bytes is not None
    assert 0 < disk.free_bytes < disk.total_bytes
    quorum = await admin.describe_quorum()
    assert quorum.leader == 1
    assert quorum.leader_epoch >= 0


async def test_a_group_is_listed_with_its_members_their_partitions_and_its_offsets(
    core: Core, admin: KafkaAdmin
) -> None:
    stream = core.new_stream(PARTITIONS)
    core.produce(stream, 40)
    member = _Member(core.address, f"group-of-{stream}", stream)
    try:
        await asyncio.to_thread(member.join, PARTITIONS)
        await asyncio.to_thread(member.consumer.commit, offsets=[TopicPartition(stream, 2, 7)], asynchronous=False)
        listed = {group.name: group for group in await admin.list_groups()}
        group = listed[f"group-of-{stream}"]
        assert (group.coordinator, group.protocol_type, group.state) == (1, "consumer", "Stable")
        described = (await admin.describe_groups({group.name: 1}))[group.name]
        assert described.state == "Stable"
        (only,) = described.members
        assert only.client_id == "reader"
        assert only.host
        assert only.partitions == tuple(StreamPartition(stream, index) for index in range(PARTITIONS))
        committed = await admin.committed_offsets({group.name: 1})
        assert committed[group.name][StreamPartition(stream, 2)] == 7
    finally:
        member.consumer.close()


async def test_offsets_of_an_empty_group_are_reset_to_either_end_and_to_a_time(core: Core, admin: KafkaAdmin) -> None:
    stream = core.new_stream(PARTITIONS)
    core.produce(stream, 40)
    group = f"group-of-{stream}"
    partitions = [StreamPartition(stream, index) for index in range(PARTITIONS)]
    _commit(core.address, group, {partitions[0]: 3})

    async def committed() -> list[int | None]:
        found = (await admin.committed_offsets({group: await admin.find_coordinator(group)}))[group]
        return [found.get(partition) for partition in partitions]

    assert await committed() == [3, None, None, None]
    assert await reset_offsets(admin, group, stream, LATEST) == dict.fromkeys(partitions, 10)
    assert await committed() == [10, 10, 10, 10]
    await reset_offsets(admin, group, stream, EARLIEST)
    assert await committed() == [0, 0, 0, 0]
    await reset_offsets(admin, group, stream, 1_700_000_000_000 + 38)
    assert await committed() == [9, 10, 9, 9]


async def test_offsets_of_a_group_with_members_stay_as_they_are(core: Core, admin: KafkaAdmin) -> None:
    stream = core.new_stream(1)
    core.produce(stream, 5, partitions=1)
    member = _Member(core.address, f"group-of-{stream}", stream)
    try:
        await asyncio.to_thread(member.join, 1)
        with pytest.raises(RequestRefused, match="has 1 member") as refused:
            await reset_offsets(admin, f"group-of-{stream}", stream, EARLIEST)
        assert "stop the consumers" in refused.value.hint
    finally:
        member.consumer.close()


async def test_a_stream_that_is_not_there_is_named_with_those_that_are(core: Core, admin: KafkaAdmin) -> None:
    stream = core.new_stream(1)
    with pytest.raises(UnknownStreamError, match="no-such-stream") as refused:
        await reset_offsets(admin, "group", "no-such-stream", EARLIEST)
    assert stream in refused.value.hint
    with pytest.raises(UnknownStreamError, match="no partition 5"):
        await move_leader(admin, StreamPartition(stream, 5), 1)


async def test_nobody_at_the_address_is_said_so_and_at_once_the_second_time() -> None:
    async with KafkaAdmin(f"127.0.0.1:{free_port()}") as admin:
        for _ in range(2):
            with pytest.raises(CoreUnreachable, match="can't be reached"):
                await admin.describe_cluster()


async def _reported_in_sync(admin: KafkaAdmin, partition: int) -> PartitionInfo:
    """A partition whose replicas are in step, and the node that is asked was told so, which is done now and then."""

    async def describe():
        return (await admin.describe_cluster()).topics[STREAM].partitions[partition]

    return await until(
        describe, "the replicas are in sync", every_s=0.05, holds=lambda info: set(info.in_sync) == set(info.replicas)
    )


@pytest.mark.slow
async def test_a_leader_moves_to_a_replica_that_was_not_the_preferred_one(cluster: Cluster) -> None:
    async with KafkaAdmin(cluster.bootstrap) as admin:
        for partition in range(PARTITIONS):
            stream_partition = StreamPartition(STREAM, partition)
            info = await _reported_in_sync(admin, partition)
            wanted = next(node for node in reversed(info.replicas) if node != info.leader)
            assert await move_leader(admin, stream_partition, wanted) == info.leader
            after = (await admin.describe_cluster()).topics[STREAM].partitions[partition]
            assert (after.leader, after.replicas[0]) == (wanted, wanted)
            assert sorted(after.replicas) == sorted(info.replicas)
            assert after.leader_epoch > info.leader_epoch
            assert await move_leader(admin, stream_partition, wanted) == wanted


@pytest.mark.slow
async def test_a_leader_moves_only_to_a_node_that_can_lead(cluster: Cluster) -> None:
    cluster.create_topic("narrow", 1, replicas=2)
    async with KafkaAdmin(cluster.bootstrap) as admin:
        info = (await admin.describe_cluster()).topics["narrow"].partitions[0]
        (without,) = set(cluster.node_ids) - set(info.replicas)
        with pytest.raises(RefusedError, match="has no replica"):
            await move_leader(admin, StreamPartition("narrow", 0), without)
        with pytest.raises(RefusedError, match="has no node 9"):
            await move_leader(admin, StreamPartition("narrow", 0), 9)


@pytest.mark.slow
async def test_a_cluster_without_one_of_its_nodes_is_still_described(cluster: Cluster) -> None:
    async with KafkaAdmin(cluster.bootstrap) as admin:
        await admin.describe_cluster()
        victim = (await admin.controller()) % len(cluster.node_ids) + 1
        cluster.kill(victim)
        try:
            cluster.wait_serving(STREAM, PARTITIONS)
            with pytest.raises(CoreUnreachable):
                await admin.probe(victim)
            await until(
                admin.describe_cluster,
                "the other nodes lead",
                every_s=0.1,
                holds=lambda now: all(part.leader not in (victim, None) for part in now.topics[STREAM].partitions),
            )
            ends = await admin.list_offsets([StreamPartition(STREAM, index) for index in range(PARTITIONS)], LATEST)
            assert len(ends) == PARTITIONS
            await admin.list_groups()
        finally:
            cluster.start(victim)
            cluster.wait_in_sync(STREAM, PARTITIONS)


async def test_what_another_kafka_does_not_have_is_named_and_the_rest_works() -> None:
    producer = Producer({"test.mock.num.brokers": 3, "bootstrap.servers": "replaced", "log_level": 0})
    for _ in range(5):
        producer.produce(STREAM, b"event", partition=1)
    assert producer.flush(10) == 0
    nodes = producer.list_topics(timeout=10).brokers.values()
    core = ",".join(f"{node.host}:{node.port}" for node in nodes)
    partition = StreamPartition(STREAM, 1)
    async with KafkaAdmin(core) as admin:
        cluster = await admin.describe_cluster()
        assert len(cluster.nodes) == 3
        ends = await admin.list_offsets([partition], LATEST)
        assert ends[partition].offset == 5
        for asked, api in (
            (admin.list_groups, "ListGroups"),
            (admin.describe_quorum, "DescribeQuorum"),
            (lambda: admin.describe_disk(1), "DescribeLogDirs"),
        ):
            with pytest.raises(ApiMissing, match=api):
                await asked()
        coordinator = await admin.find_coordinator("dashboards")
        assert await admin.committed_offsets({"dashboards": coordinator}) == {"dashboards": {}}
    del producer  # the cluster goes with it


@pytest.mark.parametrize("version", [0, 1, 2, 3])
def test_a_members_partitions_are_read_whatever_the_version_of_its_assignment(version: int) -> None:
    topic = struct.pack(">h", len(STREAM)) + STREAM.encode() + struct.pack(">iii", 2, 3, 1)
    assignment = struct.pack(">hi", version, 1) + topic + struct.pack(">i", -1) + b"added later" * (version > 0)
    assert decode_assignment(assignment) == (StreamPartition(STREAM, 1), StreamPartition(STREAM, 3))


@pytest.mark.parametrize("assignment", [b"", b"\0", b"\0\0", b"\0\0\xff\xff\xff\xff", b"\0\0\x7f\xff\xff\xff", b"{}[]"])
def test_an_assignment_that_is_no_consumers_has_no_partitions(assignment: bytes) -> None:
    assert decode_assignment(assignment) == ()

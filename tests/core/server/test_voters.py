"""Tests changing the metadata's voters in a running cluster, through any node and with Kafka's error codes."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest

from tests.core.server.harness import ClusterNodes, RawClient, running_cluster, seconds
from tests.support.ports import free_ports
from tests.support.waiting import until
from tidegate_core.errors import PartitionDamaged
from tidegate_core.log.identity import METADATA_TOPIC
from tidegate_core.protocol.versions import Api
from tidegate_runtime.address import Address
from tidegate_wire.kafka.messages import ErrorCode

SHORT_S = 1.0
LONG_S = 15.0
GONE_S = 2.0
"""By then it is known that a node is gone."""


@pytest.fixture
async def nodes(tmp_path: Path) -> AsyncIterator[ClusterNodes]:
    """Three voters, and node 4, which is told of them and votes on nothing."""
    async with running_cluster(tmp_path) as cluster:
        await join(cluster, 4)
        yield cluster


async def join(cluster: ClusterNodes, node_id: int, *told: int) -> None:
    """Start a node that is told of some others, by default of all that run."""
    voters = tuple(f"{node}@{cluster.addresses[node]}" for node in told or tuple(cluster.running))
    if node_id not in cluster.addresses:
        (port,) = free_ports(1)
        cluster.addresses[node_id] = Address("127.0.0.1", port)
    await cluster.start(node_id, voters=voters)


async def ask(cluster: ClusterNodes, node_id: int, api: Api, **fields: Any) -> Any:
    async with RawClient.connect(cluster.addresses[node_id]) as client:
        return await client.ask(api, **fields)


async def add(
    cluster: ClusterNodes, voter: int, *, through: int = 2, timeout_s: float = LONG_S, directory: UUID | None = None
) -> ErrorCode:
    fields = {"voter_id": voter, "voter_directory_id": directory, "timeout": seconds(timeout_s), "cluster_id": None}
    answer = await ask(cluster, through, Api.ADD_RAFT_VOTER, listeners=[], **fields)
    assert (answer.error_message is None) == (answer.error_code is ErrorCode.none)
    return ErrorCode(answer.error_code)


async def remove(cluster: ClusterNodes, voter: int, *, through: int = 2, directory: UUID | None = None) -> ErrorCode:
    fields = {"voter_id": voter, "voter_directory_id": directory, "cluster_id": None}
    answer = await ask(cluster, through, Api.REMOVE_RAFT_VOTER, **fields)
    assert (answer.error_message is None) == (answer.error_code is ErrorCode.none)
    return ErrorCode(answer.error_code)


async def quorum(cluster: ClusterNodes) -> Any:
    topics = [{"topic_name": METADATA_TOPIC, "partitions": [{"partition_index": 0}]}]
    answer = await until(
        lambda: ask(cluster, next(iter(cluster.running)), Api.DESCRIBE_QUORUM, topics=topics),
        "the quorum is described",
        300,
        every_s=0.05,
        holds=lambda answer: answer.topics[0].partitions[0].error_code is ErrorCode.none,
    )
    return answer.topics[0].partitions[0]


async def voters(cluster: ClusterNodes) -> set[int]:
    return {replica.replica_id for replica in (await quorum(cluster)).current_voters}


async def test_a_dead_voter_is_replaced_by_a_node_of_another_number_and_forgotten(nodes: ClusterNodes) -> None:
    dead = await nodes.controller()
    asked = next(node for node in (1, 2, 3) if node != dead)
    await nodes.stop(dead)
    assert await add(nodes, 4, through=asked) is ErrorCode.none
    assert await ask_unregister(nodes, asked, dead) is ErrorCode.policy_violation
    assert await remove(nodes, dead, through=4) is ErrorCode.none
    assert await voters(nodes) == {1, 2, 3, 4} - {dead}
    assert await ask_unregister(nodes, asked, dead) is ErrorCode.none
    part = await quorum(nodes)
    assert not part.observers
    assert all(replica.replica_directory_id is not None for replica in part.current_voters)
    await nodes.stop(asked)
    async with asyncio.timeout(LONG_S):
        assert await nodes.controller() in {1, 2, 3, 4} - {dead, asked}, "two of the three of today are a majority"


async def ask_unregister(cluster: ClusterNodes, through: int, node: int) -> ErrorCode:
    return ErrorCode((await ask(cluster, through, Api.UNREGISTER_BROKER, broker_id=node)).error_code)


async def test_the_controller_itself_is_taken_out_and_another_one_follows(nodes: ClusterNodes) -> None:
    before = await nodes.controller()
    assert await remove(nodes, before, through=4) is ErrorCode.none
    await until(nodes.controller, "the controller changes", LONG_S, every_s=0.05, holds=lambda now: now != before)
    assert await voters(nodes) == {1, 2, 3} - {before}
    assert before in {replica.replica_id for replica in (await quorum(nodes)).observers}


async def test_what_can_not_be_is_refused_in_kafkas_words(nodes: ClusterNodes) -> None:
    other = UUID(int=7)
    assert await add(nodes, 1) is ErrorCode.duplicate_voter
    assert await add(nodes, 9) is ErrorCode.broker_id_not_registered
    assert await add(nodes, 4, directory=other) is ErrorCode.invalid_voter_key
    assert await remove(nodes, 4) is ErrorCode.voter_not_found
    assert await remove(nodes, 1, directory=other) is ErrorCode.voter_not_found
    await nodes.stop(4)
    assert await add(nodes, 4, timeout_s=SHORT_S) is ErrorCode.request_timed_out
    assert await voters(nodes) == {1, 2, 3}


async def test_no_voter_leaves_whom_the_others_need(nodes: ClusterNodes) -> None:
    leader = await nodes.controller()
    gone = next(node for node in (1, 2, 3) if node != leader)
    await nodes.stop(gone)
    there = {1, 2, 3} - {gone}
    await asyncio.sleep(GONE_S)
    assert await remove(nodes, min(there), through=4) is ErrorCode.policy_violation
    assert await remove(nodes, gone, through=4) is ErrorCode.none
    assert await voters(nodes) == there


async def test_a_single_node_grows_into_a_cluster_that_does_without_it(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, 1) as cluster:
        async with RawClient.connect(cluster.addresses[1]) as client:
            await client.create_topic("old")
        assert await remove(cluster, 1, through=1) is ErrorCode.policy_violation, "it is the only one"
        for node in (2, 3):
            await join(cluster, node, 1)
            assert await add(cluster, node, through=node) is ErrorCode.none
        assert await voters(cluster) == {1, 2, 3}
        for node in (1, 2, 3):
            await cluster.stop(node)
        # Node 1 is told of nobody, the others of node 1 alone, which does not come back: their logs say who votes.
        told = (f"1@{cluster.addresses[1]}",)
        await asyncio.gather(*(cluster.start(node, voters=told) for node in (2, 3)))
        assert await cluster.controller() in {2, 3}
        topics = (await ask(cluster, 2, Api.METADATA, topics=None)).topics
        assert [topic.name for topic in topics] == ["old"]


async def test_a_node_that_lost_its_metadata_does_not_begin_anew_alone(tmp_path: Path) -> None:
    """It was the only voter once, and its cluster has grown."""
    async with running_cluster(tmp_path, 1) as cluster:
        for node in (2, 3):
            await join(cluster, node, 1)
            assert await add(cluster, node, through=1) is ErrorCode.none
        await cluster.stop(1)
        lost = tmp_path / "1" / "data" / f"{METADATA_TOPIC}-0"
        lost.rename(tmp_path / "lost")
        with pytest.raises(PartitionDamaged, match="is missing, and this node knows no other"):
            await cluster.start(1, voters=())
        await join(cluster, 1, 2, 3)
        assert await voters(cluster) == {1, 2, 3}
        assert lost.is_dir(), "fetched from the others"

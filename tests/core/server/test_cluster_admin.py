"""What admin clients ask of a cluster, through any of its nodes."""

import asyncio
import shutil
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest

from tests.core.server.harness import ClusterNodes, RawClient, batch_of, running_cluster, seconds, values_of
from tests.support.waiting import until
from tidegate_core.cluster.replication.election.vote_store import VoteJournal
from tidegate_core.cluster_node import VOTES_NAME
from tidegate_core.front import connection
from tidegate_core.log.identity import METADATA_TOPIC_ID
from tidegate_core.protocol.versions import Api
from tidegate_wire.kafka.messages import ErrorCode

METADATA = "__cluster_metadata"
TOPIC, SET = 2, 0
PREFERRED, UNCLEAN = 0, 1


class Admin:
    """A connection to each node that runs."""

    def __init__(self, nodes: ClusterNodes, clients: dict[int, RawClient]) -> None:
        self.nodes = nodes
        self.clients = clients

    def __getitem__(self, node_id: int) -> RawClient:
        return self.clients[node_id]

    async def follower(self) -> RawClient:
        """A node that is not the controller."""
        controller = await self.nodes.controller()
        return self[next(node_id for node_id in self.clients if node_id != controller)]

    async def topic(self, name: str, node_id: int = 1) -> Any:
        response = await self[node_id].ask(Api.METADATA, 12, topics=[{"name": name}], allow_auto_topic_creation=False)
        return response.topics[0]

    async def create(self, topic: str, *assignment: tuple[int, ...], validate_only: bool = False, **fields: Any) -> Any:
        """Through a node that is not the controller."""
        wanted: dict[str, Any] = {
            "name": topic,
            "num_partitions": -1,
            "replication_factor": -1,
            "assignments": [],
            "configs": [],
        }
        if assignment:
            wanted["assignments"] = [
                {"partition_index": index, "broker_ids": nodes} for index, nodes in enumerate(assignment)
            ]
        client = await self.follower()
        response = await client.ask(Api.CREATE_TOPICS, 7, topics=[wanted | fields], validate_only=validate_only)
        return response.topics[0]

    async def everywhere(self, name: str) -> None:
        """Every node knows the topic's leaders."""

        async def known() -> bool:
            topics = [await self.topic(name, node_id) for node_id in self.clients]
            return all(
                topic.error_code is ErrorCode.none and all(part.leader_id > 0 for part in topic.partitions)
                for topic in topics
            )

        await until(known, every_s=0.02)

    async def leader_of(self, name: str, index: int = 0) -> int:
        """Whom all nodes take for the leader."""

        async def agreed() -> int | None:
            said: set[int] = set()
            for node_id in self.clients:
                partitions = (await self.topic(name, node_id)).partitions
                said.add(int(partitions[index].leader_id) if index < len(partitions) else -1)
            return said.pop() if len(said) == 1 and -1 not in said else None

        return await until(agreed, every_s=0.02)


@pytest.fixture
async def admin(tmp_path: Path) -> AsyncIterator[Admin]:
    """Of nodes that know each other, and so patient that a slow disk makes no election."""
    async with running_cluster(tmp_path, election_timeout_ms=2000) as nodes, AsyncExitStack() as stack:
        clients = {
            node_id: await stack.enter_async_context(RawClient.connect(address))
            for node_id, address in nodes.addresses.items()
        }

        async def acquainted() -> bool:
            told = [await client.ask(Api.METADATA, 12, topics=[]) for client in clients.values()]
            return all(len(answer.brokers) == len(clients) for answer in told)

        await until(acquainted, every_s=0.02)
        yield Admin(nodes, clients)


# The cluster.


async def test_every_node_names_all_nodes_and_the_controller(admin: Admin) -> None:
    controller = await admin.nodes.controller()
    for client in admin.clients.values():
        for response in (await client.ask(Api.METADATA, 12, topics=[]), await client.ask(Api.DESCRIBE_CLUSTER)):
            assert response.controller_id == controller
            told = {broker.port for broker in response.brokers}
            assert told == {address.port for address in admin.nodes.addresses.values()}


@pytest.mark.slow
async def test_a_node_that_is_gone_is_named_no_more_unless_fenced_ones_are_asked_for(admin: Admin) -> None:
    await admin.create("alone", (2,), (3,))
    await admin.everywhere("alone")
    await admin.nodes.stop(3)
    del admin.clients[3]
    names = {node_id: address.port for node_id, address in admin.nodes.addresses.items()}

    async def named(client: RawClient) -> dict[int, int]:
        brokers = (await client.ask(Api.METADATA, 12, topics=[])).brokers
        return {broker.node_id: broker.port for broker in brokers}

    async def is_left_out() -> bool:
        told = [await named(client) for client in admin.clients.values()]
        return all(3 not in nodes for nodes in told)

    await until(is_left_out, every_s=0.02)
    for client in admin.clients.values():
        assert (await named(client)) == {1: names[1], 2: names[2]}
        described = (await client.ask(Api.DESCRIBE_CLUSTER, 2, include_fenced_brokers=False)).brokers
        assert [broker.broker_id for broker in described] == [1, 2]
        every = (await client.ask(Api.DESCRIBE_CLUSTER, 2, include_fenced_brokers=True)).brokers
        assert [(broker.broker_id, broker.is_fenced) for broker in every] == [(1, False), (2, False), (3, True)]
    topic = await admin.topic("alone")
    assert [(part.error_code, part.leader_id) for part in topic.partitions] == [
        (ErrorCode.none, 2),
        (ErrorCode.leader_not_available, -1),
    ]
    await admin.nodes.start(3)

    async def is_back() -> bool:
        told = [await named(client) for client in admin.clients.values()]
        return all(nodes == names for nodes in told)

    await until(is_back, every_s=0.02)
    assert await admin.leader_of("alone", 1) == 3


async def test_the_votes_on_a_deleted_topic_are_forgotten_and_those_on_others_are_not(
    admin: Admin, tmp_path: Path
) -> None:
    kept = (await admin.create("kept", (1, 2, 3))).topic_id
    await admin.create("deleted", (1, 2, 3))
    for name in ("kept", "deleted"):
        await admin.everywhere(name)
    topics = [{"name": "deleted"}]
    await (await admin.follower()).ask(Api.DELETE_TOPICS, 6, topics=topics, timeout=seconds(10))

    async def are_forgotten() -> bool:
        return all(voted_on(tmp_path / str(node_id) / "data") == {METADATA_TOPIC_ID, kept} for node_id in admin.clients)

    await until(are_forgotten, every_s=0.02)


def voted_on(data_dir: Path) -> set[UUID]:
    """Topics on whose partitions a node remembers how it voted."""
    copy = data_dir / "votes.copy"  # what is opened may be written to
    shutil.copy(data_dir / VOTES_NAME, copy)
    journal = VoteJournal(copy, must_exist=True)
    journal.close()
    return {key.topic_id for key in journal.states}


async def test_the_metadatas_quorum_is_described_through_any_node(admin: Admin) -> None:
    controller = await admin.nodes.controller()
    for client in admin.clients.values():
        topics = [{"topic_name": METADATA, "partitions": [{"partition_index": 0}]}]
        response = await client.ask(Api.DESCRIBE_QUORUM, 2, topics=topics)
        (part,) = response.topics[0].partitions
        assert (part.error_code, part.leader_id) == (ErrorCode.none, controller)
        assert part.high_watermark > 0
        assert {voter.replica_id for voter in part.current_voters} == {1, 2, 3}
        assert all(voter.replica_directory_id is not None for voter in part.current_voters)
        assert all(voter.last_caught_up_timestamp > 10**12 for voter in part.current_voters)
        assert part.observers == ()
        assert {node.node_id for node in response.nodes} == {1, 2, 3}


async def test_a_topics_quorum_is_described_by_its_leader_and_others_say_who_that_is(admin: Admin) -> None:
    await admin.create("t", (2, 3))
    leader = await admin.leader_of("t")
    for node_id, client in admin.clients.items():
        parts = [{"partition_index": index} for index in (0, 1)]
        response = await client.ask(Api.DESCRIBE_QUORUM, 2, topics=[{"topic_name": "t", "partitions": parts}])
        known, unknown = response.topics[0].partitions
        is_leader = node_id == leader
        assert known.error_code is (ErrorCode.none if is_leader else ErrorCode.not_leader_or_follower)
        assert known.leader_id == leader
        assert {voter.replica_id for voter in known.current_voters} == ({2, 3} if is_leader else set())
        assert unknown.error_code is ErrorCode.unknown_topic_or_partition


# Topics.


async def test_a_topic_made_through_any_node_is_replicated_and_can_be_written_at_once(admin: Admin) -> None:
    created = await admin.create("t", num_partitions=6)
    assert (created.error_code, created.num_partitions, created.replication_factor) == (ErrorCode.none, 6, 3)
    controller = await admin.nodes.controller()
    topic = await admin.topic("t", controller)
    assert topic.topic_id == created.topic_id
    assert {part.error_code for part in topic.partitions} == {ErrorCode.none}
    assert all(sorted(part.replica_nodes) == [1, 2, 3] for part in topic.partitions)
    for part in topic.partitions:
        answer = await admin[part.leader_id].produce("t", batch_of(b"a"), partition=part.partition_index)
        assert answer.error_code is ErrorCode.none
    led = [part.leader_id for part in topic.partitions]
    assert {led.count(node_id) for node_id in (1, 2, 3)} == {2}
    by_id = await admin[controller].ask(Api.METADATA, 12, topics=[{"name": None, "topic_id": created.topic_id}])
    assert by_id.topics[0].name == "t"


async def test_a_topic_is_made_on_demand_through_a_node_that_is_not_the_controller(admin: Admin) -> None:
    client = await admin.follower()
    response = await client.ask(Api.METADATA, 12, topics=[{"name": "new"}])
    (topic,) = response.topics
    assert topic.error_code is ErrorCode.none
    assert {part.error_code for part in topic.partitions} == {ErrorCode.none}
    assert all(len(part.replica_nodes) == 3 for part in topic.partitions)


REFUSED: list[tuple[dict[str, Any], ErrorCode]] = [
    ({"name": "bad/name"}, ErrorCode.invalid_topic_exception),
    ({"name": "__consumer_offsets"}, ErrorCode.invalid_topic_exception),
    ({"num_partitions": 0}, ErrorCode.invalid_partitions),
    ({"replication_factor": 4}, ErrorCode.invalid_replication_factor),
    ({"assignments": [{"partition_index": 0, "broker_ids": (1, 9)}]}, ErrorCode.invalid_replica_assignment),
    ({"assignments": [{"partition_index": 0, "broker_ids": (1, 1)}]}, ErrorCode.invalid_replica_assignment),
    ({"assignments": [{"partition_index": 1, "broker_ids": (1,)}]}, ErrorCode.invalid_replica_assignment),
    ({"configs": [{"name": "min.insync.replicas", "value": "3"}]}, ErrorCode.invalid_config),
    ({"configs": [{"name": "no.such", "value": "3"}]}, ErrorCode.invalid_config),
]


async def test_refusals_come_through_with_their_reasons(admin: Admin) -> None:
    for fields, error in REFUSED:
        for validate_only in (True, False):
            refused = await admin.create("t", validate_only=validate_only, **fields)
            assert refused.error_code is error, fields
            assert refused.error_message
    assert (await admin.create("t", validate_only=True)).error_code is ErrorCode.none
    assert (await admin.topic("t")).error_code is ErrorCode.unknown_topic_or_partition


async def test_topics_are_changed_and_deleted_through_any_node(admin: Admin) -> None:
    created = await admin.create("t", (1, 2), configs=[{"name": "min.insync.replicas", "value": "2"}])
    client = await admin.follower()
    await admin.everywhere("t")
    grown = await client.ask(Api.CREATE_PARTITIONS, 3, topics=[{"name": "t", "count": 3, "assignments": None}])
    assert grown.results[0].error_code is ErrorCode.none
    change = {"name": "retention.ms", "config_operation": SET, "value": "60000"}
    resource = {"resource_type": TOPIC, "resource_name": "t", "configs": [change]}
    altered = await client.ask(Api.INCREMENTAL_ALTER_CONFIGS, 1, resources=[resource])
    assert altered.responses[0].error_code is ErrorCode.none

    async def seen() -> bool:
        response = await client.ask(
            Api.DESCRIBE_CONFIGS,
            4,
            resources=[{"resource_type": TOPIC, "resource_name": "t"}],
            include_documentation=True,
        )
        configs = {config.name: config for config in response.results[0].configs}
        assert configs["min.insync.replicas"].value == "2"
        assert "majority" in configs["min.insync.replicas"].documentation
        return configs["retention.ms"].value == "60000"

    await until(seen, every_s=0.02)
    await admin.leader_of("t", 2)
    topic = await admin.topic("t")
    assert [len(part.replica_nodes) for part in topic.partitions] == [2, 2, 2]
    deleted = await client.ask(Api.DELETE_TOPICS, 6, topics=[{"name": None, "topic_id": created.topic_id}])
    assert (deleted.responses[0].error_code, deleted.responses[0].name) == (ErrorCode.none, "t")

    async def gone() -> bool:
        codes = {(await admin.topic("t", node_id)).error_code for node_id in admin.clients}
        return codes == {ErrorCode.unknown_topic_or_partition}

    await until(gone, every_s=0.02)
    again = await client.ask(Api.DELETE_TOPICS, 6, topics=[{"name": "t"}])
    assert again.responses[0].error_code is ErrorCode.unknown_topic_or_partition


async def test_no_two_nodes_give_out_the_same_producer_id(admin: Admin) -> None:
    async def take(client: RawClient) -> list[int]:
        taken = []
        for _ in range(50):
            response = await client.ask(Api.INIT_PRODUCER_ID, 4, transactional_id=None)
            assert response.error_code is ErrorCode.none
            taken.append(int(response.producer_id))
        return taken

    given = await asyncio.gather(*map(take, admin.clients.values()))
    ids = [producer_id for one in given for producer_id in one]
    assert len(set(ids)) == len(ids) == 150


async def test_clients_do_not_allocate_producer_ids(admin: Admin) -> None:
    client = admin[1]
    client.send(Api.ALLOCATE_PRODUCER_IDS, 0, broker_id=1)
    assert await client.closed_by_peer()


async def test_records_are_deleted_on_every_replica_when_that_is_answered(admin: Admin) -> None:
    await admin.create("t", (1, 2, 3))
    leader = await admin.leader_of("t")
    for _ in range(5):
        await admin[leader].produce("t", batch_of(b"a", b"b"))
    parts = [{"partition_index": 0, "offset": 6}]
    response = await admin[leader].ask(
        Api.DELETE_RECORDS, 2, topics=[{"name": "t", "partitions": parts}], timeout=seconds(10)
    )
    (part,) = response.topics[0].partitions
    assert (part.error_code, part.low_watermark) == (ErrorCode.none, 6)
    for offset, error in ((99, ErrorCode.offset_out_of_range), (0, ErrorCode.none)):
        parts = [{"partition_index": 0, "offset": offset}]
        response = await admin[leader].ask(Api.DELETE_RECORDS, 2, topics=[{"name": "t", "partitions": parts}])
        assert response.topics[0].partitions[0].error_code is error
    other = next(node_id for node_id in admin.clients if node_id != leader)
    response = await admin[other].ask(Api.DELETE_RECORDS, 2, topics=[{"name": "t", "partitions": parts}])
    assert response.topics[0].partitions[0].error_code is ErrorCode.not_leader_or_follower
    assert (await admin[leader].fetch("t", 0)).error_code is ErrorCode.offset_out_of_range
    assert values_of((await admin[leader].fetch("t", 6)).records) == [b"a", b"b"] * 2


async def test_records_that_a_replica_in_step_may_still_have_are_not_told_deleted(admin: Admin) -> None:
    await admin.create("t", (1, 2, 3))
    leader = await admin.leader_of("t")
    await admin[leader].produce("t", batch_of(b"a", b"b"))

    async def in_sync() -> bool:
        (part,) = (await admin.topic("t", leader)).partitions
        return set(part.isr_nodes) == {1, 2, 3}

    await until(in_sync, every_s=0.02)
    await admin.nodes.stop(next(node_id for node_id in admin.clients if node_id != leader))
    parts = [{"partition_index": 0, "offset": -1}]
    response = await admin[leader].ask(
        Api.DELETE_RECORDS, 2, topics=[{"name": "t", "partitions": parts}], timeout=seconds(0.3)
    )
    assert response.topics[0].partitions[0].error_code is ErrorCode.request_timed_out
    assert (await admin[leader].fetch("t", 0)).error_code is ErrorCode.offset_out_of_range


async def test_offsets_are_told_by_the_leader_only(admin: Admin) -> None:
    await admin.create("t", (1, 2, 3))
    leader = await admin.leader_of("t")
    await admin[leader].produce("t", batch_of(b"a"))
    for node_id, client in admin.clients.items():
        parts = [{"partition_index": 0, "timestamp": -1, "current_leader_epoch": -1}]
        response = await client.ask(Api.LIST_OFFSETS, 7, topics=[{"name": "t", "partitions": parts}])
        (part,) = response.topics[0].partitions
        if node_id == leader:
            assert (part.error_code, part.offset) == (ErrorCode.none, 1)
        else:
            assert part.error_code is ErrorCode.not_leader_or_follower


# Moves and elections.


async def reassign(client: RawClient, target: tuple[int, ...] | None, topic: str = "t", index: int = 0) -> ErrorCode:
    parts = [{"partition_index": index, "replicas": target}]
    response = await client.ask(
        Api.ALTER_PARTITION_REASSIGNMENTS, 1, topics=[{"name": topic, "partitions": parts}], timeout=seconds(10)
    )
    code: ErrorCode = response.responses[0].partitions[0].error_code
    return code


async def moves(client: RawClient, **fields: Any) -> list[Any]:
    response = await client.ask(Api.LIST_PARTITION_REASSIGNMENTS, 0, timeout=seconds(10), **{"topics": None} | fields)
    assert response.error_code is ErrorCode.none
    return [(topic.name, part) for topic in response.topics for part in topic.partitions]


@pytest.mark.slow
async def test_a_partition_moves_with_its_records_while_it_is_written(admin: Admin) -> None:
    await admin.create("t", (1,))
    for number in range(20):
        assert (await admin[1].produce("t", batch_of(b"%d" % number))).error_code is ErrorCode.none
    client = await admin.follower()
    assert await reassign(client, (2, 3)) is ErrorCode.none

    async def arrived() -> int | None:
        (part,) = (await admin.topic("t", 2)).partitions
        is_there = part.replica_nodes == (2, 3) and set(part.isr_nodes) == {2, 3} and part.leader_id in (2, 3)
        return int(part.leader_id) if is_there and not await moves(client) else None

    leader = await until(arrived, every_s=0.02)
    fetched = await admin[leader].fetch("t", 0)
    assert values_of(fetched.records) == [b"%d" % number for number in range(20)]
    assert (await admin[leader].produce("t", batch_of(b"more"))).error_code is ErrorCode.none


async def test_a_move_that_waits_for_a_dead_node_is_told_and_taken_back(admin: Admin) -> None:
    client = await admin.follower()
    controller = await admin.nodes.controller()
    other, dead = sorted({1, 2, 3} - {controller})
    await admin.create("t", (controller, other))
    assert await reassign(client, None) is ErrorCode.no_reassignment_in_progress
    assert await reassign(client, (1, 9)) is ErrorCode.invalid_replica_assignment
    assert await reassign(client, (controller, other), index=5) is ErrorCode.unknown_topic_or_partition
    assert await reassign(client, (controller, other), topic=METADATA) is ErrorCode.invalid_topic_exception
    await admin.nodes.stop(dead)
    client = admin[controller]
    del admin.clients[dead]
    assert await reassign(client, (controller, dead)) is ErrorCode.none
    ((name, move),) = await moves(client, topics=[{"name": "t", "partition_indexes": (0,)}])
    assert (name, move.partition_index) == ("t", 0)
    assert (move.replicas, move.adding_replicas, move.removing_replicas) == (
        (controller, dead, other),
        (dead,),
        (other,),
    )
    assert (await admin.topic("t", controller)).partitions[0].replica_nodes == (controller, dead, other)
    assert await moves(client, topics=[{"name": "t", "partition_indexes": (1,)}]) == []
    assert await reassign(client, None) is ErrorCode.none
    assert await moves(client) == []

    async def back() -> bool:
        return (await admin.topic("t", controller)).partitions[0].replica_nodes == (controller, other)

    await until(back, every_s=0.02)


async def elect(client: RawClient, kind: int = PREFERRED, topics: Any = None) -> Any:
    return await client.ask(Api.ELECT_LEADERS, 2, election_type=kind, topic_partitions=topics, timeout=seconds(10))


async def test_the_preferred_leader_is_elected_wherever_the_partition_is_led(admin: Admin) -> None:
    await admin.create("t", (1, 2, 3))
    await admin.everywhere("t")
    client = await admin.follower()
    wanted = [{"topic": "t", "partitions": (0, 7)}]
    assert await reassign(client, (2, 3, 1)) is ErrorCode.none

    async def reordered() -> bool:
        has_moved = (await admin.topic("t")).partitions[0].replica_nodes == (2, 3, 1)
        return has_moved and not await moves(client)

    await until(reordered, every_s=0.02)
    response = await elect(client, topics=wanted)
    known, unknown = response.replica_election_results[0].partition_result
    assert known.error_code in (ErrorCode.none, ErrorCode.election_not_needed)
    assert unknown.error_code is ErrorCode.unknown_topic_or_partition

    async def elected() -> bool:
        return await admin.leader_of("t") == 2

    await until(elected, every_s=0.02)
    response = await elect(client, topics=[{"topic": "t", "partitions": (0,)}])
    assert response.replica_election_results[0].partition_result[0].error_code is ErrorCode.election_not_needed
    assert (await elect(client)).replica_election_results == ()


async def test_a_reader_of_an_epoch_that_this_log_had_is_told_that_all_that_is_committed_stands(admin: Admin) -> None:
    """The end of the epoch itself, which Kafka tells, makes librdkafka drop what it has fetched behind it."""
    await admin.create("t", (1, 2, 3))
    first = await admin.leader_of("t")
    await admin[first].produce("t", batch_of(b"a", b"b"))
    before = (await admin.topic("t", first)).partitions[0].leader_epoch
    assert await reassign(admin[first], (2, 3, 1)) is ErrorCode.none

    async def elected() -> bool:
        if await moves(admin[first]):
            return False
        await elect(admin[first], topics=[{"topic": "t", "partitions": (0,)}])
        return await admin.leader_of("t") == 2

    await until(elected, every_s=0.02)
    await admin[2].produce("t", batch_of(b"c"))
    after = (await admin.topic("t", 2)).partitions[0].leader_epoch
    assert after > before
    end = (await admin[2].fetch("t", 3)).high_watermark

    async def ask(epoch: int) -> tuple[int, int]:
        parts = [{"partition": 0, "leader_epoch": epoch}]
        response = await admin[2].ask(Api.OFFSET_FOR_LEADER_EPOCH, 4, topics=[{"topic": "t", "partitions": parts}])
        part = response.topics[0].partitions[0]
        assert part.error_code is ErrorCode.none
        return part.leader_epoch, part.end_offset

    assert await ask(before) == (before, end)
    assert await ask(after) == (after, end)
    assert await ask(after + 9) == (-1, -1)  # it never had that one


async def test_there_is_no_unclean_election(admin: Admin) -> None:
    await admin.create("t", (1, 2, 3))
    response = await elect(await admin.follower(), UNCLEAN, topics=[{"topic": "t", "partitions": (0,)}])
    (result,) = response.replica_election_results[0].partition_result
    assert result.error_code is ErrorCode.invalid_request
    assert result.error_message


# Without a controller.


async def test_without_a_majority_changes_are_refused_and_what_is_known_is_told(tmp_path: Path) -> None:
    """For three election timeouts, before the node turns clients away."""
    async with running_cluster(tmp_path, election_timeout_ms=5000) as nodes:
        controller = await nodes.controller()
        left, *others = [node_id for node_id in nodes.running if node_id != controller]
        async with RawClient.connect(nodes.addresses[left]) as client:
            await client.ask(Api.METADATA, 12, topics=[{"name": "t"}])
            for node_id in (*others, controller):
                await nodes.stop(node_id)
            wanted = {"name": "u", "num_partitions": 1, "replication_factor": 1, "assignments": [], "configs": []}
            response = await client.ask(Api.CREATE_TOPICS, 7, topics=[wanted], timeout=seconds(0.3))
            assert response.topics[0].error_code in (ErrorCode.not_controller, ErrorCode.request_timed_out)
            response = await client.ask(Api.DELETE_TOPICS, 6, topics=[{"name": "t"}], timeout=seconds(0.3))
            assert response.responses[0].error_code in (ErrorCode.not_controller, ErrorCode.request_timed_out)
            assert await reassign_shortly(client) in (ErrorCode.not_controller, ErrorCode.request_timed_out)
            response = await client.ask(Api.METADATA, 12, topics=[{"name": "t"}], allow_auto_topic_creation=False)
            assert response.topics[0].error_code is ErrorCode.none


@pytest.mark.slow
async def test_a_node_that_hears_no_controller_turns_clients_away_until_it_hears_one(tmp_path: Path) -> None:
    async with running_cluster(tmp_path) as nodes:

        async def answers(node_id: int, api: Api, **fields: Any) -> bool:
            """Whether the node answers, and does not close the connection."""
            try:
                async with RawClient.connect(nodes.addresses[node_id]) as client:
                    await client.ask(api, **fields)
            except OSError, asyncio.IncompleteReadError:
                return False
            return True

        async def turns_away() -> bool:
            return not await answers(1, Api.METADATA, topics=[])

        await nodes.stop(2)
        await nodes.stop(3)
        await until(turns_away, every_s=0.02)
        for api in (Api.API_VERSIONS, Api.DESCRIBE_CLUSTER, Api.LIST_GROUPS):
            assert not await answers(1, api), f"{api.name}: it leads nothing"
        await nodes.start(2)
        await until(lambda: answers(1, Api.METADATA, topics=[]), every_s=0.02)


@pytest.mark.slow
async def test_a_starting_node_denies_no_topic_before_it_has_the_metadata(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A consumer ends when it is told that its stream is gone."""
    monkeypatch.setattr(connection, "METADATA_WAIT_S", 20)
    async with running_cluster(tmp_path, election_timeout_ms=3000) as nodes, AsyncExitStack() as connections:
        async with RawClient.connect(nodes.addresses[1]) as client:
            await client.ask(Api.METADATA, 12, topics=[{"name": "t"}])
        for node_id in nodes.addresses:
            await nodes.stop(node_id)

        async def connect() -> RawClient | None:
            try:
                return await connections.enter_async_context(RawClient.connect(nodes.addresses[1]))
            except OSError:
                return None

        async with asyncio.TaskGroup() as starting:
            starting.create_task(nodes.start(1))
            reader, writer = await until(connect, every_s=0.02), await until(connect, every_s=0.02)
            await asyncio.sleep(0.3)  # until its logs are open, a node answers nobody in any case
            listed = starting.create_task(reader.ask(Api.METADATA, 12, topics=None))
            produced = starting.create_task(writer.produce("t", batch_of(b"x")))
            await asyncio.wait([listed, produced], timeout=0.3)
            starting.create_task(nodes.start(2))
        assert [topic.name for topic in listed.result().topics] == ["t"]
        assert produced.result().error_code in (ErrorCode.none, ErrorCode.not_leader_or_follower)


@pytest.mark.slow
async def test_a_node_that_is_cut_off_serves_what_it_leads(tmp_path: Path) -> None:
    async with running_cluster(tmp_path) as nodes, RawClient.connect(nodes.addresses[1]) as client:
        assigned = {"name": "t", "num_partitions": -1, "replication_factor": -1, "configs": []}
        assigned["assignments"] = [{"partition_index": 0, "broker_ids": (1,)}]
        assert (await client.ask(Api.CREATE_TOPICS, topics=[assigned])).topics[0].error_code is ErrorCode.none
        await nodes.stop(2)
        await nodes.stop(3)

        async def turns_away() -> bool:
            try:
                async with RawClient.connect(nodes.addresses[1]) as other:
                    await other.ask(Api.METADATA, topics=[{"name": "t"}])
            except OSError, asyncio.IncompleteReadError:
                return True
            return False

        await until(turns_away, every_s=0.02)
        assert (await client.produce("t", batch_of(b"x"))).error_code is ErrorCode.none
        assert values_of((await client.fetch("t", 0)).records) == [b"x"]


async def reassign_shortly(client: RawClient) -> ErrorCode:
    parts = [{"partition_index": 0, "replicas": (1,)}]
    response = await client.ask(
        Api.ALTER_PARTITION_REASSIGNMENTS, 1, topics=[{"name": "t", "partitions": parts}], timeout=seconds(0.3)
    )
    code: ErrorCode = response.responses[0].partitions[0].error_code
    return code


async def test_another_controller_goes_on_where_the_one_before_stopped(tmp_path: Path) -> None:
    async with running_cluster(tmp_path) as nodes:
        first = await nodes.controller()
        other = next(node_id for node_id in nodes.running if node_id != first)
        async with RawClient.connect(nodes.addresses[other]) as client:
            before = await client.ask(Api.INIT_PRODUCER_ID, 4, transactional_id=None)
            await client.ask(Api.METADATA, 12, topics=[{"name": "t"}])
            await nodes.stop(first)
            assert await nodes.controller() != first
            wanted = {"name": "t", "num_partitions": 1, "replication_factor": -1, "assignments": [], "configs": []}
            response = await client.ask(Api.CREATE_TOPICS, 7, topics=[wanted, wanted | {"name": "u"}])
            assert [topic.error_code for topic in response.topics] == [
                ErrorCode.topic_already_exists,
                ErrorCode.none,
            ]
            assert response.topics[1].replication_factor == 3  # the dead one has its replica when it comes back
            await nodes.start(first)
        async with RawClient.connect(nodes.addresses[first]) as client:
            after = await client.ask(Api.INIT_PRODUCER_ID, 4, transactional_id=None)
            assert after.producer_id != before.producer_id
            topic = (await client.ask(Api.METADATA, 12, topics=[{"name": "u"}])).topics[0]
            assert sorted(topic.partitions[0].replica_nodes) == [1, 2, 3]

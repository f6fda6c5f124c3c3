"""How the health of an Apache Kafka cluster is judged from its Metadata and its quorum."""

from dataclasses import replace

import pytest

from tidegate.kafka_admin.controller import Reassignment
from tidegate.kafka_admin.health import KafkaObservation, judge_kafka
from tidegate.kafka_admin.voters import MetadataQuorum, MetadataReplica
from tidegate_runtime.address import Address
from tidegate_runtime.kafka_client.metadata import ClusterInfo, PartitionInfo, TopicInfo
from tidegate_values.event import StreamPartition

ALL = (1, 2, 3)
NO_WRITES = "1 partitions have fewer in-sync replicas than min.insync.replicas, and accept no events"


def observed(*, leader=1, in_sync=ALL, listed=ALL, answering=ALL):
    part = PartitionInfo(partition=0, leader=leader, leader_epoch=0, replicas=ALL, in_sync=in_sync)
    topics = {"events": TopicInfo(name="events", internal=False, partitions=(part,))}
    nodes = {node: Address("kafka", 9090 + node) for node in listed}
    cluster = ClusterInfo(cluster_id="c", controller=listed[0], nodes=nodes, topics=topics)
    return KafkaObservation(cluster=cluster, answering=frozenset(answering), in_sync_min={"events": 2})


@pytest.mark.parametrize(
    ("state", "problems"),
    [
        ({}, []),
        ({"in_sync": (1, 2)}, ["node 3 is behind in 1 partitions", "1 partitions are under-replicated"]),
        ({"answering": (1, 2)}, ["node 3 does not answer", "1 partitions are under-replicated"]),
        ({"answering": (2, 3)}, ["node 1 does not answer", "1 partitions have no leader"]),
        (
            {"in_sync": (1,), "listed": (1, 2), "answering": (1, 2)},
            ["node 3 does not answer", "node 2 is behind in 1 partitions", NO_WRITES],
        ),
        ({"leader": None}, ["1 partitions have no leader"]),
    ],
)
def test_each_problem_has_its_true_reason(state, problems):
    assert list(judge_kafka(observed(**state)).problems) == problems


def test_a_replica_that_is_being_added_is_not_behind():
    moving = {StreamPartition("events", 0): Reassignment(target=ALL, adding=(3,))}
    health = judge_kafka(replace(observed(in_sync=(1, 2)), reassignments=moving))
    assert (health.problems, health.moving) == ((), 1)


def test_a_cluster_that_hides_its_quorum_is_healthy_without_a_known_controller():
    health = judge_kafka(observed())
    assert (health.problems, health.controller) == ((), -1)


def test_nodes_that_are_only_controllers_are_judged_by_their_last_fetch():
    voters = tuple(
        MetadataReplica(node=node, address=f"c:{node}", directory_id=None, votes=True, behind=0, caught_up_ms=at_ms)
        for node, at_ms in {101: 100_000, 102: 99_500, 103: 60_000}.items()
    )
    health = judge_kafka(replace(observed(), quorum=MetadataQuorum(leader=101, leader_epoch=1, replicas=voters)))
    assert health.problems == ("node 103 does not answer",)
    assert [one.node for one in health.nodes if one.is_broker] == [1, 2, 3]

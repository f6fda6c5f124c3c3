"""Describes and changes the voters of a running cluster's metadata quorum (DescribeQuorum, KIP-853)."""

import asyncio
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from datetime import timedelta
from itertools import compress
from typing import Any, Final

from kio.schema.add_raft_voter.v0.request import AddRaftVoterRequest
from kio.schema.describe_quorum.v2 import request as describe_quorum
from kio.schema.remove_raft_voter.v0.request import RemoveRaftVoterRequest
from kio.schema.types import TopicName
from kio.static.primitive import i32, i32Timedelta

from tidegate.kafka_admin.client import KafkaAdmin, try_again
from tidegate.kafka_admin.errors import CoreUnreachable, RequestRefused
from tidegate.kafka_admin.requests import METADATA_TOPIC, check
from tidegate_runtime.kafka_client.rights import ALTER_CLUSTER
from tidegate_wire.kafka.messages import ErrorCode

ANSWER_MS: Final = 2_000
"""Extra time for the response to a change, beyond the timeout that the cluster is given."""

PROBE_S: Final = 3.0

SILENT_MS: Final = 5_000
"""A running node of Apache Kafka fetches the metadata twice a second. One that has not for this long is down."""

_HINTS: Final[Mapping[ErrorCode, str]] = {
    ErrorCode.broker_id_not_registered: "start it with --voters set to the cluster's current nodes, without its own id",
    ErrorCode.request_timed_out: "`tidegate server quorum describe` shows the voters, and how far each node lags",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class MetadataReplica:
    """A node that replicates the metadata, as the quorum's leader sees it."""

    node: int
    address: str | None
    """Where clients reach it; None while it is not registered."""
    directory_id: str | None
    """The id of its data directory."""
    votes: bool
    behind: int | None
    """How many records the replica lags behind, or None while that is not known."""
    caught_up_ms: int | None
    """When it was last caught up (Unix time); None if it never was under this leader."""
    answers: bool | None = None
    """Whether it answers this client; None if it was not probed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MetadataQuorum:
    """The metadata quorum. `replicas` lists the voters first, then the observers."""

    leader: int
    leader_epoch: int
    replicas: tuple[MetadataReplica, ...]

    def following(self) -> frozenset[int]:
        """Return the nodes that were caught up within the last few seconds, by the leader's own clock."""
        times_ms = {one.node: one.caught_up_ms for one in self.replicas if one.caught_up_ms is not None}
        now_ms = max(times_ms.values(), default=0)
        return frozenset({self.leader, *(node for node, at_ms in times_ms.items() if now_ms - at_ms <= SILENT_MS)})


async def describe_voters(admin: KafkaAdmin) -> MetadataQuorum:
    """Return the voters and observers of the metadata quorum.

    Raises:
        CoreUnreachable: no node answers.
        ApiMissing: the cluster has no such quorum, or does not describe it.
        RequestRefused: the quorum has no leader at the moment.
    """
    try:
        return await _describe_voters(admin)
    except RequestRefused as error:
        if error.code is not ErrorCode.request_timed_out:
            raise
    return await _describe_voters(admin)  # the request went to a hung leader, which has been replaced by now


async def _describe_voters(admin: KafkaAdmin) -> MetadataQuorum:
    partition = describe_quorum.PartitionData(partition_index=i32(0))
    topic = describe_quorum.TopicData(topic_name=TopicName(METADATA_TOPIC), partitions=(partition,))
    response = await admin.call_any(describe_quorum.DescribeQuorumRequest(topics=(topic,)))
    check(response.error_code, "the quorum", response.error_message)
    part = response.topics[0].partitions[0]
    check(part.error_code, "the quorum", part.error_message)
    addresses = {node.node_id: f"{one.host}:{one.port}" for node in response.nodes for one in node.listeners[:1]}
    end = max((replica.log_end_offset for replica in part.current_voters), default=0)

    def read(replicas: Iterable[Any], *, votes: bool) -> list[MetadataReplica]:
        return [
            MetadataReplica(
                node=replica.replica_id,
                address=addresses.get(replica.replica_id),
                directory_id=None if replica.replica_directory_id is None else str(replica.replica_directory_id),
                votes=votes,
                behind=None if replica.log_end_offset < 0 else max(end - replica.log_end_offset, 0),
                caught_up_ms=None if replica.last_caught_up_timestamp < 0 else replica.last_caught_up_timestamp,
            )
            for replica in replicas
        ]

    replicas = (*read(part.current_voters, votes=True), *read(part.observers, votes=False))
    return MetadataQuorum(leader=part.leader_id, leader_epoch=part.leader_epoch, replicas=replicas)


async def probe_replicas(admin: KafkaAdmin, quorum: MetadataQuorum) -> MetadataQuorum:
    """Probe each node and fill in `answers`. A dead node of the built-in core shows no lag until the metadata changes.

    A client can't probe a node of Apache Kafka that is only a controller, so the quorum's leader vouches for it.
    """
    cluster = await admin.describe_cluster()
    answering = await answering_nodes(admin, [replica.node for replica in quorum.replicas])
    if not await admin.is_built_in_core():
        answering |= quorum.following() - cluster.nodes.keys() - cluster.missing_nodes
    return replace(quorum, replicas=tuple(replace(one, answers=one.node in answering) for one in quorum.replicas))


async def answering_nodes(admin: KafkaAdmin, nodes: Collection[int]) -> frozenset[int]:
    """Probe the nodes in parallel, and return those that answer."""

    async def answers(node: int) -> bool:
        try:
            await asyncio.wait_for(admin.probe(node), PROBE_S)
        except CoreUnreachable, TimeoutError:
            return False
        return True

    return frozenset(compress(nodes, await asyncio.gather(*map(answers, nodes))))


async def add_voter(admin: KafkaAdmin, node: int) -> None:
    """Make a running node of the cluster a voter, and return when it is one.

    The cluster is given the client's request timeout less `ANSWER_MS`, so that its answer arrives in time.

    Raises:
        RequestRefused: the node is already a voter, is not in the cluster, or does not catch up.
        CoreUnreachable: there was no answer, so the node may or may not be a voter.
        ApiMissing: the cluster can't change its voters.
    """
    request = AddRaftVoterRequest(
        cluster_id=None,
        timeout=i32Timedelta.parse(timedelta(milliseconds=max(admin.request_timeout_ms - ANSWER_MS, 1))),
        voter_id=i32(node),
        voter_directory_id=None,
        listeners=(),
    )
    await _change(admin, request, f"voter {node}")


async def remove_voter(admin: KafkaAdmin, node: int) -> None:
    """Remove a node from the voters, even if it is permanently gone, and return when that is done.

    Raises:
        RequestRefused: the node is not a voter, or too few voters would be left.
        CoreUnreachable, ApiMissing: as `add_voter`.
    """
    request = RemoveRaftVoterRequest(cluster_id=None, voter_id=i32(node), voter_directory_id=None)
    await _change(admin, request, f"voter {node}")


async def _change(admin: KafkaAdmin, request: Any, what: str) -> None:
    answer = await admin.call_node(await try_again(admin.controller), request)
    check(answer.error_code, what, answer.error_message, hint=_HINTS.get(answer.error_code, ""), needs=ALTER_CLUSTER)

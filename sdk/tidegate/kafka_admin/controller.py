"""Sends requests to a cluster's controller, and retries them while a new controller is being elected."""

from collections.abc import Awaitable, Callable
from typing import Any, Final, NamedTuple

from kio.schema.list_partition_reassignments.v0.request import ListPartitionReassignmentsRequest

from tidegate.kafka_admin import requests
from tidegate.kafka_admin.client import KafkaAdmin
from tidegate_runtime.kafka_client.retries import retrying
from tidegate_runtime.kafka_client.rights import ALTER_CLUSTER, DESCRIBE_CLUSTER
from tidegate_values.event import StreamPartition
from tidegate_wire.kafka.messages import ErrorCode, milliseconds

POLL_S: Final = 0.25

ELECTION_S: Final = 10.0
"""How long a cluster without a controller is waited for."""

ELECTING: Final = frozenset({ErrorCode.not_controller, ErrorCode.not_leader_or_follower, ErrorCode.request_timed_out})
"""The errors that a cluster returns while it has no controller."""


class Reassignment(NamedTuple):
    """A partition move that is in progress."""

    target: tuple[int, ...]
    """The partition's nodes after the move."""
    adding: tuple[int, ...]
    """The nodes that are still copying the partition."""


async def read_reassignments(admin: KafkaAdmin) -> dict[StreamPartition, Reassignment]:
    """Return the partition moves that are in progress."""
    timeout = milliseconds(admin.request_timeout_ms)
    response = await ask_controller(admin, ListPartitionReassignmentsRequest(timeout=timeout, topics=None))
    return {
        StreamPartition(topic.name, part.partition_index): Reassignment(
            tuple(one for one in part.replicas if one not in part.removing_replicas), tuple(part.adding_replicas)
        )
        for topic in response.topics
        for part in topic.partitions
    }


async def ask_controller(admin: KafkaAdmin, request: Any) -> Any:
    """Send a request to the controller, and raise if the response has an error."""

    async def ask() -> Any:
        response = await admin.call_node(await admin.controller(), request)
        code = getattr(response, "error_code", ErrorCode.none)
        needs = DESCRIBE_CLUSTER if isinstance(request, ListPartitionReassignmentsRequest) else ALTER_CLUSTER
        requests.check(code, "the controller", getattr(response, "error_message", None), needs=needs)
        return response

    return await patiently(ask)


async def patiently[T](ask: Callable[[], Awaitable[T]]) -> T:
    """Call `ask`, and keep retrying during a controller election."""
    return await retrying(ask, ELECTING, for_s=ELECTION_S)

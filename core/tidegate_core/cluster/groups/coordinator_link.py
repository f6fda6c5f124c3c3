"""Forwards OffsetFetch requests to the group's coordinator, so that any node can answer them.

A member asks for its committed offsets once after it is assigned partitions. If that request fails because the
coordinator has just moved, librdkafka reads none of them until the next rebalance
(`rd_kafka_assignment_apply_offsets`). So the request is forwarded instead of refused. If no node can answer, the client
is told to retry.
"""

import asyncio
from typing import Any, Final

import structlog
lazy from kio.schema.offset_fetch.v9.request import OffsetFetchRequestGroup

from tidegate_core.cluster.groups.service import GroupService
from tidegate_core.cluster.replication.transport.messages import Channel, Forward, Forwarded
from tidegate_core.cluster.replication.transport.peers import PeerError, PeerNetwork
from tidegate_core.protocol.error_codes import KafkaError
from tidegate_core.protocol.translate import THIS_NODE, read_answer, request_frame
from tidegate_core.protocol.versions import Api, newest
from tidegate_wire.identifiers import NodeId
from tidegate_wire.kafka.messages import ErrorCode

COORDINATOR_WAIT_S: Final = 1.0
"""How long a request waits for a coordinator, and then again for its response.

The connection's other requests wait too, including the heartbeat that would tell the client to look for a new
coordinator.
"""

_VERSION_WITHOUT_MEMBER: Final = 8
"""The last version of OffsetFetch without a member epoch. A node that is not upgraded yet serves no later one."""

_FINAL_ERRORS: Final = (ErrorCode.none, ErrorCode.unknown_member_id, ErrorCode.stale_member_epoch)
"""The coordinator's responses that are passed on to the client."""

RETRY_S: Final = 0.02
"""The pause between two attempts to find the coordinator."""

_log = structlog.get_logger()


class CoordinatorLink:
    """Forwards a node's OffsetFetch requests. `groups` holds the groups that the node coordinates itself."""

    def __init__(self, node_id: NodeId, groups: GroupService, network: PeerNetwork) -> None:
        self._node_id = node_id
        self._groups = groups
        self._network = network

    async def offsets(self, asked: OffsetFetchRequestGroup, deadline_s: float) -> Any:
        """Return the OffsetFetchResponseGroup from the group's coordinator, or None if this node is the coordinator.

        `deadline_s` is on the event loop's clock. Raises KafkaError with INVALID_GROUP_ID, or with
        COORDINATOR_LOAD_IN_PROGRESS if no coordinator answered by the deadline.
        """
        group_id = asked.group_id
        loop = asyncio.get_running_loop()
        while not self._groups.serves(group_id):
            if loop.time() >= deadline_s:
                reason = f"the coordinator of group {group_id!r} is not available yet; try again"
                raise KafkaError(ErrorCode.coordinator_load_in_progress, reason)
            leader = self._groups.leader_of(group_id)
            if leader is not None and leader != self._node_id:
                answer = await self._ask(leader, asked)
                if answer is not None:
                    return answer
            await asyncio.sleep(RETRY_S)
        return None

    async def _ask(self, node: NodeId, asked: OffsetFetchRequestGroup) -> Any:
        """Ask `node` for a group's offsets. Return None if it is not the coordinator or does not answer."""
        version = newest(Api.OFFSET_FETCH) if asked.member_id and asked.member_epoch >= 0 else _VERSION_WITHOUT_MEMBER
        frame = request_frame(Api.OFFSET_FETCH, {"groups": [asked]}, version)
        try:  # use the full timeout even near the deadline, because a timeout closes the shared connection
            answer = await self._network.request(node, Channel.FORWARD, Forward(frame, THIS_NODE), COORDINATOR_WAIT_S)
        except PeerError as error:
            _log.debug("coordinator_not_reached", error=str(error))
            return None
        assert isinstance(answer, Forwarded)
        (group,) = read_answer(Api.OFFSET_FETCH, answer.frame, version).groups
        return group if group.error_code in _FINAL_ERRORS else None

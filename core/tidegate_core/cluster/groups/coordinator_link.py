"""The way to a group's coordinator from any node: whoever is asked for a group's offsets has the coordinator say them.

A member that is given partitions asks once where to go on. librdkafka reads none of them, until the next rebalance, if
that one request is refused because the coordinator has just moved (`rd_kafka_assignment_apply_offsets`). So it is not
refused while somebody can answer it; and where nobody can, the client is told to ask again.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, Final

import structlog

from tidegate_core.cluster.groups.service import GroupService
from tidegate_core.cluster.replication.transport.messages import Channel, Forward, Forwarded
from tidegate_core.cluster.replication.transport.peers import PeerError, PeerNetwork
from tidegate_core.protocol.error_codes import KafkaError
from tidegate_core.protocol.translate import THIS_NODE, read_answer, request_frame
from tidegate_core.protocol.versions import Api
from tidegate_wire.identifiers import NodeId
from tidegate_wire.kafka.messages import ErrorCode

if TYPE_CHECKING:
    from kio.schema.offset_fetch.v8.request import OffsetFetchRequestGroup

COORDINATOR_WAIT_S: Final = 1.0
"""How long a request waits for coordinators, and then at most as long for an answer. The connection's other requests
wait with it, among them the heartbeat by whose answer the client learns that it has to look for another one."""

RETRY_S: Final = 0.02
"""Between two looks for a coordinator."""

_log = structlog.get_logger()


class CoordinatorLink:
    """Owned by a node; `groups` are those that it keeps itself."""

    def __init__(self, node_id: NodeId, groups: GroupService, network: PeerNetwork) -> None:
        self._node_id = node_id
        self._groups = groups
        self._network = network

    async def offsets(self, asked: OffsetFetchRequestGroup, deadline_s: float) -> Any:
        """What another node answers for a group, an OffsetFetchResponseGroup; None if this one keeps it.

        Args:
            asked: The group, and which partitions.
            deadline_s: Until when to look for a coordinator, by the loop's clock.

        Raises:
            KafkaError: INVALID_GROUP_ID; COORDINATOR_LOAD_IN_PROGRESS: nobody could say until then.
        """
        group_id = asked.group_id
        loop = asyncio.get_running_loop()
        while not self._groups.serves(group_id):
            if loop.time() >= deadline_s:
                reason = f"nobody can say just now how far the group {group_id!r} has read"
                raise KafkaError(ErrorCode.coordinator_load_in_progress, reason)
            leader = self._groups.leader_of(group_id)
            if leader is not None and leader != self._node_id:
                answer = await self._ask(leader, asked)
                if answer is not None:
                    return answer
            await asyncio.sleep(RETRY_S)
        return None

    async def _ask(self, node: NodeId, asked: OffsetFetchRequestGroup) -> Any:
        """What `node` says of a group; None if it is not its coordinator, or did not answer."""
        frame = request_frame(Api.OFFSET_FETCH, {"groups": [asked]})
        try:  # the whole time, however little is left: a connection that is silent for so long is ended, for others too
            answer = await self._network.request(node, Channel.FORWARD, Forward(frame, THIS_NODE), COORDINATOR_WAIT_S)
        except PeerError as error:
            _log.debug("coordinator_not_reached", error=str(error))
            return None
        assert isinstance(answer, Forwarded)
        (group,) = read_answer(Api.OFFSET_FETCH, answer.frame).groups
        return None if group.error_code else group

"""Finds what the sinks hold, from the groups of all coordinators."""

import json
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from tidegate_core.cluster.groups.records import OffsetsTopic
from tidegate_core.cluster.groups.service import GroupService
from tidegate_core.cluster.groups.shard import ShardState
from tidegate_core.cluster.replication.transport.messages import Channel, Forward, Forwarded
from tidegate_core.cluster.replication.transport.peers import PeerError, PeerNetwork
from tidegate_core.protocol.translate import THIS_NODE, request_frame
from tidegate_core.protocol.versions import Api
from tidegate_runtime.files import replace_file
from tidegate_runtime.sink_holds import Commit, Hold, has_report, hold_of
from tidegate_wire.identifiers import NodeId

SINCE_NAME: Final = "holds-since"
"""The file with the Unix time, in milliseconds, at which this node's retention first waited for sinks."""

ANSWER_WAIT_S: Final = 2.0

_Sinks = dict[str, list[Any]]
"""By the number of each loaded partition of `__consumer_offsets`, its sinks' groups. It can be sent as JSON."""


def read_since_ms(data_dir: Path, now_ms: int) -> int:
    """Return the time in `SINCE_NAME`, and write it at the first start."""
    with suppress(OSError, ValueError):
        return int((data_dir / SINCE_NAME).read_bytes())
    with suppress(OSError):  # on a full disk, a later start writes it
        replace_file(data_dir / SINCE_NAME, b"%d\n" % now_ms, mode=0o600)
    return now_ms


class HoldFinder:
    """Asks the coordinators for their sinks' groups, and answers that question for other nodes.

    The question travels as a forwarded ListGroups request, because a node of an earlier version refuses that without
    closing the connection. The answer is JSON, and names the partitions that it covers.
    """

    def __init__(
        self,
        node_id: NodeId,
        groups: GroupService,
        topic: OffsetsTopic,
        network: PeerNetwork,
        *,
        is_cut_off: Callable[[], bool],
        since_ms: int,
    ) -> None:
        self._node_id = node_id
        self._groups = groups
        self._topic = topic
        self._network = network
        self._is_cut_off = is_cut_off
        self._since_ms = since_ms

    async def find(self) -> list[Hold] | None:
        """Return the holds, or None unless every partition of `__consumer_offsets` has a coordinator that answers."""
        if self._is_cut_off():
            return None
        leaderships = [self._topic.leader_of(index) for index in range(self._topic.partition_count)]
        answers = {self._node_id: self._own_sinks()}
        holds = []
        for index, leadership in enumerate(leaderships):
            if leadership is None or (leader := leadership.leader) is None:
                return None
            if leader not in answers:
                answers[leader] = await self._ask(leader)
            if (groups := answers[leader].get(str(index))) is None:
                return None
            for name, is_running, offsets in groups:
                commits = {(stream, partition): Commit(*commit) for stream, partition, *commit in offsets}
                holds.append(hold_of(name, commits, is_running=is_running, since_ms=self._since_ms))
        return [hold for hold in holds if hold is not None]

    def answer(self) -> Forwarded:
        """Return the groups of the sinks that this node coordinates."""
        return Forwarded(json.dumps(self._own_sinks()).encode())

    def _own_sinks(self) -> _Sinks:
        sinks: _Sinks = {}
        for shard in (one for one in self._groups.shards if one.state is ShardState.ACTIVE):
            found = sinks[str(shard.partition.index)] = []
            for name, committed in shard.coordinator.offsets.items():
                if any(has_report(one.metadata) for one in committed.values()):
                    offsets = [
                        (stream, partition, -1 if self._groups.is_gone(stream, one) else one.offset, one.metadata)
                        for (stream, partition), one in committed.items()
                    ]
                    found.append((name, bool(shard.coordinator.groups[name].members), offsets))
        return sinks

    async def _ask(self, node: NodeId) -> _Sinks:
        question = Forward(request_frame(Api.LIST_GROUPS, {}, 0), THIS_NODE)
        try:
            answer = await self._network.request(node, Channel.FORWARD, question, ANSWER_WAIT_S)
        except PeerError:
            return {}
        assert isinstance(answer, Forwarded)
        sinks: _Sinks = json.loads(bytes(answer.frame))
        return sinks

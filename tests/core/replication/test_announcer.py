"""Tests which nodes receive leadership announcements, and when those are repeated."""

import asyncio
from collections.abc import Iterable, Mapping
from uuid import UUID

from tests.core.replication.virtual_time import in_virtual_time
from tidegate_core.cluster.replication.election.leader_directory import (
    IDLE_S,
    PROBE_TIMEOUT_S,
    RETRY_S,
    SILENT_S,
    Announcer,
)
from tidegate_core.cluster.replication.transport.messages import (
    Channel,
    Done,
    Leadership,
    Leaderships,
    PeerRequest,
    PeerResponse,
)
from tidegate_core.cluster.replication.transport.peers import PeerRefused, PeerUnreachable
from tidegate_core.raft.messages import ReplicaKey
from tidegate_runtime.address import Address
from tidegate_wire.identifiers import LeaderEpoch, NodeId
from tidegate_wire.kafka.messages import ErrorCode

LED = [ReplicaKey(UUID(int=number), 0) for number in range(3)]


class _Forgetful:
    """A node that may start again at any time, without its connections telling so."""

    def __init__(self) -> None:
        self.has_heard_all = False
        self.is_gone = False
        self.heard: list[ReplicaKey] = []

    async def request(self, node: NodeId, lane: Channel, message: PeerRequest, timeout_s: float) -> PeerResponse:
        await asyncio.sleep(0)
        if self.is_gone:
            raise PeerUnreachable("nobody is there", is_down=False)
        assert isinstance(message, Leaderships)
        self.has_heard_all |= message.begins
        if not self.has_heard_all:
            raise PeerRefused(ErrorCode.fetch_session_id_not_found, "begin again")
        self.heard += [leadership.key for leadership in message.leaderships]
        return Done()

    def set_addresses(self, addresses: Mapping[NodeId, Address]) -> None:
        raise AssertionError("nobody moves")

    async def close(self) -> None:
        raise AssertionError("it is the test's")


def _leaderships(keys: Iterable[ReplicaKey] | None) -> list[Leadership]:
    return [Leadership(key, LeaderEpoch(1), NodeId(1), (NodeId(1),), (NodeId(1),)) for key in keys or LED]


def test_a_node_that_started_again_unnoticed_is_told_everything_again() -> None:
    async def work() -> None:
        node = _Forgetful()
        announcer = Announcer(node, _leaderships, 1000)
        announcer.set_nodes([NodeId(2)])
        await asyncio.sleep(RETRY_S)
        assert node.heard == LED
        announcer.changed(LED[1])
        await asyncio.sleep(RETRY_S)
        assert node.heard == [*LED, LED[1]]
        node.has_heard_all, node.heard = False, []
        await asyncio.sleep(IDLE_S + 2 * RETRY_S)
        assert node.heard == LED
        await announcer.close()

    in_virtual_time(work())


def test_a_node_that_answers_nothing_for_some_time_is_silent_until_it_answers() -> None:
    async def work() -> None:
        node, other = _Forgetful(), NodeId(2)
        announcer = Announcer(node, _leaderships, 1000)
        announcer.set_nodes([other])
        await asyncio.sleep(2 * SILENT_S)
        assert not announcer.is_silent(other)
        node.is_gone = True
        await asyncio.sleep(SILENT_S - RETRY_S)
        assert not announcer.is_silent(other)
        await asyncio.sleep(IDLE_S + 3 * RETRY_S)  # the first word that is lost comes up to IDLE_S later
        assert announcer.is_silent(other)
        assert not announcer.is_silent(NodeId(1)), "this node hears itself"
        node.is_gone, node.has_heard_all = False, False
        await asyncio.sleep(2 * RETRY_S)
        assert not announcer.is_silent(other)
        node.is_gone = True
        await asyncio.sleep(2 * SILENT_S)
        assert announcer.is_silent(other)
        announcer.set_nodes([])
        assert not announcer.is_silent(other), "it was taken out of the cluster"
        await announcer.close()

    in_virtual_time(work())


def test_a_roll_call_waits_only_for_a_node_that_has_just_died() -> None:
    async def work() -> None:
        node, now_s = _Forgetful(), asyncio.get_running_loop().time
        announcer = Announcer(node, _leaderships, 1000)
        announcer.set_nodes([NodeId(2)])
        for node.is_gone, waits in ((False, False), (True, True), (True, False)):
            await asyncio.sleep(RETRY_S)
            began_s = now_s()
            await asyncio.gather(announcer.probe_leaders(), announcer.probe_leaders())
            assert (now_s() - began_s > PROBE_TIMEOUT_S / 2) == waits
        await announcer.close()

    in_virtual_time(work())

"""A leader's sessions with its followers, without a network."""

from typing import cast
from uuid import UUID

from tests.core.raft.group import Group
from tidegate_core.cluster.replication.fetch.leader import FollowerSessions, Throttle
from tidegate_core.cluster.replication.hosted_replica import HostedReplica
from tidegate_core.cluster.replication.transport.messages import ReplicaFetch
from tidegate_core.partition.partition import Partition
from tidegate_core.raft.messages import ReplicaKey
from tidegate_wire.identifiers import NodeId
from tidegate_wire.kafka.messages import ErrorCode

KEY = ReplicaKey(UUID(int=5), 0)
FOLLOWER = NodeId(2)


async def test_a_new_session_takes_nothing_for_granted_that_the_follower_had_before() -> None:
    """The node may have been killed and have another disk: only what it says now counts."""
    group = Group.of(3)
    group.start(is_new=True)
    group.deliver()
    leader = group.replicas[1]
    leader.on_fetch(FOLLOWER, leader.epoch, group.logs[1].log_end_offset, group.logs[1].last_epoch, 5)
    hosted = HostedReplica(KEY, cast("Partition", None), leader)  # no request here names a position
    sessions = FollowerSessions(
        {KEY: hosted},
        settle=lambda _: None,
        damaged=lambda _: None,
        now_ms=lambda: 10,
        throttle=Throttle(1_000_000),
    )

    async def fetch(session: int, number: int) -> ErrorCode:
        return (await sessions.fetch(FOLLOWER, ReplicaFetch(session, number, 0, 1000, False, (), ()))).error

    assert leader.progress[FOLLOWER].last_caught_up_ms == 5
    assert await fetch(1, 0) is ErrorCode.none
    assert leader.progress[FOLLOWER].last_caught_up_ms == -1
    assert leader.progress[FOLLOWER].end_offset == -1
    leader.on_fetch(FOLLOWER, leader.epoch, group.logs[1].log_end_offset, group.logs[1].last_epoch, 11)
    assert await fetch(1, 1) is ErrorCode.none
    assert leader.progress[FOLLOWER].last_caught_up_ms == 11
    assert await fetch(2, 0) is ErrorCode.none
    assert leader.progress[FOLLOWER].last_caught_up_ms == -1

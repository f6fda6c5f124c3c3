"""Announces which partitions this node leads, and which of their replicas are in sync."""

from collections.abc import Callable, Iterable, Mapping

from tidegate_core.cluster.replication.election.leader_directory import Announcer, LeaderDirectory
from tidegate_core.cluster.replication.fetch.leader import FollowerSessions
from tidegate_core.cluster.replication.hosted_replica import HostedReplica
from tidegate_core.cluster.replication.placement.node_health import Followers, HealthMonitor
from tidegate_core.cluster.replication.transport.messages import Leadership
from tidegate_core.cluster.replication.transport.peers import PeerNetwork
from tidegate_core.raft.messages import ReplicaKey
from tidegate_runtime.address import Address
from tidegate_wire.identifiers import NodeId


class OwnLeaderships:
    """Reports this node's leaderships to its own leader directory, and to the other nodes."""

    def __init__(
        self,
        node_id: NodeId,
        hosted: Mapping[ReplicaKey, HostedReplica],
        leaders: LeaderDirectory,
        network: PeerNetwork,
        *,
        sessions: FollowerSessions,
        watch: HealthMonitor,
        now_ms: Callable[[], int],
        timeout_ms: int,
        address: Address | None,
    ) -> None:
        self.announcer = Announcer(network, self._leaderships, timeout_ms, address)
        self.followers = Followers(sessions, watch, self.announcer, now_ms)
        self._node_id = node_id
        self._hosted = hosted
        self._leaders = leaders

    def set_nodes(self, nodes: Iterable[NodeId]) -> None:
        """Set the nodes that receive leadership announcements."""
        self.announcer.set_nodes(node for node in nodes if node != self._node_id)

    def announce(self, hosted: HostedReplica) -> None:
        """Announce a partition that this node leads."""
        self._leaders.heard(self._leadership(hosted))
        self.announcer.changed(hosted.key)

    def announce_changes(self) -> None:
        """Announce the partitions whose in-sync replicas have changed."""
        for hosted in self._hosted.values():
            if hosted.replica.is_leader and self._leaders.get(hosted.key) != self._leadership(hosted):
                self.announce(hosted)

    def _leadership(self, hosted: HostedReplica) -> Leadership:
        voters = hosted.partition.voters
        in_sync = tuple(voter for voter in voters if voter == self._node_id or self.followers.is_in_sync(hosted, voter))
        return Leadership(hosted.key, hosted.replica.epoch, self._node_id, voters, in_sync)

    def _leaderships(self, keys: Iterable[ReplicaKey] | None) -> list[Leadership]:
        wanted = self._hosted if keys is None else keys
        return [
            self._leadership(hosted)
            for key in wanted
            if (hosted := self._hosted.get(key)) is not None and hosted.replica.is_leader
        ]

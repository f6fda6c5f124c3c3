"""Tracks streams, partitions, elections and nodes from the cluster's responses. It does no I/O."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from tidegate.damage import Damage
from tidegate.kafka_admin import ClusterInfo, DiskUsage, PartitionInfo, TopicInfo
from tidegate_admin.observe.state.model import Election, Health, NodeView, PartitionView, StreamView
from tidegate_admin.observe.state.rates import CounterRate, RateHistory, WatermarkHistory
from tidegate_runtime.causes import is_disk_nearly_full
from tidegate_runtime.disks.usage import NodeUsage
from tidegate_values.event import StreamPartition
from tidegate_wire.kafka.disk_state import DiskState
from tidegate_wire.kafka.offset_jumps import OffsetJump, count_offsets, offset_before
from tidegate_wire.uplink.certificate_expiry import CertificateExpiry

# An election shows from outside as a leader epoch that has grown between two polls.

ELECTIONS_MAX: Final = 200
"""The most elections that are kept. A node's failure causes one for each partition that it led."""


class ElectionDetector:
    """Detects elections by comparing each partition's leader and epoch with the previous ones."""

    def __init__(self) -> None:
        self._known: dict[tuple[str, int], tuple[int, int | None]] = {}
        self.elections: tuple[Election, ...] = ()
        """Those that were seen, oldest first."""

    def look(self, leaders: Iterable[tuple[str, int, int, int | None]], now_ms: int) -> None:
        """Compare each partition's leader and epoch with the previous poll.

        An epoch of -1 is unknown, and a leader of None means that there is none.

        An election is over when the partition has a leader again. A node that has not heard of an election yet reports
        an older epoch, which is ignored.
        """
        known = self._known
        seen: list[Election] = []
        for stream, partition, epoch, leader in leaders:
            key = (stream, partition)
            before = known.get(key)
            if leader is None or before == (epoch, leader) or (before is not None and 0 <= epoch < before[0]):
                continue
            known[key] = (epoch, leader)
            if before is not None:
                seen.append(
                    Election(
                        at_ms=now_ms, stream=stream, partition=partition, epoch=epoch, leader=leader, before=before[1]
                    )
                )
        if seen:
            self.elections = (*self.elections, *seen)[-ELECTIONS_MAX:]

    def forget(self, streams: Iterable[str]) -> None:
        """Forget deleted streams, so that new ones with the same names start afresh."""
        gone = set(streams)
        self._known = {key: known for key, known in self._known.items() if key[0] not in gone}


# Streams and partitions, from what the cluster answers.

PARTITIONS_MAX: Final = 20_000
"""The most partitions that are tracked, in the order of the streams' names.

Further streams are shown without figures.
"""


@dataclass(slots=True)
class _Partition:
    info: PartitionInfo
    start: int = 0
    end: int = 0
    jumps: tuple[OffsetJump, ...] = ()
    is_read: bool = False
    rate: CounterRate = field(default_factory=CounterRate)
    watermarks: WatermarkHistory = field(default_factory=WatermarkHistory)
    size_bytes: int | None = None
    view: PartitionView | None = None


@dataclass(slots=True)
class _Stream:
    internal: bool
    partitions: list[_Partition]
    history: RateHistory = field(default_factory=RateHistory)
    view: StreamView | None = None


class StreamTracker:
    """Tracks the partitions, offsets, sizes and rates of all streams."""

    def __init__(self) -> None:
        self._streams: dict[str, _Stream] = {}
        self._views: tuple[StreamView, ...] | None = None
        self.elections = ElectionDetector()

    def describe(self, cluster: ClusterInfo, now_ms: int) -> None:
        """Apply a Metadata response."""
        gone = self._streams.keys() - cluster.topics.keys()
        for name in gone:
            del self._streams[name]
        self.elections.forget(gone)
        for name, topic in cluster.topics.items():
            self._describe(name, topic)
        self.elections.look(
            (
                (name, part.partition, part.leader_epoch, part.leader)
                for name, topic in cluster.topics.items()
                for part in topic.partitions
            ),
            now_ms,
        )
        self._views = None

    def _describe(self, name: str, topic: TopicInfo) -> None:
        stream = self._streams.get(name)
        if stream is None:
            internal = topic.internal or name.startswith(("__", "tidegate."))
            stream = self._streams[name] = _Stream(internal=internal, partitions=[])
        known = stream.partitions
        if len(known) != len(topic.partitions):
            del known[len(topic.partitions) :]
            known += [_Partition(info) for info in topic.partitions[len(known) :]]
            stream.view = None
        for partition, info in zip(known, topic.partitions, strict=True):
            if partition.info != info:
                partition.info = info
                partition.view = stream.view = None

    def partitions(self) -> list[StreamPartition]:
        """Partitions whose offsets are wanted."""
        found = [StreamPartition(name, index) for name in sorted(self._streams) for index in range(self._count(name))]
        return found[:PARTITIONS_MAX]

    def _count(self, name: str) -> int:
        return len(self._streams[name].partitions)

    def moved(self, ends: Mapping[StreamPartition, int]) -> dict[StreamPartition, int]:
        """Return those of these high watermarks that are new, so that their partitions may have jumped."""
        return {one: end for one, end in ends.items() if (known := self.bounds(one)) is None or known[1] != end}

    def jumped(self, jumps: Mapping[StreamPartition, tuple[OffsetJump, ...]]) -> None:
        """Record the offsets that partitions have skipped. Call it before `read` records an end after them."""
        for stream_partition, known in jumps.items():
            if (partition := self._find(stream_partition)) is not None:
                partition.jumps = known

    def is_rolled_back(self) -> bool:
        """Return whether a partition's last jump comes from a rollback, so that no restore has followed that."""
        partitions = (one for stream in self._streams.values() for one in stream.partitions)
        return any(one.jumps and one.jumps[-1].backup_ms is None for one in partitions)

    def read(
        self,
        ends: Mapping[StreamPartition, int],
        starts: Mapping[StreamPartition, int] | None,
        now_s: float,
        now_ms: int,
    ) -> None:
        """Record the high watermarks, and the log starts if they were requested. `now_s` is monotonic."""
        for stream_partition, end in ends.items():
            partition = self._find(stream_partition)
            if partition is None:
                continue
            start = partition.start if starts is None else starts.get(stream_partition, partition.start)
            if not partition.is_read or end != partition.end or start != partition.start or partition.rate.per_s:
                partition.view = self._streams[stream_partition.stream].view = None
            partition.is_read, partition.start, partition.end = True, start, end
            written = count_offsets(partition.jumps, 0, end)
            partition.rate.read(written, now_s)
            partition.watermarks.add(written, now_ms)
        for stream in self._streams.values():
            before = stream.history.values
            stream.history.add(sum(part.rate.per_s for part in stream.partitions), now_s)
            if stream.history.values is not before:
                stream.view = None
        self._views = None

    def measure(self, disks: Mapping[int, DiskUsage]) -> None:
        """Record the nodes' disk usage. A partition's size is that of its leader's replica, or else of its largest."""
        for name, stream in self._streams.items():
            for index, partition in enumerate(stream.partitions):
                stream_partition = StreamPartition(name, index)
                sizes = {
                    node: disk.sizes[stream_partition] for node, disk in disks.items() if stream_partition in disk.sizes
                }
                leader = partition.info.leader
                size = sizes.get(leader) if leader is not None else None
                if size is None:
                    size = max(sizes.values(), default=partition.size_bytes)
                if size != partition.size_bytes:
                    partition.size_bytes = size
                    partition.view = stream.view = None
        self._views = None

    # --- asking

    def _find(self, partition: StreamPartition) -> _Partition | None:
        stream = self._streams.get(partition.stream)
        if stream is None or not 0 <= partition.partition < len(stream.partitions):
            return None
        return stream.partitions[partition.partition]

    def bounds(self, stream_partition: StreamPartition) -> tuple[int, int] | None:
        """Log start and high watermark; None: not read yet."""
        partition = self._find(stream_partition)
        return None if partition is None or not partition.is_read else (partition.start, partition.end)

    def written_ms(self, stream_partition: StreamPartition, offset: int) -> int | None:
        """Estimate when the event at `offset` was written, if the monitor was running then."""
        partition = self._find(stream_partition)
        if partition is None:
            return None
        return partition.watermarks.written_ms(count_offsets(partition.jumps, 0, offset) if partition.jumps else offset)

    def span(self, stream_partition: StreamPartition) -> tuple[int, int, tuple[OffsetJump, ...]] | None:
        """As `bounds`, with the offsets that a restore has skipped."""
        partition = self._find(stream_partition)
        return None if partition is None or not partition.is_read else (partition.start, partition.end, partition.jumps)

    def events_between(self, stream_partition: StreamPartition, start: int, end: int) -> int:
        """Count the offsets from `start` up to `end` that were not skipped."""
        partition = self._find(stream_partition)
        return count_offsets(() if partition is None else partition.jumps, start, end)

    def last_events(self, stream_partition: StreamPartition, count: int) -> int:
        """Return the offset of the first of a partition's last `count` events, or its start if it has fewer."""
        start, end, jumps = self.span(stream_partition) or (0, 0, ())
        return max(start, offset_before(jumps, end, count))

    def beginnings(self, stream: str, *, latest: bool) -> dict[int, int]:
        """For each partition of a stream where it ends, or begins, as far as that is known."""
        found = self._streams.get(stream)
        partitions = [] if found is None else found.partitions
        return {i: part.end if latest else part.start for i, part in enumerate(partitions) if part.is_read}

    def has(self, stream: str) -> bool:
        """Whether there is such a stream."""
        return stream in self._streams

    def partition_count(self, stream: str) -> int:
        """How many partitions it has; 0: there is no such stream."""
        return self._count(stream) if stream in self._streams else 0

    def user_partitions(self) -> list[StreamPartition]:
        """Partitions of streams that hold devices' events."""
        return [
            StreamPartition(name, index)
            for name, stream in sorted(self._streams.items())
            if not stream.internal
            for index in range(len(stream.partitions))
        ]

    def views(self) -> tuple[StreamView, ...]:
        """Return the views, ordered by name. An unchanged stream keeps its previous object."""
        if self._views is None:
            for name, stream in self._streams.items():
                if stream.view is None:
                    stream.view = _stream_view(name, stream)
            self._views = tuple(stream.view for _, stream in sorted(self._streams.items()) if stream.view is not None)
        return self._views


def _stream_view(name: str, stream: _Stream) -> StreamView:
    for partition in stream.partitions:
        if partition.view is None:
            partition.view = _partition_view(name, partition)
    views = tuple([partition.view for partition in stream.partitions if partition.view is not None])
    sizes = [view.size_bytes for view in views if view.size_bytes is not None]
    return StreamView(
        name=name,
        partitions=views,
        internal=stream.internal,
        events=sum(count_offsets(one.jumps, one.start, one.end) for one in stream.partitions),
        size_bytes=sum(sizes) if sizes else None,
        rate_per_s=sum(view.rate_per_s for view in views),
        history=stream.history.values,
        health=_stream_health(views),
    )


def _partition_view(name: str, partition: _Partition) -> PartitionView:
    info = partition.info
    return PartitionView(
        stream=name,
        partition=info.partition,
        leader=info.leader,
        leader_epoch=info.leader_epoch,
        replicas=info.replicas,
        in_sync=info.in_sync,
        log_start=partition.start,
        high_watermark=partition.end,
        size_bytes=partition.size_bytes,
        rate_per_s=partition.rate.per_s,
    )


def _stream_health(partitions: Iterable[PartitionView]) -> Health:
    health = Health.OK
    for view in partitions:
        if view.leader is None:
            return Health.DOWN
        if len(view.in_sync) < len(view.replicas):
            health = Health.WARNING
    return health


# The cluster's nodes, from Metadata, from how fast they answer, and from their disks.


NODES_MAX: Final = 1_000


@dataclass(slots=True)
class _Node:
    address: str = ""
    usage: NodeUsage | None = None
    answer_ms: float | None = None
    reachable: bool | None = None
    disk: DiskUsage | None = None
    damage: tuple[Damage, ...] = ()
    disk_state: DiskState = DiskState.OK
    certificates: tuple[CertificateExpiry, ...] = ()


class NodeTracker:
    """Tracks the reachability, latency and disk of all nodes."""

    def __init__(self) -> None:
        self._nodes: dict[int, _Node] = {}
        self.controller: int | None = None

    def describe(self, cluster: ClusterInfo) -> None:
        """Apply a Metadata response.

        A node that is no longer listed has died, and stays known while it has replicas.
        """
        for node_id, address in cluster.nodes.items():
            self._node(node_id).address = str(address)
        missing = cluster.missing_nodes
        for node_id in missing:
            self._node(node_id).reachable = False
        for node_id in self._nodes.keys() - cluster.nodes.keys() - missing:
            del self._nodes[node_id]
        self.controller = cluster.controller

    def _node(self, node_id: int) -> _Node:
        node = self._nodes.get(node_id)
        if node is None:
            node = _Node()
            if len(self._nodes) < NODES_MAX:
                self._nodes[node_id] = node
        return node

    def reported(self, node_id: int, usage: NodeUsage | None) -> None:
        """Record how fast a node's disk fills."""
        self._node(node_id).usage = usage

    def probed(self, node_id: int, answer_ms: float | None) -> None:
        """Record how long a node took to answer. None means that it did not answer."""
        node = self._node(node_id)
        node.answer_ms, node.reachable = answer_ms, answer_ms is not None

    def certified(self, node_id: int, certificates: tuple[CertificateExpiry, ...]) -> None:
        """Record the certificates that a node uses."""
        self._node(node_id).certificates = certificates

    def measured(
        self, node_id: int, disk: DiskUsage, damage: Sequence[Damage] = (), state: DiskState = DiskState.OK
    ) -> None:
        """A node's disk, and what is damaged on it."""
        node = self._node(node_id)
        node.disk, node.damage, node.disk_state = disk, tuple(damage), state

    def views(self, streams: Iterable[StreamView]) -> tuple[NodeView, ...]:
        """Return the views, ordered by node id."""
        leads = dict.fromkeys(self._nodes, 0)
        replicas, behind = dict(leads), dict(leads)
        for stream in streams:
            for part in stream.partitions:
                if part.leader in leads:
                    leads[part.leader] += 1
                for replica in part.replicas:
                    if replica in replicas:
                        replicas[replica] += 1
                        behind[replica] += replica not in part.in_sync
        return tuple(
            self._view(node_id, node, leads, replicas, behind) for node_id, node in sorted(self._nodes.items())
        )

    def _view(
        self,
        node_id: int,
        node: _Node,
        leads: Mapping[int, int],
        replicas: Mapping[int, int],
        behind: Mapping[int, int],
    ) -> NodeView:
        disk = node.disk
        total, free = (None, None) if disk is None else (disk.total_bytes, disk.free_bytes)
        return NodeView(
            node_id=node_id,
            address=node.address,
            reachable=bool(node.reachable),
            is_controller=node_id == self.controller,
            leads=leads[node_id],
            replicas=replicas[node_id],
            behind=behind[node_id],
            usage=node.usage,
            disk_used_bytes=None if disk is None else sum(disk.sizes.values()),
            disk_free_bytes=free,
            disk_total_bytes=total,
            answer_ms=node.answer_ms,
            damage=node.damage,
            disk_state=node.disk_state,
            certificates=node.certificates,
            health=_node_health(node, behind[node_id], total, free),
        )


def _node_health(node: _Node, behind: int, total: int | None, free: int | None) -> Health:
    if node.reachable is None:
        return Health.UNKNOWN
    if not node.reachable or any(damage.is_loss for damage in node.damage):
        return Health.DOWN
    return Health.WARNING if behind or is_disk_nearly_full(free, total) or node.damage else Health.OK

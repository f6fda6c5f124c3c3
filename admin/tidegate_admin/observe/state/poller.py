"""Polls the cluster for metadata, offsets, groups and disks, and asks edges for status reports."""

import asyncio
import contextlib
import json
import time
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Final

from tidegate.damage import read_damage
from tidegate.errors import TidegateError
from tidegate.kafka_admin import EARLIEST, LATEST, ApiMissing, ClusterInfo, DiskUsage, KafkaAdmin, PartitionInfo
from tidegate.kafka_admin.access import list_acls
from tidegate.kafka_admin.jumps import read_jumps, read_jumps_below
from tidegate.kafka_admin.requests import METADATA_TOPIC, committed_request, read_committed
from tidegate.kafka_admin.user_streams import UserStreams
from tidegate.watches import write_watch
from tidegate.watermarks.partition_ends import RESTORES_PARTITION
from tidegate_admin.fleet.desired.store import ProgressReader, may_read
from tidegate_admin.observe.state.disks.backups import read_backups
from tidegate_admin.observe.state.disks.full import read_disk_state
from tidegate_admin.observe.state.login_causes import wide_logins
from tidegate_admin.observe.state.model import Difference, LinkState, Source
from tidegate_admin.observe.state.retention import read_expiry
from tidegate_admin.observe.state.sink_causes import sink_kind
from tidegate_admin.observe.state.tracker import FeedState, own_streams_missing
from tidegate_admin.observe.state.watches import WatchSchedule
from tidegate_admin.trust.readers.grants import find_exposures
from tidegate_runtime.desired.public import PUBLIC_SITES_STREAM
from tidegate_runtime.desired.records import PROGRESS_STREAM
from tidegate_runtime.disks.usage import USAGE_SETTING, NodeUsage, usage_in
from tidegate_runtime.kafka_client.groups import commits_in
from tidegate_values.event import StreamPartition
from tidegate_wire.kafka.acls import AclFilter
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.records.errors import BatchError
from tidegate_wire.records.header import BatchHeader
from tidegate_wire.uplink.certificate_expiry import NODE_SETTING, certificates_in
from tidegate_wire.uplink.status_report import Watch

CLUSTER_INTERVAL_S: Final = 1.0
GROUPS_INTERVAL_S: Final = 2.0
DISKS_INTERVAL_S: Final = 5.0
RETENTION_INTERVAL_S: Final = 10.0
LOGINS_INTERVAL_S: Final = 60.0

STARTS_EVERY: Final = 5
"""Log starts change only with retention, so they are fetched at every fifth poll of the high watermarks."""

EVENT_BYTES_MAX: Final = 1024
"""The Fetch size for a batch's header. The node sends the whole batch anyway."""


def wall_ms() -> int:
    """The monitor's clock."""
    return time.time_ns() // 1_000_000


class Poller:
    """Runs one polling loop for each kind of data. A failure in one loop does not stop the others."""

    def __init__(
        self, admin: KafkaAdmin, state: FeedState, changed: Callable[[], None], on_screen: Callable[[], Collection[str]]
    ) -> None:
        self._admin = admin
        self._state = state
        self._changed = changed
        self._rounds = 0
        self._has_quorum = True
        self._restores_read_at: tuple[PartitionInfo, ...] = ()
        self._retention_streams: set[str] = set()
        self._retention_due_s = 0.0
        self._on_screen = on_screen
        self._user_streams = UserStreams(admin)
        self._watches = WatchSchedule()
        self._progress = ProgressReader(admin)

    async def run(self) -> None:
        """Ask until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._every(CLUSTER_INTERVAL_S, self._cluster))
            tasks.create_task(self._every(CLUSTER_INTERVAL_S, self._probe, when_connected=True))
            tasks.create_task(self._every(GROUPS_INTERVAL_S, self.read_groups, when_connected=True))
            tasks.create_task(self._every(DISKS_INTERVAL_S, self._disks, when_connected=True))
            tasks.create_task(self._every(DISKS_INTERVAL_S, self._differences, when_connected=True))
            tasks.create_task(self._every(LOGINS_INTERVAL_S, self._logins, when_connected=True))
            tasks.create_task(self._every(CLUSTER_INTERVAL_S, self._ask_edges, when_connected=True))

    async def poll_once(self) -> None:
        """Ask for everything once, and ask the edges for nothing."""
        await self._cluster()
        await asyncio.gather(self._probe(), self.read_groups(), self._disks(), self._differences(), self._logins())

    async def _every(
        self, interval_s: float, ask: Callable[[], Awaitable[None]], *, when_connected: bool = False
    ) -> None:
        loop = asyncio.get_running_loop()
        while True:
            began = loop.time()
            if when_connected and self._state.link.state is not LinkState.CONNECTED:
                await asyncio.sleep(CLUSTER_INTERVAL_S / 4)
                continue
            await ask()
            self._changed()
            await asyncio.sleep(max(0.0, began + interval_s - loop.time()))

    # --- cluster and streams

    async def _cluster(self) -> None:
        state = self._state
        try:
            cluster = await self._admin.describe_cluster()
        except TidegateError as error:
            state.disconnected(str(error), wall_ms())
            for source in (Source.CLUSTER, Source.STREAMS, Source.GROUPS, Source.DISKS):
                state.failed(source, str(error))
            return
        missing = await self._missing_streams(own_streams_missing(cluster.topics))
        now_ms = wall_ms()
        state.connected(cluster.cluster_id, missing, now_ms)
        state.streams.describe(cluster, now_ms)
        state.nodes.describe(cluster)
        state.fresh(Source.CLUSTER, now_ms)
        await asyncio.gather(self._offsets(), self._quorum(), self._restores(cluster))

    async def _restores(self, cluster: ClusterInfo) -> None:
        """Ask whether the core was restored. A restore changes the leader epoch."""
        topic = cluster.topics.get(RESTORES_PARTITION.stream)
        if topic is not None and topic.partitions != self._restores_read_at:
            jumps = await read_jumps(self._admin, [RESTORES_PARTITION])
            if RESTORES_PARTITION in jumps:
                self._restores_read_at = topic.partitions
                self._state.edges.restored(jumps[RESTORES_PARTITION])

    async def _differences(self) -> None:
        """Read which sites are not in their desired state. A stream without a leader is an alert of its own."""
        with contextlib.suppress(TidegateError):
            stream = PROGRESS_STREAM if await may_read(self._admin, PROGRESS_STREAM) else PUBLIC_SITES_STREAM
            if stream != self._progress.stream:
                self._progress = ProgressReader(self._admin, stream)
            self._state.differences = tuple(
                Difference(site, subject, track.state, track.reason, track.target)
                for site, progress in sorted((await self._progress.read_on()).items())
                for subject, track in progress.differences()
            )

    async def _logins(self) -> None:
        """Find the logins that see too much. Many clusters have no ACLs, or don't show them to this login."""
        with contextlib.suppress(TidegateError):
            acls = await list_acls(self._admin, AclFilter())
            self._state.wide_logins = tuple(wide_logins(acls, await find_exposures(self._admin, acls)))

    async def _missing_streams(self, unseen: tuple[str, ...]) -> tuple[str, ...]:
        """Return which of the gateway's unlisted streams really do not exist. ACLs may hide some."""
        hidden: frozenset[str] = frozenset()
        if unseen:
            with contextlib.suppress(TidegateError):  # treat it as missing until the next round
                hidden = frozenset((await self._admin.allowed(unseen)).topics)
        self._state.hidden_streams = hidden
        return tuple(stream for stream in unseen if stream not in hidden)

    async def _offsets(self) -> None:
        state = self._state
        partitions = state.streams.partitions()
        with_starts = self._rounds % STARTS_EVERY == 0 or any(
            state.streams.bounds(partition) is None for partition in partitions
        )
        self._rounds += 1
        try:
            starts = await self._offsets_at(partitions, EARLIEST) if with_starts else None
            ends = await self._offsets_at(partitions, LATEST)
        except TidegateError as error:
            state.failed(Source.STREAMS, str(error))
            return
        moved = state.streams.moved(ends)
        jumps = await read_jumps_below(self._admin, moved)
        state.streams.jumped(jumps)
        ends = {
            one: end for one, end in ends.items() if one in jumps or one not in moved
        }  # the others can't be counted
        state.streams.read(ends, starts, time.monotonic(), wall_ms())
        state.fresh(Source.STREAMS, wall_ms())

    async def _offsets_at(self, partitions: list[StreamPartition], when: int) -> dict[StreamPartition, int]:
        found = await self._admin.list_offsets(partitions, when)
        return {partition: answer.offset for partition, answer in found.items() if answer.error_code is ErrorCode.none}

    async def _quorum(self) -> None:
        """Ask who leads the metadata. A cluster that does not answer this has already named its controller."""
        if not self._has_quorum:
            return
        try:
            quorum = await self._admin.describe_quorum()
        except ApiMissing:
            self._has_quorum = False
        except TidegateError:
            return  # there is no leader at the moment, which Metadata shows too
        else:
            state, leader = self._state, quorum.leader
            if self._admin.cluster is not None and leader in self._admin.cluster.nodes:
                state.nodes.controller = leader
            state.streams.elections.look([(METADATA_TOPIC, 0, quorum.leader_epoch, leader)], wall_ms())

    async def _probe(self) -> None:
        cluster = self._admin.cluster
        if cluster is not None:
            await asyncio.gather(*(self._probe_node(node) for node in cluster.nodes))

    async def _probe_node(self, node: int) -> None:
        try:
            answer_ms: float | None = await self._admin.probe(node)
        except TidegateError:
            answer_ms = None
        self._state.nodes.probed(node, answer_ms)

    # --- edges

    async def _ask_edges(self) -> None:
        """Ask the edges on the screen for frequent status reports."""
        refusal = self._state.link.cannot_ask
        if edges := self._watches.due(self._on_screen(), time.monotonic()):  # a watch without names means all edges
            try:
                refusal = await write_watch(self._admin, Watch(edges=edges), "monitor")
            except TidegateError as error:
                refusal = str(error)
            if not refusal:
                self._watches.asked(edges, time.monotonic())
        self._state.asked_edges(self._watches.watched, refusal, wall_ms())

    # --- groups

    async def read_groups(self) -> None:
        """Fetch the groups, their members and their offsets."""
        state = self._state
        try:
            coordinators = state.groups.take_list(await self._admin.list_groups())
            if coordinators:
                infos, offsets = await asyncio.gather(
                    self._admin.describe_groups(coordinators), self._committed(coordinators)
                )
                await self._offsets()  # an older end offset could lie before what a group has committed since
                state.groups.describe(infos)
                state.groups.commit(offsets, time.monotonic())
                await self._retention()
                await asyncio.gather(*(self._event_time(*requested) for requested in state.groups.events_wanted()))
                if any(map(sink_kind, state.groups.views(wall_ms()))) and await self._admin.is_built_in_core():
                    state.user_streams = frozenset(await self._user_streams.find())
        except TidegateError as error:
            state.failed(Source.GROUPS, str(error))
        else:
            state.fresh(Source.GROUPS, wall_ms())

    async def _committed(self, coordinators: Mapping[str, int]) -> dict[str, dict[StreamPartition, int]]:
        """Fetch the groups' offsets, and pass on their metadata, in which sinks report."""
        offsets: dict[str, dict[StreamPartition, int]] = {}

        async def read(group: str) -> None:
            try:
                response = await self._admin.call_node(coordinators[group], committed_request(group))
                offsets[group] = read_committed(response, group)
            except TidegateError:
                self._state.groups.annotated(group, None)
            else:
                self._state.groups.take_commits(group, commits_in(response))

        await asyncio.gather(*map(read, coordinators))
        return offsets

    async def _retention(self) -> None:
        streams, now_s = self._state.groups.lagging_streams(), time.monotonic()
        if now_s >= self._retention_due_s:
            self._retention_streams, self._retention_due_s = set(), now_s + RETENTION_INTERVAL_S
        if not streams <= self._retention_streams:
            self._retention_streams |= streams
            self._state.groups.expiring(await read_expiry(self._admin, self._retention_streams, wall_ms()))

    async def _event_time(self, partition: StreamPartition, offset: int) -> None:
        """Fetch the time in the header of the event's batch.

        It is that of the batch's first event, which is close enough.
        """
        try:
            batch = await self._admin.fetch_batches(partition, offset, EVENT_BYTES_MAX)
            header = BatchHeader.parse(batch)
        except TidegateError, BatchError:
            return  # the next round tries again
        if header.base_timestamp_ms >= 0:
            self._state.groups.event_written(partition, offset, header.base_timestamp_ms)

    # --- disks

    async def _usage(self, node: int) -> None:
        with contextlib.suppress(TidegateError, ValueError):
            settings = await self._admin.describe_settings(node, USAGE_SETTING)
            self._state.nodes.reported(node, usage_in(NodeUsage, json.loads(settings.get(USAGE_SETTING, "null"))))

    async def _disks(self) -> None:
        state, cluster = self._state, self._admin.cluster
        if cluster is None:
            return
        nodes = list(cluster.nodes)
        answers = await asyncio.gather(*(self._admin.describe_disk(node) for node in nodes), return_exceptions=True)
        disks: dict[int, DiskUsage] = {}
        failure = ""
        for node, answer in zip(nodes, answers, strict=True):
            if isinstance(answer, DiskUsage):
                disks[node] = answer
                damage = await read_damage(self._admin, [node])
                state.nodes.measured(node, answer, damage, await read_disk_state(self._admin, node))
                await self._certificates(node)
            elif isinstance(answer, TidegateError):
                failure = str(answer)
            else:
                raise answer
        state.streams.measure(disks)
        await asyncio.gather(*map(self._usage, disks))
        state.backups = read_backups()
        if disks:
            state.fresh(Source.DISKS, wall_ms())
        else:
            state.failed(Source.DISKS, failure)

    async def _certificates(self, node: int) -> None:
        """Ask a node for its certificates. Apache Kafka and nodes of earlier versions report none."""
        with contextlib.suppress(TidegateError, ValueError):
            settings = await self._admin.describe_settings(node, NODE_SETTING)
            self._state.nodes.certified(node, certificates_in(json.loads(settings.get(NODE_SETTING, "[]"))))

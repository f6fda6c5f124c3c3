"""Asks the cluster what it has to be asked for: each subject at its own pace, into the `World`."""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import Awaitable, Callable
from typing import Final

from tidegate.damage import read_damage
from tidegate.errors import TidegateError
from tidegate.kafka_admin import EARLIEST, LATEST, ApiMissing, DiskUsage, KafkaAdmin, Place
from tidegate.kafka_admin.requests import METADATA_TOPIC
from tidegate.watches import write_watch
from tidegate_tui.feed.world import World, own_streams_missing
from tidegate_tui.model import LinkState, Source
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.records.errors import BatchError
from tidegate_wire.records.header import BatchHeader
from tidegate_wire.uplink.status_report import WATCH_MS, WATCH_RENEWAL_MS, Watch

CLUSTER_INTERVAL_S: Final = 1.0
GROUPS_INTERVAL_S: Final = 2.0
DISKS_INTERVAL_S: Final = 5.0

STARTS_EVERY: Final = 5
"""Log starts move with retention, so every fifth look at the high watermarks is enough."""

EVENT_BYTES_MAX: Final = 1024
"""For the header of a batch; its node sends the whole batch all the same."""


def wall_ms() -> int:
    """The monitor's clock."""
    return time.time_ns() // 1_000_000


class Poller:
    """A loop for each subject; each goes on whatever becomes of the others."""

    def __init__(self, admin: KafkaAdmin, world: World, changed: Callable[[], None]) -> None:
        self._admin = admin
        self._world = world
        self._changed = changed
        self._rounds = 0
        self._has_quorum = True
        self._asked_s = -math.inf

    async def run(self) -> None:
        """Ask until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._every(CLUSTER_INTERVAL_S, self._cluster))
            tasks.create_task(self._every(CLUSTER_INTERVAL_S, self._probe, when_connected=True))
            tasks.create_task(self._every(GROUPS_INTERVAL_S, self.read_groups, when_connected=True))
            tasks.create_task(self._every(DISKS_INTERVAL_S, self._disks, when_connected=True))
            tasks.create_task(self._every(CLUSTER_INTERVAL_S, self._ask_edges, when_connected=True))

    async def _every(
        self, interval_s: float, ask: Callable[[], Awaitable[None]], *, when_connected: bool = False
    ) -> None:
        loop = asyncio.get_running_loop()
        while True:
            began = loop.time()
            if when_connected and self._world.link.state is not LinkState.CONNECTED:
                await asyncio.sleep(CLUSTER_INTERVAL_S / 4)
                continue
            await ask()
            self._changed()
            await asyncio.sleep(max(0.0, began + interval_s - loop.time()))

    # --- cluster and streams

    async def _cluster(self) -> None:
        world = self._world
        try:
            cluster = await self._admin.describe_cluster()
        except TidegateError as error:
            world.disconnected(str(error), wall_ms())
            for source in (Source.CLUSTER, Source.STREAMS, Source.GROUPS, Source.DISKS):
                world.failed(source, str(error))
            return
        missing = await self._missing_streams(own_streams_missing(cluster.topics))
        now_ms = wall_ms()
        world.connected(cluster.cluster_id, missing, now_ms)
        world.streams.describe(cluster, now_ms)
        world.nodes.describe(cluster)
        world.fresh(Source.CLUSTER, now_ms)
        await asyncio.gather(self._offsets(), self._quorum())

    async def _missing_streams(self, unseen: tuple[str, ...]) -> tuple[str, ...]:
        """Those that are not there, of the gateway's streams that the cluster does not show us; some it may hide."""
        hidden: frozenset[str] = frozenset()
        if unseen:
            with contextlib.suppress(TidegateError):  # as good as none, until the next round
                hidden = frozenset((await self._admin.allowed(unseen)).topics)
        self._world.hidden_streams = hidden
        return tuple(stream for stream in unseen if stream not in hidden)

    async def _offsets(self) -> None:
        world = self._world
        places = world.streams.places()
        with_starts = self._rounds % STARTS_EVERY == 0 or any(world.streams.bounds(place) is None for place in places)
        self._rounds += 1
        try:
            starts = await self._offsets_at(places, EARLIEST) if with_starts else None
            ends = await self._offsets_at(places, LATEST)
        except TidegateError as error:
            world.failed(Source.STREAMS, str(error))
            return
        world.streams.read(ends, starts, time.monotonic(), wall_ms())
        world.fresh(Source.STREAMS, wall_ms())

    async def _offsets_at(self, places: list[Place], when: int) -> dict[Place, int]:
        found = await self._admin.list_offsets(places, when)
        return {place: answer.offset for place, answer in found.items() if answer.error_code is ErrorCode.none}

    async def _quorum(self) -> None:
        """Who leads the metadata; a cluster that does not say has named its controller already."""
        if not self._has_quorum:
            return
        try:
            quorum = await self._admin.describe_quorum()
        except ApiMissing:
            self._has_quorum = False
        except TidegateError:
            return  # nobody leads just now; Metadata says so too
        else:
            world, leader = self._world, quorum.leader
            if self._admin.cluster is not None and leader in self._admin.cluster.nodes:
                world.nodes.controller = leader
            world.streams.elections.look([(METADATA_TOPIC, 0, quorum.leader_epoch, leader)], wall_ms())

    async def _probe(self) -> None:
        cluster = self._admin.cluster
        if cluster is not None:
            await asyncio.gather(*(self._probe_node(node) for node in cluster.nodes))

    async def _probe_node(self, node: int) -> None:
        try:
            answer_ms: float | None = await self._admin.probe(node)
        except TidegateError:
            answer_ms = None
        self._world.nodes.probed(node, answer_ms)

    # --- edges

    async def _ask_edges(self) -> None:
        """Tell edges, through their bridges, that somebody looks; they fall quiet again when that is not renewed."""
        age_ms = 1000 * (time.monotonic() - self._asked_s)
        if age_ms > WATCH_MS:
            self._world.edges.asked_since_ms = None
        if age_ms < WATCH_RENEWAL_MS:
            return
        try:
            refusal = await write_watch(self._admin, Watch(), "monitor")
        except TidegateError as error:
            refusal = str(error)
        if not refusal:
            self._asked_s = time.monotonic()
        self._world.asked_edges(refusal, wall_ms())

    # --- groups

    async def read_groups(self) -> None:
        """What groups there are, who is in them, and how far each is."""
        world = self._world
        try:
            coordinators = world.groups.take_list(await self._admin.list_groups())
            if coordinators:
                infos, offsets = await asyncio.gather(
                    self._admin.describe_groups(coordinators), self._admin.committed_offsets(coordinators)
                )
                world.groups.describe(infos)
                world.groups.commit(offsets, time.monotonic())
                await asyncio.gather(*(self._event_time(*wanted) for wanted in world.groups.events_wanted()))
        except TidegateError as error:
            world.failed(Source.GROUPS, str(error))
        else:
            world.fresh(Source.GROUPS, wall_ms())

    async def _event_time(self, place: Place, offset: int) -> None:
        """The time in the header of the batch that has the event: its first event's, which is near enough."""
        try:
            batch = await self._admin.fetch_batches(place, offset, EVENT_BYTES_MAX)
            header = BatchHeader.parse(batch)
        except (TidegateError, BatchError):
            return  # the next round tries again
        if header.base_timestamp_ms >= 0:
            self._world.groups.event_written(place, offset, header.base_timestamp_ms)

    # --- disks

    async def _disks(self) -> None:
        world, cluster = self._world, self._admin.cluster
        if cluster is None:
            return
        nodes = list(cluster.nodes)
        answers = await asyncio.gather(*(self._admin.describe_disk(node) for node in nodes), return_exceptions=True)
        disks: dict[int, DiskUsage] = {}
        failure = ""
        for node, answer in zip(nodes, answers, strict=True):
            if isinstance(answer, DiskUsage):
                disks[node] = answer
                world.nodes.measured(node, answer, await read_damage(self._admin, [node]))
            elif isinstance(answer, TidegateError):
                failure = str(answer)
            else:
                raise answer
        world.streams.measure(disks)
        if disks:
            world.fresh(Source.DISKS, wall_ms())
        else:
            world.failed(Source.DISKS, failure)

"""`KafkaFeed`: the monitor's eyes, through the Kafka protocol alone."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Final

from tidegate import Event, Gateway
from tidegate.errors import ConfigError, TidegateError
from tidegate.kafka_admin import EARLIEST, LATEST, KafkaAdmin, Place, move_leader, reset_offsets
from tidegate_runtime.address import AddressError
from tidegate_runtime.kafka_client.login import Login
from tidegate_tui.feed.auditor import Auditor, AuditScope
from tidegate_tui.feed.commands import OPEN_MAX, is_of_commands
from tidegate_tui.feed.integrity import Audited
from tidegate_tui.feed.poller import Poller, wall_ms
from tidegate_tui.feed.readers import LOOK_S, OwnStreamReader, tail
from tidegate_tui.feed.tracing import journey_or_reason, trace_of
from tidegate_tui.feed.world import World
from tidegate_tui.model import LinkState, Picture, Source, TailFrom, Trace
from tidegate_tui.units import count
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.uplink.commands import COMMANDS_STREAM, OUTCOMES_STREAM
from tidegate_wire.uplink.event import BATCHES_STREAM, BRIDGES_STREAM, EDGES_STREAM, LOSS_STREAM

PICTURE_INTERVAL_S: Final = 0.25
"""At most four pictures a second: what changes faster can't be read."""

PICTURE_INTERVAL_MAX_S: Final = 1.0
"""Ages and staleness go on without news."""

_SOURCES: Final = {EDGES_STREAM: Source.EDGES, BRIDGES_STREAM: Source.BRIDGES, LOSS_STREAM: Source.LOSSES}


class KafkaFeed:
    """Implements `tidegate_tui.model.Feed` for any Kafka cluster; all methods belong to one event loop.

    Args:
        core: Addresses of the core, `HOST:PORT[,HOST:PORT...]`.
        audit_from: Where the audit of integrity begins.
        login: How the monitor gets in.

    Raises:
        ConfigError: `core` is no list of addresses.
    """

    def __init__(self, core: str, *, audit_from: TailFrom = TailFrom.LATEST, login: Login | None = None) -> None:
        try:
            self._admin = KafkaAdmin(core, login=login)
        except AddressError as error:
            raise ConfigError(f"core: {error}") from error
        self._core = core
        self._login = login
        self._world = World(core, wall_ms())
        self._picture = self._world.picture(wall_ms(), time.monotonic())
        self._subscribers: list[Callable[[Picture], None]] = []
        self._changed = asyncio.Event()
        self._commands_wanted = asyncio.Event()
        self._poller = Poller(self._admin, self._world, self._polled)
        self._auditor = Auditor(core, self._audited, login=login)
        self._scope = AuditScope(self._world.streams, audit_from)
        self._readers = [
            OwnStreamReader(stream, source, self._world, self._take_record, login)
            for stream, source in _SOURCES.items()
        ]

    # --- pictures

    @property
    def picture(self) -> Picture:
        """The newest picture."""
        return self._picture

    def subscribe(self, changed: Callable[[Picture], None]) -> Callable[[], None]:
        """Have each new picture given to `changed`; the result ends that."""
        self._subscribers.append(changed)

        def end() -> None:
            with contextlib.suppress(ValueError):
                self._subscribers.remove(changed)

        return end

    async def run(self) -> None:
        """Read the cluster until cancelled; errors are states of the picture, never raised."""
        async with self._admin, asyncio.TaskGroup() as tasks:
            tasks.create_task(self._poller.run())
            tasks.create_task(self._auditor.run())
            for reader in self._readers:
                tasks.create_task(reader.run())
            tasks.create_task(self._publish())
            await self._commands_wanted.wait()
            await self._read_commands(tasks)

    async def _read_commands(self, tasks: asyncio.TaskGroup) -> None:
        """Each channel is a stream, and may be made at any time."""
        world = self._world
        readers: dict[str, OwnStreamReader] = {}
        while True:
            streams = {view.name for view in self._picture.streams if is_of_commands(view.name)}
            for stream in streams - readers.keys():
                readers[stream] = OwnStreamReader(stream, Source.COMMANDS, world, self._take_command, self._login)
                tasks.create_task(readers[stream].run())
            if unseen := {COMMANDS_STREAM, OUTCOMES_STREAM} - streams:
                world.failed(Source.COMMANDS, f"there is no stream {min(unseen)}, or no ACL allows Read on it")
            elif world.commands.has_overflowed:
                world.failed(Source.COMMANDS, f"more than {count(OPEN_MAX)} were on their way: some are left out")
            elif world.link.state is LinkState.CONNECTED and all(readers[stream].is_at_end for stream in streams):
                world.fresh(Source.COMMANDS, wall_ms())
            await asyncio.sleep(LOOK_S)

    async def _publish(self) -> None:
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(PICTURE_INTERVAL_MAX_S):
                    await self._changed.wait()
            self._changed.clear()
            self._picture = self._world.picture(wall_ms(), time.monotonic())
            for subscriber in tuple(self._subscribers):
                subscriber(self._picture)
            await asyncio.sleep(PICTURE_INTERVAL_S)

    # --- what comes in

    def _polled(self) -> None:
        """The cluster was asked something: what it said says what else is to be read, and how fresh that is."""
        for stream in self._scope.gone(time.monotonic()):
            self._auditor.forget(stream)
        self._auditor.follow(self._scope.added())
        if self._world.link.state is LinkState.CONNECTED:
            for reader in self._readers:
                self._judge_freshness(reader)
        self._changed.set()

    def _judge_freshness(self, reader: OwnStreamReader) -> None:
        """A stream that says nothing is as fresh as the look that saw its end where reading stands."""
        if not self._world.streams.has(reader.stream):
            is_hidden = reader.stream in self._world.hidden_streams
            reason = "an ACL has to allow Read on topic" if is_hidden else "this cluster has no stream"
            self._world.failed(_SOURCES[reader.stream], f"{reason} {reader.stream}")
            return
        bounds = self._world.streams.bounds(Place(reader.stream, 0))
        position = reader.position(0)
        if bounds is not None and position is not None and (position >= bounds[1] or bounds[0] == bounds[1]):
            self._world.fresh(_SOURCES[reader.stream], wall_ms())

    def _audited(self, findings: tuple[Audited, ...]) -> None:
        self._world.audited = findings
        if self._world.link.state is LinkState.CONNECTED:
            self._world.fresh(Source.AUDIT, wall_ms())
        self._changed.set()

    def _take_record(self, event: Event, is_new: bool) -> None:
        """A record of one of the gateway's own streams."""
        world, stream = self._world, event.stream
        loss = world.take_report(
            stream, event.device, event.payload, event.event_time_ms, wall_ms() if is_new else None
        )
        if loss is not None:
            self._auditor.lost(loss.edge, loss.stream, loss.first_sequence, loss.last_sequence)
        elif stream == EDGES_STREAM:
            for view in world.edges.reported_streams(event.device):
                self._auditor.reported(event.device, view.stream, view.stored, view.backlog_events)
        world.fresh(_SOURCES[stream], wall_ms())
        self._changed.set()

    def _take_command(self, event: Event, _is_new: bool) -> None:
        self._world.commands.take(event.stream, event.offset, event.event_time_ms, event.device, event.payload)
        self._changed.set()

    # --- on demand

    def follow_commands(self) -> None:
        """Have commands in the pictures from now on."""
        self._commands_wanted.set()

    async def send_command(self, edge: str, device: str, payload: str, expires_s: float) -> str:
        """Give a command to the core.

        Raises:
            TidegateError: it was refused, with the reason.
        """
        async with Gateway(core=self._core, login=self._login) as gateway:
            sent = await gateway.send(edge, device, payload, expires_s=expires_s)
        return f"the core has command {sent.id}; screen 9 shows how it ends"

    def tail(self, stream: str, start: TailFrom) -> AsyncIterator[Sequence[Event]]:
        """Events of a stream as they come.

        Raises:
            UnknownStreamError: (while iterating) the core does not have the stream.
        """
        return tail(self._core, stream, start, self._world.streams, login=self._login)

    async def trace(self, event: Event) -> Trace:
        """What is known of an event's way, read anew."""
        place = Place(event.stream, event.partition)
        journey, why_none = await journey_or_reason(
            self._core, event, has_batches=self._world.streams.has(BATCHES_STREAM), login=self._login
        )
        high_watermark: int | None = None
        with contextlib.suppress(TidegateError):
            found = (await self._admin.list_offsets([place], LATEST)).get(place)
            if found is not None and found.error_code is ErrorCode.none:
                high_watermark = found.offset
        await self._poller.read_groups()
        return trace_of(event, journey, why_none, high_watermark, self._world.groups.views(wall_ms()))

    async def reset_offsets(self, group: str, stream: str, to: TailFrom) -> str:
        """Move an empty group to the start or the end of a stream.

        Raises:
            TidegateError: it was refused, with the reason.
        """
        offsets = await reset_offsets(self._admin, group, stream, EARLIEST if to is TailFrom.EARLIEST else LATEST)
        side = "start" if to is TailFrom.EARLIEST else "end"
        partitions = "1 partition" if len(offsets) == 1 else f"{count(len(offsets))} partitions"
        return f"group {group} reads {stream} from its {side} on ({partitions})"

    async def move_leader(self, stream: str, partition: int, node_id: int) -> str:
        """Have another node lead a partition.

        Raises:
            TidegateError: it was refused, with the reason.
        """
        before = await move_leader(self._admin, Place(stream, partition), node_id)
        if before == node_id:
            return f"node {node_id} leads {stream}[{partition}] already"
        led = "nobody" if before is None else f"node {before}"
        return f"node {node_id} leads {stream}[{partition}] now; before, {led} did"

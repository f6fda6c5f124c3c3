"""Implements the monitor's `Feed` with nothing but the Kafka protocol."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from tidegate import Event, Gateway
from tidegate.alarms import OPEN_ALARMS_STREAM
from tidegate.errors import ConfigError, TidegateError
from tidegate.kafka_admin import EARLIEST, LATEST, KafkaAdmin, move_leader, reset_offsets
from tidegate.watermarks.partition_ends import report_offset
from tidegate_admin.fleet.desired.store import may_read
from tidegate_admin.observe.state.auditor import Auditor, AuditScope
from tidegate_admin.observe.state.ca_folder import CaFolderReader
from tidegate_admin.observe.state.commands import OPEN_MAX, is_of_commands
from tidegate_admin.observe.state.feed import TailFrom, Trace
from tidegate_admin.observe.state.integrity import AuditResult
from tidegate_admin.observe.state.model import LinkState, Snapshot, Source, worst_edges
from tidegate_admin.observe.state.poller import Poller, wall_ms
from tidegate_admin.observe.state.readers import LOOK_S, InternalStreamReader, recent, tail
from tidegate_admin.observe.state.tracing import batch_trace_or_reason, trace_of
from tidegate_admin.observe.state.tracker import FeedState
from tidegate_admin.units import count
from tidegate_runtime.address import AddressError
from tidegate_runtime.desired.public import PUBLIC_COMMANDS_STREAM, Copied
from tidegate_runtime.kafka_client.login import Login
from tidegate_values.event import StreamPartition
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.uplink.commands import COMMANDS_STREAM, OUTCOMES_STREAM
from tidegate_wire.uplink.event import BATCHES_STREAM, BRIDGES_STREAM, EDGES_STREAM, LOSS_STREAM

SNAPSHOT_INTERVAL_S: Final = 0.25
"""At most four snapshots a second: what changes faster can't be read."""

SNAPSHOT_INTERVAL_MAX_S: Final = 1.0
"""The longest time between snapshots, because ages and staleness change even without new data."""

SNAPSHOT_CPU_SHARE: Final = 0.1
"""With thousands of edges, snapshots come less often, so that making and drawing them leaves time for the keyboard."""

CA_FOLDER_INTERVAL_S: Final = 3.0

_SOURCES: Final = {EDGES_STREAM: Source.EDGES, BRIDGES_STREAM: Source.BRIDGES, LOSS_STREAM: Source.LOSSES}


class KafkaFeed:
    """Implements `tidegate_admin.observe.state.feed.Feed` for any Kafka cluster; all methods belong to one event loop.

    Args:
        core: Addresses of the core, `HOST:PORT[,HOST:PORT...]`.
        audit_from: Where the audit of integrity begins.
        login: The credentials for the core.
        ca_dir: The CA's folder, with whose device accounts the sites' are compared.

    Raises:
        ConfigError: `core` is not a list of addresses.
    """

    def __init__(
        self,
        core: str,
        *,
        audit_from: TailFrom = TailFrom.LATEST,
        login: Login | None = None,
        ca_dir: Path | None = None,
    ) -> None:
        try:
            self._admin = KafkaAdmin(core, login=login)
        except AddressError as error:
            raise ConfigError(f"core: {error}") from error
        self._core = core
        self._login = login
        self._ca_dir = ca_dir
        self._state = FeedState(core, wall_ms())
        self._snapshot = self._state.snapshot(wall_ms(), time.monotonic())
        self._subscribers: list[Callable[[Snapshot], None]] = []
        self._changed = asyncio.Event()
        self._commands_wanted = asyncio.Event()
        self._on_screen: Collection[str] | None = None
        self._poller = Poller(self._admin, self._state, self._polled, self._wanted_edges)
        self._auditor = Auditor(core, self._audited, login=login)
        self._scope = AuditScope(self._state.streams, audit_from)
        self._readers = [
            InternalStreamReader(stream, source, self._state, self._take_record, login)
            for stream, source in _SOURCES.items()
        ]

    # --- snapshots

    @property
    def snapshot(self) -> Snapshot:
        """The newest snapshot."""
        return self._snapshot

    def subscribe(self, changed: Callable[[Snapshot], None]) -> Callable[[], None]:
        """Call `changed` with each new snapshot. Return a function that unsubscribes."""
        self._subscribers.append(changed)

        def end() -> None:
            with contextlib.suppress(ValueError):
                self._subscribers.remove(changed)

        return end

    async def run(self) -> None:
        """Read the cluster until cancelled; errors are states of the snapshot, never raised."""
        async with self._admin, asyncio.TaskGroup() as tasks:
            tasks.create_task(self._poller.run())
            tasks.create_task(self._auditor.run())
            for reader in self._readers:
                tasks.create_task(reader.run())
            if self._ca_dir is not None:
                tasks.create_task(self._read_ca_folder(CaFolderReader(self._ca_dir)))
            tasks.create_task(self._read_alarms(tasks))
            tasks.create_task(self._publish())
            await self._commands_wanted.wait()
            await self._read_commands(tasks)

    async def _read_ca_folder(self, reader: CaFolderReader) -> None:
        while True:
            self._state.ca_folder = await asyncio.to_thread(reader.read)
            await asyncio.sleep(CA_FOLDER_INTERVAL_S)

    async def _read_alarms(self, tasks: asyncio.TaskGroup) -> None:
        """Follow the open alarms while their stream exists. A failure is no alert, because the service is optional."""
        state = self._state
        while True:
            if state.streams.has(OPEN_ALARMS_STREAM):
                reader = InternalStreamReader(OPEN_ALARMS_STREAM, Source.ALARMS, state, self._take_alarm, self._login)
                reading = tasks.create_task(reader.run())
                while state.streams.has(OPEN_ALARMS_STREAM):
                    reader.note_skipped()
                    if state.link.state is LinkState.CONNECTED and reader.is_at_end:
                        state.alarms.has_caught_up = True
                        state.fresh(Source.ALARMS, wall_ms())
                    await asyncio.sleep(LOOK_S)
                reading.cancel()
                state.forget_alarms()
            await asyncio.sleep(LOOK_S)

    async def _read_commands(self, tasks: asyncio.TaskGroup) -> None:
        """Read the command streams. Each channel is a stream, and may be created at any time.

        They hold secrets, so a login with the role `monitor` reads the bridges' copy instead.
        """
        state, uses_copy = self._state, None
        while uses_copy is None:
            try:
                uses_copy = not await may_read(self._admin, COMMANDS_STREAM, OUTCOMES_STREAM)
            except TidegateError:
                await asyncio.sleep(LOOK_S)
        readers: dict[str, InternalStreamReader] = {}
        while True:
            names = {view.name for view in self._snapshot.streams}
            originals = set(filter(is_of_commands, names))
            streams = names & {PUBLIC_COMMANDS_STREAM} if uses_copy else originals
            for stream in streams - readers.keys():
                readers[stream] = InternalStreamReader(stream, Source.COMMANDS, state, self._take_command, self._login)
                tasks.create_task(readers[stream].run())
            for reader in readers.values():
                reader.note_skipped()
            if unseen := {COMMANDS_STREAM, OUTCOMES_STREAM} - originals:
                state.failed(Source.COMMANDS, f"there is no stream {min(unseen)}, or no ACL allows Read on it")
            elif not streams and any(state.streams.beginnings(OUTCOMES_STREAM, latest=True).values()):
                state.failed(Source.COMMANDS, f"no bridge has copied the commands to {PUBLIC_COMMANDS_STREAM}")
            elif state.commands.has_overflowed:
                state.failed(
                    Source.COMMANDS, f"more than {count(OPEN_MAX)} commands are pending, so some are not shown"
                )
            elif state.link.state is LinkState.CONNECTED and all(readers[stream].is_at_end for stream in streams):
                state.fresh(Source.COMMANDS, wall_ms())
            await asyncio.sleep(LOOK_S)

    async def _publish(self) -> None:
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(SNAPSHOT_INTERVAL_MAX_S):
                    await self._changed.wait()
            self._changed.clear()
            began_s = time.thread_time()
            self._snapshot = self._state.snapshot(wall_ms(), time.monotonic())
            for subscriber in tuple(self._subscribers):
                subscriber(self._snapshot)
            await asyncio.sleep(max(SNAPSHOT_INTERVAL_S, (time.thread_time() - began_s) / SNAPSHOT_CPU_SHARE))

    # --- what comes in

    def _polled(self) -> None:
        """Handle the result of a poll, which decides what else must be read and how fresh it is."""
        for stream in self._scope.gone(time.monotonic()):
            self._auditor.forget(stream)
        self._auditor.follow(self._scope.added())
        if self._state.link.state is LinkState.CONNECTED:
            for reader in self._readers:
                self._judge_freshness(reader)
                reader.note_skipped()
        self._changed.set()

    def _judge_freshness(self, reader: InternalStreamReader) -> None:
        """Update the freshness. An idle stream is as fresh as the last poll that found its reader at the end."""
        if not self._state.streams.has(reader.stream):
            is_hidden = reader.stream in self._state.hidden_streams
            reason = "the monitor needs an ACL that allows Read on topic" if is_hidden else "this cluster has no stream"
            self._state.failed(_SOURCES[reader.stream], f"{reason} {reader.stream}")
            return
        bounds = self._state.streams.bounds(StreamPartition(reader.stream, 0))
        position = reader.position(0)
        if bounds is not None and position is not None and (position >= bounds[1] or bounds[0] == bounds[1]):
            self._state.fresh(_SOURCES[reader.stream], wall_ms())

    def _audited(self, findings: tuple[AuditResult, ...]) -> None:
        self._state.audited = findings
        if self._state.link.state is LinkState.CONNECTED:
            self._state.fresh(Source.AUDIT, wall_ms())
        self._changed.set()

    def _take_record(self, event: Event, is_new: bool) -> None:
        """A record of one of the gateway's own streams."""
        state, stream = self._state, event.stream
        loss = state.take_report(
            stream,
            event.device,
            event.payload,
            event.event_time_ms,
            wall_ms() if is_new else None,
            headers=event.headers,
            offset=report_offset(event),
        )
        if loss is not None:
            self._auditor.lost(loss.edge, loss.stream, loss.first_sequence, loss.last_sequence, loss.recovered)
        elif stream == EDGES_STREAM:
            resends = {one.stream: one for one in state.edges.reported_resends(event.device)}
            for view in state.edges.reported_streams(event.device):
                self._auditor.reported(
                    event.device, view.stream, view.stored, view.backlog_events, resends.get(view.stream)
                )
        state.fresh(_SOURCES[stream], wall_ms())
        self._changed.set()

    def _take_command(self, event: Event, _is_new: bool) -> None:
        if event.stream == PUBLIC_COMMANDS_STREAM:
            with contextlib.suppress(ValueError):
                original = Copied.decode(event.device)
                self._state.commands.take(original.stream, original.offset, original.time_ms, "", event.payload)
        else:
            self._state.commands.take(event.stream, event.offset, event.event_time_ms, event.device, event.payload)
        self._changed.set()

    def _take_alarm(self, event: Event, _is_new: bool) -> None:
        self._state.alarms.take(event.device, event.payload)
        self._changed.set()

    # --- on demand

    def follow_commands(self) -> None:
        """Include commands in the snapshots from now on."""
        self._commands_wanted.set()

    async def send_command(self, edge: str, device: str, payload: str, expires_s: float) -> str:
        """Give a command to the core.

        Raises:
            TidegateError: it was refused, with the reason.
        """
        async with Gateway(core=self._core, login=self._login) as gateway:
            sent = await gateway.send(edge, device, payload, expires_s=expires_s)
        return f"Command {sent.id} is queued. Follow it on the Commands screen (key 9)."

    def tail(self, stream: str, start: TailFrom) -> AsyncIterator[Sequence[Event]]:
        """Events of a stream as they come.

        Raises:
            UnknownStreamError: (while iterating) the core does not have the stream.
        """
        return tail(self._core, stream, start.value, self._state.streams, login=self._login)

    def history(self, stream: str, since_ms: int | None) -> AsyncIterator[Sequence[Event]]:
        """Yield a stream's events from a time on, or its most recent events, and then follow the stream.

        Raises:
            UnknownStreamError: (while iterating) The core does not have the stream.
        """
        if since_ms is None:
            return recent(self._core, stream, self._state.streams, login=self._login)
        since = datetime.fromtimestamp(since_ms / 1000, UTC)
        return tail(self._core, stream, since, self._state.streams, login=self._login)

    def watch_edges(self, edges: Collection[str]) -> None:
        """Ask for frequent status reports from these edges only."""
        self._on_screen = edges

    def _wanted_edges(self) -> Collection[str]:
        return [edge.name for edge in worst_edges(self._snapshot.edges)] if self._on_screen is None else self._on_screen

    async def trace(self, event: Event) -> Trace:
        """Read when an event passed each hop."""
        partition = StreamPartition(event.stream, event.partition)
        batch_trace, why_none = await batch_trace_or_reason(
            self._core, event, has_batches=self._state.streams.has(BATCHES_STREAM), login=self._login
        )
        high_watermark: int | None = None
        with contextlib.suppress(TidegateError):
            found = (await self._admin.list_offsets([partition], LATEST)).get(partition)
            if found is not None and found.error_code is ErrorCode.none:
                high_watermark = found.offset
        await self._poller.read_groups()
        return trace_of(event, batch_trace, why_none, high_watermark, self._state.groups.views(wall_ms()))

    async def reset_offsets(self, group: str, stream: str, to: TailFrom) -> str:
        """Move an empty group to the start or the end of a stream.

        Raises:
            TidegateError: it was refused, with the reason.
        """
        offsets = await reset_offsets(self._admin, group, stream, EARLIEST if to is TailFrom.EARLIEST else LATEST)
        side = "start" if to is TailFrom.EARLIEST else "end"
        partitions = "1 partition" if len(offsets) == 1 else f"{count(len(offsets))} partitions"
        return f"Group {group} was reset to the {side} of {stream} ({partitions})."

    async def move_leader(self, stream: str, partition: int, node_id: int) -> str:
        """Have another node lead a partition.

        Raises:
            TidegateError: it was refused, with the reason.
        """
        before = await move_leader(self._admin, StreamPartition(stream, partition), node_id)
        if before == node_id:
            return f"Node {node_id} already leads {stream}[{partition}]."
        led = "none" if before is None else f"node {before}"
        return f"Node {node_id} leads {stream}[{partition}] now. The previous leader was {led}."

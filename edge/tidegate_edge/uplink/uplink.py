"""The uplink's shell: it reads clock, log and broker for the window, and carries out what the window asks for."""

from __future__ import annotations

import asyncio
import random
import secrets
import socket
import time
from collections import deque
from collections.abc import Callable, Coroutine, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final, Protocol

import structlog

from tidegate_edge.errors import CutConflict
from tidegate_edge.event_log import (
    CutBatch,
    CutRows,
    EventLog,
    LogStats,
    Refusal,
    RefuseEvent,
    SettleCut,
)
from tidegate_edge.event_log import TakeProducer as RememberProducer
from tidegate_edge.uplink.broker_client import (
    GREETING_TIMEOUT_S,
    BrokerClient,
    BrokerUnreachable,
    NotUnderstood,
    in_words,
    speaks_tls,
)
from tidegate_edge.uplink.condition import NO_BRIDGE, STALLED, Condition
from tidegate_edge.uplink.encoder import BatchEncoder, EncodedCut, TooLarge
from tidegate_edge.uplink.link import MIN_MS
from tidegate_edge.uplink.outputs import (
    CutWanted,
    Notice,
    Output,
    Reconnect,
    SendBatch,
    SendHello,
    Settle,
    TakeProducer,
)
from tidegate_edge.uplink.reports import ReportSchedule
from tidegate_edge.uplink.resumption import Resumption
from tidegate_edge.uplink.window import SizeLimit, Window
from tidegate_wire.address import Address
from tidegate_wire.errors import ConfigError
from tidegate_wire.mqtt.errors import ReasonCode
from tidegate_wire.mqtt.packets import Connect, ProtocolVersion, Will
from tidegate_wire.tls import ClientTls, TlsIdentity
from tidegate_wire.uplink.messages import Ack, Batch, Feature, Hello, UplinkMessageError, Welcome
from tidegate_wire.uplink.presence import PRESENCE_BYTES_MAX, Presence
from tidegate_wire.uplink.topics import ROLL_CALL, TO_EDGE, UplinkKind, client_id, topic
from tidegate_wire.uplink.watch import Call

ROWS_PER_CUT_MAX: Final = 20_000
"""Rows read for one cut, whatever their size: smaller ones than 50 bytes would make batches of more."""

ROWS_PER_PARTITION_SHARE: Final = 4
"""A cut by device reads up to so many batches' worth of rows, since they go to several partitions."""

INBOX_MAX: Final = 1_024
"""Messages from the broker that wait to be handled; an ack beyond it is lost, and comes again when its batch does."""

RECONNECT_FIRST_S: Final = 0.5
STEADY_S: Final = 10.0
"""After a connection that a bridge answered on, but that did not last so long, the pause grows too."""
CLOSE_TIMEOUT_S: Final = 2.0
"""For the last presence and DISCONNECT at shutdown."""

PATIENCE_MAX: Final = 16
"""Each connection that is given up before it settled a batch lets the next one wait twice as long, up to this."""

WITHOUT_V5_S: Final = 3_600.0
"""A broker that meets MQTT 5 with silence is not asked again for so long: the wait would delay every reconnect."""

ROLL_CALL_SPREAD_MS: Final = 5_000.0
"""Edges answer a roll call within so long, not all at once."""

PACKET_OVERHEAD_BYTES: Final = 32
"""Of a PUBLISH around a record batch, beside the names of topic and stream."""
BROKER_LIMIT: Final = "the broker's maximum packet size (mosquitto: max_packet_size, message_size_limit)"

log = structlog.get_logger()


@dataclass(frozen=True, slots=True, kw_only=True)
class UplinkOptions:
    """How an uplink behaves."""

    edge: str
    address: Address
    by_device: Mapping[str, bool]
    """Stream name to whether it is partitioned by device; streams that only the log knows are not."""
    linger_ms: int
    keepalive_s: int
    reconnect_delay_max_s: float
    presence_interval_s: float | None
    software: str
    gather_ms: int = 0
    metered: bool = False
    tls: ClientTls | None = None
    """None: plain text."""
    username: str | None = None
    """To log in with at a broker."""
    password: str | None = field(default=None, repr=False)


class PresenceSource(Protocol):
    """Who knows what the edge says of itself."""

    async def online(self, session: str) -> Presence:
        """How it does now, but for what the uplink knows.

        Raises:
            EventLogFailed: the log can't be read.
        """

    def offline(self, session: str) -> Presence:
        """The last word of an edge that stops."""

    def will(self, session: str) -> Presence:
        """What the broker says for an edge that is gone without a word."""


class CommandTaker(Protocol):
    """Who speaks with bridges of commands."""

    def connected(self, send: Callable[[bytes, Callable[[], None]], None], bytes_max: int | None) -> None:
        """A bridge is there that takes polls; an older one would hang up. `send` calls back at the PUBACK."""

    def disconnected(self) -> None:
        """The connection is gone."""

    def received(self, payload: bytes) -> None:
        """A ring or a reply.

        Raises:
            UplinkMessageError: it is neither.
        """


class Uplink:
    """Carries the log's events, and what the edge says of itself, to a bridge until cancelled."""

    def __init__(
        self, event_log: EventLog, status: PresenceSource, options: UplinkOptions, commands: CommandTaker | None = None
    ) -> None:
        self._commands = commands
        self._log = event_log
        self._status = status
        self._options = options
        self.condition = Condition(options.address)
        event_log.clock = self.condition.clock_header
        self._resumption = Resumption(event_log, options.by_device)
        self._reports = ReportSchedule(options.presence_interval_s, metered=options.metered)
        self._report_now = asyncio.Event()
        self._instance = secrets.token_hex(8)
        self._topics = {kind: topic(options.edge, kind) for kind in UplinkKind}
        self._encoder = BatchEncoder(options.edge)
        producer = event_log.stats.producer
        self._window = Window(
            streams=[(name, options.by_device.get(name, False)) for name in event_log.stats.streams],
            in_flight=event_log.batches,
            last_producer_id=None if producer is None else producer.producer_id,
            cluster="" if producer is None else producer.cluster,
            linger_ms=options.linger_ms,
            gather_ms=options.gather_ms,
        )
        self._batches = {batch.number: batch for batch in event_log.batches}
        self._encoded: dict[int, bytes] = {}
        self._uncut: dict[str, int] = {}
        self._inbox: deque[Callable[[float], None]] = deque()
        self._lost_messages = 0
        self._wake = asyncio.Event()
        self._client: BrokerClient | None = None
        self._alarm: asyncio.TimerHandle | None = None
        self._connection_lost: str | None = None
        self._session = ""
        self._works: set[asyncio.Task[None]] = set()
        self._patience = 1
        self._without_v5_until_s = 0.0
        self._hello = ("", 0.0)
        """The last one that has no answer yet, and when it was sent."""
        self._may_hear_roll_call = True
        event_log.on_commit(self._committed)

    async def run(self) -> None:
        """Connect, and connect again, until cancelled; then say goodbye to the broker.

        Raises:
            EventLogFailed, EventLogDamaged: the log can't be read or written.
        """
        failures = unsteady = 0
        try:
            while True:
                try:
                    client = await self._open()
                except BrokerUnreachable as error:
                    self.condition.fails("uplink.unreachable", str(error) + self._misnamed(error))
                else:
                    since_s = time.monotonic()
                    if await self._serve(client):
                        failures = unsteady if time.monotonic() - since_s < STEADY_S else 0
                        unsteady = failures + 1
                delay_max_s = min(self._options.reconnect_delay_max_s, RECONNECT_FIRST_S * 2 ** min(failures, 16))
                failures += 1
                # Full jitter: a thousand edges that lost the same broker do not come back at the same time.
                await self._pause(random.uniform(0, delay_max_s))
        finally:
            await self._close()

    @property
    def is_up(self) -> bool:
        """Whether there is a connection, on which a bridge answers."""
        return not self.condition.trouble

    @property
    def hears_no_bridge(self) -> bool:
        """Whether there is a connection, on which none does."""
        return self.condition.trouble == NO_BRIDGE

    @property
    def batch_bytes_max(self) -> int | None:
        """The largest record batch that bridge and broker have said they take; None before the first welcome."""
        return None if self._window.limit is None else self._window.limit.size_bytes

    @property
    def in_flight(self) -> tuple[int, int]:
        """Batches that were cut and have no final answer yet, and their bytes."""
        return len(self._batches), sum(batch.size_bytes for batch in self._batches.values())

    @property
    def round_trip_ms(self) -> float | None:
        """From a batch's PUBACK to the core's acknowledgement, smoothed; None before the first."""
        return self._window.timeout.smoothed_ms

    # Connecting ------------------------------------------------------------------------------------------------------

    async def _open(self) -> BrokerClient:
        """MQTT 5 where it is understood: it names limits and reasons."""
        options = self._options
        self._session = secrets.token_hex(8)
        began_s = time.monotonic()
        if began_s >= self._without_v5_until_s:
            with suppress(NotUnderstood):
                return await self._connect(ProtocolVersion.V5)
        was_ignored = time.monotonic() - began_s >= GREETING_TIMEOUT_S
        try:
            client = await self._connect(ProtocolVersion.V311)
        except NotUnderstood as error:
            if options.tls is None and await speaks_tls(options.address):
                raise BrokerUnreachable(f"it speaks TLS: set uplink to mqtts://{options.address}") from error
            raise
        if was_ignored:
            self._without_v5_until_s = began_s + WITHOUT_V5_S
        return client

    def _misnamed(self, error: BrokerUnreachable) -> str:
        """A bridge lets an edge in only under the name in its certificate, and can't say so."""
        tls, edge = self._options.tls, self._options.edge
        with suppress(ConfigError):
            if isinstance(tls, TlsIdentity) and "not authorized" in str(error).lower() and tls.name() != edge:
                return f"; its certificate names {tls.name()}, and its id is {edge}"
        return ""

    async def _connect(self, version: ProtocolVersion) -> BrokerClient:
        options = self._options
        will = self._status.will(self._session).encode()
        connect = Connect(
            client_id=client_id(options.edge),
            version=version,
            keep_alive_s=options.keepalive_s,
            will=Will(topic=self._topics[UplinkKind.PRESENCE], payload=will, qos=1, retain=True),
            username=options.username,
            password=None if options.password is None else options.password.encode(),
        )
        client = BrokerClient(
            connect, on_message=self._received, on_lost=self._lost, on_look=self._looked, patience=self._patience
        )
        await client.open(options.address, [self._topics[kind] for kind in TO_EDGE], options.tls)
        return client

    async def _serve(self, client: BrokerClient) -> bool:
        """Carry out what the window asks for until the connection ends; whether a bridge answered on it."""
        log.info("uplink.connected", address=str(self._options.address), session=self._session)
        self._client = client
        self.condition.connects += 1
        self.condition.trouble = "connected, and waiting for a bridge's welcome"
        self._window.connected(_now_ms(), self._session, self._broker_limit(client))
        reporting = self._work(self._report(client))
        while self._connection_lost is None:
            await self._step()
        reporting.cancel()
        client.abort()
        self._client = None
        if self._commands is not None:
            self._commands.disconnected()
        self._take_inputs(_now_ms())  # answers that came with the end
        was_welcomed = self._window.is_welcomed
        self._window.disconnected(_now_ms(), may_be_size=client.may_have_refused_size)
        if client.liveness.is_dead and self._batches:
            self._patience = min(PATIENCE_MAX, 2 * self._patience)
        self.condition.trouble, self._connection_lost = self._connection_lost, None
        log.warning("uplink.disconnected", reason=self.condition.trouble)
        return was_welcomed

    def _broker_limit(self, client: BrokerClient) -> SizeLimit | None:
        packet_bytes = client.mqtt.granted.maximum_packet_size
        if packet_bytes is None:
            return None
        names = len(self._topics[UplinkKind.BATCH]) + max(map(len, self._log.stats.streams))
        return SizeLimit(packet_bytes - names - PACKET_OVERHEAD_BYTES, BROKER_LIMIT)

    async def _pause(self, delay_s: float) -> None:
        """Wait before the next attempt; the log's answers are still taken."""
        end_ms = _now_ms() + delay_s * 1000
        while _now_ms() < end_ms:
            await self._step(end_ms)

    async def _close(self) -> None:
        if self._alarm is not None:
            self._alarm.cancel()
        for work in self._works:
            work.cancel()
        await asyncio.gather(*self._works, return_exceptions=True)
        if self._client is not None:
            goodbye = self._status.offline(self._session).encode()
            self._client.publish(self._topics[UplinkKind.PRESENCE], goodbye, retain=True)
            await self._client.close(CLOSE_TIMEOUT_S)
            self._client = None

    # The driver ------------------------------------------------------------------------------------------------------

    async def _step(self, until_ms: float | None = None) -> None:
        """Give the window what came in, carry out what it asks for, and wait for more."""
        self._wake.clear()
        now_ms = _now_ms()
        self._take_inputs(now_ms)
        self._window.tick(now_ms)
        for output in self._window.take_outputs():
            await self._carry_out(output)
        deadline_ms = self._window.next_deadline_ms() if until_ms is None else until_ms
        if deadline_ms is not None:
            self._wake_by(deadline_ms)
        await self._wake.wait()

    def _wake_by(self, time_ms: float) -> None:
        """An alarm that is early costs one step; setting one for each step would cost more."""
        if self._alarm is None or time_ms < self._alarm.when() * 1000:
            if self._alarm is not None:
                self._alarm.cancel()
            self._alarm = asyncio.get_running_loop().call_at(time_ms / 1000, self._ring)

    def _ring(self) -> None:
        self._alarm = None
        self._wake.set()

    def _take_inputs(self, now_ms: float) -> None:
        for name, state in self._log.stats.streams.items():
            if self._uncut.get(name) != state.uncut:
                self._uncut[name] = state.uncut
                self._window.rows_available(now_ms, name, state.uncut)
        while self._inbox:
            self._inbox.popleft()(now_ms)

    async def _carry_out(self, output: Output) -> None:
        match output:
            case SendBatch():
                await self._send_batch(output)
            case SendHello():
                self._send_hello(output)
            case CutWanted():
                self._work(self._cut(output))
            case Settle():
                # Here, not in the task: the log has to get settlements in their order.
                refused = {
                    number: Refusal(reason=reason, record_batch=await self._record_batch(self._batches[number]))
                    for number, reason in output.refused.items()
                }
                self._work(self._settle(output, refused))
            case TakeProducer():
                self._work(self._take_producer(output))
            case Reconnect() if self._client is not None:
                self._lost(output.reason)
            case Notice():
                log.warning(output.event, **output.facts)

    def _work(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(coroutine)
        self._works.add(task)
        task.add_done_callback(self._worked)
        return task

    def _worked(self, task: asyncio.Task[None]) -> None:
        self._works.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._input(partial(_raise, error))

    def _input(self, function: Callable[[float], None]) -> None:
        """Have `function` called with the time in the next step."""
        self._inbox.append(function)
        self._wake.set()

    # What the window asks for ----------------------------------------------------------------------------------------

    def _send_hello(self, hello: SendHello) -> None:
        if self._client is None or self._resumption.is_busy:
            return
        message = Hello(
            edge=self._options.edge,
            session=hello.session,
            streams=tuple(self._log.stats.streams),
            wants_producer_id=hello.wants_producer_id,
            software=self._options.software,
            features=tuple(Feature),
            instance=self._instance,
            address=f"{socket.gethostname()} at {self._client.local_address}",
            logs=self._resumption.logs() if hello.wants_producer_id else {},
        )
        self._hello = (hello.session, _now_ms())
        self._client.publish(self._topics[UplinkKind.HELLO], message.encode(), partial(self._check, UplinkKind.HELLO))

    async def _send_batch(self, send: SendBatch) -> None:
        client, limit, batch = self._client, self._window.limit, self._batches.get(send.number)
        if client is None or limit is None or batch is None:
            return
        record_batch = await (self._encode_again(batch, 1) if send.is_probe else self._record_batch(batch))
        if len(record_batch) > limit.size_bytes:
            self._input(lambda now_ms: self._window.too_large(now_ms, send, limit.exceeded_by(len(record_batch))))
            return
        sent_ms = time.time_ns() // 1_000_000
        message = Batch(stream=batch.stream, partition=batch.partition, record_batch=record_batch, sent_ms=sent_ms)
        client.publish(self._topics[UplinkKind.BATCH], message.encode(), partial(self._confirmed, send))

    async def _record_batch(self, batch: CutBatch) -> bytes:
        if batch.number not in self._encoded:
            self._encoded[batch.number] = await self._encode_again(batch)
        return self._encoded[batch.number]

    async def _encode_again(self, batch: CutBatch, records_max: int | None = None) -> bytes:
        record_batch = await self._log.read(
            batch.stream,
            batch.first_sequence,
            batch.last_sequence,
            partial(self._encoder.again, batch, records_max=records_max),
            rows_max=batch.last_sequence - batch.first_sequence + 1,
            bytes_max=2**62,
        )
        assert record_batch is not None, batch
        return record_batch

    async def _cut(self, wanted: CutWanted) -> None:
        share = ROWS_PER_PARTITION_SHARE if wanted.by_device and wanted.partitions > 1 else 1
        async with self._log.cutting(wanted.stream):
            state = self._log.stats.streams[wanted.stream]
            encoded = await self._log.read(
                wanted.stream,
                state.first_uncut,
                2**62,
                partial(self._encoder.cut, wanted),
                rows_max=min(wanted.rows_max, ROWS_PER_CUT_MAX) * share,
                bytes_max=wanted.target_bytes * share,
            )
        try:
            if isinstance(encoded, EncodedCut):
                await self._write_cut(wanted, state.first_uncut, encoded)
                return
            if isinstance(encoded, TooLarge):
                await self._refuse_event(wanted, state.first_uncut, encoded)
        except CutConflict as conflict:
            log.info("uplink.cut_again", reason=str(conflict))
        self._input(lambda now_ms: self._window.cut_failed(now_ms, wanted.stream))

    async def _write_cut(self, wanted: CutWanted, read_from: Any, encoded: EncodedCut) -> None:
        batches = await self._log.change(
            CutRows(
                stream=wanted.stream,
                read_from=read_from,
                first_sequence=encoded.first_sequence,
                last_sequence=encoded.last_sequence,
                device_partitions=wanted.partitions if wanted.by_device else 0,
                producer_id=wanted.producer_id,
                producer_epoch=wanted.producer_epoch,
                batches=encoded.batches,
                target_bytes=wanted.target_bytes,
            )
        )
        for batch, made in zip(batches, encoded.batches, strict=True):
            self._batches[batch.number] = batch
            self._encoded[batch.number] = made.record_batch
        self._input(lambda now_ms: self._window.cut_made(now_ms, wanted.stream, batches, encoded.encoded_bytes))

    async def _refuse_event(self, wanted: CutWanted, read_from: Any, event: TooLarge) -> None:
        assert self._window.limit is not None
        reason = f"an event of {self._window.limit.exceeded_by(len(event.record_batch))}"
        log.warning("uplink.event_too_large", stream=wanted.stream, sequence=event.sequence, reason=reason)
        await self._log.change(
            RefuseEvent(
                stream=wanted.stream,
                read_from=read_from,
                sequence=event.sequence,
                partition=event.partition,
                refusal=Refusal(reason=f"too large: {reason}", record_batch=event.record_batch),
            )
        )

    async def _settle(self, settle: Settle, refused: Mapping[int, Refusal]) -> None:
        numbers = [number for number, batch in self._batches.items() if batch.cut == settle.cut]
        await self._log.change(
            SettleCut(cut=settle.cut, returned=settle.returned, refused=refused, stored_records=settle.stored_records)
        )
        self._patience = 1
        for number in numbers:
            del self._batches[number]
            self._encoded.pop(number, None)
        self._input(lambda now_ms: self._window.settled(now_ms, settle.cut))

    async def _take_producer(self, take: TakeProducer) -> None:
        await self._log.change(
            RememberProducer(producer_id=take.producer_id, producer_epoch=take.producer_epoch, cluster=take.cluster)
        )
        log.info("uplink.producer_taken", producer_id=take.producer_id, producer_epoch=take.producer_epoch)
        self._input(self._window.producer_taken)

    # What comes in ---------------------------------------------------------------------------------------------------

    def _committed(self, stats: LogStats) -> None:
        if self._client is None:  # the first step of a connection reads the counts
            return
        if any(self._uncut.get(name) != state.uncut for name, state in stats.streams.items()):
            self._wake.set()

    def _confirmed(self, send: SendBatch, code: ReasonCode) -> None:
        if code is ReasonCode.PACKET_TOO_LARGE:
            self._input(lambda now_ms: self._window.too_large(now_ms, send, f"it is above {BROKER_LIMIT}"))
            return
        self._check(UplinkKind.BATCH, code)  # what the broker refused gets no ack, and is sent again
        self._window.confirmed(_now_ms(), send.number)
        if len(self._batches) > 1 or any(self._uncut.values()):
            self._wake.set()
        else:  # nothing waits for room, and the ack comes in a moment: spare a step
            self._wake_by(_now_ms() + MIN_MS)

    def _check(self, kind: UplinkKind, code: ReasonCode) -> None:
        if code.is_error:
            self.condition.warn("uplink.publish_refused", f"the broker refuses {self._topics[kind]}: {in_words(code)}")

    def _looked(self, sent_bytes: int, received_bytes: int) -> None:
        self.condition.carried(sent_bytes, received_bytes)
        self._judge()

    def _judge(self) -> None:
        if self._client is None or self._connection_lost is not None:
            return
        if self._client.liveness.is_stalled:
            self.condition.fails("uplink.stalled", STALLED)
        elif self._window.hears_no_bridge(_now_ms()):
            self.condition.fails("uplink.no_bridge", NO_BRIDGE)
        elif self._window.is_welcomed:
            self.condition.works()

    def _lost(self, reason: str) -> None:
        if self._connection_lost is None:
            self._connection_lost = reason
        self._wake.set()

    def _received(self, name: str, payload: bytes) -> None:
        if len(self._inbox) >= INBOX_MAX:
            self._lost_messages += 1
            if self._lost_messages == 1:
                log.warning("uplink.inbox_full", limit=INBOX_MAX)
            return
        try:
            if name == self._topics[UplinkKind.ACK]:
                ack = Ack.decode(payload)
                self._input(lambda now_ms: self._window.ack(now_ms, ack))
            elif name == ROLL_CALL:
                self._input(lambda now_ms: self._window.hello_by(now_ms + random.uniform(0, ROLL_CALL_SPREAD_MS)))
            elif name == self._topics[UplinkKind.COMMAND] and self._commands is not None:
                self._commands.received(payload)
                self._allow_polls()
            elif name != self._topics[UplinkKind.WELCOME]:
                log.warning("uplink.unknown_request", topic=name, size_bytes=len(payload))
            elif (call := Call.decode(payload)) is None:
                self._input(partial(self._welcomed, Welcome.decode(payload)))
            elif self._reports.called(time.monotonic(), call.watched_for_ms / 1000):
                self.condition.has_twin(call.twin_address)
                self._report_now.set()
        except UplinkMessageError as error:
            log.warning("uplink.malformed_message", topic=name, reason=str(error))

    def _welcomed(self, welcome: Welcome, now_ms: float) -> None:
        session, asked_ms = self._hello
        if welcome.session != session:
            return
        self._hello = ("", 0.0)
        if behind := self._resumption.welcomed(welcome):
            catching_up = self._work(self._resumption.catch_up(behind))
            catching_up.add_done_callback(lambda _: self._input(self._window.hello_by))
            return
        is_first = not self._window.is_welcomed
        self._window.welcome(now_ms, welcome)
        self.condition.welcomed(welcome, asked_ms, now_ms)
        self._judge()
        self._reports.can_be_called = Feature.WATCH in welcome.features
        if Feature.COMMANDS in welcome.features:
            self._allow_polls()
        if is_first:
            self._reports.begin()
            self._report_now.set()
        if is_first and Feature.ROLL_CALL in welcome.features and self._may_hear_roll_call and self._client is not None:
            self._may_hear_roll_call = False  # stays so with a broker that hangs up instead of refusing
            self._client.subscribe([ROLL_CALL], self._roll_call_answered)

    def _allow_polls(self) -> None:
        if self._commands is not None and self._client is not None:
            limit = self._broker_limit(self._client)
            self._commands.connected(
                partial(self._send_poll, self._client), None if limit is None else limit.size_bytes
            )

    def _send_poll(self, client: BrokerClient, poll: bytes, confirmed: Callable[[], None]) -> None:
        def answered(code: ReasonCode) -> None:
            self._check(UplinkKind.POLL, code)
            confirmed()

        client.publish(self._topics[UplinkKind.POLL], poll, answered)

    def _roll_call_answered(self, _code: ReasonCode) -> None:
        self._may_hear_roll_call = True

    # Presence --------------------------------------------------------------------------------------------------------

    async def _report(self, client: BrokerClient) -> None:
        """Look at the figures again and again, and send those that are due."""
        self._report_now.clear()
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(self._reports.look_interval_s):
                    await self._report_now.wait()
            self._report_now.clear()
            self.condition.check_clock()
            presence = self._with_uplink(await self._status.online(self._session))
            slow_bytes_per_s = self._window.flow.slow_bytes_per_s if self._batches else None
            if self._reports.is_due(time.monotonic(), presence, self.condition.sent.total_bytes, slow_bytes_per_s):
                await self._say(client, presence, slow_bytes_per_s)

    def _with_uplink(self, presence: Presence) -> Presence:
        options, condition = self._options, self.condition
        watched = self._reports.watched(time.monotonic())
        sent, received = condition.bytes_per_day
        return replace(
            presence,
            connects=condition.connects,
            watched=watched,
            metered=options.metered,
            linger_ms=options.gather_ms,
            hears_bridge=not self.hears_no_bridge,
            link_sent_bytes_day=sent,
            link_received_bytes_day=received,
            clock_offset_ms=condition.clock_offset_ms,
            address=condition.address,
            twin_address=condition.twin_address,
            devices=() if options.metered and watched is False else presence.devices,
        )

    async def _say(self, client: BrokerClient, presence: Presence, slow_bytes_per_s: float | None) -> None:
        """Returns when the broker has it: reports must not queue up before a slow link."""
        now_s, limit = time.monotonic(), self._broker_limit(client)
        bytes_max = min(
            PRESENCE_BYTES_MAX if limit is None else limit.size_bytes,
            PRESENCE_BYTES_MAX if slow_bytes_per_s is None else int(2 * slow_bytes_per_s),
            self._window.flow.ceiling_bytes(_now_ms()),
            PRESENCE_BYTES_MAX,
        )
        size_bytes = len(presence.encode(bytes_max))
        interval_ms = round(1000 * self._reports.interval_s(now_s, size_bytes, slow_bytes_per_s))
        self._reports.sent(now_s, presence, size_bytes, self.condition.sent.total_bytes)
        answers: asyncio.Queue[ReasonCode] = asyncio.Queue()
        payload = replace(presence, interval_ms=interval_ms).encode(bytes_max)
        client.publish(self._topics[UplinkKind.PRESENCE], payload, answers.put_nowait, retain=True)
        self._check(UplinkKind.PRESENCE, await answers.get())


def _now_ms() -> float:
    return time.monotonic() * 1000


def _raise(error: BaseException, _now_ms: float) -> None:
    raise error

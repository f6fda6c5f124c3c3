"""Performs the uplink's I/O: feeds the window from the clock, the log and the broker, and executes its actions."""

from __future__ import annotations

import asyncio
import random
import secrets
import socket
import time
from collections import deque
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import replace
from functools import partial
from typing import Any, Final, Protocol

import structlog

from tidegate_edge.event_log import (
    EventLog,
    LogStats,
    Refusal,
)
from tidegate_edge.event_log.recovery.duplicates import PossibleDuplicates
from tidegate_edge.uplink.backlog import Backlog, Resumption
from tidegate_edge.uplink.broker_client import (
    BrokerClient,
    BrokerUnreachable,
)
from tidegate_edge.uplink.certificate_checks import CertificateChecks
from tidegate_edge.uplink.checks import Checks, Finding
from tidegate_edge.uplink.connector import Connector, UplinkOptions
from tidegate_edge.uplink.drain import DrainEstimate, backlog_bytes
from tidegate_edge.uplink.failover import Failover
from tidegate_edge.uplink.health import NO_BRIDGE, STALLED, Condition, Reporter, StatusSource
from tidegate_edge.uplink.known_bridges import KnownBridges
from tidegate_edge.uplink.latest_sender import LatestSender
from tidegate_edge.uplink.link import MIN_MS, FastPings
from tidegate_edge.uplink.outputs import (
    BuildBatchSet,
    Notice,
    Output,
    Reconnect,
    SendBatch,
    SendHello,
    Settle,
    StartRepair,
    TakeProducer,
)
from tidegate_edge.uplink.repairs import Repairs
from tidegate_edge.uplink.reports import ReportSchedule
from tidegate_edge.uplink.sender import SizeLimit
from tidegate_edge.uplink.window import Window
from tidegate_runtime.backoff import Backoff
from tidegate_runtime.enrolment.renewal import check_soon
from tidegate_runtime.tasks import begin, spawn_awaited
from tidegate_wire.mqtt.errors import ReasonCode
from tidegate_wire.uplink.bridge_list import BridgeList
from tidegate_wire.uplink.certificate_check import NOTIFICATION, CheckAnswer
from tidegate_wire.uplink.latest import LATEST_PREFIX
from tidegate_wire.uplink.messages import DIRECT, Ack, Batch, Feature, Hello, UplinkMessageError, Welcome
from tidegate_wire.uplink.receipts import CHECK_AGAIN, is_check_request
from tidegate_wire.uplink.status_report import Call
from tidegate_wire.uplink.topics import ROLL_CALL, UplinkKind, topic

INBOX_MAX: Final = 1_024
"""The most messages from the broker that wait to be handled.

A further ack is dropped, and comes again when its batch is resent.
"""

RECONNECT_FIRST_S: Final = 0.5
STEADY_S: Final = 10.0
"""If a connection with a bridge lasted less than this, the reconnect backoff still grows."""
CLOSE_TIMEOUT_S: Final = 2.0
"""The time allowed for the last status report and DISCONNECT at shutdown."""

CLOCK_LOOK_S: Final = 2.0
"""How often the edge checks whether its clock was set."""

ROLL_CALL_SPREAD_MS: Final = 5_000.0
"""When a bridge asks all edges for a handshake, they spread their answers over this time."""

PACKET_OVERHEAD_BYTES: Final = 32
"""The bytes of a PUBLISH around a record batch, without the names of its topic and stream."""
BROKER_LIMIT: Final = "the broker's maximum packet size (mosquitto: max_packet_size, message_size_limit)"

log = structlog.get_logger()


class CommandReceiver(Protocol):
    """Handles the command messages that bridges send."""

    def connected(self, send: Callable[[bytes, Callable[[], None]], None], bytes_max: int | None) -> None:
        """Note a connection to a bridge that accepts polls.

        An older bridge would disconnect. `send` calls back at the PUBACK.
        """

    def disconnected(self) -> None:
        """The connection is gone."""

    def received(self, payload: bytes) -> None:
        """Handle a notification or a reply.

        Raises:
            UplinkMessageError: it is neither.
        """


class Uplink:
    """Forwards the log's events and the edge's status reports to a bridge, until it is cancelled."""

    def __init__(
        self,
        event_log: EventLog,
        status: StatusSource,
        options: UplinkOptions,
        commands: CommandReceiver | None = None,
        certificate_checks: CertificateChecks | None = None,
        *,
        duplicates: PossibleDuplicates | None = None,
    ) -> None:
        self._commands = commands
        self._certificate_checks = certificate_checks or CertificateChecks(options.edge)
        self._log = event_log
        self._status = status
        self._options = options
        self.condition = Condition(options.address)
        event_log.clock = self.condition.clock_header
        if options.clock_repair:
            event_log.true_time = self.condition.true_time
        self.condition.duplicates = duplicates or self.condition.duplicates
        self._counted_duplicates = 0
        self._resumption = Resumption(event_log, options.by_device, self.condition.duplicates)
        self.fast_pings = FastPings()
        self._connector = Connector(
            options, self.fast_pings, on_message=self._received, on_lost=self._lost, on_look=self._looked
        )
        self._bridges = KnownBridges(options.data_dir, options.address)
        self._failover = Failover(options.address, self._bridges.uplinks)
        self._connected_s = 0.0
        self._has_left_bridge = False
        self._instance = secrets.token_hex(8)
        self._topics = {kind: topic(options.edge, kind) for kind in UplinkKind}
        self._backlog = Backlog(event_log, options.edge)
        producer = event_log.stats.producer
        self._streams = [name for name in event_log.stats.streams if name not in event_log.halted]
        self._window = Window(
            streams=[(name, options.by_device.get(name, False)) for name in self._streams],
            in_flight=list(self._backlog.batches.values()),
            last_producer_id=None if producer is None else producer.producer_id,
            cluster="" if producer is None else producer.cluster,
            linger_ms=options.linger_ms,
            gather_ms=options.gather_ms,
            policies=options.policies,
            bytes_per_s_max=options.bytes_per_s_max,
        )
        self._repairs = Repairs(event_log, options.resend_bytes_max)
        self._checks = Checks(self._window, self._streams, self._repairs.receipts, self._repairs.owes)
        for name in self._repairs.interrupted(self._streams):
            self._checks.resume(name)
        self._drain = DrainEstimate()
        self._latest_streams = [
            name for name, policy in options.policies.items() if policy.latest and name in self._streams
        ]
        self._latest = LatestSender(event_log, self._window, self._latest_streams)
        self._sending_latest: asyncio.Task[None] | None = None
        self._reporter = Reporter(
            status,
            options,
            self.condition,
            self._window.flow,
            has_batches=lambda: bool(self._backlog.batches),
            drain_s=lambda: self.drain_s,
            stuck=lambda: self._window.stuck,
            checks=self._checks,
        )
        self._unbatched: dict[str, int] = {}
        self._inbox: deque[Callable[[float], None]] = deque()
        self._lost_messages = 0
        self._wake = asyncio.Event()
        self._client: BrokerClient | None = None
        self._alarm: asyncio.TimerHandle | None = None
        self._connection_lost: str | None = None
        self._session = ""
        self._works: set[asyncio.Task[None]] = set()
        self._hello: tuple[SendHello, float] | None = None
        """The last unanswered `Hello`, and when it was sent."""
        self._may_hear_roll_call = True
        event_log.on_commit(self._committed)

    async def run(self) -> None:
        """Connect and reconnect until cancelled, and then disconnect cleanly.

        Raises:
            EventLogFailed, EventLogDamaged: the log can't be read or written.
        """
        failures = unsteady = 0
        backoff_s = Backoff(first=RECONNECT_FIRST_S, longest=self._options.reconnect_delay_max_s)
        self._work(self._watch_clock())
        try:
            while True:
                self._session = secrets.token_hex(8)
                bridge = self.condition.bridge = self._failover.current
                has_answered = self._has_left_bridge = False
                try:
                    client = await self._connector.open(bridge, self._status.will(self._session).encode())
                except BrokerUnreachable as error:
                    self.condition.fails("uplink.unreachable", str(error))
                    self._certificate_checks.failed(error)
                else:
                    self._certificate_checks.connected(client, bridge)
                    self._connected_s = time.monotonic()
                    if was_welcomed := await self._serve(client):
                        failures = unsteady if time.monotonic() - self._connected_s < STEADY_S else 0
                        unsteady = failures + 1
                    # Two edges with one id stay at one bridge, where the duplicate is detected at once.
                    if has_answered := was_welcomed or client.was_taken_over:
                        self._failover.answered()
                if (self._has_left_bridge or not has_answered) and self._failover.failed():
                    await self._pause(random.uniform(0, RECONNECT_FIRST_S))
                    continue
                delay_max_s = backoff_s.delay(failures)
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
        """Whether there is a connection, but no bridge answers on it."""
        return self.condition.trouble == NO_BRIDGE

    @property
    def report_schedule(self) -> ReportSchedule:
        """The schedule of status reports, which also knows the problems in the latest status."""
        return self._reporter.schedule

    @property
    def batch_bytes_max(self) -> int | None:
        """The largest record batch that bridge and broker have said they take; None before the first welcome."""
        return None if self._window.limit is None else self._window.limit.size_bytes

    @property
    def in_flight(self) -> tuple[int, int]:
        """The number and bytes of the batches that are built and have no final answer yet."""
        return len(self._backlog.batches), sum(batch.size_bytes for batch in self._backlog.batches.values())

    @property
    def round_trip_ms(self) -> float | None:
        """From a batch's PUBACK to the core's acknowledgement, smoothed; None before the first."""
        return self._window.timeout.smoothed_ms

    @property
    def drain_s(self) -> float | None:
        """How long the backlog will take to drain while the uplink is up. Infinite if it grows; None if unknown."""
        size_bytes = backlog_bytes(self._backlog_events(), self._window.link_event_bytes)
        if not size_bytes or (self.is_up and size_bytes <= self._window.flow.batch_bytes):
            return 0.0
        return self._drain.seconds(size_bytes)

    def _backlog_events(self) -> dict[str, int]:
        return {name: self._log.stats.streams[name].events for name in self._streams}

    async def _watch_clock(self) -> None:
        """Store clock corrections as they become known.

        They must reach the disk before the next power cut, even while the uplink is down.
        """
        while True:
            await asyncio.sleep(CLOCK_LOOK_S)
            if self._log.stats.events:
                await self._log.note_true_time()

    # Connecting ------------------------------------------------------------------------------------------------------

    async def _serve(self, client: BrokerClient) -> bool:
        """Execute the window's actions until the connection ends. Return whether a bridge answered on it."""
        log.info("uplink.connected", address=str(self.condition.bridge), session=self._session)
        self._client = client
        self.condition.connects += 1
        self.condition.trouble = "connected, and waiting for a bridge to answer the handshake"
        limit = self._broker_limit(client)
        self._window.connected(_now_ms(), self._session, limit, is_direct=DIRECT in client.mqtt.granted.user_properties)
        self._checks.doubt()
        reporting = self._work(self._reporter.run(client, self._session, None if limit is None else limit.size_bytes))
        while self._connection_lost is None:
            await self._step()
        reporting.cancel()
        if self._sending_latest is not None:
            self._sending_latest.cancel()
            self._sending_latest = None
        client.abort()
        self._client = None
        self._certificate_checks.disconnected()
        if self._commands is not None:
            self._commands.disconnected()
        self._take_inputs(_now_ms())  # answers that came with the end
        was_welcomed = self._window.is_welcomed
        self._window.disconnected(_now_ms(), may_be_size=client.may_have_refused_size)
        if client.liveness.is_dead and self._backlog.batches:
            self._connector.gave_up_batch()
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
        self._certificate_checks.disconnected()
        if self._alarm is not None:
            self._alarm.cancel()
        for work in self._works:
            work.cancel()
        await asyncio.gather(*self._works, return_exceptions=True)
        if self._client is not None:
            goodbye = self._reporter.offline(self._session).encode()
            self._client.publish(self._topics[UplinkKind.STATUS_REPORT], goodbye, retain=True)
            await self._client.close(CLOSE_TIMEOUT_S)
            self._client = None

    # The driver ------------------------------------------------------------------------------------------------------

    async def _step(self, until_ms: float | None = None) -> None:
        """Give the window what came in, carry out what it asks for, and wait for more."""
        self._wake.clear()
        now_ms = _now_ms()
        self._take_inputs(now_ms)
        self._window.tick(now_ms)
        if (more := self._window.possible_duplicates - self._counted_duplicates) or self._resumption.has_uncounted:
            self._counted_duplicates += more
            await self.condition.duplicates.add(more)  # before those events are sent
            await self._resumption.count_duplicates()
            self._reporter.look()
        for output in self._window.take_outputs():
            await self._carry_out(output)
        if self._wake.is_set():
            return
        deadline_ms = self._window.next_deadline_ms() if until_ms is None else until_ms
        if deadline_ms is not None:
            self._wake_by(deadline_ms)
        await self._wake.wait()

    def _wake_by(self, time_ms: float) -> None:
        """Wake up no later than this time.

        An early timer costs one step, which is cheaper than setting a timer in each step.
        """
        if self._alarm is None or time_ms < self._alarm.when() * 1000:
            if self._alarm is not None:
                self._alarm.cancel()
            self._alarm = asyncio.get_running_loop().call_at(time_ms / 1000, self._ring)

    def _ring(self) -> None:
        self._alarm = None
        self._wake.set()

    def _take_inputs(self, now_ms: float) -> None:
        for name, state in self._log.stats.streams.items():
            if self._unbatched.get(name) != state.unbatched:
                self._unbatched[name] = state.unbatched
                if name in self._streams:
                    self._window.rows_available(now_ms, name, state.unbatched)
            if state.repair.is_released and not self._log.failure:
                self._checks.release(now_ms, name)
        while self._inbox:
            self._inbox.popleft()(now_ms)

    async def _carry_out(self, output: Output) -> None:
        match output:
            case SendBatch():
                await self._send_batch(output)
            case SendHello():
                self._send_hello(output)
            case BuildBatchSet():
                self._ask_log(self._cut(output))
            case Settle():
                # Here, not in the task: the log has to get settlements in their order.
                self._ask_log(self._settle(output, await self._backlog.refusals(output)))
            case StartRepair():
                self._work(self._repair(output.stream, self._checks.begin_repair(output.stream)))
            case TakeProducer():
                self._ask_log(self._take_producer(output))
            case Reconnect() if self._client is not None:
                self._lost(output.reason)
            case Notice():
                log.warning(output.event, **output.facts)

    def _ask_log(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Start an operation on the log.

        While the uplink keeps up, the log answers from memory, and no task is needed.
        """
        if (task := begin(coroutine)) is not None:
            self._watch(task)

    def _work(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        return self._watch(spawn_awaited(coroutine))

    def _watch(self, task: asyncio.Task[None]) -> asyncio.Task[None]:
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
        cluster, receipts = self._checks.ask()
        message = Hello(
            edge=self._options.edge,
            session=hello.session,
            streams=tuple(self._log.stats.streams),
            wants_producer_id=hello.wants_producer_id,
            software=self._options.software,
            features=tuple(Feature),
            instance=self._instance,
            address=f"{socket.gethostname()} at {self._client.local_address}",
            logs=self._resumption.logs(hello.for_streams),
            cluster=cluster,
            receipts=receipts,
        )
        self._hello = (hello, _now_ms())
        self._client.publish(
            self._topics[UplinkKind.HELLO],
            message.encode(),
            partial(self.condition.published, self._topics[UplinkKind.HELLO]),
        )

    async def _send_batch(self, send: SendBatch) -> None:
        client, limit, batch = self._client, self._window.limit, self._backlog.batches.get(send.number)
        if client is None or limit is None or batch is None:
            return
        record_batch = await (self._backlog.probe(batch) if send.is_probe else self._backlog.record_batch(batch))
        if len(record_batch) > limit.size_bytes:
            self._input(lambda now_ms: self._window.too_large(now_ms, send, limit.exceeded_by(len(record_batch))))
            return
        sent_ms = time.time_ns() // 1_000_000
        message = Batch(stream=batch.stream, partition=batch.partition, record_batch=record_batch, sent_ms=sent_ms)
        client.publish(self._topics[UplinkKind.BATCH], message.encode(), partial(self._confirmed, send))

    async def _cut(self, wanted: BuildBatchSet) -> None:
        assert self._window.limit is not None
        if self._log.failure:
            self.condition.duplicates.note_unrecorded_batch()
        if (made := await self._backlog.cut(wanted, self._window.limit)) is None:
            self._input(lambda now_ms: self._window.build_failed(now_ms, wanted.stream))
        else:
            self._input(lambda now_ms: self._window.batches_built(now_ms, wanted.stream, *made))

    async def _settle(self, settle: Settle, refused: Mapping[int, Refusal]) -> None:
        await self._backlog.settle(settle, refused, self._checks.place(self._backlog.batches[settle.cut].stream))
        self._connector.settled_batch()
        self._failover.delivered()
        self._input(lambda now_ms: self._window.settled(now_ms, settle.cut))

    async def _repair(self, name: str, finding: Finding) -> None:
        if await self._repairs.run(name, finding) and name not in self._backlog.streams_sent:
            self._resumption.rewound(name)
        self._input(partial(self._repaired, name))

    def _repaired(self, name: str, now_ms: float) -> None:
        self._checks.repaired(now_ms, name)
        self._reporter.look()

    async def _take_producer(self, take: TakeProducer) -> None:
        await self._backlog.take_producer(take)
        self._input(self._window.producer_taken)

    # What comes in ---------------------------------------------------------------------------------------------------

    def _committed(self, stats: LogStats) -> None:
        if self._client is None:  # the first step of a connection reads the counts
            return
        for name, state in stats.streams.items():
            if self._unbatched.get(name) != state.unbatched or state.repair.is_released:
                self._wake.set()

    def _confirmed(self, send: SendBatch, code: ReasonCode) -> None:
        if code is ReasonCode.PACKET_TOO_LARGE:
            self._input(lambda now_ms: self._window.too_large(now_ms, send, f"it is above {BROKER_LIMIT}"))
            return
        self.condition.published(self._topics[UplinkKind.BATCH], code)  # if refused, it is sent again
        self._window.confirmed(_now_ms(), send.number)
        if len(self._backlog.batches) > 1 or any(self._unbatched.values()):
            self._wake.set()
        else:  # nothing waits for room and the ack follows soon, so save a step
            self._wake_by(_now_ms() + MIN_MS)

    def _looked(self, sent_bytes: int, received_bytes: int) -> None:
        self.condition.carried(sent_bytes, received_bytes)
        self._judge()
        events, event_bytes = self._backlog_events(), self._window.link_event_bytes
        is_behind = bool(self._backlog.batches) and backlog_bytes(events, event_bytes) > self._window.flow.batch_bytes
        self._drain.sample(time.monotonic(), events, event_bytes, is_busy=self.is_up and is_behind)

    def _judge(self) -> None:
        if self._client is None or self._connection_lost is not None:
            return
        if self._client.liveness.is_stalled:
            self.condition.fails("uplink.stalled", STALLED)
        elif self._window.hears_no_bridge(_now_ms()):
            self.condition.fails("uplink.no_bridge", NO_BRIDGE)
            if self._failover.leaves_silent_bridge(time.monotonic() - self._connected_s):
                self._has_left_bridge = True
                self._lost("the bridge does not answer, so the edge tries another one")
        elif self._window.is_welcomed:
            self.condition.works()

    def _lost(self, reason: str) -> None:
        if self._connection_lost is None:
            self._connection_lost = reason
        self._wake.set()

    def _received(self, name: str, payload: bytes) -> None:
        if len(self._inbox) >= INBOX_MAX and payload != NOTIFICATION:  # which is not sent again, and needs no room
            self._lost_messages += 1
            if self._lost_messages == 1:
                log.warning("uplink.inbox_full", limit=INBOX_MAX)
            return
        try:
            if name == self._topics[UplinkKind.ACK]:
                ack = Ack.decode(payload)
                self._input(partial(self._acknowledged, ack))
            elif name == ROLL_CALL:
                self._input(lambda now_ms: self._window.hello_by(now_ms + random.uniform(0, ROLL_CALL_SPREAD_MS)))
            elif name == self._topics[UplinkKind.COMMAND] and self._commands is not None:
                self._commands.received(payload)
                self._allow_polls()
            elif name != self._topics[UplinkKind.WELCOME]:
                log.warning("uplink.unknown_request", topic=name, size_bytes=len(payload))
            elif (answer := CheckAnswer.decode(payload)) is not None:
                self._certificate_checks.received(answer)
            elif is_check_request(payload):
                self._input(self._doubt)
            elif (bridges := BridgeList.decode(payload)) is not None:
                self._learn(bridges)
            elif (call := Call.decode(payload)) is None:
                self._input(partial(self._welcomed, Welcome.decode(payload)))
            else:
                self._reporter.called(call)
                self.fast_pings.watched(time.monotonic(), call.watched_for_ms / 1000)
        except UplinkMessageError as error:
            log.warning("uplink.malformed_message", topic=name, reason=str(error))

    def _learn(self, bridges: BridgeList) -> None:
        check_soon(bridges.rotation_step)
        self._certificate_checks.step_announced(bridges.rotation_step)
        self._bridges.replace(bridges)
        self._failover.learn(self._bridges.uplinks)
        self._work(self._bridges.save())

    def _acknowledged(self, ack: Ack, now_ms: float) -> None:
        if ack.stream.startswith(LATEST_PREFIX) and ack.stream not in self._log.stats.streams:
            self._latest.acknowledged(ack)
        else:
            self._window.ack(now_ms, ack)
            if ack.error is not None and ack.error.code == CHECK_AGAIN:
                self._doubt(now_ms)

    def _doubt(self, now_ms: float) -> None:
        if self._checks.doubt():
            self._window.hello_by(now_ms)

    def _welcomed(self, welcome: Welcome, now_ms: float) -> None:
        if self._hello is None or welcome.session != self._hello[0].session:
            return
        (hello, asked_ms), self._hello = self._hello, None
        self._checks.welcomed(welcome)
        behind = {name: one for name, one in welcome.behind.items() if not self._checks.is_open(name)}
        if behind := self._resumption.welcomed(replace(welcome, behind=behind), hello.for_streams):
            catching_up = self._work(self._resumption.catch_up(behind, welcome))
            catching_up.add_done_callback(lambda _: self._input(self._window.hello_by))
            return
        is_first = not self._window.is_welcomed
        self._window.welcome(now_ms, welcome)
        if (check_ms := self._checks.next_check_ms(now_ms)) is not None:
            self._window.hello_by(check_ms)
        self.condition.welcomed(welcome, asked_ms, now_ms)
        self._judge()
        self._reporter.schedule.can_be_called = Feature.WATCH in welcome.features
        if Feature.COMMANDS in welcome.features:
            self._allow_polls()
        if is_first:
            self._reporter.begin()
        else:
            self._reporter.look()
        if self._latest_streams and self._sending_latest is None:
            self._start_latest(welcome)
        if is_first and Feature.ROLL_CALL in welcome.features and self._may_hear_roll_call and self._client is not None:
            self._may_hear_roll_call = False  # stays so with a broker that hangs up instead of refusing
            self._client.subscribe([ROLL_CALL], self._roll_call_answered)

    def _start_latest(self, welcome: Welcome) -> None:
        if Feature.LATEST not in welcome.features:
            self.condition.warn("uplink.latest_unsupported", "the bridge is too old for latest values; upgrade it")
        elif self._client is not None:
            publish = partial(self._client.publish, self._topics[UplinkKind.BATCH])
            self._sending_latest = self._work(self._latest.run(publish))

    def _allow_polls(self) -> None:
        if self._commands is not None and self._client is not None:
            limit = self._broker_limit(self._client)
            self._commands.connected(
                partial(self._send_poll, self._client), None if limit is None else limit.size_bytes
            )

    def _send_poll(self, client: BrokerClient, poll: bytes, confirmed: Callable[[], None]) -> None:
        def answered(code: ReasonCode) -> None:
            self.condition.published(self._topics[UplinkKind.POLL], code)
            confirmed()

        self._window.flow.cap.spend(_now_ms(), len(poll))
        client.publish(self._topics[UplinkKind.POLL], poll, answered)

    def _roll_call_answered(self, _code: ReasonCode) -> None:
        self._may_hear_roll_call = True


def _now_ms() -> float:
    return time.monotonic() * 1000


def _raise(error: BaseException, _now_ms: float) -> None:
    raise error

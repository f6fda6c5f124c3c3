"""Runs the uplink's connections, and the loop that routes the window's inputs and actions."""

import asyncio
import random
import secrets
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple, Protocol

import structlog

from tidegate_edge.event_log import EventLog, LogStats
from tidegate_edge.event_log.recovery.duplicates import PossibleDuplicates
from tidegate_edge.uplink.backlog import Backlog
from tidegate_edge.uplink.broker_client import BrokerClient, BrokerUnreachable
from tidegate_edge.uplink.certificate_checks import CertificateChecks
from tidegate_edge.uplink.checks import Checks
from tidegate_edge.uplink.connector import Connector, UplinkOptions
from tidegate_edge.uplink.failover import Failover
from tidegate_edge.uplink.forwarder import Forwarder
from tidegate_edge.uplink.handshakes import Handshakes
from tidegate_edge.uplink.health import (
    BRIDGE_TOO_OLD,
    NO_BRIDGE,
    STALLED,
    UNANSWERED,
    WAITS_FOR_BRIDGE,
    WAITS_FOR_CORE,
    Condition,
    Reporter,
    StatusSource,
)
from tidegate_edge.uplink.inbox import INBOX_MAX, Inbox, monotonic_ms
from tidegate_edge.uplink.known_bridges import KnownBridges
from tidegate_edge.uplink.latest_sender import LatestSender
from tidegate_edge.uplink.link import FastPings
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
from tidegate_edge.uplink.reconnects import Reconnects
from tidegate_edge.uplink.repairs import Repairs
from tidegate_edge.uplink.reports import ReportSchedule
from tidegate_edge.uplink.window import Window
from tidegate_runtime.address import Address
from tidegate_runtime.enrolment.renewal import check_soon
from tidegate_wire.mqtt.errors import ReasonCode
from tidegate_wire.mqtt.states import State
from tidegate_wire.uplink.bridge_list import MOVED, BridgeList
from tidegate_wire.uplink.busy import CORE_SLOW, Busy
from tidegate_wire.uplink.certificate_check import NOTIFICATION, CheckAnswer
from tidegate_wire.uplink.latest import LATEST_PREFIX
from tidegate_wire.uplink.messages import DIRECT, REQUIRED_OF_BRIDGE, Ack, Feature, UplinkMessageError, Welcome
from tidegate_wire.uplink.receipts import CHECK_AGAIN, is_check_request
from tidegate_wire.uplink.status_report import Call
from tidegate_wire.uplink.topics import ROLL_CALL, UplinkKind, topic

CLOSE_TIMEOUT_S: Final = 2.0
"""The time allowed for the last status report and DISCONNECT at shutdown."""

LEAVE_TIMEOUT_S: Final = 20.0
"""The time allowed for what is still queued on the old connection when the edge moves to another bridge."""

CLOCK_LOOK_S: Final = 2.0
"""How often the edge checks whether its clock was set."""

ROLL_CALL_SPREAD_MS: Final = 5_000.0
"""When a bridge asks all edges for a handshake, they spread their answers over this time."""

log = structlog.get_logger()


class CommandReceiver(Protocol):
    """Handles the command messages that bridges send."""

    def connected(self, send: Callable[[bytes, Callable[[], None]], None], bytes_max: int | None) -> None:
        """Note a connection to a bridge. `send` publishes a poll, and calls back at the PUBACK."""

    def disconnected(self) -> None:
        """The connection is gone."""

    def received(self, payload: bytes) -> None:
        """Handle a notification or a reply.

        Raises:
            UplinkMessageError: it is neither.
        """


class _Connection(NamedTuple):
    client: BrokerClient
    bridge: Address
    session: str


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
        self.condition = Condition(options.address, event_log.earliest_true_time_s)
        event_log.clock = self.condition.clock_header
        if options.clock_repair:
            event_log.true_time = self.condition.true_time
        self.condition.duplicates = duplicates or self.condition.duplicates
        self.fast_pings = FastPings()
        self._connector = Connector(
            options, self.fast_pings, on_message=self._received, on_lost=self._lost, on_look=self._looked
        )
        self._bridges = KnownBridges(options.data_dir, options.address)
        self._edge = options.edge
        self._failover = Failover(options.address, self._bridges.uplinks, self._bridges.ranking(options.edge))
        self._reconnects = Reconnects(self._failover, options.reconnect_delay_max_s)
        self._topics = {kind: topic(options.edge, kind) for kind in UplinkKind}
        self._backlog = Backlog(event_log, options.edge)
        producer = event_log.stats.producer
        streams = [name for name in event_log.stats.streams if name not in event_log.halted]
        self._window = Window(
            streams=[(name, options.by_device.get(name, False)) for name in streams],
            in_flight=list(self._backlog.batches.values()),
            last_producer_id=None if producer is None else producer.producer_id,
            cluster="" if producer is None else producer.cluster,
            linger_ms=options.linger_ms,
            gather_ms=options.gather_ms,
            policies=options.policies,
            bytes_per_s_max=options.bytes_per_s_max,
        )
        self._connector.has_urgent_events = lambda: self._window.has_urgent_events
        repairs = Repairs(event_log, options.resend_bytes_max)
        self._checks = Checks(self._window, streams, repairs.receipts, repairs.owes, event_log.kept_limits.confirm)
        for name in repairs.interrupted(streams):
            self._checks.resume(name)
        self._inbox = Inbox()
        self.forwarder = Forwarder(
            event_log,
            self._backlog,
            self._window,
            self._inbox,
            edge=options.edge,
            streams=streams,
            checks=self._checks,
            condition=self.condition,
            connector=self._connector,
            failover=self._failover,
        )
        self._latest_streams = [name for name, policy in options.policies.items() if policy.latest and name in streams]
        self._latest = LatestSender(event_log, self._window, self._latest_streams)
        self._sending_latest: asyncio.Task[None] | None = None
        self._reporter = Reporter(
            status,
            options,
            self.condition,
            self._window.flow,
            has_batches=lambda: bool(self._backlog.batches),
            drain_s=lambda: self.forwarder.drain_s,
            stuck=lambda: self._window.stuck,
            checks=self._checks,
        )
        self._handshakes = Handshakes(
            event_log,
            self._backlog,
            self._window,
            self._inbox,
            options=options,
            checks=self._checks,
            repairs=repairs,
            condition=self.condition,
            reporter=self._reporter,
        )
        self._client: BrokerClient | None = None
        self._connection_lost: str | None = None
        self._session = ""
        self._moving: asyncio.Task[None] | None = None
        self._next: _Connection | None = None
        """The connection to a preferred bridge, from when it is open until it has replaced the current one."""
        self._may_hear_roll_call = True
        event_log.on_commit(self._committed)

    async def run(self) -> None:
        """Connect and reconnect until cancelled, and then disconnect cleanly.

        Raises:
            EventLogFailed, EventLogDamaged: the log can't be read or written.
        """
        self._inbox.spawn(self._watch_clock())
        self._inbox.spawn(self._handshakes.keep_confirming())
        try:
            while True:
                self._session = secrets.token_hex(8)
                bridge = self.condition.bridge = self._reconnects.begin_attempt()
                try:
                    client = await self._connector.open(bridge, self._status.will(self._session).encode())
                except BrokerUnreachable as error:
                    self.condition.fails("uplink.unreachable", str(error))
                    self._certificate_checks.failed(error, has_untried=self._failover.has_untried)
                else:
                    await self._serve_and_move(_Connection(client, bridge, self._session))
                # Full jitter: a thousand edges that lost the same broker do not come back at the same time.
                await self._pause(random.uniform(0, self._reconnects.end_attempt()))
        finally:
            await self._close()

    @property
    def is_up(self) -> bool:
        """Whether there is a connection, on which a bridge answers."""
        return not self.condition.trouble

    @property
    def hears_no_bridge(self) -> bool:
        """Whether there is a connection, but no bridge answers on it."""
        return self.condition.trouble in UNANSWERED

    @property
    def report_schedule(self) -> ReportSchedule:
        """The schedule of status reports, which also knows the problems in the latest status."""
        return self._reporter.schedule

    async def _watch_clock(self) -> None:
        """Store clock corrections as they become known.

        They must reach the disk before the next power cut, even while the uplink is down.
        """
        while True:
            await asyncio.sleep(CLOCK_LOOK_S)
            if self._log.stats.events:
                await self._log.note_true_time()

    # Connecting ------------------------------------------------------------------------------------------------------

    async def _serve_and_move(self, connection: _Connection | None) -> None:
        """Serve a connection, and each that replaces it, until one is lost."""
        while connection is not None:
            client, self.condition.bridge, self._session = connection
            self._certificate_checks.connected(client, connection.bridge)
            self._reconnects.connected(time.monotonic())
            was_welcomed = await self._serve(client)
            self._reconnects.disconnected(
                time.monotonic(), was_welcomed=was_welcomed, was_taken_over=client.was_taken_over
            )
            connection, self._next = self._next, None
            if connection is not None:
                self._reconnects.moved(connection.bridge)
                if connection.client.mqtt.state is State.CLOSED:
                    return

    async def _open_next(self, bridges: tuple[Address, ...]) -> None:
        """Connect to the first of these bridges that accepts, while the current connection goes on working."""
        for bridge in bridges:
            session = secrets.token_hex(8)
            try:
                client = await self._connector.open_beside(bridge, self._status.will(session).encode())
            except BrokerUnreachable as error:
                log.info("uplink.not_moved", address=str(bridge), reason=str(error))
                continue
            if CORE_SLOW in client.mqtt.granted.user_properties:
                log.info("uplink.not_moved", address=str(bridge), reason="that bridge gets no answer from the core")
                await client.close(CLOSE_TIMEOUT_S)
            else:
                self._next = _Connection(client, bridge, session)
                self._lost(f"the edge moves to the bridge at {bridge}")
                return

    async def _leave(self, client: BrokerClient) -> None:
        """End the connection without a last will, because the next bridge has one already."""
        wake, answers = self._inbox.wake, list[ReasonCode]()

        def answered(code: ReasonCode) -> None:
            answers.append(code)
            wake.set()

        client.publish(self._topics[UplinkKind.STATUS_REPORT], MOVED, answered, retain=True)
        with suppress(TimeoutError):
            async with asyncio.timeout(LEAVE_TIMEOUT_S):
                while not answers and client.mqtt.state is not State.CLOSED:
                    wake.clear()
                    await wake.wait()
        await client.close(CLOSE_TIMEOUT_S)

    async def _serve(self, client: BrokerClient) -> bool:
        """Execute the window's actions until the connection ends. Return whether a bridge answered on it."""
        log.info("uplink.connected", address=str(self.condition.bridge), session=self._session)
        self._client = client
        self.condition.connects += 1
        self.condition.trouble = "connected, and waiting for a bridge to answer the handshake"
        limit = self.forwarder.broker_limit(client)
        self._window.connected(
            monotonic_ms(), self._session, limit, is_direct=DIRECT in client.mqtt.granted.user_properties
        )
        self._checks.doubt()
        reporting = self._inbox.spawn(
            self._reporter.run(client, self._session, None if limit is None else limit.size_bytes)
        )
        while self._connection_lost is None:
            await self._step()
        reporting.cancel()
        if self._sending_latest is not None:
            self._sending_latest.cancel()
            self._sending_latest = None
        if self._moving is not None:
            self._moving.cancel()
            self._moving = None
        self._client = None
        self._certificate_checks.disconnected()
        if self._commands is not None:
            self._commands.disconnected()
        try:
            if self._next is not None:
                await self._leave(client)
        finally:
            client.abort()
        self._take_inputs(monotonic_ms())  # answers that came with the end
        was_welcomed = self._window.is_welcomed
        self._window.disconnected(monotonic_ms(), may_be_size=client.may_have_refused_size)
        if client.liveness.is_dead and self._backlog.batches:
            self._connector.gave_up_batch()
        self.condition.trouble, self._connection_lost = self._connection_lost, None
        if self._next is None:
            log.warning("uplink.disconnected", reason=self.condition.trouble)
        else:
            log.info("uplink.moved", address=str(self._next.bridge), previous=str(self.condition.bridge))
        return was_welcomed

    async def _pause(self, delay_s: float) -> None:
        """Wait before the next attempt; the log's answers are still taken."""
        end_ms = monotonic_ms() + delay_s * 1000
        while monotonic_ms() < end_ms:
            await self._step(end_ms)

    async def _close(self) -> None:
        self._certificate_checks.disconnected()
        await self._inbox.close()
        if self._next is not None:
            self._next.client.abort()
        if self._client is not None:
            goodbye = self._reporter.offline(self._session).encode()
            self._client.publish(self._topics[UplinkKind.STATUS_REPORT], goodbye, retain=True)
            await self._client.close(CLOSE_TIMEOUT_S)
            self._client = None

    # The driver ------------------------------------------------------------------------------------------------------

    async def _step(self, until_ms: float | None = None) -> None:
        """Give the window what came in, carry out what it asks for, and wait for more."""
        self._inbox.wake.clear()
        now_ms = monotonic_ms()
        self._take_inputs(now_ms)
        self._window.tick(now_ms)
        if self._handshakes.has_uncounted_duplicates():
            await self._handshakes.count_duplicates()  # before those events are sent
        for output in self._window.take_outputs():
            await self._carry_out(output)
        if self._inbox.wake.is_set():
            return
        deadline_ms = self._window.next_deadline_ms() if until_ms is None else until_ms
        if deadline_ms is not None:
            self._inbox.wake_by(deadline_ms)
        await self._inbox.wake.wait()

    def _take_inputs(self, now_ms: float) -> None:
        self.forwarder.read_counts(now_ms)
        inputs = self._inbox.inputs
        while inputs:
            inputs.popleft()(now_ms)

    async def _carry_out(self, output: Output) -> None:
        match output:
            case SendBatch():
                await self.forwarder.send(self._client, output)
            case SendHello():
                self._handshakes.send_hello(self._client, output)
            case BuildBatchSet():
                self._inbox.begin(self.forwarder.build(output))
            case Settle():
                # Here, not in the task: the log has to get settlements in their order.
                self._inbox.begin(self.forwarder.settle(output, await self._backlog.refusals(output)))
            case StartRepair():
                self._handshakes.start_repair(output.stream)
            case TakeProducer():
                self._inbox.begin(self.forwarder.take_producer(output))
            case Reconnect() if self._client is not None:
                self._lost(output.reason)
            case Notice():
                log.warning(output.event, **output.facts)

    # What comes in ---------------------------------------------------------------------------------------------------

    def _committed(self, stats: LogStats) -> None:
        if self._client is not None:  # the first step of a connection reads the counts
            self.forwarder.committed(stats)

    def _looked(self, sent_bytes: int, received_bytes: int) -> None:
        self.condition.carried(sent_bytes, received_bytes)
        self._judge()
        self.forwarder.sample_drain()

    def _judge(self) -> None:
        if self._client is None or self._connection_lost is not None:
            return
        if self._client.liveness.is_stalled:
            self.condition.fails("uplink.stalled", STALLED)
        elif self._window.hears_no_bridge(monotonic_ms()):
            if (busy := self._window.busy) is None:
                self.condition.fails("uplink.no_bridge", NO_BRIDGE)
            else:
                self.condition.fails("uplink.waiting", WAITS_FOR_CORE if busy.is_core_slow else WAITS_FOR_BRIDGE)
            if (busy is None or busy.try_another) and self._reconnects.leaves_silent_bridge(time.monotonic()):
                self._lost("the bridge does not answer, so the edge tries another one")
        elif self._window.is_welcomed:
            self.condition.works()
            if self._connector.retries_v5():
                self._lost("the edge reconnects with MQTT 5, which takes fewer bytes")
            elif (self._moving is None or self._moving.done()) and (
                bridges := self._reconnects.begin_move(time.monotonic(), random.random)
            ):
                self._moving = self._inbox.spawn(self._open_next(bridges))

    def _lost(self, reason: str) -> None:
        if self._connection_lost is None:
            self._connection_lost = reason
        self._inbox.wake.set()

    def _received(self, name: str, payload: bytes) -> None:
        # A notification is not sent again, and needs no room.
        if len(self._inbox.inputs) >= INBOX_MAX and payload != NOTIFICATION:
            self._inbox.note_dropped()
            return
        try:
            if name == self._topics[UplinkKind.ACK]:
                ack = Ack.decode(payload)
                self._inbox.put(partial(self._acknowledged, ack))
            elif name == ROLL_CALL:
                self._inbox.put(lambda now_ms: self._window.hello_by(now_ms + random.uniform(0, ROLL_CALL_SPREAD_MS)))
            elif name == self._topics[UplinkKind.COMMAND] and self._commands is not None:
                self._commands.received(payload)
                self._allow_polls()
            elif name != self._topics[UplinkKind.WELCOME]:
                log.warning("uplink.unknown_request", topic=name, size_bytes=len(payload))
            elif (answer := CheckAnswer.decode(payload)) is not None:
                self._certificate_checks.received(answer)
            elif (busy := Busy.decode(payload)) is not None:
                self._inbox.put(lambda now_ms: self._window.wait(now_ms, busy))
            elif is_check_request(payload):
                self._inbox.put(self._handshakes.doubt)
            elif (bridges := BridgeList.decode(payload)) is not None:
                self._learn(bridges)
            elif (call := Call.decode(payload)) is None:
                self._inbox.put(partial(self._welcomed, Welcome.decode(payload)))
            else:
                self._reporter.called(call)
                self.fast_pings.watched(time.monotonic(), call.watched_for_ms / 1000)
        except UplinkMessageError as error:
            log.warning("uplink.malformed_message", topic=name, reason=str(error))

    def _learn(self, bridges: BridgeList) -> None:
        check_soon(bridges.rotation_step)
        self._certificate_checks.step_announced(bridges.rotation_step)
        if self._next is not None:
            return  # either bridge may have sent it, and the next one sends its list after the handshake
        self._bridges.replace(bridges, self.condition.bridge)
        ranking = self._bridges.ranking(self._edge)
        self._failover.learn(self._bridges.uplinks, ranking)
        self._reconnects.learned(ranking, time.monotonic(), random.random)
        self._inbox.spawn(self._bridges.save())

    def _acknowledged(self, ack: Ack, now_ms: float) -> None:
        if ack.stream.startswith(LATEST_PREFIX) and ack.stream not in self._log.stats.streams:
            self._latest.acknowledged(ack)
        else:
            self._window.ack(now_ms, ack)
            if ack.error is None:
                self._checks.stored(ack.stream)
            elif ack.error.code == CHECK_AGAIN:
                self._handshakes.doubt(now_ms)

    def _welcomed(self, welcome: Welcome, now_ms: float) -> None:
        if not REQUIRED_OF_BRIDGE.issubset(welcome.features):
            self._lost(BRIDGE_TOO_OLD)  # the next attempt may reach another bridge
            return
        is_first = not self._window.is_welcomed
        if not self._handshakes.welcomed(welcome, now_ms):
            return
        self._judge()
        self._allow_polls()
        if is_first:
            self._reporter.begin()
        else:
            self._reporter.look()
        if self._latest_streams and self._sending_latest is None and self._client is not None:
            publish = partial(self._client.publish, self._topics[UplinkKind.BATCH])
            self._sending_latest = self._inbox.spawn(self._latest.run(publish))
        if is_first and Feature.ROLL_CALL not in welcome.features and self._client is not None:
            self._connector.reached_bridge(self._client)
        if is_first and Feature.ROLL_CALL in welcome.features and self._may_hear_roll_call and self._client is not None:
            self._may_hear_roll_call = False  # stays so with a broker that hangs up instead of refusing
            self._client.subscribe([ROLL_CALL], self._roll_call_answered)

    def _allow_polls(self) -> None:
        if self._commands is not None and self._client is not None:
            limit = self.forwarder.broker_limit(self._client)
            self._commands.connected(
                partial(self._send_poll, self._client), None if limit is None else limit.size_bytes
            )

    def _send_poll(self, client: BrokerClient, poll: bytes, confirmed: Callable[[], None]) -> None:
        def answered(code: ReasonCode) -> None:
            self.condition.published(self._topics[UplinkKind.POLL], code)
            confirmed()

        self._window.flow.cap.spend(monotonic_ms(), len(poll))
        client.publish(self._topics[UplinkKind.POLL], poll, answered)

    def _roll_call_answered(self, _code: ReasonCode) -> None:
        self._may_hear_roll_call = True

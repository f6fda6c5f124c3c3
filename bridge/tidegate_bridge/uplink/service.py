"""What a bridge does with the messages of edges, whatever transport they came through.

hello     -> a producer id if one is wanted, the streams -> welcome
batch     -> checks -> Produce -> ack, with the offset or an error
status    -> a record in a compacted topic
poll      -> outcomes into the core -> reply, with commands
check     -> the site list -> an answer, with the revocations of the edge's devices

A transport asks for `room` before it hands a message to `receive`, and is told by `done` when the message was dealt
with: for a batch when the core has committed or refused it. Nothing is kept here that edge or core do not have too.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import Counter
from collections.abc import Callable, Container, Iterable
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from itertools import islice
from typing import Final, Self

import structlog

from tidegate_bridge.commands.convergence import Convergence
from tidegate_bridge.commands.downlink import REQUEST_TIMEOUT_MS, Downlink
from tidegate_bridge.errors import Chance, CoreUnreachable
from tidegate_bridge.kafka.batch_lookup import BatchLookup
from tidegate_bridge.kafka.batch_search import BatchSearch
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.kafka.dispatcher import Dispatcher
from tidegate_bridge.kafka.duplicates import Duplicates
from tidegate_bridge.kafka.internal_streams import CompactedWriter
from tidegate_bridge.kafka.known_nodes import KnownNodes
from tidegate_bridge.kafka.retention import Retention
from tidegate_bridge.settings import BridgeSettings
from tidegate_bridge.status.batch_traces import REPORT_INTERVAL_S, SOFTWARE, BatchTraces, quantile_ms
from tidegate_bridge.status.bridge_directory import BridgeDirectory
from tidegate_bridge.status.edge_reports import EdgeReports, read_edges_report
from tidegate_bridge.status.refusals import Refusals
from tidegate_bridge.status.report_pacing import Report, ReportPacing
from tidegate_bridge.status.spent_tokens import SpentTokens
from tidegate_bridge.status.unchecked_reports import without_claims
from tidegate_bridge.uplink.authorization import BatchAuthorizer
from tidegate_bridge.uplink.batch_checks import CheckedBatch, StreamPolicy, check_form, make_ack, try_parse_header
from tidegate_bridge.uplink.births import Births
from tidegate_bridge.uplink.certificate_checks import CertificateChecks
from tidegate_bridge.uplink.handshake import Handshakes
from tidegate_bridge.uplink.in_flight_window import InFlightWindow
from tidegate_bridge.uplink.latest_values import LatestValues
from tidegate_bridge.uplink.producers import Producers
from tidegate_bridge.uplink.receipt_checks import ReceiptChecks
from tidegate_bridge.uplink.record_pattern import record_pattern
from tidegate_bridge.uplink.rollback_fence import MUST_CHECK, Host, RollbackFence
from tidegate_bridge.uplink.site_keys import SiteKeys
from tidegate_bridge.uplink.stream_finder import StreamFinder
from tidegate_bridge.uplink.verifier import Verifier
from tidegate_runtime.kafka_client.rights import principal
from tidegate_runtime.observability.metric import Distribution
from tidegate_runtime.tasks import cancel_and_wait, closing_timeout, spawn
from tidegate_runtime.tls.certificates import Certificate
from tidegate_runtime.tls.identity import certificate_expiries
from tidegate_wire.errors import TidegateError
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.uplink.bridge_report import REFUSALS_MAX, UNREPORTED_SITES_MAX, BridgeProcess, BridgeReport, Refusal
from tidegate_wire.uplink.certificate_check import Check
from tidegate_wire.uplink.event import BRIDGES_STREAM, EDGES_STREAM, PRODUCERS_STREAM
from tidegate_wire.uplink.latest import LATEST_PREFIX
from tidegate_wire.uplink.messages import Ack, AckError, Batch, Feature, Hello, UplinkMessageError, Welcome
from tidegate_wire.uplink.receipts import CHECK_REQUEST
from tidegate_wire.uplink.status_report import STATUS_REPORT_BYTES_MAX, Call
from tidegate_wire.uplink.topics import UplinkKind, topic

HELLO_BYTES_MAX: Final = 256 * 1024
"""The largest `Hello`, which holds a thousand streams with the longest names that Kafka allows."""

NAME_LENGTH_MAX: Final = 128
"""The longest instance name or address that an edge may report."""

WINDOW_EXCEEDED: Final = "window_exceeded"
"""The edge has exceeded its in-flight limit, and must send this batch again later."""

SHUTDOWN_MS: Final = 5_000
"""How long a stopping bridge waits for the batches that are in flight to the core."""

GOODBYE_S: Final = 1.0
"""How long a stopping bridge tries to report that it stops. Otherwise monitors notice its silence."""

LOGGED_REFUSALS_MAX: Final = 10_000
"""The most kinds of refusal (edge and code) that are remembered as logged. At the limit, they are all forgotten."""

_log = structlog.get_logger()

Publish = Callable[[str, bytes], None]
"""Sends a payload to a topic's subscribers with QoS 0: an edge that misses an answer asks again."""

Done = Callable[[], None]


def _nothing() -> None:
    """For transports that need not know when a message was dealt with."""


def _features(settings: BridgeSettings) -> set[Feature]:
    features = set(Feature) - {Feature.ROLL_CALL, Feature.BRIDGES}
    if settings.broker is not None:
        features.add(Feature.ROLL_CALL)
    if settings.listen and (settings.advertise or settings.site_authority):  # other bridges need no right to read
        features.add(Feature.BRIDGES)
    return features


class BridgeStopping(TidegateError):  # noqa: N818  # says what happens
    """The bridge is stopping and accepts no more messages."""


@dataclass(slots=True)
class UplinkStats:
    """What happened since the start."""

    batches: int = 0
    stored: int = 0
    stored_events: int = 0
    stored_bytes: int = 0
    refused: Counter[str] = field(default_factory=Counter)
    """The batches that were answered with an error, by code, including retriable errors."""
    unreadable: int = 0
    """The messages that were malformed, or named another edge than their topic."""
    passed_over: int = 0
    """Handshakes, status reports and polls that were dropped at a limit."""

    def to_log(self) -> dict[str, object]:
        """The counters as fields of a log line."""
        return asdict(self) | {"refused": dict(self.refused)}


class UplinkService:
    """Handles the messages of all edges. `async with` starts and stops it."""

    waiting: Callable[[], Iterable[str]] = tuple
    """Returns the sites that wait for approval."""
    contested: Callable[[], Iterable[str]] = tuple
    """Returns the names of sites that a new machine has asked for lately."""
    further_warnings: Callable[[], tuple[str, ...]] = tuple
    certificate_checks: CertificateChecks | None = None
    """None unless this bridge answers certificate checks on the uplink."""

    def __init__(self, settings: BridgeSettings, publish: Publish, *, chance: Chance) -> None:
        self.shut_out: Container[str] = ()
        """The sites that were removed. A broker may still accept their connections."""
        self.forget: Callable[[str], None] = lambda _edge: None
        """Clears a site's retained status report."""
        self.joined: Callable[[], Iterable[str]] = tuple
        """Returns the sites that have joined with a token, and are not revoked."""
        self.closed_because: Callable[[], str] = str
        """Returns why no edge can deliver events, or an empty string."""
        self.refusals, self.spent_tokens = Refusals(), SpentTokens()
        self._cleared: set[str] = set()
        """The sites whose report was already cleared.

        This is not repeated at each subscription, because a broker that forbids it may disconnect.
        """
        self.stats = UplinkStats()
        self._publish = publish
        self._batch_bytes_max, self._records_bytes_max = settings.batch_bytes_max, settings.records_bytes_max
        record_pattern()  # compiled now, so that it does not delay the first batch
        self._window = InFlightWindow(
            batches_max=settings.in_flight_batches_max,
            bytes_max=settings.in_flight_bytes_max,
            edge_batches_max=settings.window_batches_max,
        )
        self._nodes = KnownNodes(settings)
        connect = partial(KafkaClient, self._nodes.bootstrap, chance=chance, login=settings.login())
        self.client = connect(request_timeout_ms=settings.request_timeout_ms, batch_bytes_max=settings.batch_bytes_max)
        self._verifier = Verifier(
            SiteKeys(settings.site_key_streams, self._records_bytes_max), self.client.limits.codec
        )
        self.convergence: Convergence = Convergence(
            self.client, settings.name, settings.command_channels, lambda: self._edge_reports.has_read, chance
        )
        self.downlink = Downlink(
            self.client,
            partial(connect, request_timeout_ms=REQUEST_TIMEOUT_MS),
            settings.command_channels,
            lambda edge, payload: publish(topic(edge, UplinkKind.COMMAND), payload),
            self.convergence.take_outcome,
        )
        policy = StreamPolicy(settings.streams, partitions=settings.stream_partitions)
        streams = self._streams = StreamFinder(self.client, policy, edge_streams_max=settings.edge_streams_max)
        self._retention = Retention(self.client, partial(connect, request_timeout_ms=settings.request_timeout_ms))
        self._lookup, search = BatchLookup(self.client), BatchSearch(self.client)
        self._producers = Producers(
            self.client, self._lookup, lambda topic_id: self._retention.end_offsets.get(topic_id, ())
        )
        self._duplicates = Duplicates(self.client, self._producers, search)
        is_behind_broker = settings.broker is not None
        self._features = _features(settings)
        self._advertised = settings.advertise or "", settings.advertised_join, settings.advertised_shared
        self.directory = BridgeDirectory(
            self.client, lambda edge, payload: publish(topic(edge, UplinkKind.WELCOME), payload)
        )
        self._started_ms = time.time_ns() // 1_000_000
        self._process = None if is_behind_broker else BridgeProcess(settings.name, self._started_ms)
        self._edge_reports = EdgeReports(self.client, self._send_call, process=self._process, chance=chance)
        self._report_pacing = ReportPacing(self._read_report)
        self.roster = self._edge_reports.roster
        self._fence = self._make_fence(is_behind_broker=is_behind_broker)
        self._reports = CompactedWriter(self.client, BRIDGES_STREAM, chance=chance)
        self._traces = BatchTraces(self.client, settings.name)
        self._name = settings.name
        self._dispatcher = Dispatcher(
            self.client,
            self._traces,
            self._duplicates,
            self._fence,
            produce_timeout_ms=settings.request_timeout_ms,
            retry_ms=settings.retry_ms,
            chance=chance,
        )
        self._births = Births(self.client, chance=chance)
        self._latest = LatestValues(self.client, streams)
        self._authorizer = BatchAuthorizer(
            self.client,
            self._producers,
            streams,
            self._dispatcher.submit,
            births=self._births,
            retry_ms=settings.retry_ms,
            chance=chance,
        )
        self._hellos = Handshakes(
            self.client,
            self._producers,
            streams,
            self._send_welcome,
            checks=ReceiptChecks(
                self.client,
                self._lookup,
                search,
                producers=self._producers,
                streams=self._streams,
                fence=self._fence,
                user=principal(settings.login()),
            ),
            fence=self._fence,
            settings=settings,
            chance=chance,
        )
        self._has_reported = False
        self._draining = False
        self._tasks: list[asyncio.Task[None]] = []
        self._logged_refusals: set[tuple[str, str]] = set()

    def _make_fence(self, *, is_behind_broker: bool) -> RollbackFence:
        host = Host(
            roster=self.roster if is_behind_broker else None,
            on_loss=lambda is_rolled_back: self._forget_history(is_rolled_back=is_rolled_back),
            ask_for_check=lambda edge: self._publish(topic(edge, UplinkKind.WELCOME), CHECK_REQUEST),
            ask_for_report=lambda edge: self._send_call(edge, Call(watched_for_ms=0)),
        )
        fence = RollbackFence(self.client, self._lookup, host)
        self._edge_reports.writer.before_flush = partial(fence.settle_for, EDGES_STREAM)
        return fence

    async def __aenter__(self) -> Self:
        self._edge_reports.on_record = self.convergence.reconciler.reported
        self._tasks = [
            spawn(self._report_pacing.run()),
            spawn(self._edge_reports.run()),
            spawn(self._edge_reports.writer.run()),
            spawn(self._reports.run()),
            spawn(self._report()),
            spawn(self._traces.run()),
            spawn(self._births.run()),
            spawn(self._retention.run()),
            spawn(self._streams.catalog.run()),
            spawn(self.downlink.run()),
            spawn(self.convergence.run()),
            spawn(self._nodes.follow(self.client.nodes)),
            spawn(self._read_producers()),
            spawn(self._producers.run(self.roster.is_away, partial(self._fence.settle_for, PRODUCERS_STREAM))),
            spawn(self._fence.run()),
        ]
        if Feature.BRIDGES in self._features:
            self._tasks.append(spawn(self.directory.run()))
        return self

    async def drain(self) -> None:
        """Stop accepting messages, and wait a limited time for the batches in flight."""
        self._draining = True
        with contextlib.suppress(TimeoutError):
            async with closing_timeout(SHUTDOWN_MS / 1000):
                await self._window.empty()

    async def __aexit__(self, *_: object) -> None:
        await cancel_and_wait(self._tasks)
        self._verifier.close()
        await self._say_goodbye()
        await self._hellos.close()
        await self._authorizer.close()
        await self._latest.close()
        await self._producers.close()
        await self._dispatcher.close()
        await self._lookup.close()
        await self.client.close()

    @property
    def in_flight(self) -> tuple[int, int]:
        """Batches taken and not yet answered, and their bytes."""
        return self._window.batches, self._window.size_bytes

    @property
    def produce_seconds(self) -> Distribution:
        """How long Produce requests took."""
        return self._dispatcher.produce_seconds.distribution()

    @property
    def core_connections(self) -> int:
        """Core nodes to which there is a connection."""
        return self.client.connections

    def refused_edges(self) -> dict[str, str]:
        """Return the reason for each edge whose connection or events are being refused."""
        removed = set(self.roster.removed)
        refused = self.refusals.current(time.monotonic())
        return {edge: reason for edge, reason in refused.items() if edge not in self.shut_out and edge not in removed}

    def has_reported(self, edge: str) -> bool:
        """Return whether an edge has reported to any bridge. Raises `CoreUnreachable` if that is not known yet."""
        if not self._edge_reports.has_read:
            raise CoreUnreachable("the bridge has not read the sites' status reports from the core yet")
        return self.roster.has_reported(edge)

    def unreported_sites(self) -> list[str]:
        """Return the first sites that have joined, and have never reported."""
        sites = self.joined() if self._edge_reports.has_read else ()
        return list(islice((site for site in sites if not self.roster.has_reported(site)), UNREPORTED_SITES_MAX))

    async def ask_core(self) -> None:
        """Return when the core has answered a request.

        Raises:
            CoreUnreachable: none of its nodes does.
        """
        await self.client.refresh(())

    @property
    def has_room(self) -> bool:
        """Whether one more batch may be handed to `receive` at once."""
        return not self._draining and self._window.has_room

    async def room(self) -> None:
        """Return when there is room for one more batch.

        Raises:
            BridgeStopping: the bridge is stopping.
        """
        if not self._draining:
            await self._window.room()
        if self._draining:
            raise BridgeStopping("the bridge is stopping")

    def receive(
        self,
        edge: str,
        kind: UplinkKind,
        payload: bytes,
        done: Done = _nothing,
        *,
        peer: str = "",
        is_retained: bool = False,
    ) -> None:
        """Take one message of `edge`. `done` is called once it is dealt with, perhaps before this returns.

        `peer` is the sender's address, if it is known. `is_retained` means that a broker had retained the message.
        """
        if edge in self.shut_out:
            if kind is not UplinkKind.STATUS_REPORT:
                self._log_once(
                    "site_refused", edge, kind.value, "it was removed; `tidegate site add` lets it join again"
                )
            elif payload and not (is_retained and edge in self._cleared):
                self._cleared.add(edge)
                self.forget(edge)
            done()
            return
        try:
            if kind is UplinkKind.BATCH:
                self._receive_batch(edge, payload, done)
                return
            if kind is UplinkKind.HELLO:
                self._receive_hello(edge, payload, peer)
            elif kind is UplinkKind.POLL:
                self.stats.passed_over += not self.downlink.put(edge, payload)
            elif kind is UplinkKind.STATUS_REPORT and payload:  # an empty one clears what a broker retains
                self._receive_status_report(edge, payload, is_retained=is_retained)
        except UplinkMessageError as error:
            self._unreadable(edge, kind, error)
        done()

    def receive_check(self, edge: str, payload: bytes, certificate: Certificate | None) -> None:
        """Take a certificate check, with the certificate that its connection has presented."""
        if self.certificate_checks is not None and certificate is not None:
            try:
                self.certificate_checks.put(edge, certificate, Check.decode(payload))
            except UplinkMessageError as error:
                self._unreadable(edge, UplinkKind.CHECK, error)

    def _receive_hello(self, edge: str, payload: bytes, peer: str) -> None:
        if len(payload) > HELLO_BYTES_MAX:
            raise UplinkMessageError(f"hello: {len(payload)} bytes; the limit is {HELLO_BYTES_MAX}")
        hello = Hello.decode(payload)
        if hello.edge != edge:
            raise UplinkMessageError("hello: it names another edge than its topic does")
        own = hello.address[:NAME_LENGTH_MAX]
        address = f"{peer} ({own})" if peer and own else peer or own
        hello = replace(hello, address=address, instance=hello.instance[:NAME_LENGTH_MAX])
        if not self._hellos.put(hello, len(payload)):
            self.stats.passed_over += 1

    def _receive_status_report(self, edge: str, payload: bytes, *, is_retained: bool) -> None:
        if len(payload) > STATUS_REPORT_BYTES_MAX:
            raise UplinkMessageError(f"presence: {len(payload)} bytes; the limit is {STATUS_REPORT_BYTES_MAX}")
        self._report_pacing.put(Report(edge, self._checked_claims(edge, payload), is_retained))

    def _checked_claims(self, edge: str, report: bytes) -> bytes:
        return without_claims(report) if self._fence.edges.is_held(edge) else report

    def _forget_history(self, *, is_rolled_back: bool) -> None:
        self._producers.forget_history(is_rolled_back=is_rolled_back)
        self._duplicates.forget()
        self._report_pacing.amend(self._checked_claims)
        self._edge_reports.writer.amend(self._checked_claims)

    def _read_report(self, report: Report) -> None:
        if report.edge in self.shut_out:  # it was removed while the report waited
            return
        try:
            presence = read_edges_report(report.edge, report.payload)
        except UplinkMessageError as error:
            self._unreadable(report.edge, UplinkKind.STATUS_REPORT, error)
        else:
            self.stats.passed_over += not self._edge_reports.put(
                presence, report.payload, is_retained=report.is_retained
            )

    def _unreadable(self, edge: str, kind: UplinkKind, error: UplinkMessageError) -> None:
        self.stats.unreadable += 1
        self._log_once("uplink_message_unreadable", edge, kind.value, str(error))

    def _receive_batch(self, edge: str, payload: bytes, done: Done) -> None:
        self.stats.batches += 1
        batch = Batch.decode(payload)
        checked = check_form(edge, batch, self._batch_bytes_max, self._records_bytes_max)
        if isinstance(checked, AckError):
            ack = make_ack(batch.stream, batch.partition, try_parse_header(batch), error=checked)
            self._send_ack(edge, ack)
            done()
            return
        self._fence.arrived(checked)
        size_bytes = len(payload)
        if not self._window.take(edge, size_bytes):
            error = AckError(
                code=WINDOW_EXCEEDED,
                reason="the edge has more batches in flight than the handshake allowed",
                retriable=True,
            )
            self._send_ack(edge, checked.ack(error=error))
            done()
            return

        def verified(result: CheckedBatch | AckError) -> None:
            if isinstance(result, AckError):
                self._settle(checked, size_bytes, done, None, result)
            elif result.stream.startswith(LATEST_PREFIX):
                self._latest.write(result, partial(self._settle, result, size_bytes, done))
            elif self._fence.refuses(result):
                self._settle(result, size_bytes, done, None, MUST_CHECK)
            else:
                self._authorizer.admit(result, partial(self._settle, result, size_bytes, done))

        self._verifier.verify(checked, verified)

    def _settle(
        self, batch: CheckedBatch, size_bytes: int, done: Done, offset: int | None, error: AckError | None
    ) -> None:
        self._window.release(batch.edge, size_bytes)
        if error is None and not batch.stream.startswith(LATEST_PREFIX):  # copies do not count as events
            self._producers.progress.stored(batch, offset, time.monotonic())
            self.stats.stored += 1
            self.stats.stored_events += batch.header.record_count
            self.stats.stored_bytes += size_bytes
        elif error is not None and not batch.stream.startswith(LATEST_PREFIX) and self._fence.refuses(batch):
            error = MUST_CHECK  # any other error may be a consequence of the loss
            self._fence.edges.told(batch.edge, time.monotonic())
        ack = batch.ack(offset=offset, error=error)
        if error is None and self._duplicates.may_be_duplicate(batch):
            ack = replace(ack, may_be_duplicate=True)
        self._send_ack(batch.edge, ack)
        done()

    def _send_ack(self, edge: str, ack: Ack) -> None:
        if ack.error is None:
            self.refusals.accepted(edge, ack.stream)
        else:
            if not ack.stream.startswith(LATEST_PREFIX):
                is_temporary = ack.error.retriable and ack.error.code != ErrorCode.topic_authorization_failed.name
                self.refusals.refused(edge, ack.stream, ack.error.reason, time.monotonic(), is_temporary=is_temporary)
            self.stats.refused[ack.error.code] += 1
            if not ack.error.retriable:
                self._log_once("batch_refused", edge, ack.error.code, ack.error.reason)
            elif ack.error.code == ErrorCode.topic_authorization_failed.name:  # an operator has to do something
                self._log_once("batch_not_allowed", edge, ack.error.code, ack.error.reason)
        self._publish(topic(edge, UplinkKind.ACK), ack.encode())

    def _send_welcome(self, hello: Hello, welcome: Welcome) -> None:
        twin = self.roster.hello(hello.edge, hello.instance, hello.address, time.monotonic()) if hello.instance else ""
        if twin:
            self._log_once("edge_twin", hello.edge, "twin", f"another edge has this id: {hello.address} and {twin}")
        else:
            self._logged_refusals.discard((hello.edge, "twin"))
        self.refusals.welcomed(hello.edge, welcome.refused_streams, time.monotonic())
        welcome = replace(
            welcome,
            session=hello.session,
            features=tuple(sorted(self._features.intersection(hello.features))),
            time_ms=time.time_ns() // 1_000_000,
            address=hello.address,
            twin_address=twin,
        )
        self._publish(topic(hello.edge, UplinkKind.WELCOME), welcome.encode())
        self.directory.greeted(hello.edge, takes_list=Feature.BRIDGES in welcome.features)
        self.downlink.greeted(hello.edge, knows_commands=Feature.COMMANDS in hello.features)

    def _send_call(self, edge: str, call: Call) -> None:
        self._publish(topic(edge, UplinkKind.WELCOME), call.encode())

    async def _report(self) -> None:
        before = self.produce_seconds
        while True:
            await asyncio.sleep(REPORT_INTERVAL_S)
            now = self.produce_seconds
            self._reports.put(self._name, self._own_report(online=True, before=before, now=now).encode())
            self._has_reported = True
            before = now

    async def _say_goodbye(self) -> None:
        """Flush the edges' last status reports, and report that this bridge stops if it has ever reported."""
        self._report_pacing.flush()
        now = self.produce_seconds
        if self._has_reported:
            self._reports.put(self._name, self._own_report(online=False, before=now, now=now).encode())
        with contextlib.suppress(TidegateError, TimeoutError):
            async with closing_timeout(GOODBYE_S):
                await asyncio.gather(
                    self._edge_reports.writer.flush(),
                    self._reports.flush(),
                    self._producers.flush(),
                    self._births.flush(),
                )

    def _own_report(self, *, online: bool, before: Distribution, now: Distribution) -> BridgeReport:
        stats, refused = self.stats, self.refused_edges()
        return BridgeReport(
            bridge=self._name,
            online=online,
            time_ms=time.time_ns() // 1_000_000,
            started_ms=self._started_ms,
            software=SOFTWARE,
            interval_ms=round(REPORT_INTERVAL_S * 1000),
            through_broker=self._process is None,
            edges_online=self.roster.online,
            batches=stats.stored,
            events=stats.stored_events,
            size_bytes=stats.stored_bytes,
            refused_batches=stats.refused.total(),
            batches_in_flight=self.in_flight[0],
            produce_p50_ms=quantile_ms(before, now, 0.5),
            produce_p99_ms=quantile_ms(before, now, 0.99),
            uplink_address=self._advertised[0],
            join_address=self._advertised[1],
            shared_address=self._advertised[2],
            site_key_streams=self._verifier.site_keys.patterns,
            warnings=self._streams.warnings + self._retention.warnings + self.further_warnings(),
            closed_because=self.closed_because(),
            refused_edges=len(refused),
            refusals=tuple(Refusal(edge, refused[edge]) for edge in islice(refused, REFUSALS_MAX)),
            unreported_sites=tuple(self.unreported_sites()),
            waiting_sites=tuple(islice(self.waiting(), UNREPORTED_SITES_MAX)),
            contested_names=tuple(islice(self.contested(), UNREPORTED_SITES_MAX)),
            spent_tokens=self.spent_tokens.current(time.monotonic()),
            certificates=certificate_expiries(),
        )

    async def _read_producers(self) -> None:
        """Read the producer table before the first batch. If that fails, the first batch reads it again."""
        try:
            await self._producers.read_to_end()
        except TidegateError as error:
            _log.warning("producers_not_read", reason=str(error))

    def _log_once(self, event: str, edge: str, kind: str, reason: str) -> None:
        """Log one line for each edge and kind of refusal. The counters have the rest."""
        if (edge, kind) in self._logged_refusals:
            return
        if len(self._logged_refusals) >= LOGGED_REFUSALS_MAX:
            self._logged_refusals.clear()
        self._logged_refusals.add((edge, kind))
        _log.warning(event, edge=edge, kind=kind, reason=reason)

"""What a bridge does with the messages of edges, whatever transport they came through.

hello     -> a producer id if one is wanted, the streams -> welcome
batch     -> checks -> Produce -> ack, with the offset or an error
status    -> a record in a compacted topic
poll      -> outcomes into the core -> reply, with commands
check     -> the site list -> an answer, with the revocations of the edge's devices

`receive` never waits. A transport is told by `done` when the message was dealt with: for a batch when the core has
committed or refused it. Nothing is kept that edge or core do not have too.
"""

import asyncio
import contextlib
import time
from collections.abc import Callable
from functools import partial
from typing import Final, Self

import structlog

from tidegate_bridge.commands.convergence import Convergence
from tidegate_bridge.commands.downlink import REQUEST_TIMEOUT_MS, Downlink
from tidegate_bridge.commands.public_state import keep_public_state
from tidegate_bridge.errors import Chance
from tidegate_bridge.kafka.batch_lookup import BatchLookup
from tidegate_bridge.kafka.batch_search import BatchSearch
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.kafka.dispatcher import Dispatcher
from tidegate_bridge.kafka.duplicates import Duplicates
from tidegate_bridge.kafka.internal_streams import CompactedWriter
from tidegate_bridge.kafka.known_nodes import KnownNodes
from tidegate_bridge.kafka.retention import Retention
from tidegate_bridge.settings import BridgeSettings
from tidegate_bridge.status.batch_traces import BatchTraces
from tidegate_bridge.status.bridge_directory import BridgeDirectory
from tidegate_bridge.status.edge_reports import EdgeReports
from tidegate_bridge.status.own_reports import OwnReports
from tidegate_bridge.status.site_status import SiteStatus
from tidegate_bridge.status.stored_counter import StoredCounter
from tidegate_bridge.status.uplink_stats import RefusalLog, UplinkStats
from tidegate_bridge.uplink.authorization import BatchAuthorizer
from tidegate_bridge.uplink.batch_checks import StreamPolicy
from tidegate_bridge.uplink.batch_intake import BatchIntake, Done, Publish
from tidegate_bridge.uplink.births import Births
from tidegate_bridge.uplink.certificate_checks import CertificateChecks
from tidegate_bridge.uplink.greeter import Greeter, read_hello
from tidegate_bridge.uplink.handshake import Handshakes
from tidegate_bridge.uplink.latest_values import LatestValues
from tidegate_bridge.uplink.overload import Overload
from tidegate_bridge.uplink.producers import Producers
from tidegate_bridge.uplink.reader_mappings import ReaderMappings
from tidegate_bridge.uplink.receipt_checks import ReceiptChecks
from tidegate_bridge.uplink.report_intake import ReportIntake
from tidegate_bridge.uplink.rollback_fence import Host, RollbackFence
from tidegate_bridge.uplink.site_keys import SiteKeys
from tidegate_bridge.uplink.stream_finder import StreamFinder
from tidegate_bridge.uplink.unanswered import Unanswered
from tidegate_bridge.uplink.verifier import Verifier
from tidegate_runtime.kafka_client.rights import principal
from tidegate_runtime.tasks import cancel_and_wait, spawn
from tidegate_runtime.tls.certificates import Certificate
from tidegate_wire.errors import TidegateError
from tidegate_wire.uplink.bridge_report import BridgeProcess
from tidegate_wire.uplink.certificate_check import Check
from tidegate_wire.uplink.event import BRIDGES_STREAM, EDGES_STREAM, PRODUCERS_STREAM
from tidegate_wire.uplink.messages import Feature, UplinkMessageError
from tidegate_wire.uplink.receipts import CHECK_REQUEST
from tidegate_wire.uplink.status_report import Call
from tidegate_wire.uplink.topics import UplinkKind, topic

GOODBYE_S: Final = 1.0
"""How long a stopping bridge tries to report that it stops. Otherwise monitors notice its silence."""

_log = structlog.get_logger()


def _nothing() -> None:
    """For transports that need not know when a message was dealt with."""


class UplinkService:
    """Builds the handlers of the edges' messages, and routes each message. `async with` starts and stops them."""

    certificate_checks: CertificateChecks | None = None
    """None unless this bridge answers certificate checks on the uplink."""

    def __init__(self, settings: BridgeSettings, publish: Publish, *, chance: Chance) -> None:
        self.forget: Callable[[str], None] = lambda _edge: None
        """Clears a site's retained status report."""
        self._cleared: set[str] = set()
        """The sites whose report was already cleared.

        This is not repeated at each subscription, because a broker that forbids it may disconnect.
        """
        self.stats = UplinkStats()
        self._refusal_log = RefusalLog(self.stats)
        self._publish = publish
        self._nodes = KnownNodes(settings)
        connect = partial(KafkaClient, self._nodes.bootstrap, chance=chance, login=settings.login())
        self.client = connect(request_timeout_ms=settings.request_timeout_ms, batch_bytes_max=settings.batch_bytes_max)
        self._verifier = Verifier(
            SiteKeys(settings.site_key_streams, settings.records_bytes_max), self.client.limits.codec
        )
        self.convergence: Convergence = Convergence(
            self.client, settings.name, settings.command_channels, lambda: self._edge_reports.has_read, chance
        )
        is_behind_broker = settings.broker is not None
        self.downlink = Downlink(
            self.client,
            partial(connect, request_timeout_ms=REQUEST_TIMEOUT_MS),
            settings.command_channels,
            lambda edge, payload: publish(topic(edge, UplinkKind.COMMAND), payload),
            self.convergence.note_outcome,
            is_behind_broker=is_behind_broker,
        )
        policy = StreamPolicy(settings.streams, partitions=settings.stream_partitions)
        streams = self._streams = StreamFinder(self.client, policy, edge_streams_max=settings.edge_streams_max)
        self._retention = Retention(
            self.client, partial(connect, request_timeout_ms=settings.request_timeout_ms), streams.ownership
        )
        self._lookup, search = BatchLookup(self.client), BatchSearch(self.client)
        self._producers = Producers(
            self.client, self._lookup, lambda topic_id: self._retention.end_offsets.get(topic_id, ())
        )
        streams.ownership.granted = self._producers.granted_topics
        self._duplicates = Duplicates(self.client, self._producers, search)
        self.directory = BridgeDirectory(
            self.client, lambda edge, payload: publish(topic(edge, UplinkKind.WELCOME), payload), settings
        )
        started_ms = time.time_ns() // 1_000_000
        process = None if is_behind_broker else BridgeProcess(settings.name, started_ms)
        self._edge_reports = EdgeReports(self.client, self._send_call, process=process, chance=chance)
        self.roster = self._edge_reports.roster
        self._fence = self._make_fence(is_behind_broker=is_behind_broker)
        self.sites = SiteStatus(self._edge_reports)
        self._report_intake = ReportIntake(
            self._edge_reports, fence=self._fence, sites=self.sites, refusal_log=self._refusal_log, stats=self.stats
        )
        self._traces = BatchTraces(self.client, settings.name)
        self._dispatcher = Dispatcher(
            self.client,
            self._traces,
            self._duplicates,
            self._fence,
            ownership=streams.ownership,
            counter=StoredCounter(self.stats),
            produce_timeout_ms=settings.request_timeout_ms,
            retry_ms=settings.retry_ms,
            chance=chance,
        )
        self._births = Births(self.client, chance=chance)
        self._mappings = ReaderMappings(self.client, chance=chance)
        self._keep_public_state = partial(keep_public_state, self.client, settings.command_channels, chance)
        self._latest = LatestValues(self.client, streams, self._mappings)
        self._authorizer = BatchAuthorizer(
            self.client,
            self._producers,
            streams,
            self._dispatcher.submit,
            fence=self._fence,
            births=self._births,
            mappings=self._mappings,
            retry_ms=settings.retry_ms,
            chance=chance,
        )
        self._greeter = Greeter(
            settings,
            publish,
            roster=self.roster,
            directory=self.directory,
            downlink=self.downlink,
            refusals=self.sites.refusals,
        )
        unanswered = Unanswered(2 * settings.connections_max)
        self.batches = BatchIntake(
            settings,
            publish,
            verifier=self._verifier,
            fence=self._fence,
            authorizer=self._authorizer,
            latest=self._latest,
            producers=self._producers,
            duplicates=self._duplicates,
            refusals=self.sites.refusals,
            refusal_log=self._refusal_log,
            stats=self.stats,
            unanswered=unanswered,
        )
        self._hellos = Handshakes(
            self.client,
            self._producers,
            streams,
            self._greeter.send_welcome,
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
            unanswered=unanswered,
            keeps_waiting=self.batches.keeps_waiting,
        )
        self.own_reports = OwnReports(
            settings,
            CompactedWriter(self.client, BRIDGES_STREAM, chance=chance),
            started_ms=started_ms,
            stats=self.stats,
            sites=self.sites,
            roster=self.roster,
            batches=self.batches,
            dispatcher=self._dispatcher,
            site_keys=self._verifier.site_keys,
            streams=streams,
            retention=self._retention,
        )
        self.overload = Overload(
            settings,
            unanswered,
            batches=self.batches,
            handshakes=self._hellos,
            has_unwritten_report=lambda: self.own_reports.writer.has_unwritten,
            other_bridges=lambda: self.directory.others,
        )
        self.own_reports.load = self.overload.load
        self._tasks: list[asyncio.Task[None]] = []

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
        self._tasks = [
            spawn(self._report_intake.pacing.run()),
            spawn(self._edge_reports.run()),
            spawn(self._edge_reports.writer.run()),
            spawn(self.own_reports.writer.run()),
            spawn(self.own_reports.run()),
            spawn(self._traces.run()),
            spawn(self._births.run()),
            spawn(self._mappings.run()),
            spawn(self._keep_public_state()),
            spawn(self._retention.run()),
            spawn(self._streams.catalog.run()),
            spawn(self.downlink.run()),
            spawn(self.convergence.run()),
            spawn(self._nodes.follow(self.client.nodes)),
            spawn(self._read_producers()),
            spawn(self._producers.run(self.roster.is_away, partial(self._fence.settle_for, PRODUCERS_STREAM))),
            spawn(self._fence.run()),
            spawn(self.overload.run()),
        ]
        if Feature.BRIDGES in self._greeter.features:
            self._tasks += [spawn(self.directory.run()), spawn(self.overload.compare())]
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._hellos.close()  # handshakes wait for requests that end with the tasks
        await cancel_and_wait(self._tasks)
        self._verifier.close()
        async with contextlib.AsyncExitStack() as closing:  # it closes the client last, whatever fails before
            for one in (self.client, self._lookup, self._dispatcher, self._producers):
                closing.push_async_callback(one.close)
            for intake in (self._streams.ownership, self._latest, self._authorizer):
                closing.push_async_callback(intake.close)
            await self._say_goodbye()

    @property
    def core_connections(self) -> int:
        """Core nodes to which there is a connection."""
        return self.client.connections

    async def ask_core(self) -> None:
        """Return when the core has answered a request.

        Raises:
            CoreUnreachable: none of its nodes does.
        """
        await self.client.refresh(())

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
        if edge in self.sites.shut_out:
            if kind is not UplinkKind.STATUS_REPORT:
                self._refusal_log.once(
                    "site_refused", edge, kind.value, "it was removed; `tidegate site add` lets it join again"
                )
            elif payload and not (is_retained and edge in self._cleared):
                self._cleared.add(edge)
                self.forget(edge)
            done()
            return
        try:
            if kind is UplinkKind.BATCH:
                self.batches.receive(edge, payload, done)
                return
            if kind is UplinkKind.HELLO:
                self.stats.passed_over += not self._hellos.put(read_hello(edge, payload, peer), len(payload))
            elif kind is UplinkKind.POLL:
                self.stats.passed_over += not self.downlink.put(edge, payload)
            elif kind is UplinkKind.STATUS_REPORT and payload:  # an empty one clears what a broker retains
                self._report_intake.receive(edge, payload, is_retained=is_retained)
        except UplinkMessageError as error:
            self._refusal_log.unreadable(edge, kind, error)
        done()

    def receive_check(self, edge: str, payload: bytes, certificate: Certificate | None) -> None:
        """Take a certificate check, with the certificate that its connection has presented."""
        if self.certificate_checks is not None and certificate is not None:
            try:
                self.certificate_checks.put(edge, certificate, Check.decode(payload))
            except UplinkMessageError as error:
                self._refusal_log.unreadable(edge, UplinkKind.CHECK, error)

    def _forget_history(self, *, is_rolled_back: bool) -> None:
        self._producers.forget_history(is_rolled_back=is_rolled_back)
        self._duplicates.forget()
        self._report_intake.withdraw_claims()

    def _send_call(self, edge: str, call: Call) -> None:
        self._publish(topic(edge, UplinkKind.WELCOME), call.encode())

    async def _say_goodbye(self) -> None:
        """Flush the edges' last status reports, and report that this bridge stops if it has ever reported."""
        self._report_intake.pacing.flush()
        self.own_reports.put_offline()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(GOODBYE_S):
                await asyncio.gather(
                    self._edge_reports.writer.flush(),
                    self.own_reports.writer.flush(),
                    self._producers.flush(),
                    self._births.flush(),
                    return_exceptions=True,  # otherwise a failure would leave the others running, or skip the closing
                )

    async def _read_producers(self) -> None:
        """Read the producer table before the first batch. If that fails, the first batch reads it again."""
        try:
            await self._producers.read_to_end()
        except TidegateError as error:
            _log.warning("producers_not_read", reason=str(error))

"""Writes the bridge's own status reports to `tidegate.bridges`."""

import asyncio
import time
from collections.abc import Callable
from itertools import islice

from tidegate_bridge.kafka.dispatcher import Dispatcher
from tidegate_bridge.kafka.internal_streams import CompactedWriter
from tidegate_bridge.kafka.retention import Retention
from tidegate_bridge.settings import BridgeSettings
from tidegate_bridge.status.batch_traces import REPORT_INTERVAL_S, SOFTWARE, quantile_ms
from tidegate_bridge.status.edge_roster import EdgeRoster
from tidegate_bridge.status.site_status import SiteStatus
from tidegate_bridge.status.uplink_stats import UplinkStats
from tidegate_bridge.uplink.batch_intake import BatchIntake
from tidegate_bridge.uplink.site_keys import SiteKeys
from tidegate_bridge.uplink.stream_finder import StreamFinder
from tidegate_runtime.observability.metric import Distribution
from tidegate_runtime.tls.identity import certificate_expiries
from tidegate_wire.uplink.bridge_report import REFUSALS_MAX, UNREPORTED_SITES_MAX, BridgeLoad, BridgeReport, Refusal


class OwnReports:
    """`run` queues a report at each interval, and `writer.run` writes it."""

    def __init__(
        self,
        settings: BridgeSettings,
        writer: CompactedWriter,
        *,
        started_ms: int,
        stats: UplinkStats,
        sites: SiteStatus,
        roster: EdgeRoster,
        batches: BatchIntake,
        dispatcher: Dispatcher,
        site_keys: SiteKeys,
        streams: StreamFinder,
        retention: Retention,
    ) -> None:
        self.further_warnings: Callable[[], tuple[str, ...]] = tuple
        self.load: Callable[[], BridgeLoad] = BridgeLoad
        self.writer = writer
        self._name = settings.name
        self._is_behind_broker = settings.broker is not None
        self._advertised = settings.advertised
        self._spread_sites = settings.spread_sites
        self._started_ms = started_ms
        self._stats = stats
        self._sites = sites
        self._roster = roster
        self._batches = batches
        self._dispatcher = dispatcher
        self._site_keys = site_keys
        self._streams = streams
        self._retention = retention
        self._has_reported = False

    @property
    def produce_seconds(self) -> Distribution:
        """How long Produce requests took."""
        return self._dispatcher.produce_seconds.distribution()

    async def run(self) -> None:
        """Work until cancelled."""
        before = self.produce_seconds
        while True:
            await asyncio.sleep(REPORT_INTERVAL_S)
            now = self.produce_seconds
            self.writer.put(self._name, self._own_report(online=True, before=before, now=now).encode())
            self._has_reported = True
            before = now

    def put_offline(self) -> None:
        """Queue the report that this bridge stops, if it has ever reported."""
        now = self.produce_seconds
        if self._has_reported:
            self.writer.put(self._name, self._own_report(online=False, before=now, now=now).encode())

    def _own_report(self, *, online: bool, before: Distribution, now: Distribution) -> BridgeReport:
        stats, refused = self._stats, self._sites.refused_edges()
        return BridgeReport(
            bridge=self._name,
            online=online,
            time_ms=time.time_ns() // 1_000_000,
            started_ms=self._started_ms,
            software=SOFTWARE,
            interval_ms=round(REPORT_INTERVAL_S * 1000),
            through_broker=self._is_behind_broker,
            edges_online=self._roster.online,
            batches=stats.stored,
            events=stats.stored_events,
            size_bytes=stats.stored_bytes,
            refused_batches=stats.refused.total(),
            batches_in_flight=self._batches.in_flight[0],
            produce_p50_ms=quantile_ms(before, now, 0.5),
            produce_p99_ms=quantile_ms(before, now, 0.99),
            uplink_address=self._advertised.uplink,
            join_address=self._advertised.join,
            shared_address=self._advertised.shared,
            spread_sites=self._spread_sites,
            site_key_streams=self._site_keys.patterns,
            warnings=self._streams.warnings + self._retention.warnings + self.further_warnings(),
            closed_because=self._sites.closed_because(),
            closed_code=self._sites.closed_code(),
            refused_edges=len(refused),
            refusals=tuple(Refusal(edge, refused[edge]) for edge in islice(refused, REFUSALS_MAX)),
            unreported_sites=tuple(self._sites.unreported_sites()),
            waiting_sites=tuple(islice(self._sites.waiting(), UNREPORTED_SITES_MAX)),
            contested_names=tuple(islice(self._sites.contested(), UNREPORTED_SITES_MAX)),
            spent_tokens=self._sites.spent_tokens.current(time.monotonic()),
            certificates=certificate_expiries(),
            load=self.load(),
        )

"""Writes edges' status reports to `tidegate.edges`, and asks edges for fresh ones while a monitor is open.

The bridge also reads `tidegate.edges`. There it finds tombstones, last wills that another bridge wrote too late, and
the reports that a broker delivered to other bridges. It does not decode the reports of other bridges' edges.
"""

import asyncio
import time
from collections.abc import Callable, Iterable
from dataclasses import replace
from itertools import islice
from typing import Final

import structlog

from tidegate_bridge.errors import Chance, CoreRefused
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.kafka.internal_streams import CompactedWriter, StreamReader
from tidegate_bridge.status.brief_requests import BriefRequests
from tidegate_bridge.status.bulk_requests import STEPS_PER_ROUND, BulkRequests
from tidegate_bridge.status.edge_roster import EDGES_MAX, UNNAMED_WATCHED_MAX, EdgeRoster
from tidegate_bridge.status.report_digests import ReportDigests, decode_record, edge_of, last_two_of_each
from tidegate_bridge.status.unchecked_reports import without_claims
from tidegate_wire.errors import TidegateError
from tidegate_wire.records import Record
from tidegate_wire.uplink.bridge_report import HAD_ACCOUNTS, BridgeProcess
from tidegate_wire.uplink.event import EDGES_STREAM
from tidegate_wire.uplink.json_fields import from_portable_json
from tidegate_wire.uplink.status_report import (
    WATCH_MS,
    WATCH_RENEWAL_MS,
    WATCHES_STREAM,
    Call,
    StatusReport,
    UplinkMessageError,
    Watch,
    check_devices,
)

POLL_S: Final = 1.0
"""The streams are polled, because a waiting Fetch would delay later Produce requests on its connection."""

RECONNECT_S: Final = 40.0
"""How long after its start a bridge waits for its edges to reconnect, before it writes their last wills."""

_log = structlog.get_logger()


def read_edges_report(edge: str, payload: bytes) -> StatusReport:
    """Check a report that an edge has sent, and return it without its devices.

    Raises:
        UplinkMessageError: not every reader could read it, or it names another edge.
    """
    fields = from_portable_json(payload, "presence")
    report = StatusReport.from_fields(fields, with_devices=False)
    check_devices(fields)
    if report.edge != edge:
        raise UplinkMessageError("presence: it names another edge than its topic does")
    return report


class EdgeReports:
    """Handles status reports. `run` reads the streams, `writer.run` writes, and `call(edge, call)` sends to an edge."""

    def __init__(
        self, client: KafkaClient, call: Callable[[str, Call], None], *, process: BridgeProcess | None, chance: Chance
    ) -> None:
        """`process` is None behind a broker, where the connections of edges outlive the bridge."""
        self.roster = EdgeRoster()
        self.writer = CompactedWriter(client, EDGES_STREAM, chance=chance, headers=self._headers)
        self._edges = StreamReader(client, EDGES_STREAM)
        self._watches = StreamReader(client, WATCHES_STREAM)
        self._call = call
        self._process = process
        self._name_header = process.headers()[0] if process else None
        self._digests = ReportDigests()
        self.has_read = False
        """Whether the roster knows every edge that has reported to this cluster."""
        self._orphans: dict[str, tuple[StatusReport, float]] = {}
        """The edges that were connected to an earlier run of this bridge, and have not reported since."""
        self._orphans_due_s = time.monotonic() + RECONNECT_S
        self._retained: dict[str, tuple[StatusReport, bytes]] = {}
        """The retained reports from the broker, which wait until the bridge has read what the core has."""
        self._has_read_watches = False
        self._brief = BriefRequests()
        self._bulk = BulkRequests(self.roster)

    def put(self, edge_report: StatusReport, payload: bytes, *, is_retained: bool) -> bool:
        """Queue a status report from an edge, or a retained one from a broker. Return False if too many are waiting."""
        self._retained.pop(edge_report.edge, None)
        if not is_retained:
            return self._take(edge_report, payload, is_retained=False)
        if len(self._retained) >= EDGES_MAX:
            return False
        self._retained[edge_report.edge] = (edge_report, payload)
        return True

    async def run(self) -> None:
        """Follow both streams until cancelled."""
        refusal = ""
        while True:
            try:
                await self._read_watches()
                await self._read_edges()
            except CoreRefused as error:
                if refusal != str(error):
                    hint = f"edges report every few seconds until it may read {WATCHES_STREAM} and {EDGES_STREAM}"
                    _log.warning("watches_not_read", reason=str(error), hint=hint)
                refusal = str(error)
                self._take_retained()
                self._watch_unmetered()
                await asyncio.sleep(WATCH_RENEWAL_MS / 1000)
            except TidegateError as error:  # the produce path already logs that the core is offline
                _log.debug("watches_not_read", reason=str(error))
            else:
                self._take_retained()
                self._write_missing_wills()
                self._notify_duplicate_ids()
            for _ in range(STEPS_PER_ROUND):
                for edge in self._bulk.due():
                    self._call(edge, Call(watched_for_ms=0))
                await asyncio.sleep(POLL_S / STEPS_PER_ROUND)

    def _take(self, edge_report: StatusReport, payload: bytes, *, is_retained: bool) -> bool:
        if not self.roster.is_news(edge_report, is_retained=is_retained):
            return True
        self._note(edge_report, time.time())
        if self._process is not None:
            self._digests.queued(edge_report, payload)
        return self.writer.put(edge_report.edge, payload)

    def _headers(self, edge: str, payload: bytes | None) -> list[tuple[bytes, bytes]]:
        headers = list(self._process.headers() if self._process else ()) + self._digests.headers(edge, payload)
        state = self.roster.state_of(edge)
        if edge in self.roster.had_accounts and (state is None or state.last.accounts != "present"):
            headers.append(HAD_ACCOUNTS)  # compaction deletes the report that proves it
        return headers

    def _write_missing_wills(self) -> None:
        """Write the last wills that this bridge's earlier run could not, for readers of `tidegate.edges` alone.

        A will has no session. So if the edge has just moved to another bridge, that one asks it for a new report.
        """
        if time.monotonic() < self._orphans_due_s:
            return
        orphans, self._orphans = self._orphans, {}
        known = self.roster.edges if orphans else {}
        for edge, (report, written_s) in orphans.items():
            if edge not in known:
                will = StatusReport(edge=edge, online=False, software=report.software)
                self.roster.note(report, written_s)
                self._take(will, will.encode(), is_retained=False)

    def _take_retained(self) -> None:
        retained, self._retained = self._retained, {}
        for edge_report, payload in retained.values():
            if not edge_report.has_receipts:
                self._take(edge_report, payload, is_retained=True)
            elif self.roster.is_news(edge_report, is_retained=True):  # perhaps the core has lost it, and events with it
                unchecked = without_claims(payload)
                self._take(StatusReport.decode(unchecked, with_devices=False), unchecked, is_retained=True)
                if edge_report.online:
                    self._call(edge_report.edge, Call(watched_for_ms=0))

    def _note(self, edge_report: StatusReport, time_s: float) -> None:
        self._check_will(edge_report)
        self.roster.note(edge_report, time_s)
        if edge_report.online and edge_report.watched is False:
            self._call_if_watched([edge_report.edge])

    def _check_will(self, edge_report: StatusReport) -> None:
        """Ask for a report from an edge that is connected although its last will was written.

        Otherwise it could appear offline for six hours.
        """
        if self.roster.is_late_will(edge_report):
            self._call(edge_report.edge, Call(watched_for_ms=0))

    def _notify_duplicate_ids(self) -> None:
        for edge, address, duplicate in self.roster.duplicate_id_calls(time.time()):
            self._call(edge, Call(watched_for_ms=0, twin_address=duplicate))
            if duplicate:
                log_duplicate_id(self.roster, edge, address, duplicate)

    def _call_if_watched(self, edges: Iterable[str]) -> None:
        now_s = time.monotonic()
        for edge in edges:
            if for_ms := self.roster.watched_for_ms(edge, now_s):
                self._call(edge, Call(watched_for_ms=for_ms))

    def _watch_unmetered(self) -> None:
        """Ask edges that are not metered for frequent reports, because it is unknown whether a monitor is watching."""
        edges = (edge for edge, state in self.roster.edges.items() if state.can_be_called and not state.last.metered)
        for edge in islice(edges, UNNAMED_WATCHED_MAX):
            self._call(edge, Call(watched_for_ms=WATCH_MS))

    async def _read_watches(self) -> None:
        watches: list[Watch] = []
        brief: list[str] = []
        once: set[str] = set()
        async for records in self._watches.read_on():
            for record in records:
                # The age of a record that existed at start-up is taken from its writer's clock.
                age_s = 0.0 if self._has_read_watches else max(0.0, time.time() - record.timestamp_ms / 1000)
                try:
                    watch = Watch.decode(record.value or b"")
                except UplinkMessageError as error:
                    self._watches.skips.record(record, str(error), "watch_unreadable")
                    continue
                if not (watch.brief or watch.once):
                    watches.append(watch)
                    self.roster.watch(watch, time.monotonic() - age_s)
                elif watch.once and 1000 * age_s < watch.for_ms:
                    once.update(self._bulk.take(watch.edges))
                elif 1000 * age_s < watch.for_ms:
                    brief += filter(self.roster.gives_brief_reports, watch.edges)
        self._has_read_watches = True
        for edge in once:
            self._call(edge, Call(watched_for_ms=0))
        for edge in self._brief.due(brief, time.monotonic()):
            self._call(edge, Call(watched_for_ms=0, brief=True))
        if watches:  # Only the edges that are named are called, so that one monitor does not renew all others' watches.
            edges = self.roster.edges
            named = {edge for watch in watches for edge in watch.edges or edges}
            self._call_if_watched(edge for edge in named if edge in edges and edges[edge].can_be_called)

    async def _read_edges(self) -> None:
        async for records in self._edges.read_on():
            for record in last_two_of_each(records):
                try:
                    self._read_edge(record)
                except UplinkMessageError as error:
                    self._edges.skips.record(record, str(error))
        self.has_read = True

    def _read_edge(self, record: Record) -> None:
        edge, roster = edge_of(record), self.roster
        # Behind a broker, every edge is this bridge's own, and its figures come from this stream.
        if self._process is None or record.value is None or edge in self._orphans or roster.may_have_moved(edge):
            has_news = True
        elif roster.is_own(edge):
            has_news = not self._digests.is_unchanged(edge, record)
        else:
            has_news = self._is_of_earlier_run(record) or (
                edge not in roster.had_accounts and (HAD_ACCOUNTS in record.headers or b'"present"' in record.value)
            )
        if has_news:
            self._decode_edge(edge, record)
            self._digests.decoded(edge, record)
        if self._process is not None and record.value is not None and not roster.is_own(edge):
            roster.note_elsewhere(edge)
            self._digests.forget(edge)

    def _is_of_earlier_run(self, record: Record) -> bool:
        if self._process is None or self._name_header not in record.headers:
            return False
        return BridgeProcess.from_headers(record.headers) not in (None, self._process)

    def _decode_edge(self, edge: str, record: Record) -> None:
        self.roster.set_removed(edge, is_removed=record.value is None)
        self._orphans.pop(edge, None)
        if (edge_report := decode_record(edge, record)) is None:
            return
        self.roster.note_accounts(edge_report, had_accounts=HAD_ACCOUNTS in record.headers)
        self.roster.note_written(edge_report, record.timestamp_ms / 1000)
        if self._process is None:
            self._note(edge_report, record.timestamp_ms / 1000)
        else:
            self._check_will(edge_report)
            if self._is_of_earlier_run(record) and edge_report.online and len(self._orphans) < EDGES_MAX:
                self._orphans[edge] = replace(edge_report, streams=()), record.timestamp_ms / 1000


def log_duplicate_id(roster: EdgeRoster, edge: str, address: str, other_address: str) -> None:
    """Log that two edges have one id, once for as long as that lasts."""
    if roster.note_duplicate_id(edge, time.monotonic()):
        reason = f"another edge has this id: {address} and {other_address}"
        _log.warning("edge_twin", edge=edge, kind="twin", reason=reason)

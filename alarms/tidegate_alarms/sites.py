"""Gives an engine what the gateway knows of its sites: their labels, restarts and progress.

All times are by the bridge's clock.
"""

import asyncio
from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime
from math import inf
from typing import Final, NamedTuple

import structlog

from tidegate import Event
from tidegate.alarms import Alarm
from tidegate.kafka_admin import KafkaAdmin
from tidegate.watches import write_watch
from tidegate.watermarks.complete_times import changed_edges
from tidegate.watermarks.lost_periods import reported_ms
from tidegate.watermarks.report_feed import ReportRecord
from tidegate_admin.fleet.desired.label_reader import LabelReader
from tidegate_admin.fleet.sites.labels import Labels
from tidegate_alarms.due_requests import RARE_PAUSE_MS, DueRequests, Link
from tidegate_alarms.engine import Engine
from tidegate_alarms.episodes import Change
from tidegate_alarms.problems import STALLED, Problem
from tidegate_wire.uplink.event import CLOCK_OFFSET_MS_MAX
from tidegate_wire.uplink.status_report import StatusReport

LATE_MS: Final = 120_000
STALLED_MS: Final = 90_000
"""An online site that is not metered has been asked several times within this time."""
_WILL_MS: Final = 70_000
_METERED_WILL_MS: Final = 370_000
"""With the default keep-alives, a last will is written within this time after the edge has stopped."""
_FILTERED: Final = ", or none that passed the site's filters; interval_s_max lets a steady value pass"

_log = structlog.get_logger()


class _Process(NamedTuple):
    started_ms: int
    """By the edge's clock, so it only identifies the process."""
    reported_ms: int
    start_ms: int
    """The start that the engine was given."""


class Sites:
    """Follows the sites for one engine. Its methods raise `TidegateError`."""

    def __init__(self, admin: KafkaAdmin, engine: Engine, *, needs_labels: bool) -> None:
        self.known: set[str] = set()
        """The sites that have reported, and were not removed."""
        self.complete_ms: dict[str, int] = {}
        self.labels: Mapping[str, Labels] = {}
        self._admin, self._engine = admin, engine
        self._labels, self._labels_lock = LabelReader(admin) if needs_labels else None, asyncio.Lock()
        self._with_events: set[str] = set()
        self._filtering: set[str] = set()
        self._offline_ms: dict[str, int] = {}
        self._returned_ms: dict[str, int] = {}
        self._online: dict[str, Link] = {}
        self._processes: dict[str, _Process] = {}
        self.requests = DueRequests(engine, self._online, self.complete_ms)
        self._taken: dict[str, tuple[int, int]] = {}
        """The offset and the time of each site's last record."""
        self._reported: set[str] = set()
        self._removed: set[str] = set()
        """The sites with a record, and those with a tombstone, since the last `advance`."""
        self._times: Mapping[str, datetime | None] = {}
        self._refusal = ""

    async def read_labels(self) -> None:
        """Bring the engine's labels up to date."""
        if self._labels is not None:
            async with self._labels_lock:
                if (labels := await self._labels.read_on()) is not self.labels:
                    self.labels = labels
                    self._engine.relabel(labels)

    async def prepare_for(self, events: Sequence[Event]) -> None:
        """A site that has just joined needs its labels before its first events."""
        if self._labels is not None and (new := {event.edge for event in events} - self._with_events):
            await self.read_labels()
            self._with_events |= new

    async def take_reports(self, records: Sequence[ReportRecord], *, is_first: bool) -> None:  # noqa: ARG002
        """Take status reports. Those that are read again are skipped, because old starts would seem to be new ones."""
        if any(event.device not in self.known for event, _ in records):
            await self.read_labels()  # otherwise a site that joins would cause a replay
        for event, report in records:
            site = event.device
            offset, written_ms = self._taken.get(site, (-1, 0))
            if event.offset <= offset and event.event_time_ms <= written_ms:
                continue
            self._taken[site] = event.offset, max(written_ms, event.event_time_ms)
            if report is not None:
                self.take_report(site, report, event.event_time_ms)
                continue
            self._removed.add(site)
            self.known.discard(site)
            self._online.pop(site, None)
            self._processes.pop(site, None)

    def drop_removed(self) -> None:
        """Forget the sites that were removed, and have not been added again."""
        for site in self._removed - self.known:
            self._engine.remove(site)
            self.requests.forget(site)
            self._taken.pop(site, None)
        self._removed.clear()

    def advance(self, times: Mapping[str, datetime | None]) -> None:
        """Pass on the sites' progress. A site that returns must first report whether it has restarted."""
        self.drop_removed()
        changed = sorted(changed_edges(self._times, times) | self._reported | self._engine.rescheduled)
        self._times, self._reported = times, set()
        for site in changed:
            if (time := times.get(site)) is not None and site in self.known:
                time_ms = round(1000 * time.timestamp())
                self.complete_ms[site] = min(time_ms, self._offline_ms.get(site, time_ms))
                self._engine.advance(site, self.complete_ms[site])
        self._engine.rescheduled.clear()
        self.requests.reconsider(changed)

    async def ask(self, sites: Sequence[str], now_ms: int) -> None:
        """Ask these online sites for one status report each."""
        for watch in self.requests.watches(sites):
            if not (refusal := await write_watch(self._admin, watch, "alarm service")):
                self.requests.asked(watch.edges, now_ms)
            elif refusal != self._refusal:
                _log.warning("sites_not_asked", reason=refusal, effect="alarms may wait for hours for a site's report")
            self._refusal = refusal

    def is_online(self, site: str) -> bool:
        """Whether the site's last report says that it is online."""
        return site in self._online

    def stalls(self, now_ms: int) -> Iterator[Problem]:
        """Yield the online sites at which an alarm has waited too long for the site's progress."""
        for site, link in self._online.items():
            expected_ms = now_ms - link.linger_ms - STALLED_MS - (RARE_PAUSE_MS if link.is_metered else 0)
            if self.complete_ms.get(site, 0) < expected_ms and self._engine.awaits(site, expected_ms):
                text = (
                    f"Edge {site} is online, but does not confirm that all of its events have arrived. "
                    "A silent sensor there raises no alarm until it does."
                )
                hint = f"Run `tidegate site doctor {site}`."
                yield Problem(f"edge:{site} {STALLED}", text, site, self.complete_ms.get(site), hint=hint)

    def record_of(self, change: Change, now_ms: int) -> Alarm:
        """Add what the site's reports say about a raise or a clear. A silence is the alarm without a value."""
        alarm = change.alarm
        doubt = _FILTERED if alarm.value is None and not alarm.unapplied_rules and alarm.site in self._filtering else ""
        return alarm.model_copy(
            update={"late": alarm.late or self._is_late(change, now_ms), "text": alarm.text + doubt}
        )

    def _is_late(self, change: Change, now_ms: int) -> bool:
        """Whether a raise or a clear was due long ago, or while its site was offline."""
        alarm, site, known_ms = change.alarm, change.alarm.site, change.known_ms
        due_ms, rule = alarm.raised_ms, self._engine.by_name.get(alarm.rule)
        if alarm.state == "cleared":
            due_ms = alarm.ended_ms + (rule.clear_after_ms if rule else 0) if alarm.ended_ms else known_ms
        return due_ms < now_ms - LATE_MS or (
            not max(now_ms - LATE_MS, self._returned_ms.get(site, 0))
            <= known_ms
            <= self._offline_ms.get(site, known_ms)
        )

    def take_report(self, site: str, report: StatusReport, written_ms: int) -> None:
        """Take one status report, and the time at which a bridge has written it."""
        self.known.add(site)
        self._reported.add(site)
        if any(stream.filtered for stream in report.streams):
            self._filtering.add(site)
        made_ms = reported_ms(report, written_ms)
        self._note_start(site, report, made_ms)
        link = self._online.pop(site, None)
        if report.online:
            self._online[site] = Link.of(report)
        elif link and report.session and not report.time_ms:  # a will without a session is from a restarted bridge
            self._note_will(site, written_ms - (_METERED_WILL_MS if link.is_metered else _WILL_MS))
        if not report.online:
            self._offline_ms.setdefault(site, written_ms)
        elif self._offline_ms.pop(site, None) is not None:
            self._returned_ms[site] = made_ms

    def _note_start(self, site: str, report: StatusReport, made_ms: int) -> None:
        """An older edge reports no steps of its clock. If its start is impossible, its first report stands for it."""
        if not report.started_ms or report.twin_address or report.hears_bridge is False:
            return
        before = self._processes.get(site, _Process(0, 0, 0))
        start_ms = before.start_ms
        if report.started_ms != before.started_ms:
            error_ms = report.clock_error_ms - report.clock_step_ms
            start_ms = report.started_ms - round(error_ms, -3)  # so that each report gives the same time
            is_possible = before.reported_ms - CLOCK_OFFSET_MS_MAX <= start_ms <= made_ms + CLOCK_OFFSET_MS_MAX
            start_ms = start_ms if is_possible else made_ms
            self._engine.note_start(site, start_ms)
        self._processes[site] = _Process(report.started_ms, made_ms, start_ms)
        if report.time_ms:
            self._engine.note_running(site, start_ms, made_ms)

    def _note_will(self, site: str, connected_ms: int) -> None:
        """The edge has run while it was connected. That time is an estimate, so it never reaches a due time."""
        if (process := self._processes.get(site)) and (due_ms := self._engine.due_ms(site, connected_ms)) < inf:
            self._engine.note_running(site, process.start_ms, min(connected_ms, round(due_ms) - CLOCK_OFFSET_MS_MAX))

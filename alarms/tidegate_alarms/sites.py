"""Gives an engine what the gateway knows of its sites: their labels, restarts and progress.

All times are by the bridge's clock.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from typing import Final, NamedTuple

from tidegate import Event
from tidegate.alarms import Alarm
from tidegate.kafka_admin import KafkaAdmin
from tidegate.kafka_admin.stream_tail import StreamTail
from tidegate.watches import write_watch
from tidegate.watermarks.lost_periods import reported_ms
from tidegate_admin.desired.label_reader import LabelReader
from tidegate_admin.sites.labels import Labels
from tidegate_alarms.engine import Engine
from tidegate_alarms.episodes import Change
from tidegate_alarms.findings import STALLED, Problem
from tidegate_wire.uplink.event import CLOCK_OFFSET_MS_MAX, EDGES_STREAM
from tidegate_wire.uplink.status_report import StatusReport, UplinkMessageError, Watch

LATE_MS: Final = 120_000
ASK_AGAIN_MS: Final = 300_000
STALLED_MS: Final = 90_000
"""An online site's progress is normally less than a minute old."""
_ASK_DELAY_MS: Final = 5_000
_ASKED_AT_ONCE: Final = 200
_FILTERED: Final = ", or none that passed the site's filters; interval_s_max lets a steady value pass"


class _Link(NamedTuple):
    is_metered: bool
    linger_ms: int


class _Process(NamedTuple):
    started_ms: int
    """By the edge's clock, so it only identifies the process."""
    reported_ms: int


class Sites:
    """Follows the sites for one engine. Its methods raise `TidegateError`."""

    def __init__(self, admin: KafkaAdmin, engine: Engine, *, needs_labels: bool) -> None:
        self.known: set[str] = set()
        """The sites that have reported, and were not removed."""
        self.complete_ms: dict[str, int] = {}
        self.labels: Mapping[str, Labels] = {}
        self._admin, self._engine = admin, engine
        self._reports, self._labels = StreamTail(admin, EDGES_STREAM), LabelReader(admin) if needs_labels else None
        self._with_events: set[str] = set()
        self._filtering: set[str] = set()
        self._offline_ms: dict[str, int] = {}
        self._returned_ms: dict[str, int] = {}
        self._online: dict[str, _Link] = {}
        self._processes: dict[str, _Process] = {}
        self._asked_ms: dict[str, int] = {}

    async def read_labels(self) -> None:
        """Bring the engine's labels up to date."""
        if self._labels is not None:
            self.labels = await self._labels.read_on()
            self._engine.relabel(self.labels)

    async def prepare_for(self, events: Sequence[Event]) -> None:
        """A site that has just joined needs its labels before its first events."""
        if self._labels is not None and (new := {event.edge for event in events} - self._with_events):
            await self.read_labels()
            self._with_events |= new

    async def read_reports(self) -> None:
        """Take the new status reports."""
        removed, has_labels = set(), False
        async for record in self._reports.read_on():
            site = (record.key or b"").decode(errors="replace")
            if record.value is None:
                removed.add(site)
                self.known.discard(site)
                self._online.pop(site, None)
                self._processes.pop(site, None)
                continue
            if site not in self.known and not has_labels:  # otherwise a site that joins would cause a replay
                await self.read_labels()
                has_labels = True
            with suppress(UplinkMessageError):
                self.take_report(site, StatusReport.decode(record.value, with_devices=False), record.timestamp_ms)
        for site in removed - self.known:
            self._engine.remove(site)

    def advance(self, times: Mapping[str, datetime | None]) -> None:
        """Pass on the sites' progress. A site that returns must first report whether it has restarted."""
        for site, time in times.items():
            if time is not None and site in self.known:
                time_ms = round(1000 * time.timestamp())
                self.complete_ms[site] = min(time_ms, self._offline_ms.get(site, time_ms))
                self._engine.advance(site, self.complete_ms[site])

    async def ask_metered(self, now_ms: int) -> None:
        """Ask a metered site for a report when an alarm depends on it. By itself, it reports only every few hours."""
        sites = [
            site
            for site, (is_metered, linger_ms) in self._online.items()
            if is_metered
            and now_ms - self._asked_ms.get(site, 0) > ASK_AGAIN_MS
            and self._engine.awaits(site, now_ms - linger_ms - _ASK_DELAY_MS)
        ][:_ASKED_AT_ONCE]
        await self.ask(sites, now_ms)

    async def ask(self, sites: Sequence[str], now_ms: int) -> None:
        """Ask these sites for one status report each."""
        for first in range(0, len(sites), _ASKED_AT_ONCE):
            some = tuple(sites[first : first + _ASKED_AT_ONCE])
            if not await write_watch(self._admin, Watch(edges=some, for_ms=3_000), "alarm service"):
                self._asked_ms |= dict.fromkeys(some, now_ms)

    def is_online(self, site: str) -> bool:
        """Whether the site's last report says that it is online."""
        return site in self._online

    def stalls(self, now_ms: int) -> Iterator[Problem]:
        """Yield the online sites at which an alarm has waited too long for the site's progress."""
        for site, (is_metered, linger_ms) in self._online.items():
            expected_ms = now_ms - linger_ms - STALLED_MS - (ASK_AGAIN_MS if is_metered else 0)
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
        return alarm.model_copy(update={"late": self._is_late(change, now_ms), "text": alarm.text + doubt})

    def _is_late(self, change: Change, now_ms: int) -> bool:
        """Whether a raise or a clear has happened long ago, or while its site was offline."""
        site, known_ms = change.alarm.site, change.known_ms
        return (
            not max(now_ms - LATE_MS, self._returned_ms.get(site, 0))
            <= known_ms
            <= self._offline_ms.get(site, known_ms)
        )

    def take_report(self, site: str, report: StatusReport, written_ms: int) -> None:
        """Take one status report, and the time at which a bridge has written it."""
        self.known.add(site)
        if any(stream.filtered for stream in report.streams):
            self._filtering.add(site)
        made_ms = reported_ms(report, written_ms)
        self._note_start(site, report, made_ms)
        self._online.pop(site, None)
        if report.online:
            self._online[site] = _Link(report.metered, report.linger_ms or 0)
        if not report.online:
            self._offline_ms.setdefault(site, written_ms)
        elif self._offline_ms.pop(site, None) is not None:
            self._returned_ms[site] = made_ms

    def _note_start(self, site: str, report: StatusReport, made_ms: int) -> None:
        """An older edge reports no steps of its clock. If its start is impossible, its first report stands for it."""
        if not report.started_ms or report.twin_address or report.hears_bridge is False:
            return
        before = self._processes.get(site, _Process(0, 0))
        self._processes[site] = _Process(report.started_ms, made_ms)
        if report.started_ms != before.started_ms:
            error_ms = report.clock_error_ms - report.clock_step_ms
            start_ms = report.started_ms - round(error_ms, -3)  # so that each report gives the same time
            is_possible = before.reported_ms - CLOCK_OFFSET_MS_MAX <= start_ms <= made_ms + CLOCK_OFFSET_MS_MAX
            self._engine.note_start(site, start_ms if is_possible else made_ms)

"""Gives an engine what the gateway knows of its sites: their labels, restarts and progress."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from typing import Final

from tidegate import Event
from tidegate.alarms import Alarm
from tidegate.kafka_admin import KafkaAdmin
from tidegate.kafka_admin.stream_tail import StreamTail
from tidegate.watches import write_watch
from tidegate_admin.desired.label_reader import LabelReader
from tidegate_alarms.engine import Engine
from tidegate_alarms.episodes import Change
from tidegate_wire.uplink.event import EDGES_STREAM
from tidegate_wire.uplink.status_report import StatusReport, UplinkMessageError, Watch

LATE_MS: Final = 120_000
ASK_AGAIN_MS: Final = 300_000
_ASK_DELAY_MS: Final = 5_000
_ASKED_AT_ONCE: Final = 200
_FILTERED: Final = ", or none that passed the site's filters; interval_s_max lets a steady value pass"


class Sites:
    """Follows the sites for one engine. Its methods raise `TidegateError`."""

    def __init__(self, admin: KafkaAdmin, engine: Engine, *, needs_labels: bool) -> None:
        self.known: set[str] = set()
        """The sites that have reported, and were not removed."""
        self.complete_ms: dict[str, int] = {}
        self._admin, self._engine = admin, engine
        self._reports, self._labels = StreamTail(admin, EDGES_STREAM), LabelReader(admin) if needs_labels else None
        self._with_events: set[str] = set()
        self._filtering: set[str] = set()
        self._offline_ms: dict[str, int] = {}
        self._returned_ms: dict[str, int] = {}
        self._metered_linger_ms: dict[str, int] = {}
        self._asked_ms: dict[str, int] = {}

    async def read_labels(self) -> None:
        """Bring the engine's labels up to date."""
        if self._labels is not None:
            self._engine.relabel(await self._labels.read_on())

    async def prepare_for(self, events: Sequence[Event]) -> None:
        """A site that has just joined needs its labels before its first events."""
        if self._labels is not None and (new := {event.edge for event in events} - self._with_events):
            await self.read_labels()
            self._with_events |= new

    async def read_reports(self) -> None:
        """Take the new status reports."""
        removed = set()
        async for record in self._reports.read_on():
            site = (record.key or b"").decode(errors="replace")
            if record.value is None:
                removed.add(site)
                self.known.discard(site)
                continue
            with suppress(UplinkMessageError):
                self._take(site, StatusReport.decode(record.value, with_devices=False), record.timestamp_ms)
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
            for site, linger_ms in self._metered_linger_ms.items()
            if now_ms - self._asked_ms.get(site, 0) > ASK_AGAIN_MS
            and self._engine.awaits(site, now_ms - linger_ms - _ASK_DELAY_MS)
        ][:_ASKED_AT_ONCE]
        if sites and not await write_watch(self._admin, Watch(edges=tuple(sites), for_ms=3_000), "alarm service"):
            self._asked_ms |= dict.fromkeys(sites, now_ms)

    def record_of(self, change: Change, now_ms: int) -> Alarm:
        """Add what the site's reports say about a raise or a clear. A silence is the alarm without a value."""
        alarm = change.alarm
        doubt = _FILTERED if alarm.value is None and alarm.site in self._filtering else ""
        return alarm.model_copy(update={"late": self._is_late(change, now_ms), "text": alarm.text + doubt})

    def _is_late(self, change: Change, now_ms: int) -> bool:
        """Whether a raise or a clear has happened long ago, or while its site was offline."""
        site, known_ms = change.alarm.site, change.known_ms
        return (
            not max(now_ms - LATE_MS, self._returned_ms.get(site, 0))
            <= known_ms
            <= self._offline_ms.get(site, known_ms)
        )

    def _take(self, site: str, report: StatusReport, written_ms: int) -> None:
        self.known.add(site)
        if any(stream.filtered for stream in report.streams):
            self._filtering.add(site)
        if report.started_ms:
            self._engine.note_start(site, report.started_ms)
        self._metered_linger_ms.pop(site, None)
        if report.online and report.metered:
            self._metered_linger_ms[site] = report.linger_ms or 0
        if not report.online:
            self._offline_ms.setdefault(site, written_ms)
        elif self._offline_ms.pop(site, None) is not None:
            self._returned_ms[site] = report.time_ms

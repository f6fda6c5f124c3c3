"""Holds the one rule that decides whether a site is online. It does no I/O.

An idle edge reports only every few hours, and its bridge writes its last will when the connection breaks. So a report
that says "online" stays true only while the bridge that would write the last will keeps running. The rule therefore
combines `tidegate.edges` with `tidegate.bridges`, and costs no traffic on the uplink.
"""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Final, NamedTuple

from tidegate_wire.uplink.bridge_report import INTERVAL_MS, MISSED_REPORTS, BridgeProcess, BridgeReport
from tidegate_wire.uplink.status_report import StatusReport, UplinkMessageError
lazy from tidegate_values.event import Event

SILENT_AFTER_MS: Final = 9_000
"""After this long without a report, an edge that reports every 5 seconds is silent. It scales with longer intervals."""

_USUAL_INTERVAL_MS: Final = 5_000
_FRESH_MS: Final = MISSED_REPORTS * INTERVAL_MS
"""A report of this age proves by itself that a bridge runs. That bridge may not have written its own report yet."""
_FAILOVER_MS: Final = 45_000
"""The time that a site gets to move from a failed bridge to one that runs. A restarted bridge may have a new name."""


class SiteState(StrEnum):
    """Names the states of a site."""

    ONLINE = "online"
    SILENT = "silent"
    """It was online, and nothing confirms that it still is: its report is overdue, or its bridge does not report."""
    OFFLINE = "offline"
    """Its connection has ended."""
    UNKNOWN = "unknown"
    """It has never reported."""


class SiteLiveness(NamedTuple):
    """Holds a site's state, and the evidence for it."""

    state: SiteState
    since_ms: int | None = None
    """When a site that is not online was last known to be, if that is known."""
    reason: str = ""
    """Why the site is not online, unless it has reported that itself."""


class SiteRecord(NamedTuple):
    """Holds a site's last record in `tidegate.edges`."""

    report: StatusReport
    written_ms: int
    writer: BridgeProcess | None = None


class BridgeRecord(NamedTuple):
    """Holds a bridge's last record in `tidegate.bridges`."""

    report: BridgeReport
    written_ms: int

    def is_running(self, now_ms: int) -> bool:
        """Return whether the bridge has reported lately, and has not stopped."""
        return self.report.is_running(now_ms - self.written_ms)


def unreported_sites(bridges: Mapping[str, BridgeRecord], now_ms: int) -> set[str]:
    """Return the sites that had joined and had not reported when the running bridges last checked."""
    return {name for one in bridges.values() if one.is_running(now_ms) for name in one.report.unreported_sites}


_ONLINE: Final = SiteLiveness(SiteState.ONLINE)


class SiteRule:
    """Judges sites at one moment.

    Args:
        sites: The last record of every site.
        bridges: The last record of every bridge. If the caller may not read them, it is None, and each site's own
            report decides.
        now_ms: The time at which the records were read.
    """

    def __init__(self, sites: Iterable[SiteRecord], bridges: Mapping[str, BridgeRecord] | None, now_ms: int) -> None:
        self._bridges, self._are_bridges_known, self._now_ms = bridges or {}, bridges is not None, now_ms
        running = [one for one in self._bridges.values() if one.is_running(now_ms)]
        self._is_any_running = bool(running)
        # Bridges behind a broker, and older ones, do not name themselves in the records that they write.
        unnamed = [one for one in running if one.report.through_broker is not False]
        starts_ms = [0 if one.report.through_broker else one.report.started_ms or 0 for one in unnamed]
        self._first_start_ms = min(starts_ms, default=None)
        stopped = [one for one in self._bridges.values() if not one.is_running(now_ms)]
        self._last_stop_ms = max((one.written_ms for one in stopped if one.report.through_broker), default=0)
        """Until then, a bridge behind a broker would have written a site's last will."""
        self._earlier = SiteState.OFFLINE
        """The state of a site whose report is older than all of those bridges."""
        if self._first_start_ms:
            counted_ms = max(one.written_ms for one in unnamed)
            times_ms = [one.written_ms for one in sites if one.report.online and one.writer is None]
            counted = sum(one.report.edges_online for one in unnamed)
            if counted >= sum(time_ms <= counted_ms for time_ms in times_ms):
                self._earlier = SiteState.ONLINE  # a broker has kept their connections
            elif counted > sum(time_ms >= self._first_start_ms for time_ms in times_ms):
                self._earlier = SiteState.SILENT

    def judge(self, site: SiteRecord, *, heard_ms: int | None = None, is_unanswered: bool = False) -> SiteLiveness:
        """Return the state of a site.

        Args:
            site: Its last record.
            heard_ms: When that record arrived, if the caller follows the stream. Clocks then need not agree.
            is_unanswered: Whether the caller has asked the site for a report in vain.
        """
        report = site.report
        if not report.online:
            return SiteLiveness(SiteState.OFFLINE, site.written_ms)
        age_ms = self._now_ms - (heard_ms or site.written_ms)
        verdict = self._by_bridges(site, is_fresh=age_ms <= _FRESH_MS)
        is_overdue = age_ms > SILENT_AFTER_MS * max(1, (report.interval_ms or 0) / _USUAL_INTERVAL_MS)
        if verdict.state is SiteState.ONLINE and (is_overdue or is_unanswered):
            since_ms = None if report.watched is False else heard_ms or site.written_ms
            return SiteLiveness(SiteState.SILENT, since_ms, "its uplink is down, or no bridge answers it")
        return verdict

    def _by_bridges(self, site: SiteRecord, *, is_fresh: bool) -> SiteLiveness:
        if site.writer is not None and self._are_bridges_known:
            return self._by_own_bridge(site, site.writer, is_fresh=is_fresh)
        if (
            is_fresh
            or not self._are_bridges_known
            or (self._first_start_ms is not None and site.written_ms >= self._first_start_ms)
        ):
            return _ONLINE
        if not self._is_any_running:
            return SiteLiveness(SiteState.SILENT, None, "no bridge is running")
        if self._earlier is SiteState.ONLINE:
            return _ONLINE
        since_ms = self._first_start_ms or (self._last_stop_ms if self._last_stop_ms > site.written_ms else None)
        return SiteLiveness(self._earlier, since_ms, "it has not reported since its bridge stopped")

    def _by_own_bridge(self, site: SiteRecord, writer: BridgeProcess, *, is_fresh: bool) -> SiteLiveness:
        name, bridge = writer.bridge, self._bridges.get(writer.bridge)
        is_same_run = bridge is not None and bridge.report.started_ms == writer.started_ms
        if bridge is None and self._now_ms - site.written_ms > _FAILOVER_MS:
            return SiteLiveness(SiteState.OFFLINE, None, f"its bridge {name} is gone")
        if bridge is None or (not is_same_run and bridge.written_ms <= site.written_ms):
            return _ONLINE if is_fresh else SiteLiveness(SiteState.SILENT, None, f"its bridge {name} does not report")
        if not is_same_run:
            reason = f"it has not reconnected since bridge {name} restarted"
            return SiteLiveness(SiteState.OFFLINE, bridge.report.started_ms, reason)
        if not bridge.report.online:
            return SiteLiveness(
                SiteState.OFFLINE, bridge.written_ms, f"it has not reconnected since bridge {name} stopped"
            )
        if is_fresh or bridge.is_running(self._now_ms):
            return _ONLINE
        if self._is_any_running and self._now_ms - bridge.written_ms > _FAILOVER_MS:
            return SiteLiveness(
                SiteState.OFFLINE, bridge.written_ms, f"it has not reconnected since bridge {name} failed"
            )
        return SiteLiveness(SiteState.SILENT, bridge.written_ms, f"its bridge {name} does not report")


@dataclass(frozen=True, slots=True, kw_only=True)
class SiteStatus:
    """Describes a site: its state, and its last status report."""

    name: str
    state: SiteState
    since_ms: int | None = None
    """When a site that is not online was last known to be, if that is known."""
    reason: str = ""
    """Why the site is not online, unless it has reported that itself."""
    software: str = ""
    """The software that the site last reported. A last will names none, so this may come from an earlier report."""
    report: StatusReport | None = None
    """The last status report, without its devices. It is None if the site has never reported."""

    @property
    def online(self) -> bool:
        """Whether the site is known to be online."""
        return self.state is SiteState.ONLINE


class LastReports:
    """Collects the last records of `tidegate.edges` and `tidegate.bridges`, for a caller that reads them once."""

    def __init__(self) -> None:
        self._edges: dict[str, tuple[Event, ...]] = {}
        self._bridges: dict[str, Event] = {}

    def add_edge(self, event: Event) -> None:
        """Take a record of `tidegate.edges`."""
        if event.deleted:
            self._edges.pop(event.device, None)
        else:
            self._edges[event.device] = (*self._edges.get(event.device, ())[-3:], event)

    def add_bridge(self, event: Event) -> None:
        """Take a record of `tidegate.bridges`."""
        self._bridges[event.device] = event

    def bridges(self) -> dict[str, BridgeRecord]:
        """Return the last record of each bridge that was not removed."""
        return {
            report.bridge: BridgeRecord(report, event.event_time_ms)
            for key, event in self._bridges.items()
            if (report := BridgeReport.decode(key, event.payload, event.event_time_ms))
        }

    def sites(self, now_ms: int, *, has_read_bridges: bool = True) -> dict[str, SiteStatus]:
        """Return the status of each site that was not removed, ordered by name."""
        records: dict[str, SiteRecord] = {}
        software: dict[str, str] = {}
        for name, events in self._edges.items():
            for event in reversed(events):
                with suppress(UplinkMessageError):  # a record from another producer
                    report = StatusReport.decode(event.payload, with_devices=False)
                    writer = BridgeProcess.from_headers(event.headers)
                    records.setdefault(name, SiteRecord(report, event.event_time_ms, writer))
                    if report.software:
                        software[name] = report.software
                        break
        bridges = self.bridges()
        rule = SiteRule(records.values(), bridges if has_read_bridges else None, now_ms)
        sites = {name: SiteStatus(name=name, state=SiteState.UNKNOWN) for name in unreported_sites(bridges, now_ms)}
        for name, record in records.items():
            state, since_ms, reason = rule.judge(record)
            report = replace(record.report, time_ms=record.report.time_ms or record.written_ms)
            sites[name] = SiteStatus(
                name=name, state=state, since_ms=since_ms, reason=reason, software=software.get(name, ""), report=report
            )
        return dict(sorted(sites.items()))

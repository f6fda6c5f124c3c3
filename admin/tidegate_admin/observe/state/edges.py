"""Tracks the edges from their status reports. It does no I/O.

A rate is the difference between two reports by the edge's own clock, so old reports can be read all at once. The last
will of an edge holds no figures, so the figures of its last full report are shown with it.

`tidegate.site_state` decides whether an edge is online. The monitor adds one piece of evidence to that rule: an edge
that does not answer its request for reports.
"""

import heapq
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from operator import attrgetter
from typing import Final, NamedTuple

from tidegate.site_state import BridgeRecord, SiteLiveness, SiteRecord, SiteRule, SiteState
from tidegate.watermarks.complete_times import CompleteTimes
from tidegate.watermarks.lost_periods import LostPeriod, UnknownPeriod
from tidegate_admin.observe.state.devices import ReportedDevices
from tidegate_admin.observe.state.edge_problems import edge_problems
from tidegate_admin.observe.state.model import EdgeStreamView, EdgeView, Health
from tidegate_admin.observe.state.rates import CounterRate
from tidegate_admin.observe.state.reports import EdgeReport
from tidegate_runtime.causes import BACKLOG_EVENTS_MIN
from tidegate_wire.fleet_size import SITES_TRACKED_MAX
from tidegate_wire.kafka.offset_jumps import OffsetJump
from tidegate_wire.uplink.desired_config import overrides_in_words
from tidegate_wire.uplink.receipts import Resend
from tidegate_wire.uplink.status_report import StatusReport

EDGES_MAX: Final = SITES_TRACKED_MAX
"""Edges beyond this number are only counted, and that needs attention."""

ANSWER_MS_MAX: Final = 15_000
"""The longest time from a request for reports to the first report, through core, bridge and link and back."""

ESTIMATES_AT_ONCE: Final = 200
"""How many offline edges get a new estimate for one snapshot of the monitor. After a large outage they take turns."""

EVENT_BYTES_ASSUMED: Final = 200
"""The assumed size of an event on an edge's disk, if the edge has reported no backlog to measure it by."""

_VIEW_AGE_MS_MAX: Final = 600_000
"""A view is rebuilt after this long, because a certificate can expire without any new report."""

HISTORY_REPORTS: Final = 60
"""How many reports' rates are kept for each edge, which is five minutes."""

_RATE_WINDOW_S: Final = 12.0
"""The period over which rates are computed, which is a little more than two report intervals."""

_RATE_REPORTS: Final = 3
"""How many reports fall into that period."""

_OWN_PREFIX: Final = "tidegate."


@dataclass(slots=True)
class _Edge:
    newest: EdgeReport
    record: SiteRecord = field(init=False)
    verdict: SiteLiveness = field(init=False)
    is_unanswered: bool = False
    had_accounts: bool = False
    heard_ms: int = 0
    checking_since_ms: int = 0
    own: EdgeReport | None = None
    """The newest report that the edge itself wrote, as opposed to a last will."""
    offline_since_ms: int | None = None
    rate_in: CounterRate = field(default_factory=lambda: CounterRate(_RATE_WINDOW_S))
    rate_out: CounterRate = field(default_factory=lambda: CounterRate(_RATE_WINDOW_S))
    payloads: tuple[tuple[int, bytes], ...] = ()
    """The time and the payload of the last reports that the edge itself wrote."""
    history: tuple[float, ...] = ()
    last_online_ms: int | None = None
    viewed_ms: int = 0
    estimated_ms: int = 0
    built: EdgeView | None = None

    @property
    def view(self) -> EdgeView:
        """The view at `viewed_ms`. It is built when it is needed, because a later report may come first."""
        if self.built is None:
            self.built = _view(self, self.viewed_ms)
        return self.built


class NoticedLoss(NamedTuple):
    """What the edges' reports show of the latest loss in the core. A rollback leaves no other trace of its time."""

    held_ms: int
    lost_ms: int
    noticed_ms: int
    """The latest of these fields of `Resend`, or 0."""
    blind: set[str]
    """The edges whose receipts had a break meanwhile."""


class EdgeTracker:
    """Keeps the last status report of every edge, and derives rates, problems and estimates from the reports."""

    def __init__(self, estimates_at_once: int = ESTIMATES_AT_ONCE) -> None:
        self._estimates_at_once = estimates_at_once
        self.left_out: set[str] = set()
        """The edges beyond `EDGES_MAX`, up to as many again."""
        self.asked_since_ms: dict[str, int] = {}
        """The edges that are being asked for frequent reports, each with the time at which that began."""
        self.removed: dict[str, None] = {}
        """The edges that were permanently removed, oldest first."""
        self._edges: dict[str, _Edge] = {}
        self._views: tuple[EdgeView, ...] = ()
        self._streams: dict[tuple[str, str], EdgeStreamView] | None = None
        self._changed = False
        self._complete = CompleteTimes(None)
        self._complete_ms: Mapping[str, int | None] | None = None

    def add(self, report: EdgeReport, heard_ms: int | None = None, offset: int | None = None) -> None:
        """Add a report, in the order of writing.

        A report that arrived live has `heard_ms`, so that clocks need not agree.
        """
        name, online = report.status.edge, report.status.online
        edge = self._edges.get(name)
        if edge is None:
            if name in self.removed and not online:
                return
            if len(self._edges) >= EDGES_MAX:
                if len(self.left_out) < EDGES_MAX:
                    self.left_out.add(name)
                return
            self.left_out.discard(name)
            self.removed.pop(name, None)
            edge = self._edges[name] = _Edge(newest=report)
        self._changed = True
        self._streams = self._complete_ms = None
        self._complete.note(report.status, report.written_ms, offset)
        edge.estimated_ms = 0
        edge.had_accounts |= report.had_accounts or report.status.accounts == "present"
        edge.newest, edge.heard_ms = report, heard_ms or report.written_ms
        if online:
            edge.offline_since_ms, edge.last_online_ms = None, edge.heard_ms
        elif edge.offline_since_ms is None:
            edge.offline_since_ms = report.written_ms
        if report.is_full:
            _take(edge, report)
        if not online:
            edge.rate_in.still()
            edge.rate_out.still()
        edge.record, edge.is_unanswered = SiteRecord(report.status, report.written_ms, report.writer), False
        edge.verdict = SiteLiveness(SiteState.ONLINE) if online else SiteLiveness(SiteState.OFFLINE, report.written_ms)
        edge.built, edge.viewed_ms = None, edge.heard_ms

    def build_view(self, name: str) -> None:
        """Build an edge's view now. Otherwise the next snapshot builds all new views at once, and delays a screen."""
        if edge := self._edges.get(name):
            edge.built = edge.view

    def remove(self, name: str, at_ms: int, offset: int | None = None) -> None:
        """Handle a tombstone. The edge is permanently removed, and its last will does not bring it back."""
        if len(self.removed) >= EDGES_MAX:
            del self.removed[next(iter(self.removed))]
        self.removed[name] = None
        self.left_out.discard(name)
        self._edges.pop(name, None)
        self._complete.remove(name, at_ms, offset)
        self._changed = True
        self._streams = self._complete_ms = None

    def restored(self, jumps: Sequence[OffsetJump]) -> None:
        """Take note of the restores of the core, given all jumps of the stream of reports."""
        self._complete.restored(jumps)
        if self.restores:
            self._changed, self._complete_ms = True, None

    @property
    def restores(self) -> list[LostPeriod]:
        """The restores of the core, oldest first."""
        return self._complete.lost_periods

    def unknown_periods(self) -> list[UnknownPeriod]:
        """Return the restores for which an edge can't tell what is missing, or has not told yet."""
        return self._complete.unknown_periods()

    def noticed_loss(self) -> NoticedLoss:
        """Describe the latest loss in the core that an edge reports."""
        if not (resends := [one for edge in self._edges.values() for one in edge.view.resends]):
            return NoticedLoss(0, 0, 0, set())
        held_ms, lost_ms, noticed_ms = (max(map(attrgetter(name), resends)) for name in NoticedLoss._fields[:3])
        return NoticedLoss(held_ms, lost_ms, noticed_ms, self._complete.edges_with_break(held_ms, noticed_ms))

    def had_reported(self, name: str) -> bool:
        """Return whether any report of the edge was read, even if the edge has been removed since."""
        return name in self._edges or name in self._complete.removed

    def knows(self, name: str) -> bool:
        """Return whether the edge has reported."""
        return name in self._edges

    def complete_up_to_ms(self) -> Mapping[str, int | None]:
        """Return for each edge the time up to which all its events are in the core."""
        if self._complete_ms is None:
            self._complete_ms = self._complete.in_core()
        return self._complete_ms

    def views(self, now_ms: int, bridges: Mapping[str, BridgeRecord] | None = None) -> tuple[EdgeView, ...]:
        """Return the views, ordered by name. An unchanged edge that is online keeps its previous object."""
        unheard: list[_Edge] = []
        rule = SiteRule((edge.record for edge in self._edges.values()), bridges, now_ms)
        for edge in self._edges.values():
            edge.is_unanswered = edge.is_unanswered or self._is_unanswered(edge, now_ms)  # until its next report
            verdict = rule.judge(edge.record, heard_ms=edge.heard_ms, is_unanswered=edge.is_unanswered)
            if verdict != edge.verdict or now_ms - edge.viewed_ms > _VIEW_AGE_MS_MAX:
                edge.verdict = verdict
                edge.built, edge.viewed_ms = None, now_ms
                edge.estimated_ms, self._changed = 0, True
            if verdict.state is not SiteState.ONLINE:
                unheard.append(edge)
        for edge in heapq.nsmallest(self._estimates_at_once, unheard, key=attrgetter("estimated_ms")):
            before = edge.view
            edge.built, edge.estimated_ms = _estimated(edge, now_ms), now_ms
            self._changed |= edge.view is not before
        if self._changed:
            self._views = tuple(self._edges[name].view for name in sorted(self._edges))
            self._changed = False
        return self._views

    def _is_unanswered(self, edge: _Edge, now_ms: int) -> bool:
        status = edge.newest.status
        asked_ms = self.asked_since_ms.get(status.edge) if status.watched is False else None
        return asked_ms is not None and now_ms - max(asked_ms, edge.heard_ms) > ANSWER_MS_MAX

    def reported_resends(self, name: str) -> tuple[Resend, ...]:
        """The repairs in an edge's last full report."""
        return edge.view.resends if (edge := self._edges.get(name)) else ()

    def reported_streams(self, name: str) -> tuple[EdgeStreamView, ...]:
        """The streams in an edge's newest report, if it wrote that itself."""
        edge = self._edges.get(name)
        return edge.view.streams if edge is not None and edge.own is edge.newest else ()

    def stream_views(self) -> Mapping[tuple[str, str], EdgeStreamView]:
        """By edge and stream; the same object as before where no edge has reported since."""
        if self._streams is None:
            self._streams = {
                (name, stream.stream): stream for name, edge in self._edges.items() for stream in edge.view.streams
            }
        return self._streams


def _take(edge: _Edge, report: EdgeReport) -> None:
    status = report.status
    edge.own = report
    edge.checking_since_ms = (edge.checking_since_ms or edge.heard_ms) if status.checks and status.online else 0
    now_s = status.time_ms / 1000
    edge.rate_in.read(sum(stream.stored for stream in status.streams), now_s)
    edge.rate_out.read(sum(stream.freed for stream in status.streams), now_s)
    edge.history = (*edge.history, edge.rate_in.per_s)[-HISTORY_REPORTS:]
    if not status.brief:
        edge.payloads = (*edge.payloads, (status.time_ms, report.payload))[-_RATE_REPORTS:]


def _view(edge: _Edge, now_ms: int) -> EdgeView:
    state, since_ms, reason = edge.verdict
    online, silent = state is not SiteState.OFFLINE, state is SiteState.SILENT
    newest, own = edge.newest.status, (edge.own or edge.newest).status
    streams = tuple(
        EdgeStreamView(stream=stream.name, stored=stream.stored, freed=stream.freed)
        for stream in own.streams
        if not stream.name.startswith(_OWN_PREFIX)
    )
    stored = sum(stream.stored for stream in streams)
    drain_s = _drain_s(own.backlog_events, edge.rate_in.per_s, edge.rate_out.per_s)
    troubles = edge_problems(
        edge.own or edge.newest,
        now_ms,
        is_online=online and not silent,
        is_draining=drain_s is not None,
        had_accounts=edge.had_accounts,
    )
    health = troubles[0].health if troubles else Health.WARNING if silent else Health.OK
    return EdgeView(
        name=newest.edge,
        offline=not online,
        reported_at_ms=edge.heard_ms,
        silent=silent,
        quiet=online and newest.watched is False,
        troubles=tuple(troubles),
        last_online_ms=edge.last_online_ms,
        offline_since_ms=edge.offline_since_ms or since_ms,
        reason=reason,
        started_at_ms=own.started_ms,
        software=own.software,
        upgrade=own.upgrade,
        backlog_events=own.backlog_events,
        backlog_bytes=own.backlog_bytes,
        disk_written_bytes_day=own.disk_written_bytes_day,
        disk_write_budget_bytes_day=own.disk_write_budget_bytes_day,
        link_sent_bytes_day=own.link_sent_bytes_day,
        link_received_bytes_day=own.link_received_bytes_day,
        metered=own.metered,
        certificate_ends_ms=own.certificate_ends_ms,
        backlog_bytes_max=own.backlog_bytes_max,
        oldest_event_time_ms=own.oldest_event_time_ms,
        rate_in_per_s=edge.rate_in.per_s,
        rate_out_per_s=edge.rate_out.per_s,
        history_in=edge.history,
        drain_estimate_s=drain_s,
        reported_drain_ms=own.backlog_drain_ms,
        stored_events=stored,
        acknowledged_events=stored,
        committed_events=max(0, sum(stream.freed for stream in streams) - own.lost_events),
        repeats=own.repeats,
        lost_events=own.lost_events,
        disk_free_bytes=own.disk_free_bytes,
        disk_total_bytes=own.disk_total_bytes,
        log_bytes=own.backlog_bytes,
        devices_connected=own.devices_connected if online else 0,
        devices_known=own.devices_known,
        resends=own.resends,
        has_receipts=own.has_receipts,
        checks=own.checks,
        check_trouble=own.check_trouble,
        checking_since_ms=edge.checking_since_ms,
        has_accounts=own.accounts == "present",
        accounts_digest=own.accounts_digest,
        note="; ".join(filter(None, (own.policy_note, overrides_in_words(own.overridden_settings)))),
        devices=ReportedDevices(newest.edge, online, edge.payloads, _RATE_WINDOW_S),
        streams=streams,
        health=health if online else Health.DOWN,
    )


def _drain_s(backlog: int, rate_in: float, rate_out: float) -> float | None:
    """Estimate the time to drain. Less than a second's events are merely in flight, and are not a backlog."""
    if backlog <= max(rate_in, rate_out):
        return 0.0
    return backlog / (rate_out - rate_in) if rate_out > rate_in else None


def _estimated(edge: _Edge, now_ms: int) -> EdgeView:
    """Return the view of an unreachable edge, with its estimated backlog and how long it can keep storing.

    An edge that lost its uplink is assumed to store at its last rate. An edge that reported a clean stop stores
    nothing.
    """
    if edge.own is None or (edge.newest.is_full and not edge.newest.status.online):
        return edge.view
    own, written_ms = edge.own.status, edge.own.written_ms
    # A quiet edge's report may be hours older than the outage, but the edge would have reported a backlog meanwhile.
    cut_ms = (edge.view.offline_since_ms or now_ms) if own.watched is False else written_ms
    running_s = (own.time_ms - (own.started_ms or own.time_ms)) / 1000
    per_s = edge.history[-1] or (own.received_events / running_s if running_s > 0 else 0.0)
    events = own.backlog_events + int(per_s * max(0, now_ms - cut_ms) / 1000)
    oldest_ms = own.oldest_event_time_ms if own.backlog_events else own.time_ms + cut_ms - written_ms
    lasts_s = _lasts_s(own, per_s)
    return replace(
        edge.view,
        estimated_backlog_events=events,
        estimated_oldest_event_time_ms=oldest_ms if events else None,
        estimated_full_ms=None if lasts_s is None else cut_ms + int(1000 * lasts_s),
    )


def _lasts_s(own: StatusReport, events_per_s: float) -> float | None:
    """Estimate the time until the disk or the backlog's limit is full. The link's traffic reveals large events."""
    rooms = [] if own.disk_free_bytes is None else [own.disk_free_bytes]
    rooms += [own.backlog_bytes_max - own.backlog_bytes] if own.backlog_bytes_max else []
    if not rooms or events_per_s <= 0:
        return None
    if own.backlog_events >= BACKLOG_EVENTS_MIN and own.backlog_bytes:
        bytes_per_s = events_per_s * own.backlog_bytes / own.backlog_events
    else:
        bytes_per_s = max(events_per_s * EVENT_BYTES_ASSUMED, (own.link_sent_bytes_day or 0) / 86_400)
    return max(0, min(rooms)) / bytes_per_s

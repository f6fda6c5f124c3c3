"""Combines the reports of nodes, sinks and backups into a forecast for each disk. It does no I/O.

A sink grows by its bytes per event, at the rate at which events arrive at the core. So its forecast stays the same
while it catches up, pauses or restarts.
"""

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from shlex import quote
from typing import Final, NamedTuple

from tidegate_admin.observe.state.disks.forecast import DAY_S, STREAMS, Backups, Forecast, Store
from tidegate_admin.observe.state.disks.relief import WORTH, relief
from tidegate_admin.observe.state.model import BackupsView, GroupView, Snapshot
from tidegate_admin.observe.state.sink_causes import failing_retentions, sink_kind, sink_service, streams_of
from tidegate_runtime.causes import DISK_FORECAST_MS
from tidegate_runtime.disks.rates import DAY_MS, WINDOWS
from tidegate_runtime.disks.room import headroom_bytes
from tidegate_runtime.disks.usage import RETENTION_DAYS, Disk, NodeUsage, SinkUsage, StreamUsage
from tidegate_runtime.hints import as_root
from tidegate_wire.internal_streams import OWN_PREFIXES

POSTGRES: Final = "PostgreSQL"
PARQUET: Final = "Parquet files"
OTHER: Final = "other files"

_REACH: Final = 20
"""A rate is extrapolated for this many times as long as it has lasted."""
_ESTABLISHED_MS: Final = 3 * DAY_MS
"""A window of this length shows the usual load."""
_FIRST_FORECAST_MS: Final = 15 * 60_000
"""Until a node knows its usual load, a window of this length stands in for it."""

_STREAM_DAYS: Final = (*RETENTION_DAYS, *(minutes / 1440 for minutes in (720, 360, 180, 60, 30, 10, 5, 2, 1)))
_TABLES: Final = {"events": (1, 1 / 8), "values": (1, 1 / 8), "hourly": (0, 0)}
"""What a partition spans, in days and as a share of the retention."""


class Outlook(NamedTuple):
    """A disk that will be full."""

    subject: str
    name: str
    full_in_days: float
    forecast: Forecast


@dataclass(slots=True)
class _SharedDisk:
    subject: str
    name: str
    disk: Disk
    nodes: list[NodeUsage] = field(default_factory=list)
    sinks: list[tuple[GroupView, SinkUsage]] = field(default_factory=list)
    backups: tuple[BackupsView, NodeUsage] | None = None


def outlooks(snapshot: Snapshot, rate_factor: float = 1.0) -> Iterator[Outlook]:
    """Yield the disks that will be full, if all rates are multiplied by `rate_factor`."""
    nodes = [node.usage for node in snapshot.nodes if node.usage]
    windows = WINDOWS[: max((len(one.other_bytes_per_day) for one in nodes), default=0)]
    loads = [_Load(snapshot, nodes, index, rate_factor) for index in range(len(windows))]
    for shared in _disks(snapshot):
        found: Outlook | None = None
        for window, load in reversed(list(zip(windows, loads, strict=True))):
            if window.span_ms <= _FIRST_FORECAST_MS and load.has_ended(loads):
                continue
            stands_in = windows[-1].span_ms < _ESTABLISHED_MS and window.span_ms >= _FIRST_FORECAST_MS
            horizon_ms = DISK_FORECAST_MS if stands_in else min(DISK_FORECAST_MS, _REACH * window.span_ms)
            forecast = load.forecast(shared)
            # A disk without room is reported for as long as its growth is more than a trickle.
            probe = (
                forecast if forecast.room_bytes > 0 else replace(forecast, room_bytes=shared.disk.total_bytes / 1000)
            )
            # The longest window is the steadiest, so a shorter one counts only if it is clearly worse.
            days = probe.full_in_days(min(horizon_ms / DAY_MS, 0.75 * found.full_in_days if found else math.inf))
            if days is not None and (window.span_ms >= _ESTABLISHED_MS or not load.is_backlog()):
                found = Outlook(shared.subject, shared.name, days, forecast)
                if not days:
                    break
        if found:
            yield found


def without_room(snapshot: Snapshot) -> set[str]:
    """Return the subjects of the disks on which something has to wait, so that they grow no more."""
    return {one.subject for one in _disks(snapshot) if _Load(snapshot, (), 0, 1).forecast(one).room_bytes <= 0}


def _disks(snapshot: Snapshot) -> list[_SharedDisk]:
    disks: dict[tuple[str, int], _SharedDisk] = {}

    def shared(disk: Disk, subject: str, name: str) -> _SharedDisk:
        return disks.setdefault(disk.key, _SharedDisk(subject, name, disk))

    for node in snapshot.nodes:
        if node.usage:
            shared(node.usage.disk, f"node:{node.node_id}", f"node {node.node_id}").nodes.append(node.usage)
    for group in snapshot.groups:
        for report in group.sink_reports[:1]:
            if report.usage and not report.until_end and snapshot.now_ms - report.time_ms < DAY_MS:
                name = f"the {report.sink} sink of group {group.name}"
                shared(report.usage.disk, f"group:{group.name}", name).sinks.append((group, report.usage))
    if (backups := snapshot.backups) and backups.usage.cluster_id == snapshot.link.cluster_id:
        for node in snapshot.nodes:
            if node.usage and node.usage.disk.machine == backups.machine:
                disk = node.usage.disk if backups.usage.shares_disk else backups.usage.disk
                shared(disk, "backup", f"the backups in {backups.folder}").backups = backups, node.usage
    return list(disks.values())


def unread_events(group: GroupView) -> Counter[str]:
    """Count the events that a group can still read, for each stream that it reads."""
    unread = Counter(dict.fromkeys(streams_of(group), 0))
    for one in group.partitions:
        if one.stream in unread:
            unread[one.stream] += max(0, (one.lag_events or 0) - one.expired_events)
    return unread


def _copies_nothing(group: GroupView) -> bool:
    """Whether a sink is stopped, stuck or paused. The streams that it holds then grow as if they had no retention."""
    reports = group.sink_reports[:1]
    return not group.members or any(one.stuck_since_ms or (one.usage and one.usage.paused_since_ms) for one in reports)


def _limit(value: int) -> float:
    return math.inf if value < 0 else value


class _Load:
    """The gateway at the rates of one window."""

    def __init__(self, snapshot: Snapshot, nodes: Sequence[NodeUsage], window_index: int, rate_factor: float) -> None:
        self._snapshot = snapshot
        self._index = window_index
        self._rate_factor = rate_factor
        self._events_per_day: dict[str, float] = {}
        for stream in (one for node in nodes for one in node.streams if len(one.events_per_day) > window_index):
            rate = self._rate(stream.events_per_day)  # a replica that catches up reports a higher one
            self._events_per_day[stream.name] = min(rate, self._events_per_day.get(stream.name) or rate)
        self._unread = {group.name: unread_events(group) for group in snapshot.groups if group.sink_reports}
        self._idle_sinks = list(filter(_copies_nothing, snapshot.groups))

    def _rate(self, per_day: Sequence[int]) -> float:
        return self._rate_factor * per_day[self._index] if self._index < len(per_day) else 0

    @property
    def _arrived_per_day(self) -> float:
        return sum(rate for name, rate in self._events_per_day.items() if not name.startswith(OWN_PREFIXES))

    def has_ended(self, loads: Sequence[_Load]) -> bool:
        """Return whether the next shorter window has seen little of this load, as after a backlog has drained."""
        return self._index > 0 and loads[self._index - 1]._arrived_per_day < self._arrived_per_day / 10

    def is_backlog(self) -> bool:
        """Return whether the edges' backlogs shrink at about the rate at which events arrive."""
        edges = (one for one in self._snapshot.edges if one.online)
        drained = sum(one.backlog_events * DAY_MS / one.reported_drain_ms for one in edges if one.reported_drain_ms)
        return self._arrived_per_day / 2 < drained * self._rate_factor < self._arrived_per_day * 3

    def forecast(self, shared: _SharedDisk) -> Forecast:
        """Return a disk's forecast."""
        floors = [one.free_bytes_min for one in shared.nodes] + [one.free_bytes_min for _, one in shared.sinks]
        stores = [store for group, usage in shared.sinks for store in self._of_sink(group, usage)]
        explained_per_day = sum(one.bytes_per_day for one in stores if one.name != "wal")
        nodes, backups = shared.nodes, None
        if shared.backups:
            view, source = shared.backups
            nodes, backups = nodes or [source], self._backups(view, source)
            floors.append(headroom_bytes(shared.disk.total_bytes) if shared.nodes else 0)
            nightly_bytes = view.dumps_bytes + max((source.logs_bytes, *view.usage.sizes_bytes))
            explained_per_day += self._rate_factor * nightly_bytes
        stores += [self._of_stream(one) for node in nodes for one in node.streams]
        if len(shared.nodes) == 1 and WINDOWS[self._index].span_ms >= _ESTABLISHED_MS:
            other_per_day = self._rate(shared.nodes[0].other_bytes_per_day) - explained_per_day
            if other_per_day > explained_per_day / 10:  # less than that is an error of measurement
                stores.append(Store(kind=OTHER, bytes_per_day=other_per_day))
        room_bytes = shared.disk.free_bytes - max(floors)
        if any(usage.paused_since_ms for _, usage in shared.sinks):  # a sink pauses one batch above its floor
            room_bytes = min(room_bytes, 0)
        return Forecast(room_bytes=room_bytes, stores=tuple(stores), backups=backups, holds_streams=bool(shared.nodes))

    def _of_stream(self, stream: StreamUsage) -> Store:
        unread = max((one[stream.name] for one in self._unread.values()), default=0)
        lag_days = unread / (self._events_per_day.get(stream.name) or 1)
        choices = () if stream.name.startswith(OWN_PREFIXES) else _STREAM_DAYS
        is_held = any(one.stream == stream.name for group in self._idle_sinks for one in group.held)
        return Store(
            kind=STREAMS,
            name=stream.name,
            command=f"tidegate stream alter {quote(stream.name)}",
            size_bytes=stream.size_bytes,
            bytes_per_day=self._rate(stream.bytes_per_day),
            retention_days=math.inf if is_held else _limit(stream.retention_ms) / DAY_MS,
            late_days=30 / DAY_S,  # a node applies retention twice a minute, to segments of a tenth of its time
            late_share=0.1,
            age_days=stream.age_ms / DAY_MS,
            size_bytes_max=1.25 * _limit(stream.retention_bytes),  # or of a quarter of its size
            segment_bytes=stream.segment_bytes,
            choices_days=tuple(days for days in choices if days > 2 * lag_days),
            worth=2,
        )

    def _of_sink(self, group: GroupView, usage: SinkUsage) -> Iterator[Store]:
        unread, is_sql = self._unread[group.name], sink_kind(group) == "postgres"
        events_per_day = sum(self._events_per_day.get(stream, 0) for stream in unread)
        # Each process sees the tables grow by the events of all, and counts only its own.
        writers = max(1, sum(bool(one.partitions) for one in group.members)) if is_sql else 1
        failing = failing_retentions(group)
        needed = relief(usage, unread.total()) if usage.paused_since_ms and not failing else None
        for store in usage.stores:
            late_days, late_share = _TABLES.get(store.name, (0, 0))
            yield Store(
                kind=POSTGRES if is_sql else PARQUET,
                name=store.name,
                command=sink_service(group).install_command if is_sql else "",
                size_bytes=store.size_bytes,
                bytes_per_day=store.bytes_per_event * events_per_day / writers,
                pending_bytes=store.bytes_per_event * unread.total() / writers if events_per_day else 0,
                retention_days=math.inf if store.name in failing else _limit(store.retention_ms) / DAY_MS,
                is_retention_failing=store.name in failing,
                late_days=late_days,
                late_share=late_share,
                size_bytes_max=_limit(store.size_bytes_max),
                choices_days=RETENTION_DAYS if is_sql and store.name in _TABLES.keys() - failing else (),
                needed_days=needed.days.get(store.name, math.inf) if needed else math.inf,
                worth=WORTH.get(store.name, 1),
                can_compact=store.can_compact,
            )

    def _backups(self, view: BackupsView, source: NodeUsage) -> Backups:
        options = "--daily" if view.usage.with_ca_key else "--daily --without-ca-key"
        return Backups(
            command=as_root(f"tidegate server backup {quote(view.folder)} {options}"),
            keep=view.usage.keep,
            sizes_bytes=view.usage.sizes_bytes,
            next_in_days=1 - (self._snapshot.now_ms - view.time_ms) / DAY_MS % 1,
            fixed_bytes=source.logs_bytes - sum(one.size_bytes for one in source.streams),
        )

"""Tracks consumer groups from their coordinators' responses. It does no I/O."""

from collections import deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final

from tidegate.kafka_admin import GroupInfo, GroupListing, MemberInfo
from tidegate.sink_report import INTERVAL_MS, SinkReport
from tidegate_admin.observe.state.cluster import StreamTracker
from tidegate_admin.observe.state.model import GroupPartitionView, GroupView, Health, MemberView
from tidegate_admin.observe.state.model.cluster import HeldView
from tidegate_admin.observe.state.rates import CounterRate, RateHistory
from tidegate_admin.observe.state.retention import Expiry
from tidegate_runtime.sink_holds import Commit, Hold, Partition, hold_of
from tidegate_values.event import StreamPartition
from tidegate_wire.kafka.offset_jumps import count_offsets

GROUPS_MAX: Final = 1_000
"""The most groups that are tracked, in the order of their names. Each one's offsets are fetched every two seconds."""

EVENTS_FETCHED_MAX: Final = 4
"""The most events that are fetched in one round for their times.

Each response is a whole batch, which may be half a megabyte.
"""

VIEWS_INTERVAL_MS: Final = 1_000
"""The shortest time between two rebuilds of the views, since lags change with every event."""

TIMES_KEPT_MAX: Final = 2_000

_LAG_SAMPLES: Final = 15
"""The number of rounds over which a lag's trend is judged, which is half a minute."""

_LAG_GROWTH_MIN: Final = 100
"""How much a lag must grow in that time to count. Consumers read in batches, so small changes mean nothing."""

_NO_MEMBERS: Final = "Empty"
_DEAD: Final = "Dead"
_UNKNOWN: Final = "unknown"
_RATE_WINDOW_S: Final = 6.0


@dataclass(slots=True)
class _Group:
    listing: GroupListing
    info: GroupInfo | None = None
    committed: Mapping[StreamPartition, int] = field(default_factory=dict)
    sink_reports: tuple[SinkReport, ...] = ()
    commits: Mapping[Partition, Commit] = field(default_factory=dict)
    """The offsets with their metadata, if the group is a sink."""
    is_unread: bool = False
    handled: int = 0
    rate: CounterRate = field(default_factory=lambda: CounterRate(_RATE_WINDOW_S))
    history: RateHistory = field(default_factory=RateHistory)
    lags: deque[int] = field(default_factory=lambda: deque(maxlen=_LAG_SAMPLES))


class GroupTracker:
    """Tracks the members, committed offsets and lag of all consumer groups."""

    def __init__(self, streams: StreamTracker) -> None:
        self._streams = streams
        self._groups: dict[str, _Group] = {}
        self._times: dict[tuple[StreamPartition, int], int] = {}
        self._views: tuple[GroupView, ...] | None = None
        self._views_ms = 0
        self._expiry = Expiry()
        self.left_out = 0
        """How many groups are beyond `GROUPS_MAX`."""
        self.growing: frozenset[str] = frozenset()
        """Groups whose lag grew steadily for half a minute."""

    def take_list(self, listings: Iterable[GroupListing]) -> dict[str, int]:
        """Record the list of groups, and return those to query, with their coordinators."""
        consumers = [listing for listing in listings if listing.protocol_type in ("consumer", "")]
        self.left_out = max(0, len(consumers) - GROUPS_MAX)
        chosen = {listing.name: listing for listing in sorted(consumers, key=lambda listing: listing.name)[:GROUPS_MAX]}
        for name in self._groups.keys() - chosen.keys():
            del self._groups[name]
        for name, listing in chosen.items():
            group = self._groups.get(name)
            if group is None:
                self._groups[name] = _Group(listing)
            else:
                group.listing = listing
        return {name: listing.coordinator for name, listing in chosen.items()}

    def describe(self, infos: Mapping[str, GroupInfo]) -> None:
        """Record the states and members of the groups that were described."""
        for name, info in infos.items():
            if name in self._groups:
                self._groups[name].info = info

    def commit(self, offsets: Mapping[str, Mapping[StreamPartition, int]], now_s: float) -> None:
        """Record the committed offsets of the groups that were fetched. `now_s` is monotonic."""
        for name, committed in offsets.items():
            group = self._groups.get(name)
            if group is None:
                continue
            before = group.committed
            if before:
                group.handled += sum(
                    self._streams.events_between(partition, before.get(partition, offset), offset)
                    for partition, offset in committed.items()
                )
            group.committed = committed
            group.rate.read(group.handled, now_s)
            group.history.add(group.rate.per_s, now_s)
            lag = self._lag(group)
            if lag is not None:
                group.lags.append(lag)
        self._views = None
        self.growing = frozenset(name for name, group in self._groups.items() if _grows(group.lags))

    def annotated(self, name: str, metadata: Iterable[str] | None) -> None:
        """Record the metadata of a group's offsets. None means that its offsets could not be read."""
        if (group := self._groups.get(name)) is None:
            return
        group.is_unread = metadata is None
        if metadata is not None:
            reports = sorted(filter(None, map(SinkReport.decode, set(metadata))), key=lambda one: -one.time_ms)
            # Older ones are on partitions that the sink no longer reads.
            group.sink_reports = tuple(one for one in reports if reports[0].time_ms - one.time_ms < 2 * INTERVAL_MS)

    def take_commits(self, name: str, commits: Mapping[Partition, Commit]) -> None:
        """Record a group's offsets with their metadata, from which follows what a sink holds."""
        self.annotated(name, [one.metadata for one in commits.values() if one.metadata])
        if (group := self._groups.get(name)) is not None:
            group.commits = commits if group.sink_reports else {}

    def expiring(self, expiry: Expiry) -> None:
        """Record the offsets below which retention will soon delete events."""
        self._expiry, self._views = expiry, None

    def _hold(self, group: _Group) -> Hold | None:
        is_running = group.info is not None and bool(group.info.members)
        return hold_of(group.listing.name, group.commits, is_running=is_running, since_ms=self._expiry.since_ms)

    def _unread(self, hold: Hold | None) -> dict[StreamPartition, tuple[int, int]]:
        """Return the range of offsets that a sink has yet to copy, also where it has never committed."""
        if hold is None:
            return {}
        firsts = ((one, hold.first_unread(*one), self._streams.bounds(one)) for one in self._streams.partitions())
        ranges = {one: (max(first, at[0]), at[1]) for one, first, at in firsts if first is not None and at is not None}
        return {partition: (first, end) for partition, (first, end) in ranges.items() if first < end}

    def _held(self, hold: Hold | None) -> tuple[HeldView, ...]:
        unread = {one: span for one, span in self._unread(hold).items() if one in self._expiry.below_if_held}
        held = []
        for stream in self._streams.views() if unread else ():
            if spans := {one: span for one, span in unread.items() if one.stream == stream.name}:
                events = sum(self._streams.events_between(one, *span) for one, span in spans.items())
                size_bytes = (stream.size_bytes or 0) * events // max(stream.events, events, 1)
                is_overdue = any(first < self._expiry.below.get(one, 0) for one, (first, _) in spans.items())
                held.append(HeldView(stream=stream.name, events=events, size_bytes=size_bytes, is_overdue=is_overdue))
        return tuple(held)

    def lagging_streams(self) -> set[str]:
        """Return the streams in which a group has unread events."""
        held = {one.stream for group in self._groups.values() for one in self._unread(self._hold(group))}
        return held | {
            partition.stream
            for group in self._groups.values()
            for partition, committed in group.committed.items()
            if (bounds := self._streams.bounds(partition)) is not None and committed < bounds[1]
        }

    # --- when the event that a group reads next was written

    def events_wanted(self) -> list[tuple[StreamPartition, int]]:
        """Return the positions of events that must be fetched to learn their time, a few at a time and the worst lag
        first.
        """
        requested: list[tuple[int, StreamPartition, int]] = []
        for group in self._groups.values():
            worst = self._worst(group)
            if worst is not None:
                lag, partition, offset = worst
                if self._written_ms(partition, offset) is None:
                    requested.append((lag, partition, offset))
        requested.sort(reverse=True)
        return [(partition, offset) for _, partition, offset in requested[:EVENTS_FETCHED_MAX]]

    def event_written(self, partition: StreamPartition, offset: int, time_ms: int) -> None:
        """The event at `offset` has this time."""
        while len(self._times) >= TIMES_KEPT_MAX:
            del self._times[next(iter(self._times))]
        self._times[partition, offset] = time_ms

    def _written_ms(self, partition: StreamPartition, offset: int) -> int | None:
        known = self._streams.written_ms(partition, offset)
        return self._times.get((partition, offset)) if known is None else known

    def _worst(self, group: _Group) -> tuple[int, StreamPartition, int] | None:
        """Return the group's largest lag, its partition, and the offset that the group reads next there."""
        worst: tuple[int, StreamPartition, int] | None = None
        for partition, committed in group.committed.items():
            bounds = self._streams.bounds(partition)
            if bounds is None:
                continue
            start, end = bounds
            lag = self._streams.events_between(partition, committed, end)
            if lag > 0 and (worst is None or lag > worst[0]):
                worst = lag, partition, max(start, committed)
        return worst

    def _lag(self, group: _Group) -> int | None:
        """Return the group's lag, or None if it has committed nothing or its partitions' ends are unknown."""
        known = [
            self._streams.events_between(partition, committed, bounds[1])
            for partition, committed in group.committed.items()
            if (bounds := self._streams.bounds(partition)) is not None
        ]
        return sum(known) if known else None

    def _lag_s(self, partitions: tuple[GroupPartitionView, ...], now_ms: int) -> float | None:
        """How old the oldest event is that waits for the group, as far as its partitions' histories tell."""
        oldest: int | None = None
        is_behind = is_known = False
        for view in partitions:
            if view.committed is None:
                continue
            is_known = True
            if view.high_watermark <= view.committed:
                continue
            is_behind = True
            partition = StreamPartition(view.stream, view.partition)
            written = self._written_ms(partition, max(view.log_start, view.committed))
            if written is not None:
                oldest = written if oldest is None else min(oldest, written)
        if is_behind:
            return None if oldest is None else max(0.0, (now_ms - oldest) / 1000)
        return 0.0 if is_known else None

    # --- views

    def views(self, now_ms: int) -> tuple[GroupView, ...]:
        """Return the views, ordered by name. They are rebuilt after a change, or else once a second.

        The group of a sink that was uninstalled or replaced is left out, because nobody expects it to read on.
        """
        if self._views is None or not 0 <= now_ms - self._views_ms < VIEWS_INTERVAL_MS:
            shown = sorted(name for name, group in self._groups.items() if not _is_released(group))
            self._views = tuple(self._view(name, self._groups[name], now_ms) for name in shown)
            self._views_ms = now_ms
        return self._views

    def _view(self, name: str, group: _Group, now_ms: int) -> GroupView:
        info = group.info
        members = () if info is None else info.members
        hold = self._hold(group)
        partitions = self._partition_views(group, members, hold)
        lags = [
            count_offsets(one.jumps, one.committed, one.high_watermark)
            for one in partitions
            if one.committed is not None
        ]
        lag = sum(lags) if lags else None
        return GroupView(
            name=name,
            state=_state(group),
            coordinator=group.listing.coordinator,
            members=tuple(_member_view(member) for member in members),
            partitions=partitions,
            lag_events=lag,
            sink_reports=group.sink_reports,
            held=self._held(hold),
            lag_s=self._lag_s(partitions, now_ms),
            rate_per_s=group.rate.per_s,
            history=group.history.values,
            health=self._health(name, group, lag),
        )

    def _health(self, name: str, group: _Group, lag: int | None) -> Health:
        state = _state(group)
        if state in (_UNKNOWN, _DEAD) or group.is_unread:
            return Health.UNKNOWN
        if name in self.growing or (state == _NO_MEMBERS and lag):
            return Health.WARNING
        return Health.OK

    def _partition_views(
        self, group: _Group, members: tuple[MemberInfo, ...], hold: Hold | None
    ) -> tuple[GroupPartitionView, ...]:
        owners = {partition: member.name for member in members for partition in member.partitions}
        views: list[GroupPartitionView] = []
        for partition in sorted(owners.keys() | group.committed.keys()):
            span = self._streams.span(partition)
            if span is None:
                continue
            below = self._expiry.below.get(partition)
            if hold is not None and hold.first_unread(*partition) is not None:
                below = self._expiry.below_if_held.get(partition, below)
            views.append(
                GroupPartitionView(
                    stream=partition.stream,
                    partition=partition.partition,
                    committed=group.committed.get(partition),
                    high_watermark=span[1],
                    log_start=span[0],
                    expiring_below=below,
                    member=owners.get(partition, ""),
                    jumps=span[2],
                )
            )
        return tuple(views)


def _is_released(group: _Group) -> bool:
    return _state(group) == _NO_MEMBERS and any(report.is_released for report in group.sink_reports[:1])


def _state(group: _Group) -> str:
    """Return a group's state.

    DescribeGroups reports a group of the new protocol (KIP-848) as dead, so the listing's state is used.
    """
    described = "" if group.info is None else group.info.state
    return described if described not in ("", _DEAD) else group.listing.state or described or _UNKNOWN


def _member_view(member: MemberInfo) -> MemberView:
    return MemberView(name=member.name, client_id=member.client_id, host=member.host, partitions=member.partitions)


def _grows(lags: deque[int]) -> bool:
    """Whether the lags of the last third are all above those of the first, and clearly so."""
    if len(lags) < _LAG_SAMPLES:
        return False
    samples = list(lags)
    third = _LAG_SAMPLES // 3
    return min(samples[-third:]) > max(samples[:third]) + _LAG_GROWTH_MIN

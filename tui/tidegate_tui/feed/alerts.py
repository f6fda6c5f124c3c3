"""What a person should know, in words. Without I/O: views in, sentences out.

An alert is about a subject and of a kind; it lasts for as long as each look finds it, and keeps the time of the first.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from tidegate_tui.feed.cluster import DISK_NEARLY_FULL
from tidegate_tui.feed.edges import NEARLY_FULL, SILENT_AFTER_MS
from tidegate_tui.model import (
    Alert,
    BridgeView,
    EdgeView,
    GroupView,
    Health,
    IntegrityRow,
    Link,
    LinkState,
    LossView,
    NodeView,
    StreamView,
)
from tidegate_tui.units import age, clock, count, size, span

ALERTS_MAX: Final = 200
"""A person reads the first; the number of the others is said."""

CLOCK_DIFFERENCE_MS: Final = 5_000
"""Event times further apart than this put events of two edges in the wrong order in any table."""

NOT_DRAINING_EVENTS: Final = 1_000
"""A backlog below this comes and goes with every batch."""

RECENT_MS: Final = 3_600_000
"""For how long a loss stays an alert."""

BehindEstimate = Callable[[str], tuple[int, int | None]]
"""For an edge: about how many events it holds by now, and the time of the oldest."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Situation:
    """All that alerts are about."""

    now_ms: int
    link: Link
    edges: Sequence[EdgeView]
    buffered: BehindEstimate
    clock_differences: Mapping[str, int]
    bridges: Sequence[BridgeView]
    streams: Sequence[StreamView]
    nodes: Sequence[NodeView]
    groups: Sequence[GroupView]
    growing_groups: frozenset[str]
    integrity: Sequence[IntegrityRow]
    losses: Sequence[LossView]


class _Finding(NamedTuple):
    health: Health
    subject: str
    kind: str
    text: str
    since_ms: int | None = None
    """Where it is known better than from when it was first seen."""


class AlertBook:
    """Remembers since when each alert lasts."""

    def __init__(self) -> None:
        self._since: dict[tuple[str, str], int] = {}

    def look(self, situation: Situation) -> tuple[Alert, ...]:
        """The alerts now: what is down first, then the longest."""
        since: dict[tuple[str, str], int] = {}
        alerts: list[Alert] = []
        for finding in _findings(situation):
            key = (finding.subject, finding.kind)
            began_ms = self._since.get(key, situation.now_ms) if finding.since_ms is None else finding.since_ms
            since[key] = began_ms
            alerts.append(Alert(health=finding.health, text=finding.text, subject=finding.subject, since_ms=began_ms))
        self._since = since
        alerts.sort(key=lambda alert: (alert.health is not Health.DOWN, alert.since_ms, alert.subject, alert.text))
        if len(alerts) > ALERTS_MAX:
            more = len(alerts) - (ALERTS_MAX - 1)
            alerts[ALERTS_MAX - 1 :] = [
                Alert(health=Health.WARNING, text=f"and {count(more)} more", subject="", since_ms=alerts[-1].since_ms)
            ]
        return tuple(alerts)


def _findings(situation: Situation) -> Iterator[_Finding]:
    yield from _link(situation)
    if situation.link.state is LinkState.LOST:
        yield from _integrity(situation.integrity)
        return  # everything else is what was known before
    for edge in situation.edges:
        yield from _edge(edge, situation)
    yield from _bridges(situation.bridges, situation.now_ms)
    for stream in situation.streams:
        yield from _stream(stream)
    yield from _nodes(situation.nodes)
    yield from _groups(situation.groups, situation.growing_groups)
    yield from _integrity(situation.integrity)
    yield from _losses(situation.losses, situation.now_ms)


def _link(situation: Situation) -> Iterator[_Finding]:
    link = situation.link
    if link.state is LinkState.LOST:
        text = link.reason or f"the core at {link.core} can't be reached"
        yield _Finding(Health.DOWN, "core", "unreachable", text, link.since_ms)


def _edge(edge: EdgeView, situation: Situation) -> Iterator[_Finding]:
    subject, now_ms = f"edge:{edge.name}", situation.now_ms
    if not edge.online:
        since_ms = edge.offline_since_ms or edge.reported_at_ms
        yield _Finding(
            Health.DOWN,
            subject,
            "offline",
            _offline_text(edge, since_ms, situation.buffered(edge.name), now_ms),
            since_ms,
        )
        return
    if now_ms - edge.reported_at_ms > SILENT_AFTER_MS:
        text = f"edge {edge.name} says nothing since {age(edge.reported_at_ms, now_ms)}, and is not known to be offline"
        yield _Finding(Health.WARNING, subject, "silent", text, edge.reported_at_ms)
        return
    limit = edge.backlog_bytes_max
    if limit and edge.backlog_bytes > NEARLY_FULL * limit:
        share = 100 * edge.backlog_bytes // limit
        text = f"edge {edge.name}: backlog {share} % full, {size(edge.backlog_bytes)} of {size(limit)}"
        yield _Finding(Health.WARNING, subject, "nearly full", text)
    if edge.backlog_events >= NOT_DRAINING_EVENTS and edge.drain_estimate_s is None:
        oldest = "" if edge.oldest_event_time_ms is None else f", oldest {clock(edge.oldest_event_time_ms, now_ms)}"
        text = f"edge {edge.name}: backlog of {count(edge.backlog_events)} events does not drain{oldest}"
        yield _Finding(Health.WARNING, subject, "not draining", text)
    if edge.disk_total_bytes and edge.disk_free_bytes is not None:
        used = 1 - edge.disk_free_bytes / edge.disk_total_bytes
        if used > NEARLY_FULL:
            text = f"edge {edge.name}: disk {100 * used:.0f} % full, {size(edge.disk_free_bytes)} free"
            yield _Finding(Health.WARNING, subject, "disk", text)
    difference_ms = situation.clock_differences.get(edge.name, 0)
    if abs(difference_ms) > CLOCK_DIFFERENCE_MS:
        by = span(abs(difference_ms) / 1000)
        side = f"{by} ahead of" if difference_ms > 0 else f"at least {by} behind"
        text = f"edge {edge.name}: its clock is {side} the bridge's"
        yield _Finding(Health.WARNING, subject, "clock", text)


def _offline_text(edge: EdgeView, since_ms: int, buffered: tuple[int, int | None], now_ms: int) -> str:
    events, oldest_ms = buffered
    text = f"edge {edge.name} offline {age(since_ms, now_ms)}"
    if events:
        text += f", about {count(events)} events buffered"
        if oldest_ms is not None:
            text += f", oldest {clock(oldest_ms, now_ms)}"
    return text


def _bridges(bridges: Iterable[BridgeView], now_ms: int) -> Iterator[_Finding]:
    for bridge in bridges:
        if bridge.health is Health.DOWN:
            text = f"bridge {bridge.name} gone for {age(bridge.reported_at_ms, now_ms)}"
            yield _Finding(Health.WARNING, f"bridge:{bridge.name}", "gone", text, bridge.reported_at_ms)


def _stream(stream: StreamView) -> Iterator[_Finding]:
    subject = f"stream:{stream.name}"
    leaderless = [part.partition for part in stream.partitions if part.leader is None]
    if leaderless:
        text = f"stream {stream.name}: {_partitions(leaderless)} without a leader"
        yield _Finding(Health.DOWN, subject, "leaderless", text)
    behind = [
        part.partition
        for part in stream.partitions
        if part.leader is not None and len(part.in_step) < len(part.replicas)
    ]
    if behind:
        text = f"stream {stream.name}: replicas of {_partitions(behind)} behind"
        yield _Finding(Health.WARNING, subject, "behind", text)


def _partitions(numbers: Sequence[int]) -> str:
    if len(numbers) == 1:
        return f"partition {numbers[0]}"
    listed = ", ".join(map(str, numbers[:8]))
    return f"partitions {listed}" if len(numbers) <= 8 else f"{count(len(numbers))} partitions"


def _nodes(nodes: Iterable[NodeView]) -> Iterator[_Finding]:
    for node in nodes:
        subject = f"node:{node.node_id}"
        if node.health is Health.DOWN:
            address = f" at {node.address}" if node.address else ""
            yield _Finding(Health.DOWN, subject, "unreachable", f"node {node.node_id}{address} can't be reached")
        elif node.disk_total_bytes and node.disk_free_bytes is not None:
            used = 1 - node.disk_free_bytes / node.disk_total_bytes
            if used > DISK_NEARLY_FULL:
                text = f"node {node.node_id}: disk {100 * used:.0f} % full, {size(node.disk_free_bytes)} free"
                yield _Finding(Health.WARNING, subject, "disk", text)


def _groups(groups: Iterable[GroupView], growing: frozenset[str]) -> Iterator[_Finding]:
    for group in groups:
        subject, lag = f"group:{group.name}", group.lag_events or 0
        if not lag:
            continue
        behind = f"{count(lag)} events" if group.lag_s is None else f"{count(lag)} events, {span(group.lag_s)}"
        if group.state == "Empty":
            text = f"group {group.name} has no members, and is {behind} behind"
            yield _Finding(Health.WARNING, subject, "no members", text)
        elif group.name in growing:
            yield _Finding(Health.WARNING, subject, "growing", f"group {group.name} falls behind: {behind}")


def _integrity(rows: Iterable[IntegrityRow]) -> Iterator[_Finding]:
    for row in rows:
        wrong = [
            f"{count(number)} {what}"
            for number, what in ((row.gaps, "missing"), (row.doubles, "read twice"), (row.out_of_order, "out of order"))
            if number
        ]
        if wrong:
            text = f"edge {row.edge}, stream {row.stream}: events {', '.join(wrong)}"
            yield _Finding(Health.DOWN, f"edge:{row.edge}", f"integrity of {row.stream}", text)


def _losses(losses: Iterable[LossView], now_ms: int) -> Iterator[_Finding]:
    recent: dict[tuple[str, str], tuple[int, LossView]] = {}
    for loss in losses:
        if now_ms - loss.at_ms < RECENT_MS:
            known, _ = recent.get((loss.edge, loss.stream), (0, loss))
            recent[loss.edge, loss.stream] = (known + loss.count, loss)
    for (edge, stream), (lost, newest) in recent.items():
        reason = f": {newest.reason}" if newest.reason else ""
        text = f"edge {edge} lost {count(lost)} events of {stream} in the last hour{reason}"
        yield _Finding(Health.WARNING, f"edge:{edge}", f"losses of {stream}", text, newest.at_ms)

"""Derives the alerts from a snapshot of the cluster. It does no I/O.

An alert is identified by its subject and its kind. It lasts while its condition holds, and keeps the time at which it
first appeared.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from tidegate_tui.feed.cluster import DISK_NEARLY_FULL
from tidegate_tui.model import (
    Alert,
    BridgeView,
    EdgeView,
    GroupView,
    Health,
    IntegrityRow,
    LinkState,
    LossView,
    NodeView,
    Snapshot,
    StreamView,
    worst_edges,
)
from tidegate_tui.units import age, count, number_of, size, span, when

ALERTS_MAX: Final = 200
"""The most alerts that are listed. The others are only counted."""

RECENT_MS: Final = 3_600_000
"""For how long a loss stays an alert."""

_YEAR_MS: Final = 365 * 86_400_000


class _Finding(NamedTuple):
    health: Health
    subject: str
    kind: str
    text: str
    since_ms: int | None = None
    """When the problem began, if that is known better than from when it was first seen."""


class AlertTracker:
    """Builds the current alerts, and remembers when each one began."""

    def __init__(self) -> None:
        self._since: dict[tuple[str, str], int] = {}

    def look(self, snapshot: Snapshot) -> tuple[Alert, ...]:
        """Return the current alerts.

        Components that are down come first and groups last. Otherwise the oldest alert comes first.
        """
        since: dict[tuple[str, str], int] = {}
        alerts: list[Alert] = []
        listed, unlisted = _edges_to_list(snapshot)
        for finding in _findings(snapshot, listed):
            key = (finding.subject, finding.kind)
            began_ms = self._since.get(key, snapshot.now_ms) if finding.since_ms is None else finding.since_ms
            since[key] = began_ms
            alerts.append(
                Alert(
                    health=finding.health,
                    text=finding.text,
                    subject=finding.subject,
                    since_ms=began_ms,
                    kind=finding.kind,
                )
            )
        self._since = since
        alerts.sort(
            key=lambda alert: (
                alert.health is not Health.DOWN,
                alert.subject.startswith("group:"),
                alert.since_ms,
                alert.subject,
                alert.text,
            )
        )
        if len(alerts) + unlisted > ALERTS_MAX:
            more = len(alerts) + unlisted - (ALERTS_MAX - 1)
            alerts[ALERTS_MAX - 1 :] = [
                Alert(
                    health=Health.WARNING,
                    text=f"{count(more)} more alerts are not listed.",
                    subject="",
                    since_ms=alerts[-1].since_ms,
                )
            ]
        return tuple(alerts)


def _has_no_bridge(snapshot: Snapshot) -> bool:
    return bool(snapshot.bridges) and all(bridge.health is Health.DOWN for bridge in snapshot.bridges)


def _edges_to_list(snapshot: Snapshot) -> tuple[list[EdgeView], int]:
    """Return the worst edges that have alerts of their own, and how many alerts the other edges have."""
    if snapshot.link.state is LinkState.LOST:
        return [], 0
    no_bridge = _has_no_bridge(snapshot)
    edges = [edge for edge in snapshot.edges if edge.health is not Health.OK and not (no_bridge and edge.silent)]
    listed = worst_edges(edges, ALERTS_MAX)
    return listed, _alert_count(edges) - _alert_count(listed)


def _alert_count(edges: Iterable[EdgeView]) -> int:
    return sum(len(edge.troubles) + (edge.silent or not edge.online) for edge in edges)


def _findings(snapshot: Snapshot, edges: Iterable[EdgeView]) -> Iterator[_Finding]:
    link, now_ms = snapshot.link, snapshot.now_ms
    yield from _integrity(snapshot.integrity)
    if link.state is LinkState.LOST:
        text = link.reason or f"the core at {link.core} can't be reached"
        yield _Finding(Health.DOWN, "core", "unreachable", text, link.since_ms)
        return  # all other data is stale
    if link.cannot_ask and any(edge.quiet for edge in snapshot.edges):
        yield _Finding(Health.WARNING, "monitor", "unasked", f"Edge status may be hours old, because {link.cannot_ask}")
    if _has_no_bridge(snapshot) and (unheard := sum(edge.silent for edge in snapshot.edges)):  # one cause, one line
        text = f"No bridge is running, so {number_of(unheard, 'edges')} can't deliver events. Start a bridge."
        yield _Finding(Health.DOWN, "bridge:", "none", text)
    for edge in edges:
        yield from _edge(edge, now_ms)
    yield from _bridges(snapshot.bridges, now_ms)
    for stream in snapshot.streams:
        yield from _stream(stream)
    for name, skipped in snapshot.skipped_records.items():
        text = f"The monitor skipped {number_of(skipped, 'unreadable records')} in stream {name}."
        yield _Finding(Health.WARNING, f"stream:{name}", "unreadable", text)
    yield from _nodes(snapshot.nodes)
    yield from _groups(snapshot.groups)
    yield from _losses(snapshot.losses, now_ms)


def _edge(edge: EdgeView, now_ms: int) -> Iterator[_Finding]:
    subject, since_ms = f"edge:{edge.name}", edge.offline_since_ms or edge.reported_at_ms
    if not edge.online:
        text = f"Edge {edge.name} has been offline since {when(since_ms, now_ms)}.{_outlook(edge, now_ms)}"
        yield _Finding(Health.DOWN, subject, "offline", text, since_ms)
    elif edge.silent:
        text = f"Edge {edge.name} is silent: its uplink is down, or no bridge answers it.{_outlook(edge, now_ms)}"
        yield _Finding(Health.WARNING, subject, "silent", text, None if edge.quiet else since_ms)
    for trouble in edge.troubles:
        yield _Finding(trouble.health, subject, trouble.kind, f"Edge {edge.name}: {trouble.text}")


def _outlook(edge: EdgeView, now_ms: int) -> str:
    events, full_ms = edge.held_events, edge.estimated_full_ms
    text = f" It holds about {number_of(round(events, 2 - len(str(events))), 'events')}." if events else ""
    if full_ms is None:
        return text
    if full_ms <= now_ms:
        return f"{text} Its disk may be full by now."
    until = "for more than a year" if full_ms - now_ms > _YEAR_MS else f"until about {when(full_ms, now_ms)}"
    return f"{text} Its disk has room {until}."


def _bridges(bridges: Sequence[BridgeView], now_ms: int) -> Iterator[_Finding]:
    for bridge in bridges:
        if bridge.health is Health.DOWN:
            text = f"Bridge {bridge.name} has been offline for {age(bridge.reported_at_ms, now_ms)}."
            yield _Finding(Health.WARNING, f"bridge:{bridge.name}", "gone", text, bridge.reported_at_ms)
    # Bridges of one cluster usually report the same problem.
    for text, name in {text: bridge.name for bridge in bridges for text in bridge.warnings}.items():
        yield _Finding(Health.WARNING, f"bridge:{name}", "retention", f"Bridge {name}: {text}.")


def _stream(stream: StreamView) -> Iterator[_Finding]:
    subject = f"stream:{stream.name}"
    leaderless = [part.partition for part in stream.partitions if part.leader is None]
    if leaderless:
        text = f"Stream {stream.name} has no leader for {_partitions(leaderless)}."
        yield _Finding(Health.DOWN, subject, "leaderless", text)
    behind = [
        part.partition
        for part in stream.partitions
        if part.leader is not None and len(part.in_sync) < len(part.replicas)
    ]
    if behind:
        text = f"Stream {stream.name} has lagging replicas in {_partitions(behind)}."
        yield _Finding(Health.WARNING, subject, "behind", text)


def _partitions(numbers: Sequence[int]) -> str:
    if len(numbers) == 1:
        return f"partition {numbers[0]}"
    listed = ", ".join(map(str, numbers[:8]))
    return f"partitions {listed}" if len(numbers) <= 8 else f"{count(len(numbers))} partitions"


def _nodes(nodes: Iterable[NodeView]) -> Iterator[_Finding]:
    for node in nodes:
        subject = f"node:{node.node_id}"
        for damage in node.damage:
            health = Health.DOWN if damage.is_loss else Health.WARNING
            yield _Finding(health, subject, str(damage), f"{damage}; see docs/how-to/damage.md")
        if node.health is Health.DOWN and not node.reachable:
            address = f" at {node.address}" if node.address else ""
            yield _Finding(Health.DOWN, subject, "unreachable", f"Node {node.node_id}{address} can't be reached.")
        elif node.disk_total_bytes and node.disk_free_bytes is not None:
            used = 1 - node.disk_free_bytes / node.disk_total_bytes
            if used > DISK_NEARLY_FULL:
                text = (
                    f"Node {node.node_id}: its disk is {100 * used:.0f} % full, with {size(node.disk_free_bytes)} free."
                )
                yield _Finding(Health.WARNING, subject, "disk", text)


def _groups(groups: Iterable[GroupView]) -> Iterator[_Finding]:
    for group in groups:
        subject, lag = f"group:{group.name}", group.lag_events or 0
        if not lag:
            continue
        behind = f"{count(lag)} events" if group.lag_s is None else f"{count(lag)} events ({span(group.lag_s)})"
        if group.state == "Empty":
            text = f"Group {group.name} has no members, and lags by {behind}."
            yield _Finding(Health.WARNING, subject, "no members", text)
        elif group.health is Health.WARNING:
            yield _Finding(Health.WARNING, subject, "growing", f"Group {group.name} lags by {behind}, and rising.")


def _integrity(rows: Iterable[IntegrityRow]) -> Iterator[_Finding]:
    for row in rows:
        if row.health is not Health.DOWN:
            continue
        wrong = [
            f"{count(number)} {what}"
            for number, what in ((row.gaps, "missing"), (row.doubles, "duplicated"), (row.out_of_order, "out of order"))
            if number
        ]
        if wrong:
            text = f"Events of edge {row.edge} in stream {row.stream}: {', '.join(wrong)}."
            yield _Finding(Health.DOWN, f"edge:{row.edge}", f"integrity of {row.stream}", text)


def _losses(losses: Iterable[LossView], now_ms: int) -> Iterator[_Finding]:
    recent: dict[tuple[str, str], tuple[int, LossView]] = {}
    for loss in losses:
        if now_ms - loss.at_ms < RECENT_MS:
            known, _ = recent.get((loss.edge, loss.stream), (0, loss))
            recent[loss.edge, loss.stream] = (known + loss.count, loss)
    for (edge, stream), (lost, newest) in recent.items():
        reason = f": {newest.reason}" if newest.reason else ""
        text = f"Edge {edge} lost {count(lost)} events of stream {stream} in the last hour{reason}"
        yield _Finding(Health.WARNING, f"edge:{edge}", f"losses of {stream}", text, newest.at_ms)

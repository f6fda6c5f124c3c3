"""What a person should know, in words. Without I/O: views in, sentences out.

An alert is about a subject and of a kind; it lasts for as long as each look finds it, and keeps the time of the first.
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
    Picture,
    StreamView,
)
from tidegate_tui.units import age, count, number_of, size, span, when

ALERTS_MAX: Final = 200
"""A person reads the first; the number of the others is said."""

RECENT_MS: Final = 3_600_000
"""For how long a loss stays an alert."""

_YEAR_MS: Final = 365 * 86_400_000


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

    def look(self, picture: Picture) -> tuple[Alert, ...]:
        """The alerts now: what is down first, groups last, else the longest."""
        since: dict[tuple[str, str], int] = {}
        alerts: list[Alert] = []
        for finding in _findings(picture):
            key = (finding.subject, finding.kind)
            began_ms = self._since.get(key, picture.now_ms) if finding.since_ms is None else finding.since_ms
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
        if len(alerts) > ALERTS_MAX:
            more = len(alerts) - (ALERTS_MAX - 1)
            alerts[ALERTS_MAX - 1 :] = [
                Alert(health=Health.WARNING, text=f"and {count(more)} more", subject="", since_ms=alerts[-1].since_ms)
            ]
        return tuple(alerts)


def _findings(picture: Picture) -> Iterator[_Finding]:
    link, now_ms = picture.link, picture.now_ms
    yield from _integrity(picture.integrity)
    if link.state is LinkState.LOST:
        text = link.reason or f"the core at {link.core} can't be reached"
        yield _Finding(Health.DOWN, "core", "unreachable", text, link.since_ms)
        return  # everything else is what was known before
    if link.cannot_ask and any(edge.quiet for edge in picture.edges):
        yield _Finding(Health.WARNING, "monitor", "unasked", f"figures of edges may be hours old: {link.cannot_ask}")
    no_bridge = bool(picture.bridges) and all(bridge.health is Health.DOWN for bridge in picture.bridges)
    if no_bridge and (unheard := sum(edge.silent for edge in picture.edges)):  # one cause, one line
        text = f"no bridge runs: nothing comes from {number_of(unheard, 'edges')} until one is started"
        yield _Finding(Health.DOWN, "bridge:", "none", text)
    for edge in picture.edges:
        if not (no_bridge and edge.silent):
            yield from _edge(edge, now_ms)
    yield from _bridges(picture.bridges, now_ms)
    for stream in picture.streams:
        yield from _stream(stream)
    yield from _nodes(picture.nodes)
    yield from _groups(picture.groups)
    yield from _losses(picture.losses, now_ms)


def _edge(edge: EdgeView, now_ms: int) -> Iterator[_Finding]:
    subject, since_ms = f"edge:{edge.name}", edge.offline_since_ms or edge.reported_at_ms
    if not edge.online:
        text = f"edge {edge.name} has been away since {when(since_ms, now_ms)}{_outlook(edge, now_ms)}"
        yield _Finding(Health.DOWN, subject, "offline", text, since_ms)
    elif edge.silent:
        text = f"edge {edge.name} is silent (its uplink is cut, or it hears no bridge){_outlook(edge, now_ms)}"
        yield _Finding(Health.WARNING, subject, "silent", text, None if edge.quiet else since_ms)
    for trouble in edge.troubles:
        yield _Finding(trouble.health, subject, trouble.kind, f"edge {edge.name}: {trouble.text}")


def _outlook(edge: EdgeView, now_ms: int) -> str:
    events, full_ms = edge.held_events, edge.estimated_full_ms
    text = f", holds about {number_of(round(events, 2 - len(str(events))), 'events')}" if events else ""
    if full_ms is None:
        return text
    if full_ms <= now_ms:
        return f"{text}, its disk may be full by now"
    until = "for more than a year" if full_ms - now_ms > _YEAR_MS else f"until about {when(full_ms, now_ms)}"
    return f"{text}, its disk lasts {until}"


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
        for damage in node.damage:
            health = Health.DOWN if damage.is_loss else Health.WARNING
            yield _Finding(health, subject, str(damage), f"{damage}; see docs/how-to/damage.md")
        if node.health is Health.DOWN and not node.reachable:
            address = f" at {node.address}" if node.address else ""
            yield _Finding(Health.DOWN, subject, "unreachable", f"node {node.node_id}{address} can't be reached")
        elif node.disk_total_bytes and node.disk_free_bytes is not None:
            used = 1 - node.disk_free_bytes / node.disk_total_bytes
            if used > DISK_NEARLY_FULL:
                text = f"node {node.node_id}: disk {100 * used:.0f} % full, {size(node.disk_free_bytes)} free"
                yield _Finding(Health.WARNING, subject, "disk", text)


def _groups(groups: Iterable[GroupView]) -> Iterator[_Finding]:
    for group in groups:
        subject, lag = f"group:{group.name}", group.lag_events or 0
        if not lag:
            continue
        behind = f"{count(lag)} events" if group.lag_s is None else f"{count(lag)} events, {span(group.lag_s)}"
        if group.state == "Empty":
            text = f"group {group.name} has no members, and is {behind} behind"
            yield _Finding(Health.WARNING, subject, "no members", text)
        elif group.health is Health.WARNING:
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

"""Formats the monitor's snapshot for `tidegate status`, as one screen of text or as JSON fields. It does no I/O."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Final

from tidegate_cli.commands.terminal import number, printable, table
from tidegate_cli.stream_changes import is_internal
from tidegate_tui.model import Alert, EdgeView, Health, Snapshot, Source, StreamView, worst_edges
from tidegate_tui.units import age, number_of, size, span

ROWS_MAX: Final = 3
ALERTS_MAX: Final = 4
"""With these limits, the text has at most 24 lines."""

_NEEDED: Final = (Source.STREAMS, Source.EDGES, Source.BRIDGES, Source.GROUPS, Source.LOSSES)


def attention(snapshot: Snapshot) -> list[Alert]:
    """Return the monitor's alerts, after one for each kind of data that could not be read."""
    unread = [
        Alert(
            health=Health.WARNING,
            text=f"The state of {source.value} is not known: {error}",
            subject=f"status:{source.value}",
            kind="unreadable",
            since_ms=snapshot.now_ms,
        )
        for source in _NEEDED
        if (error := snapshot.freshness[source].error)
    ]
    lagging = [alert for alert in snapshot.alerts if alert.kind == "behind" and alert.subject.startswith("stream:")]
    if len(lagging) < 2:
        return [*unread, *snapshot.alerts]
    # One slow node makes every stream lag, and a line for each would hide the other alerts.
    text = f"{number_of(len(lagging), 'streams')} have lagging replicas. Run `tidegate stream describe` to see where."
    summary = replace(lagging[0], subject="stream:", text=text)
    return [*unread, *(summary if one is lagging[0] else one for one in snapshot.alerts if one not in lagging[1:])]


def to_text(snapshot: Snapshot, cluster: str, *, everything: bool) -> str:
    """Return the summary, the sites and groups that are worst off, and the alerts."""
    edges = [one for one in snapshot.edges if everything or one.health is not Health.OK or one.held_events]
    edges = worst_edges(edges, len(edges) if everything else ROWS_MAX)
    groups = sorted(snapshot.groups, key=lambda group: -(group.lag_events or 0))
    groups = groups if everything else [group for group in groups if group.lag_events][:ROWS_MAX]
    parts = [table((), _summary(snapshot, cluster))]
    if edges:
        rows = [(one.name, one.status_word, _backlog(one), age(one.reported_at_ms, snapshot.now_ms)) for one in edges]
        parts.append(table(("site", "state", "backlog", "last report"), rows, right={"backlog", "last report"}))
    if groups:
        lags = [
            (one.name, len(one.members), number(one.lag_events), "-" if one.lag_s is None else span(one.lag_s))
            for one in groups
        ]
        parts.append(table(("group", "members", "lag", "behind by"), lags, right={"members", "lag", "behind by"}))
    alerts = attention(snapshot)
    shown = alerts if everything or len(alerts) <= ALERTS_MAX + 1 else alerts[:ALERTS_MAX]
    lines = [f"- {printable(alert.text)}" for alert in shown]
    if len(shown) < len(alerts):
        lines.append("- There is more. Run `tidegate status --all`.")
    return "\n\n".join([*parts, "\n".join(["Needs attention:", *lines]) if lines else "Nothing needs attention."])


def _summary(snapshot: Snapshot, cluster: str) -> list[tuple[str, str]]:
    def known(source: Source, text: str) -> tuple[str, str]:
        label = "sites" if source is Source.EDGES else source.value
        return label, "not known" if snapshot.freshness[source].error else text

    edges, streams, groups = snapshot.edges, _own_streams(snapshot), snapshot.groups
    sizes = [stream.size_bytes for stream in streams]
    stored = "" if None in sizes else f", {size(sum(filter(None, sizes)))}"
    backlog = number_of(sum(edge.held_events for edge in edges), "events")
    about = "about " * any(edge.estimated_backlog_events for edge in edges)
    lag = number_of(sum(group.lag_events or 0 for group in groups), "events")
    return [
        ("nodes", f"{_online([node.reachable for node in snapshot.nodes])}, {cluster}"),
        known(Source.BRIDGES, _online([bridge.health is not Health.DOWN for bridge in snapshot.bridges])),
        known(Source.EDGES, f"{_online([edge.state == 'online' for edge in edges])}, backlog {about}{backlog}"),
        known(Source.STREAMS, f"{len(streams):,}, with {number_of(sum(s.events for s in streams), 'events')}{stored}"),
        known(Source.GROUPS, f"{len(groups):,}, lag {lag}"),
    ]


def _online(states: Sequence[bool]) -> str:
    return f"{sum(states):,} of {len(states):,} online"


def _backlog(edge: EdgeView) -> str:
    return "about " * bool(edge.estimated_backlog_events) + number(edge.held_events)


def _own_streams(snapshot: Snapshot) -> list[StreamView]:
    return [stream for stream in snapshot.streams if not is_internal(stream.name)]


def to_fields(snapshot: Snapshot) -> dict[str, Any]:
    """Return every node, bridge, site, stream and group, and the alerts."""
    return {
        "time_ms": snapshot.now_ms,
        "cluster_id": snapshot.link.cluster_id,
        "nodes": [{"node": one.node_id, "address": one.address, "online": one.reachable} for one in snapshot.nodes],
        "bridges": [{"name": one.name, "online": one.health is not Health.DOWN} for one in snapshot.bridges],
        "sites": [
            {
                "name": one.name,
                "state": one.state,
                "backlog_events": one.backlog_events,
                "estimated_backlog_events": one.estimated_backlog_events,
                "lost_events": one.lost_events,
                "devices_connected": one.devices_connected,
                "reported_ms": one.reported_at_ms,
            }
            for one in snapshot.edges
        ],
        "streams": [
            {"name": one.name, "events": one.events, "size_bytes": one.size_bytes} for one in _own_streams(snapshot)
        ],
        "groups": [
            {
                "name": one.name,
                "state": one.state,
                "member_count": len(one.members),
                "lag": one.lag_events,
                "lag_s": one.lag_s,
            }
            for one in snapshot.groups
        ],
        "attention": [
            {"severity": one.health.value, "subject": one.subject, "kind": one.kind, "text": one.text}
            for one in attention(snapshot)
        ],
    }

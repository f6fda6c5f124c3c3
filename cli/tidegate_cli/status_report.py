"""Formats the monitor's snapshot for `tidegate status`, as one screen of text or as JSON fields. It does no I/O."""

from collections.abc import Sequence
from dataclasses import asdict
from typing import Any, Final

from tidegate.site_state import SiteState
from tidegate_admin.cluster.stream_changes import is_internal
from tidegate_admin.observe.state.desired_causes import under_way
from tidegate_admin.observe.state.disks.full import are_reports_refused
from tidegate_admin.observe.state.model import EdgeView, Health, RepairView, Snapshot, Source, StreamView, worst_edges
from tidegate_admin.observe.state.resends import missing_text, progress_text
from tidegate_admin.observe.state.upgrades import upgrade_progress
from tidegate_admin.recovery.backup.report import BackupReport
from tidegate_admin.units import age, number_of, size, span
from tidegate_cli.commands.terminal import number, printable, table

ROWS_MAX: Final = 3
ALERTS_MAX: Final = 4
"""With these limits, the text has at most 24 lines, plus a few that are there only if there is something to say."""

_NEVER_REPORTED: Final = {"state": SiteState.UNKNOWN, "note": "", "checks": {}, "resends": []} | dict.fromkeys(
    ("backlog_events", "estimated_backlog_events", "lost_events", "devices_connected", "reported_ms", "upgrade")
)
_MISSING_FIELDS: Final = ("stream", "count", "kept", "first_sequence", "last_sequence", "from_ms", "to_ms", "cause")


def to_text(
    snapshot: Snapshot,
    cluster: str,
    backup: BackupReport | None = None,
    *,
    everything: bool,
    notes: Sequence[str] = (),
    of_cluster: Sequence[tuple[str, str]] = (),
) -> str:
    """Return the summary, the sites and groups that are worst off, and the alerts."""
    edges = [
        one
        for one in snapshot.edges
        if everything or one.health is not Health.OK or one.held_events or _is_upgrading(one)
    ]
    edges = worst_edges(edges, len(edges) if everything else ROWS_MAX)
    groups = sorted(snapshot.groups, key=lambda group: -(group.lag_events or 0))
    groups = groups if everything else [group for group in groups if group.lag_events][:ROWS_MAX]
    summary = _summary(snapshot, cluster) + ([("backup", backup.summary(snapshot.now_ms))] if backup else [])
    summary += [("note", printable(text)) for text in (backup.notes(snapshot.now_ms) if backup else ())]
    if notes[1:] and not everything:
        notes = [f"{notes[0]} (--all lists the notes of {len(notes):,} streams)"]
    if texts := under_way(snapshot.differences, everything=everything):
        summary.append(("differs", printable("; ".join(texts))))
    summary += [(label, printable(text)) for label, text in of_cluster]
    summary += [("note", printable(text)) for text in notes]
    parts = [table((), summary + _notes(snapshot.edges, everything=everything))]
    rows = [(one.name, one.status_word, _backlog(one), age(one.reported_at_ms, snapshot.now_ms)) for one in edges]
    rows += [(name, SiteState.UNKNOWN, "-", "never") for name in snapshot.unreported_sites]
    if (rows := rows if everything else rows[:ROWS_MAX]) and not are_reports_refused(snapshot):
        parts.append(table(("site", "state", "backlog", "last report"), rows, right={"backlog", "last report"}))
    if groups:
        lags = [
            (one.name, len(one.members), number(one.lag_events), "-" if one.lag_s is None else span(one.lag_s))
            for one in groups
        ]
        parts.append(table(("group", "members", "lag", "behind by"), lags, right={"members", "lag", "behind by"}))
    if everything and snapshot.repair is not None and snapshot.repair.missing:
        missing = (f"- {printable(missing_text(loss))}" for loss in snapshot.repair.missing)
        parts.append("\n".join(["Missing from the core:", *missing]))
    alerts = snapshot.alerts
    shown = alerts if everything or len(alerts) <= ALERTS_MAX + 1 else alerts[:ALERTS_MAX]
    lines = [f"- {printable(alert.line)}" for alert in shown]
    if len(shown) < len(alerts):
        lines.append("- There is more. Run `tidegate status --all`.")
    return "\n\n".join([*parts, "\n".join(["Needs attention:", *lines]) if lines else "Nothing needs attention."])


def _summary(snapshot: Snapshot, cluster: str) -> list[tuple[str, str]]:
    def known(source: Source, text: str) -> tuple[str, str]:
        label = "sites" if source is Source.EDGES else source.value
        if source in (Source.BRIDGES, Source.EDGES) and are_reports_refused(snapshot):
            return label, "not known, because the core's disk is full"
        return label, "not known" if snapshot.freshness[source].error else text

    edges, streams, groups = snapshot.edges, _own_streams(snapshot), snapshot.groups
    sizes = [stream.size_bytes for stream in streams]
    stored = "" if None in sizes else f", {size(sum(filter(None, sizes)))}"
    backlog = number_of(sum(edge.held_events for edge in edges), "events")
    about = "about " if any(edge.estimated_backlog_events for edge in edges) else ""
    lag = number_of(sum(group.lag_events or 0 for group in groups), "events")
    are_online = [edge.state is SiteState.ONLINE for edge in edges] + [False] * len(snapshot.unreported_sites)
    are_up = [bridge.health is not Health.DOWN for bridge in snapshot.bridges]
    waiting = f", {len(snapshot.waiting_sites):,} waiting for approval" if snapshot.waiting_sites else ""
    disks = ", disks not known" if snapshot.freshness[Source.DISKS].error else ""
    return [
        ("nodes", f"{_share([node.reachable for node in snapshot.nodes])} up, {cluster}{disks}"),
        known(Source.BRIDGES, f"{_share(are_up)} up" if are_up else "none has reported"),
        known(Source.EDGES, f"{_share(are_online)} online{waiting}, backlog {about}{backlog}"),
        *[("upgrade", printable(progress)) for progress in [upgrade_progress(edges)] if progress],
        *[("resend", progress_text(repair, snapshot.now_ms)) for repair in [snapshot.repair] if repair],
        known(Source.STREAMS, f"{len(streams):,}, with {number_of(sum(s.events for s in streams), 'events')}{stored}"),
        known(Source.GROUPS, f"{len(groups):,}, lag {lag}"),
    ]


def _notes(edges: Sequence[EdgeView], *, everything: bool) -> list[tuple[str, str]]:
    notes = [f"{one.name}: {one.note}" for one in edges if one.note]
    if notes[1:] and not everything:
        notes = [f"{notes[0]} (--all lists the notes of {len(notes):,} sites)"]
    return [("note", text) for text in notes]


def _is_upgrading(edge: EdgeView) -> bool:
    return edge.upgrade is not None and edge.upgrade.is_running


def _share(states: Sequence[bool]) -> str:
    return f"{sum(states):,} of {len(states):,}"


def _backlog(edge: EdgeView) -> str:
    about = "about " if edge.estimated_backlog_events else ""
    return about + number(edge.held_events)


def _own_streams(snapshot: Snapshot) -> list[StreamView]:
    return [stream for stream in snapshot.streams if not is_internal(stream.name)]


def to_fields(snapshot: Snapshot, backup: BackupReport | None = None) -> dict[str, Any]:
    """Return every node, bridge, site, stream and group, and the alerts."""
    return {
        "time_ms": snapshot.now_ms,
        "cluster_id": snapshot.link.cluster_id,
        "nodes": [{"node": one.node_id, "address": one.address, "online": one.reachable} for one in snapshot.nodes],
        "bridges": [{"name": one.name, "online": one.health is not Health.DOWN} for one in snapshot.bridges],
        "sites": [{"name": name, **_NEVER_REPORTED} for name in snapshot.unreported_sites]
        + [
            {
                "name": one.name,
                "state": one.state,
                "backlog_events": one.backlog_events,
                "estimated_backlog_events": one.estimated_backlog_events,
                "lost_events": one.lost_events,
                "devices_connected": one.devices_connected,
                "reported_ms": one.reported_at_ms,
                "upgrade": asdict(one.upgrade) if one.upgrade and one.upgrade.version else None,
                "note": one.note,
                "checks": dict(one.checks),
                "resends": [asdict(resend) for resend in one.resends],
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
        "backup": backup
        and {
            "time_ms": backup.last.time_ms or None,
            "path": backup.last.path,
            "daily": backup.is_daily,
            "notes": backup.notes(snapshot.now_ms),
        },
        "differences": [
            {"site": one.site, "subject": one.subject, "state": one.state, "reason": one.reason}
            for one in snapshot.differences
        ],
        "resend": snapshot.repair and _repair_fields(snapshot.repair),
        "attention": [
            {"severity": one.health.value, "subject": one.subject, "kind": one.kind, "text": one.text, "hint": one.hint}
            for one in snapshot.alerts
        ],
    }


def _repair_fields(repair: RepairView) -> dict[str, Any]:
    return {
        "backup_ms": repair.restore and repair.restore.from_ms,
        "restored_ms": repair.restore and repair.restore.to_ms,
        "sites": repair.sites,
        "sites_checked": repair.checked,
        "sites_not_heard": list(repair.unheard),
        "sites_unknown": repair.unknown,
        **{name: getattr(repair, name) for name in ("returned", "waiting", "withheld", "lost")},
        "nothing_missing": repair.is_whole,
        "missing": [
            {"site": one.edge, **{name: getattr(one, name) for name in _MISSING_FIELDS}} for one in repair.missing
        ],
    }

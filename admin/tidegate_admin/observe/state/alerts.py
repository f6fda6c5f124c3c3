"""Turns the findings of `causes.py` into the one list of alerts, which `status` and the monitor show.

An alert is identified by its subject and its kind. It lasts while its condition holds, and keeps the time at which it
first appeared.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from tidegate_admin.observe.state.causes import FINDERS, has_no_bridge, integrity, of_edge
from tidegate_admin.observe.state.disks.full import DISK_FULL, are_reports_refused, full_disks
from tidegate_admin.observe.state.finding import Finding
from tidegate_admin.observe.state.model import Alert, EdgeView, Health, LinkState, Snapshot, worst_edges
from tidegate_admin.units import count
from tidegate_runtime import causes

ALERTS_MAX: Final = 200
"""The most alerts that are listed. The others are only counted."""
_OVERLOAD: Final = (causes.BRIDGE_BUSY, causes.PRODUCE_SLOW)
_UNHEARD: Final = (causes.OFFLINE, causes.SILENT)


class AlertTracker:
    """Builds the current alerts, and remembers when each one began."""

    def __init__(self) -> None:
        self._since: dict[tuple[str, str], int] = {}

    def look(self, snapshot: Snapshot) -> tuple[Alert, ...]:
        """Return the current alerts.

        Components that are down or overloaded come first, then offline sites, and groups last. Otherwise the oldest
        comes first.
        """
        since: dict[tuple[str, str], int] = {}
        alerts: list[Alert] = []
        listed, unlisted = _edges_to_list(snapshot)
        for finding in _findings(snapshot, listed):
            key = (finding.subject, finding.kind)
            alerts.append(finding.as_alert(self._since.get(key, snapshot.now_ms)))
            since[key] = alerts[-1].since_ms
        self._since = since
        offline = {alert.subject for alert in alerts if alert.cause is causes.OFFLINE}
        alerts.sort(
            key=lambda alert: (
                alert.health is not Health.DOWN and alert.cause not in _OVERLOAD,
                alert.kind != DISK_FULL,
                not alert.subject.startswith(("status:", "bridge:")) or alert.cause in _OVERLOAD,  # they explain others
                alert.subject.startswith("group:"),
                alert.subject in offline,  # a large fleet always has some, and they keep their events
                alert.since_ms,
                alert.subject,
                alert.text,
            )
        )
        return tuple(_shortened(alerts, unlisted) if len(alerts) + unlisted > ALERTS_MAX else alerts)


def _shortened(alerts: Sequence[Alert], unlisted: int) -> list[Alert]:
    """Leave out the sites that are not online first, because a large fleet always has enough to fill the list."""
    kept = sorted(range(len(alerts)), key=lambda place: alerts[place].cause in _UNHEARD)[: ALERTS_MAX - 1]
    text = f"{count(len(alerts) + unlisted - len(kept))} more alerts are not listed."
    more = Alert(health=Health.WARNING, text=text, subject="", since_ms=alerts[-1].since_ms)
    return [*(alerts[place] for place in sorted(kept)), more]


def all_findings(snapshot: Snapshot) -> Iterator[Finding]:
    """Yield everything that needs attention, without the limit of a screen."""
    return _findings(snapshot, _edges_to_list(snapshot, len(snapshot.edges))[0])


def _edges_to_list(snapshot: Snapshot, edges_max: int = ALERTS_MAX) -> tuple[list[EdgeView], int]:
    """Return the worst edges that have alerts of their own, and how many alerts the other edges have."""
    if snapshot.link.state is LinkState.LOST or are_reports_refused(snapshot):
        return [], 0
    no_bridge = has_no_bridge(snapshot)
    edges = [edge for edge in snapshot.edges if edge.health is not Health.OK and not (no_bridge and edge.silent)]
    listed = worst_edges(edges, edges_max)
    return listed, _alert_count(edges) - _alert_count(listed)


def _alert_count(edges: Iterable[EdgeView]) -> int:
    return sum(len(edge.troubles) + (not edge.online) for edge in edges)


def _findings(snapshot: Snapshot, edges: Iterable[EdgeView]) -> Iterator[Finding]:
    link = snapshot.link
    yield from integrity(snapshot)
    if link.state is LinkState.LOST:
        text = link.reason or f"the core at {link.core} can't be reached"
        yield Finding(causes.UNREACHABLE, "core", text, "Run `tidegate doctor`.", link.since_ms)
        return  # all other data is stale
    yield from full_disks(snapshot)
    for edge in edges:
        yield from of_edge(edge, snapshot.now_ms, snapshot.ca_folder.revoked_ms.get(edge.name))
    for find in FINDERS:
        yield from find(snapshot)

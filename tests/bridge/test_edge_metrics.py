"""Tests a bridge's metrics about its edges, on which alert rules rest."""

from tidegate_bridge.metrics import EDGE_FIGURES, EDGE_LAST_ONLINE, EDGE_UPGRADE_FAILED, EDGES_SHOWN_MAX, _of_edges
from tidegate_bridge.status.edge_roster import EdgeRoster
from tidegate_wire.uplink.status_report import StatusReport
from tidegate_wire.uplink.upgrade import UpgradeReport


def test_only_a_failed_upgrade_counts_and_a_last_will_does_not_clear_it():
    roster, states = EdgeRoster(), {"a": "rolled back", "b": "failed", "c": "on trial", "d": "cancelled", "e": ""}
    for name, state in states.items():
        upgrade = UpgradeReport(state=state, version="2.0") if state else None
        roster.note(StatusReport(edge=name, online=True, time_ms=1, upgrade=upgrade), 0)
    roster.note(StatusReport(edge="a", online=False), 1)
    assert EDGE_UPGRADE_FAILED.by({name: name in "ab" for name in states}) in _of_edges(roster)


def test_every_edge_of_a_large_fleet_has_the_time_when_it_was_last_online():
    roster, names = EdgeRoster(), [f"site-{number}" for number in range(EDGES_SHOWN_MAX + 1)]
    for name in names:
        roster.note(StatusReport(edge=name, online=True, time_ms=1), 7)
    assert EDGE_LAST_ONLINE.by(dict.fromkeys(names, 7)) in _of_edges(roster)


def test_the_age_of_a_backlog_is_that_at_the_report_however_old_the_report_is():
    roster = EdgeRoster()
    for name, oldest_ms in {"waiting": 10_000, "empty": None, "clock set back": 200_000}.items():
        roster.note(StatusReport(edge=name, online=True, time_ms=100_000, oldest_event_time_ms=oldest_ms), 0)
    (age,) = (metric for metric, _ in EDGE_FIGURES if metric.name.endswith("oldest_age_seconds"))
    assert age.by({"waiting": 90, "empty": 0, "clock set back": 0}) in _of_edges(roster)

"""Tests the rule that decides whether a site is online."""

import pytest

from tidegate import Event
from tidegate.site_state import LastReports
from tidegate_wire.uplink.bridge_report import BridgeProcess, BridgeReport
from tidegate_wire.uplink.status_report import StatusReport

NOW_S = 1_800_000_000


def record(key, payload, age_s, headers=()):
    time_ms = 1000 * (NOW_S - age_s)
    return Event(stream="", partition=0, offset=0, device=key, event_time_ms=time_ms, payload=payload, headers=headers)


def site(age_s=600, *, name="plant", via=("a", 900), **fields):
    """An idle site's report. `via` is the bridge that wrote it, and how long ago that bridge started."""
    fields = {"online": True, "watched": False, "interval_ms": 6 * 3_600_000, "time_ms": 1} | fields
    headers = (
        [(key.decode(), value) for key, value in BridgeProcess(via[0], 1000 * (NOW_S - via[1])).headers()]
        if via
        else ()
    )
    return record(name, StatusReport(edge=name, **fields).encode(), age_s, headers)


def bridge(name="a", *, started_s=900, age_s=2, **fields):
    fields = {"online": True, "through_broker": False} | fields
    report = BridgeReport(bridge=name, time_ms=1, started_ms=1000 * (NOW_S - started_s), **fields)
    return record(name, report.encode(), age_s)


def old_bridge(started_s, edges_online):
    return bridge(started_s=started_s, through_broker=None, edges_online=edges_online)


def judged(sites, bridges):
    reports = LastReports()
    for one in sites:
        reports.add_edge(one)
    for one in bridges:
        reports.add_bridge(one)
    return reports.sites(1000 * NOW_S, has_read_bridges=bool(bridges))


OLD = site(via=None)
CASES = {
    "idle": ([site()], [bridge()], "online"),
    "last will": ([site(), site(5, online=False)], [bridge()], "offline"),
    "overdue": ([site(10, watched=True, interval_ms=5_000)], [bridge()], "silent"),
    "bridge restarted": ([site()], [bridge(started_s=6)], "offline"),
    "bridge restarted with its clock set back": ([site()], [bridge(started_s=2_000)], "offline"),
    "bridge stopped": ([site()], [bridge(online=False)], "offline"),
    "the only bridge is silent": ([site()], [bridge(age_s=100)], "silent"),
    "bridge has just failed": ([site()], [bridge(age_s=20), bridge("b")], "silent"),
    "bridge came back under another name": ([site()], [bridge(age_s=50), bridge("b", started_s=40)], "offline"),
    "back before the bridge's first report": ([site(1, via=("a", 2))], [bridge(age_s=30, online=False)], "online"),
    "bridge died before its first report": ([site(20, via=("c", 21))], [bridge()], "silent"),
    "moved to another bridge": ([site(), site(30, via=("b", 900))], [bridge(age_s=50), bridge("b")], "online"),
    "a broker keeps the connection": ([OLD], [bridge(started_s=6, through_broker=True)], "online"),
    "no bridge behind the broker": ([OLD], [bridge(age_s=100, through_broker=True)], "silent"),
    "bridge was upgraded": ([OLD], [bridge(started_s=60)], "offline"),
    "old bridge": ([OLD], [old_bridge(900, 1)], "online"),
    "old bridge restarted": ([OLD, site(30, name="back", via=None)], [old_bridge(60, 1)], "offline"),
    "old bridge restarted behind a broker": ([OLD], [old_bridge(60, 1)], "online"),
    "old bridge counts one of two": ([OLD, site(name="other", via=None)], [old_bridge(60, 1)], "silent"),
    "its bridge was forgotten": ([site()], [bridge(), record("a", b"", 1)], "offline"),
    "joined": ([], [bridge(unreported_sites=("plant",))], "unknown"),
    "joined, and has just reported": ([site(1)], [bridge(unreported_sites=("plant",))], "online"),
    "bridges may not be read": ([site()], [], "online"),
}


@pytest.mark.parametrize(("sites", "bridges", "state"), CASES.values(), ids=CASES)
def test_the_state_of_a_site(sites, bridges, state):
    assert judged(sites, bridges)["plant"].state == state


def test_a_site_is_not_online_where_no_bridge_has_reported():
    reports = LastReports()
    reports.add_edge(OLD)
    assert reports.sites(1000 * NOW_S)["plant"].state == "silent"


def test_a_last_will_and_a_foreign_record_keep_what_the_site_last_reported():
    records = [site(software="tidegate-edge 9"), site(5, online=False, time_ms=0), record("plant", b"[]", 1)]
    found = judged(records, [bridge()])["plant"]
    assert (found.state, found.software, found.since_ms) == ("offline", "tidegate-edge 9", 1000 * (NOW_S - 5))


def test_an_outage_behind_a_broker_begins_when_the_bridge_stops_and_not_at_the_last_report():
    plant = judged([OLD], [bridge(age_s=40, through_broker=True), bridge("direct")])["plant"]
    assert (plant.state, plant.since_ms) == ("offline", 1000 * (NOW_S - 40))

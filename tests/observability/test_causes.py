"""Tests that `status`, `doctor` and the Prometheus rules agree on each cause, on both sides of its threshold."""

import re
from dataclasses import replace
from pathlib import Path

import pytest

from tests.admin.observe.states import NOW_MS, NOW_S, report
from tests.observability.scrape import values_in
from tests.observability.time_lapse import RULES, Camera, Scene
from tidegate_admin.observe.doctor.data_dir import DataDir, judge_room
from tidegate_admin.observe.doctor.findings import CheckResult
from tidegate_admin.observe.doctor.running import Running, judge_card, judge_running
from tidegate_admin.observe.state.model import Health
from tidegate_admin.observe.state.tracker import FeedState
from tidegate_bridge.metrics import EDGES_SHOWN_MAX, _of_edges
from tidegate_bridge.status.edge_roster import EdgeRoster
from tidegate_devtools import alert_rules
from tidegate_edge.uplink.reports import ReportSchedule
from tidegate_runtime import causes
from tidegate_runtime.observability.endpoint import render
from tidegate_wire.uplink.status_report import StatusReport, StuckBatch
from tidegate_wire.uplink.upgrade import UpgradeReport

GIB = 2**30
WELL = StatusReport(
    edge="plant",
    online=True,
    time_ms=NOW_MS,
    started_ms=NOW_MS - 86_400_000,
    watched=False,
    interval_ms=10**9,
    backlog_bytes=79 * GIB,
    backlog_bytes_max=100 * GIB,
    disk_free_bytes=11 * GIB,
    disk_total_bytes=100 * GIB,
    card_bytes=32 * 10**9,
    disk_written_bytes_day=7 * 10**9,
    clock_offset_ms=-9_000,
)
"""A site that is just within every threshold."""

CHANGES = {
    "EdgeClockIsOff": {"clock_offset_ms": -11_000},
    "DiskNearlyFull": {"disk_free_bytes": 9 * GIB},
    "CardWearsFast": {"disk_written_bytes_day": 8 * 10**9},
    "EdgeBacklogNearLimit": {"backlog_bytes": 81 * GIB},
    "EdgeStorageVolatile": {"volatile_storage": "/ is in RAM"},
    "EdgeBatchStuck": {"stuck_batches": (StuckBatch(stream="events", first_sequence=1, size_bytes=9),)},
    "EdgeReadingsStopped": {"readings_trouble": "no device has sent one for more than 6 days"},
    "EdgeOpenToAnyone": {"open_listeners": "0.0.0.0:1883"},
    "EdgeTopicsStopped": {"stopped_topics": "plc/line/rpm"},
    "EdgePossibleDuplicates": {"possible_duplicates": 1},
    "EdgeRejectedSettings": {"settings_trouble": "no such setting"},
    "EdgePolicyUnfit": {"policy_trouble": "no such field"},
    "EdgeBudgetDelaysDevices": {"budget_delay_ms": 200},
    "EdgeEvictsSessions": {"evicted_sessions": 1},
    "EdgeUpgradeWaits": {"upgrade": UpgradeReport(state="waiting", version="2.0", reason="no repository")},
}


def in_status(own):
    state = FeedState("core:9092", NOW_MS)
    report(state, own.encode(), NOW_MS)
    return state.snapshot(NOW_MS, NOW_S).alerts


def in_doctor(own):
    schedule = ReportSchedule(None, metered=False)
    schedule.is_due(0, own, 0, None)
    details = {"clock_offset_ms": own.clock_offset_ms, "problems": [one.kind for one in schedule.problems]}
    writes = f"tidegate_edge_disk_write_bytes_per_day {own.disk_written_bytes_day}"
    running = Running(missing=[], details=details, metrics=writes)
    disk = DataDir(
        path=Path("/data"),
        there=True,
        problem="",
        free_bytes=own.disk_free_bytes,
        total_bytes=own.disk_total_bytes,
        mount=None,
    )
    findings = [
        *judge_running(running, component="edge", uplink_answers=True),
        *judge_card(running, budget_gb_day=0, card_bytes=own.card_bytes),
        judge_room(disk, free_bytes_min=0, backlog_bytes_max=None),
    ]
    return [one for one in findings if one.verdict is not CheckResult.OK]


def in_prometheus(own, directory, sites_before=0):
    roster = EdgeRoster()
    for number in range(sites_before):
        roster.note(replace(WELL, edge=f"site-{number}"), NOW_MS / 1000)
    roster.note(own, NOW_MS / 1000)
    values = values_in(render("bridge", _of_edges(roster), "").body.decode())
    of_site = {key: value for key, value in values.items() if ("edge", own.edge) in key[1]}
    return Camera(directory).alerts(Scene(of_site, NOW_MS / 1000, minutes=370))


@pytest.mark.peer("promtool")
def test_nobody_reports_a_site_within_all_thresholds(tmp_path):
    assert (in_status(WELL), in_doctor(WELL), in_prometheus(WELL, tmp_path)) == ((), [], [])


@pytest.mark.peer("promtool")
@pytest.mark.parametrize("name", CHANGES)
def test_all_report_a_site_beyond_one_threshold_with_one_severity(name, tmp_path):
    own = replace(WELL, **CHANGES[name])
    (alert,) = in_status(own)
    assert (alert.cause.alerts, len(in_doctor(own)), in_prometheus(own, tmp_path)) == ((name,), 1, [name])
    severity = re.search(rf"- alert: Tidegate{name}\n.*?severity: (\w+)", RULES.read_text(), re.DOTALL)[1]
    assert alert.health is {"critical": Health.DOWN, "warning": Health.WARNING}[severity]
    fails = severity == "critical" and name != "DiskNearlyFull"  # gigabytes may be left, so the edge can run
    assert in_doctor(own)[0].verdict is (CheckResult.FAILED if fails else CheckResult.WARNING)


@pytest.mark.peer("promtool")
def test_a_site_beyond_those_with_all_series_raises_its_alert(tmp_path):
    own = replace(WELL, **CHANGES["DiskNearlyFull"])
    assert in_prometheus(own, tmp_path, sites_before=EDGES_SHOWN_MAX) == ["DiskNearlyFull"]


def test_the_rules_are_generated_from_the_list():
    assert RULES.read_text() == alert_rules.alert_rules(), "run `make docs`"


def test_the_template_holds_no_threshold_or_severity():
    template = alert_rules.TEMPLATE.read_text()
    queries = re.findall(r"expr:(.*?)\n {8}(?:for|annotations):", template, re.DOTALL)
    compared = {number for query in queries for number in re.findall(r"[<>]=? ([\d.]+)(?! - @)", query)}
    assert (compared, "severity:" in template) == ({"0"}, False)


def test_a_changed_threshold_changes_the_rules(monkeypatch):
    monkeypatch.setattr(causes, "CARD_YEARS_MIN", 17)
    assert "/ 365 < 17\n" in alert_rules.alert_rules()


def test_an_alert_without_a_rule_or_with_two_severities_is_refused(monkeypatch):
    for name, words in (("Unwritten", "needs a rule"), ("PartDown", "must agree")):
        added = causes.Cause("new", causes.Severity.WARNING, (name,))
        monkeypatch.setattr(alert_rules, "CAUSES", (*causes.CAUSES, added))
        with pytest.raises(ValueError, match=words):
            alert_rules.alert_rules()

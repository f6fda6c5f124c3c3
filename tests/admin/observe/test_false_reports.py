"""Tests that `status` and the monitor never say that all is well without evidence, or report what has ended."""

import json
import time
import timeit
from dataclasses import replace

import pytest
from confluent_kafka import Producer

from tests.admin.observe.states import NOW_MS, NOW_S, STREAM, cluster, last_will, report, status_report, topic
from tests.cli.commands.tidegate import in_process
from tests.support.device import Device
from tests.support.gateway import Gateway
from tests.support.machine_disk import is_machine_disk_nearly_full
from tests.support.tmpfs import small_disk
from tests.support.waiting import wait_until
from tests.tui.driving import ROOMY, monitor, screen_text
from tidegate.kafka_admin import GroupListing
from tidegate_admin.observe.state import edges, groups, readers
from tidegate_admin.observe.state.integrity import AuditResult
from tidegate_admin.observe.state.model import Health, Source
from tidegate_admin.observe.state.tracker import FeedState
from tidegate_cli.status_report import to_text
from tidegate_edge.uplink.reports import ReportSchedule
from tidegate_values.event import StreamPartition
from tidegate_wire import fleet_size
from tidegate_wire.uplink.event import BRIDGES_STREAM, EDGES_STREAM
from tidegate_wire.uplink.status_report import StatusReport

QUIET = {"watched": False, "interval_ms": 6 * 3_600_000}
LATER_MS = NOW_MS + 60_000


@pytest.fixture
def state():
    state = FeedState("core:9092", NOW_MS)
    state.connected("c", (), NOW_MS)
    return state


def kinds(state, now_ms=LATER_MS):
    return [alert.kind for alert in state.snapshot(now_ms, NOW_S).alerts]


def status(gateway):
    fields = json.loads(in_process("status", "--json", "--core", gateway.address("core")).stdout)
    tolerated = {"disk"} if is_machine_disk_nearly_full() else set()
    return fields, [one for one in fields["attention"] if one["kind"] not in tolerated]


@pytest.mark.slow
def test_status_reports_a_missing_bridge_and_the_sites_that_it_can_not_hold(tmp_path, monkeypatch):
    with Gateway(tmp_path) as gateway:
        gateway.start("core")
        (alert,) = status(gateway)[1]
        assert alert["text"] == "No bridge has reported yet, so no site can deliver events."
        gateway.start("bridge")
        fields, attention = status(gateway)
        assert ([one["online"] for one in fields["bridges"]], attention) == ([True], [])

        monkeypatch.setattr(edges, "EDGES_MAX", 10)
        monkeypatch.setattr(readers, "KEYS_MAX", 10)
        producer, now_ms = Producer({"bootstrap.servers": gateway.address("core")}), time.time_ns() // 1_000_000
        for number in range(15):
            name = f"site-{number}"
            producer.produce(EDGES_STREAM, status_report(name, time_ms=now_ms, **QUIET), name)
        assert producer.flush(20) == 0
        assert any("at least 5 edges is not known" in one["text"] for one in status(gateway)[1])


def test_no_site_is_online_without_any_bridge(state):
    report(state, status_report("plant", **QUIET), NOW_MS)
    state.fresh(Source.BRIDGES, NOW_MS)
    assert kinds(state, NOW_MS + 1_000) == [], "a bridge that has just started has not reported yet"
    assert kinds(state) == ["none"]
    assert "0 of 1 online" in to_text(state.snapshot(LATER_MS, NOW_S), "c", everything=False)


def test_a_core_that_only_other_producers_use_needs_no_bridge(state):
    state.connected("c", (EDGES_STREAM, BRIDGES_STREAM), NOW_MS)
    assert kinds(state) == ["none"]
    state.streams.describe(cluster(topic("orders", 1)), NOW_MS)
    state.streams.read({StreamPartition("orders", 0): 5}, {StreamPartition("orders", 0): 0}, NOW_S, NOW_MS)
    assert kinds(state) == []


def test_sites_beyond_the_limit_are_reported_as_unknown(state, monkeypatch):
    monkeypatch.setattr(edges, "EDGES_MAX", 3)
    for number in range(5):
        report(state, status_report(f"site-{number}", **QUIET), NOW_MS)
    (alert,) = state.snapshot(LATER_MS, NOW_S).alerts
    assert "at least 2 edges is not known" in alert.text
    for name in ("site-3", "site-4"):
        state.take_report(EDGES_STREAM, name, b"", NOW_MS)
    assert kinds(state) == []


def test_a_gateway_that_no_site_can_join_any_more_needs_attention(state, monkeypatch):
    monkeypatch.setattr(fleet_size, "SITES_MAX", 2)
    report(state, status_report("site-1", **QUIET), NOW_MS)
    assert kinds(state) == []
    report(state, status_report("site-2", **QUIET), NOW_MS)
    (alert,) = state.snapshot(LATER_MS, NOW_S).alerts
    assert alert.text == "No further site can join, because a gateway can have at most 2 sites, and this one has 2."


def test_groups_beyond_the_limit_are_reported_as_unknown(state, monkeypatch):
    monkeypatch.setattr(groups, "GROUPS_MAX", 0)
    state.groups.take_list([GroupListing(name="g", protocol_type="consumer", state="Stable", coordinator=1)])
    assert kinds(state) == ["too many"]


@pytest.mark.parametrize("metered", [False, True])
@pytest.mark.parametrize(("events", "waited_ms"), [(5_000, 600_000), (1_000, 1_000), (300, 30_000)])
def test_an_edge_reports_at_once_that_its_backlog_is_delivered(metered, events, waited_ms):
    idle = StatusReport(edge="plant", online=True, time_ms=NOW_MS, watched=False)
    schedule = ReportSchedule(None, metered=metered)
    schedule.sent(0, replace(idle, backlog_events=events, oldest_event_time_ms=NOW_MS - waited_ms), 1_000, 0)
    assert schedule.is_due(5, replace(idle, time_ms=NOW_MS + 5_000), 0, None)


def test_events_that_wait_for_their_batch_cost_no_report():
    idle = StatusReport(edge="plant", online=True, time_ms=NOW_MS, watched=False, linger_ms=60_000)
    schedule = ReportSchedule(None, metered=True)
    schedule.sent(0, replace(idle, backlog_events=50, oldest_event_time_ms=NOW_MS - 50_000), 1_000, 0)
    assert not schedule.is_due(15, replace(idle, time_ms=NOW_MS + 15_000), 0, None)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("last_report", "words"),
    [
        (last_will("plant"), "Edge plant has been offline"),
        (status_report("plant", stored=90, freed=50), "Edge plant is silent"),
    ],
    ids=["offline", "silent"],
)
async def test_the_integrity_screen_is_not_green_while_a_site_is_out_of_reach(state, last_report, words):
    report(state, status_report("plant", stored=90, freed=50, **QUIET), NOW_MS)
    state.audited = (AuditResult(edge="plant", stream=STREAM, read=50, read_from=1, read_to=50),)
    for source in (Source.EDGES, Source.AUDIT):
        state.fresh(source, 2 * NOW_MS)
    assert [row.health for row in state.snapshot(LATER_MS, NOW_S).integrity] == [Health.OK]
    report(state, last_report, NOW_MS)
    snapshot = state.snapshot(LATER_MS, NOW_S)
    app = monitor(snapshot)
    async with app.run_test(size=ROOMY) as pilot:
        await pilot.press("7")
        await pilot.pause()
        text = screen_text(app)
    assert ("Every acknowledged event is accounted for" in text, words in text) == (False, True)
    assert [row.health for row in snapshot.integrity] == [Health.UNKNOWN]


@pytest.mark.slow
def test_an_edge_whose_data_is_in_ram_keeps_running_and_is_reported(tmp_path):
    with small_disk(tmp_path, 2**31) as disk, Gateway(disk.path) as gateway:
        gateway.start("core", "bridge", "edge")
        with Device(int(gateway.address("edge").rpartition(":")[2]), "pump") as device:
            device.connect()
            device.publish_acknowledged([b"1"])
        assert "edge.storage_volatile" in gateway.part("edge").output()
        wait_until(lambda: [one["kind"] for one in status(gateway)[1]] == ["in RAM"], 30, "status reports it")
        gateway.kill("edge")
        wait_until(lambda: len(status(gateway)[1]) == 2, 30, "status still reports it")
        assert {one["kind"] for one in status(gateway)[1]} == {"in RAM", "offline"}


def test_one_snapshot_estimates_all_offline_sites_in_linear_time():
    def cpu_s(sites):
        state = FeedState("core:9092", NOW_MS, estimates_at_once=sites)
        for number in range(sites):
            report(state, status_report(f"edge-{number}", received_events=3_600), NOW_MS)
            report(state, last_will(f"edge-{number}"), NOW_MS)

        def estimate():
            assert {edge.held_events for edge in state.snapshot(NOW_MS + 100_000, NOW_S).edges} == {100}

        # timeit turns off the garbage collector, whose time depends on the other tests of this process.
        return timeit.timeit(estimate, timer=time.process_time, number=1)

    assert cpu_s(4_000) < 40 * cpu_s(400)

"""Tests the uplink's measurements of its link and its report schedule, in simulated time."""

from dataclasses import replace

import pytest

from tidegate_edge.settings import EdgeSettings
from tidegate_edge.uplink.link import (
    FLIGHT_BYTES_MAX,
    QUICK_PINGS_DAY_MAX,
    Ceiling,
    FastPings,
    FlowLimit,
    Liveness,
    Meter,
    TcpState,
)
from tidegate_edge.uplink.reports import ReportSchedule
from tidegate_wire.uplink.status_report import DeviceStatus, StatusReport
from tidegate_wire.uplink.topics import client_id

DAY_S = 86_400
IDLE = StatusReport(
    edge="plant-7",
    online=True,
    watched=False,
    disk_free_bytes=500,
    disk_total_bytes=1_000,
    devices=tuple(
        DeviceStatus(name=f"sensor-{n:04}", connected=True, events=1, last_event_time_ms=10**12) for n in range(200)
    ),
)


def settings(**fields):
    return EdgeSettings(**{"id": "plant-7", "uplink": "mqtt://bridge", "data_dir": "data"} | fields)


def reports(schedule, seconds, status_report_at=lambda _: IDLE, slow_bytes_per_s=None):
    """The times at which one goes out."""
    times = []
    for now_s in range(0, seconds, 5):
        report = replace(status_report_at(now_s), watched=schedule.watched(now_s))
        if schedule.is_due(now_s, report, 0, slow_bytes_per_s):
            schedule.sent(now_s, report, 1_000, 0)
            times.append(now_s)
    return times


@pytest.mark.parametrize(
    ("metered", "slow_bytes_per_s", "expected"),
    [(False, None, range(1, 60, 2)), (False, 1_000, [1, 21, 41]), (True, None, [])],
)
def test_brief_reports_are_limited_and_postpone_no_full_one(metered, slow_bytes_per_s, expected):
    schedule, times = ReportSchedule(None, metered=metered), []
    schedule.sent(0, IDLE, 20_000, 0)
    for now_s in range(1, 60):
        schedule.ask_brief(now_s)
        if schedule.is_brief_due(now_s, slow_bytes_per_s):
            schedule.sent(now_s, replace(IDLE, devices=(), brief=True), 1_000, 0)
            times.append(now_s)
    assert times == list(expected)
    assert [schedule.is_due(now_s, IDLE, 0, None) for now_s in (60, DAY_S / 4)] == [False, True]


def test_an_idle_day_with_200_devices_takes_less_than_half_a_megabyte_in_tls():
    ping_bytes = 3 * 52 + 2 * (2 + 22)  # three segments, two of them with a TLS record
    count = len(reports(ReportSchedule(None, metered=False), DAY_S))
    assert count == 4
    assert (
        count * 1.1 * len(IDLE.encode()) + (DAY_S / settings().keepalive_s + QUICK_PINGS_DAY_MAX) * ping_bytes < 500_000
    )


def test_reports_are_frequent_while_somebody_looks_and_say_when_that_is_over():
    schedule = ReportSchedule(None, metered=True)
    assert schedule.called(0, 20)
    assert not schedule.called(0, 20), "a second bridge calls too"
    assert reports(schedule, 600) == [0, 5, 10, 15, 20]


@pytest.mark.parametrize(
    ("change", "at_s"),
    [
        ({"lost_events": 1}, 100),
        ({"refused_streams": ("events",)}, 100),
        ({"backlog_events": 5_000}, 100),
        ({"disk_free_bytes": 470}, 100),
        ({"clock_offset_ms": 3_600_000}, 100),
        ({"twin_address": "there"}, 100),
        ({"hears_bridge": False}, 100),
        ({"devices_connected": 3}, 3_600),
    ],
)
def test_what_matters_is_reported_at_once_and_counts_by_the_hour(change, at_s):
    changed = replace(IDLE, **change)
    assert reports(ReportSchedule(None, metered=False), 8_000, lambda s: IDLE if s < 100 else changed) == [0, at_s]


def test_reports_take_a_twentieth_of_a_link_that_batches_queue_for():
    assert reports(ReportSchedule(5, metered=False), 60, slow_bytes_per_s=1_000) == [0, 20, 40]


def test_metered_sets_what_is_not_set():
    metered = settings(metered="true", keepalive_s=100)
    assert (metered.uplink_linger_ms, metered.keepalive_s) == (300_000, 100)
    assert settings(metered="false").uplink_linger_ms == 0


def test_the_longest_ids_make_client_ids_that_aws_takes_and_that_differ():
    assert client_id("e" * 114) == "tidegate-edge-" + "e" * 114
    assert [len(name) for name in {client_id("e" * 127 + end) for end in "ab"}] == [128, 128]


def test_batches_grow_within_five_on_a_fast_link_and_shrink_at_once_on_a_slow_one():
    flow = FlowLimit()
    for _ in range(5):
        flow.confirmed(flow.batch_bytes, flow.batch_bytes, 20)
    flow.confirmed(100, 100, 20)
    assert flow.bytes_max == FLIGHT_BYTES_MAX
    flow.confirmed(100_000, 100_000, 100_000)
    assert (flow.batch_bytes, flow.slow_bytes_per_s) == (2_048, 1_000)


def test_batches_grow_though_they_compress_to_next_to_nothing():
    flow = FlowLimit()
    for _ in range(3):
        flow.confirmed(flow.batch_bytes // 10, flow.batch_bytes // 10, 2, flow.batch_bytes)
    assert flow.batch_bytes > 500_000


def test_the_ceiling_rises_with_what_a_steady_link_delivers():
    ceiling, sizes = Ceiling(), []
    for size_bytes in (8_000, 4_000, 2_000):
        ceiling.failed(0, size_bytes)
    while ceiling.size_bytes(0) < 2**31:
        sizes.append(ceiling.size_bytes(0))
        ceiling.delivered(sizes[-1])
    assert sizes == [1_000, 1_000, 1_000, 1_500, 2_250]


def test_a_size_limit_that_no_broker_announces_ends_few_connections():
    ceiling, failures = Ceiling(), 0
    for _ in range(10_000):
        if (size_bytes := min(1_000_000, ceiling.size_bytes(0))) <= 128_000:
            ceiling.delivered(size_bytes)
        else:
            failures += 1
            ceiling.failed(0, size_bytes)
            ceiling.disconnected()
    assert failures <= 7


def test_a_packet_that_moves_is_never_given_up():
    liveness = Liveness(45)
    liveness.asked(0)
    for now_s in range(1, 10_000):
        liveness.look(now_s, TcpState(acked_bytes=100 * now_s, has_queue=True), 1_000_000)
        assert (liveness.is_stalled, liveness.is_dead, liveness.wants_ping(now_s)) == (False, False, False)


@pytest.mark.parametrize(
    ("tcp", "dead_s"), [(TcpState(1, True, True), 21), (TcpState(1), 121)], ids=["cut", "behind a proxy"]
)
def test_silence_shows_after_five_seconds_and_ends_the_connection_later(tcp, dead_s):
    liveness = Liveness(45)
    liveness.asked(0)
    for now_s in range(1, 200):
        liveness.look(now_s, tcp, 50_000)
        assert (liveness.is_stalled, liveness.is_dead) == (now_s > 5, now_s >= dead_s)


@pytest.mark.parametrize(("every_s", "at_first", "a_day"), [(2, 120, 120), (15, 0, 0)], ids=["a person", "a scraper"])
def test_whoever_waits_for_news_gets_quick_pings_within_the_days_budget(every_s, at_first, a_day):
    fast_pings, pings_s = FastPings(), []
    for now_s in range(2 * DAY_S):
        if now_s % every_s == 0:
            fast_pings.asked(now_s)
        if now_s % 4 == 0 and fast_pings.take_ping(now_s):
            pings_s.append(now_s)
    assert (sum(at_s <= 480 for at_s in pings_s), sum(at_s >= DAY_S for at_s in pings_s)) == (at_first, a_day)


def test_a_monitor_gets_quick_pings_while_it_looks_and_spends_none_of_the_days():
    fast_pings = FastPings()
    fast_pings.watched(0, 3_600)
    assert [now_s for now_s in range(0, 7_200, 4) if fast_pings.take_ping(now_s)] == list(range(0, 3_600, 4))
    fast_pings.asked(7_200)
    fast_pings.asked(7_201)
    assert fast_pings.take_ping(7_204)


def test_bytes_a_day_forget_what_is_older():
    meter = Meter(0)
    meter.add(1, 10**9)
    for now_s in range(60, 2 * DAY_S, 60):
        meter.add(now_s, 100)
    assert meter.per_day(2 * DAY_S) == pytest.approx(144_000, rel=0.01)

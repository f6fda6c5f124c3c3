"""Tests which alerts a whole feed state raises, their texts and their start times."""

import json
from dataclasses import replace
from typing import Any

import pytest

from tests.admin.observe.states import NOW_MS, NOW_S, STREAM, cluster, last_will, report, status_report, topic
from tidegate.damage import Damage
from tidegate.kafka_admin import DiskUsage, GroupInfo, GroupListing, MemberInfo
from tidegate.sink_report import SinkNotice, SinkReport
from tidegate_admin.observe.state.alerts import ALERTS_MAX
from tidegate_admin.observe.state.integrity import AuditResult
from tidegate_admin.observe.state.model import Alert, Health, LinkState, Source
from tidegate_admin.observe.state.tracker import FeedState
from tidegate_cli.status_report import to_text
from tidegate_values.event import StreamPartition
from tidegate_wire.uplink.bridge_report import BridgeLoad, BridgeReport
from tidegate_wire.uplink.certificate_expiry import CertificateExpiry
from tidegate_wire.uplink.event import BRIDGES_STREAM, EDGES_STREAM, LOSS_STREAM

MINUTE_MS = 60_000
HOUR_MS = 60 * MINUTE_MS
DAY_MS = 24 * HOUR_MS
QUIET = {"watched": False, "interval_ms": 6 * HOUR_MS}


@pytest.fixture
def world() -> FeedState:
    world = FeedState("core:9092", NOW_MS)
    world.connected("c", (), NOW_MS)
    return world


def _alerts(world: FeedState, now_ms: int = NOW_MS) -> tuple[Alert, ...]:
    return world.snapshot(now_ms, NOW_S + (now_ms - NOW_MS) / 1000).alerts


def _only(world: FeedState, now_ms: int = NOW_MS) -> Alert:
    (alert,) = _alerts(world, now_ms)
    return alert


def _describe(world: FeedState, *, partitions: int = 2, nodes: int = 3, **changes: Any) -> None:
    described = cluster(topic(STREAM, partitions, **changes), nodes=nodes)
    world.streams.describe(described, NOW_MS)
    world.nodes.describe(described)
    for node in described.nodes:
        world.nodes.probed(node, 1.0)


def test_nothing_is_said_where_all_is_well(world: FeedState) -> None:
    _describe(world)
    report(world, status_report("oslo-1", stored=10, freed=5), NOW_MS)
    assert _alerts(world) == ()


def test_an_edge_offline_is_told_with_about_what_it_buffers(world: FeedState) -> None:
    began_ms = 1_777_882_440_000  # 08:14:00 UTC
    report(world, status_report("oslo-3", time_ms=began_ms - 5_000, stored=1_000, freed=1_000), began_ms - 5_000)
    report(world, status_report("oslo-3", time_ms=began_ms, stored=1_250, freed=1_250), began_ms)
    report(world, last_will("oslo-3"), began_ms + 3_000)
    alert = _only(world, began_ms + 3_000 + 4 * MINUTE_MS)
    assert alert.text == "Edge oslo-3 has been offline since 08:14 UTC. It holds about 12,000 events."
    assert (alert.subject, alert.health, alert.since_ms) == ("edge:oslo-3", Health.DOWN, began_ms + 3_000)


def test_an_edge_of_which_nothing_is_known_is_offline_without_a_guess(world: FeedState) -> None:
    report(world, last_will("oslo-3"), NOW_MS)
    assert _only(world, NOW_MS + 2 * MINUTE_MS).text == "Edge oslo-3 has been offline since 09:18 UTC."


@pytest.mark.parametrize(
    ("fields", "said"),
    [
        ({"backlog_bytes": 850 * 2**20, "backlog_bytes_max": 2**30}, "83 % of the limit (850 MiB of 1.0 GiB)"),
        ({"disk_free_bytes": 2**30, "disk_total_bytes": 20 * 2**30}, "disk is 95 % full, with 1.0 GiB free"),
        ({"time_ms": NOW_MS + 12_000}, "its clock is 12 s ahead of the bridge's"),
        ({"time_ms": NOW_MS - 605_000}, "its clock is at least 10 min behind the bridge's"),
        ({"clock_offset_ms": -HOUR_MS, **QUIET}, "its clock is at least 1 h behind"),
        ({"certificate_ends_ms": NOW_MS + 20 * DAY_MS}, "its certificate expires 2026-05-24"),
        ({"disk_written_bytes_day": 9 * 2**30, "disk_write_budget_bytes_day": 2**31}, "writes 9.0 GiB a day"),
        ({"disk_written_bytes_day": 60 * 10**9, "card_bytes": 2**35}, "SD card of 32.0 GiB in about 5 months"),
        ({"evicted_messages": 1_058}, "dropped 1,058 queued messages of offline clients"),
        ({"evicted_messages": 1, "evicted_sessions": 2}, "dropped 1 queued message and 2 sessions of offline"),
        ({"budget_delay_ms": 200}, "write budget delays devices by up to 200 ms"),
        ({"backlog_events": 5_000, "oldest_event_time_ms": NOW_MS}, "backlog of 5,000 events is not draining"),
    ],
)
def test_an_edge_in_trouble_is_told_with_its_numbers(world: FeedState, fields: dict[str, Any], said: str) -> None:
    report(world, status_report("oslo-3", **fields), NOW_MS)
    alert = _only(world)
    assert said in alert.text
    is_critical = alert.kind in ("near full", "disk")
    assert (alert.subject, alert.health) == ("edge:oslo-3", Health.DOWN if is_critical else Health.WARNING)


def test_a_partition_without_a_leader_and_replicas_behind_are_told(world: FeedState) -> None:
    _describe(world, partitions=3, leader=None)
    assert _only(world).text == "Stream events has no leader for partitions 0, 1, 2."
    _describe(world, partitions=20, in_sync=(1, 2))
    assert _only(world).text == "Stream events has lagging replicas in 20 partitions."
    _describe(world, partitions=1, in_sync=(1, 2))
    assert _only(world).text == "Stream events has lagging replicas in partition 0."


def test_a_node_that_can_not_be_reached_is_told_also_when_the_cluster_names_it_no_more(world: FeedState) -> None:
    _describe(world)
    world.nodes.probed(2, None)
    assert _only(world).text == "Node 2 at 10.0.0.1:9093 can't be reached."
    _describe(world, nodes=2)
    assert _only(world).subject == "node:3"


def test_a_full_disk_of_a_node_is_told(world: FeedState) -> None:
    _describe(world)
    world.nodes.measured(3, DiskUsage(sizes={}, total_bytes=100 * 2**30, free_bytes=5 * 2**30))
    assert _only(world).text == "Node 3: its disk is 95 % full, with 5.0 GiB free."


def _commit(world: FeedState, committed: int, end: int, step: int, *, state: str = "Stable") -> int:
    now_ms = NOW_MS + 2_000 * step
    partition = StreamPartition(STREAM, 0)
    world.streams.read({partition: end}, {partition: 0}, NOW_S + 2 * step, now_ms)
    listing = GroupListing(name="dashboards", protocol_type="consumer", state=state, coordinator=1)
    world.groups.take_list([listing])
    world.groups.describe({"dashboards": GroupInfo(name="dashboards", state=state, members=())})
    world.groups.commit({"dashboards": {partition: committed}}, NOW_S + 2 * step)
    return now_ms


def test_a_group_without_members_that_has_something_to_read_is_told(world: FeedState) -> None:
    _describe(world)
    _commit(world, 0, 0, 0, state="Empty")
    assert _alerts(world) == ()
    for step in range(1, 31):
        now_ms = _commit(world, 0, 100 * step, step, state="Empty")
    alert = _only(world, now_ms)
    assert alert.text == "Group dashboards has no members, and lags by 3,000 events (1 min)."
    assert alert.subject == "group:dashboards"


def test_a_group_that_falls_behind_is_told_and_one_that_reads_in_bursts_is_not(world: FeedState) -> None:
    _describe(world)
    for step in range(40):
        now_ms = _commit(world, 500 * (step // 5), 100 * step, step)
        assert not [alert for alert in _alerts(world, now_ms) if alert.subject.startswith("group")]
    for step in range(40, 60):
        now_ms = _commit(world, 3_500, 200 * step, step)
    alert = _only(world, now_ms)
    assert alert.text.startswith("Group dashboards lags by 8,300 events")


def test_a_bridge_that_is_gone_is_told(world: FeedState) -> None:
    world.take_report(BRIDGES_STREAM, "bridge-1", json.dumps({"bridge": "bridge-1"}).encode(), NOW_MS)
    assert _alerts(world, NOW_MS + 5_000) == ()
    assert _only(world, NOW_MS + 2 * MINUTE_MS).text == "Bridge bridge-1 has been offline for 2 min."


def test_losses_of_the_last_hour_are_told_together(world: FeedState) -> None:
    for first in (1, 101):
        loss = {"edge": "oslo-1", "stream": STREAM, "first_sequence": first, "last_sequence": first + 49, "count": 50}
        payload = json.dumps(loss | {"reason": "backlog full", "time_ms": NOW_MS}).encode()
        world.take_report(LOSS_STREAM, "oslo-1", payload, NOW_MS)
    assert _only(world).text == "Edge oslo-1 lost 100 events of stream events in the last hour: backlog full"
    assert _alerts(world, NOW_MS + 61 * MINUTE_MS) == ()


def test_what_the_audit_misses_is_told_before_all_else(world: FeedState) -> None:
    report(world, status_report("oslo-2"), NOW_MS - MINUTE_MS)
    found = AuditResult(
        edge="oslo-1", stream=STREAM, read=90, read_from=1, read_to=100, gaps=3, doubles=0, out_of_order=2, lost=0
    )
    world.audited = (found,)
    alerts = _alerts(world)
    assert alerts[0].text == "Events of edge oslo-1 in stream events: 3 missing, 2 out of order."
    assert alerts[0].health is Health.DOWN
    (row,) = [row for row in world.snapshot(NOW_MS, NOW_S).integrity if row.edge == "oslo-1"]
    assert row.health is Health.DOWN
    world.audited = (replace(found, gaps=0, out_of_order=0),)
    assert not [alert for alert in _alerts(world) if alert.subject == "edge:oslo-1"]


def test_while_the_core_is_gone_that_alone_is_told(world: FeedState) -> None:
    _describe(world, leader=None)
    report(world, last_will("oslo-3"), NOW_MS)
    reason = "the core at core:9092 can't be reached: Connection refused"
    world.disconnected(reason, NOW_MS + 1_000)
    world.disconnected(reason, NOW_MS + 2_000)
    alert = _only(world, NOW_MS + 3_000)
    assert alert.text == reason
    assert alert.since_ms == NOW_MS + 1_000
    picture = world.snapshot(NOW_MS + 3_000, NOW_S)
    assert picture.link.state is LinkState.LOST
    assert len(picture.edges) == 1, "what was known last stays"


def test_an_alert_keeps_the_time_at_which_it_was_seen_first(world: FeedState) -> None:
    _describe(world)
    world.nodes.probed(2, None)
    assert _only(world, NOW_MS).since_ms == NOW_MS
    assert _only(world, NOW_MS + 10_000).since_ms == NOW_MS
    world.nodes.probed(2, 1.0)
    assert _alerts(world, NOW_MS + 20_000) == ()
    world.nodes.probed(2, None)
    assert _only(world, NOW_MS + 30_000).since_ms == NOW_MS + 30_000


def test_more_alerts_than_anybody_reads_are_counted(world: FeedState) -> None:
    for number in range(500):
        report(world, last_will(f"edge-{number}"), NOW_MS)
    alerts = _alerts(world)
    assert len(alerts) == ALERTS_MAX
    assert alerts[-1].text == f"{500 - ALERTS_MAX + 1} more alerts are not listed."


@pytest.mark.parametrize(
    ("fields", "said"),
    [
        ({"address": "site-b:1", "twin_address": "site-a:2"}, "two edges use this id (site-a:2 and site-b:1)"),
        ({"hears_bridge": False}, "no bridge answers"),
        ({"certificate_ends_ms": NOW_MS + 3 * DAY_MS}, "its certificate expires Thursday"),
    ],
)
def test_what_stops_an_edge_is_told_before_its_other_troubles(
    world: FeedState, fields: dict[str, Any], said: str
) -> None:
    report(world, status_report("oslo-3", clock_offset_ms=HOUR_MS, **fields), NOW_MS)
    first, second = _alerts(world)
    assert said in first.text
    assert (first.health, second.kind) == (Health.DOWN, "clock")


def test_a_stream_setting_that_never_matches_is_named(world: FeedState) -> None:
    report(world, status_report("oslo-3", policy_trouble="deadband 'tmep' has never matched"), NOW_MS)
    (alert,) = _alerts(world)
    assert (alert.kind, "deadband 'tmep' has never matched" in alert.text) == ("policy", True)


def test_a_quiet_alarm_stream_is_a_note_that_needs_no_attention(world: FeedState) -> None:
    for name in ("oslo-3", "oslo-4"):
        report(world, status_report(name, policy_note="topics 'fire' has not matched"), NOW_MS)
    snapshot = world.snapshot(NOW_MS, NOW_S)
    assert (snapshot.alerts, {edge.status_word for edge in snapshot.edges}) == ((), {"online"})
    assert [to_text(snapshot, "c", everything=one).count("'fire'") for one in (False, True)] == [1, 2]


def test_a_batch_that_does_not_get_through_is_named(world: FeedState) -> None:
    stuck = {"stream": "pictures", "first_sequence": 7, "size_bytes": 200_000}
    report(world, status_report("oslo-3", stuck_batches=(stuck,)), NOW_MS)
    (alert,) = _alerts(world)
    assert "a batch of pictures (195 KiB, from event 7) does not get through." in alert.text


def test_an_edge_that_is_away_is_told_with_how_long_its_disk_lasts(world: FeedState) -> None:
    room = {
        "disk_free_bytes": 10**10,
        "backlog_bytes_max": 3 * 86_400 * 2 * 200,
        "certificate_ends_ms": NOW_MS + 40 * DAY_MS,
    }
    for hours, stored in ((2, 0), (1, 7_200)):  # two a second
        at_ms = NOW_MS - hours * HOUR_MS
        report(world, status_report("plant-7", time_ms=at_ms, stored=stored, freed=stored, **room, **QUIET), at_ms)
    report(world, last_will("plant-7"), NOW_MS)
    assert _only(world, NOW_MS + 20_000_000).text == (
        "Edge plant-7 has been offline since 09:18 UTC. It holds about 40,000 events. "
        "Its disk has room until about Thursday 09:18 UTC."
    )
    away, certificate = _alerts(world, NOW_MS + 41 * DAY_MS)
    assert away.text.endswith("Its disk may be full by now.")
    assert "its certificate expired" in certificate.text


def test_a_quiet_edge_is_silent_only_once_it_was_asked_in_vain(world: FeedState) -> None:
    report(world, status_report("oslo-3", time_ms=NOW_MS - 5 * HOUR_MS, **QUIET), NOW_MS - 5 * HOUR_MS)
    assert _alerts(world) == ()
    world.asked_edges([], "no right", NOW_MS)
    assert _only(world).text == "Edge status may be hours old, because no right"
    world.asked_edges(["oslo-3"], "", NOW_MS)
    assert _alerts(world, NOW_MS + 14_000) == ()
    assert not world.snapshot(NOW_MS, NOW_S).integrity[0].compared
    assert _only(world, NOW_MS + 16_000).kind == "silent"


@pytest.mark.parametrize("ahead_ms", [-HOUR_MS, 0, HOUR_MS])
def test_a_cut_shows_within_ten_seconds_whatever_the_bridges_clock_says(world: FeedState, ahead_ms: int) -> None:
    payload = status_report("oslo-3", time_ms=NOW_MS + ahead_ms, watched=True)
    world.take_report(EDGES_STREAM, "oslo-3", payload, NOW_MS + ahead_ms, NOW_MS)
    assert _alerts(world, NOW_MS + 8_000) == ()
    assert "its uplink is down" in _only(world, NOW_MS + 9_500).text


def test_edges_without_any_bridge_are_one_alert(world: FeedState) -> None:
    world.take_report(BRIDGES_STREAM, "b", b'{"bridge": "b"}', NOW_MS)
    for number in range(50):
        report(world, status_report(f"edge-{number}"), NOW_MS)
    assert [alert.text for alert in _alerts(world, NOW_MS + MINUTE_MS)] == [
        "No bridge is running, so 50 edges can't deliver events. Start a bridge.",
        "Bridge b has been offline for 1 min.",
    ]


def test_events_that_linger_on_purpose_are_no_backlog(world: FeedState) -> None:
    report(world, status_report("oslo-3", stored=2_000, linger_ms=5 * MINUTE_MS), NOW_MS)
    assert _alerts(world) == ()


def test_a_removed_edge_stays_removed_until_it_is_online_again(world: FeedState) -> None:
    report(world, status_report("oslo-3"), NOW_MS)
    world.audited = (AuditResult(edge="oslo-3", stream=STREAM, read=5),)
    world.take_report(EDGES_STREAM, "oslo-3", b"", NOW_MS)
    report(world, last_will("oslo-3"), NOW_MS)
    picture = world.snapshot(NOW_MS, NOW_S)
    assert (picture.edges, picture.integrity, picture.alerts) == ((), (), ())
    report(world, status_report("oslo-3"), NOW_MS)
    assert len(world.snapshot(NOW_MS, NOW_S).edges) == 1


@pytest.mark.parametrize(("lost", "health"), [(0, Health.WARNING), (10, Health.DOWN)])
def test_damage_in_the_core_is_told(world: FeedState, lost: int, health: Health) -> None:
    _describe(world)
    damage = Damage(2, STREAM, 0, 500, lost, "set-aside")
    world.nodes.measured(2, DiskUsage(sizes={}, total_bytes=None, free_bytes=None), [damage])
    alert = _only(world)
    assert (alert.health, alert.subject, alert.text) == (
        health,
        "node:2",
        f"{damage}; see `tidegate manual operate/disk-damage`",
    )


def test_unreadable_records_in_an_internal_stream_are_an_alert(world: FeedState) -> None:
    world.skipped_records[EDGES_STREAM] = 2
    assert _only(world).text == "The monitor skipped 2 unreadable records in stream tidegate.edges."


def test_the_lagging_replicas_of_all_streams_are_one_alert(world: FeedState) -> None:
    world.streams.describe(cluster(topic("a", 1, in_sync=(1, 2)), topic("b", 1, in_sync=(1, 2))), NOW_MS)
    assert (
        _only(world).line == "These streams have lagging replicas: a, b. Run `tidegate stream describe` to see where."
    )


def test_what_could_not_be_read_is_an_alert(world: FeedState) -> None:
    world.failed(Source.BRIDGES, "no ACL allows it")
    assert _only(world).text == "The state of bridges is not known: no ACL allows it."


def test_a_sink_that_lags_and_has_stopped_reporting_is_stuck(world: FeedState) -> None:
    _describe(world)
    _commit(world, 0, 10, 0)
    member = MemberInfo(name="m", client_id="tidegate-sink", host="h", partitions=())
    world.groups.describe({"dashboards": GroupInfo(name="dashboards", state="Stable", members=(member,))})
    world.groups.annotated("dashboards", ["not a report", SinkReport(sink="mqtt", time_ms=NOW_MS).encode()])
    assert _alerts(world, NOW_MS + MINUTE_MS) == ()
    assert _only(world, NOW_MS + 3 * MINUTE_MS).kind == "sink stuck"
    world.groups.annotated("dashboards", None)
    assert "unknown" in [alert.kind for alert in _alerts(world, NOW_MS + 4 * MINUTE_MS)]


def _groups(world: FeedState, **streams: str) -> None:
    """Running groups that each read one stream. Those whose name begins with `sql` are sinks."""
    world.groups.take_list(
        GroupListing(name=name, protocol_type="consumer", state="Stable", coordinator=1) for name in streams
    )
    for name, stream in streams.items():
        member = MemberInfo(name="m", client_id="c", host="h", partitions=(StreamPartition(stream, 0),))
        world.groups.describe({name: GroupInfo(name=name, state="Stable", members=(member,))})
        world.groups.annotated(name, [SinkReport(sink="postgres", time_ms=NOW_MS).encode()] * name.startswith("sql"))
    world.groups.commit({name: {StreamPartition(stream, 0): 5} for name, stream in streams.items()}, NOW_S)


def test_a_stream_of_an_edge_that_nobody_reads_is_named_and_a_foreign_topic_is_not(world: FeedState) -> None:
    names = ("events", "power", "modbus", "payroll")
    world.streams.describe(cluster(*(topic(name, 1) for name in names)), NOW_MS)
    partitions = [StreamPartition(name, 0) for name in names]
    world.streams.read(dict.fromkeys(partitions, 5), dict.fromkeys(partitions, 0), NOW_S, NOW_MS)
    streams = [{"name": name, "stored": 5, "freed": 5} for name in names[:3]]
    report(world, status_report("oslo-3", streams=streams), NOW_MS)
    _groups(world, app="events")
    assert _alerts(world) == ()
    _groups(world, sql="events", app="power")
    assert "leaves out the stream modbus," in _only(world).text
    assert "--set 'stream=*'" in _only(world).hint
    _groups(world, sql="events", sql_power="power")
    assert "--set stream=events,modbus`" in _only(world).hint
    _groups(world, sql="events", sql_power="power", app="modbus")
    assert _alerts(world) == ()


@pytest.mark.parametrize("text", ["a", "🌡", "\x1b"])
def test_notices_fit_beside_the_longest_problem_and_a_cut_topic_is_never_proposed(world: FeedState, text: str) -> None:
    notices = (SinkNotice("ambiguous", "oslo-3", text * 300, text * 5_000),) * 500
    metadata = SinkReport(sink="postgres", time_ms=NOW_MS, problem="🌡" * 200, notices=notices).encode()
    assert len(metadata) < 4096
    _describe(world)
    _groups(world, sql=STREAM)
    world.groups.annotated("sql", [metadata])
    first, more = sorted(_alerts(world), key=lambda alert: alert.kind)
    assert ("at site oslo-3: " in first.text, "--topic TOPIC`" in first.hint) == (True, True)
    assert "more notices" in more.text


@pytest.mark.parametrize(
    "fields", [{"card_bytes": 0}, {"card_bytes": 2**40}, {"card_bytes": 2**35, "started_ms": NOW_MS - MINUTE_MS}]
)
def test_an_ssd_a_large_card_or_a_first_minute_gets_no_wear_warning(world: FeedState, fields: dict[str, Any]) -> None:
    writes = {"disk_written_bytes_day": 60 * 10**9, "disk_write_budget_bytes_day": 10**9}
    report(world, status_report("oslo-3", **writes, **fields), NOW_MS)
    report(world, status_report("oslo-4", **writes, card_bytes=2**35), NOW_MS)
    alert = _only(world)
    assert alert.subject == "edge:oslo-4"
    assert "or raise commit_interval_ms_max" in alert.hint


@pytest.mark.parametrize("budget", [None, 50 * 10**9])
def test_the_remedy_for_wear_is_a_budget_that_suits_the_card(world: FeedState, budget: int | None) -> None:
    writes = {"disk_written_bytes_day": 60 * 10**9, "disk_write_budget_bytes_day": budget}
    report(world, status_report("oslo-4", **writes, card_bytes=2**35), NOW_MS)
    assert "disk_write_budget_gb_day = 4.7" in _only(world).hint


def test_offline_sites_do_not_hide_a_failed_card(world: FeedState) -> None:
    for number in range(ALERTS_MAX + 10):
        report(world, status_report(f"farm-{number}", online=False), NOW_MS - 60_000)
    report(world, status_report("oslo-4", disk_trouble="disk I/O error"), NOW_MS)
    assert _alerts(world, NOW_MS)[0].kind == "disk failed"


def test_offline_sites_hide_neither_an_overload_nor_a_warning(world: FeedState) -> None:
    for number in range(ALERTS_MAX + 10):
        report(world, last_will(f"farm-{number}"), NOW_MS - 60_000)
    load = BridgeLoad(lasting_percent=90)
    world.bridges.add(BridgeReport(bridge="b", online=True, time_ms=NOW_MS, load=load, warnings=("w",)), NOW_MS)
    first, *sites, warning, more = _alerts(world, NOW_MS)
    assert (first.kind, {one.kind for one in sites}, warning.text) == ("busy", {"offline"}, "Bridge b: w.")
    assert more.text == f"{ALERTS_MAX + 10 - len(sites)} more alerts are not listed."


def test_a_sinks_report_keeps_the_certificates_that_expire_first():
    certificates = tuple(CertificateExpiry(f"ca-{n}", NOW_MS - n, is_ca=True) for n in range(200))
    metadata = SinkReport(sink="postgres", time_ms=NOW_MS, certificates=certificates).encode()
    assert len(metadata) < 4096
    assert SinkReport.decode(metadata).certificates[0].name == "ca-199"

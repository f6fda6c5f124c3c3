"""Tests the trackers of streams, nodes and groups and the whole snapshot, from a cluster's responses, and a snapshot's
cost.
"""

import json
import sys
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from types import FrameType
from typing import Any

import pytest

from tests.admin.observe.states import (
    NOW_MS,
    NOW_S,
    STREAM,
    busy_world,
    cluster,
    last_will,
    report,
    status_report,
    tick,
    topic,
)
from tidegate import Event
from tidegate.kafka_admin import DiskUsage, GroupInfo, GroupListing, MemberInfo
from tidegate_admin.observe.state.auditor import AUDIT_BACK, GONE_AFTER_S, AuditScope
from tidegate_admin.observe.state.cluster import NodeTracker, StreamTracker
from tidegate_admin.observe.state.feed import TailFrom
from tidegate_admin.observe.state.groups import EVENTS_FETCHED_MAX, GroupTracker
from tidegate_admin.observe.state.model import Health
from tidegate_admin.observe.state.readers import KEPT_OF_A_KEY, KEYS_MAX, CatchUp
from tidegate_admin.observe.state.tracing import decode_batch_trace, trace_of
from tidegate_admin.observe.state.tracker import FeedState
from tidegate_values.event import StreamPartition

PICTURE_INSTRUCTIONS_MAX = 1_500_000
"""What the event loop may be held up for: some 20 ms on a PC that has nothing else to do."""


def _partitions(partitions: int, stream: str = STREAM) -> list[StreamPartition]:
    return [StreamPartition(stream, index) for index in range(partitions)]


def test_a_stream_has_the_events_between_its_starts_and_its_ends() -> None:
    book = StreamTracker()
    book.describe(cluster(topic(STREAM, 2)), NOW_MS)
    for step in range(5):
        ends = {StreamPartition(STREAM, 0): 100 + 10 * step, StreamPartition(STREAM, 1): 50}
        book.read(
            ends,
            {StreamPartition(STREAM, 0): 40, StreamPartition(STREAM, 1): 0} if step == 0 else None,
            NOW_S + step,
            NOW_MS,
        )
    book.measure({1: DiskUsage(sizes={StreamPartition(STREAM, 0): 7_000}, total_bytes=None, free_bytes=None)})
    (view,) = book.views()
    assert (view.events, view.size_bytes, view.health) == (150, 7_000, Health.OK)
    assert view.rate_per_s == pytest.approx(10)
    assert [part.rate_per_s for part in view.partitions] == [pytest.approx(10), 0]
    assert len(view.history) == 5
    assert book.views() is book.views()


def test_a_stream_that_was_deleted_is_gone_and_one_that_grew_has_more_partitions() -> None:
    book = StreamTracker()
    book.describe(cluster(topic("a", 1), topic("b", 2)), NOW_MS)
    book.read(dict.fromkeys(_partitions(2, "b"), 5), None, NOW_S, NOW_MS)
    book.describe(cluster(topic("b", 4)), NOW_MS)
    (view,) = book.views()
    assert (view.name, len(view.partitions), view.events) == ("b", 4, 10)
    assert book.bounds(StreamPartition("b", 3)) is None
    assert book.bounds(StreamPartition("a", 0)) is None
    assert book.beginnings("b", latest=True) == {0: 5, 1: 5}


def test_the_gateways_own_streams_and_kafkas_are_internal() -> None:
    book = StreamTracker()
    book.describe(cluster(topic("tidegate.edges", 1), topic("__consumer_offsets", 1), topic(STREAM, 1)), NOW_MS)
    assert [view.name for view in book.views() if not view.internal] == [STREAM]
    assert book.user_partitions() == [StreamPartition(STREAM, 0)]


def test_the_audit_begins_shortly_before_the_end_and_reads_streams_that_come_later_whole() -> None:
    book = StreamTracker()
    scope = AuditScope(book, TailFrom.LATEST)
    book.describe(cluster(topic("a", 2)), NOW_MS)
    assert scope.added() == {}, "nobody knows yet where they end"
    book.read(
        {StreamPartition("a", 0): 5_000, StreamPartition("a", 1): 30}, {StreamPartition("a", 1): 10}, NOW_S, NOW_MS
    )
    assert scope.added() == {StreamPartition("a", 0): (5_000 - AUDIT_BACK, 5_000), StreamPartition("a", 1): (10, 30)}
    assert scope.added() == {}
    book.describe(cluster(topic("a", 2), topic("b", 1)), NOW_MS)
    book.read({StreamPartition("b", 0): 700}, {StreamPartition("b", 0): 0}, NOW_S, NOW_MS)
    assert scope.added() == {StreamPartition("b", 0): (0, 700)}
    book.describe(cluster(topic("b", 1)), NOW_MS)
    assert scope.gone(NOW_S) == []
    assert scope.gone(NOW_S + GONE_AFTER_S) == ["a"]
    assert scope.gone(NOW_S + GONE_AFTER_S) == []


def test_the_audit_keeps_what_it_read_of_a_stream_that_a_node_at_its_start_does_not_know_yet() -> None:
    book = StreamTracker()
    scope = AuditScope(book, TailFrom.LATEST)
    for began_s in (NOW_S, NOW_S + GONE_AFTER_S):
        book.describe(cluster(topic("a", 1)), NOW_MS)
        book.read({StreamPartition("a", 0): 5_000}, {StreamPartition("a", 0): 0}, NOW_S, NOW_MS)
        assert bool(scope.added()) is (began_s == NOW_S)
        assert scope.gone(began_s) == []
        book.describe(cluster(), NOW_MS)
        assert scope.gone(began_s + GONE_AFTER_S - 1) == []


def test_the_audit_begins_at_the_beginning_if_it_is_told_to() -> None:
    book = StreamTracker()
    scope = AuditScope(book, TailFrom.EARLIEST)
    book.describe(cluster(topic("a", 1)), NOW_MS)
    book.read({StreamPartition("a", 0): 5_000}, {StreamPartition("a", 0): 7}, NOW_S, NOW_MS)
    assert scope.added() == {StreamPartition("a", 0): (7, 5_000)}


def test_nodes_are_counted_what_they_lead_hold_and_lack() -> None:
    streams, nodes = StreamTracker(), NodeTracker()
    described = cluster(topic("a", 3, leader=2), topic("b", 1, leader=1, in_sync=(1, 2)))
    streams.describe(described, NOW_MS)
    nodes.describe(described)
    for node in (1, 2, 3):
        nodes.probed(node, 0.4)
    views = {view.node_id: view for view in nodes.views(streams.views())}
    assert [(views[node].leads, views[node].replicas, views[node].behind) for node in (1, 2, 3)] == [
        (1, 4, 0),
        (3, 4, 0),
        (0, 4, 1),
    ]
    assert (views[1].is_controller, views[3].health) == (True, Health.WARNING)
    nodes.describe(cluster(topic("a", 1, replicas=(1, 2), in_sync=(1, 2)), nodes=2))
    assert [view.node_id for view in nodes.views(streams.views())] == [1, 2], "a node without replicas is forgotten"


def _groups(streams: StreamTracker, members: tuple[MemberInfo, ...] = ()) -> GroupTracker:
    book = GroupTracker(streams)
    listings = [
        GroupListing(name="dashboards", protocol_type="consumer", state="Stable", coordinator=2),
        GroupListing(name="connect-workers", protocol_type="connect", state="Stable", coordinator=1),
    ]
    assert book.take_list(listings) == {"dashboards": 2}
    book.describe({"dashboards": GroupInfo(name="dashboards", state="Stable", members=members)})
    return book


def _read_streams(end: int, start: int = 0) -> StreamTracker:
    streams = StreamTracker()
    streams.describe(cluster(topic(STREAM, 2)), NOW_MS)
    streams.read(dict.fromkeys(_partitions(2), end), dict.fromkeys(_partitions(2), start), NOW_S, NOW_MS)
    return streams


def test_a_group_lags_by_what_is_between_its_offsets_and_the_ends() -> None:
    member = MemberInfo(
        name="m-1", client_id="c", host="h", partitions=(StreamPartition(STREAM, 0), StreamPartition(STREAM, 1))
    )
    book = _groups(_read_streams(1_000), (member,))
    (view,) = book.views(NOW_MS)
    assert (view.lag_events, view.lag_s) == (None, None), "it has committed nothing"
    assert [(part.committed, part.member) for part in view.partitions] == [(None, "m-1"), (None, "m-1")]
    for step in range(4):
        book.commit(
            {"dashboards": {StreamPartition(STREAM, 0): 700 + 50 * step, StreamPartition("deleted", 0): 5}},
            NOW_S + 2 * step,
        )
    (view,) = book.views(NOW_MS)
    assert (view.lag_events, view.coordinator) == (150, 2)
    assert view.rate_per_s == pytest.approx(25)
    assert [part.lag_events for part in view.partitions] == [150, None]


def test_a_group_that_has_read_everything_lags_by_nothing() -> None:
    book = _groups(_read_streams(1_000))
    book.commit({"dashboards": dict.fromkeys(_partitions(2), 1_000)}, NOW_S)
    (view,) = book.views(NOW_MS)
    assert (view.lag_events, view.lag_s, view.health) == (0, 0, Health.OK)


def test_how_long_a_group_lags_is_asked_of_the_event_that_it_reads_next() -> None:
    streams = _read_streams(1_000, start=300)
    book = _groups(streams)
    book.commit({"dashboards": {StreamPartition(STREAM, 0): 900, StreamPartition(STREAM, 1): 100}}, NOW_S)
    assert book.events_wanted() == [(StreamPartition(STREAM, 1), 300)], "retention has passed its offset"
    book.event_written(StreamPartition(STREAM, 1), 300, NOW_MS - 60_000)
    assert book.events_wanted() == []
    (view,) = book.views(NOW_MS)
    assert view.lag_s == 60
    for step in range(1, 4):
        streams.read(dict.fromkeys(_partitions(2), 1_000 + 500 * step), None, NOW_S + 10 * step, NOW_MS + 10_000 * step)
    book.commit({"dashboards": dict.fromkeys(_partitions(2), 1_500)}, NOW_S + 30)
    assert book.events_wanted() == [], "the monitor saw when it came"
    (view,) = book.views(NOW_MS + 30_000)
    assert view.lag_s == pytest.approx(20)


def test_only_a_few_events_are_fetched_in_a_round() -> None:
    book = GroupTracker(_read_streams(1_000))
    names = [f"group-{number}" for number in range(50)]
    book.take_list(GroupListing(name=n, protocol_type="consumer", state="", coordinator=1) for n in names)
    book.commit({name: {StreamPartition(STREAM, 0): number} for number, name in enumerate(names)}, NOW_S)
    assert book.events_wanted() == [(StreamPartition(STREAM, 0), number) for number in range(EVENTS_FETCHED_MAX)]


def test_a_world_of_which_nothing_is_known_yet_has_a_picture() -> None:
    picture = FeedState("core:9092", NOW_MS).snapshot(NOW_MS, NOW_S)
    assert [hop.health for hop in picture.hops] == [Health.UNKNOWN] * 5
    assert picture.alerts == ()
    assert all(freshness.is_stale(NOW_MS) for freshness in picture.freshness.values())


def test_devices_of_an_edge_that_nobody_hears_are_not_said_to_be_away() -> None:
    world = FeedState("core:9092", NOW_MS)
    world.connected("c", (), NOW_MS)
    for name in ("a", "b"):
        report(world, status_report(name, devices=3), NOW_MS)
    report(world, last_will("a"), NOW_MS)
    one_left = world.snapshot(NOW_MS, NOW_S).hops[0]
    assert (one_left.health, one_left.count, one_left.count_ok, one_left.note) == (Health.OK, 3, 3, "3 unknown")
    report(world, last_will("b"), NOW_MS)
    none_left = world.snapshot(NOW_MS, NOW_S).hops[0]
    assert (none_left.health, none_left.count, none_left.count_ok) == (Health.UNKNOWN, 6, 0)


def test_the_hops_are_the_sums_of_what_is_in_the_picture() -> None:
    picture = busy_world(edges=10, devices=3).snapshot(NOW_MS + 2_000, NOW_S + 2)
    devices, edges, _, core, groups = picture.hops
    assert (devices.count, devices.count_ok) == (30, 30)
    assert devices.rate_per_s == pytest.approx(100)
    assert (edges.count, edges.count_ok, edges.buffered_events) == (10, 10, 50)
    assert (core.count, core.count_ok) == (3, 3)
    assert core.rate_per_s == pytest.approx(200 * 100)
    assert (groups.count, core.buffered_events) == (10, 200 * 10)
    assert len(picture.integrity) == 10


def instructions(work: Callable[[], object]) -> int:
    """How many bytecode instructions Python carries out for it: the same number on a slow machine and on a busy one."""
    count = 0

    def trace(frame: FrameType, what: str, _: object) -> Any:
        nonlocal count
        frame.f_trace_lines, frame.f_trace_opcodes = False, True
        count += what == "opcode"
        return trace

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        work()
    finally:
        sys.settrace(before)
    return count


@pytest.mark.slow
def test_a_picture_of_500_edges_and_10_groups_on_200_partitions_costs_the_event_loop_little() -> None:
    world = busy_world(edges=500, partitions=200, groups=10)
    assert instructions(partial(world.snapshot, NOW_MS + 2_000, NOW_S + 2)) < PICTURE_INSTRUCTIONS_MAX
    picture = world.snapshot(NOW_MS + 2_000, NOW_S + 2)
    assert len(picture.edges) == 500
    assert sum(len(stream.partitions) for stream in picture.streams) == 200


@pytest.mark.slow
def test_a_picture_costs_the_same_however_much_was_seen_before() -> None:
    world = busy_world(edges=5, devices=2, partitions=20, groups=2)
    costs: list[int] = []
    for step in range(3, 203):
        now_ms, now_s = NOW_MS + 1_000 * step, NOW_S + step
        tick(world, [topic("stream-0", 20)], edges=5, devices=2, groups=2, now_ms=now_ms, now_s=now_s)
        costs.append(instructions(partial(world.snapshot, now_ms, now_s)))
    assert max(costs[100:]) <= max(costs[:100]), costs


EVENT = Event(
    stream=STREAM,
    partition=2,
    offset=105,
    device="d-1",
    event_time_ms=NOW_MS - 900,
    payload=b"{}",
    headers=[("edge", b"oslo-1"), ("topic", b"t"), ("sequence", b"77"), ("received", b"%d" % (NOW_MS - 800))],
)


def _record(key: str, offset: int) -> Event:
    return Event(stream="tidegate.edges", partition=0, offset=offset, device=key, event_time_ms=0, payload=b"")


def test_of_a_long_compacted_stream_only_the_last_records_of_each_key_are_passed_on_and_in_order() -> None:
    catch_up = CatchUp(1_000)
    passed: list[Event] = []
    for offset in range(1_100):
        key = "quiet" if offset == 3 else f"busy-{offset % 7}"
        now = catch_up.take(_record(key, offset))
        assert not now or offset >= 999
        passed += now
    offsets = [event.offset for event in passed]
    assert offsets == sorted(offsets)
    assert offsets[0] == 3
    assert offsets[1 : 1 + 7 * KEPT_OF_A_KEY] == list(range(1_000 - 7 * KEPT_OF_A_KEY, 1_000))
    assert offsets[-100:] == list(range(1_000, 1_100))


def test_a_compacted_stream_of_too_many_keys_is_passed_on_as_it_comes() -> None:
    catch_up = CatchUp(10**9)
    passed = [event for offset in range(KEYS_MAX + 50) for event in catch_up.take(_record(str(offset), offset))]
    assert [event.offset for event in passed] == list(range(KEYS_MAX + 50))
    assert CatchUp(0).take(_record("a", 0)) == [_record("a", 0)]


def _batch_trace(**changes: object) -> bytes:
    fields: dict[str, object] = {
        "edge": "oslo-1",
        "stream": STREAM,
        "partition": 2,
        "base_offset": 100,
        "count": 10,
        "sent_ms": NOW_MS - 600,
        "received_ms": NOW_MS - 500,
        "produced_ms": NOW_MS - 400,
        "acked_ms": NOW_MS - 300,
        "bridge": "bridge-1",
    }
    return json.dumps(fields | changes).encode()


@pytest.mark.parametrize(
    "payload",
    [
        _batch_trace(stream="other"),
        _batch_trace(partition=1),
        _batch_trace(base_offset=106),
        _batch_trace(count=5),
        _batch_trace(count="many"),
        b"[]",
        b"\xff",
        b'{"stream": "events"}',
    ],
)
def test_another_batchs_journey_is_not_the_events(payload: bytes) -> None:
    assert decode_batch_trace(payload, EVENT) is None


def test_a_trace_has_every_hop_with_its_time_and_whose_clock_it_is() -> None:
    streams = _read_streams(200)
    book = _groups(streams)
    book.commit({"dashboards": {StreamPartition(STREAM, 0): 1}}, NOW_S)
    batch_trace = decode_batch_trace(_batch_trace(), EVENT)
    trace = trace_of(EVENT, batch_trace, "", 200, book.views(NOW_MS))
    assert [(step.hop, step.at_ms and step.at_ms - NOW_MS, step.clock) for step in trace.steps] == [
        ("device", -900, "device"),
        ("edge", -800, "edge"),
        ("uplink", -600, "edge"),
        ("bridge", -500, "bridge"),
        ("bridge", -400, "bridge"),
        ("core", -300, "bridge"),
    ]
    assert all(step.done for step in trace.steps)


def test_an_event_without_a_time_of_its_own_is_not_said_to_have_the_devices() -> None:
    event = replace(EVENT, event_time_ms=EVENT.receive_time_ms or 0)
    first = trace_of(event, None, "", 200, []).steps[0]
    assert (first.hop, first.at_ms, first.done) == ("device", None, True)
    assert "sent no timestamp" in first.detail


def test_a_trace_without_a_journey_says_why_and_an_event_that_is_not_committed_is_not_done() -> None:
    trace = trace_of(EVENT, None, "kept for an hour", 100, ())
    assert [step.detail for step in trace.steps if step.hop == "bridge"] == ["kept for an hour"]
    assert (trace.steps[-1].hop, trace.steps[-1].done) == ("core", False)

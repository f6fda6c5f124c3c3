"""Tests that the monitor asks only the edges on its screen for reports, and that its figures stay consistent."""

import json
from dataclasses import replace

import pytest

from tests.admin.observe.states import NOW_MS, NOW_S, STREAM, last_will, report, status_report
from tests.tui import pictures
from tests.tui.driving import ROOMY, feed_of, monitor, screen_text
from tidegate_admin.observe.state.edges import ESTIMATES_AT_ONCE
from tidegate_admin.observe.state.integrity import AuditResult
from tidegate_admin.observe.state.tracker import FeedState
from tidegate_admin.observe.state.watches import WatchSchedule
from tidegate_wire.uplink.event import BRIDGES_STREAM

QUIET = {"watched": False, "interval_ms": 6 * 3_600_000}


@pytest.fixture
def state():
    state = FeedState("core:9092", NOW_MS)
    state.connected("c", (), NOW_MS)
    return state


def test_edges_are_asked_while_they_stay_on_the_screen():
    schedule, asked = WatchSchedule(), {}
    for second in range(60):
        on_screen = ["a", f"scrolled-past-{second}"] if second < 15 else []
        if due := schedule.due(on_screen, second):
            asked[second] = due
            schedule.asked(due, second)
    assert asked == {1: ("a",), 11: ("a",)}
    assert not schedule.watched


def test_only_an_edge_that_was_asked_is_expected_to_answer(state):
    for name in ("asked", "other"):
        report(state, status_report(name, **QUIET), NOW_MS)
    state.asked_edges(["asked"], "", NOW_MS)
    assert [edge.state for edge in state.snapshot(NOW_MS + 20_000, NOW_S).edges] == ["silent", "online"]
    assert [edge.online for edge in state.snapshot(NOW_MS + 20_000, NOW_S).edges] == [False, True]
    state.asked_edges([], "", NOW_MS + 60_000)
    assert [edge.state for edge in state.snapshot(NOW_MS + 60_000, NOW_S).edges] == ["silent", "online"]
    report(state, status_report("asked", time_ms=NOW_MS + 61_000, **QUIET), NOW_MS + 61_000)
    assert state.snapshot(NOW_MS + 61_000, NOW_S).alerts == ()


def test_the_rates_of_the_overview_include_edges_that_are_not_watched(state):
    report(state, status_report("quiet", **QUIET), NOW_MS)
    for at_ms, events in ((NOW_MS - 5_000, 0), (NOW_MS, 5_000)):
        state.take_report(BRIDGES_STREAM, "b", json.dumps({"events": events, "time_ms": at_ms}).encode(), at_ms)
    assert [hop.rate_per_s for hop in state.snapshot(NOW_MS, NOW_S).hops[:3]] == [1_000] * 3


def test_after_a_large_outage_every_edge_gets_its_estimate_in_turn(state):
    for number in range(2 * ESTIMATES_AT_ONCE):
        report(state, status_report(f"edge-{number}", received_events=3_600), NOW_MS)
        report(state, last_will(f"edge-{number}"), NOW_MS)
    state.snapshot(NOW_MS + 100_000, NOW_S)
    assert {edge.held_events for edge in state.snapshot(NOW_MS + 100_001, NOW_S).edges} == {100}


def test_no_more_events_are_shown_as_read_than_the_edge_reported(state):
    report(state, status_report("a", stored=419, freed=415), NOW_MS)
    state.audited = (AuditResult(edge="a", stream=STREAM, read=432, read_from=1, read_to=432),)
    (row,) = state.snapshot(NOW_MS, NOW_S).integrity
    assert (row.acknowledged, row.committed, row.read, row.read_to, row.read_after_report) == (419, 415, 415, 415, 17)


def test_complete_up_to_stands_still_while_an_edge_is_offline(state):
    report(state, status_report("a", stored=5, freed=5, complete_ms=NOW_MS - 300), NOW_MS)
    report(state, last_will("a"), NOW_MS + 60_000)
    report(state, last_will("never-reported"), NOW_MS)
    assert state.snapshot(NOW_MS + 90_000, NOW_S).complete_up_to_ms == {"a": NOW_MS - 300, "never-reported": None}


@pytest.mark.slow
async def test_each_screen_watches_the_edges_that_it_shows_and_the_worst_come_first():
    fleet = pictures.large_picture(edges=200, partitions=3)
    worst = pictures.edge("zz-offline", online=False), pictures.edge("zz-backlog", backlog=5_000)
    fleet = replace(fleet, edges=(*fleet.edges, *worst))
    app = monitor(fleet)

    async def watched_after(*keys):
        await pilot.press(*keys)
        await pilot.pause()
        feed_of(app).show(fleet)
        assert all(name in screen_text(app) for name in feed_of(app).watched)
        return feed_of(app).watched

    async with app.run_test(size=ROOMY) as pilot:
        assert await watched_after() == ["zz-offline", "zz-backlog", *(f"edge-{number:04}" for number in range(8))]
        assert (await watched_after("2"))[:2] == ["zz-offline", "zz-backlog"]
        assert (await watched_after("end"))[-1] == "edge-0199"
        assert await watched_after("enter") == ["edge-0199"]
        assert 0 < len(await watched_after("7")) < ROOMY[1]
        assert await watched_after("3") == []
        assert "tidegate.edges" not in screen_text(app)
        await watched_after("i")
        assert "tidegate.edges" in screen_text(app)

"""`status` tells a busy bridge from a slow core."""

import pytest

from tests.admin.observe.states import NOW_MS
from tidegate_admin.observe.state.load_causes import overloads
from tidegate_admin.observe.state.model import BridgeView, Link, Snapshot
from tidegate_admin.observe.state.once import _awaits_bridge
from tidegate_admin.observe.state.tracker import FeedState
from tidegate_runtime import causes
from tidegate_wire.uplink.bridge_report import BridgeLoad, BridgeReport


def findings(**load):
    report = BridgeReport(bridge="bridge-1", online=True, time_ms=1, load=BridgeLoad(**load))
    view = BridgeView(name="bridge-1", reported_at_ms=1, load=BridgeReport.decode("", report.encode(), 1).load)
    return list(
        overloads(
            Snapshot(
                now_ms=1, link=Link(core="core", since_ms=0), bridges=(view, BridgeView(name="older", reported_at_ms=1))
            )
        )
    )


@pytest.mark.parametrize(
    ("load", "cause", "words"),
    [
        (
            {"recent_percent": 30, "core_wait_ms": 9_000, "waiting_edges": 40},
            causes.PRODUCE_SLOW,
            "waited 9.0 s for it",
        ),
        ({"recent_percent": 99, "core_wait_ms": 9_000, "waiting_edges": 40}, causes.BRIDGE_BUSY, "If it lasts"),
        ({"recent_percent": 99, "waiting_connections": 900}, causes.BRIDGE_BUSY, "900 sites"),
        ({"recent_percent": 70, "lasting_percent": 85}, causes.BRIDGE_BUSY, "Add a bridge"),
        ({"connections": 11_000, "connections_max": 12_000}, causes.BRIDGE_NEARLY_FULL, "11,000 of at most 12,000"),
    ],
)
def test_each_overload_has_one_cause(load, cause, words):
    (finding,) = findings(**load)
    assert finding.cause is cause
    assert words in f"{finding.text} {finding.hint}"


def test_a_bridge_that_keeps_up_with_a_burst_needs_no_attention():
    assert findings(recent_percent=100, lasting_percent=40, core_wait_ms=500, connections=9, connections_max=99) == []


@pytest.mark.parametrize(
    ("core_wait_ms", "silent_ms", "is_online", "waits"),
    [(60_000, 60_000, True, True), (0, 60_000, True, False), (60_000, 0, True, False), (60_000, 60_000, False, False)],
)
def test_status_waits_for_an_overdue_bridge_only_after_a_pause(core_wait_ms, silent_ms, is_online, waits):
    state, load = FeedState("core:9092", NOW_MS), BridgeLoad(core_wait_ms=core_wait_ms)
    state.bridges.add(BridgeReport(bridge="first", online=True, time_ms=NOW_MS, load=load), NOW_MS)
    state.bridges.add(BridgeReport(bridge="other", online=is_online, time_ms=NOW_MS), NOW_MS - silent_ms)
    assert _awaits_bridge(state, NOW_MS) is waits

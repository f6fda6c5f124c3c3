"""Tests how the reports of edges and bridges are decoded and tracked, including malformed ones."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.admin.observe.states import NOW_MS, STREAM, last_will, status_report
from tidegate.site_state import SILENT_AFTER_MS
from tidegate_admin.observe.state import edges
from tidegate_admin.observe.state.edges import EdgeTracker
from tidegate_admin.observe.state.model import EdgeView, Health
from tidegate_admin.observe.state.reports import (
    BRIDGES_MAX,
    FORGOTTEN_AFTER_MS,
    BridgeTracker,
    decode_edge,
    decode_loss,
)
from tidegate_bridge.status import edge_roster
from tidegate_wire.uplink.bridge_report import BridgeReport
from tidegate_wire.uplink.status_report import StatusReport

JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=20),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=10), inner, max_size=4),
    max_leaves=10,
)
FIELDS = ("edge", "online", "time_ms", "streams", "devices", "backlog_events", "bridge", "produce_p50_ms", "count")


def _add(book: EdgeTracker, payload: bytes, written_ms: int = NOW_MS) -> None:
    report = decode_edge(payload, written_ms)
    assert report is not None
    book.add(report)


def _only(book: EdgeTracker, now_ms: int = NOW_MS) -> EdgeView:
    (view,) = book.views(now_ms)
    return view


@pytest.mark.slow
@given(st.dictionaries(st.sampled_from(FIELDS) | st.text(max_size=8), JSON, max_size=8) | JSON)
def test_no_json_whatsoever_breaks_a_reader(value: object) -> None:
    payload = json.dumps(value).encode()
    edge = decode_edge(payload, NOW_MS)
    if edge is not None:
        book = EdgeTracker()
        book.add(edge)
        book.views(NOW_MS)
    bridge = BridgeReport.decode("b", payload, NOW_MS)
    if bridge is not None:
        bridges = BridgeTracker()
        bridges.add(bridge, NOW_MS)
        bridges.views(NOW_MS)
    decode_loss(payload, NOW_MS)


@pytest.mark.parametrize("payload", [b"", b"\xff\xfe", b"[" * 100_000, b"null", b'{"edge": "../x", "online": true}'])
def test_bytes_that_are_no_report_say_nothing(payload: bytes) -> None:
    assert decode_edge(payload, NOW_MS) is None
    assert decode_loss(payload, NOW_MS) is None


def test_an_edge_of_before_the_longer_reports_is_shown_with_what_it_says() -> None:
    old = StatusReport(edge="oslo-1", online=True, session="s", time_ms=NOW_MS, backlog_events=7, lost_events=2)
    book = EdgeTracker()
    _add(book, old.encode())
    view = _only(book)
    assert (view.online, view.backlog_events, view.lost_events) == (True, 7, 2)
    assert (view.disk_free_bytes, view.started_at_ms, view.streams) == (None, None, ())
    assert view.health is Health.OK


def test_rates_are_differences_by_the_edges_own_clock() -> None:
    book = EdgeTracker()
    for step in range(4):
        stored, freed = 1_000 + 500 * step, 1_000 + 1_000 * step - 3_000
        payload = status_report("oslo-1", time_ms=NOW_MS + 5_000 * step, stored=stored, freed=max(0, freed), devices=2)
        _add(book, payload, NOW_MS)  # all read at once
    view = _only(book)
    assert view.rate_in_per_s == pytest.approx(100)
    assert [device.rate_per_s for device in view.devices] == [pytest.approx(10), pytest.approx(10)]
    assert view.history_in[-1] == pytest.approx(100)


def test_a_backlog_is_gone_when_it_shrinks_and_never_when_it_grows() -> None:
    draining, growing = EdgeTracker(), EdgeTracker()
    for step in range(3):
        time_ms = NOW_MS + 5_000 * step
        _add(draining, status_report("a", time_ms=time_ms, stored=10_000 + 500 * step, freed=1_000 * step))
        _add(growing, status_report("a", time_ms=time_ms, stored=10_000 + 1_000 * step, freed=500 * step))
    view = _only(draining)
    assert view.drain_estimate_s == pytest.approx(view.backlog_events / 100)
    assert _only(growing).drain_estimate_s is None


def test_an_edge_that_died_is_shown_with_its_last_report_and_an_estimate_of_what_it_holds() -> None:
    book = EdgeTracker()
    _add(book, status_report("oslo-3", time_ms=NOW_MS, stored=1_000, freed=900, devices=3), NOW_MS)
    _add(book, status_report("oslo-3", time_ms=NOW_MS + 5_000, stored=1_250, freed=1_240, devices=3), NOW_MS + 5_000)
    _add(book, last_will("oslo-3"), NOW_MS + 9_000)
    view = _only(book, NOW_MS + 249_000)
    assert (view.online, view.health, view.offline_since_ms) == (False, Health.DOWN, NOW_MS + 9_000)
    assert (view.backlog_events, view.devices_known, view.devices_connected) == (10, 3, 0)
    view = _only(book, NOW_MS + 245_000)
    assert view.held_events == 10 + 50 * 240
    assert view.held_since_ms == NOW_MS + 5_000 - 60_000


def test_an_edge_that_was_stopped_holds_what_it_said_and_no_more() -> None:
    book = EdgeTracker()
    for step in range(2):
        _add(book, status_report("a", time_ms=NOW_MS + 5_000 * step, stored=1_000 + 500 * step, freed=1_000))
    _add(book, status_report("a", time_ms=NOW_MS + 6_000, stored=1_600, freed=1_000, online=False), NOW_MS + 6_000)
    assert _only(book, NOW_MS + 3_600_000).held_events == 600
    assert _only(book).online is False


def test_an_edge_that_came_back_is_offline_no_more() -> None:
    book = EdgeTracker()
    _add(book, status_report("a"))
    _add(book, last_will("a"), NOW_MS + 1_000)
    _add(book, status_report("a", time_ms=NOW_MS + 2_000), NOW_MS + 2_000)
    view = _only(book, NOW_MS + 2_000)
    assert (view.online, view.offline_since_ms, view.health) == (True, None, Health.OK)


def test_an_edge_that_says_nothing_any_more_is_a_warning() -> None:
    book = EdgeTracker()
    _add(book, status_report("a"))
    assert _only(book, NOW_MS + SILENT_AFTER_MS).health is Health.OK
    assert _only(book, NOW_MS + SILENT_AFTER_MS + 1).health is Health.WARNING


def test_views_of_edges_without_news_are_the_same_objects() -> None:
    book = EdgeTracker()
    for name in ("a", "b"):
        _add(book, status_report(name))
    before = book.views(NOW_MS)
    assert book.views(NOW_MS + 1) is before
    _add(book, status_report("b", time_ms=NOW_MS + 5_000))
    after = book.views(NOW_MS + 5_000)
    assert after[0] is before[0]
    assert after[1] is not before[1]
    book.remove("a", NOW_MS)
    assert [view.name for view in book.views(NOW_MS)] == ["b"]


@pytest.mark.slow
def test_edges_and_bridges_are_only_so_many(monkeypatch: pytest.MonkeyPatch) -> None:
    assert edges.EDGES_MAX > edge_roster.EDGES_MAX, "every edge that a bridge remembers is shown"
    monkeypatch.setattr(edges, "EDGES_MAX", 500)
    book, bridges = EdgeTracker(), BridgeTracker()
    for number in range(505):
        _add(book, last_will(f"edge-{number}"))
    assert (len(book.views(NOW_MS)), len(book.left_out)) == (500, 5)
    for number in range(BRIDGES_MAX + 5):
        report = BridgeReport.decode(f"bridge-{number}", b'{"events": 1}', NOW_MS + number)
        assert report is not None
        bridges.add(report, NOW_MS + number)
    names = {view.name for view in bridges.views(NOW_MS)}
    assert len(names) == BRIDGES_MAX
    assert f"bridge-{BRIDGES_MAX + 4}" in names, "the newest is kept"


def test_a_bridge_is_down_once_it_missed_its_reports_and_forgotten_after_a_day() -> None:
    book = BridgeTracker()
    for step in range(3):
        fields = {"bridge": "b", "time_ms": NOW_MS + 5_000 * step, "events": 1_000 * step, "interval_ms": 5_000}
        report = BridgeReport.decode("b", json.dumps(fields | {"edges_online": 3}).encode(), NOW_MS + 5_000 * step)
        assert report is not None
        book.add(report, NOW_MS + 5_000 * step)
    (view,) = book.views(NOW_MS + 12_000)
    assert view.rate_per_s == pytest.approx(200)
    assert (view.edges_online, view.health) == (3, Health.OK)
    (view,) = book.views(NOW_MS + 40_000)
    assert (view.rate_per_s, view.health) == (0, Health.DOWN)
    assert book.views(NOW_MS + FORGOTTEN_AFTER_MS + 10_000) == ()


def test_a_loss_record_is_read() -> None:
    fields = {"edge": "oslo-1", "stream": STREAM, "first_sequence": 5, "last_sequence": 9, "count": 4}
    loss = decode_loss(json.dumps(fields | {"reason": "backlog full", "time_ms": NOW_MS}).encode(), 0)
    assert loss is not None
    assert (loss.edge, loss.first_sequence, loss.last_sequence, loss.count) == ("oslo-1", 5, 9, 4)
    assert decode_loss(json.dumps(fields | {"last_sequence": 4}).encode(), 0) is None


def test_a_message_that_was_too_large_to_get_a_sequence_is_a_loss() -> None:
    fields = {"edge": "oslo-1", "stream": STREAM, "first_sequence": 0, "last_sequence": 0, "count": 1}
    assert decode_loss(json.dumps(fields).encode(), 0).count == 1


def test_a_report_from_before_the_monitor_looked_does_not_flatten_the_rate() -> None:
    book = EdgeTracker()
    for time_ms, stored in ((NOW_MS - 3_600_000, 0), (NOW_MS, 100), (NOW_MS + 5_000, 600)):
        _add(book, status_report("a", time_ms=time_ms, stored=stored, freed=stored))
    assert _only(book).rate_in_per_s == pytest.approx(100)

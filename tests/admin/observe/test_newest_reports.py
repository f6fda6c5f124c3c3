"""Tests that `status` prints the same, although it leaves the earlier reports of most sites undecoded."""

from dataclasses import asdict

import pytest

from tests.admin.observe.states import NOW_MS, NOW_S, last_will, status_report
from tidegate import Event
from tidegate_admin.observe.state.newest_reports import needed_reports
from tidegate_admin.observe.state.once import _take_edges
from tidegate_admin.observe.state.tracker import FeedState
from tidegate_cli.status_report import to_fields
from tidegate_wire.uplink.event import EDGES_STREAM
from tidegate_wire.uplink.receipts import Resend

QUIET = {"watched": False, "interval_ms": 6 * 3_600_000}


def reports(site, *changes):
    times_ms = range(NOW_MS - 5_000 * len(changes), NOW_MS, 5_000)
    return [
        (site, status_report(site, time_ms=time_ms, complete_ms=time_ms, **QUIET | change), time_ms)
        for time_ms, change in zip(times_ms, changes, strict=True)
    ]


def events_of(records):
    return [
        Event(stream=EDGES_STREAM, partition=0, offset=offset, device=site, event_time_ms=time_ms, payload=payload)
        for offset, (site, payload, time_ms) in enumerate(records)
    ]


AT_REST = reports("at-rest", {"stored": 9}, {"stored": 10, "freed": 10})
FLEET = [
    *AT_REST,
    *reports("draining", {"stored": 90_000}, {"stored": 90_000, "freed": 5_000}),
    *reports("offline", {}, {"stored": 500, "freed": 500}),
    ("offline", last_will("offline"), NOW_MS),
    *reports("overdue", {}, {"stored": 500, "freed": 500, "interval_ms": 5_000}),
    *reports("wiped", {"accounts": "present"}, {"accounts": "none"}),
    *reports("removed", {}),
    ("removed", b"", NOW_MS),
]


def test_status_is_the_same_as_with_all_reports():
    now_ms, events = NOW_MS + 600_000, events_of(FLEET)
    whole, brief = (FeedState("core:9092", NOW_MS) for _ in range(2))
    for event in events:
        whole.take_report(EDGES_STREAM, event.device, event.payload, event.event_time_ms)
    _take_edges(events, brief, now_ms)
    assert to_fields(brief.snapshot(now_ms, NOW_S), None) == to_fields(whole.snapshot(now_ms, NOW_S), None)
    assert [event for event, _ in needed_reports(events, None, now_ms, was_restored=False)] == events[1:]


@pytest.mark.parametrize("was_restored", [True, False])
def test_after_a_loss_in_the_core_every_report_counts(was_restored):
    resends = [] if was_restored else [asdict(Resend(stream="events", cause="restore", noticed_ms=NOW_MS))]
    events = events_of([*AT_REST, *reports("other", {"resends": resends})])
    assert [event for event, _ in needed_reports(events, None, NOW_MS, was_restored=was_restored)] == events

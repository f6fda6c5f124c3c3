"""A site is asked for a report only while an alarm waits for it. Times are in seconds."""

from dataclasses import replace
from datetime import UTC, datetime
from itertools import pairwise

import pytest

from tests.alarms.rig import SILENT, START_MS, WARM, Rig
from tidegate import Event
from tidegate.watermarks.report_feed import ReportRecord
from tidegate_alarms.reconciliation import awaited_progress, closures
from tidegate_alarms.sites import Sites
from tidegate_wire.uplink.status_report import StatusReport


def at(second):
    return START_MS + 1000 * second


def report_at(second, site="shop", **fields):
    fields = {"started_ms": at(-9), "time_ms": at(second), "complete_ms": at(second), "watched": False} | fields
    return StatusReport(edge=site, online=True, **fields)


class Service(Rig):
    def __init__(self, *rules, **fields):
        super().__init__(*rules, series_max=10_000)
        self.sites, self.fields, self.times = Sites(None, self.engine, needs_labels=False), fields, {}
        self.report(0)

    def report(self, second, site="shop"):
        self.sites.take_report(site, report_at(second, site, **self.fields), at(second))
        self.times = self.times | {site: datetime.fromtimestamp(at(second) / 1000, UTC)}

    def tick(self, first, last, *, answers=True, lag=0):
        """Return the second of each request."""
        asked = []
        for second in range(first, last):
            self.sites.advance(self.times)
            self.sites.requests.asked(due := self.sites.requests.due(at(second), 1000 * lag), at(second))
            asked += [second] * len(due)
            for site in due if answers else ():
                self.report(second, site)
        return asked


@pytest.mark.parametrize(
    ("fields", "delay"),
    [
        ({}, 2),
        ({"complete_ms": None}, 12),
        ({"linger_ms": 200_000}, 32),
        ({"metered": True, "linger_ms": 300_000}, 306),
    ],
)
def test_a_healthy_sensor_and_a_raised_alarm_cost_nothing_and_a_silence_costs_one_request(fields, delay):
    service = Service(WARM, SILENT, **fields)
    for minute in range(0, 101, 20):
        service.send(minute, -20)
        assert service.tick(60 * minute, 60 * minute + 1200) == []
    assert service.tick(7200, 12_000) == [7800 + delay]
    assert service.alarms() == [(100, 130, None)]
    (watch,) = service.sites.requests.watches(["shop"])
    assert (watch.brief, watch.once) == ("metered" not in fields, "metered" in fields)


def test_a_raise_and_a_clear_that_are_due_before_the_next_timer_are_asked_for():
    service = Service(WARM | {"clear_after": "2m"}, SILENT)
    service.send(0, -20)
    service.tick(0, 60)
    service.send(1, -9)
    assert service.tick(60, 900) == [661]
    service.send(15, -20)
    assert service.tick(900, 1200) == [1021]
    assert service.alarms() == [(1, 11, 15)]


@pytest.mark.parametrize(("metered", "first"), [(False, [5, 5, 10, 20, 40, 40]), (True, [300] * 6)])
def test_a_site_that_never_confirms_is_asked_less_and_less(metered, first):
    service = Service(WARM, metered=metered)
    service.send(0, -9)
    pauses = [b - a for a, b in pairwise(service.tick(0, 4000, answers=False))]
    assert (pauses[:6], pauses[-3:], service.alarms()) == (first, [300] * 3, [])


def test_an_offline_site_is_asked_when_it_returns_with_a_backlog():
    service = Service(WARM)
    service.send(0, -9)
    service.sites.take_report("shop", StatusReport(edge="shop", online=False), at(1))
    assert service.tick(0, 900) == []
    service.sites.take_report("shop", report_at(900), at(900))
    assert service.tick(900, 999) == [900]


def test_unread_events_are_no_reason_to_ask():
    service = Service(SILENT)
    service.send(0, -20)
    assert service.tick(1790, 1850, lag=50) == []
    assert len(service.tick(1850, 1860, lag=50)) == 1


def test_sites_that_are_due_at_once_take_turns():
    service = Service(WARM)
    for site in map(str, range(1000)):
        service.report(0, site)
        service.send(0, -9, edge=site)
    assert service.tick(590, 630, answers=False) == [601] * 400 + [602] * 400 + [603] * 200


def test_an_open_alarm_that_no_series_has_is_closed_after_one_request():
    earlier, service = Rig(WARM), Service(WARM)
    earlier.send(0, -9)
    earlier.advance(10)
    service.ledger.apply(earlier.records()[0].model_copy(update={"written_ms": at(605)}))
    service.sites.requests.want(awaited_progress(service.engine, service.ledger))
    assert service.tick(700, 800) == [700]
    assert len(closures(service.engine, service.ledger, {"shop"}, service.sites.complete_ms)) == 1


def test_power_cuts_at_an_idle_site_do_not_hide_its_dead_sensor():
    service = Service(SILENT)
    service.send(0, -20)
    for start in range(1000, 7000, 1000):
        service.tick(start - 1000, start - 10)
        service.sites.take_report("shop", StatusReport(edge="shop", online=False, session="s"), at(start - 10))
        service.fields["started_ms"] = at(start)
        service.report(start)
    assert service.alarms() == [(0, (2000 + 1800 + 80) / 60, None)]


async def test_reports_that_are_read_again_are_no_restarts():
    service = Service(SILENT)
    service.send(2, -20)
    records = [
        ReportRecord(
            replace(Event.of("", device="shop", time=at(second)), offset=second),
            report_at(second, started_ms=at(start)),
        )
        for second, start in [(10, -9), (600, 100)]
    ]
    await service.sites.take_reports(records, is_first=False)
    starts_ms = service.engine.state()["shop"].uptime.starts_ms
    await service.sites.take_reports(records, is_first=False)
    assert service.engine.state()["shop"].uptime.starts_ms == starts_ms == [at(-9), at(100)]

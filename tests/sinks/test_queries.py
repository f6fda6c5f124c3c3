"""Runs the SQL of the manual's page of queries as printed, and checks the numbers."""

import asyncio
import json
import time
from datetime import date, datetime, timedelta

import pytest

from tests.sinks.postgres_rig import keep_up, opened
from tests.sinks.readings import add_gap
from tests.sinks.rig import batch_of, event
from tests.support.markdown import manual, programs_of
from tests.support.postgres import query

pytestmark = [pytest.mark.slow, pytest.mark.peer("postgres")]

CURRENT, PLOT, HOURS, DAYS, METER, VALVE, LOCAL_DAYS = programs_of(manual("data/queries"), "sql")
SATURDAY, SUNDAY = date(2025, 3, 29), date(2025, 3, 30)  # Berlin's clocks go forward on Sunday
MIDNIGHT_S = datetime.fromisoformat("2025-03-29T00:00Z").timestamp()
BY_HOURS_SINCE_MIDNIGHT = {
    ("freezer", "celsius"): {0: -20, 0.5: -10, 0.6: 0, 0.7: -20, 3.5: -18, 30: -19},
    ("meter", "energy"): {1: 1000, 5: 1010, 6: 1009, 7: 1012, 8: 3, 22: 10, 23.5: 14, 60: 20},
    ("export", "energy"): {1: -467_000, 2: -467_114, 3: -467_200, 4: -5},
    ("valve", "state"): {-3: "open", 2: "closed", 10: "open", 14: "closed", 23: "open", 26: "closed"},
    ("room", "celsius"): {-6: 10, 12: 20, 24: 30, 47: 0},
}


@pytest.fixture(scope="module")
def dsn(postgres):
    now_s = time.time()
    rows = [
        (device, "t", MIDNIGHT_S + 3600 * hours, {field: value})
        for (device, field), values in BY_HOURS_SINCE_MIDNIGHT.items()
        for hours, value in values.items()
    ]
    rows += [("hub", "cellar", now_s - 20, {"celsius": 9}), ("hub", "attic", now_s - 10, {"celsius": 31})]
    rows += [("hub", "cellar", now_s - 30, {"celsius": 8})]
    events = [
        event(offset, json.dumps(payload).encode(), device=device, topic=topic, time_ms=round(1000 * time_s))
        for offset, (device, topic, time_s, payload) in enumerate(rows)
    ]

    async def write():
        async with opened(dsn) as target:
            await target.write(batch_of(events))

    dsn = postgres.new_database()
    asyncio.run(write())
    return f"{dsn}?options=-ctimezone%3DAmerica/St_Johns"  # no result may depend on the session's zone


def test_current_values_and_the_plot_keep_the_sensors_of_a_hub_apart(dsn):
    current = [row[:5] for row in query(dsn, CURRENT)]
    assert current == [("attic", "celsius", 31, None, "good"), ("cellar", "celsius", 9, None, "good")]
    cellar, attic = "plant-7 hub cellar celsius", "plant-7 hub attic celsius"
    assert [row[1:] for row in query(dsn, PLOT)] == [(cellar, 8), (cellar, 9), (attic, 31)]


def test_the_means_of_hours_and_of_days_with_silent_hours(dsn):
    assert [row[1:] for row in query(dsn, HOURS)] == [(-17, 3600, -20, -20), (-19, 3600, -18, -18), (None, 0, -19, -19)]
    saturday = pytest.approx((-17 - 2.5 * 20 - 20.5 * 18) / 24)
    assert query(dsn, DAYS) == [(SATURDAY, "t", None, saturday, 24), (SUNDAY, "t", None, -18, 3.5)]


def test_a_meter_with_noise_and_a_reset(dsn):
    days = [(row[0], *row[3:]) for row in query(dsn, METER)]
    assert days == [(SATURDAY, 12 + 10, 1), (SUNDAY, 4, 0), (date(2025, 3, 31), 6, 0)]
    assert [row[3:] for row in query(dsn, METER.replace("'meter'", "'export'"))] == [(-205, 1)]


@pytest.mark.parametrize(
    ("zone", "saturday", "sunday"),
    [
        ("Europe/Berlin", ((13 * 10 + 11 * 20) / 24, 24), ((20 + 22 * 30) / 23, 23)),
        ("Asia/Kolkata", ((17.5 * 10 + 6.5 * 20) / 24, 24), ((5.5 * 20 + 18.5 * 30) / 24, 24)),
    ],
)
def test_local_days(dsn, zone, saturday, sunday):
    days = query(dsn, LOCAL_DAYS.replace("Europe/Berlin", zone))
    assert [(row[0], row[3:]) for row in days] == [(SATURDAY, pytest.approx(saturday)), (SUNDAY, pytest.approx(sunday))]


async def test_a_valve_is_not_called_open_during_a_gap(dsn):
    assert query(dsn, VALVE) == [("t", timedelta(hours=2 + 4 + 1), timedelta(0))]
    add_gap(dsn, MIDNIGHT_S + 11 * 3600, MIDNIGHT_S + 12 * 3600)
    try:
        await keep_up(dsn)
        assert query(dsn, VALVE) == [("t", timedelta(hours=2 + 1 + 1), timedelta(hours=3))]
    finally:
        query(dsn, "DELETE FROM readings_losses")
        await keep_up(dsn)

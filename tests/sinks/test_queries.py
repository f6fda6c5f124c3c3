"""Runs the SQL of the manual's pages on queries, customers and exports as printed, and checks the numbers."""

import asyncio
import os
import re
import subprocess
import sys
import time
from dataclasses import replace
from datetime import date, datetime, timedelta
from pathlib import Path

import psycopg
import pytest

from tests.sinks.dashboard import QUERIES, ask, choose
from tests.sinks.feed import count
from tests.sinks.postgres_rig import keep_up, message, opened
from tests.sinks.readings import add_gap
from tests.sinks.rig import batch_of
from tests.support.machines import is_quoted, steps_of
from tests.support.markdown import manual, programs_of
from tests.support.postgres import PASSWORD, query
from tidegate_sinks.postgres.tables.kind_definitions import KIND_VIEWS

pytestmark = [pytest.mark.slow, pytest.mark.peer("postgres")]

CURRENT, PLOT, METER, VALVE = programs_of(manual("data/queries"), "sql")
HOURS, DAYS, LOCAL_DAYS = programs_of(manual("data/means"), "sql")
VALVE_PERIODS, METER_LOCAL_DAYS = programs_of(manual("data/states-and-counters"), "sql")
KINDS = [{"name": "energy", "kind": "counter", "max_rate": "50/h"}, {"name": "state", "kind": "state"}]
FOR_A_DAY = {"name": "celsius", "holds_for": "24h"}
SATURDAY, SUNDAY = date(2025, 3, 29), date(2025, 3, 30)  # Berlin's clocks go forward on Sunday
MIDNIGHT_S = datetime.fromisoformat("2025-03-29T00:00Z").timestamp()
BY_HOURS_SINCE_MIDNIGHT = {
    ("freezer", "celsius"): {0: -20, 0.5: -10, 0.6: 0, 0.7: -20, 3.5: -18, 30: -19},
    ("meter", "energy"): {1: 1000, 5: 1010, 6: 1009, 7: 1012, 8: 3, 22: 10, 23.5: 14, 60: 20},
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
        message(
            offset, payload, {"fields": [*KINDS, FOR_A_DAY]}, device=device, topic=topic, time_ms=round(1000 * time_s)
        )
        for offset, (device, topic, time_s, payload) in enumerate(rows)
    ]

    async def write():
        async with opened(dsn) as target:
            await target.write(batch_of(events))
        await keep_up(dsn)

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
    monday = date(2025, 3, 31)
    assert [(row[0], *row[3:5]) for row in query(dsn, METER)] == [(SATURDAY, 12 + 14, 1), (monday, 6, 0)]
    # The hour with only the first total has no number, like one that is withheld or not yet counted.
    assert [(row[0], row[3]) for row in query(dsn, METER_LOCAL_DAYS)] == [(SATURDAY, None), (SUNDAY, 4), (monday, 6)]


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
    assert [row[1:3] for row in query(dsn, VALVE)] == [("closed", 17), ("open", 2 + 4 + 1)]
    periods = [(word, (end - start) / timedelta(hours=1)) for _, word, start, end in query(dsn, VALVE_PERIODS)]
    assert periods == [("open", 4), ("closed", 9), ("open", 3), ("closed", 0)]
    add_gap(dsn, MIDNIGHT_S + 11 * 3600, MIDNIGHT_S + 12 * 3600)
    try:
        await keep_up(dsn)
        assert [row[1:3] for row in query(dsn, VALVE)] == [("closed", 17), ("open", 2 + 1 + 1)]
    finally:
        query(dsn, "DELETE FROM readings_losses")
        await keep_up(dsn)


async def database_with(postgres, rows, kinds=KINDS):
    """Each row is a site, a device, a topic, a time and a payload. The sites have delivered everything."""
    dsn, events = postgres.new_database(), []
    for offset, (site, device, topic, at, payload) in enumerate(rows):
        time_ms = round(1000 * at.timestamp())
        one = message(offset, payload, {"fields": kinds}, device=device, topic=topic, time_ms=time_ms)
        events.append(replace(one, headers=[("edge", site.encode()), *one.headers[1:3], ("received", b"%d" % time_ms)]))
    async with opened(dsn) as target:
        await target.write(batch_of(events))
    query(
        dsn, "INSERT INTO readings_complete SELECT DISTINCT edge, '{events}'::text[], date '2027-01-01' FROM readings"
    )
    await count(dsn)
    return dsn


def follow(text, postgres, dsn, folder):
    """Type the commands with `dsn` as the database `sensors`, and compare what they print."""
    path = f"{Path(sys.executable).parent}:{postgres.programs}:{os.environ['PATH']}"
    login = {"PGHOST": "127.0.0.1", "PGPORT": str(postgres.port), "PGUSER": "tidegate", "PGPASSWORD": PASSWORD}
    options = {"cwd": folder, "env": os.environ | login | {"PATH": path}, "capture_output": True, "text": True}
    for step in (step for block in programs_of(text, "console") for step in steps_of(block)):
        command = step.command.removeprefix("sudo -iu postgres ").replace(" sensors ", f" {dsn.rpartition('/')[2]} ")
        done = subprocess.run(["bash", "-c", command], check=False, **options)
        assert is_quoted(step.quoted, done.stdout + done.stderr), done
        assert bool(done.returncode) == any(line.startswith("ERROR") for line in step.quoted), done


async def test_each_customer_reads_only_their_own_sites_also_in_the_dashboard(postgres, tmp_path):
    at, sites = datetime.fromisoformat("2023-11-15T00:00Z"), {"acme": {"plant-7", "plant-8"}, "rival": {"mill-7"}}
    all_sites, payload = sorted(set.union(*sites.values())), {"celsius": 4, "energy": 1, "state": "RUN"}
    dsn = await database_with(postgres, [(site, "hub", "t", at, payload) for site in all_sites])
    query(dsn, "INSERT INTO readings_times SELECT event_time, event_time, receive_time, id, '[{}]' FROM readings")
    for site in all_sites:
        add_gap(dsn, at.timestamp() + 60, at.timestamp() + 120, site)
    text = manual("data/customers", "In SQL and Grafana")
    views, add = programs_of(text, "sql")
    query(dsn, views + add + add.replace("acme", "rival").replace("plant", "mill"))
    relations = "SELECT oid::regclass::text FROM pg_class WHERE relnamespace = %s::regnamespace AND relkind ~ %s"
    closed = ["customer.sites", *(f"public.{name}" for (name,) in query(dsn, relations, "public", "[rpv]"))]
    for login, own in sites.items():
        query(dsn, f"ALTER ROLE {login} PASSWORD '{PASSWORD}'")
        with psycopg.connect(dsn, user=login, autocommit=True) as session:
            for (view,) in query(dsn, relations, "customer", "v"):
                assert {edge for (edge,) in session.execute(f"SELECT edge FROM {view}")} == own, view
            for statement in ("DELETE FROM readings", *(f"TABLE {name}" for name in closed)):
                with pytest.raises(psycopg.errors.InsufficientPrivilege):
                    session.execute(statement)
    follow(text, postgres, dsn, tmp_path)

    acme, rival = (dsn.replace("tidegate:", f"{login}:") for login in sites)
    assert set(dict(ask(acme, "site"))) == sites["acme"]
    chosen = choose(acme, "hub")
    for name in QUERIES.keys() - {"datasource", "table", "silence", "site", "values"}:
        assert ask(acme, name, **chosen) == ask(dsn, name, **chosen), name
        assert not any(map(any, ask(rival, name, **chosen))), name
    add_gap(dsn, 0, 1, None, "rival.events")
    assert query(acme, "SELECT stream, cause FROM readings_gaps WHERE edge IS NULL") == [(None, "dropped")]


async def test_the_export_has_one_local_month_of_one_site(postgres, tmp_path):
    start, count = datetime.fromisoformat("2026-10-01T00:00+02:00"), 2 * (31 * 24 + 1)  # the clocks go back
    times = (start + timedelta(minutes=30 * number) for number in range(-1, count + 1))
    rows = [("shop-7", "hub", "freezers/1", at, {"celsius": -18.5}) for at in times]
    rows += [("shop-7", "hub", "fridges/1", start, {"temperature": 4.5})]
    morning, later = start + timedelta(hours=8), start + timedelta(hours=8, minutes=5)
    for at, energy, state in ((morning, 100, "open"), (later, 102, "closed")):
        rows += [("shop-7", "hub", "meters/1", at, {"energy": energy})]
        rows += [("shop-7", "hub", "doors/1", at, {"state": state})]
    rows += [("shop-8", "hub", "freezers/1", start, {"celsius": -3})]
    follow(manual("data/export"), postgres, await database_with(postgres, rows), tmp_path)
    assert len((tmp_path / "shop-7.csv").read_text().splitlines()) == 1 + count


async def test_a_counters_steps_count_as_the_page_says(postgres):
    steps = re.findall(r"^\| (\d+) \|.*\| (\w+) \|$", manual("data/states-and-counters"), re.MULTILINE)
    at = datetime.fromisoformat("2026-03-02T00:10Z")
    rows = [("plant-7", "m", "t", at + timedelta(hours=n), {"energy": int(one)}) for n, (one, _) in enumerate(steps)]
    dsn = await database_with(postgres, rows, [KINDS[0] | {"wraps_at": 65536}])
    hours = query(dsn, "SELECT increase FROM readings_hourly_counters ORDER BY hour")
    assert ["nothing" if added is None else f"{added:g}" for (added,) in hours] == [added for _, added in steps]
    assert query(dsn, "SELECT increase, rollovers, resets, left_out FROM readings_daily_counters") == [(102, 1, 1, 1)]


@pytest.mark.parametrize("is_compact", [False, True])
async def test_the_released_delete_leaves_the_views_as_if_the_readings_had_never_arrived(postgres, is_compact):
    rows = [
        (site, device, device, datetime.fromisoformat(f"2026-03-02T{hour:02}:10Z"), {"energy": hour, "state": hour})
        for site, device in (("plant-7", "probe"), ("plant-7", "boiler"), ("plant-8", "probe"))
        for hour in (7, 8, 9, 10)
    ]
    dsn, expected = await database_with(postgres, rows), await database_with(postgres, rows[:1] + rows[3:])
    await keep_up(dsn, compact_history=is_compact)
    assert not is_compact or query(dsn, "SELECT hour FROM readings_packed")
    delete = Path(__file__).with_name("released_delete.sql").read_text()
    query(dsn, delete)
    await count(dsn)
    for view in ("fields", "hourly", "current", "periods", *KIND_VIEWS):
        assert set(query(dsn, f"TABLE readings_{view}")) == set(query(expected, f"TABLE readings_{view}")), view
    query(dsn, delete.replace("2026-03-02 08:00Z", "-infinity").replace("2026-03-02 10:00Z", "infinity"))
    for name in ("readings", "readings_last", "readings_current", "readings_hourly"):
        assert set(query(dsn, f"SELECT edge, device FROM {name}")) == {("plant-7", "boiler"), ("plant-8", "probe")}

"""The time-weighted figures that a closed hour stores, against those that the view computes without them."""

import json
import os
import random
from dataclasses import replace
from datetime import UTC, datetime
from time import time

import psycopg
import pytest

from tests.sinks.postgres_rig import connected, expire, keep_up, opened
from tests.sinks.readings import Reading, add_gap, event_of
from tests.sinks.rig import batch_of
from tests.support.postgres import query, row_count
from tidegate_sinks.postgres.database import transaction
from tidegate_sinks.postgres.erasing import erase as erasing
from tidegate_sinks.postgres.erasing.scope import Scope
from tidegate_sinks.postgres.losses.deadbands import Deadbands
from tidegate_sinks.postgres.remapping.remap import replace_values
from tidegate_sinks.postgres.remapping.remap_scans import Selection
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.postgres.turns import turn
from tidegate_sinks.postgres.values.spans import close_hours, copy_gaps
from tidegate_values.mappings import TopicMapping, TopicMappings
from tidegate_wire.uplink.status_report import StatusReport, StreamStatus

pytestmark = [pytest.mark.slow, pytest.mark.peer("postgres")]

START_S, HOUR_S, DAY_S = 1_700_006_400, 3600, 86_400
SEEDS = int(os.environ.get("TIDEGATE_SUMMARY_SEEDS", "2"))
HOURS = (*range(8), 10, 11, 14, 20, 21, 22, 50, 51, 52, 55)
HOURLY = "SELECT * FROM readings_hourly ORDER BY device, topic, field, unit, hour"


def rows_with(dsn, change, statement=HOURLY):
    """The rows of a query after a change of all summaries, which is then rolled back."""
    with psycopg.connect(dsn) as connection, connection.transaction(force_rollback=True):
        connection.execute(f"SET LOCAL session_replication_role = replica; UPDATE readings_hours SET {change}")
        return connection.execute(statement).fetchall()


def assert_as_computed(dsn, step=None):
    assert query(dsn, HOURLY) == rows_with(dsn, "covered_s = NULL"), step


def computed_hours(dsn):
    """The hours for which the view does not use the stored figures, if it has a mean for them."""
    statement = f"""SELECT device, (extract(epoch FROM hour)::integer - {START_S}) / {HOUR_S} FROM readings_hourly
        WHERE covered_s >= 0 ORDER BY 1, 2"""
    return rows_with(dsn, "covered_s = covered_s - 1e6", statement)


def set_complete(dsn, time_s):
    query(dsn, "DELETE FROM readings_complete")
    if time_s:
        query(dsn, "INSERT INTO readings_complete VALUES ('plant-7', '{events}', to_timestamp(%s))", time_s)


class Site:
    """Has a method for each kind of change that an hour's figures depend on."""

    def __init__(self, dsn, target, seed):
        self.dsn, self.target, self.chance = dsn, target, random.Random(seed)
        self.offset, self.mappings, self.started_s = 0, TopicMappings(), START_S

    def any_time(self):
        return START_S + self.chance.choice(HOURS) * HOUR_S + self.chance.randrange(12) * 300

    async def write(self, *readings, payload=None):
        events = [event_of(self.offset + index, one) for index, one in enumerate(readings)]
        self.offset += len(events)
        events = [replace(one, mappings=self.mappings, payload=payload or one.payload) for one in events]
        await self.target.write(batch_of(events))

    def reading_at(self, time_s):
        chance = self.chance
        number = chance.randrange(-80, 80) / 4 if chance.random() > 0.1 else None
        device = chance.choice(("freezer", "steady", "tank"))
        unit = chance.choice(("cm", "cm", "cm", "in")) if device == "freezer" else "cm"
        return Reading(time_s, number, device, unit, chance.choice(("DBIRTH", "DDATA", "DDATA")))

    async def late_values(self):
        readings = [self.reading_at(self.any_time()) for _ in range(self.chance.randint(1, 3))]
        await self.write(*(one._replace(received_s=START_S + 3 * DAY_S + self.offset) for one in readings))

    async def parallel_units(self):
        records = [{"bn": "value", "bt": self.any_time(), "u": "cm", "v": 1}, {"u": "in", "v": 2}]
        await self.write(Reading(self.any_time(), 1), payload=json.dumps(records).encode())

    async def gap(self):
        from_s = self.any_time() + self.chance.choice((0, HOUR_S, 2 * HOUR_S))
        add_gap(self.dsn, from_s, from_s + self.chance.choice((0, 600, 5000)), self.chance.choice(("plant-7", None)))

    async def changed_gap(self):
        changes = "DELETE FROM readings_losses", "UPDATE readings_losses SET to_time = to_time + '2h'"
        query(self.dsn, f"{self.chance.choice(changes)} WHERE from_time = (SELECT min(from_time) FROM readings_losses)")

    async def complete(self):
        set_complete(self.dsn, self.chance.choice((None, self.any_time(), START_S + 9 * DAY_S)))

    async def hold(self):
        field = {"name": "value", "holds_for": self.chance.choice(("10m", "90m", "7h", "forever"))}
        since = {"since": datetime.fromtimestamp(self.any_time(), UTC).isoformat()}
        fields = [field | self.chance.choice(({}, since))]
        self.mappings = TopicMappings([TopicMapping.parse({"topic": "t", "fields": fields})])
        await self.write(Reading(self.any_time(), 3, "steady"))

    async def deadband(self, choices=(300_000, 9_000_000, -1)):
        self.started_s += self.chance.randint(1, 9) * HOUR_S
        deadband_ms = self.chance.choice(choices)
        stream = StreamStatus(name="events", stored=1, freed=1, deadband_ms=deadband_ms)
        deadbands = Deadbands()
        deadbands.note(StatusReport(edge="plant-7", online=True, started_ms=1000 * self.started_s, streams=(stream,)))
        async with connected(self.dsn) as connection, transaction(connection):
            await deadbands.store(connection, ["events"], set())

    async def erase(self):
        start_s = self.any_time() // (step_s := self.chance.choice((300, HOUR_S))) * step_s
        period = (datetime.fromtimestamp(one, UTC) for one in (start_s, start_s + self.chance.randint(1, 2) * HOUR_S))
        scope = Scope("plant-7", self.chance.choice((None, "steady", "tank")), *period)
        settings = PostgresSettings(core=["127.0.0.1:1"], dsn=self.dsn)
        await erasing.erase(settings, scope, await erasing.preview(settings, scope), lambda *_: None)

    async def remap(self):
        scale = {"name": "value", "scale": self.chance.choice((2, 4))}
        self.mappings = TopicMappings([TopicMapping.parse({"topic": "t", "fields": [scale]})])
        settings = PostgresSettings(core=["127.0.0.1:1"], dsn=self.dsn)
        await replace_values(settings, self.mappings, Selection(topics=["t"]), is_dry_run=False, show=lambda *_: None)

    async def delete(self):
        within = "event_time BETWEEN to_timestamp(%s) AND to_timestamp(%s)"
        query(self.dsn, f"DELETE FROM readings_values WHERE {within}", start_s := self.any_time(), start_s + 2400)

    async def upkeep(self):
        async with connected(self.dsn) as connection:
            async with turn(connection):
                await connection.notice_layout()
                await copy_gaps(connection)
            async for _ in close_hours(connection):
                pass


CHANGES = ("gap", "gap", "changed_gap", "complete", "hold", "deadband", "erase", "remap", "delete", "parallel_units")


@pytest.mark.parametrize("seed", range(SEEDS))
async def test_stored_figures_are_the_computed_ones_after_any_change(dsn, seed):
    settings = {"compact_history": seed % 2 == 1}
    async with opened(dsn, **settings) as target:
        site = Site(dsn, target, seed)
        readings = sorted((site.reading_at(site.any_time()) for _ in range(130)), key=lambda one: one.time_s)
        for first in range(0, len(readings), 26):  # most hours are closed in their order, as they are live
            await site.write(*readings[first : first + 26])
            await site.upkeep()
            assert_as_computed(dsn)
        await keep_up(dsn, **settings)  # which also packs
        changes = [*CHANGES, *CHANGES[:7], *["late_values"] * 6]
        for change in site.chance.sample(changes, len(changes)):
            for step in (change, "upkeep") if site.chance.random() < 0.8 else (change,):
                await getattr(site, step)()
                assert_as_computed(dsn, (change, step))
    await site.upkeep()
    assert len(computed_hours(dsn)) <= row_count(dsn, "readings_series")
    for retention in ("values_retention_days", "hourly_retention_days"):
        # The limit is a whole number of days, so it falls between the first day's hours and those of the third.
        await expire(dsn, **settings, **{retention: int(time() - START_S - 48 * HOUR_S) // DAY_S + 1})
        assert_as_computed(dsn, retention)


async def test_only_the_last_hour_is_computed_and_hours_in_order_are_written_once(dsn):
    async with opened(dsn) as target:
        site = Site(dsn, target, 0)
        await site.write(*(Reading(START_S + 1200 * number + 60, number) for number in range(12)))
        query(dsn, "UPDATE readings_changes SET due = 'infinity' WHERE due = to_timestamp(%s)", START_S + 3 * HOUR_S)
        await site.upkeep()  # the fourth hour is still open
        places = query(dsn, "SELECT hour, ctid FROM readings_hours ORDER BY 1")
        query(dsn, "UPDATE readings_changes SET due = first_hour")
        await site.upkeep()
        assert query(dsn, "SELECT hour, ctid FROM readings_hours ORDER BY 1")[:-1] == places != []
        assert computed_hours(dsn) == [("freezer", 3)]
        await site.write(Reading(START_S + 2 * HOUR_S, 7, received_s=START_S + DAY_S))
        assert computed_hours(dsn) == [("freezer", 1), ("freezer", 2), ("freezer", 3)]
        await site.upkeep()
    assert computed_hours(dsn) == [("freezer", 3)]
    assert_as_computed(dsn)


async def test_a_deadband_that_changes_no_span_still_changes_the_stored_figures(dsn):
    async with opened(dsn) as target:
        site = Site(dsn, target, 0)
        await site.write(*(Reading(START_S + 5 * HOUR_S * number + 1800, number) for number in range(4)))
    await site.upkeep()
    covered = "SELECT covered_s FROM readings_hourly ORDER BY hour LIMIT 3"
    assert query(dsn, covered) == [(1800,), (1800,), (1800,)]
    await site.deadband([-1])  # values now hold for a day
    for _ in ("computed", "stored"):
        assert query(dsn, covered) == [(1800,), (3600,), (3600,)]
        await site.upkeep()
    assert computed_hours(dsn) == [("freezer", 15)]


async def test_a_long_history_from_earlier_tables_gets_its_figures_in_the_background(dsn):
    async with opened(dsn) as target:
        await Site(dsn, target, 0).write(*(Reading(START_S + HOUR_S * number + 60, number) for number in range(250)))
    await keep_up(dsn)
    expected = query(dsn, HOURLY)
    query(dsn, "DROP TABLE readings_unweighted CASCADE; ALTER TABLE readings_hours DROP covered_s CASCADE")
    async with opened(dsn):
        assert (query(dsn, HOURLY), len(computed_hours(dsn))) == (expected, 250)
    await keep_up(dsn)
    assert (query(dsn, HOURLY), computed_hours(dsn)) == (expected, [("freezer", 249)])

"""How long a value holds in the PostgreSQL sink's views: by default, as declared, and after an upgrade."""

import json
import os
import subprocess
import sys
from dataclasses import replace

import pytest

from tests.sinks.postgres_rig import connected, expire, keep_up, message, opened, replay
from tests.sinks.readings import add_gap
from tests.sinks.rig import batch_of
from tests.support.commits import V0_6_0
from tests.support.postgres import query, row_count
from tidegate_sinks.postgres.database import transaction
from tidegate_sinks.postgres.losses.deadbands import Deadbands
from tidegate_sinks.postgres.remapping.remap import replace_values
from tidegate_sinks.postgres.remapping.remap_scans import Selection
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.postgres.tables.schema import Schema
from tidegate_values.mappings import TopicMapping, TopicMappings
from tidegate_wire.uplink.status_report import StatusReport, StreamStatus

pytestmark = [pytest.mark.slow, pytest.mark.peer("postgres")]

START_S, HOUR_S = 1_700_006_400, 3600
STATE = {"kind": "state"}


def time_ms(hour):
    return round(1000 * (START_S + hour * HOUR_S))


def in_hours(column):
    return f"round((extract(epoch FROM {column}) - {START_S}) / {HOUR_S}, 2)::float8"


class Feed:
    """Writes the field `n`, at times in hours from the start of a day."""

    def __init__(self, target, first_offset=0):
        self.target, self.events, self.first_offset = target, [], first_offset

    async def write(self, readings, *entries, topic="t", received=None):
        mapping = {"fields": [{"name": "n", **one} for one in entries]} if entries else None
        first = len(self.events)
        for hour, sent in readings:
            offset = self.first_offset + len(self.events)
            one = message(offset, {"n": sent}, mapping, topic=topic, time_ms=time_ms(hour))
            header = "received", b"%d" % time_ms(received or hour)
            self.events.append(replace(one, headers=[*one.headers[:3], header]))
        await self.target.write(batch_of(self.events[first:]))


def set_complete(dsn, hour):
    query(dsn, "DELETE FROM readings_complete")
    query(dsn, "INSERT INTO readings_complete VALUES ('plant-7', '{events}', to_timestamp(%s))", time_ms(hour) / 1000)


def held(dsn, topic="t"):
    """For how many hours each value holds."""
    length = f"{in_hours('held_until')} - {in_hours('event_time')}"
    rows = query(dsn, f"SELECT {length} FROM readings_periods WHERE topic = %s ORDER BY event_time", topic)
    return [round(row[0], 2) for row in rows]


def hourly(dsn, topic="t"):
    """Each hour with its mean, its covered minutes, and the end of its last value."""
    columns = f"{in_hours('hour')}, time_weighted_mean, covered_s / 60, {in_hours('held_until')}"
    return query(dsn, f"SELECT {columns} FROM readings_hourly WHERE topic = %s ORDER BY 1", topic)


def periods(dsn):
    return query(dsn, f"SELECT word, {in_hours('from_time')}, {in_hours('to_time')} FROM readings_state_periods")


def hours_by_word(dsn):
    by_hour, by_day = (
        dict(query(dsn, f"SELECT word, sum(duration_s) / {HOUR_S} FROM readings_{view}_states GROUP BY 1"))
        for view in ("hourly", "daily")
    )
    assert by_hour == pytest.approx(by_day)
    return by_day


async def delete_values(dsn):
    await expire(dsn, values_retention_days=1)
    assert row_count(dsn, "readings_values") == 0


async def test_a_measurement_holds_for_two_hours_and_a_switch_for_a_day(dsn):
    async with opened(dsn) as target:
        feed = Feed(target)
        for topic, one, other in (("t", 4, "8"), ("boolean", True, False), ("word", "ON", "off")):
            await feed.write([(0.5, one), (20.5, other)], topic=topic)
    set_complete(dsn, 100)
    assert [held(dsn, topic) for topic in ("t", "boolean", "word")] == [[2, 2], [20, 24], [20, 24]]
    for _ in ("from values", "from spans"):
        assert hourly(dsn) == [(0, 4, 30, 2.5), (20, 8, 30, 22.5)]
        assert hourly(dsn, "word") == [(0, 1, 30, 20.5), (20, 0.5, 60, 44.5)]
        await delete_values(dsn)


@pytest.mark.parametrize("declared", [{}, {"holds_for": "9000000y"}])
async def test_a_state_holds_until_it_changes_or_has_a_gap_and_up_to_the_watermark(dsn, declared):
    async with opened(dsn) as target:
        await Feed(target).write([(0.5, "OPEN"), (72.5, "SHUT"), (200, "OPEN")], STATE | declared)
    add_gap(dsn, time_ms(130.5) / 1000, time_ms(131) / 1000)
    await keep_up(dsn)
    set_complete(dsn, 300.25)
    for _ in ("from values", "from marks"):
        assert periods(dsn) == [("OPEN", 0.5, 72.5), ("SHUT", 72.5, 130.5), ("OPEN", 200, 300.25)]
        assert hours_by_word(dsn) == {"OPEN": 172.25, "SHUT": 58}
        await delete_values(dsn)


async def test_a_state_from_a_clock_that_was_not_set_does_not_hold_for_decades(dsn):
    async with opened(dsn) as target:
        await Feed(target).write([(1 - START_S / HOUR_S, "OPEN"), (0, "SHUT")], STATE)
    set_complete(dsn, 30)
    assert hours_by_word(dsn) == {"OPEN": 2, "SHUT": 30}


@pytest.mark.parametrize("is_packed", [False, True])
async def test_a_hold_is_declared_corrected_dated_and_removed_for_the_stored_values(dsn, is_packed):
    dated = {"holds_for": "forever", "since": "2023-11-16T06:00Z"}
    async with opened(dsn) as target:
        feed = Feed(target)
        await feed.write([(0, 1), (0.75, 5), (10, 2)])
        set_complete(dsn, 100)
        await keep_up(dsn, compact_history=is_packed)
        await feed.write([(20, 3)], {"holds_for": "8h"})
        assert held(dsn) == [0.75, 8, 8, 8]
        await feed.write([(29, 4)], {"holds_for": "15m"})
        for _ in ("computed", "stored"):
            assert (held(dsn), hourly(dsn)[0]) == ([0.25] * 5, (0, 3, 30, 1))
            await keep_up(dsn, compact_history=is_packed)
        await feed.write([(31, 5)], {"holds_for": "15m"}, dated)
        assert held(dsn) == [*[0.25] * 5, 69]
    settings = PostgresSettings(core=["127.0.0.1:1"], dsn=dsn)
    await replace_values(settings, TopicMappings(), Selection(), is_dry_run=False, show=lambda *_: None)
    assert (held(dsn), hourly(dsn)[0]) == ([0.75, 2, 2, 2, 2, 2], (0, 2, 60, 2.75))


async def test_hours_without_their_values_keep_their_figures_when_a_hold_is_declared(dsn):
    async with opened(dsn) as target:
        feed = Feed(target)
        await feed.write([(0, 1), (0.5, 3), (1.5, 5)])
        set_complete(dsn, 100)
        await delete_values(dsn)
        await feed.write([(10, 7)], {"holds_for": "6m"})
    await keep_up(dsn)
    assert hourly(dsn) == [(0, 2, 60, 1.5), (1, 4, 60, 3.5), (10, 7, 6, 10.1)]


async def test_a_state_with_a_short_hold_has_the_same_periods_without_its_values(dsn):
    minutes = [*range(0, 15, 3), 27, 30, 33, 51, 54]
    async with opened(dsn) as target:
        await Feed(target).write([(minute / 60, "RUN") for minute in minutes], STATE | {"holds_for": "6m"})
    set_complete(dsn, 5)
    for _ in ("from values", "from marks"):
        assert periods(dsn) == [("RUN", 0, 0.3), ("RUN", 0.45, 0.65), ("RUN", 0.85, 1)]
        await delete_values(dsn)


# --- deadbands


async def report(dsn, *starts):
    """Store the reports of an edge that has started at these hours, each time with these figures of its stream."""
    deadbands = Deadbands()
    for hour, figures in starts:
        streams = [StreamStatus(name=name, stored=1, freed=1, **figures) for name in ("events", "unread")]
        deadbands.note(StatusReport(edge="plant-7", online=True, started_ms=time_ms(hour), streams=tuple(streams)))
    async with connected(dsn) as connection, transaction(connection):
        await deadbands.store(connection, ["events"], set())


async def test_a_backlog_holds_as_the_deadband_under_which_it_was_received(dsn):
    starts = [(20, {"deadband_ms": 6 * 3_600_000}), (50, {"deadband_ms": -1}), (100, {"deadband_ms": 0, "filtered": 9})]
    async with opened(dsn) as target:
        feed = Feed(target)
        await feed.write([(0, 1), (30, 2), (60, 3), (110, 4)])
        await feed.write([(0, 1)], topic="uploaded", received=60)
        await feed.write([(0, 1)], {"holds_for": "3h"}, topic="declared")
        await feed.write([(0, "ON")], STATE, topic="state")
    # A sink that restarts reads the earlier reports again, or only the last one.
    for reports in (starts[:1], starts[1:2], starts, starts, starts[2:]):
        await report(dsn, *reports)
    set_complete(dsn, 200)
    assert [held(dsn, topic) for topic in ("t", "uploaded", "declared", "state")] == [[7, 7, 24, 2], [24], [3], [200]]
    assert [row[3] for row in hourly(dsn)] == [7, 37, 84, 112]
    assert row_count(dsn, "readings_deadbands") == 3


@pytest.mark.parametrize(
    ("reports", "hours"),
    [
        ([{}], [2, 2]),
        ([{"filtered": 1}], [24, 24]),
        ([{}, {"filtered": 1}], [2, 24]),
        ([{"deadband_ms": 0, "filtered": 1}], [24, 2]),
    ],
)
async def test_a_stream_that_has_filtered_events_under_an_unknown_rule_holds_for_a_day(dsn, reports, hours):
    async with opened(dsn) as target:
        await Feed(target).write([(0, 1), (50, 2)])
    for figures in reports:
        await report(dsn, (40, figures))
    set_complete(dsn, 100)
    assert held(dsn) == hours


async def test_a_report_corrects_the_hours_that_were_closed_before_it(dsn):
    async with opened(dsn) as target:
        await Feed(target).write([(0, 1), (0.75, 4)])
    await keep_up(dsn)
    await report(dsn, (0, {"deadband_ms": 900_000}))
    set_complete(dsn, 5)
    await delete_values(dsn)
    assert hourly(dsn) == [(0, 2, 45, 1.25)]


# --- the tables of 0.6.0

AS_RELEASED = """
import asyncio, json, sys
from tidegate import Event, StreamPartition
from tidegate.mappings import TopicMapping, TopicMappings
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.postgres.upkeep import Upkeep
from tidegate_sinks.postgres.writing.target import PostgresTarget
from tidegate_sinks.target import Batch, Source

async def main():
    mappings = TopicMappings([TopicMapping.parse({"topic": "valve/+", "fields": [{"name": "n", "kind": "state"}]})])
    events = [
        Event(
            stream="events", partition=0, offset=offset, device=device, event_time_ms=time_ms, mappings=mappings,
            payload=json.dumps({"n": sent}).encode(),
            headers=[
                (name, str(value).encode())
                for name, value in dict(edge="plant-7", topic=topic, sequence=offset + 1, received=time_ms).items()
            ],
        )
        for offset, (device, topic, time_ms, sent) in enumerate(json.load(sys.stdin))
    ]
    sources, partition = {"events": Source("events", "cluster", "stream")}, StreamPartition("events", 0)
    target = PostgresTarget(settings := PostgresSettings(core=["127.0.0.1:1"], dsn=sys.argv[1]))
    await target.open()
    await target.write(Batch(events=events, sources=sources, next_offsets={partition: len(events)}))
    await target.close()

    async def read_mappings():
        return mappings

    await (upkeep := Upkeep(settings, read_mappings)).run_once()
    await upkeep.aclose()

asyncio.run(main())
"""


def write_and_close_as_released(dsn, readings):
    """Let the sink of 0.6.0 store the readings, each with a topic, an hour and what was sent, and close their hours."""
    device = message(0, {}).device
    rows = json.dumps([(device, topic, time_ms(hour), sent) for topic, hour, sent in readings])
    environment = os.environ | {"PYTHONPATH": V0_6_0.python_path()}
    subprocess.run([sys.executable, "-c", AS_RELEASED, dsn], input=rows, text=True, env=environment, check=True)
    assert row_count(dsn, "readings_changes") == 0


def final_figures(dsn):
    views = {
        "hourly": ("hour, time_weighted_mean, covered_s, held_until", "hour"),
        "hourly_states": ("hour, word, duration_s", "hour"),
        "daily_states": ("day, word, duration_s", "day::timestamp AT TIME ZONE 'UTC'"),
    }
    before = f"to_timestamp({time_ms(96) / 1000})"
    return [
        sorted(query(dsn, f"SELECT topic, {columns} FROM readings_{view} WHERE final AND {time} < {before}"))
        for view, (columns, time) in views.items()
    ]


@pytest.mark.parametrize("has_expired", [False, True])
async def test_hours_that_were_final_under_0_6_0_keep_their_figures(dsn, has_expired):
    readings = [("t", hour, hour) for hour in (0.25, 0.75, 10.5, 40.5, 60.5)]
    readings += [("valve/1", 0.5, "ON"), ("valve/1", 50, "TRIPPED"), ("valve/1", 90, "JAMMED"), ("valve/2", 3, "ON")]
    write_and_close_as_released(dsn, readings)
    if has_expired:
        query(dsn, "DELETE FROM readings_values")
    set_complete(dsn, 100)
    before = final_figures(dsn)
    assert [len(rows) for rows in before] == [6, 79, 7]
    async with opened(dsn) as target:
        assert final_figures(dsn) == before
        feed = Feed(target, len(readings))
        await feed.write([(110, 1)])
        await feed.write([(170, "ON")], STATE, topic="valve/1")
        set_complete(dsn, 200)
        assert hourly(dsn)[-1] == (110, 1, 60, 112)
        assert {("JAMMED", 90, 170), ("ON", 170, 200), ("ON", 3, 27)} < set(periods(dsn))
        await feed.write([(120, 2)], {"holds_for": "6m"})
        query(dsn, Schema("readings").script(writer=None, readers=(), deletes_events=False))
        await replay(target, feed.events[-1:])
    set_complete(dsn, 200)
    await keep_up(dsn, [TopicMapping.parse({"topic": "valve/+", "fields": [{"name": "n", **STATE}]})])
    assert hourly(dsn)[-2:] == [(110, 1, 6, 110.1), (120, 2, 6, 120.1)]
    assert final_figures(dsn) == before


async def test_the_owners_script_does_not_take_new_tables_for_those_of_0_6_0(dsn):
    async with opened(dsn) as target:
        await Feed(target).write([(0, 1)])
    set_complete(dsn, 100)
    query(dsn, Schema("readings").script(writer=None, readers=(), deletes_events=False))
    assert held(dsn) == [2]

"""Runs the queries of the Grafana dashboard for readings on PostgreSQL, expanded as Grafana expands them."""

import json
from dataclasses import replace
from itertools import starmap

import pytest

from tests.sinks.dashboard import HOURLY, MIDNIGHT_S, ask, choose
from tests.sinks.postgres_rig import keep_up, opened
from tests.sinks.readings import Feed, Reading, add_gap, event_of
from tests.sinks.rig import NAMES, batch_of, event
from tests.support.postgres import query
from tidegate_wire.sparkplug.codec import encode
from tidegate_wire.sparkplug.message import Context, Metric

pytestmark = pytest.mark.peer("postgres")

START_MS = 1_700_000_040_000  # 22:14


async def test_a_chosen_sensor_shows_its_own_values_whatever_its_name(dsn):
    names = [name for name in NAMES if "\0" not in name and len(name) < 100] + ['5" pipe, $__timeTo() ${site}']
    events = [
        event(2 * number + minute, json.dumps({name: number + minute}).encode(), device=name, topic=name, time_ms=ms)
        for number, name in enumerate(names)
        for minute, ms in enumerate((START_MS, START_MS + 60_000))
    ]
    async with opened(dsn) as target:
        await target.write(batch_of(events))
    for number, name in enumerate(names):
        chosen, label = choose(dsn, name), f"{name} ({name})"
        assert [row[1:] for row in ask(dsn, "Values", **chosen)] == [
            (label, number),
            (label, number + 1),
            (label, None),
        ]
        assert ask(dsn, HOURLY, **chosen)[0][1:] == (label, number, number, number + 1, None)
        assert [row[:2] for row in ask(dsn, "Current values", **chosen)] == [(name, number + 1)]
    assert ask(dsn, "Values", site=[""], device=[""], sensor=[]) == []


async def test_a_sparkplug_metric_is_one_line_from_its_birth_on(dsn):
    def message(offset, kind):
        payload = encode([Metric("level", "Int16", offset, START_MS + 60_000 * offset)])
        return replace(event(offset, payload, topic=f"spBv1.0/g/{kind}/n/tank"), sparkplug_context=Context())

    async with opened(dsn) as target:
        await target.write(batch_of([message(0, "DBIRTH"), message(1, "DDATA")]))
    label = "tank/level (spBv1.0/g/n)"
    assert [row[1:] for row in ask(dsn, "Values", **choose(dsn, "d"))] == [(label, 0), (label, 1), (label, None)]


def lines(dsn, panel, column, **chosen):
    """For each line, the minutes since midnight at which it changes, and its value from then on."""
    found = {}
    for row in ask(dsn, panel, **choose(dsn, "freezer"), **chosen):
        line = found.setdefault(row[1], [])
        if not line or line[-1][1] != row[column]:
            line.append(((row[0].timestamp() - MIDNIGHT_S) / 60, row[column]))
    return found


async def test_a_line_is_weighted_by_time_and_ends_at_a_gap_a_bad_value_or_a_silence(dsn):
    minutes = {0: 8, 0.25: 0, 15: 1, 30: None, 35: 2, 50: 3, 240: 4}
    async with opened(dsn) as target:
        await Feed(target).write(*(Reading(MIDNIGHT_S + 60 * minute, number) for minute, number in minutes.items()))
    add_gap(dsn, MIDNIGHT_S + 60 * 40, MIDNIGHT_S + 60 * 45)
    await keep_up(dsn)
    (line,) = lines(dsn, "Values", 2).values()
    assert line == [
        (0, 2),
        (1, 0),
        (15, 1),
        (30, None),
        (35, 2),
        (40, None),
        (50, 3),
        (70, None),
        (240, 4),
        (241, None),
    ]
    mean = pytest.approx((0.25 * 8 + 15 * 1 + 5 * 2 + 10 * 3) / 45)
    assert list(lines(dsn, HOURLY, 3).values()) == [[(0, mean), (60, None)]]
    assert list(lines(dsn, HOURLY, 5).values()) == [[(0, None), (240, 4), (300, None)]], "no time is covered yet"
    assert list(lines(dsn, HOURLY, 3, silence=["2 hours"]).values()) == [[(0, mean), (60, 3), (120, None)]]
    assert list(lines(dsn, "Values", 2, silence=["24 hours"]).values()) == [[*line[:7], (170, None), *line[8:]]]


async def test_each_unit_and_each_topic_has_a_line_of_its_own(dsn):
    readings = [Reading(MIDNIGHT_S, 20, unit="°C"), Reading(MIDNIGHT_S + 120, 68, unit="°F")]
    other = event(2, b'{"value": 5, "unit": "V"}', device="freezer", topic="u", time_ms=1000 * MIDNIGHT_S)
    async with opened(dsn) as target:
        await target.write(batch_of([*starmap(event_of, enumerate(readings)), other]))
    assert lines(dsn, "Values", 2) == {
        "value (t) [°C]": [(0, 20), (2, None)],
        "value (t) [°F]": [(2, 68), (3, None)],
        "value (u) [V]": [(0, 5), (1, None)],
    }
    assert [line[0][1] for line in lines(dsn, HOURLY, 2).values()] == [20, 68, 5]
    current = [row[1:4] for row in ask(dsn, "Current values", **choose(dsn, "freezer"))]
    assert current == [(68, "°F", "good"), (5, "V", "good")]


async def test_the_gaps_that_may_affect_the_site_in_the_time_range_are_shown(dsn):
    async with opened(dsn) as target:
        await target.write(batch_of([event(0)]))
    insert = "INSERT INTO readings_losses (id, edge, stream, from_time, to_time, count, cause, reason) VALUES "
    for reason, edge, from_time, to_time in [
        ("ours", "plant-7", "2023-11-14 22:30Z", "2023-11-14 22:40Z"),
        ("any site", None, None, "2023-11-14 22:20Z"),
        ("another site", "plant-8", "2023-11-14 22:30Z", "2023-11-14 22:40Z"),
        ("earlier", "plant-7", None, "2023-11-14 21:00Z"),
    ]:
        query(dsn, insert + "(%s, %s, 'events', %s, %s, 3, 'dropped', %s)", reason, edge, from_time, to_time, reason)
    chosen = choose(dsn, "d")
    assert [row[-1] for row in ask(dsn, "Gaps at this site", **chosen)] == ["ours", "any site"]
    assert [row[2] for row in ask(dsn, "Gaps", **chosen)] == ["Missing events: 3 (dropped)"] * 2
    assert ask(dsn, "Complete up to", **chosen) == [(None,)]
    query(dsn, "INSERT INTO readings_complete VALUES ('plant-7', '{events}', to_timestamp(1700000040))")
    assert ask(dsn, "Complete up to", **chosen) == [(START_MS,)]

"""Runs the queries of the Grafana dashboard for readings on PostgreSQL, expanded as Grafana expands them."""

import json
import re
from dataclasses import replace

import pytest

from tests.sinks.rig import NAMES, batch_of, event
from tests.sinks.test_postgres import opened
from tests.support.postgres import query
from tidegate_admin.machine.installation import shipped
from tidegate_wire.sparkplug.codec import encode
from tidegate_wire.sparkplug.message import Context, Metric

pytestmark = pytest.mark.peer("postgres")

BOARD = json.loads((shipped("grafana") / "readings.json").read_text(encoding="utf-8"))
QUERIES = {
    **{variable["name"]: variable["query"] for variable in BOARD["templating"]["list"]},
    **{panel["title"]: panel["targets"][0]["rawSql"] for panel in BOARD["panels"]},
    **{annotation["name"]: annotation["target"]["rawSql"] for annotation in BOARD["annotations"]["list"]},
}
FROM, TO = "'2023-11-14T22:05:00Z'", "'2023-11-15T00:00:00Z'"
START_MS = 1_700_000_000_000
MACROS = {
    "${table:raw}": QUERIES["table"],
    "$__timeFilter(event_time)": f"event_time BETWEEN {FROM} AND {TO}",
    "$__timeGroupAlias(event_time, $__interval)": 'floor(extract(epoch from event_time)/60)*60 AS "time"',
    "$__timeFrom()": FROM,
    "$__timeTo()": TO,
}


def ask(dsn, name, **chosen):
    def sql_string(match):
        return ",".join("'{}'".format(one.replace("'", "''").replace('"', '\\"')) for one in chosen[match[1]])

    text = re.sub("|".join(map(re.escape, MACROS)), lambda match: MACROS[match[0]], QUERIES[name])
    text = re.sub(r"\$\{(\w+):sqlstring\}", sql_string, text)
    assert "$" not in text
    return query(dsn, text)


def choose(dsn, device):
    """Select the site, the device and all of its sensors from the dashboard's lists."""
    chosen = {"site": [dict(ask(dsn, "site"))["plant-7"]]}
    chosen["device"] = [dict(ask(dsn, "device", **chosen))[device]]
    return chosen | {"sensor": [value for _, value in ask(dsn, "sensor", **chosen)]}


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
        assert [row[1:] for row in ask(dsn, "Values", **chosen)] == [(label, number), (label, number + 1)]
        (hour,) = ask(dsn, "Hourly minimum, mean and maximum", **chosen)
        assert hour[1:] == (label, number, number + 0.5, number + 1)
    assert ask(dsn, "Values", site=[""], device=[""], sensor=[]) == []


async def test_a_sparkplug_metric_is_one_line_from_its_birth_on(dsn):
    def message(offset, kind):
        payload = encode([Metric("level", "Int16", offset, START_MS + 60_000 * offset)])
        return replace(event(offset, payload, topic=f"spBv1.0/g/{kind}/n/tank"), sparkplug_context=Context())

    async with opened(dsn) as target:
        await target.write(batch_of([message(0, "DBIRTH"), message(1, "DDATA")]))
    label = "tank/level (spBv1.0/g/n)"
    assert [row[1:] for row in ask(dsn, "Values", **choose(dsn, "d"))] == [(label, 0), (label, 1)]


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
    query(dsn, "INSERT INTO readings_complete VALUES ('plant-7', '{events}', to_timestamp(1700000000))")
    assert ask(dsn, "Complete up to", **chosen) == [(START_MS,)]

"""The counters in tables that the sink of 0.6.0 has written."""

import asyncio
import os
import subprocess
import sys
from uuid import uuid4

import pytest

from tests.sinks.feed import DAILY, DAY_S, HOUR, HOUR_S, HOURLY, START_S, Feed, delete_values, set_complete
from tests.sinks.postgres_rig import keep_up, notices, opened
from tests.support.commits import V0_6_0
from tests.support.counters import M
from tests.support.postgres import PASSWORD, query, row_count
from tidegate_sinks.postgres.database import Connection
from tidegate_sinks.postgres.tables.schema import Schema

pytestmark = [pytest.mark.slow, pytest.mark.peer("postgres")]

RATELESS = {"name": "n", "kind": "counter"}
PLUG = RATELESS | {"max_rate": "3.6/h"}
VIEWS = [f"SELECT * FROM readings_{period}_counters ORDER BY topic, 1" for period in ("hourly", "daily")]
FINAL = f"SELECT {HOUR}, increase, final FROM readings_hourly_counters ORDER BY 1"

AS_RELEASED = """
import asyncio, sys
from dataclasses import replace
from tests.sinks.postgres_rig import expire, keep_up, message, opened
from tests.sinks.rig import batch_of
from tests.support.postgres import query, row_count
from tidegate_sinks.postgres.tables.schema import Schema

def event(offset, field, time_s, sent, topic="t"):
    one = message(offset, {"n": sent}, {"fields": [field]}, topic=topic, time_ms=1000 * (START_S + time_s))
    return replace(one, headers=[*one.headers[:3], ("received", b"%d" % one.event_time_ms)])

async def write(field, readings):
    async with opened(dsn) as target:
        await target.write(batch_of([event(n, field, *one) for n, one in enumerate(readings, row_count(dsn))]))

async def main():
    STEPS

dsn = sys.argv[1]
asyncio.run(main())
"""


def as_released(dsn, *steps):
    """Run lines of Python with the sink and the test rig of 0.6.0."""
    program = AS_RELEASED.replace("STEPS", "\n    ".join(steps)).replace("START_S", str(START_S))
    environment = os.environ | {"PYTHONPATH": V0_6_0.python_path()}
    subprocess.run([sys.executable, "-", dsn], input=program, text=True, env=environment, cwd=V0_6_0.tree(), check=True)


def writing(field, readings):
    return f"await write({field!r}, {list(readings)!r})"


async def write(dsn, field, readings):
    async with opened(dsn) as target:
        feed = Feed(target, field)
        feed.events = [None] * row_count(dsn)
        await feed.write(readings)


def has_former_view(dsn):
    return query(dsn, "SELECT to_regclass('readings_former') IS NOT NULL") == [(True,)]


@pytest.mark.parametrize("layout", [{}, {"compact_history": True}, {"partition_tables": True}], ids=str)
async def test_the_figures_of_expired_values_stay_also_if_the_upgrade_is_interrupted(dsn, layout, monkeypatch):
    sent = {n: 0 if n == 40 else (65_000 + 7 * n) % 2**16 + 9000 * (n > 500) for n in range(600)}
    fields = {"rateless": RATELESS, "rate": RATELESS | {"max_rate": "50/h", "wraps_at": 2**16}}
    steps = [writing(field, ((1800 * n, one, topic) for n, one in sent.items())) for topic, field in fields.items()]
    as_released(dsn, *steps, f"await expire(dsn, values_retention_days=1, **{layout})")
    set_complete(dsn, 99 * DAY_S)
    before = [query(dsn, view) for view in VIEWS]
    assert (row_count(dsn, "readings_values"), len(before[0])) == (0, 600)
    real = Connection.fetch

    async def stop_in_second_page(connection, statement, *parameters):
        rows = await real(connection, statement, *parameters)
        if "{copying}" in statement and rows == [(False,)]:
            raise asyncio.CancelledError
        return rows

    monkeypatch.setattr(Connection, "fetch", stop_in_second_page)
    async with opened(dsn, **layout):
        with pytest.raises(asyncio.CancelledError):
            await keep_up(dsn, **layout)
    monkeypatch.undo()
    assert row_count(dsn, "readings_increases") == 240
    assert query(dsn, "SELECT bool_or(final) FROM readings_daily_counters") == [(False,)]
    await asyncio.gather(keep_up(dsn, **layout), keep_up(dsn, **layout))
    assert [query(dsn, view) for view in VIEWS] == before
    assert not has_former_view(dsn)


async def test_hours_that_still_have_their_values_are_counted_again_and_the_counting_continues(dsn):
    readings = [(600 * n, round(500 + 0.02 * n - 2.62 * (n >= 20), 2)) for n in range(30) if n not in {18, 19}]
    as_released(dsn, writing(PLUG, readings), "await keep_up(dsn)")
    query(dsn, "DELETE FROM readings_values WHERE event_time < (SELECT min(event_time) FROM readings) + '70 min'")
    assert query(dsn, HOURLY) == [(0, 0.1), (1, 0.12), (2, 0.12), (3, 0.06), (4, 0.12)]
    await write(dsn, PLUG, [(5 * HOUR_S, readings[-1][1] + 0.5)])
    await delete_values(dsn)
    assert query(dsn, HOURLY) == [(0, 0.1), (1, 0.12), (2, 0.12), (3, None), (4, 0.12), (5, 0.5)]
    assert (query(dsn, DAILY), await notices(dsn)) == ([(0, None)], [])


async def test_a_counter_without_a_rate_keeps_its_figures_and_resumes_with_the_command_in_its_notice(dsn):
    readings = [(600 * n, M + n, "meters/7") for n in range(60)]
    as_released(dsn, writing(RATELESS, readings[:45]), "await keep_up(dsn)")
    query(dsn, "DELETE FROM readings_values WHERE value < %s", M + 8)
    set_complete(dsn, 9 * HOUR_S)
    async with opened(dsn):
        await keep_up(dsn)
    kept = [(0, 5, True), *((n, 6, True) for n in range(1, 6))]
    assert query(dsn, FINAL) == [*kept, (6, 6, False), (7, 3, False)]
    ((kind, detail),) = [(one.kind, one.detail) for one in await notices(dsn)]
    assert kind == "counter"
    assert "`tidegate mapping set '#' --field 'n kind=counter max_rate=N/h'`" in detail
    await write(dsn, RATELESS, readings[45:55])
    await keep_up(dsn)
    set_complete(dsn, DAY_S)
    assert query(dsn, FINAL) == [*kept, (6, 6, False), *((n, None, True) for n in (7, 8, 9))]
    await write(dsn, RATELESS | {"max_rate": "9/h"}, readings[55:])
    await keep_up(dsn)
    assert query(dsn, FINAL) == [*kept, *((n, 6, True) for n in range(6, 10))]
    assert await notices(dsn) == []


async def test_the_owners_script_upgrades_and_a_role_without_rights_finishes(dsn):
    readings = [(600 * n, M + n) for n in range(36)]
    as_released(dsn, writing(RATELESS, readings[:9]), "await keep_up(dsn)", writing(RATELESS, readings[9:]))
    query(dsn, f"CREATE USER {(role := f'r{uuid4().hex}')} PASSWORD '{PASSWORD}'")
    for _ in range(2):
        query(dsn, Schema("readings").script(writer=role, readers=[], deletes_events=False))
    await keep_up(dsn.replace("tidegate:", f"{role}:"))
    assert query(dsn, HOURLY) == [(0, 5), *((n, 6) for n in range(1, 6))]
    assert not has_former_view(dsn)

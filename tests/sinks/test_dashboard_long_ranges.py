"""The dashboard draws long ranges and deleted values from the hourly summaries."""

import pytest

from tests.sinks.dashboard import MIDNIGHT_S, ask, choose, expanded
from tests.sinks.postgres_rig import keep_up, opened
from tests.sinks.readings import Feed, Reading, add_gap
from tests.support.postgres import query

pytestmark = pytest.mark.peer("postgres")

DAY, MONTH, YEAR = "2023-11-15", "2023-10-17", "2022-11-16"


def since(day, step_minutes):
    return {
        "$__timeFrom()": f"'{day}T00:00:00Z'",
        "$__timeTo()": "'2023-11-16T00:00:00Z'",
        "$__interval_ms": str(60_000 * step_minutes),
    }


def drawn(dsn, day, step_minutes, name="Values", **chosen):
    """The last column of a query, by the minutes since midnight."""
    rows = ask(dsn, name, since(day, step_minutes), **choose(dsn, "freezer"), **chosen)
    return {(row[0].timestamp() - MIDNIGHT_S) / 60: row[-1] for row in rows}


def with_value(line):
    return {minute for minute, value in line.items() if value is not None}


async def write(dsn, minutes):
    async with opened(dsn) as target:
        await Feed(target).write(*(Reading(MIDNIGHT_S + 60 * minute, number) for minute, number in minutes.items()))
    await keep_up(dsn)


async def write_a_troubled_day(dsn):
    """A value each minute, with a peak, a short and a long silence, bad values and a gap."""
    missing = {*range(185, 235), *range(370, 630), *range(920, 940)}
    minutes = {minute + 0.5: minute // 60 + minute % 7 for minute in range(1100) if minute not in missing}
    await write(dsn, minutes | {90.5: 500} | {minute + 0.5: None for minute in range(790, 820)})
    add_gap(dsn, MIDNIGHT_S + 60 * 920, MIDNIGHT_S + 60 * 940)
    await keep_up(dsn)


@pytest.mark.parametrize("silence", ["1 minute", "20 minutes", "2 hours", "24 hours"])
async def test_a_long_range_has_the_means_outages_and_peaks_of_a_short_one(dsn, silence):
    await write_a_troubled_day(dsn)
    chosen = {"silence": [silence]}
    assert drawn(dsn, YEAR, 360, **chosen) == pytest.approx(drawn(dsn, DAY, 60, **chosen))
    month = with_value(drawn(dsn, MONTH, 10, **chosen))
    assert month == with_value(drawn(dsn, DAY, 10, **chosen))
    assert month & {210, 570, 800, 930} == ({210} if "hours" in silence else set()), "no value holds for four hours"
    assert drawn(dsn, YEAR, 360, "Peaks")[60] == drawn(dsn, DAY, 1, **chosen)[90] * 2 - 6 == 500
    assert drawn(dsn, DAY, 1, "Peaks") == {}


@pytest.mark.parametrize("day", [DAY, YEAR])
async def test_deleted_values_are_drawn_from_their_summaries(dsn, day):
    await write_a_troubled_day(dsn)
    before = drawn(dsn, DAY, 60)
    query(dsn, "DELETE FROM readings_values WHERE event_time < '2023-11-15 11:30Z'")
    after = drawn(dsn, day, 60)
    assert with_value(after) == with_value(before)
    assert after[420] is None
    for start_of_a_silence in (180, 360):  # in a summary, the last value holds throughout the silence
        del before[start_of_a_silence], after[start_of_a_silence]
    assert after == pytest.approx(before)
    assert drawn(dsn, day, 60, "Peaks")[60] == 500


def values_read(plan):
    is_of_values = plan.get("Relation Name", "").startswith("readings_samples")
    return is_of_values * plan["Actual Rows"] * plan["Actual Loops"] + sum(map(values_read, plan.get("Plans", ())))


async def test_a_long_range_reads_few_values_and_is_not_compiled(dsn):
    await write(dsn, {step / 6: 1 for step in range(-360, 25 * 360)})
    query(dsn, "ANALYZE")
    for name in ("Values", "Peaks"):
        text = expanded(name, since(MONTH, 30), **choose(dsn, "freezer"))
        ((([explained]),),) = query(dsn, f"EXPLAIN (ANALYZE, FORMAT JSON) {text}")
        assert values_read(explained["Plan"]) < 1000
        assert "JIT" not in explained

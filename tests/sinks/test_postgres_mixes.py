"""The views give no number for a series that mixes sensors, until a mapping or a remap has settled that."""

from dataclasses import replace

import pytest

from tests.sinks.feed import HOUR, HOUR_S, START_S, set_complete
from tests.sinks.postgres_rig import expire, keep_up, message, notices, opened
from tests.sinks.rig import batch_of
from tests.support.postgres import query, row_count
from tidegate_sinks.postgres.erasing.erase import erase, preview
from tidegate_sinks.postgres.erasing.scope import Scope
from tidegate_sinks.postgres.remapping.remap import replace_values
from tidegate_sinks.postgres.remapping.remap_scans import Selection
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.postgres.values.summaries import OF_SERIES
from tidegate_values.mappings import TopicMapping, TopicMappings

pytestmark = [pytest.mark.slow, pytest.mark.peer("postgres")]

KINDS = {"fields": [{"name": "kwh", "kind": "counter", "max_rate": "1000/h"}, {"name": "mode", "kind": "state"}]}
FIGURES = {
    "hourly": "minimum, maximum, mean, sum, first_value, last_value, time_weighted_mean, covered_s",
    "hourly_counters": "increase",
    "daily_counters": "increase",
    "hourly_states": "duration_s",
    "daily_states": "duration_s",
    "state_periods": "to_time",
}


def mappings(**settings):
    return [TopicMapping.parse({"topic": "#", **KINDS, **settings})]


def sent(step, probe, settings=KINDS, **fields):
    """One message every ten minutes."""
    document = {"id": probe, "c": 100 * probe, "kwh": step, "mode": f"m{probe}"}
    time_ms = 1000 * (START_S + 600 * step)
    one = message(step, document, settings, time_ms=time_ms, **fields)
    return replace(one, headers=[*one.headers[:3], ("received", b"%d" % time_ms)])


async def write(dsn, events):
    """Each call is another start of the sink."""
    async with opened(dsn) as target:
        await target.write(batch_of(events))
    set_complete(dsn, 24 * HOUR_S)


async def remap(dsn, **settings):
    all_settings = PostgresSettings(core=["127.0.0.1:1"], dsn=dsn)
    given = TopicMappings(mappings(**settings))
    await replace_values(all_settings, given, Selection(), is_dry_run=False, show=lambda *_: None)


def views_with_numbers(dsn, topic="t"):
    counts = "SELECT count(*), sum(num_nonnulls({})) FROM readings_{} WHERE topic = %s"
    found = {view: query(dsn, counts.format(columns, view), topic)[0] for view, columns in FIGURES.items()}
    assert all(rows for rows, _ in found.values())
    return {view for view, (_, numbers) in found.items() if numbers}


def means(dsn):
    return query(dsn, f"SELECT {HOUR}, mean FROM readings_hourly WHERE plain_field = 'c' ORDER BY 1, 2")


async def kinds_of_notices(dsn):
    return [one.kind for one in await notices(dsn)]


async def test_a_mixed_series_has_no_number_until_it_is_declared_one_sensor(dsn):
    events = [sent(step, 1 + step % 2) for step in range(12)]
    await write(dsn, events + [sent(step, 1, topic="alone") for step in range(12, 24)])
    query(dsn, "UPDATE readings_mixes SET last_time = '2001-01-01'")
    await write(dsn, [sent(24, 1, KINDS | {"ignore": "other"})])
    await keep_up(dsn, mappings(ignore="other"))
    assert (views_with_numbers(dsn), views_with_numbers(dsn, "alone")) == (set(), set(FIGURES))
    assert query(dsn, "SELECT count(value) FROM readings_fields WHERE topic = 't' AND field = 'c'") == [(13,)]
    (notice,) = await notices(dsn)
    assert (notice.kind, notice.topic, "--source '$..id'" in notice.detail) == ("ambiguous", "t", True)

    await keep_up(dsn, mappings(source="$none"))
    assert (views_with_numbers(dsn), await notices(dsn)) == (set(FIGURES), [])
    await keep_up(dsn, mappings())
    assert views_with_numbers(dsn) == set()


async def test_separated_sensors_get_their_earlier_hours_from_a_remap(dsn):
    await write(dsn, [sent(step, 1 + step % 2) for step in range(6)])
    await remap(dsn)
    await write(dsn, [sent(step, 1 + step % 2, KINDS | {"source": "id"}) for step in range(6, 12)])
    await keep_up(dsn, mappings(source="id"))
    assert (means(dsn), await kinds_of_notices(dsn)) == ([(0, None), (1, 100), (1, 200)], ["mixed"])
    await remap(dsn, source="id")
    assert (means(dsn), await notices(dsn)) == ([(0, 100), (0, 200), (1, 100), (1, 200)], [])
    assert row_count(dsn, "readings_mixes") == 0


async def test_an_hour_whose_events_have_expired_stays_without_a_number(dsn):
    events = [sent(step, 1 + step % 2, device=f"mqttjs_0000000{step % 2}") for step in range(12)]
    await write(dsn, [replace(one, payload=b'{"c": %d}' % (100 + 100 * (one.offset % 2))) for one in events])
    await expire(dsn)
    query(dsn, "DELETE FROM readings WHERE event_time < to_timestamp(%s)", START_S + HOUR_S)
    await remap(dsn, per_client=True)
    assert (means(dsn), await notices(dsn)) == ([(0, None), (1, 100), (1, 200)], [])


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("first_of_new", [9, 12])
async def test_a_replaced_id_withholds_only_the_periods_that_hold_both(dsn, first_of_new, restarts):
    events = [sent(step, 1 + (step >= first_of_new)) for step in range(24)]
    for some in (events[:first_of_new], events[first_of_new:]) if restarts else (events,):
        await write(dsn, some)
    await keep_up(dsn, mappings())
    changed = first_of_new // 6

    def without(view, figure, field):
        rows = query(dsn, f"SELECT DISTINCT {HOUR} FROM readings_{view} WHERE field = %s AND {figure} IS NULL", field)
        return [row[0] for row in rows]

    assert without("hourly", "mean", "c") == [changed] * (first_of_new == 9)
    assert without("hourly", "time_weighted_mean", "c") == without("hourly_counters", "increase", "kwh") == [changed]
    assert without("hourly_states", "duration_s", "mode") == [changed]
    assert query(dsn, "SELECT increase FROM readings_daily_counters") == [(None,)]


@pytest.mark.parametrize("count", [6, 11])
async def test_a_rollback_loses_no_doubt(dsn, count):
    events = [sent(step, 1 + (step % 2 if count == 6 else step >= 6)) for step in range(count)]
    async with opened(dsn) as target:
        await target.write(batch_of(events[:1]))
        await target.write(batch_of([replace(one, offset=one.offset + 1) for one in events]))  # COPY meets a duplicate
    assert await kinds_of_notices(dsn) == ["ambiguous"]


@pytest.mark.parametrize(("erased", "kept"), [("anna", "bert"), ("bert", "anna")])
async def test_an_erase_takes_a_devices_id_from_a_shared_topic_and_leaves_the_others(dsn, erased, kept):
    settings = KINDS | {"per_client": True}
    await write(dsn, [sent(step, 7 + step % 2, settings, device=("anna", "bert")[step % 2]) for step in range(24)])
    named = "SELECT count(*) FROM readings_histories WHERE strpos(history, %s) > 0"
    before = query(dsn, named, kept)
    assert before == query(dsn, named, erased) != [(0,)]
    sink, scope = PostgresSettings(core=["127.0.0.1:1"], dsn=dsn), Scope("plant-7", erased, None, None)
    await erase(sink, scope, await preview(sink, scope), lambda *_: None)
    assert (query(dsn, named, erased), query(dsn, named, kept)) == ([(0,)], before)


async def test_every_table_with_a_series_loses_its_rows_with_the_series(dsn):
    await write(dsn, [sent(0, 1)])
    tables = "SELECT substr(relname, 10) FROM pg_class JOIN pg_attribute ON attrelid = oid WHERE relkind = 'r'"
    found = query(dsn, f"{tables} AND attname = 'series'")
    assert {name for (name,) in found} == {*OF_SERIES, "packed", "marks", "unmerged"}  # it stays while it has values

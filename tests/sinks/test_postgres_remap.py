"""`tidegate sink postgres remap` and replays, on tables that the sink of 0.3.0 has written, and under new mappings."""

import json
import os
import subprocess
import sys
from dataclasses import replace

import cbor2
import pytest

from tests.sinks.postgres_rig import expire, keep_up, opened, take_too_long_above, wait_for_rows
from tests.sinks.postgres_rig import notices as all_notices
from tests.sinks.rig import DEADLINE_S, PARTITION, batch_of, create_stream, event, hostile_events, sink, tidegate
from tests.sinks.sparkplug_events import data
from tests.support.commits import V0_3_0
from tests.support.postgres import query, row_count
from tidegate.errors import RefusedError
from tidegate.mapping_records import CopiedMappings, encode_mapping
from tidegate_runtime.mapping_copy import MappingCopy
from tidegate_sinks.postgres.lease import Lease
from tidegate_sinks.postgres.remapping import remap as remapping
from tidegate_sinks.postgres.remapping.remap import RemapCounts, replace_values
from tidegate_sinks.postgres.remapping.remap_scans import Selection
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.target import Source
from tidegate_values.mappings import TopicMapping, TopicMappings
from tidegate_wire.mappings import MAPPINGS_STREAM
from tidegate_wire.sparkplug.message import Metric

pytestmark = [pytest.mark.slow, pytest.mark.peer("postgres")]

NOW_MS, HOUR_MS = 1_700_000_000_000, 3_600_000
FIELDS = "SELECT device, topic, field, unit, event_time, value, quality FROM readings_fields AS t ORDER BY t::text"
HOURLY = """
    SELECT device, topic, field, unit, hour, count, minimum, maximum, mean FROM readings_hourly AS t
    ORDER BY 1, 2, 3, 4, 5
"""
HELD = "SELECT topic, field, unit, first_value, last_value, time_weighted_mean FROM readings_hourly ORDER BY 1, 2, 3"
TOTALS = "SELECT field, sum(count), sum(sum) FROM readings_hourly GROUP BY 1 ORDER BY 1"
TABLES = ("values", "series", "hours")


def tags(celsius, rpm):
    return {"values": [{"id": name, "v": number, "q": True} for name, number in (("oven", celsius), ("fan", rpm))]}


MISREAD = [
    ("log", "has no values"),
    ("kepware", tags(181.5, 1462)),
    ("kepware", {"values": tags(183.5, 1464)["values"][::-1]}),
    *(("rtl", {"model": "Nexus-TH", "id": 41 + n % 2, "temperature_C": 20 - 30 * (n % 2)}) for n in range(4)),
    ("tank", {"value": 2, "unit": "bar"}),
    ("tank", {"value": 29, "unit": "psi"}),
    ("shaft", {"samples": list(range(600)), "rms": 1.5}),
    ("logger", {"ts": NOW_MS - 5 * HOUR_MS, "level": 7}),
    ("ancient", [{"n": "far", "v": 1, "t": 9e11}]),
    ("air", [{"n": "probe", "u": "Cel", "v": 21}, {"n": "probe", "u": "%RH", "v": 40}]),
    ("boiler", {"celsius": 71.5}),
]


def events_of(messages, first=0):
    return [event(first + n, json.dumps(payload).encode(), topic=topic) for n, (topic, payload) in enumerate(messages)]


def mapped(**settings):
    return TopicMappings([TopicMapping.parse({"topic": "t", **settings})])


def settings_of(dsn, **settings):
    return PostgresSettings(core=["127.0.0.1:1"], dsn=dsn, **settings)


async def remap(dsn, mappings=(), *, is_dry_run=False, show=lambda *_: None, selection=None, **settings):
    arguments = settings_of(dsn, **settings), TopicMappings(mappings), selection or Selection()
    return await replace_values(*arguments, is_dry_run=is_dry_run, show=show)


async def write(dsn, events, mappings=None, **settings):
    async with opened(dsn, **settings) as target:
        await target.write(batch_of([replace(one, mappings=mappings) for one in events]))


def contents(dsn):
    return [query(dsn, f"SELECT t::text FROM readings_{name} AS t ORDER BY 1") for name in TABLES]


def produce(core, stream, events):
    producer = core.producer()
    for one in events:
        producer.produce(stream, one.payload, one.device, timestamp=one.event_time_ms, headers=list(one.headers))
    assert producer.flush(DEADLINE_S) == 0


@pytest.fixture(scope="module")
def released_tables(core, postgres):
    """The name of a database into which the released sink has copied `MISREAD` from the stream `events`."""
    path = V0_3_0.python_path()
    dsn = postgres.new_database()
    produce(create_stream(core, "events"), "events", events_of(MISREAD))
    command = [sys.executable, "-m", "tidegate", "sink", "postgres", "--core", core.address, "--dsn", dsn]
    subprocess.run([*command, "--until-end"], env=os.environ | {"PYTHONPATH": path}, check=True, timeout=DEADLINE_S)
    assert query(dsn, "SELECT mean FROM readings_hourly WHERE field = 'values.0.v'") == [(822.75,)]
    return dsn.rpartition("/")[2]


@pytest.fixture
async def misread(postgres, released_tables):
    """A copy of those tables, which today's sink has upgraded."""
    dsn = postgres.new_database()
    name = dsn.rpartition("/")[2]
    query(postgres.dsn(), f"DROP DATABASE {name}")
    query(postgres.dsn(), f"CREATE DATABASE {name} TEMPLATE {released_tables}")
    async with opened(dsn):
        return dsn


async def test_a_remap_leaves_what_todays_sink_would_have_written_and_counts_it(misread, dsn, monkeypatch):
    monkeypatch.setattr(remapping, "PAGE_EVENTS", 1)
    monkeypatch.setattr("tidegate_sinks.postgres.remapping.remap_scans.SCAN_ROWS", 5)
    await write(dsn, events_of(MISREAD))
    right = "SELECT id FROM readings_series WHERE field IN ('celsius', 'rms', 'level') ORDER BY 1"
    ids, before, series_ids = query(misread, right), contents(misread), "SELECT id FROM readings_series"
    old_series = set(query(misread, series_ids))
    foreseen = await remap(misread, is_dry_run=True)
    assert contents(misread) == before
    counts = await remap(misread)
    assert (query(misread, FIELDS), query(misread, HOURLY)) == (query(dsn, FIELDS), query(dsn, HOURLY))
    assert await keep_up(misread)
    assert await keep_up(dsn)
    assert query(misread, HELD) == query(dsn, HELD)
    after, new_series = contents(misread), set(query(misread, series_ids))
    old, new = set(before[0]), set(after[0])
    changes = len(new - old), len(old - new), len(old & new), len(new_series - old_series), len(old_series - new_series)
    assert counts == foreseen == RemapCounts(len(MISREAD), *changes)
    assert counts.removed_fields == foreseen.removed_fields != {}
    assert (query(misread, right), len(new_series)) == (ids, row_count(dsn, "readings_series"))
    assert query(misread, "SELECT kind FROM readings_problems WHERE needs_attention") == []
    assert await remap(misread) == RemapCounts(len(MISREAD), values_unchanged=len(new))
    assert contents(misread) == after


async def test_an_interrupted_remap_leaves_one_reading_of_each_event_and_the_next_one_finishes(
    misread, dsn, monkeypatch
):
    def interrupt(doing, done, _):
        if doing == "Reading events again" and done == 5:
            raise InterruptedError

    monkeypatch.setattr(remapping, "PAGE_EVENTS", 1)
    with pytest.raises(InterruptedError):
        await remap(misread, show=interrupt)
    assert query(misread, "SELECT sum(count) FROM readings_hours") == [(row_count(misread, "readings_values"),)]
    assert query(misread, "SELECT count(*) FROM readings_fields WHERE value IN (181.5, 183.5, -10)") == [(4,)]
    await remap(misread)
    await write(dsn, events_of(MISREAD))
    assert query(misread, HOURLY) == query(dsn, HOURLY)


async def notices(dsn):
    return [(one.kind, one.topic) for one in await all_notices(dsn)]


async def test_positions_from_before_the_upgrade_and_an_unfinished_remap_are_reported(misread):
    def interrupt(activity, *_):
        if activity == "Reading events again":
            raise InterruptedError

    await write(misread, events_of([("kepware", tags(1, 2)), ("boiler", {"bar": 2})], len(MISREAD)))
    assert await notices(misread) == [("mixed", "kepware")]
    with pytest.raises(InterruptedError):
        await remap(misread, show=interrupt, selection=Selection(topics=["boiler"]))
    assert await notices(misread) == [("unfinished", ""), ("mixed", "kepware")]
    query(misread, "DELETE FROM readings WHERE topic = 'kepware'")
    await remap(misread)
    assert await notices(misread) == []


async def test_a_readers_copy_that_may_lack_a_topics_mapping_changes_no_value(dsn):
    scaled = mapped(fields=[{"name": "c", "scale": 0.1}])
    events = events_of([("recent", {"c": 1}), ("t", {"c": 200})])
    await write(dsn, events, scaled)
    copy = MappingCopy()
    copy.take(json.dumps(["topic", events[0].edge, "recent"]).encode(), b"1")
    narrow = CopiedMappings(mapped(topic="recent", fields=[{"name": "c", "scale": 3}]), copy)

    async def remap_narrowly(selection):
        await replace_values(settings_of(dsn), narrow, selection, is_dry_run=False, show=lambda *_: None)

    with pytest.raises(RefusedError, match="mappings for the topic 't'"):
        await remap_narrowly(Selection())
    assert (query(dsn, "SELECT value FROM readings_fields ORDER BY 1"), await notices(dsn)) == ([(1,), (20,)], [])
    await remap_narrowly(Selection(topics=["recent"]))
    assert query(dsn, "SELECT value FROM readings_fields ORDER BY 1") == [(3,), (20,)]

    query(dsn, "TRUNCATE readings_samples; UPDATE readings_state SET scan_time = '-infinity', scan_id = ''")
    await keep_up(dsn, narrow)
    assert query(dsn, "SELECT value FROM readings_fields") == [(3,)]
    assert query(dsn, "SELECT scan_time FROM readings_state") == [(None,)]


async def test_a_remap_first_frees_the_series_that_a_waveform_has_used_up(misread):
    counts = await remap(misread, device_series_max=100)
    assert (counts.is_limited, counts.series_removed > 600) == (False, True)
    assert query(misread, "SELECT mean FROM readings_hourly WHERE field LIKE '%oven%'") == [(182.5,)]


@pytest.mark.parametrize("is_raw_deleted", [False, True])
async def test_a_replay_from_another_cluster_adds_no_second_reading(misread, is_raw_deleted):
    if is_raw_deleted:
        query(misread, "DELETE FROM readings WHERE topic <> 'boiler'")
    before, moved = contents(misread), {"events": Source("events", "another cluster", "")}
    async with opened(misread) as target:
        await target.start_offsets([PARTITION], moved)
        for one in events_of(MISREAD):
            await target.write(replace(batch_of([one]), sources=moved))
    assert (row_count(misread), contents(misread)[0], contents(misread)[2]) == (len(MISREAD), before[0], before[2])


async def test_a_mapping_is_applied_to_the_selected_events_and_can_be_taken_back(dsn):
    payload = {"room": "lab", "at": (NOW_MS - 900 * HOUR_MS) // 1000, "celsius": 20, "rssi": -70}
    await write(dsn, events_of([("t", payload), ("other", payload)]))
    before, mappings = query(dsn, HOURLY), mapped(device="room", time="at", ignore=["rssi", "at"])
    for selection in (Selection(sites=["plant-8"]), Selection(topics=["t/x"])):
        assert await remap(dsn, mappings, selection=selection) == RemapCounts()
    assert (await remap(dsn, mappings, selection=Selection(["+"], ["plant-7"]))).events == 2
    rows = query(dsn, "SELECT device, field, extract(epoch FROM event_time) FROM readings_fields WHERE topic = 't'")
    assert rows == [("lab", "celsius", payload["at"])]
    await remap(dsn)
    assert query(dsn, HOURLY) == before


async def test_a_page_that_meets_the_statement_timeout_is_split(dsn):
    await write(dsn, [event(n, b'{"tag": "new", "v": 1}') for n in range(4)])
    take_too_long_above(dsn, 3)
    assert await remap(dsn, mapped(device="tag")) == RemapCounts(4, 4, 4, series_added=1, series_removed=1)


async def test_a_remap_replaces_the_problems_of_a_topic(dsn):
    problems = "SELECT kind, count FROM readings_problems WHERE needs_attention"
    await write(dsn, [event(n, b'{"a": 1}', device=f"d{n % 2}") for n in range(4)])
    await remap(dsn, mapped(records="missing"))
    assert query(dsn, problems) == [("mapping", 4)]
    async with opened(dsn) as target:
        await target.write(batch_of([event(4)]))
        assert [(notice.kind, notice.topic) for notice in target.notices()] == [("mapping", "t")]
    await remap(dsn)
    assert (query(dsn, problems), query(dsn, TOTALS)) == ([], [("a", 4, 4), ("value", 1, 1)])


async def test_what_retention_has_left_of_deleted_events_stays_and_is_counted(dsn):
    hours = [0, 0, 1, 1, 2, 2]  # only a summary is left of the first; the second has lost an event; the third, values
    payloads = [b'{"tag": "new", "v": %d}' % 2**n for n in range(6)]
    await write(dsn, [event(n, payloads[n], time_ms=NOW_MS + hour * HOUR_MS) for n, hour in enumerate(hours)])
    await keep_up(dsn)
    ((old,),) = query(dsn, "SELECT field FROM readings_series")
    query(dsn, "DELETE FROM readings WHERE sequence <= 3; DELETE FROM readings_values WHERE value NOT IN (4, 8)")
    mappings = mapped(device="tag")
    counts = await remap(dsn, mappings)
    assert counts == RemapCounts(3, 3, 1, series_added=1, values_kept=1, summaries_kept=1)
    by_device = "SELECT device, field, array_agg(sum ORDER BY hour) FROM readings_hourly GROUP BY 1, 2 ORDER BY 1"
    assert query(dsn, by_device) == [("d", old, [1 + 2, 4]), ("new", old, [8, 16 + 32])]
    assert await remap(dsn, mappings) == RemapCounts(3, values_unchanged=3, values_kept=1, summaries_kept=1)


async def test_a_remap_changes_nothing_that_todays_sink_has_written_whatever_the_content_type(dsn):
    senml = [{"n": "flow", "v": 3, "t": -60, "own": 1}]
    declared = [
        (b"0", "application/cbor"),
        (b"0", "text/plain"),
        (cbor2.dumps(21.5), "application/cbor"),
        (cbor2.dumps([1, 2]), "application/cbor"),
        (cbor2.dumps(21.5), "application/octet-stream"),
        (json.dumps(senml).encode(), "application/senml+json"),
        (cbor2.dumps(senml), "application/senml+cbor"),
    ]
    events = [*hostile_events(), data(90, Metric(None, "Int16", -12, NOW_MS, alias=1), Metric("s", "String", "on"))]
    events += [replace(event(91), headers=()), event(92, b'{"value": 1, "quality": "bad"}', topic="bad")]
    for offset, (payload, content_type) in enumerate(declared, 100):
        one = event(offset, payload, topic="typed")
        events.append(replace(one, headers=[*one.headers, ("content-type", content_type.encode())]))
    await write(dsn, events)
    assert (-17,) in query(dsn, "SELECT value FROM readings_fields")
    before = contents(dsn)
    assert await remap(dsn) == RemapCounts(len(events), values_unchanged=len(before[0]), is_limited=True), (
        "a name is too long"
    )
    assert contents(dsn) == before


@pytest.mark.parametrize("is_partitioned", [False, True])
async def test_a_remap_holds_retention_back_leaves_newer_events_to_the_sink_and_yields_to_a_later_remap(
    dsn, monkeypatch, is_partitioned
):
    async def survey_beside_the_sink(self):
        async def write_and_index(*arguments):
            await write(dsn, [event(1, b'{"tag": "x", "v": 2}')], mapped(device="tag"))
            await expire(dsn, events_retention_days=1, values_retention_days=1)
            await index_series(*arguments)

        index_series, self._scans.index_series = self._scans.index_series, write_and_index
        return await survey(self)

    async def survey_and_be_replaced(self):
        async with Lease(settings_of(dsn), "remap").held():
            return await survey(self)

    await write(dsn, [event(0, b'{"tag": "x", "v": 1}')], partition_tables=is_partitioned)
    survey = remapping._Round._survey
    monkeypatch.setattr(remapping._Round, "_survey", survey_beside_the_sink)
    assert await remap(dsn, mapped(device="tag")) == RemapCounts(1, 1, 1, series_removed=1)
    assert query(dsn, "SELECT device, count, sum FROM readings_hourly") == [("x", 2, 3)]
    monkeypatch.setattr(remapping._Round, "_survey", survey_and_be_replaced)
    with pytest.raises(RefusedError, match="another one has started"):
        await remap(dsn)


def test_reload_and_remap_print_true_counts_beside_a_running_sink(core, misread, tmp_path):
    def command(*words):
        return tidegate("sink", "postgres", *words, "--core", core.address, "--stream", "events", "--dsn", misread)

    with sink("postgres", core, "events", tmp_path, "--dsn", misread):
        produce(core, "events", events_of([("t", {"celsius": 1, "rssi": 2})], len(MISREAD)))
        wait_for_rows(misread, len(MISREAD) + 1)
        before = contents(misread)[0]
        query(misread, "DELETE FROM readings WHERE topic = 'kepware'")
        assert command("reload").stdout == f"Events added: 2. Already stored: {len(MISREAD) - 1}. Set aside: 0.\n"
        assert contents(misread)[0] == before
        create_stream(core, MAPPINGS_STREAM)
        producer = core.producer()
        producer.produce(MAPPINGS_STREAM, b"not a mapping", "t")
        assert producer.flush(DEADLINE_S) == 0
        refused = command("remap")
        assert (refused.returncode, "mappings can be read" in refused.stderr) == (4, True)
        producer.produce(MAPPINGS_STREAM, encode_mapping(*mapped(ignore=["rssi"])), "t")
        assert producer.flush(DEADLINE_S) == 0
        assert command("remap", "--topic", "t", "--site", "plant-7").stdout.splitlines() == [
            "Events read: 1.",
            "Values added: 0. Removed: 1. Unchanged: 1.",
            "Series added: 0. Removed: 1.",
            "The removed series include these fields:",
            "  rssi on t",
        ]

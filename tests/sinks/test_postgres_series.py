"""Which series the PostgreSQL sink gives a value, its limits on series, and the problems that it reports."""

import asyncio
from dataclasses import replace

import pytest

from tests.sinks.postgres_rig import (
    DAY_MS,
    PROBLEMS,
    connected,
    insert_raw,
    keep_up,
    message,
    notices,
    opened,
    replay,
    write_each,
)
from tests.sinks.rig import SOURCES, batch_of
from tests.sinks.sparkplug_events import data
from tests.support.postgres import query, row_count
from tidegate import StreamPartition
from tidegate_sinks.postgres.database import transaction
from tidegate_sinks.postgres.erasing.ledger import Ledger
from tidegate_sinks.postgres.senders import digest
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.postgres.values import problems
from tidegate_sinks.postgres.values.value_writer import ValueWriter
from tidegate_sinks.target import Batch
from tidegate_values.mappings import TopicMapping
from tidegate_wire.sparkplug.message import Context, Metric

pytestmark = [pytest.mark.slow, pytest.mark.peer("postgres")]

SERIES = "SELECT field, unit, array_agg(value ORDER BY receive_time) FROM readings_fields GROUP BY 1, 2 ORDER BY 1, 2"


def energy(offset, number, unit):
    return message(offset, [{"n": "energy", "v": number, "u": unit}])


async def test_a_new_unit_gets_a_series_of_its_own_and_the_first_keeps_the_released_id(dsn):
    both = message(4, [{"n": "energy", "v": 6, "u": "kWh"}, {"n": "energy", "v": 6000, "u": "Wh"}])
    events = [energy(0, 5200, "Wh"), energy(1, 5.3, "kWh"), energy(2, 5400, "Wh"), message(3, {"energy": 7}), both]
    async with opened(dsn) as target:
        await write_each(target, events)
        await replay(target, events)
    assert set(map(repr, query(dsn, SERIES))) == {
        "('energy', 'Wh', [5200.0, 5400.0, 6000.0])",
        "('energy', 'kWh', [5.3, 6.0])",
        "('energy', None, [7.0])",
    }
    released_id = digest("plant-7", "events", "d", "t", "energy")
    assert query(dsn, "SELECT unit FROM readings_series WHERE id = %s", released_id) == [("Wh",)]


async def test_only_a_number_makes_a_series_without_a_unit(dsn):
    bad = {"value": 1, "quality": "bad"}
    events = [message(0, bad), message(1, {"value": 2, "unit": "W"}), message(2, bad)]
    async with opened(dsn) as target:
        await write_each(target, events)
        await target.write(batch_of([replace(one, offset=3 + one.offset, device="e", headers=()) for one in events]))
        assert query(dsn, "SELECT device, unit FROM readings_series ORDER BY 1") == [("d", "W"), ("e", "W")]
        without_birth = replace(data(7, Metric("level", "Int16", 5)), sparkplug_context=Context())
        await write_each(target, [data(6, Metric(None, "Int16", 4, alias=1)), without_birth])
    assert query(dsn, SERIES)[:2] == [("tank/level", "cm", [4]), ("tank/level", None, [5])]


@pytest.mark.parametrize("is_one_batch", [False, True])
async def test_a_second_source_renames_no_series_and_shares_none(dsn, is_one_batch):
    documents = [{"sensor": f"s{sensor}", "c": c} for sensor, c in [(1, 1), (1, 2), (2, 30), (1, 3)]]
    events = [message(offset, one) for offset, one in enumerate([*documents, {"c": 500}])]
    async with opened(dsn) as target:
        if not is_one_batch:
            await write_each(target, events)
        await target.write(batch_of(events))
    async with opened(dsn) as target:
        await replay(target, events)
    rows = "SELECT source, plain_field, field, array_agg(value ORDER BY value) FROM readings_fields GROUP BY 1, 2, 3"
    assert sorted(query(dsn, rows)) == [
        ("", "c", "c" if is_one_batch else "(no source)/c", [500]),
        ("s1", "c", "s1/c" if is_one_batch else "c", [1, 2, 3]),
        ("s2", "c", "s2/c", [30]),
    ]
    assert row_count(dsn, "readings_series") == 3
    assert query(dsn, PROBLEMS) == [("t", "shared", 1, False), ("t", "source", 1, True)]


async def test_what_a_writer_remembers_from_a_rollback_does_not_mislabel_a_value(dsn):
    writer = ValueWriter(PostgresSettings(core=["127.0.0.1:1"], dsn=dsn), Ledger())
    async with opened(dsn) as target, connected(dsn) as connection:
        async with transaction(connection, rolls_back=True):
            await writer.write(connection, [energy(0, 1, "Wh")], expects_duplicates=False)
        writer.forget()
        await target.write(batch_of([energy(1, 2, "kWh")]))
        async with transaction(connection):
            await writer.write(connection, [energy(2, 3000, "Wh")], expects_duplicates=False)
    assert sorted(query(dsn, SERIES)) == [("energy", "Wh", [3000]), ("energy", "kWh", [2])]


async def test_sinks_that_meet_sources_and_units_at_once_keep_them_apart(dsn):
    async def write(partition):
        async with opened(dsn) as target:
            for n in range(10):
                document = {"sensor": f"s{partition % 2}", "value": partition, "unit": f"u{partition // 2}"}
                one = message(n, document, topic=f"t/{n}", sequence=1 + n + 100 * partition)
                offsets = {StreamPartition("events", partition): n + 1}
                await target.write(
                    Batch(events=[replace(one, partition=partition)], sources=SOURCES, next_offsets=offsets)
                )

    await asyncio.gather(*map(write, range(4)))
    rows = "SELECT source, unit, value, count(*) FROM readings_fields GROUP BY 1, 2, 3 ORDER BY 3"
    assert query(dsn, rows) == [(f"s{partition % 2}", f"u{partition // 2}", partition, 10) for partition in range(4)]


async def test_an_id_that_keeps_returning_is_reported_and_a_counter_is_not(dsn):
    counts = [1, 2, 3, 2, 3, 4, 5, 6, 1, 2]  # with a retransmission and a restart
    events = [message(n, {"id": count, "c": 1}, topic="counter") for n, count in enumerate(counts)]
    events += [message(20 + n, {"id": 41 + n % 2, "c": 1}, topic="hub") for n in range(4)]
    async with opened(dsn) as target:
        await write_each(target, events[:-1])
        for _ in range(2):
            await replay(target, events[:-1])
        assert await notices(dsn) == []
        await target.write(batch_of(events[-1:]))
        assert [(one.kind, one.topic) for one in await notices(dsn)] == [("ambiguous", "hub")]
        await target.write(batch_of([message(30, {"id": 41, "c": 1}, {"device": "id"}, topic="hub")]))
    await keep_up(dsn, [TopicMapping.parse({"topic": "hub", "device": "id"})])
    assert query(dsn, PROBLEMS) == [("hub", "mixed", 1, True)]
    assert query(dsn, "SELECT value FROM readings_fields WHERE device = '41' AND field = 'c'") == [(1,)]


async def test_a_problem_counts_each_event_once_and_ends_with_its_cause(dsn, monkeypatch):
    unfit = {"records": "$.items[*]"}
    events = [message(n, {"c": 1}, unfit, topic=topic) for n, topic in enumerate("aabc")]
    events += [message(4, {"items": [{"c": 1}]}, unfit, topic="a")]
    async with opened(dsn) as target:
        await write_each(target, events)
        await replay(target, events)
        assert query(dsn, PROBLEMS) == [("a", "mapping", 2, True), ("b", "mapping", 1, True), ("c", "mapping", 1, True)]
        query(dsn, "UPDATE readings_findings SET noticed_time = now() - interval '25 hours' WHERE topic = 'b'")
        async with connected(dsn) as connection, transaction(connection):
            await problems.clear_problems(connection, [("plant-7", "c")])
        assert [one.topic for one in await notices(dsn)] == ["a"]
        monkeypatch.setattr(problems, "EDGE_PROBLEMS_MAX", 3)
        await target.write(batch_of([message(5 + n, [0] * 5000, topic=f"wave/{n}") for n in range(5)]))
    assert (row_count(dsn, "readings_problems"), [one.topic for one in await notices(dsn)]) == (3, ["a"])


@pytest.mark.parametrize("setting", ["edge_series_max", "device_series_max"])
async def test_a_greedy_topic_is_named_and_keeps_no_new_sensor_out(dsn, setting):
    events = [message(n, {f"f{n}-{letter}": 1 for letter in "abcde"}, topic="greedy") for n in range(21)]
    async with opened(dsn, **{setting: 100}) as target:
        await target.write(batch_of(events[:19]))
        await write_each(target, [*events[19:], message(21, {"celsius": 71}, topic="boiler")])
    assert query(dsn, "SELECT topic, count(*) FROM readings_series GROUP BY 1 ORDER BY 1") == [
        ("boiler", 1),
        ("greedy", 90),
    ]
    await keep_up(dsn, **{setting: 100})
    (notice,) = await notices(dsn)
    assert f"{setting} is 100" in notice.detail
    assert 'The topic "greedy" uses the most series: 90.' in notice.detail
    await keep_up(dsn, **{setting: 200})
    assert query(dsn, PROBLEMS) == [("greedy", "series", 3, False)]


async def test_random_client_ids_share_one_series_and_a_fleet_does_not(dsn):
    def wake(offset, hour, device, topic):
        time_ms = 1_700_000_000_000 + hour * DAY_MS // 24
        one = message(offset, {"c": 1}, device=device, topic=topic, time_ms=time_ms)
        return replace(one, headers=[*one.headers[:3], ("received", b"%d" % time_ms)])

    events = [wake(n, n, f"mqttjs_{n * 7919:08x}", "soil") for n in range(30)]
    events += [wake(30 + n, n, f"meter-{n % 30}", "fleet") for n in range(60)]
    async with opened(dsn) as target:
        await target.write(batch_of(events))
    await keep_up(dsn)
    assert query(dsn, "SELECT topic, count(*) FROM readings_series GROUP BY 1 ORDER BY 1") == [
        ("fleet", 30),
        ("soil", 1),
    ]
    assert await notices(dsn) == []


async def test_upkeep_applies_mappings_and_a_changed_mapping_adds_no_second_copy(dsn):
    first = {"topic": "#", "device": "who", "time": "when", "keep": "c"}
    events = [message(n, {"who": f"w{n}", "when": 1_690_000_000, "c": n}) for n in range(2)]
    async with opened(dsn) as target:
        insert_raw(dsn, events)
        await keep_up(dsn, [TopicMapping.parse(first)])
        await replay(target, events)
        await keep_up(dsn, [TopicMapping.parse({"topic": "#", "device": "'other'"})])
    rows = "SELECT device, field, value, extract(epoch FROM event_time) FROM readings_fields ORDER BY 1"
    assert query(dsn, rows) == [("w0", "c", 0, 1_690_000_000), ("w1", "c", 1, 1_690_000_000)]
    assert row_count(dsn, "readings_series") == 2

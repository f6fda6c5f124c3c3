"""What the PostgreSQL sink keeps in memory, or does ahead of time, never changes the rows."""

import asyncio
import random

import pytest

from tests.sinks.postgres_rig import message, opened, write_each
from tests.sinks.rig import batch_of
from tests.support.postgres import query
from tidegate_sinks.postgres import parsed_events, senders, value_rows
from tidegate_sinks.postgres.overlap import overlap
from tidegate_sinks.postgres.values import series

pytestmark = [pytest.mark.slow, pytest.mark.peer("postgres")]


async def test_the_checksum_of_a_series_covers_each_column_that_the_catalog_reads(dsn):
    changes = ["id = 1", "field = 'x'", "unit = 'W'", "source = 's'", "source_id = NULL", "source_id = 's'"]
    flags = ("is_shared", "is_unit_open", "is_declared", "is_named", "may_be_mixed")
    changes += [f"{flag} = NOT {flag}" for flag in flags]
    async with opened(dsn) as target:
        await target.write(batch_of([message(0, {"c": 1})]))
    checksums = query(dsn, f"SELECT {series._CHECKSUM} FROM readings_series")
    for change in changes:
        checksums += query(dsn, f"UPDATE readings_series SET {change} RETURNING {series._CHECKSUM}")
    assert len(set(checksums)) == 1 + len(changes)


async def test_full_caches_give_the_same_rows(dsn, postgres, monkeypatch):
    payloads = [{"c": 1, "h": 2}, {"sensor": "s1", "c": 3}, {"c": float("nan")}, 7]
    events = [message(n, payloads[n % 4], topic=f"t/{n % 8}") for n in range(32)]
    other = postgres.new_database()
    for one in (dsn, other):
        async with opened(one) as target:
            for start in (0, 16):
                await target.write(batch_of(events[start : start + 16]))
        monkeypatch.setattr(parsed_events, "ROWS_BYTES_MAX", 200)
        monkeypatch.setattr(senders, "_SENDERS_MAX", 2)
    for table in ("readings", "readings_last", "readings_values", "readings_series"):
        rows = f"SELECT t::text FROM {table} AS t ORDER BY 1"
        assert query(dsn, rows) == query(other, rows) != []


async def test_routines_give_the_same_rows_as_encoding_each_value(dsn, postgres, monkeypatch):
    draw, odd = random.Random(1), [-127, 655.35, "error", None, True, "21.5 W"]

    def number():
        return draw.choice(odd) if draw.random() < 0.1 else draw.choice([20, 21.5, -120.0, 400.0])

    forms = [
        lambda: {"c": number(), "h": number()},
        lambda: {"h": number(), "state": draw.choice(["ON", "OFF"]), "note": "a: b", "c": number()},
        lambda: {"motor": {"rpm": number()}, "c": {"value": number(), "unit": draw.choice(["K", "K", "°C"])}},
        lambda: [{"n": "c", "v": 1, "u": "Cel"}, {"n": draw.choice("ch"), "v": 2, "u": "Cel"}],
        number,
    ]
    times_ms = [1_700_000_000_000 + 60_000 * n for n in range(400)]
    events = [message(n, draw.choice(forms)(), topic=f"t/{n % 2}", time_ms=ms) for n, ms in enumerate(times_ms)]
    other, counts, add_values = postgres.new_database(), [], value_rows.ValueEncoder._add_values

    def counted(self, sending, event, values, *more):
        counts[-1] += len(values := list(values))
        add_values(self, sending, event, values, *more)

    monkeypatch.setattr(value_rows.ValueEncoder, "_add_values", counted)
    for one in (dsn, other):
        counts.append(0)
        async with opened(one) as target:
            for start in range(0, 400, 20):
                await target.write(batch_of(events[start : start + 20]))
        monkeypatch.setattr(value_rows, "are_plain", lambda *_: False)
    assert counts[0] < 0.8 * counts[1]
    for table in ("readings_values", "readings_series", "(SELECT due, series FROM readings_changes)"):
        rows = f"SELECT t::text FROM {table} AS t ORDER BY 1"
        assert query(dsn, rows) == query(other, rows) != []


async def test_an_event_that_the_last_values_refuse_is_set_aside_without_its_values(dsn):
    async with opened(dsn) as target:
        await write_each(target, [message(0, {"c": 1})])
        query(dsn, "ALTER TABLE readings_last ADD CHECK (topic <> 'refused')")
        await target.write(batch_of([message(1, {"c": 2}, topic="refused"), message(2, {"c": 3})]))
    assert query(dsn, "SELECT value FROM readings_values ORDER BY 1") == [(1,), (3,)]
    assert query(dsn, "SELECT topic FROM readings_rejected") == [("refused",)]


async def test_overlap_leaves_the_remaining_steps_and_raises_the_error_of_a_step():
    steps = iter(range(100))
    await overlap(asyncio.sleep(0), steps)
    await asyncio.sleep(0)
    assert list(steps) == list(range(1, 100))
    with pytest.raises(ZeroDivisionError):
        await overlap(asyncio.sleep(0), (1 / 0 for _ in range(1)))

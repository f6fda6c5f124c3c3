"""Writes the values of events, with their series and problems, inside the caller's transaction.

Writing an event again changes nothing. The primary key keeps a value out that the table has, and only the hour of a
value that was inserted is listed as changed. An event that was read differently before keeps the values that it has.

Rows are locked in the order of their keys, so that several sinks don't deadlock.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from itertools import chain
from typing import Final, NamedTuple

from tidegate import Event
from tidegate_sinks.postgres.database import Connection
from tidegate_sinks.postgres.erasing.ledger import Ledger
from tidegate_sinks.postgres.overlap import overlap
from tidegate_sinks.postgres.parsed_events import ParsedEvents
from tidegate_sinks.postgres.rows import COPY_HEADER, COPY_TRAILER, as_arrays, unnest_of
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.postgres.value_rows import (
    SENT_COLUMNS,
    VALUE_COLUMNS,
    Memory,
    Senders,
    Series,
    ValueEncoder,
    received_ms,
)
from tidegate_sinks.postgres.values.changes import COUNT_RETRIED, HOUR_NUMBER, Hours, list_hours, open_hours
from tidegate_sinks.postgres.values.earlier_values import read_otherwise, remember_mappings
from tidegate_sinks.postgres.values.holds import store_holds
from tidegate_sinks.postgres.values.kinds import queue_counters, store_kinds
from tidegate_sinks.postgres.values.mixes import recall_ids, store_ids, store_mixes
from tidegate_sinks.postgres.values.pasts import answer, store_first_numbers
from tidegate_sinks.postgres.values.problems import Findings
from tidegate_sinks.postgres.values.series import SeriesCatalog
from tidegate_sinks.postgres.values.summaries import mark_parallel
from tidegate_values.payloads.clocks import Clocks
from tidegate_values.sensors import Doubt
from tidegate_values.sensors.advisor import Advisor

_CHUNK_VALUES: Final = 600
"""Rows are sent in chunks, so that the server inserts one chunk while the sink encodes the next."""
_STATEMENT_VALUES: Final = 150_000

_COPY: Final = f"COPY {{values}} ({', '.join(VALUE_COLUMNS)}) FROM STDIN (FORMAT binary)"
_COPY_WITH_SENDERS: Final = f"COPY {{values}} ({', '.join(SENT_COLUMNS)}) FROM STDIN (FORMAT binary)"
_INSERTED: Final = f"""
    WITH inserted AS (
        INSERT INTO {{values}} ({", ".join(SENT_COLUMNS)}) SELECT * FROM {unnest_of(SENT_COLUMNS)}
        ON CONFLICT (series, event_time, id) DO NOTHING RETURNING series, event_time, receive_time, value
    )"""
_COUNT_BY_HOUR: Final = f"SELECT series, {HOUR_NUMBER}, count(*) FROM inserted GROUP BY 1, 2"
_INSERT_NEW: Final = f"{_INSERTED} {_COUNT_BY_HOUR}"
_INSERT_RETRIED: Final = f"{_INSERTED}, counted AS ({COUNT_RETRIED}) {_COUNT_BY_HOUR}"
_KEY_COLUMNS: Final = {"event_time": "timestamptz", "id": "text"}
# A device can publish any JSON under a Sparkplug topic, so the cast is guarded. A row's time may have microseconds.
_INSERT_TIMES: Final = f"""
    INSERT INTO {{times}} (event_time, id, receive_time, time, metrics)
    SELECT e.event_time, e.id, e.receive_time, t.time, t.metrics FROM {unnest_of(_KEY_COLUMNS)}, LATERAL (
        SELECT event_time, id, receive_time, json->'metrics' AS metrics FROM {{events}}
        WHERE event_time BETWEEN given.event_time - interval '1 ms' AND given.event_time + interval '1 ms'
        AND id = given.id AND json ? 'birth_known' AND jsonb_typeof(json->'metrics') = 'array' LIMIT 1
    ) AS e, LATERAL (
        SELECT
            CASE WHEN metric->>'time_ms' ~ '^[0-9]+$' AND length(metric->>'time_ms') < 16
                THEN to_timestamp((metric->>'time_ms')::bigint / 1000.0) ELSE e.event_time
            END AS time,
            CASE WHEN count(*) < jsonb_array_length(e.metrics) THEN jsonb_agg(metric) END AS metrics
        FROM jsonb_array_elements(e.metrics) AS metric GROUP BY 1
    ) AS t
    ON CONFLICT DO NOTHING
"""


class _Admitted(NamedTuple):
    """The values of one statement, whose series the table now has."""

    encoder: ValueEncoder
    findings: Findings


class ValueWriter:
    """Writes values for one connection. What it remembers is only a hint, so a rollback or restore does no harm."""

    def __init__(self, settings: PostgresSettings, ledger: Ledger) -> None:
        """The caller keeps `ledger` up to date."""
        self._ledger = ledger
        self._settings = settings
        self._advisor = Advisor()
        self._catalog = SeriesCatalog(settings, self._advisor)
        self._clocks = Clocks()
        self._senders = Senders()

    async def write(
        self,
        connection: Connection,
        events: Iterable[Event],
        parsed: ParsedEvents | None = None,
        before: Callable[[], Awaitable[None]] | None = None,
        *,
        expects_duplicates: bool,
        is_retry: bool = False,
    ) -> bool:
        """Store the events' values, and return whether the table had some of them.

        Args:
            connection: A connection in a transaction.
            events: The events.
            parsed: Those of them that were parsed already.
            before: Runs the caller's pending statements, if it has any. Values are encoded meanwhile.
            expects_duplicates: Without it the faster COPY is used, and a duplicate raises `UniqueViolation`.
            is_retry: The events were set aside, so no hour has counted them.
        """
        await connection.notice_layout()
        remaining, had_duplicates, parsed = iter(events), False, parsed or ParsedEvents()
        for first in remaining:  # each statement takes as many of the remaining events as fit
            encoder = self._encoder(streams=not expects_duplicates)
            steps = encoder.add(chain([first], remaining), parsed, _CHUNK_VALUES, _STATEMENT_VALUES)
            if before:
                await overlap(before(), steps)
            async with connection.transaction() as savepoint:
                if expects_duplicates:
                    list(steps)
                else:
                    await self._copy_while_encoding(connection, encoder.ready, steps)
                admitted = await self._admit(connection, encoder)
                again = await self._to_encode_again(connection, admitted, expects_duplicates=expects_duplicates)
                savepoint.force_rollback = again is not None
            if again is not None:
                had_duplicates |= len(again) < len(encoder.events)
                await self._store_times(connection, encoder)
                admitted = await self._admit(connection, self._encoded(again))
                admitted.encoder.advice[:0] = encoder.advice
            await store_first_numbers(connection, self._catalog, admitted.encoder.series)
            series = self._merged(admitted)
            await store_kinds(connection, series, is_remap=False)
            await store_holds(connection, series, is_remap=False)
            await mark_parallel(connection, series)
            await queue_counters(connection, series, hours := admitted.encoder.hours())
            if expects_duplicates:
                had_duplicates |= await self._insert_new(connection, series, hours, is_retry=is_retry)
            else:
                await self._copy_rest(connection, series, hours)
            await self._store_remarks(connection, admitted, may_repeat=expects_duplicates)
        return had_duplicates

    async def resolve(self, connection: Connection, events: Iterable[Event]) -> list[Series]:
        """Store all that `write` stores, except the values and their summaries. Return the series with their rows."""
        await connection.notice_layout()
        admitted = await self._admit(connection, self._encoded(events))
        await self._store_remarks(connection, admitted, may_repeat=False)
        await store_first_numbers(connection, self._catalog, admitted.encoder.series)
        series = self._merged(admitted)
        await store_kinds(connection, series, is_remap=True)
        await store_holds(connection, series, is_remap=True)
        return series

    async def introduce(self, connection: Connection, events: Iterable[Event]) -> None:
        """Add the series of events that will be written later."""
        admitted = await self._admit(connection, self._encoded(events))
        await admitted.findings.store(connection, self._settings, may_repeat=True)

    def _encoder(self, *, streams: bool) -> ValueEncoder:
        catalog = self._catalog
        memory = Memory(
            catalog.known, catalog.without_numbers, self._senders, self._clocks, self._advisor, self._ledger.erasures
        )
        return ValueEncoder(memory, streams=streams)

    def _encoded(self, events: Iterable[Event]) -> ValueEncoder:
        encoder = self._encoder(streams=False)
        list(encoder.add(events, ParsedEvents(), _STATEMENT_VALUES))
        return encoder

    async def _admit(self, connection: Connection, encoder: ValueEncoder) -> _Admitted:
        if encoder.questions:
            await answer(connection, self._catalog, list(encoder.questions.values()))
        encoder.add_answered()
        if encoder.ready:
            await self._copy_while_encoding(connection, encoder.ready, iter(()))
        await recall_ids(connection, encoder.new_topics(), self._advisor)
        findings = Findings()
        await self._catalog.admit(connection, encoder.series, findings)
        return _Admitted(encoder, findings)

    async def _to_encode_again(
        self, connection: Connection, admitted: _Admitted, *, expects_duplicates: bool
    ) -> list[Event] | None:
        """If a remembered id was wrong, or some events must be left out, return the events that are to be written."""
        encoder, ready = admitted.encoder, admitted.encoder.ready
        if not expects_duplicates:
            if stale := {
                one.id for one in encoder.series if one.rows is ready and not (one.known and one.known.id == one.id)
            }:
                self._catalog.forget(stale)
            return encoder.events if stale else None
        rows = [row for one in _with_ids(admitted) for row in one.rows]
        hosts = {(one.sent.origin, one.origin[2]) for one in encoder.series}
        stored = await read_otherwise(connection, encoder.events, rows, hosts) if encoder.series else None
        return [event for index, event in enumerate(encoder.events) if index not in stored] if stored else None

    def _merged(self, admitted: _Admitted) -> list[Series]:
        """One series for each id, with the rows that are not written yet, in `SENT_COLUMNS`."""
        merged: dict[int, Series] = {}
        for one in _with_ids(admitted):
            if one.rows:
                one.rows = one.rows_with_sender()
            if (first := merged.setdefault(one.id, one)) is not one:
                if one.rows:  # `ready` is empty now, and must stay so
                    first.rows = first.rows or []
                    first.rows += one.rows
                first.points += one.points
                first.earliest_ms = min(first.earliest_ms, one.earliest_ms)
                first.sends_only_changes |= one.sends_only_changes
                later = {key: max(ms, first.meanings.get(key, ms)) for key, ms in one.meanings.items()}
                first.meanings = {**first.meanings, **later}
        return list(merged.values())

    async def _copy_rest(self, connection: Connection, series: Sequence[Series], hours: Hours) -> None:
        if rows := [row for one in series for row in one.rows]:
            async with connection.cursor().copy(connection.schema.statement(_COPY_WITH_SENDERS)) as copy:
                await copy.write(b"".join([COPY_HEADER, *rows, COPY_TRAILER]))
        await open_hours(connection, hours)
        await list_hours(connection, hours)

    async def _copy_while_encoding(self, connection: Connection, ready: list[bytes], steps: Iterator[None]) -> None:
        async with connection.cursor().copy(connection.schema.statement(_COPY)) as copy:
            await copy.write(COPY_HEADER)
            for _ in chain([None], steps, [None]):
                await copy.write(b"".join(ready))
                ready.clear()
                await asyncio.sleep(0)
            await copy.write(COPY_TRAILER)

    async def _insert_new(
        self, connection: Connection, series: Sequence[Series], hours: Hours, *, is_retry: bool
    ) -> bool:
        """Insert the rows that the table lacks. Return whether it had any."""
        if not (rows := [row for one in series for row in one.rows]):
            return False
        await open_hours(connection, hours)
        inserted = await connection.fetch(_INSERT_RETRIED if is_retry else _INSERT_NEW, *as_arrays(rows, SENT_COLUMNS))
        await list_hours(connection, [row[:2] for row in inserted])
        return sum(row[2] for row in inserted) < len(rows)

    async def _store_times(self, connection: Connection, encoder: ValueEncoder) -> None:
        if keys := encoder.sparkplug_keys:
            await connection.run(_INSERT_TIMES, *as_arrays(keys, _KEY_COLUMNS))

    async def _store_remarks(self, connection: Connection, admitted: _Admitted, *, may_repeat: bool) -> None:
        """Store what the events have shown beside their values."""
        encoder, findings = admitted.encoder, admitted.findings
        await self._store_times(connection, encoder)
        for event, problems, is_mapped in encoder.remarkable:
            findings.add_payload(event, problems, is_mapped=is_mapped)
        for event, one in (advice := encoder.all_advice()):
            if isinstance(one, Doubt):
                findings.add(event, one.kind, one.detail, [received_ms(event)], needs_attention=one.needs_attention)
        await store_mixes(connection, encoder.series, advice)
        await store_ids(connection, encoder.series, self._advisor)
        await remember_mappings(connection, [one[0] for one in encoder.remarkable if one[2]])
        await findings.store(connection, self._settings, may_repeat=may_repeat)


def _with_ids(admitted: _Admitted) -> Iterator[Series]:
    """Yield the series that the table has, each with its right id."""
    for one in admitted.encoder.series:
        if one.known:
            if one.known.id != one.id:
                one.move_to(one.known.id)
            yield one

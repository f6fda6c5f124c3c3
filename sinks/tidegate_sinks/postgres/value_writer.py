"""Writes the values of events, their series and their hourly summaries, inside the caller's transaction.

Writing an event again changes nothing. The primary key keeps a value out that the table has, and only a value that was
inserted is added to its hour.

Series and hours are locked in the order of their keys, so that several sinks don't deadlock.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

import structlog

from tidegate import Event
from tidegate_sinks.postgres.database import Connection, fetch
from tidegate_sinks.postgres.rows import COPY_HEADER, COPY_TRAILER, as_arrays, encoded, storable_text, unnest_of
from tidegate_sinks.postgres.schema import Schema
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.postgres.summaries import add_points
from tidegate_sinks.postgres.value_rows import VALUE_COLUMNS, Series, ValueEncoder

NAMES_BYTES_MAX: Final = 2_600
"""The most bytes in the edge, device and field of a series. An index entry holds no more."""

_CHUNK_VALUES: Final = 1_500
"""Rows are sent in chunks, so that the server inserts one chunk while the sink encodes the next."""
_STATEMENT_VALUES: Final = 150_000
_REMEMBERED_MAX: Final = 500_000

_COPY: Final = f"COPY {{values}} ({', '.join(VALUE_COLUMNS)}) FROM STDIN (FORMAT binary)"
_INSERT_NEW: Final = f"""
    INSERT INTO {{values}} ({", ".join(VALUE_COLUMNS)}) SELECT * FROM {unnest_of(VALUE_COLUMNS)}
    ON CONFLICT (series, event_time, id) DO NOTHING RETURNING series, id
"""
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
_FIND_SERIES: Final = "SELECT id, unit FROM {series} WHERE id = ANY($1::bigint[])"
_COUNT_SERIES: Final = """
    SELECT edge, NULL, count(*) FROM {series} WHERE edge = ANY($1::text[]) GROUP BY 1
    UNION ALL
    SELECT edge, device, count(*) FROM {series}
    WHERE (edge, device) IN (SELECT * FROM unnest($1::text[], $2::text[])) GROUP BY 1, 2
"""
_STORE_SERIES: Final = """
    INSERT INTO {series} AS old (id, edge, stream, device, topic, field, unit)
    SELECT * FROM unnest($1::bigint[], $2::text[], $3::text[], $4::text[], $5::text[], $6::text[], $7::text[])
    ORDER BY 1 ON CONFLICT DO NOTHING
"""
_STORE_UNITS: Final = """
    UPDATE {series} AS s SET unit = given.unit FROM unnest($1::bigint[], $2::text[]) AS given (id, unit)
    WHERE s.id = given.id AND s.id IN (SELECT id FROM {series} WHERE id = ANY($1) FOR UPDATE SKIP LOCKED)
"""

_log = structlog.get_logger()


class ValueWriter:
    """Writes values for one connection. What it remembers is only a hint, so a rollback or restore does no harm."""

    def __init__(self, schema: Schema, settings: PostgresSettings) -> None:
        self._schema = schema
        self._statement = schema.statement
        self._settings = settings
        self._admitted: set[int] = set()
        self._logged: set[tuple[str, str | None]] = set()

    async def write(
        self, connection: Connection, events: Iterable[Event], *, expects_duplicates: bool, is_retry: bool = False
    ) -> bool:
        """Store the events' values, and return whether the table had some of them.

        Args:
            connection: A connection in a transaction.
            events: The events.
            expects_duplicates: Without it the faster COPY is used, and a duplicate raises `UniqueViolation`.
            is_retry: The events were set aside, so no hour has counted them.
        """
        remaining, has_more, had_duplicates = iter(events), True, False
        while has_more:
            if len(self._admitted) > _REMEMBERED_MAX:
                self._admitted.clear()
            encoder = ValueEncoder(() if expects_duplicates else self._admitted)
            if expects_duplicates:
                has_more = encoder.add(remaining, _STATEMENT_VALUES)
            else:
                has_more = await self._copy_while_encoding(connection, encoder, remaining)
            series = await self._admit(connection, encoder.series)
            rows = [row for one in series for row in one.rows]
            if rows and expects_duplicates:
                had_duplicates |= await self._insert_new(connection, series, rows)
            elif rows:
                async with connection.cursor().copy(self._statement(_COPY)) as copy:
                    await copy.write(b"".join([COPY_HEADER, *rows, COPY_TRAILER]))
            if keys := encoder.sparkplug_keys:
                await connection.execute(self._statement(_INSERT_TIMES), as_arrays(keys, _KEY_COLUMNS))
            await add_points(connection, self._schema, series, is_retry=is_retry)
        return had_duplicates

    async def _copy_while_encoding(
        self, connection: Connection, encoder: ValueEncoder, events: Iterator[Event]
    ) -> bool:
        has_more = True
        async with connection.cursor().copy(self._statement(_COPY)) as copy:
            await copy.write(COPY_HEADER)
            while has_more and encoder.count < _STATEMENT_VALUES:
                has_more = encoder.add(events, _CHUNK_VALUES)
                await copy.write(b"".join(encoder.ready))
                encoder.ready.clear()
                await asyncio.sleep(0)
            await copy.write(COPY_TRAILER)
        return has_more

    async def _insert_new(self, connection: Connection, series: Sequence[Series], rows: Sequence[bytes]) -> bool:
        """Insert the rows that the table lacks, and keep only their points. Return whether it had any."""
        inserted = await fetch(connection, self._statement(_INSERT_NEW), *as_arrays(rows, VALUE_COLUMNS))
        if len(inserted) == len(rows):
            return False
        new = set(inserted)
        for one in series:
            one.points = list({point[0]: point for point in one.points if (one.id, point[0]) in new}.values())
        return True

    async def _admit(self, connection: Connection, series: Sequence[Series]) -> list[Series]:
        """Add the series that the table lacks, within the limits. Return those that it has now."""
        if not series:
            return []
        units = {row[0]: row[1] for row in await fetch(connection, self._statement(_FIND_SERIES), _ids(series))}
        if missing := [one for one in series if one.id not in units]:
            added = await self._within_limits(connection, missing)
            rows = [(one.id, *map(storable_text, one.names), _unit(one)) for one in added]
            if rows:
                await connection.execute(self._statement(_STORE_SERIES), list(map(list, zip(*rows, strict=True))))
            units |= {row[0]: row[-1] for row in rows}
        admitted = [one for one in series if one.id in units]
        if changed := [one for one in admitted if one.unit is not None and _unit(one) != units[one.id]]:
            await connection.execute(self._statement(_STORE_UNITS), [_ids(changed), list(map(_unit, changed))])
        self._admitted.update(units)
        return admitted

    async def _within_limits(self, connection: Connection, missing: Sequence[Series]) -> list[Series]:
        owners = [(storable_text(one.names[0]), storable_text(one.names[2])) for one in missing]
        edges, devices = map(list, zip(*set(owners), strict=True))
        found = await fetch(connection, self._statement(_COUNT_SERIES), edges, devices)
        counts = Counter({(edge, device): count for edge, device, count in found})
        added = []
        for one, (edge, device) in zip(missing, owners, strict=True):
            if one.id in self._admitted:  # its rows are already copied
                added.append(one)
            elif len(encoded(edge + device + one.names[4])) > NAMES_BYTES_MAX:
                self._log_limit(edge, device, f"{NAMES_BYTES_MAX} bytes of names")
            elif counts[edge, device] >= self._settings.device_series_max:
                self._log_limit(edge, device, "device_series_max")
            elif counts[edge, None] >= self._settings.edge_series_max:
                self._log_limit(edge, None, "edge_series_max")
            else:
                counts.update([(edge, device), (edge, None)])
                added.append(one)
        return added

    def _log_limit(self, edge: str, device: str | None, limit: str) -> None:
        owner = (edge[:200], device and device[:200])
        if owner not in self._logged and len(self._logged) < 1_000:
            self._logged.add(owner)
            hint = "further fields are stored only in the raw events"
            _log.warning("sink_series_limit_reached", edge=owner[0], device=owner[1], limit=limit, hint=hint)


def _ids(series: Iterable[Series]) -> list[int]:
    return [one.id for one in series]


def _unit(series: Series) -> str | None:
    return series.unit and storable_text(series.unit)

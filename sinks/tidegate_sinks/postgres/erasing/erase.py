"""Deletes the rows that a `Scope` selects, in short transactions. Sinks wait while one of them changes rows.

The erasure is stored first, so that no sink writes the rows again. The events go next. An hour's values and its
summaries change in one transaction. So an interrupted erase leaves no wrong summary.
"""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Any, Final

import structlog

from tidegate_sinks.postgres.database import Connection, connected, transaction
from tidegate_sinks.postgres.erasing.describing import describe, extended, scope_of
from tidegate_sinks.postgres.erasing.erasure import Erasure, Erasures
from tidegate_sinks.postgres.erasing.ledger import note_applied, read_pending, store_erasure
from tidegate_sinks.postgres.erasing.scope import (
    END,
    IN_PERIOD,
    IS_EVENT,
    IS_PROBLEM,
    PARTIAL_HOURS,
    Scope,
    in_whole_hour,
)
from tidegate_sinks.postgres.erasing.site_names import forget_last_events, forget_site
from tidegate_sinks.postgres.erasing.survey import (
    Survey,
    check_alone,
    check_erasable,
    check_not_lost,
    check_upgraded,
    series_by_field,
    survey,
)
from tidegate_sinks.postgres.remapping.remap_scans import chunks
from tidegate_sinks.postgres.retention.rows import unless_referred
from tidegate_sinks.postgres.room import room_for
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.postgres.tables.counters import Extent
from tidegate_sinks.postgres.tables.marker import CHOOSE_ANOTHER
from tidegate_sinks.postgres.tables.phrases import columns_of
from tidegate_sinks.postgres.tables.shapes import PUT_BACK, samples_of, taken
from tidegate_sinks.postgres.turns import TAKE_ALL_TURNS
from tidegate_sinks.postgres.values.changes import open_hours
from tidegate_sinks.postgres.values.holds import END_HOLDS
from tidegate_sinks.postgres.values.increases import count_queued
from tidegate_sinks.postgres.values.spans import copy_gaps
from tidegate_sinks.postgres.values.storing import fetch_by_key
from tidegate_sinks.postgres.values.summaries import delete_empty_series, rebuild_hours

PAGE_EVENTS: Final = 10_000
"""A page counts the events of all devices, because no index finds those of one."""
PAGE_ROWS: Final = 500
"""A transaction takes this many rows of each series from each table, and the rest of their last hour."""
_PAGE_FIELDS: Final = 20


def _as_text(time: str) -> str:
    """Python can't represent every time that PostgreSQL can."""
    return f"to_json({time}) #>> '{{{{}}}}'"


# --- events: $5 and $6 are the primary key at which the previous page has ended

_IS_LATER: Final = "event_time >= $5::timestamptz AND (event_time, id) > ($5, $6::text)"
_NEXT_EVENTS: Final = f"""
    SELECT {_as_text("event_time")}, id, bool_or({IS_EVENT}) OVER () FROM (
        SELECT event_time, id, edge, device FROM {{events}} WHERE {_IS_LATER} AND event_time < {END}
        ORDER BY event_time, id LIMIT $7::integer
    ) AS page ORDER BY event_time DESC, id DESC LIMIT 1
"""
_IS_GONE: Final = "event_time BETWEEN $5 AND $7 AND (event_time, id) IN (TABLE gone)"
_DELETE_EVENTS: Final = f"""
    WITH gone AS (
        DELETE FROM {{events}} WHERE {IS_EVENT} AND {_IS_LATER}
        AND event_time <= $7::timestamptz AND (event_time, id) <= ($7, $8::text) RETURNING event_time, id
    ), times AS (DELETE FROM {{times}} WHERE {_IS_GONE}), pending AS (DELETE FROM {{pending}} WHERE {_IS_GONE})
    SELECT count(*) FROM gone
"""
_DELETE_REJECTED: Final = f"DELETE FROM {{rejected}} WHERE {IS_EVENT}"
_DELETE_PROBLEMS: Final = f"DELETE FROM {{findings}} WHERE {IS_PROBLEM}"

# The same as `is_historical`.
_IS_HISTORICAL: Final = """topic LIKE 'spBv1.0/%' AND json @? '$.metrics[*].historical'
    AND NOT json @? '$.metrics[*] ? (!exists(@.historical))'"""
_HAS_LAST: Final = f"SELECT FROM {{last}} WHERE {IS_EVENT} LIMIT 1"
_IS_EARLIER: Final = "event_time <= $5::timestamptz AND (event_time, id) < ($5, $6::text)"
_IS_SUCCESSOR: Final = f"""edge = $1 AND NOT ({IN_PERIOD}) AND ({_IS_HISTORICAL}) IS NOT TRUE
    AND (device, topic) IN (SELECT device, topic FROM {{last}} WHERE {IS_EVENT})"""
_PREVIOUS_EVENTS: Final = f"""
    SELECT {_as_text("event_time")}, id, bool_or({_IS_SUCCESSOR}) OVER () FROM (
        SELECT * FROM {{events}} WHERE {_IS_EARLIER} ORDER BY event_time DESC, id DESC LIMIT $7::integer
    ) AS page ORDER BY event_time, id LIMIT 1
"""
_CONTENT: Final = "stream, sequence, id, event_time, receive_time, payload, json"
_REPLACE_LAST: Final = f"""
    UPDATE {{last}} AS old SET ({_CONTENT}) = ({columns_of("new", _CONTENT)}) FROM (
        SELECT DISTINCT ON (device, topic) * FROM {{events}} WHERE {_IS_SUCCESSOR} AND {_IS_EARLIER}
        AND event_time >= $7::timestamptz AND (event_time, id) >= ($7, $8::text)
        ORDER BY device, topic, event_time DESC, receive_time DESC, sequence DESC
    ) AS new WHERE (old.edge, old.device, old.topic) = (new.edge, new.device, new.topic)
"""
_DELETE_LAST: Final = f"DELETE FROM {{last}} WHERE {IS_EVENT}"

# --- values: $1 has the series, and $2 and $3 are the period

_TIME_COLUMNS: Final = {
    "packed": "hour",
    "hours": "hour",
    "spans": "hour",
    "increases": "counted_in",
    "changes": "due",
}
"""In the order of deleting. Removing an hour from the changes stores its summary, if it still has values.

A trigger deletes the increases with their spans. But an hour is counted before it is closed, and then has no span.
"""


def _in_whole_hours(table: str) -> str:
    return in_whole_hour(_TIME_COLUMNS[table], "$2::timestamptz", "$3::timestamptz")


def _page_end(table: str) -> str:
    return f"""(
            SELECT {_TIME_COLUMNS[table]} FROM {{{table}}} WHERE series = wanted AND {_in_whole_hours(table)}
            ORDER BY 1 OFFSET $4::integer LIMIT 1
        )"""


_IN_WHOLE_HOURS: Final = in_whole_hour("event_time", "$2::timestamptz", "$3::timestamptz")
_END_OF_ROWS: Final = f"WHERE {_IN_WHOLE_HOURS} ORDER BY event_time OFFSET $4::integer LIMIT 1"
_PAGE_END: Final = f"""
    SELECT {_as_text("date_trunc('hour', min(time), 'UTC') + interval '1 hour'")} FROM unnest($1::bigint[]) AS wanted,
        least((SELECT min(event_time) FROM {samples_of("wanted", _END_OF_ROWS)} AS v),
            {_page_end("hours")}, {_page_end("spans")}, {_page_end("packed")}) AS time
"""
_SIZES: Final = {"packed": "cardinality(offsets)"}
_DELETE_WHOLE_HOURS: Final = {
    table: f"""
    WITH gone AS (
        DELETE FROM {{{table}}} WHERE series = ANY($1::bigint[]) AND {_in_whole_hours(table)}
        RETURNING {_SIZES.get(table, "0")} AS size
    ) SELECT coalesce(sum(size), 0) FROM gone"""
    for table in _TIME_COLUMNS
}
# The next step of a counter began at an erased reading.
_QUEUE_COUNTERS: Final = f"""
    INSERT INTO {{uncounted}} SELECT series, max(hour), {Extent.HOUR} FROM {{increases}}
    WHERE series = ANY($1::bigint[]) AND {_in_whole_hours("hours")} GROUP BY 1
"""
_DELETE_VALUES: Final = f"""
    WITH {taken("SELECT unnest($1::bigint[]) AS series", "PERIOD", "series = ANY($1)")}, {PUT_BACK}
    SELECT count(*) FROM taken WHERE is_wanted
"""
_DELETE_IN_WHOLE_HOURS: Final = _DELETE_VALUES.replace("PERIOD", _IN_WHOLE_HOURS)
_DELETE_IN_HOUR: Final = _DELETE_VALUES.replace(
    "PERIOD",
    """event_time >= $2 AND event_time < $3
    AND event_time >= to_timestamp($4::bigint * 3600) AND event_time < to_timestamp($4 * 3600 + 3600)""",
)
# The span of an hour without a number still ends the values of the sensor's other series.
_WITHOUT_SPANS: Final = """
    SELECT id FROM {series} AS s
    WHERE id = ANY($1::bigint[]) AND (SELECT true FROM {spans} WHERE series = s.id LIMIT 1) IS NULL"""

Progress = Callable[[str, int, int | None], None]
"""Receives the current activity, the number of rows done, and their total if it is known."""

_log = structlog.get_logger()


@dataclass(slots=True)
class Erased:
    """The numbers of rows that were deleted."""

    events: int = 0
    rejected: int = 0
    values: int = 0


async def preview(settings: PostgresSettings, scope: Scope) -> Survey:
    """Count what `erase` would delete. Raises `TidegateError` if the database fails, or if `erase` would."""
    async with connected(settings) as connection:
        return await survey(connection, scope)


async def erase(settings: PostgresSettings, scope: Scope, expected: Survey, show: Progress) -> Erased:
    """Delete the selected rows, and correct the summaries. Raises `TidegateError` if the database fails."""
    totals = {"Erasing events": expected.events, "Erasing values": expected.values}
    async with connected(settings) as connection:
        eraser = _Eraser(connection, scope, check_alone, lambda what, done: show(what, done, totals.get(what)))
        async with transaction(connection, is_long=True):
            await connection.notice_layout()
            erasure = await describe(connection, scope)
        async with eraser.turn():
            await store_erasure(connection, erasure)
        erased = await eraser.run()
        async with eraser.turn():
            await store_erasure(connection, erasure := await extended(connection, scope, erasure))
            await eraser.forget_name(erasure)
        return erased


async def erase_again(settings: PostgresSettings, erasure: Erasure) -> None:
    """Delete the rows of a pending erasure from restored tables. Raises `TidegateError` if that fails."""

    async def check_pending(connection: Connection) -> None:
        if erasure.key not in await read_pending(connection):
            raise _AppliedError

    async with connected(settings) as connection:
        async with transaction(connection, is_long=True):
            await check_upgraded(connection)
            if scope := await scope_of(connection, erasure):
                await check_erasable(connection, scope)
        if scope:
            eraser = _Eraser(connection, scope, check_pending, lambda *_: None)
            with suppress(_AppliedError):
                erased = await eraser.run()
                async with eraser.turn():
                    await eraser.forget_name(erasure)
                _log.info("sink_erased_again", events=erased.events, rejected=erased.rejected, values=erased.values)
        async with transaction(connection):
            await note_applied(connection, erasure)


class _AppliedError(Exception):
    """Another sink has applied the erasure, and may be writing later readings by now."""


class _Eraser:
    def __init__(
        self,
        connection: Connection,
        scope: Scope,
        check: Callable[[Connection], Awaitable[None]],
        show: Callable[[str, int], None],
    ) -> None:
        """`check` begins each transaction that changes rows, and may raise."""
        self._connection = connection
        self._scope = scope
        self._check = check
        self._show = show
        self._erased = Erased()

    async def run(self) -> Erased:
        parameters = self._scope.parameters
        await self._delete_events()
        async with self.turn():
            self._erased.rejected = await self._connection.run(_DELETE_REJECTED, *parameters)
            await copy_gaps(self._connection)  # each rejected event was a gap
        await self._replace_last()
        async with transaction(self._connection):
            fields = await series_by_field(self._connection, self._scope)
        for page in chunks(fields, _PAGE_FIELDS):
            ids = [one for field in page for one in field]
            await self._delete_partial_hours(ids)
            await self._delete_whole_hours(ids)
        await count_queued(self._connection)
        async with self.turn():
            await self._connection.run(_DELETE_PROBLEMS, *parameters)
        return self._erased

    async def forget_name(self, erasure: Erasure) -> None:
        """If the whole site is selected, delete the other rows with its name. The caller has a turn."""
        if self._scope.is_whole_site:
            connection, site = self._connection, self._scope.parameters[0]
            await forget_site(connection, site)
            await forget_last_events(connection, Erasures([erasure]), [site])
            await copy_gaps(connection)

    @asynccontextmanager
    async def turn(self) -> AsyncIterator[None]:
        """A transaction that no sink overlaps. It has no timeout, because one hour can have any number of values."""
        async with room_for(self._connection, None), transaction(self._connection, is_long=True):
            await self._connection.run(TAKE_ALL_TURNS)
            await self._connection.notice_layout()
            await self._check(self._connection)
            await check_not_lost(self._connection)
            yield

    async def _read(self, template: str, *more: object) -> list[tuple[Any, ...]]:
        async with transaction(self._connection):
            return await self._connection.fetch(template, *self._scope.parameters, *more)

    async def _delete_events(self) -> None:
        position = [self._scope.parameters[2], ""]
        while page := await self._read(_NEXT_EVENTS, *position, PAGE_EVENTS):
            ((*end, has_selected),) = page
            if has_selected:
                async with self.turn():
                    ((count,),) = await self._connection.fetch(_DELETE_EVENTS, *self._scope.parameters, *position, *end)
                    await self._connection.run(CHOOSE_ANOTHER)
                self._erased.events += count
            position = end
            self._show("Erasing events", self._erased.events)

    async def _replace_last(self) -> None:
        """Read the events from the newest one back, until each selected last event has a successor."""
        position, done = ["infinity", ""], 0
        while (self._scope.start or self._scope.end) and await self._read(_HAS_LAST):
            if not (page := await self._read(_PREVIOUS_EVENTS, *position, PAGE_EVENTS)):
                break
            ((*end, has_successor),) = page
            if has_successor:
                async with self.turn():
                    await self._connection.run(_REPLACE_LAST, *self._scope.parameters, *position, *end)
            position = end
            self._show("Finding the newest remaining events", done := done + PAGE_EVENTS)
        async with self.turn():
            await self._connection.run(_DELETE_LAST, *self._scope.parameters)

    async def _delete_partial_hours(self, ids: list[int]) -> None:
        async with self.turn():
            await self._connection.run(END_HOLDS, ids, self._scope.parameters[2])
            rows = await self._connection.fetch(PARTIAL_HOURS, *self._scope.parameters, ids)
            await open_hours(self._connection, [row[:2] for row in rows])
            for hour in {row[1] for row in rows}:
                await self._delete_values(_DELETE_IN_HOUR, ids, *self._scope.parameters[2:], hour)
            await rebuild_hours(self._connection, [row[:2] for row in rows if not row[2]])
            await self._delete_empty_series(ids)

    async def _delete_whole_hours(self, ids: list[int]) -> None:
        start, end = self._scope.parameters[2:]
        while start:
            async with self.turn():
                ((page_end,),) = await self._connection.fetch(_PAGE_END, ids, start, end, PAGE_ROWS)
                await self._connection.run(_QUEUE_COUNTERS, ids, start, page_end or end)
                for template in (_DELETE_IN_WHOLE_HOURS, *_DELETE_WHOLE_HOURS.values()):
                    await self._delete_values(template, ids, start, page_end or end)
                await self._delete_empty_series(ids)
            start = page_end
            self._show("Erasing values", self._erased.values)

    async def _delete_values(self, template: str, *parameters: object) -> None:
        self._erased.values += (await fetch_by_key(self._connection, template, *parameters))[0][0]

    async def _delete_empty_series(self, ids: list[int]) -> None:
        """A series that a row of the user's refers to stays."""
        is_free = await unless_referred(self._connection, "series")
        unused = await self._connection.fetch(_WITHOUT_SPANS + is_free, ids)
        await delete_empty_series(self._connection, [row[0] for row in unused])

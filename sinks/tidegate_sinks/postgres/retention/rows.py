"""Deletes expired rows, a few thousand in each transaction."""

import math
from collections import deque
from collections.abc import Sequence
from typing import Final, NamedTuple

from tidegate_sinks.postgres.database import Connection, by_index, transaction
from tidegate_sinks.postgres.retention.expiry_plan import SummaryPlan
from tidegate_sinks.postgres.room import ROW_BYTES, step_rows
from tidegate_sinks.postgres.tables.locks import SERIES_LOCK
from tidegate_sinks.postgres.tables.marker import CHOOSE_ANOTHER, is_table_lost
from tidegate_sinks.postgres.tables.packs import unpack
from tidegate_sinks.postgres.turns import series_pages, turn
from tidegate_sinks.postgres.values.spans import IS_SUMMARIZED, is_closed
from tidegate_sinks.postgres.values.summaries import delete_empty_series

IS_BEHIND: Final = "SELECT 1 FROM {state} WHERE scan_time IS NOT NULL OR EXISTS (SELECT FROM {pending})"
_IS_REPAIRING: Final = "SELECT 1 FROM {repairs} WHERE alive_until > now()"

# A row is deleted when both its own time and its receive time have passed, so a wrong clock deletes nothing early.
# The second range of times is the far future, which would never pass.
# From the time $2 on, rows wait for their partition. A statement deletes about $4 rows, of the series in $3 if it
# goes by series. A large payload has pages of its own, so it counts as several rows.
CUTOFF: Final = "to_timestamp($1::float8)"
FAR_FUTURE: Final = "TIME > now() + interval '1 day'"
_RANGES: Final = (f"TIME < least({CUTOFF}, to_timestamp($2::float8))", FAR_FUTURE)
EVENT_IS_DUE: Final = f"RANGE AND coalesce(receive_time, event_time) < {CUTOFF}"
_DELETE_EVENTS: Final = f"""
    DELETE FROM {{events}} WHERE {EVENT_IS_DUE} AND event_time <= (SELECT max(event_time) FROM (
        SELECT event_time, sum(pg_column_size(payload)) OVER (
            ORDER BY event_time ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING
        ) AS earlier_bytes FROM {{events}} WHERE {EVENT_IS_DUE} ORDER BY 1 LIMIT least($4::bigint, 10000)
    ) AS oldest WHERE coalesce(earlier_bytes, 0) < $4::bigint * {ROW_BYTES // 8})
"""
_DELETE_TIMES: Final = _DELETE_EVENTS.replace("{events}", "{times}").replace("payload", "metrics")
_DELETE_BY_SERIES: Final = """
    DELETE FROM TABLE WHERE series = ANY($3::bigint[]) AND DUE AND TIME <= (
        SELECT coalesce(min(up_to), 'infinity') FROM unnest($3::bigint[]) AS wanted,
        LATERAL (
            SELECT TIME AS up_to FROM TABLE WHERE series = wanted AND DUE
            ORDER BY 1 OFFSET least($4::bigint / cardinality($3::bigint[]), 500) LIMIT 1
        ) AS oldest
    )
"""
_READ_SHAPES: Final = (
    "SELECT array_agg(DISTINCT shape) FROM {places} WHERE series = ANY($1::bigint[]) HAVING count(*) > 0"
)
_DELETE_VALUES: Final = (
    _DELETE_BY_SERIES.replace("TABLE", "{values}")
    .replace("series", "shape")
    .replace("DUE", EVENT_IS_DUE.replace("RANGE", f"RANGE AND {IS_SUMMARIZED}"))
)
HOUR_IS_DUE: Final = f"RANGE AND (hour < {CUTOFF} - interval '1 hour' OR hour > now()) AND last_received < {CUTOFF}"
_DELETE_HOURS: Final = _DELETE_BY_SERIES.replace("TABLE", "{hours}").replace("DUE", HOUR_IS_DUE)
_DELETE_SPANS: Final = _DELETE_BY_SERIES.replace("TABLE", "{spans}").replace(
    "DUE",
    f"RANGE AND hour < {CUTOFF} - interval '25 hours'"  # its last value is carried into the hours that are kept
    " AND NOT EXISTS (SELECT FROM {hours} AS h WHERE (h.series, h.hour) = ({spans}.series, {spans}.hour))",
)
# A pack goes as a whole, so its values may stay an hour longer. If it has a late value, the others go as rows.
_PACK_HAS_ENDED: Final = f"""RANGE AND hour <= {CUTOFF} - interval '1 hour' AND {is_closed("{packed}")}"""
_DELETE_PACKS: Final = _DELETE_BY_SERIES.replace("TABLE", "{packed}").replace(
    "DUE", f"{_PACK_HAS_ENDED} AND ({CUTOFF} <= ANY(receive_times)) IS NOT TRUE"
)
_UNPACK_MIXED: Final = unpack(
    f"""SELECT series, hour FROM {{packed}} WHERE series = ANY($3::bigint[]) AND {_PACK_HAS_ENDED}
    AND {CUTOFF} <= ANY(receive_times) AND ({CUTOFF} - interval '1 hour' > ANY(receive_times)) IS NOT FALSE LIMIT 100"""
)
_DELETE_LOSSES: Final = f"DELETE FROM {{losses}} WHERE to_time < {CUTOFF}"
_TRY_TO_LOCK_SERIES: Final = f"SELECT 1 WHERE pg_try_advisory_xact_lock({SERIES_LOCK})"
# The keys that make a DELETE fail. The inner query renames the referring columns, so that they hide none of the row's.
_READ_REFERRING_KEYS: Final = """
    SELECT quote_ident(conname), conrelid::regclass::text, format(
        'NOT EXISTS (SELECT FROM (SELECT %s FROM %s) AS referring WHERE %s)',
        string_agg(format('%I AS referring_%s', theirs.attname, n), ', '), conrelid::regclass,
        string_agg(format('referring_%s = %I', n, ours.attname), ' AND ')
    )
    FROM pg_constraint, unnest(conkey, confkey) WITH ORDINALITY AS pair (their_number, our_number, n),
        pg_attribute AS theirs, pg_attribute AS ours
    WHERE confrelid = $1::text::regclass AND conparentid = 0 AND confdeltype IN ('a', 'r')
    AND has_table_privilege(conrelid, 'SELECT')
    AND (theirs.attrelid, theirs.attnum, ours.attrelid, ours.attnum) = (conrelid, their_number, confrelid, our_number)
    GROUP BY conname, conrelid ORDER BY 2, 1
"""


class ReferringKey(NamedTuple):
    """A foreign key of a user's table, which keeps the rows that it refers to. Its names are quoted."""

    name: str
    table: str
    is_free: str
    """A template for the condition that the key does not refer to a row."""


async def referring_keys(connection: Connection, relation: str) -> list[ReferringKey]:
    """Return the foreign keys that keep rows of a relation, as far as the role may read their tables."""
    rows = await connection.fetch(_READ_REFERRING_KEYS, connection.schema.quoted(relation))
    return [ReferringKey(name, table, text.replace("{", "{{").replace("}", "}}")) for name, table, text in rows]


async def unless_referred(connection: Connection, relation: str) -> str:
    """Return the end of a WHERE clause that leaves out the rows which a foreign key keeps."""
    return "".join(f" AND {key.is_free}" for key in await referring_keys(connection, relation))


async def is_held(connection: Connection, relation: str) -> bool:
    """Whether some values are not stored yet, a reload or remap is running, or a delete would hide a lost table."""
    if await connection.fetch(f"{IS_BEHIND} UNION ALL {_IS_REPAIRING}"):
        return True
    return relation == "events" and await is_table_lost(connection)


async def delete_rows(connection: Connection, relation: str, cutoff_s: float, end_s: float) -> None:
    """Delete the `events` or `values` from before a cutoff, but not those from `end_s` until tomorrow."""
    if relation == "events":
        await _delete(connection, "events", _DELETE_EVENTS, cutoff_s, end_s)
        await _delete(connection, "times", _DELETE_TIMES, cutoff_s, end_s)
        return
    pages = [page async for page in series_pages(connection)]
    for first in (_DELETE_PACKS, _UNPACK_MIXED) if connection.schema.is_packed else ():
        await _delete(connection, "packed", first, cutoff_s, math.inf, pages=pages)
    # A row that waited for its partition would be packed again.
    kept_from_s = math.inf if connection.schema.is_packed else end_s
    async with transaction(connection):
        shapes = [row[0] for page in pages for row in await connection.fetch(_READ_SHAPES, page)]
    await _delete(connection, "values", _DELETE_VALUES, cutoff_s, kept_from_s, pages=shapes)


async def delete_summaries(connection: Connection, plan: SummaryPlan) -> None:
    """Delete the expired summaries, and the series and gaps of which nothing else is left."""
    pages = [page async for page in series_pages(connection)]
    await _delete(connection, "hours", _DELETE_HOURS, plan.cutoff_s, math.inf, pages=pages)
    await _delete(connection, "spans", _DELETE_SPANS, plan.cutoff_s, math.inf, pages=pages)
    for page in pages if plan.deletes_series else ():
        async with turn(connection, takes_bytes=None):  # if a sink is writing, the next round does it
            if await connection.fetch(_TRY_TO_LOCK_SERIES):
                await delete_empty_series(connection, page)
    if plan.gaps_cutoff_s is not None:
        async with turn(connection, takes_bytes=None):
            await connection.run(_DELETE_LOSSES, plan.gaps_cutoff_s)


async def _delete(
    connection: Connection,
    relation: str,
    template: str,
    cutoff_s: float,
    end_s: float,
    *,
    pages: Sequence[list[int]] = ([0],),
) -> None:
    """A row that a foreign key refers to is left out, because it would fail the statement for all others.

    The pages of series take turns. Rows of one time lie together, so each page of the table then goes into the
    write-ahead log about once, and not once for each of its series.
    """
    column = "hour" if relation in {"hours", "spans", "packed"} else "event_time"
    async with transaction(connection):
        is_free = await unless_referred(connection, relation)
    for times in _RANGES:
        text = template.replace("TIME", column).replace("RANGE", times.replace("TIME", column) + is_free)
        unfinished = deque(pages)
        while unfinished:
            page, rows = unfinished.popleft(), await step_rows(connection)
            async with turn(connection, takes_bytes=None), by_index(connection):
                if await is_held(connection, relation):
                    return
                if await connection.run(text, cutoff_s, end_s, page, rows):
                    unfinished.append(page)
                    if relation == "events":
                        await connection.run(CHOOSE_ANOTHER)

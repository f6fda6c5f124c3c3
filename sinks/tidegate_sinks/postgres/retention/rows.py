"""Deletes expired rows, a few thousand in each transaction."""

from __future__ import annotations

import math
from datetime import timedelta
from typing import Final

from tidegate_sinks.postgres.database import Connection, fetch
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.postgres.tables.locks import SERIES_LOCK
from tidegate_sinks.postgres.tables.marker import CHOOSE_ANOTHER, Marker
from tidegate_sinks.postgres.tables.schema import Schema
from tidegate_sinks.postgres.turns import series_pages, turn
from tidegate_sinks.postgres.values.spans import IS_SUMMARIZED
from tidegate_sinks.postgres.values.summaries import delete_empty_series

IS_BEHIND: Final = "SELECT 1 FROM {state} WHERE scan_time IS NOT NULL OR EXISTS (SELECT FROM {pending})"
_IS_REPAIRING: Final = "SELECT 1 FROM {repairs} WHERE alive_until > now()"

# A row is deleted when both its own time and its receive time have passed, so a wrong clock deletes nothing early.
# The second range of times is the far future, which would never pass.
# From the time $2 on, rows wait for their partition.
_CUTOFF: Final = "now() - $1::interval"
_RANGES: Final = (
    f"TIME < least({_CUTOFF}, to_timestamp($2::float8))",
    "TIME > now() + interval '1 day'",
)
_EVENT_IS_DUE: Final = f"RANGE AND coalesce(receive_time, event_time) < {_CUTOFF}"
_DELETE_EVENTS: Final = f"""
    DELETE FROM {{events}} WHERE {_EVENT_IS_DUE} AND event_time <= (SELECT max(event_time) FROM (
        SELECT event_time FROM {{events}} WHERE {_EVENT_IS_DUE} ORDER BY 1 LIMIT 10000
    ) AS oldest)
"""
_DELETE_TIMES: Final = _DELETE_EVENTS.replace("{events}", "{times}")
_DELETE_BY_SERIES: Final = """
    DELETE FROM TABLE WHERE series = ANY($3::bigint[]) AND DUE AND TIME <= (
        SELECT coalesce(min(up_to), 'infinity') FROM unnest($3::bigint[]) AS wanted,
        LATERAL (SELECT TIME AS up_to FROM TABLE WHERE series = wanted AND DUE ORDER BY 1 OFFSET 500 LIMIT 1) AS oldest
    )
"""
_DELETE_VALUES: Final = _DELETE_BY_SERIES.replace("TABLE", "{values}").replace("DUE", _EVENT_IS_DUE)
_DELETE_SUMMARIZED_VALUES: Final = _DELETE_VALUES.replace("RANGE", f"RANGE AND {IS_SUMMARIZED}")
_DELETE_HOURS: Final = _DELETE_BY_SERIES.replace("TABLE", "{hours}").replace(
    "DUE", f"RANGE AND (hour < {_CUTOFF} - interval '1 hour' OR hour > now()) AND last_received < {_CUTOFF}"
)
_DELETE_SPANS: Final = _DELETE_BY_SERIES.replace("TABLE", "{spans}").replace(
    "DUE",
    f"RANGE AND hour < {_CUTOFF} - interval '25 hours'"  # its last value is carried into the hours that are kept
    " AND NOT EXISTS (SELECT FROM {hours} AS h WHERE (h.series, h.hour) = ({spans}.series, {spans}.hour))",
)
_DELETE_LOSSES: Final = f"DELETE FROM {{losses}} WHERE to_time < {_CUTOFF}"
_TRY_TO_LOCK_SERIES: Final = f"SELECT 1 WHERE pg_try_advisory_xact_lock({SERIES_LOCK})"


async def is_held(connection: Connection, schema: Schema, relation: str) -> bool:
    """Whether some values are not stored yet, a reload or remap is running, or a delete would hide a lost table."""
    template = f"{IS_BEHIND} UNION ALL {_IS_REPAIRING}" if schema.version > 2 else IS_BEHIND
    if await fetch(connection, schema.statement(template)):
        return True
    return relation == "events" and await Marker(schema).is_lost(connection)


async def delete_rows(connection: Connection, schema: Schema, relation: str, age: timedelta, end_s: float) -> None:
    """Delete the `events` or `values` that have reached an age, but not those from a Unix time until tomorrow."""
    if relation == "events":
        await _delete(connection, schema, "events", _DELETE_EVENTS, age, end_s)
        await _delete(connection, schema, "times", _DELETE_TIMES, age, end_s)
        return
    template = _DELETE_SUMMARIZED_VALUES if schema.version > 2 else _DELETE_VALUES
    async for page in series_pages(connection, schema):
        await _delete(connection, schema, "values", template, age, end_s, page)


async def delete_summaries(connection: Connection, schema: Schema, settings: PostgresSettings) -> None:
    """Delete the expired summaries, and the series and gaps of which nothing else is left."""
    if settings.hourly_retention_days is None:
        return
    age = timedelta(settings.hourly_retention_days)
    async for page in series_pages(connection, schema):
        await _delete(connection, schema, "hours", _DELETE_HOURS, age, math.inf, page)
        if schema.version > 2:
            await _delete(connection, schema, "spans", _DELETE_SPANS, age, math.inf, page)
        if settings.values_retention_days:
            async with turn(connection, schema):  # if a sink is writing, the next round does it
                if await fetch(connection, schema.statement(_TRY_TO_LOCK_SERIES)):
                    await delete_empty_series(connection, schema, page)
    if settings.events_retention_days and settings.values_retention_days:
        longest = max(age, timedelta(settings.events_retention_days), timedelta(settings.values_retention_days))
        async with turn(connection, schema):
            await connection.execute(schema.statement(_DELETE_LOSSES), [longest])


async def _delete(connection: Connection, schema: Schema, relation: str, template: str, *parameters: object) -> None:
    column = "hour" if relation in {"hours", "spans"} else "event_time"
    for times in _RANGES:
        statement, count = schema.statement(template.replace("RANGE", times).replace("TIME", column)), 1
        while count:
            async with turn(connection, schema):
                if await is_held(connection, schema, relation):
                    return
                count = (await connection.execute(statement, parameters)).rowcount
                if count and relation == "events":
                    await connection.execute(schema.statement(CHOOSE_ANOTHER))

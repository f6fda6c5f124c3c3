"""Stores the holds that `tidegate_values.holding` gives the series, inside the caller's transaction.

As with kinds, a value shows that its hold is in force from its meaning's start up to the value's own time. But a change
never reaches an hour that has lost values, or one that was final when the tables were upgraded from those of 0.6.0.
A row that such a limit has cut short starts after its `declared_ms`, and is the limit for all later changes.
"""

from collections.abc import Sequence
from typing import Final

from tidegate_sinks.postgres.database import Connection
from tidegate_sinks.postgres.rows import bigint_array
from tidegate_sinks.postgres.senders import ANY_UNIT, Series
from tidegate_sinks.postgres.tables.holding import HOUR_MS, LAST_POINT, ms
from tidegate_sinks.postgres.tables.packs import values_of
from tidegate_sinks.postgres.tables.weighted import queue
from tidegate_sinks.postgres.values.spans import WHERE_WHOLE
from tidegate_sinks.values import TIME_MS_MAX
from tidegate_values.durations import INT64_MAX
from tidegate_values.holding import field_hold_ms
from tidegate_values.mapping_fields import ALWAYS_MS

_CLOCK_SET_MS: Final = 946_684_800_000
"""A time before the year 2000 comes from a clock that was not set. Its state must not hold for decades."""

# The holds come as whole numbers, which are the fastest to send. 0 stands for none, and the largest for no limit.
_STORE: Final = f"""
    WITH differing AS MATERIALIZED (
        SELECT * FROM unnest($1::bigint[], $2::bigint[], $3::bigint[], $4::bigint[])
            AS given (id, start_ms, latest_ms, sent_ms), LATERAL (
                SELECT CASE sent_ms WHEN {INT64_MAX} THEN 'infinity' ELSE nullif(sent_ms, 0)::float8 END AS new_ms
            ) AS hold
        WHERE coalesce((
            SELECT (declared_ms, hold_ms) IS DISTINCT FROM (start_ms, new_ms) FROM {{holds}}
            WHERE series = id AND since_ms <= latest_ms ORDER BY since_ms DESC LIMIT 1
        ), new_ms IS NOT NULL OR start_ms <> {ALWAYS_MS})
    ), changed AS (
        SELECT DISTINCT ON (id, from_ms) * FROM differing, greatest(
            start_ms, {_CLOCK_SET_MS},
            (SELECT max(since_ms) FROM {{holds}} WHERE series = id AND since_ms > declared_ms),
            (SELECT {ms("max(hour)")} + {HOUR_MS} FROM {{spans}} AS s WHERE series = id AND s.start_ms < coalesce((
                SELECT {ms("min(event_time)")} FROM {values_of("differing.id", nearest="ASC")} AS v
                WHERE v.series = differing.id
            ), 'infinity'))
        ) AS from_ms WHERE from_ms <= latest_ms ORDER BY id, from_ms, start_ms DESC
    ), removed AS (
        DELETE FROM {{holds}} USING changed WHERE series = id AND since_ms > from_ms AND since_ms <= latest_ms
    ), added AS (
        INSERT INTO {{holds}} SELECT id, from_ms, start_ms, new_ms FROM changed
        ON CONFLICT (series, since_ms) DO UPDATE SET declared_ms = excluded.declared_ms, hold_ms = excluded.hold_ms
    )
    INSERT INTO {{changes}} SELECT '-infinity', id, hour, {WHERE_WHOLE} FROM changed, LATERAL (
        SELECT hour FROM {{spans}} WHERE series = id AND hour > to_timestamp((from_ms - {HOUR_MS}) / 1000)
        ORDER BY hour LIMIT 1
    ) AS closed ON CONFLICT DO NOTHING
"""
END_HOLDS: Final = f"""
    WITH cut AS (
        SELECT id, last_ms, end_ms, held.*
        FROM unnest($1::bigint[]) AS given (id), {ms("$2::timestamptz")} AS end_ms, greatest(
            (SELECT {ms("max(event_time)")}
                FROM {values_of("given.id", end="$2", nearest="DESC", rest="AND event_time < $2")} AS v
                WHERE v.series = given.id AND event_time < $2),
            (SELECT max({LAST_POINT}[1]) FROM {{spans}} WHERE series = id AND {LAST_POINT}[1] < end_ms)
        ) AS last_ms, LATERAL (
            SELECT declared_ms, hold_ms FROM {{holds}} WHERE series = id AND since_ms <= last_ms
            ORDER BY since_ms DESC LIMIT 1
        ) AS held WHERE last_ms + hold_ms > end_ms AND $2 < now()
    ), queued AS ({queue("SELECT id, $2, $2 FROM cut")}
    ), listed AS (
        INSERT INTO {{changes}} SELECT '-infinity', id, hour, {WHERE_WHOLE} FROM cut JOIN {{spans}} ON series = id
        WHERE hour = date_trunc('hour', $2, 'UTC') AND hour < $2 ON CONFLICT DO NOTHING
    )
    INSERT INTO {{holds}} SELECT id, last_ms, declared_ms, end_ms - last_ms FROM cut
    UNION ALL SELECT id, end_ms, declared_ms, hold_ms FROM cut
    WHERE NOT EXISTS (SELECT FROM {{holds}} WHERE series = id AND since_ms > last_ms AND since_ms <= end_ms)
    ON CONFLICT (series, since_ms) DO UPDATE SET hold_ms = excluded.hold_ms
"""
"""Ends the stored hold of the last value before the time $2, in each of the series $1. Later values keep theirs."""


async def store_holds(connection: Connection, all_series: Sequence[Series], *, is_remap: bool) -> None:
    """Store the holds of the series' values. Only a remap resets the hold of a series that has lost its mapping."""
    rows = []
    for one in all_series:
        for meaning, latest_ms in (one.meanings or {None: TIME_MS_MAX}).items():
            hold_ms = field_hold_ms(meaning, sends_only_changes=one.sends_only_changes)
            # Values without a number don't show whether their field is a switch.
            if hold_ms or ((one.meanings or is_remap) and one.unit != ANY_UNIT):
                rows.append(
                    (one.id, meaning.since_ms if meaning else ALWAYS_MS, latest_ms, int(min(hold_ms or 0, INT64_MAX)))
                )
    if rows:
        await connection.run(_STORE, *map(bigint_array, zip(*rows, strict=True)))

"""The SQL that computes the time-weighted figures of an hour, and keeps the stored ones true. It does no I/O.

The module `holding` explains sensors, points and spans. An hour's **figures** follow from its span, the sensor's points
before and after it, their holds, and the gaps. That takes a dozen lookups, so closing an hour also stores its figures
in its summary. The view uses them before the series' **horizon**, and computes all others.

The horizon is the series' last summary before the first hour that may be out of date. So an hour before the horizon is
followed by a closed one, and depends neither on the clock nor on the watermark. An hour may be out of date if one of
the sensor's series has it in the table of changes, so a writer has nothing more to do. Whoever removes an hour from
that table, deletes a span, or changes a gap or a hold queues that period in the table `unweighted`, which moves the
horizon too. The upkeep then computes the figures of the period again, and those of the summaries on both sides of it.

Each function takes SQL expressions, and returns a template for `Schema.statement`.
"""

from typing import Final

from tidegate_sinks.postgres.tables.holding import (
    HOUR_MS,
    LAST_POINT,
    SPAN_COLUMNS,
    held_until,
    hold_of,
    is_plausible,
    ms,
    point_of,
    sensor_of,
    sibling_ids,
    spans_of,
    without_jit,
)
from tidegate_sinks.postgres.tables.phrases import columns_of
from tidegate_sinks.postgres.tables.shapes import samples_of

FIGURES: Final = "first_value, last_value, time_weighted_mean, covered_s, until_ms"
_PAGE: Final = 100

_IS_STORED: Final = """(
        EXISTS (SELECT FROM unnest(sensor.ids) AS id
            WHERE (SELECT true FROM {spans} WHERE (series, hour) = (id, n.hour)))
        AND NOT EXISTS (
            SELECT FROM {changes} WHERE due IN (n.hour, '-infinity') AND series = ANY(sensor.ids)
            AND n.hour BETWEEN first_hour AND last_hour
        )
    )"""


def _with_hold(point: str, series: str) -> str:
    """A point with its hold as a fifth element. One that is not good, or has another unit, ends after its rank."""
    hold_ms = hold_of("sensor", series, f"{point}[1]", f"{point}[2]")
    is_held = f"{series} = ANY(sensor.own_ids) AND {point}[4] IS NOT NULL"
    return f"CASE WHEN {is_held} THEN {point} || {hold_ms} ELSE {point}[1:3] END"


# Values can be deleted before their spans, or never get one. An hour that has neither still ends the value before it.
# An hour is packed only after it has got its span, so the neighbours need no pack.
_LAST_BEFORE: Final = "WHERE event_time < n.hour ORDER BY event_time DESC FETCH FIRST ROW WITH TIES"
_POINT_BEFORE: Final = f"""
        SELECT max({_with_hold("point", "id.id")})
        FROM unnest(sensor.ids) AS id, LATERAL (SELECT greatest(
            (SELECT max({point_of("v")}) FROM {samples_of("id.id", _LAST_BEFORE)} AS v),
            (SELECT {LAST_POINT} FROM {{spans}} WHERE series = id AND hour < n.hour ORDER BY hour DESC LIMIT 1),
            (SELECT ARRAY[{ms("hour")}] FROM {{hours}} WHERE series = id AND hour < n.hour ORDER BY hour DESC LIMIT 1)
        ) AS point OFFSET 0) AS latest"""
_FIRST_AFTER: Final = "WHERE event_time >= n.hour + interval '1 hour' ORDER BY 1 LIMIT 1"
_NEXT_MS: Final = f"""
        SELECT min(least(
            (SELECT {ms("min(event_time)")} FROM {samples_of("id.id", _FIRST_AFTER, "event_time")} AS v),
            (SELECT start_ms FROM {{spans}} WHERE series = id AND hour > n.hour ORDER BY hour LIMIT 1)
        )) FROM unnest(sensor.ids) AS id"""
_STORED_SPANS: Final = f"""
            SELECT stored.* FROM unnest(sensor.ids) AS id, LATERAL (
                SELECT series, {SPAN_COLUMNS} FROM {{spans}} WHERE (series, hour) = (id, n.hour) LIMIT 1
            ) AS stored"""


def _figures(spans: str) -> str:
    """A query for the `FIGURES` of the row `n`, which has a series' names and an hour."""
    # OFFSET 0 keeps the planner from repeating a lookup.
    # The cast to numeric rounds to 15 digits, so that a constant is its own mean.
    return f"""
    SELECT CASE WHEN {is_plausible("first_good[4]")} THEN first_good[4] END AS first_value,
        CASE WHEN {is_plausible("last_good[4]")} THEN last_good[4] END AS last_value,
        CASE WHEN total_ms > 0 THEN
            CASE WHEN abs(total) < 1e-290 THEN 0 ELSE (total / total_ms)::numeric::double precision END
        END AS time_weighted_mean, total_ms / 1000 AS covered_s, until_ms
    FROM (
        SELECT n.edge, n.stream, array_agg(id) AS ids,
            array_agg(id) FILTER (WHERE unit IS NOT DISTINCT FROM n.unit) AS own_ids
        FROM {{series}} AS sibling WHERE {sensor_of("sibling")} = {sensor_of("n")}
    ) AS sensor,
    LATERAL (
        SELECT min(start_ms) AS start_ms, min(first_good) FILTER (WHERE is_own) AS first_good,
            max(last_good) FILTER (WHERE is_own) AS last_good,
            max({_with_hold(LAST_POINT, "spans.series")}) AS last_point,
            CASE WHEN count(area) = count(*) THEN sum(area) FILTER (WHERE is_own) END AS area,
            CASE WHEN count(area) = count(*) THEN sum(covered_ms) FILTER (WHERE is_own) END AS covered_ms
        FROM ({spans}
        ) AS spans, LATERAL (SELECT series = ANY(sensor.own_ids) AS is_own) AS unit
    ) AS inside,
    LATERAL (SELECT ({_POINT_BEFORE}
    ) AS before, ({_NEXT_MS}
    ) AS next_ms, {ms("n.hour")} AS hour_ms OFFSET 0) AS neighbours,
    LATERAL (
        SELECT CASE WHEN {is_plausible("before[4]")}
                THEN {held_until("sensor", "before[1]", "start_ms", "before[5]")} END AS carried_ms,
            CASE WHEN {is_plausible("last_point[4]")}
                THEN {held_until("sensor", "last_point[1]", "next_ms", "last_point[5]")} END AS until_ms
        OFFSET 0
    ) AS ends,
    LATERAL (
        SELECT greatest(0, carried_ms - hour_ms) AS head_ms,
            CASE WHEN until_ms IS NULL THEN 0 ELSE least(until_ms, hour_ms + {HOUR_MS}) - last_point[1] END AS tail_ms
    ) AS lengths,
    LATERAL (
        SELECT area + coalesce(before[4] * head_ms, 0) + coalesce(last_point[4] * tail_ms, 0) AS total,
            covered_ms + head_ms + tail_ms AS total_ms
    ) AS totals"""


_ANY_FIGURES: Final = _figures(f"""
            SELECT spans.* FROM (SELECT {_IS_STORED} AS is_stored OFFSET 0) AS state, LATERAL (
                {_STORED_SPANS} WHERE is_stored
                UNION ALL SELECT * FROM ({spans_of("sensor", "n.hour")} OFFSET 0) AS computed WHERE NOT is_stored
            ) AS spans""")
COMPUTED: Final = without_jit(f"SELECT ARRAY[{FIGURES}] FROM ({_ANY_FIGURES}) AS figures", "NULL::float8[]", "n.hour")
"""A query for the `FIGURES` of the row `n` as an array, whether or not its hour is closed."""
_HORIZON: Final = f"""
        SELECT max(hour) FROM {{hours}} WHERE series = s.id AND hour < least(
            (SELECT min(first_hour) FROM {{changes}} WHERE series = ANY({sibling_ids("s")})),
            (SELECT min(first_hour) FROM {{unweighted}} WHERE series = s.id), 'infinity'
        )"""
# It is an aggregate, so the planner leaves it out of a query that needs no figure.
JOIN_HORIZON: Final = f"""LEFT JOIN LATERAL (
        SELECT min(hour) AS horizon FROM ({without_jit(_HORIZON, "now() AS hour", "now()")}) AS one
    ) AS checked ON true"""
STORED: Final = f"CASE WHEN hour < horizon AND covered_s IS NOT NULL THEN ARRAY[{FIGURES}] END"
"""The figures of a summary as an array, or null if they may be out of date. Its series `s` needs `JOIN_HORIZON`."""


def figures_of(series: str, hour: str) -> str:
    """A query for the `FIGURES` of an hour from its stored spans. If it is listed, closing it will correct them."""
    return f"""
    SELECT figures.* FROM (SELECT *, {hour} AS hour FROM {{series}} WHERE id = {series} LIMIT 1) AS n,
        LATERAL ({_figures(_STORED_SPANS)} OFFSET 0) AS figures"""


def queue(periods: str, condition: str = "true") -> str:
    """A statement that queues a query's series, first and last times, for all series of their sensors.

    The condition can refer to the sensor's `ids`, and to `first_hour`.
    """
    return f"""
    INSERT INTO {{unweighted}} SELECT unnest(ids), first_hour, last_hour
    FROM ({periods}) AS periods (series, first_hour, last_hour),
        LATERAL (SELECT {sibling_ids("s")} AS ids FROM {{series}} AS s WHERE id = periods.series LIMIT 1) AS sensor
    WHERE {condition} ON CONFLICT DO NOTHING"""


IS_NOT_APPENDED: Final = """(
        SELECT (hour < first_hour AND until_ms = (
            SELECT min((SELECT start_ms FROM {spans} WHERE series = id AND hour > latest.hour ORDER BY hour LIMIT 1))
            FROM unnest(ids) AS id
        )) IS NOT TRUE FROM (
            SELECT h.* FROM unnest(ids) AS id,
                LATERAL (SELECT hour, until_ms FROM {hours} WHERE series = id ORDER BY hour DESC LIMIT 1) AS h
            ORDER BY hour DESC, until_ms LIMIT 1
        ) AS latest
    )"""
"""Whether closing an hour can change stored figures.

Most often it can't: the hour comes after all of its sensor's summaries, and the last of those holds up to its start.
"""

_OWN_HOURS: Final = "FROM {hours} WHERE series = taken.series"
# One statement sees the changes of exactly those transactions whose rows it takes from the queue.
# An hour's summaries are stored in the order of their series, so a page in that order changes few of the table's pages.
WEIGH_PAGE: Final = f"""
    WITH taken AS (
        DELETE FROM {{unweighted}}
        WHERE ctid = ANY(ARRAY(SELECT ctid FROM {{unweighted}} ORDER BY series LIMIT {_PAGE})) RETURNING *
    ), found AS (
        SELECT series, last_hour, page.* FROM taken, LATERAL (
            SELECT hour, row_number() OVER (ORDER BY hour) {_OWN_HOURS}
            AND hour >= coalesce((SELECT max(hour) {_OWN_HOURS} AND hour < first_hour), first_hour)
            AND hour <= coalesce((SELECT min(hour) {_OWN_HOURS} AND hour > last_hour), last_hour)
            ORDER BY hour LIMIT {_PAGE}
        ) AS page
    ), rest AS (
        INSERT INTO {{unweighted}} SELECT series, hour, last_hour FROM found WHERE row_number = {_PAGE}
        ON CONFLICT DO NOTHING
    ), stored AS (
        UPDATE {{hours}} AS h SET ({FIGURES}) = ({columns_of("new", FIGURES)})
        FROM (SELECT DISTINCT series, hour FROM found) AS due, LATERAL ({figures_of("due.series", "due.hour")}) AS new
        WHERE (h.series, h.hour) = (due.series, due.hour)
        AND ({columns_of("h", FIGURES)}) IS DISTINCT FROM ({columns_of("new", FIGURES)})
    ) SELECT FROM taken LIMIT 1
"""
"""Stores the figures of some queued periods. It returns no row if the queue is empty."""

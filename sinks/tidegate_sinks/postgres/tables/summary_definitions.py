"""The SQL that defines the tables and views of the summaries. `Schema.statement` fills in the names.

The module `hourly` explains summaries, and `holding` explains sensors, points and spans. Writers store neither
summaries nor spans. They list the hours that they change. The view computes those hours from their values, until the
module `values/spans.py` stores them.
"""

from typing import Final

from tidegate_sinks.postgres.tables.holding import (
    HOUR_MS,
    SPAN_COLUMNS,
    data_topic,
    held_until,
    hold_of,
    is_plausible,
    is_plausible_time,
    is_sparkplug,
    ms,
    point_of,
    rank_of,
    sensor_of,
    shortest_hold,
    sibling_ids,
    spans_of,
    without_jit,
)
from tidegate_sinks.postgres.tables.hourly import SUMMARY_COLUMNS, summary_of
from tidegate_sinks.postgres.tables.mixes import join_mixes, unless_mixed
from tidegate_sinks.postgres.tables.packs import if_packed, packs_of, unpacked, values_of, with_values
from tidegate_sinks.postgres.tables.shapes import VALUE_COLUMNS, samples_of

SUMMARY_TABLES: Final = {
    # A sum of floats could overflow, which is an error in PostgreSQL.
    "hours": """
CREATE TABLE IF NOT EXISTS {hours} (
    series bigint, hour timestamptz, count bigint NOT NULL,
    minimum double precision NOT NULL, maximum double precision NOT NULL,
    first_received timestamptz NOT NULL, last_received timestamptz NOT NULL, sum numeric NOT NULL,
    PRIMARY KEY (series, hour)
) WITH (fillfactor = 85)""",
    "spans": """
CREATE TABLE IF NOT EXISTS {spans} (
    series bigint, hour timestamptz, count bigint NOT NULL, others bigint NOT NULL, start_ms double precision,
    first_good double precision[], last_good double precision[], last_point double precision[],
    area double precision, covered_ms double precision,
    PRIMARY KEY (series, hour)
)""",
    # The hours whose summaries and spans are out of date. `due` is the hour, or -infinity for a range of spans.
    # Two transactions may list the same hour, so neither waits for the other.
    "changes": """
CREATE TABLE IF NOT EXISTS {changes} (
    due timestamptz, series bigint, first_hour timestamptz, last_hour timestamptz NOT NULL,
    writer bigint DEFAULT txid_current(),
    PRIMARY KEY (due, series, first_hour, writer)
)""",
    # The periods of the view of gaps, merged so that they don't overlap, and one lookup finds the next one.
    "breaks": """
CREATE TABLE IF NOT EXISTS {breaks} (
    stream text, edge text, from_ms double precision NOT NULL, to_ms double precision, PRIMARY KEY (stream, edge, to_ms)
)""",
    # A row is in force until the next one of its series. Without a hold, the value has that of its stream.
    "holds": """
CREATE TABLE IF NOT EXISTS {holds} (
    series bigint, since_ms double precision, declared_ms bigint NOT NULL, hold_ms double precision,
    PRIMARY KEY (series, since_ms)
)""",
    # The receive time of each series' first number, and of its first boolean. A stored 0 may be either, or `offline`.
    "numeric": """
CREATE TABLE IF NOT EXISTS {numeric} (
    series bigint PRIMARY KEY, since_ms bigint NOT NULL, switch_ms bigint NOT NULL
)""",
    # The holds of the streams. They go by the time at which the edge has received a value.
    "deadbands": """
CREATE TABLE IF NOT EXISTS {deadbands} (
    edge text, stream text, since_ms double precision, hold_ms double precision NOT NULL,
    PRIMARY KEY (edge, stream, since_ms)
)""",
}

IS_NOT_ONLY_TEXT: Final = "(text IS NULL OR value IS NOT NULL OR bad_quality IS NOT NULL)"
"""Whether the views of numbers show a value. A state such as ON has a text and a number."""
IS_UP_TO_DATE: Final = (
    "NOT EXISTS (SELECT FROM {state} WHERE scan_time IS NOT NULL) AND NOT EXISTS (SELECT FROM {pending})"
)
"""Whether all stored events have their values."""

_CLOCK_AHEAD_MAX: Final = "interval '5 minutes'"
"""A value that is further in the future is the current one only if its series has no other."""

_IS_PLAUSIBLE: Final = is_plausible("greatest(-minimum, maximum)")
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
            (SELECT last_point FROM {{spans}} WHERE series = id AND hour < n.hour ORDER BY hour DESC LIMIT 1),
            (SELECT ARRAY[{ms("hour")}] FROM {{hours}} WHERE series = id AND hour < n.hour ORDER BY hour DESC LIMIT 1)
        ) AS point OFFSET 0) AS latest"""
_FIRST_AFTER: Final = "WHERE event_time >= n.hour + interval '1 hour' ORDER BY 1 LIMIT 1"
_NEXT_MS: Final = f"""
        SELECT min(least(
            (SELECT {ms("min(event_time)")} FROM {samples_of("id.id", _FIRST_AFTER, "event_time")} AS v),
            (SELECT start_ms FROM {{spans}} WHERE series = id AND hour > n.hour ORDER BY hour LIMIT 1)
        )) FROM unnest(sensor.ids) AS id"""
_INSIDE: Final = f"""
        SELECT min(start_ms) AS start_ms, min(first_good) FILTER (WHERE is_own) AS first_good,
            max(last_good) FILTER (WHERE is_own) AS last_good,
            max({_with_hold("last_point", "spans.series")}) AS last_point,
            CASE WHEN count(area) = count(*) THEN sum(area) FILTER (WHERE is_own) END AS area,
            CASE WHEN count(area) = count(*) THEN sum(covered_ms) FILTER (WHERE is_own) END AS covered_ms
        FROM (
            SELECT stored.* FROM unnest(sensor.ids) AS id,
                LATERAL (SELECT series, {SPAN_COLUMNS} FROM {{spans}} WHERE (series, hour) = (id, n.hour) LIMIT 1)
            AS stored WHERE is_stored
            UNION ALL SELECT * FROM ({spans_of("sensor", "n.hour")} OFFSET 0) AS computed WHERE NOT is_stored
        ) AS spans, LATERAL (SELECT series = ANY(sensor.own_ids) AS is_own) AS unit"""
# OFFSET 0 keeps the planner from repeating a lookup.
_TOTALS: Final = f"""
    SELECT first_good[4], last_good[4], total, total_ms, until_ms
    FROM (
        SELECT n.edge, n.stream, {sibling_ids("n")} AS ids,
            {sibling_ids("n", "sibling.unit IS NOT DISTINCT FROM n.unit")} AS own_ids
        OFFSET 0
    ) AS sensor,
    LATERAL (SELECT {_IS_STORED} AS is_stored OFFSET 0) AS state,
    LATERAL ({_INSIDE}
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
# It is an aggregate, so the planner leaves it out of a query that needs none of its columns.
# The cast to numeric rounds to 15 digits, so that a constant is its own mean.
_WEIGHTED: Final = f"""
    SELECT min(first) FILTER (WHERE {is_plausible("first")}) AS first_value,
        min(last) FILTER (WHERE {is_plausible("last")}) AS last_value,
        min(CASE WHEN total_ms > 0 THEN
            CASE WHEN abs(total) < 1e-290 THEN 0 ELSE (total / total_ms)::numeric::double precision END
        END) AS time_weighted_mean,
        min(total_ms / 1000) AS covered_s, min(to_timestamp(until_ms / 1000)) AS held_until
    FROM ({without_jit(_TOTALS, ", ".join(["NULL::float8"] * 5), "n.hour")}
    ) AS one (first, last, total, total_ms, until_ms)"""
HAS_SAME_NAME: Final = """(other.edge, other.device, other.field) = (s.edge, s.device, s.field)
    AND other.is_named AND other.topic <> s.topic AND other.topic NOT LIKE 'spBv1.0/%'"""
"""Whether `other` is a series on another topic, which may have taken over the name of the sensor of `s`."""


def _newest(series: str, table: str, condition: str) -> str:
    """A query for the newest value that meets a condition on its time. No pack is read if a row is newer."""
    if table == "{values}":
        rows = samples_of(series, "WHERE event_time <= now() ORDER BY 1 DESC LIMIT 1", "event_time")
        start = if_packed(f"coalesce((SELECT max(event_time) FROM {rows} AS v), '-infinity')", "'-infinity'")
        table = values_of(series, start=start, nearest="DESC", rest=f"AND {condition}")
    return f"""(
        SELECT {VALUE_COLUMNS} FROM {table} AS v WHERE series = {series} AND {condition}
        ORDER BY event_time DESC, receive_time DESC NULLS LAST, {rank_of("v")} DESC LIMIT 1
    )"""


def newest_of(condition: str, *others: str) -> str:
    """A subquery `newest` for the newest value of the sensor of `s`, if it is in that series. `others` are tables."""
    times = f"event_time BETWEEN 'epoch' AND now() + {_CLOCK_AHEAD_MAX}", is_plausible_time("event_time")
    tables = "{values}", *others
    newest = " UNION ALL ".join(
        f"({' UNION ALL '.join(_newest('sibling.id', table, one) for one in times)} LIMIT 1)" for table in tables
    )
    received = ", ".join(f"(SELECT receive_time FROM {_newest('other.id', table, 'true')} AS v)" for table in tables)
    query = f"""
SELECT event_time, receive_time, value, bad_quality, text, is_dead, death_time, death_received FROM (
    SELECT series, event_time, receive_time, value, bad_quality, text,
        bool_or(is_death AND is_last_received) OVER () AS is_dead,
        max(event_time) FILTER (WHERE is_death) OVER () AS death_time,
        max(receive_time) FILTER (WHERE is_death) OVER () AS death_received
    FROM (
        SELECT v.*, {is_sparkplug("sibling", "DEATH")} AS is_death,
            row_number() OVER (ORDER BY receive_time DESC NULLS LAST, {rank_of("v")} DESC) = 1 AS is_last_received
        FROM {{series}} AS sibling, LATERAL ({newest}
        ) AS v WHERE {sensor_of("sibling")} = {sensor_of("s")}
    ) AS v
    ORDER BY is_death, event_time > now() + {_CLOCK_AHEAD_MAX}, event_time DESC, receive_time DESC, {rank_of("v")} DESC
    LIMIT 1
) AS newest WHERE newest.series = s.id AND {condition} AND NOT (is_named AND EXISTS (
    SELECT FROM {{series}} AS other WHERE {HAS_SAME_NAME}
    AND (greatest({received}), other.id) > (newest.receive_time, s.id)
))"""
    nulls = "now(), now(), NULL::float8, NULL::text, NULL::text, false, now(), now()"
    return f"""LATERAL (
    {without_jit(query, nulls, "now()")}
) AS newest (event_time, receive_time, value, bad_quality, text, is_dead, death_time, death_received)"""


_IS_LATER: Final = f"""event_time >= v.event_time
            AND (event_time > v.event_time OR ({point_of("r")}, r.id) > ({point_of("v")}, v.id))"""
_LATER_IN_PACKS: Final = f"""
            UNION ALL SELECT v.next_time WHERE wanted = v.series
            UNION ALL SELECT event_time FROM ({unpacked(packs_of("wanted", "v.event_time", nearest="ASC"))}) AS r
            WHERE (wanted <> v.series OR v.next_time IS NULL) AND {_IS_LATER}"""
_TIME_MS: Final = ms("v.event_time")
_HOLD_MS: Final = f"""CASE WHEN next_ms - {_TIME_MS} <= s.shortest_ms THEN s.shortest_ms
        ELSE {hold_of("s", "s.id", _TIME_MS, ms("coalesce(v.receive_time, v.event_time)"))} END"""
_NEXT_VALUE: Final = f"""
    SELECT to_timestamp({held_until("s", _TIME_MS, "next_ms", _HOLD_MS)} / 1000) FROM (
        SELECT {ms("min(later.event_time)")} AS next_ms FROM unnest(s.ids) AS wanted, LATERAL (
            SELECT event_time FROM {samples_of("wanted", f"WHERE {_IS_LATER} ORDER BY event_time LIMIT 1")} AS r
            {if_packed(_LATER_IN_PACKS)}
        ) AS later
    ) AS next"""
HELD_UNTIL: Final = f"""(
    {without_jit(_NEXT_VALUE, "NULL::timestamptz AS held_until", "v.event_time")}
)"""
"""The time until which a row of `WITH_SENSORS` holds."""


def series_and_values(columns: str, series: str = "{series}") -> str:
    """A FROM clause with each series `s` and its values `v`. It can have the columns that `unpacked` has."""
    return f"{series} AS s JOIN {{places}} AS place ON place.series = s.id CROSS JOIN {with_values(columns)}"


WITH_SENSORS: Final = series_and_values(
    f"{VALUE_COLUMNS}, sent_by, hour, next_time",
    f"""(
    SELECT s.*, sensor.* FROM {{series}} AS s,
        LATERAL (
            SELECT {sibling_ids("s")} AS ids, {data_topic("s")} AS data_topic,
                {shortest_hold("s", "ARRAY[s.id]")} AS shortest_ms OFFSET 0
        ) AS sensor
)""",
)
_NAMES: Final = "edge, device, topic, field, stream, unit, source, plain_field, is_parallel"
_NO_SUMMARY: Final = "0::bigint, 0::float8, 0::float8, now(), now(), 0::numeric"


def _hours_of(condition: str) -> str:
    """A query for the stored and the listed hours. Each branch joins the series itself, so that it can use its key."""
    return f"""
    SELECT hour, {_NAMES}, count, minimum, maximum, sum
    FROM {{series}} AS s JOIN {{hours}} AS h ON h.series = s.id
    WHERE {condition} AND NOT EXISTS (SELECT FROM {{changes}} WHERE series = s.id AND due = h.hour)
    UNION ALL
    SELECT due, {_NAMES}, count, minimum, maximum, sum
    FROM {{series}} AS s, LATERAL (SELECT DISTINCT due FROM {{changes}} WHERE series = s.id) AS c,
        LATERAL ({without_jit(summary_of("s.id", "c.due"), _NO_SUMMARY, "c.due")}
    ) AS h ({SUMMARY_COLUMNS}) WHERE {condition}"""


def _unmixed(column: str, figure: str = "", *, is_weighted: bool = False) -> str:
    shown = unless_mixed(figure or column, "hour", "hour + interval '1 hour'", only_own_values=not is_weighted)
    return f"{shown} AS {column}"


# The CASE keeps a mean that is too small for a float from failing the whole query.
_MEAN: Final = f"CASE WHEN abs(sum) < 1e-290 THEN 0 WHEN {_IS_PLAUSIBLE} THEN (sum / count)::double precision END"

SUMMARY_VIEWS: Final = {
    # A Sparkplug metric has one series for births and one for data, which the second SELECT adds up.
    "hourly": f"""
CREATE OR REPLACE VIEW {{hourly}} AS
SELECT hour, edge, device, topic, field, count,
    {_unmixed("minimum", f"CASE WHEN {is_plausible('minimum')} THEN minimum END")},
    {_unmixed("maximum", f"CASE WHEN {is_plausible('maximum')} THEN maximum END")},
    {_unmixed("mean", _MEAN)}, {_unmixed("sum", f"CASE WHEN {_IS_PLAUSIBLE} THEN sum END")},
    coalesce(hour <= complete_up_to - interval '1 hour', false)
        AND {IS_UP_TO_DATE}
        AND set_aside.edge IS NULL AS final,
    stream, unit, {_unmixed("first_value")}, {_unmixed("last_value")},
    {_unmixed("time_weighted_mean", is_weighted=True)}, {_unmixed("covered_s", is_weighted=True)},
    held_until, source, plain_field
FROM ({_hours_of("topic NOT LIKE 'spBv1.0/%'")}
    UNION ALL
    SELECT hour, edge, device, {data_topic("s")}, field, stream,
        unit, source, plain_field, bool_or(is_parallel), sum(count)::bigint, min(minimum), max(maximum), sum(sum)
    FROM ({_hours_of("topic LIKE 'spBv1.0/%'")}
    ) AS s
    GROUP BY 1, 2, 3, 4, 5, 6, 7, 8, 9
) AS n
LEFT JOIN LATERAL ({_WEIGHTED}
) AS weighted ON true
LEFT JOIN (SELECT DISTINCT edge, date_trunc('hour', event_time, 'UTC') AS hour FROM {{rejected}}) AS set_aside
    USING (edge, hour)
LEFT JOIN (SELECT edge, min(complete_up_to) AS complete_up_to FROM {{complete}} GROUP BY 1) AS complete USING (edge)
{join_mixes("n")}WHERE {is_plausible_time("hour")}""",
    # The series with the sensor's newest value gives the row its topic and unit. A Sparkplug death has a time from
    # another clock, so it counts if it was received last.
    "current": f"""
CREATE OR REPLACE VIEW {{current}} AS
SELECT edge, device, {data_topic("s")} AS topic, field,
    CASE WHEN NOT is_dead AND {is_plausible("value")} THEN value END AS value, unit,
    CASE WHEN is_dead THEN 'stale' WHEN NOT {is_plausible("value")} THEN 'bad' ELSE coalesce(bad_quality, 'good') END
        AS quality,
    CASE WHEN is_dead THEN death_time ELSE event_time END AS event_time,
    CASE WHEN is_dead THEN death_received ELSE receive_time END AS receive_time,
    stream, source, plain_field
FROM {{series}} AS s, {newest_of(IS_NOT_ONLY_TEXT)}""",
    "periods": f"""
CREATE OR REPLACE VIEW {{periods}} AS
SELECT event_time, {HELD_UNTIL} AS held_until,
    edge, device, data_topic AS topic, field, value, unit, stream, receive_time, source, plain_field
FROM {WITH_SENSORS}
WHERE {is_plausible("value")} AND {is_plausible_time("event_time")}""",
}

SUMMARY_LITERALS: Final = {
    # The indexes have no names, because PostgreSQL then finds some that are free and short enough.
    "index_sensors": f"""
BEGIN
    IF NOT EXISTS (
        SELECT FROM pg_index WHERE indrelid = {{series_name}}::regclass
        AND pg_get_indexdef(indexrelid) LIKE '%spBv1.0/%'
    ) THEN
        CREATE INDEX ON {{series}} USING hash (({sensor_of("series").replace("series.", "")}));
    END IF;
    IF NOT EXISTS (
        SELECT FROM pg_index WHERE indrelid = {{changes_name}}::regclass
        AND pg_get_indexdef(indexrelid) LIKE '%(series, due)'
    ) THEN
        CREATE INDEX ON {{changes}} (series, due);
    END IF;
END""",
}
"""Bodies in PL/pgSQL, which become string literals."""

SUMMARY_UPGRADE: Final = [
    "\nDO {index_sensors}",
    # All these rows change each hour. If a page has room for their next versions, no index entry is written.
    "\nALTER TABLE {complete} SET (fillfactor = 45);\nALTER TABLE {progress} SET (fillfactor = 45)",
    "\nDROP FUNCTION IF EXISTS {changes} CASCADE",  # with its triggers, for sinks that stored summaries themselves
    """
INSERT INTO {changes} SELECT '-infinity', id, '-infinity', 'infinity' FROM {series}
WHERE NOT EXISTS (SELECT FROM {spans}) ON CONFLICT DO NOTHING""",
]
"""Idempotent statements that bring earlier tables up to date. They run after the tables exist, and before the views."""

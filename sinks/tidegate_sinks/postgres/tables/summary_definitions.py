"""The SQL that defines the tables and views of the summaries. `Schema.statement` fills in the names.

The module `hourly` explains summaries, and `holding` explains sensors, points and spans. Writers store neither
summaries nor spans. They list the hours that they change. The view computes those hours from their values, until the
module `values/spans.py` stores them.
"""

from typing import Final

from tidegate_sinks.postgres.tables.holding import (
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
    without_jit,
)
from tidegate_sinks.postgres.tables.hourly import SUMMARY_COLUMNS, summary_of
from tidegate_sinks.postgres.tables.mixes import join_mixes, unless_mixed
from tidegate_sinks.postgres.tables.packs import if_packed, packs_of, unpacked, values_of, with_values
from tidegate_sinks.postgres.tables.shapes import VALUE_COLUMNS, at_place, samples_of
from tidegate_sinks.postgres.tables.weighted import COMPUTED, JOIN_HORIZON, STORED

SUMMARY_TABLES: Final = {
    # A sum of floats could overflow, which is an error in PostgreSQL.
    "hours": """
CREATE TABLE IF NOT EXISTS {hours} (
    series bigint, hour timestamptz, count bigint NOT NULL,
    minimum double precision NOT NULL, maximum double precision NOT NULL,
    first_received timestamptz NOT NULL, last_received timestamptz NOT NULL, sum numeric NOT NULL,
    PRIMARY KEY (series, hour)
)""",
    # `last_point` is null if it would equal `last_good`.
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
    # The periods whose stored figures may be out of date. The module `weighted` explains them.
    "unweighted": """
CREATE TABLE IF NOT EXISTS {unweighted} (
    series bigint, first_hour timestamptz, last_hour timestamptz, writer bigint DEFAULT txid_current(),
    PRIMARY KEY (series, first_hour, last_hour, writer)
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
    # The planner must see these limits. It takes an unknown range for nearly empty, and would sort all of it.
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
            UNION ALL SELECT v.next_time WHERE place.shape = v.series
            UNION ALL SELECT event_time FROM ({unpacked(packs_of("place.shape", "v.event_time", nearest="ASC"))}) AS r
            WHERE (place.shape <> v.series OR v.next_time IS NULL) AND {_IS_LATER}"""
_TIME_MS: Final = ms("v.event_time")
_HOLD_MS: Final = f"""CASE WHEN next_ms - {_TIME_MS} <= s.shortest_ms THEN s.shortest_ms
        ELSE {hold_of("s", "s.id", _TIME_MS, ms("coalesce(v.receive_time, v.event_time)"))} END"""
_NEXT_VALUE: Final = f"""
    SELECT to_timestamp({held_until("s", _TIME_MS, "next_ms", _HOLD_MS)} / 1000) FROM (
        SELECT {ms("min(later.event_time)")} AS next_ms FROM unnest(s.places) AS place, LATERAL (
            (
                SELECT event_time FROM (SELECT {at_place(VALUE_COLUMNS)} FROM {{values}} WHERE shape = place.shape) AS r
                WHERE {_IS_LATER} ORDER BY 1 LIMIT 1
            )
            {if_packed(_LATER_IN_PACKS)}
        ) AS later
    ) AS next"""
HELD_UNTIL: Final = f"""(
    {without_jit(_NEXT_VALUE, "NULL::timestamptz AS held_until", "v.event_time")}
)"""
"""The time until which a row of `WITH_SENSORS` holds."""


def series_and_values(columns: str, series: str = "{series}") -> str:
    """A FROM clause with each series `s` and its values `v`. It can have the columns that `unpacked` has."""
    # The packs refer to `s`, so that the planner joins it to each place, and not to each of their values.
    values = with_values(columns, "CASE place.shape WHEN s.id THEN s.id END")
    return f"{series} AS s JOIN {{places}} AS place ON place.series = s.id CROSS JOIN {values}"


WITH_SENSORS: Final = series_and_values(
    f"{VALUE_COLUMNS}, sent_by, hour, next_time",
    f"""(
    SELECT s.*, sensor.* FROM {{series}} AS s,
        LATERAL (
            SELECT ARRAY(SELECT p FROM {{places}} AS p WHERE series = ANY({sibling_ids("s")})) AS places,
                {data_topic("s")} AS data_topic, {shortest_hold("s", "ARRAY[s.id]")} AS shortest_ms OFFSET 0
        ) AS sensor
)""",
)
_NAMES: Final = "edge, device, topic, field, stream, unit, source, plain_field, is_parallel"
_NO_SUMMARY: Final = "0::bigint, 0::float8, 0::float8, now(), now(), 0::numeric"


def _closed_hours(condition: str) -> str:
    """A query for the hours that are not listed."""
    return f"""
    SELECT s.id, hour, {_NAMES}, count, minimum, maximum, sum, {STORED} AS stored
    FROM {{series}} AS s {JOIN_HORIZON} JOIN {{hours}} AS h ON h.series = s.id
    WHERE {condition} AND NOT EXISTS (SELECT FROM {{changes}} WHERE series = s.id AND due = h.hour)"""


# Each branch joins the series itself, so that it can use its key. Most rows come from the first one, ungrouped.
# A Sparkplug metric has one series for births and one for data, which the second one adds up.
_HOURS: Final = f"""{_closed_hours("topic NOT LIKE 'spBv1.0/%'")}
    UNION ALL
    SELECT CASE WHEN topic NOT LIKE 'spBv1.0/%' THEN id END, hour, edge, device, {data_topic("s")}, field, stream,
        unit, source, plain_field, bool_or(is_parallel), sum(count)::bigint, min(minimum), max(maximum), sum(sum),
        CASE WHEN count(stored) = count(*) THEN min(stored) END
    FROM ({_closed_hours("topic LIKE 'spBv1.0/%'")}
        UNION ALL
        SELECT s.id, due, {_NAMES}, count, minimum, maximum, sum, NULL
        FROM {{series}} AS s, LATERAL (SELECT DISTINCT due FROM {{changes}} WHERE series = s.id) AS c,
            LATERAL ({without_jit(summary_of("s.id", "c.due"), _NO_SUMMARY, "c.due")}
        ) AS h ({SUMMARY_COLUMNS})
    ) AS s
    GROUP BY 1, 2, 3, 4, 5, 6, 7, 8, 9, 10"""


def _unmixed(column: str, figure: str, *, is_weighted: bool = False) -> str:
    shown = unless_mixed(figure, "hour", "hour + interval '1 hour'", only_own_values=not is_weighted)
    return f"{shown} AS {column}"


# The CASE keeps a mean that is too small for a float from failing the whole query.
_MEAN: Final = f"CASE WHEN abs(sum) < 1e-290 THEN 0 WHEN {_IS_PLAUSIBLE} THEN (sum / count)::double precision END"

SUMMARY_VIEWS: Final = {
    # The ORDER BY sorts nothing, but keeps its subquery apart. So the planner passes conditions into it, computes the
    # figures once for all their columns, and leaves them out of a query that needs none.
    "hourly": f"""
CREATE OR REPLACE VIEW {{hourly}} AS
SELECT hour, edge, device, topic, field, count,
    {_unmixed("minimum", f"CASE WHEN {is_plausible('minimum')} THEN minimum END")},
    {_unmixed("maximum", f"CASE WHEN {is_plausible('maximum')} THEN maximum END")},
    {_unmixed("mean", _MEAN)}, {_unmixed("sum", f"CASE WHEN {_IS_PLAUSIBLE} THEN sum END")},
    coalesce(hour <= complete_up_to - interval '1 hour', false)
        AND {IS_UP_TO_DATE}
        AND set_aside.edge IS NULL AS final,
    stream, unit, {_unmixed("first_value", "figures[1]")}, {_unmixed("last_value", "figures[2]")},
    {_unmixed("time_weighted_mean", "figures[3]", is_weighted=True)},
    {_unmixed("covered_s", "figures[4]", is_weighted=True)},
    to_timestamp(figures[5] / 1000) AS held_until, source, plain_field
FROM (
    SELECT *, coalesce(stored, ({COMPUTED}
    )) AS figures FROM ({_HOURS}
    ) AS n ORDER BY 0 + 0
) AS n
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
    """
ALTER TABLE {hours} ADD IF NOT EXISTS first_value float8, ADD IF NOT EXISTS last_value float8,
    ADD IF NOT EXISTS time_weighted_mean float8, ADD IF NOT EXISTS covered_s float8,
    ADD IF NOT EXISTS until_ms float8, RESET (fillfactor);
INSERT INTO {unweighted} SELECT id, '-infinity', 'infinity' FROM {series}
WHERE NOT current_setting('tidegate.relations')::jsonb ? {unweighted_name}""",
    # All these rows change each hour. If a page has room for their next versions, no index entry is written.
    "\nALTER TABLE {complete} SET (fillfactor = 45);\nALTER TABLE {progress} SET (fillfactor = 45)",
    "\nDROP FUNCTION IF EXISTS {changes} CASCADE",  # with its triggers, for sinks that stored summaries themselves
    """
INSERT INTO {changes} SELECT '-infinity', id, '-infinity', 'infinity' FROM {series}
WHERE NOT EXISTS (SELECT FROM {spans}) ON CONFLICT DO NOTHING""",
]
"""Idempotent statements that bring earlier tables up to date. They run after the tables exist, and before the views."""

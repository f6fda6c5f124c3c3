"""The function that takes hours from the queue of the module `counters`, and returns all that is needed to count them.

It gets some series, and how many values of each sensor it may return. It takes the earliest hour of each sensor.
Planning its statement takes far longer than running it, and a function keeps its plan also through a pooler.
"""

from typing import Final

from tidegate_sinks.postgres.tables.counters import Extent, of_sensor, readings_in, start_before
from tidegate_sinks.postgres.tables.holding import is_plausible_time, ms, point_of, sibling_ids
from tidegate_sinks.postgres.tables.packs import REST_OF_HOUR, values_in_hour, values_of

_LAST_TIME: Final = f"hour + {REST_OF_HOUR}"
"""Unlike the start of the next hour, it also bounds the hour -infinity."""
_OLDEST: Final = of_sensor(values_of("wanted", "timestamptz 'epoch'", nearest="ASC"), "event_time >= 'epoch'")
_NEXT_HOUR: Final = f"""
        SELECT min(least(
            (SELECT min(hour) FROM {{hours}} WHERE series = id AND hour >= first),
            (SELECT min(due) FROM {{changes}} WHERE series = id AND due >= first)
        )) AS hour FROM unnest(sensor.ids) AS id, LATERAL (
            SELECT CASE WHEN isfinite(sensor.hour) THEN greatest(sensor.hour + interval '1 hour', 'epoch')
            ELSE (SELECT date_trunc('day', min(event_time), 'UTC') {_OLDEST}) END AS first OFFSET 0
        ) AS bound"""
_NEXT_POINTS: Final = f"""AND value IS NOT NULL AND event_time >= to_timestamp((after[1] - 1) / 1000)
                AND {point_of("r")} > after ORDER BY event_time, {point_of("r")} LIMIT size"""
_POINTS: Final = f"""
        SELECT coalesce(array_agg(series ORDER BY point), '{{{{}}}}') AS series,
            coalesce(array_agg(point ORDER BY point), '{{{{}}}}') AS points FROM (
            SELECT series, point FROM unnest(sensor.ids) AS wanted, LATERAL (
                SELECT series, {point_of("r")} AS point
                FROM {values_of("wanted", "sensor.hour", f"sensor.{_LAST_TIME}", rest=_NEXT_POINTS)} AS r
                WHERE true {_NEXT_POINTS}
            ) AS v
            UNION SELECT series, point {of_sensor("{spans}", "hour = sensor.hour")},
                LATERAL (VALUES (first_good), (last_good)) AS ends (point) WHERE is_lost
            ORDER BY point LIMIT size
        ) AS page"""
# One statement sees the values of exactly those writers whose rows it takes from the queue.
_TAKE: Final = f"""
BEGIN
    RETURN QUERY WITH due AS MATERIALIZED (
        SELECT ids, date_trunc('hour', min(first), 'UTC') AS hour FROM (
            SELECT DISTINCT coalesce((SELECT {sibling_ids("s")} FROM {{series}} AS s WHERE id = given), ARRAY[given])
            FROM unnest($1) AS given
        ) AS sensor (ids), unnest(ids) AS id,
            LATERAL (SELECT min(since) AS first FROM {{uncounted}} WHERE series = id) AS m
        GROUP BY 1 HAVING to_regclass({{former_name}}) IS NULL
            OR NOT EXISTS (SELECT FROM {{uncounted}} WHERE series = ANY(ids) AND extent = {Extent.FORMER})
    ), entries AS MATERIALIZED (
        SELECT ids, hour, one.* FROM due, unnest(ids) AS id, LATERAL (
            SELECT ctid AS place, since, extent FROM {{uncounted}} WHERE series = id AND since <= {_LAST_TIME} OFFSET 0
        ) AS one
    ), taken AS (DELETE FROM {{uncounted}} WHERE ctid = ANY(ARRAY(SELECT place FROM entries)))
    SELECT ids, {ms("sensor.hour")}, extent, is_resumed, start.series, start.point, start.state, page.*, had, is_lost,
        (SELECT json_agg(one)::text {of_sensor("{increases}", "counted_in = sensor.hour")}),
        (SELECT bool_and(0 = ALL(in_hour[2:])) {of_sensor("{increases}", "hour = sensor.hour")}),
        NOT EXISTS (SELECT {of_sensor("{increases}", "counted_in > sensor.hour AND isfinite(counted_in)")}),
        (SELECT {ms("hour")} FROM ({_NEXT_HOUR}) AS next WHERE {is_plausible_time("hour")}),
        EXISTS (SELECT {of_sensor("{uncounted}", f"since > {_LAST_TIME}")})
    FROM (SELECT ids, hour, min(since) AS since, max(extent) AS extent FROM entries GROUP BY 1, 2) AS sensor,
    LATERAL (
        SELECT coalesce(extent = {Extent.APPENDED} AND {ms("since")} >= (max(last_point))[1], false) AS is_resumed,
            max(last_point) {of_sensor("{increases}", "counted_in = sensor.hour")}
    ) AS own (is_resumed, point),
    LATERAL (SELECT CASE WHEN NOT is_resumed THEN {readings_in("sensor.hour")} END AS had OFFSET 0) AS ever,
    LATERAL (
        SELECT coalesce(had > sum((SELECT count(value) {values_in_hour("wanted", "sensor.hour")})), false) AS is_lost
        FROM unnest(ids) AS wanted WHERE NOT is_resumed
    ) AS lost, LATERAL (
        SELECT CASE WHEN is_resumed THEN own.point ELSE ARRAY[{ms("sensor.hour")}] END AS after,
            CASE WHEN NOT is_lost THEN $2 END AS size
    ) AS position,
    LATERAL ({_POINTS}) AS page LEFT JOIN LATERAL ({start_before("sensor.hour", "is_resumed")}) AS start ON true;
END"""
_SIGNATURE: Final = """(bigint[], integer) RETURNS SETOF record
SET search_path FROM CURRENT SET plan_cache_mode = force_generic_plan"""
QUEUE_FUNCTIONS: Final = {"dequeue": (_SIGNATURE, _TAKE)}

"""The SQL that decides for how long a value holds, and what the values of one hour add up to. It does no I/O.

A **sensor** is all series with the same names: one for each unit, and Sparkplug's births, data and deaths. A value
holds until the sensor's next value of any quality, the next known gap, or the end of its **hold**. A sensor's newest
value holds only as far as its edge is complete. `tidegate_values.holding` gives the holds, and two tables store them.

A **point** is a value as an array of floats: its time, its receive time, its rank among the events of that millisecond,
and its number, which is null unless the value is good. Arrays compare by their elements, so `max` finds the last point.
Times are milliseconds since 1970, which a float holds exactly.

A **span** summarizes one series from the sensor's first point in an hour to its last. It depends on no other hour, so a
late value changes one span. The view adds the time before the first point and after the last one, from the neighbours.

Each function takes SQL expressions or aliases, and returns a template for `Schema.statement`.
"""

from typing import Final

from tidegate_sinks.postgres.senders import GOLDEN_RATIO
from tidegate_sinks.postgres.tables.packs import values_in_hour
from tidegate_values.holding import MEASUREMENT_MS

HOUR_MS: Final = 3_600_000
HOUR_VALUES_MAX: Final = 1_000_000
"""An hour with more values gets no weighted mean. A stuck clock puts a sensor's whole history into one hour."""

ANY_EDGE: Final = "'*'"
SPAN_COLUMNS: Final = "count, others, start_ms, first_good, last_good, last_point, area, covered_ms"
LAST_POINT: Final = "(coalesce(last_point, last_good))"
"""The last point of a stored span."""

_RANKS: Final = 2**31


def ms(time: str) -> str:
    """A timestamp in milliseconds."""
    return f"round(date_part('epoch', {time}) * 1000)"


def is_sparkplug(series: str, *kinds: str) -> str:
    """Whether a series comes from Sparkplug messages of these kinds, such as BIRTH."""
    types = ", ".join(f"'{level}{kind}'" for kind in kinds for level in "ND")
    return f"({series}.topic LIKE 'spBv1.0/%' AND split_part({series}.topic, '/', 3) IN ({types}))"


def data_topic(series: str) -> str:
    """The topic of a series, where a Sparkplug birth has the topic of the data."""
    replaced = f"regexp_replace({series}.topic, 'BIRTH(?=/[^/]*(/[^/]*)?$)', 'DATA')"
    return f"CASE WHEN {is_sparkplug(series, 'BIRTH')} THEN {replaced} ELSE {series}.topic END"


def sensor_of(series: str) -> str:
    """The key of a series' sensor. An index holds this expression, so it may not change.

    A name that has several units at the same time, as in SenML, is one sensor for each of them.
    A node's death has no device in its topic. It names the device in the field, as the device's own messages do.
    """
    group, node, device = (f"split_part({series}.topic, '/', {level})" for level in (2, 4, 5))
    return f"""ARRAY[{series}.edge, {series}.stream, {series}.device, {series}.field,
        CASE WHEN {is_sparkplug(series, "BIRTH", "DATA", "DEATH")}
        THEN 'spBv1.0/' || {group} || '/+/' || {node} || '/'
            || CASE WHEN starts_with({series}.field, {device} || '/') THEN '' ELSE {device} END
        ELSE {series}.topic END,
        CASE WHEN {series}.is_parallel THEN {series}.unit END]"""


def sibling_ids(names: str, condition: str = "true") -> str:
    """An array of the series of a sensor. The condition can refer to each of them as `sibling`."""
    is_sibling = f"{sensor_of('sibling')} = {sensor_of(names)}"
    return f"ARRAY(SELECT id FROM {{series}} AS sibling WHERE {is_sibling} AND {condition})"


def rank_of(value: str) -> str:
    """Orders the values that an edge received in one millisecond, by undoing the last multiplication of their ids."""
    return f"(({value}.id & {_RANKS - 1}) * {pow(GOLDEN_RATIO, -1, _RANKS)} & {_RANKS - 1})"


def point_of(value: str) -> str:
    """A row of the table of values as a point."""
    received = ms(f"coalesce({value}.receive_time, {value}.event_time)")
    return f"ARRAY[{ms(f'{value}.event_time')}, {received}, {rank_of(value)}, {value}.value]"


def next_break(names: str, time_ms: str) -> str:
    """The start of the first known gap that ends after a time, or null. `names` has an edge and a stream."""
    lookups = (
        f"(SELECT from_ms FROM {{breaks}} AS b WHERE b.stream = {names}.stream AND b.edge = {edge}"
        f" AND to_ms > {time_ms} ORDER BY to_ms LIMIT 1)"
        for edge in (f"{names}.edge", ANY_EDGE)
    )
    return f"least({', '.join(lookups)})"


def hold_of(names: str, series: str, time_ms: str, received_ms: str) -> str:
    """The stored hold of a value. `series` is its id, and `names` has an edge and a stream."""
    latest = "ORDER BY since_ms DESC LIMIT 1"
    return f"""coalesce(
        (SELECT hold_ms FROM {{holds}} AS o WHERE o.series = {series} AND since_ms <= {time_ms} {latest}),
        (SELECT hold_ms FROM {{deadbands}} AS d WHERE (d.edge, d.stream) = ({names}.edge, {names}.stream)
            AND since_ms <= {received_ms} {latest}), {MEASUREMENT_MS})"""


def shortest_hold(names: str, ids: str) -> str:
    """No value of a sensor has a shorter hold. So most values need no lookup of their own."""
    return f"""(SELECT least(
        (SELECT min(hold_ms) FROM {{holds}} WHERE series = ANY({ids})),
        (SELECT min(hold_ms) FROM {{deadbands}} AS d WHERE (d.edge, d.stream) = ({names}.edge, {names}.stream)),
        {MEASUREMENT_MS}))"""


def held_until(names: str, time_ms: str, next_ms: str, hold_ms: str) -> str:
    """The time at which a value stops holding. `next_ms` is the time of the sensor's next point, or null."""
    now_ms = f"(SELECT {ms('now()')})"
    complete_ms = f"(SELECT {ms('min(complete_up_to)')} FROM {{complete}} AS c WHERE c.edge = {names}.edge)"
    return f"""greatest({time_ms}, least(
        CASE WHEN {next_ms} <= {now_ms} THEN {next_ms} ELSE least(coalesce({complete_ms}, {time_ms}), {now_ms}) END,
        {time_ms} + {hold_ms}, {next_break(names, time_ms)}
    ))"""


def is_plausible(number: str) -> str:
    """Whether a number is good, and can't overflow a query. Version 0.3.0 stored numbers of any size."""
    return f"abs({number}) < 1e38"


def is_plausible_time(time: str) -> str:
    """Whether a device's clock can have meant this time. Version 0.3.0 stored any time."""
    return f"{time} >= '1970-01-01 00:00Z' AND {time} < '2101-01-01 00:00Z'"


def without_jit(query: str, nulls: str, column: str) -> str:
    """A query of one row, in a form that the planner takes for cheap. `nulls` is a row of its type.

    The planner counts every branch of a query, also those that seldom run. It would then compile the query for several
    seconds, and a view can't set `jit`. So it is shown a million rows, of which one is needed. They never appear,
    because `column`, a time of the outer query, is never before -infinity.
    """
    return f"SELECT {nulls} FROM generate_series(1, 1000000) WHERE {column} < '-infinity' UNION ALL {query} LIMIT 1"


def spans_of(sensor: str, hour: str) -> str:
    """A query for the spans of a sensor's series in one hour. `sensor` has an edge, a stream and the series' `ids`.

    If some of the hour's values were deleted, the area is null. The first and last points are then merged with those
    of the stored span. If that does not account for the deleted values either, no value is carried out of the hour.
    The hour has had the values that its stored summary has counted, and those that were received after them.
    """
    start_ms, end, point = ms(hour), f"{hour} + interval '1 hour'", point_of("held")
    # Two shortcuts: most hours are past and have no gap, and only the ends of a run of good values need a point.
    is_plain = f"(SELECT {end} <= now() AND ({next_break(sensor, start_ms)} < {ms(end)}) IS NOT TRUE)"
    hold_ms = hold_of(sensor, "points.series", "time_ms", ms("coalesce(receive_time, event_time)"))
    return f"""
    SELECT series,
        CASE WHEN is_known THEN greatest(had, new.count, 0) ELSE 0 END AS count,
        greatest(new.others, old.others, 0) AS others,
        CASE WHEN is_whole THEN new.start_ms WHEN is_known THEN least(new.start_ms, old.start_ms)
            ELSE {start_ms} END AS start_ms,
        CASE WHEN is_whole THEN new.first_good WHEN is_known THEN least(new.first_good, old.first_good)
            END AS first_good,
        CASE WHEN is_whole THEN new.last_good WHEN is_known THEN greatest(new.last_good, old.last_good)
            END AS last_good,
        CASE WHEN is_whole THEN new.last_point WHEN is_known
            THEN greatest(new.last_point, old.last_point, old.last_good) ELSE ARRAY[{ms(end)} - 1, 'infinity']
            END AS last_point,
        CASE WHEN is_whole THEN coalesce(new.area, 0) END AS area,
        CASE WHEN is_whole THEN coalesce(new.covered_ms, 0) END AS covered_ms
    FROM unnest({sensor}.ids) AS series LEFT JOIN (
        SELECT series, count(value) AS count, count(*) - count(value) AS others, min(time_ms) AS start_ms,
            count(value) FILTER (WHERE is_uncounted) AS uncounted,
            min({point}) FILTER (WHERE value IS NOT NULL AND starts_run) AS first_good,
            max({point}) FILTER (WHERE value IS NOT NULL AND ends_run) AS last_good,
            max({point}) FILTER (WHERE ends_run) AS last_point,
            sum(value * held_ms) AS area, sum(held_ms) AS covered_ms
        FROM (
            SELECT *, CASE WHEN ({is_plausible("value")} AND next_ms IS NOT NULL) IS NOT TRUE THEN NULL
                WHEN {is_plain} AND next_ms - time_ms <= {shortest_hold(sensor, f"{sensor}.ids")} THEN next_ms - time_ms
                ELSE {held_until(sensor, "time_ms", "next_ms", hold_ms)} - time_ms END AS held_ms
            FROM (
                SELECT *, lead(time_ms) OVER in_order AS next_ms,
                    lag(run) OVER in_order IS DISTINCT FROM run OR run IS NULL AS starts_run,
                    lead(run) OVER in_order IS DISTINCT FROM run OR run IS NULL AS ends_run
                FROM unnest({sensor}.ids) AS wanted, LATERAL (
                    SELECT series, event_time, receive_time, id, value, {ms("event_time")} AS time_ms,
                        CASE WHEN value IS NOT NULL THEN series END AS run, receive_time > (
                            SELECT last_received FROM {{hours}} AS h WHERE (h.series, h.hour) = (wanted, {hour})
                        ) AS is_uncounted
                    {values_in_hour("wanted", hour)}
                    AND NOT EXISTS (
                        SELECT FROM {{hours}} AS h
                        WHERE (h.series, h.hour) = (wanted, {hour}) AND count > {HOUR_VALUES_MAX}
                    ) OFFSET 0
                ) AS v
                WINDOW in_order AS (ORDER BY event_time, coalesce(receive_time, event_time), {rank_of("v")}, value)
            ) AS points OFFSET 0
        ) AS held GROUP BY 1
    ) AS new USING (series)
    LEFT JOIN LATERAL (
        SELECT count FROM {{hours}} AS h WHERE (h.series, h.hour) = (series.series, {hour}) LIMIT 1
    ) AS h ON true
    LEFT JOIN LATERAL (
        SELECT {SPAN_COLUMNS} FROM {{spans}} AS s WHERE (s.series, s.hour) = (series.series, {hour}) LIMIT 1
    ) AS old ON true,
    LATERAL (SELECT coalesce(h.count, 0) + coalesce(new.uncounted, 0) AS had, coalesce(new.count, 0) AS has) AS counted,
    LATERAL (
        SELECT has BETWEEN had AND {HOUR_VALUES_MAX} AND coalesce(new.others, 0) >= coalesce(old.others, 0),
            has BETWEEN had - coalesce(old.count, 0) AND {HOUR_VALUES_MAX}
    ) AS checked (is_whole, is_known)
    WHERE coalesce(new.count, h.count, old.count) IS NOT NULL"""

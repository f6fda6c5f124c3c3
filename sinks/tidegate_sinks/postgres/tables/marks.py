"""The SQL that reads the points of states and counters, and chooses those that outlast the values. It does no I/O.

The module `holding` explains sensors and spans. A **mark** is a copy of a value that the views of states and counters
need. An hour gets its marks whenever its span is stored, and loses them with it. The views read the marks, and also
the values of the hours that have changed since. The marks alone give the same figures as all values:

- A state keeps each change of its word, the first value after a gap and in each quarter of an hour, and the last one.
- A counter keeps the first two and the last two readings, and those by which an unusual step is judged. Where readings
  between two marks are left out, all steps were plain rises, and the later mark names the earlier one in `follows`.
  Such a stretch passes a number if one of its steps does, so a fall in another hour can still put it in doubt.

New marks are chosen from an hour's marks and values together. So a late value also counts after the others have been
deleted, and a replay counts nothing twice.

Each function takes SQL expressions, and returns a template for `Schema.statement`. A template may refer to `sensor`,
which has an edge, a stream and the series' `ids`. `tidegate_values.counters` has the rule for steps in Python.
"""

from typing import Final

from tidegate_sinks.postgres.tables.holding import (
    HOUR_MS,
    HOUR_VALUES_MAX,
    is_plausible,
    ms,
    next_break,
    rank_of,
    sibling_ids,
)
from tidegate_sinks.postgres.tables.packs import VALUE_COLUMNS, values_of
from tidegate_values.counters import (
    JUMP_FACTOR,
    NEAR_FALLS_MAX,
    NEAR_HOURS,
    NOISE_SHARE,
    NUMBER_MIN,
    PACE_FACTOR,
    SLACK_MS,
    TICK_ERROR,
    TICKS,
)

WORD: Final = "coalesce(text, value::text)"
"""A number that was stored before its field was declared a state has no text."""

MARKS: Final = "{marks}"
_IS_NUMBER: Final = is_plausible("value")
_NUMBER: Final = f"CASE WHEN abs(value) >= {NUMBER_MIN} THEN value ELSE 0 END"
IN_ORDER: Final = "ORDER BY event_time, received, rank, id, series"


def _sorted(direction: str) -> str:
    keys = "event_time", "coalesce(receive_time, event_time)", rank_of("p"), "id"
    return "ORDER BY " + ", ".join(f"{key} {direction}" for key in keys)


def _rows(table: str, condition: str, end: str = "OFFSET 0") -> str:
    """`table` has the marks or the values of the series `wanted`."""
    more = "follows, false" if table == MARKS else "NULL::bigint, true"
    return f"""
            SELECT found.* FROM unnest(sensor.ids) AS wanted, LATERAL (
                SELECT {VALUE_COLUMNS}, {more} FROM {table} AS p WHERE series = wanted AND {condition} {end}
            ) AS found"""


def neighbours(start: str, end: str, *, of_counter: bool) -> list[str]:
    """Queries for the points outside a period that its figures depend on."""
    condition, count = (_IS_NUMBER, 2) if of_counter else ("true", 1)
    return [
        _rows(table, f"{times} AND {condition}", f"{_sorted(direction)} LIMIT {limit}")
        for times, direction, limit, values in (
            (f"event_time < {start}", "DESC", count, values_of("wanted", end=start, nearest="DESC")),
            (f"event_time >= {end}", "ASC", 1, values_of("wanted", start=end, nearest="ASC")),
        )
        for table in (MARKS, values)
    ]


def points(start: str, end: str, changed: str, others: list[str]) -> str:
    """A query for a sensor's points in a period and in other queries, each with what is declared for it.

    `changed` is an array of the hours whose values are read too, in which -infinity stands for the whole period.
    Two readings can be compared if they have the same `basis`.
    """
    first, last = f"greatest(due, {start})", f"CASE WHEN due = '-infinity' THEN {end} ELSE due + interval '1 hour' END"
    values = values_of("wanted", first, last)
    in_hour = f"""event_time >= {first} AND event_time < {last}
                AND NOT EXISTS (
                    SELECT FROM {{hours}} AS h WHERE (h.series, h.hour) = (wanted, due) AND count > {HOUR_VALUES_MAX}
                )"""
    inside = [
        _rows(MARKS, f"event_time >= {start} AND event_time < {end}"),
        f"\n            SELECT v.* FROM unnest({changed}) AS due, LATERAL ({_rows(values, in_hour)}) AS v",
    ]
    return f"""
    WITH k AS MATERIALIZED (
        SELECT declared.*, CASE WHEN kind = 'counter' THEN concat_ws(' ', zero, one, unit) END AS basis
        FROM unnest(sensor.ids) AS wanted, LATERAL (
            SELECT *, (SELECT nullif(unit, '') FROM {{series}} WHERE id = wanted) AS unit,
                lead(since_ms) OVER (ORDER BY since_ms) AS end_ms
            FROM {{kinds}} WHERE series = wanted
        ) AS declared
    )
    SELECT p.*, kind, unit, zero, one, low, high, rate_per_ms, basis FROM (
        SELECT DISTINCT ON (event_time, id, series) {VALUE_COLUMNS}, follows,
            {ms("event_time")} AS time_ms, coalesce(receive_time, event_time) AS received, {rank_of("p")} AS rank
        FROM ({" UNION ALL ".join([*inside, *others])}
        ) AS p ({VALUE_COLUMNS}, follows, is_value)
        ORDER BY event_time, id, series, follows, is_value DESC
    ) AS p LEFT JOIN k ON k.series = p.series AND time_ms >= since_ms AND (time_ms >= end_ms) IS NOT TRUE"""


# --- counters

_LENGTH_MS: Final = f"(time_ms - start_ms + {SLACK_MS})"
_STEP: Final = "(number - start)"
_TOTAL: Final = "(number - zero)"
_WRAPPED: Final = "CASE WHEN start <= high AND number >= low THEN (high - start) + (number - low) END"
_IS_SMALL_FALL: Final = f"(start > number AND start - number <= {NOISE_SHARE} * abs(start - zero))"
_IS_LARGE_RISE: Final = f"({_STEP} > {NOISE_SHARE} * abs(start - zero))"
_IS_BRIDGED: Final = "(follows = start_id AND number >= start)"


def _is_within_rate(increase: str) -> str:
    return f"""({increase} BETWEEN 0 AND rate_per_ms * {_LENGTH_MS} OR EXISTS (
                SELECT FROM unnest(ARRAY{list(TICKS)}::float8[]) AS tick
                WHERE abs({increase} / (one * tick) - 1) < {TICK_ERROR}
                AND abs({_TOTAL} / (one * tick) - floor({_TOTAL} / (one * tick) + 0.5)) < {TICK_ERROR}
            ))"""


def _is_misread(before: str, reading: str, after: str) -> str:
    return f"({before} <= {after} AND {reading} NOT BETWEEN {before} AND {after})"


_IS_EARLIER_TOTAL: Final = f"""event_time <= step.event_time AND {_IS_NUMBER} AND {_NUMBER} <> zero
                AND (event_time, coalesce(receive_time, event_time), {rank_of("p")}, id)
                    < (step.event_time, step.received, step.rank, step.id)"""
_EARLIER_TOTALS: Final = [
    _rows(table, _IS_EARLIER_TOTAL, f"{_sorted('DESC')} LIMIT 1")
    for table in (MARKS, values_of("wanted", end="step.event_time", nearest="DESC"))
]
_IS_TOTAL_BACK: Final = f"""(
            SELECT value > zero AND value <= number FROM ({" UNION ALL ".join(_EARLIER_TOTALS)}
            ) AS p {_sorted("DESC")} LIMIT 1
        )"""
"""It is null if the counter has sent nothing but 0 so far."""
_PACE: Final = (
    f"greatest(0, (start - before) / (start_ms - before_ms + {SLACK_MS}),"
    f" (after - number) / (after_ms - time_ms + {SLACK_MS}))"
)
_AT_PACE: Final = f"{PACE_FACTOR} * {_PACE} * {_LENGTH_MS}"
_OUTCOME: Final = f"""CASE
        WHEN start_basis IS NULL THEN NULL
        WHEN start_basis <> basis THEN 'left out'
        WHEN {_IS_BRIDGED} THEN 'rise'
        WHEN start = zero AND number > zero AND {_IS_TOTAL_BACK}
            THEN CASE WHEN rate_per_ms IS NULL THEN 'unexplained' ELSE 'left out' END
        WHEN rate_per_ms IS NOT NULL THEN CASE
            WHEN (number >= start OR {_IS_SMALL_FALL}) AND {_is_within_rate(f"abs{_STEP}")} THEN 'rise'
            WHEN number < start AND {_is_within_rate(_WRAPPED)} THEN 'rollover'
            WHEN (number < start OR start < zero) AND {_is_within_rate(_TOTAL)} THEN 'reset'
            ELSE 'left out' END
        WHEN {_is_misread("before", "start", "number")} OR {_is_misread("start", "number", "after")} THEN 'unexplained'
        WHEN number >= start AND NOT (start < zero AND zero <= number) THEN CASE
            WHEN {_IS_LARGE_RISE} AND number < after AND {_STEP} > {JUMP_FACTOR} * {_PACE} * {_LENGTH_MS}
                AND (before < start OR start = zero AND {_IS_TOTAL_BACK} IS NULL) THEN 'unexplained'
            ELSE 'rise' END
        WHEN CASE WHEN number > start THEN {_STEP} ELSE {_WRAPPED} END <= greatest({_AT_PACE}, sqrt((high - low) * one))
            THEN CASE WHEN number > start THEN 'rise' ELSE 'rollover' END
        WHEN {_TOTAL} BETWEEN 0 AND {_AT_PACE} AND NOT {_IS_SMALL_FALL} THEN 'reset'
        ELSE 'unexplained' END"""


def _difference(one: str, other: str) -> str:
    return f"{one}::text::numeric - {other}::text::numeric"


_IS_FALL: Final = "(rate_per_ms IS NULL AND number < start AND own IN ('reset', 'unexplained'))"
_FALL_COLUMNS: Final = {
    "peak": "start",
    "trough": "number",
    "hour": "hour_number",
    "lap": "lap",
    "is_unexplained": "own = 'unexplained'",
}


def _fall(column: str) -> str:
    return f"(SELECT {column} FROM falls)[n]"


_IS_UNDONE: Final = f"""EXISTS (
            SELECT FROM generate_series(
                greatest(1, fall_count - {NEAR_FALLS_MAX - 1}),
                least(fall_count + {NEAR_FALLS_MAX}, (SELECT cardinality(peak) FROM falls))
            ) AS n
            WHERE CASE WHEN n <= fall_count
                THEN start < {_fall("peak")} AND {_fall("peak")} <= number AND ({_fall("is_unexplained")} OR is_burst)
                ELSE start <= {_fall("trough")} AND {_fall("trough")} < number AND {_fall("is_unexplained")} END
            AND {_fall("lap")} = lap AND abs({_fall("hour")} - hour_number) <= {NEAR_HOURS}
        )"""


def with_near_hours(start: str, end: str) -> tuple[str, str]:
    """The period whose points `steps` needs."""
    return f"({start} - interval '{NEAR_HOURS} hours')", f"({end} + interval '{NEAR_HOURS} hours')"


def steps(all_points: str, start: str, end: str) -> str:
    """A query for the steps that end in a period, each with its `outcome` and its `increase`.

    `settled_ms` is the time up to which readings can change the outcome. It is infinite while the next one is awaited.
    A step's `own` outcome ignores the falls nearby. A `lap` ends with a rollover or a change of the basis.
    """
    near_start, near_end = with_near_hours(start, end)
    falls = ", ".join(f"array_agg({value} ORDER BY fall_count) AS {name}" for name, value in _FALL_COLUMNS.items())
    return f"""
    WITH near AS MATERIALIZED (
        SELECT event_time, unit, own, start, number, zero, low, high, rate_per_ms, is_burst, next_ms,
            floor(time_ms / {HOUR_MS}) AS hour_number, count(*) FILTER (WHERE {_IS_FALL}) OVER w AS fall_count,
            count(*) FILTER (WHERE own = 'rollover' AND rate_per_ms IS NULL OR start_basis IS DISTINCT FROM basis)
                OVER w AS lap
        FROM (
            SELECT *, {_OUTCOME} AS own, coalesce(after_ms, 'infinity') AS next_ms,
                {_IS_BRIDGED} IS NOT TRUE AND {_IS_LARGE_RISE} AND {_STEP} > {_AT_PACE} AS is_burst
            FROM (
                SELECT *, lag(number) OVER w AS start, lag(time_ms) OVER w AS start_ms, lag(id) OVER w AS start_id,
                    lag(basis) OVER w AS start_basis,
                    CASE WHEN lag(basis, 2) OVER w = basis THEN lag(number, 2) OVER w END AS before,
                    CASE WHEN lead(basis) OVER w = basis THEN lead(number) OVER w END AS after,
                    lag(time_ms, 2) OVER w AS before_ms, lead(time_ms) OVER w AS after_ms
                FROM (SELECT *, {_NUMBER} AS number FROM ({all_points}) AS p WHERE {_IS_NUMBER}) AS readings
                WINDOW w AS ({IN_ORDER})
            ) AS step WHERE kind = 'counter' AND event_time >= {near_start} AND event_time < {near_end} OFFSET 0
        ) AS step WINDOW w AS ({IN_ORDER})
    ), falls AS MATERIALIZED (SELECT {falls} FROM near WHERE {_IS_FALL})
    SELECT unit, outcome, CASE outcome
        WHEN 'rise' THEN {_difference("number", "start")} WHEN 'reset' THEN {_difference("number", "zero")}
        WHEN 'rollover' THEN {_difference("high", "start")} + {_difference("number", "low")} END AS increase,
        CASE WHEN rate_per_ms IS NOT NULL THEN NULL WHEN number < start THEN next_ms WHEN number > start THEN greatest(
            next_ms, (hour_number + {NEAR_HOURS + 1}) * {HOUR_MS}, (SELECT max(next_ms) FROM near WHERE number < start)
        ) END AS settled_ms
    FROM (
        SELECT *, CASE WHEN rate_per_ms IS NULL AND number > start AND own IN ('rise', 'reset')
            AND (SELECT peak IS NOT NULL FROM falls) AND {_IS_UNDONE} THEN 'unexplained' ELSE own END AS outcome
        FROM near WHERE event_time >= {start} AND event_time < {end} OFFSET 0
    ) AS judged"""


# --- storing marks

_HOUR_END: Final = "sensor.hour + interval '1 hour'"
_IS_PLAIN_RISE: Final = f"""start_basis = basis AND number >= start
            AND (number = start OR zero NOT BETWEEN start AND number)
            AND ({_IS_BRIDGED}
                OR CASE WHEN rate_per_ms IS NULL THEN NOT {_IS_LARGE_RISE} ELSE {_is_within_rate(_STEP)} END)"""
_QUARTER_MS: Final = HOUR_MS // 4
_BY_ROLE: Final = f"PARTITION BY is_reading {IN_ORDER}"
_HAS_BREAK: Final = f"(SELECT {next_break('sensor', ms('sensor.hour'))} < {ms(_HOUR_END)})"
# A step is judged by the two readings before its end, and by the one after it.
_CHOSEN: Final = f"""
    SELECT {VALUE_COLUMNS},
        CASE WHEN is_reading AND lag(id) OVER w <> start_id OR {_IS_BRIDGED} THEN lag(id) OVER w END AS follows
    FROM (
        SELECT *, CASE WHEN is_reading THEN
            bool_or(is_unusual) OVER (w ROWS BETWEEN 1 PRECEDING AND 2 FOLLOWING) OR lead(id, 2) OVER w IS NULL
            ELSE is_unusual OR lead(id) OVER w IS NULL END AS is_kept
        FROM (
            SELECT *, CASE WHEN is_reading THEN ({_IS_PLAIN_RISE}) IS NOT TRUE
                ELSE is_new_word OR coalesce({_HAS_BREAK} AND {next_break("sensor", "start_ms")} <= time_ms, false)
                END AS is_unusual
            FROM (
                SELECT *, lag(number) OVER w AS start, lag(time_ms) OVER w AS start_ms, lag(id) OVER w AS start_id,
                    lag(basis) OVER w AS start_basis, lag(run) OVER w IS DISTINCT FROM run AS is_new_word
                FROM (
                    SELECT *, coalesce(kind = 'counter' AND {_IS_NUMBER}, false) AS is_reading,
                        CASE WHEN {_IS_NUMBER} THEN {_NUMBER} END AS number,
                        concat(series, ' ', floor(time_ms / {_QUARTER_MS})::bigint, kind,
                            CASE WHEN kind = 'state' THEN ' ' || {WORD} END) AS run
                    FROM ({points("sensor.hour", _HOUR_END, "ARRAY[sensor.hour]", [])}) AS p
                ) AS p WINDOW w AS ({_BY_ROLE})
            ) AS step
        ) AS judged WINDOW w AS ({_BY_ROLE})
    ) AS chosen WHERE is_kept WINDOW w AS ({_BY_ROLE})"""

STORE_MARKS: Final = f"""
DECLARE
    sensor record;
BEGIN
    IF TG_RELID <> {{spans_name}}::regclass THEN
        RAISE insufficient_privilege USING MESSAGE = 'only the spans of a sink may change its marks';
    ELSIF TG_OP = 'DELETE' THEN
        FOR sensor IN SELECT series, hour FROM changed
            WHERE (SELECT true FROM {{marks}} WHERE series = changed.series LIMIT 1)
        LOOP
            DELETE FROM {{marks}}
            WHERE series = sensor.series AND event_time >= sensor.hour AND event_time < {_HOUR_END};
        END LOOP;
    ELSIF EXISTS (SELECT FROM {{kinds}}) THEN
        FOR sensor IN SELECT * FROM (
            SELECT DISTINCT hour, edge, stream, {sibling_ids("s")} AS ids
            FROM changed, LATERAL (SELECT * FROM {{series}} WHERE id = changed.series LIMIT 1) AS s
        ) AS stored WHERE (SELECT true FROM {{kinds}} WHERE series = ANY(ids) AND kind <> 'measurement' LIMIT 1)
        LOOP
            WITH chosen AS ({_CHOSEN}
            ), removed AS (
                DELETE FROM {{marks}}
                WHERE series = ANY(sensor.ids) AND event_time >= sensor.hour AND event_time < {_HOUR_END}
                AND (series, event_time, id) NOT IN (SELECT series, event_time, id FROM chosen)
            )
            INSERT INTO {{marks}} AS m ({VALUE_COLUMNS}, follows) SELECT * FROM chosen
            ON CONFLICT (series, event_time, id) DO UPDATE
            SET value = excluded.value, bad_quality = excluded.bad_quality, text = excluded.text,
                follows = excluded.follows
            WHERE m IS DISTINCT FROM excluded;
        END LOOP;
    END IF;
    RETURN NULL;
END"""
"""The body of the triggers on the table of spans. So the marks change in the same statement as their spans."""

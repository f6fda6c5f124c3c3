"""The SQL that reads the points of states, and chooses those that outlast the values. It does no I/O.

The module `holding` explains sensors and spans. A **mark** is a copy of a value that the views of states need. An hour
gets its marks whenever its span is stored, and loses them with it. The views read the marks, and also the values of
the hours that have changed since. The marks alone give the same figures as all values. They have each change of the
word, the first value after a gap and in each quarter of an hour, and the last one.

New marks are chosen from an hour's marks and values together. So a late value also counts after the others have been
deleted, and a replay counts nothing twice.

Each function takes SQL expressions, and returns a template for `Schema.statement`. A template may refer to `sensor`,
which has an edge, a stream and the series' `ids`.
"""

from typing import Final

from tidegate_sinks.postgres.tables.holding import (
    HOUR_MS,
    HOUR_VALUES_MAX,
    ms,
    next_break,
    rank_of,
    sibling_ids,
)
from tidegate_sinks.postgres.tables.packs import values_of
from tidegate_sinks.postgres.tables.shapes import VALUE_COLUMNS

WORD: Final = "coalesce(text, value::text)"
"""A number that was stored before its field was declared a state has no text."""

MARKS: Final = "{marks}"
IN_ORDER: Final = "ORDER BY event_time, received, rank, id, series"


def _rows(table: str, condition: str, end: str = "OFFSET 0") -> str:
    """`table` has the marks or the values of the series `wanted`."""
    is_value = table != MARKS
    return f"""
            SELECT found.* FROM unnest(sensor.ids) AS wanted, LATERAL (
                SELECT {VALUE_COLUMNS}, {is_value} FROM {table} AS p WHERE series = wanted AND {condition} {end}
            ) AS found"""


def neighbours(start: str, end: str) -> list[str]:
    """Queries for the points before and after a period."""
    keys = "event_time", "coalesce(receive_time, event_time)", rank_of("p"), "id"
    return [
        _rows(table, times, f"ORDER BY {', '.join(f'{key} {direction}' for key in keys)} LIMIT 1")
        for times, direction, values in (
            (
                f"event_time < {start}",
                "DESC",
                values_of("wanted", end=start, nearest="DESC", rest=f"AND event_time < {start}"),
            ),
            (f"event_time >= {end}", "ASC", values_of("wanted", start=end, nearest="ASC")),
        )
        for table in (MARKS, values)
    ]


def points(start: str, end: str, changed: str, others: list[str]) -> str:
    """A query for a sensor's points in a period and in other queries, each with its kind.

    `changed` is an array of the hours whose values are read too, in which -infinity stands for the whole period.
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
        SELECT declared.* FROM unnest(sensor.ids) AS wanted, LATERAL (
            SELECT *, lead(since_ms) OVER (ORDER BY since_ms) AS end_ms FROM {{kinds}} WHERE series = wanted
        ) AS declared
    )
    SELECT p.*, kind FROM (
        SELECT DISTINCT ON (event_time, id, series) {VALUE_COLUMNS},
            {ms("event_time")} AS time_ms, coalesce(receive_time, event_time) AS received, {rank_of("p")} AS rank
        FROM ({" UNION ALL ".join([*inside, *others])}
        ) AS p ({VALUE_COLUMNS}, is_value)
        ORDER BY event_time, id, series, is_value DESC
    ) AS p LEFT JOIN k ON k.series = p.series AND time_ms >= since_ms AND (time_ms >= end_ms) IS NOT TRUE"""


_HOUR_END: Final = "sensor.hour + interval '1 hour'"
_QUARTER_MS: Final = HOUR_MS // 4
_HAS_BREAK: Final = f"(SELECT {next_break('sensor', ms('sensor.hour'))} < {ms(_HOUR_END)})"
_HOLDS_BRIEFLY: Final = f"EXISTS (SELECT FROM {{holds}} WHERE series = ANY(sensor.ids) AND hold_ms < {HOUR_MS})"
"""A word may then stop holding between any two values of an hour, so each of them is a mark."""
_CHOSEN: Final = f"""
    SELECT {VALUE_COLUMNS} FROM (
        SELECT *, lag(time_ms) OVER w AS start_ms,
            lag(run) OVER w IS DISTINCT FROM run OR lead(id) OVER w IS NULL AS is_end
        FROM (
            SELECT *, concat(series, ' ', floor(time_ms / {_QUARTER_MS})::bigint, kind,
                CASE WHEN kind = 'state' THEN ' ' || {WORD} END) AS run
            FROM ({points("sensor.hour", _HOUR_END, "ARRAY[sensor.hour]", [])}) AS p
        ) AS p WINDOW w AS ({IN_ORDER})
    ) AS step WHERE is_end OR {_HOLDS_BRIEFLY}
        OR {_HAS_BREAK} AND {next_break("sensor", "start_ms")} <= time_ms"""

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
        ) AS stored WHERE (SELECT true FROM {{kinds}} WHERE series = ANY(ids) AND kind = 'state' LIMIT 1)
        LOOP
            WITH chosen AS ({_CHOSEN}
            ), removed AS (
                DELETE FROM {{marks}}
                WHERE series = ANY(sensor.ids) AND event_time >= sensor.hour AND event_time < {_HOUR_END}
                AND (series, event_time, id) NOT IN (SELECT series, event_time, id FROM chosen)
            )
            INSERT INTO {{marks}} AS m ({VALUE_COLUMNS}) SELECT * FROM chosen
            ON CONFLICT (series, event_time, id) DO UPDATE
            SET value = excluded.value, bad_quality = excluded.bad_quality, text = excluded.text
            WHERE m IS DISTINCT FROM excluded;
        END LOOP;
    END IF;
    RETURN NULL;
END"""
"""The body of the triggers on the table of spans. So the marks change in the same statement as their spans."""

"""The SQL that decides for how long a state's word holds, and the views of states. It does no I/O.

The module `marks` explains where the points come from. Each function returns a template for `Schema.statement`.
"""

from typing import Final

from tidegate_sinks.postgres.tables.holding import (
    HOUR_MS,
    held_until,
    hold_of,
    is_plausible_time,
    ms,
    next_break,
    shortest_hold,
)
from tidegate_sinks.postgres.tables.kind_views import (
    CHANGED,
    END,
    LABELS,
    MORE_NAMES,
    NAMES,
    START,
    Period,
    hours_in,
    is_final,
    periods_of,
    rows_of,
    sensors_of,
)
from tidegate_sinks.postgres.tables.marks import IN_ORDER, MARKS, WORD, neighbours, points
from tidegate_sinks.postgres.tables.mixes import unless_mixed
from tidegate_sinks.postgres.tables.packs import values_of
from tidegate_sinks.postgres.tables.summary_definitions import newest_of
from tidegate_values.holding import MEASUREMENT_MS

_FIRST_TIMES: Final = ", ".join(
    f"(SELECT min(event_time) FROM {table} AS p WHERE series = successor AND event_time >= held.event_time)"
    for table in (MARKS, values_of("successor", start="held.event_time", nearest="ASC"))
)
_SUCCEEDED_MS: Final = f"(SELECT {ms(f'min(least({_FIRST_TIMES}))')} FROM unnest(sensor.successors) AS successor)"


def holds(all_points: str, start: str, end: str) -> str:
    """A query for the words that hold before the end of a period, from `time_ms` to `until_ms`.

    `sensor.successors` has the series on other topics that may have taken over the sensor's name.
    """
    undisturbed_ms = f"(SELECT least({ms('now()')}, {next_break('sensor', f'{ms(start)} - {MEASUREMENT_MS}')}))"
    hold_ms = hold_of("sensor", "held.series", "time_ms", ms("received"))
    return f"""
    SELECT word, event_time, received, rank, id, series, time_ms, next_ms,
        CASE WHEN next_ms <= least(time_ms + {shortest_hold("sensor", "sensor.ids")}, {undisturbed_ms}) THEN next_ms
        ELSE {held_until("sensor", "time_ms", "next_ms", hold_ms)} END AS until_ms
    FROM (
        SELECT *, coalesce(own_next_ms, {_SUCCEEDED_MS}) AS next_ms FROM (
            SELECT *, {WORD} AS word, lead(time_ms) OVER ({IN_ORDER}) AS own_next_ms FROM ({all_points}) AS p
        ) AS held WHERE kind = 'state' AND word IS NOT NULL AND event_time < {end} OFFSET 0
    ) AS held OFFSET 0"""


def periods(all_holds: str) -> str:
    """A query that merges the holds of one word that follow each other without a pause."""
    return f"""
    SELECT word, min(time_ms) AS from_ms, max(until_ms) AS to_ms FROM (
        SELECT *, count(*) FILTER (WHERE is_first) OVER ({IN_ORDER}) AS number FROM (
            SELECT *, lag(word) OVER w <> word OR lag(until_ms) OVER w < time_ms AS is_first
            FROM ({all_holds}) AS holds WHERE until_ms > time_ms OR next_ms IS NULL WINDOW w AS ({IN_ORDER})
        ) AS marked
    ) AS numbered GROUP BY number, word ORDER BY number"""


def points_of(start: str, end: str) -> str:
    """A query for the points in a period, and those next to it."""
    changed = f"ARRAY({CHANGED} AND due >= {start} AND due < {end} UNION {CHANGED} AND due = '-infinity')"
    return points(start, end, changed, neighbours(start, end))


_LONGEST_HOLD: Final = f"""(
        SELECT max({hold_of("sensor", "id", "time_ms", "time_ms")})
        FROM unnest(sensor.ids) AS id, unnest(ARRAY[{ms("hour")}, {ms("hour")} + {HOUR_MS}]) AS time_ms
    )"""
# An hour that has only words is not in the table of hours. Its last word is carried into the silent hours after it.
_STATE_HOURS: Final = f"""
    SELECT generate_series(hour, CASE WHEN next_hour = hour + interval '1 hour' THEN hour ELSE greatest(hour, least(
        next_hour - interval '1 hour',
        to_timestamp(least({ms("hour")} + {HOUR_MS} + {_LONGEST_HOLD}, {ms("now()")}) / 1000),
        CASE WHEN next_hour <= now() OR cardinality(sensor.successors) > 0 THEN NULL
            ELSE coalesce(complete_up_to, hour) END
    )) END, '1 hour') AS hour
    FROM (
        SELECT hour, lead(hour) OVER (ORDER BY hour) AS next_hour FROM ({hours_in("{hours}")}
        UNION {hours_in("{spans}")}
        UNION {CHANGED}
        ) AS known WHERE {is_plausible_time("hour")}
    ) AS known"""


def _states(view: str, period: Period) -> str:
    all_points = points_of(START, END)
    query = f"""
    SELECT word, sum(held_ms) / 1000 AS duration_s FROM ({holds(all_points, START, END)}
    ) AS holds, LATERAL (SELECT least(until_ms, {ms(END)}) - greatest(time_ms, {ms(START)}) AS held_ms) AS clipped
    WHERE held_ms > 0 GROUP BY 1"""
    return f"""
CREATE OR REPLACE VIEW {{{view}}} AS
SELECT {LABELS[period]}, {NAMES}, word, {unless_mixed("duration_s", START, END)} AS duration_s,
    {is_final(f"{END} <= complete_up_to", START, END)}, {MORE_NAMES}
FROM {sensors_of("state")},
{periods_of(period, _STATE_HOURS)},
{rows_of("total", {"word": "text", "duration_s": "float8"}, query)}"""


_EVER: Final = "timestamptz '1970-01-01 00:00Z'", "timestamptz '2101-01-01 00:00Z'"
_ALL_PERIODS: Final = periods(holds(points(*_EVER, f"ARRAY({CHANGED})", []), *_EVER))
_IS_STATE: Final = f"""(
    SELECT kind = 'state' FROM {{kinds}} WHERE series = s.id AND since_ms <= {ms("newest.event_time")}
    ORDER BY since_ms DESC LIMIT 1
)"""

STATE_VIEWS: Final = {
    "current_states": f"""
CREATE OR REPLACE VIEW {{current_states}} AS
SELECT {NAMES}, CASE WHEN NOT is_dead THEN {WORD} END AS word,
    CASE WHEN is_dead THEN 'stale' ELSE coalesce(bad_quality, 'good') END AS quality,
    CASE WHEN is_dead THEN death_time ELSE event_time END AS event_time,
    CASE WHEN is_dead THEN death_received ELSE receive_time END AS receive_time, {MORE_NAMES}
FROM {{series}} AS s, {newest_of(_IS_STATE, "{marks}")}
WHERE s.id IN (SELECT series FROM {{kinds}} WHERE kind = 'state')""",
    "state_periods": f"""
CREATE OR REPLACE VIEW {{state_periods}} AS
SELECT from_time, {unless_mixed("to_time", "least(from_time + interval '1 ms', to_time)", "to_time")} AS to_time,
    {NAMES}, word,
    {is_final("to_time < complete_up_to", "from_time", "to_time")}, {MORE_NAMES}
FROM {sensors_of("state")},
{rows_of("held", {"word": "text", "from_ms": "float8", "to_ms": "float8"}, _ALL_PERIODS)},
LATERAL (SELECT to_timestamp(from_ms / 1000) AS from_time, to_timestamp(to_ms / 1000) AS to_time) AS period""",
    "hourly_states": _states("hourly_states", "hour"),
    "daily_states": _states("daily_states", "day"),
}

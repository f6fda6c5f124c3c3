"""The SQL that defines the tables and views of states and counters. `Schema.statement` fills in the names.

The module `marks` explains where their points come from. A view first lists a sensor's hours or days, so that a
condition on the time applies before any point is read. Each such list, and each result, is one row of arrays, because
`without_jit` takes only one row.
"""

from typing import Final, Literal

from tidegate_sinks.postgres.tables.holding import (
    data_topic,
    is_plausible_time,
    is_sparkplug,
    ms,
    sibling_ids,
    without_jit,
)
from tidegate_sinks.postgres.tables.marks import (
    STORE_MARKS,
    WORD,
    holds,
    neighbours,
    periods,
    points,
    steps,
    with_near_hours,
)
from tidegate_sinks.postgres.tables.summary_definitions import HAS_SAME_NAME, IS_UP_TO_DATE, newest_of

KIND_TABLES: Final = {
    # A row is in force until the next one of its series. The numbers are those of `tidegate_values.counters.Counter`.
    "kinds": """
CREATE TABLE IF NOT EXISTS {kinds} (
    series bigint, since_ms bigint, kind text NOT NULL, zero double precision, one double precision,
    low double precision, high double precision, rate_per_ms double precision,
    PRIMARY KEY (series, since_ms)
)""",
    "marks": """
CREATE TABLE IF NOT EXISTS {marks} (
    series bigint, event_time timestamptz, id bigint, receive_time timestamptz,
    value double precision, follows bigint, bad_quality text, text text,
    PRIMARY KEY (series, event_time, id)
)""",
}

# Planning would take longer than storing an hour's marks. The one plan must also suit tables that have grown since.
KIND_FUNCTIONS: Final = {
    "marking": (
        """() RETURNS trigger
SECURITY DEFINER SET search_path FROM CURRENT
SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET jit = off""",
        STORE_MARKS,
    )
}
ADD_MARK_TRIGGERS: Final = ";".join(
    f"""
DROP TRIGGER IF EXISTS tidegate_mark_{action.lower()}s ON {{spans}};
CREATE TRIGGER tidegate_mark_{action.lower()}s AFTER {action} ON {{spans}}
REFERENCING {rows} TABLE AS changed EXECUTE FUNCTION {{marking}}()"""
    for action, rows in (("INSERT", "NEW"), ("UPDATE", "NEW"), ("DELETE", "OLD"))
)

_Period = Literal["hour", "day"]
_START: Final = "period.from_time"
_END: Final = "period.to_time"
_LENGTHS: Final = {"hour": "interval '1 hour'", "day": "interval '24 hours'"}
_LABELS: Final = {"hour": f"{_START} AS hour", "day": f"({_START} AT TIME ZONE 'UTC')::date AS day"}

_CHANGED: Final = "SELECT DISTINCT due FROM {changes} WHERE series = ANY(sensor.ids)"


def _declares(series: str, kind: str) -> str:
    return (
        f"NOT {is_sparkplug(series, 'DEATH')} AND {series}.id IN (SELECT series FROM {{kinds}} WHERE kind = '{kind}')"
    )


def _one_row(name: str, columns: dict[str, str], query: str) -> str:
    nulls = ", ".join(f"NULL::{kind}" for kind in columns.values())
    return f"LATERAL ({without_jit(query, nulls, 'now()')}\n) AS {name} ({', '.join(columns)})"


def _rows(name: str, columns: dict[str, str], query: str) -> str:
    """The rows of a query that has these columns and types, in a form that the planner takes for cheap."""
    gathered = f"SELECT {', '.join(f'array_agg({column})' for column in columns)} FROM ({query}\n) AS found"
    arrays = {f"{name}_{column}s": f"{kind}[]" for column, kind in columns.items()}
    return f"{_one_row(f'{name}s', arrays, gathered)},\nunnest({', '.join(arrays)}) AS {name} ({', '.join(columns)})"


def _sensors(kind: str) -> str:
    """One series `s` for each sensor of a kind, with the `sensor`, and what `_is_final` needs about its edge."""
    query = f"""
    SELECT s.edge, s.stream, {sibling_ids("s")},
        ARRAY(SELECT id FROM {{series}} AS other WHERE s.is_named AND {HAS_SAME_NAME})
    WHERE s.id <= ALL({sibling_ids("s", _declares("sibling", kind))})"""
    columns = {"edge": "text", "stream": "text", "ids": "bigint[]", "successors": "bigint[]"}
    return f"""(SELECT * FROM {{series}} AS s WHERE {_declares("s", kind)}) AS s
LEFT JOIN (SELECT edge, min(complete_up_to) AS complete_up_to FROM {{complete}} GROUP BY 1) AS complete USING (edge)
LEFT JOIN (
    SELECT edge, array_agg(DISTINCT date_trunc('hour', event_time, 'UTC')) AS hours FROM {{rejected}} GROUP BY 1
) AS set_aside USING (edge),
{_one_row("sensor", columns, query)}"""


def _is_final(is_complete: str, start: str, end: str) -> str:
    """An event that was set aside in the hour before a period may change the period too."""
    return f"""coalesce({is_complete}, false) AND {IS_UP_TO_DATE} AND (set_aside.hours IS NULL OR NOT EXISTS (
        SELECT FROM unnest(set_aside.hours) AS hour WHERE hour > {start} - interval '2 hours' AND hour < {end}
    )) AS final"""


def _periods(period: _Period, hours: str) -> str:
    query = f"""
    SELECT DISTINCT date_trunc('{period}', hour, 'UTC') AS time FROM ({hours}
    ) AS hours WHERE {is_plausible_time("hour")}"""
    return f"""{_rows("start", {"time": "timestamptz"}, query)},
LATERAL (SELECT start.time AS from_time, start.time + {_LENGTHS[period]} AS to_time) AS period"""


def _hours_in(table: str) -> str:
    return f"""
        SELECT hour FROM unnest(sensor.ids) AS id, LATERAL (SELECT hour FROM {table} WHERE series = id OFFSET 0) AS h"""


def _points_of(start: str, end: str, *, of_counter: bool) -> str:
    changed = f"ARRAY({_CHANGED} AND due >= {start} AND due < {end} UNION {_CHANGED} AND due = '-infinity')"
    return points(start, end, changed, neighbours(start, end, of_counter=of_counter))


_NAMES: Final = f"s.edge, s.device, {data_topic('s')} AS topic, s.field"
_MORE_NAMES: Final = "s.stream, s.source, s.plain_field"


def _counters(view: str, period: _Period) -> str:
    counts = {"rollovers": "rollover", "resets": "reset", "left_out": "left out", "unexplained": "unexplained"}
    near = with_near_hours(_START, _END)
    query = f"""
    SELECT unit, CASE WHEN bool_or(outcome = 'unexplained') THEN NULL ELSE sum(increase)::float8 END AS increase,
        {", ".join(f"count(*) FILTER (WHERE outcome = '{outcome}') AS {name}" for name, outcome in counts.items())},
        max(settled_ms) AS settled_ms
    FROM ({steps(_points_of(*near, of_counter=True), _START, _END)}
    ) AS steps GROUP BY 1"""
    columns = {"unit": "text", "increase": "float8", **dict.fromkeys(counts, "bigint"), "settled_ms": "float8"}
    is_complete = f"{_END} <= complete_up_to AND (settled_ms > {ms('complete_up_to')}) IS NOT TRUE"
    return f"""
CREATE OR REPLACE VIEW {{{view}}} AS
SELECT {_LABELS[period]}, {_NAMES}, increase, total.unit, {", ".join(counts)},
    {_is_final(is_complete, *near)}, {_MORE_NAMES}
FROM {_sensors("counter")},
{_periods(period, _hours_in("{hours}") + f" UNION {_CHANGED}")},
{_rows("total", columns, query)}"""


# An hour that has only words is not in the table of hours. A word is carried into the next 24 hours.
_STATE_HOURS: Final = f"""
    SELECT generate_series(hour, least(hour + interval '24 hours', next_hour - interval '1 hour'), '1 hour') AS hour
    FROM (
        SELECT hour, lead(hour) OVER (ORDER BY hour) AS next_hour FROM ({_hours_in("{hours}")}
        UNION {_hours_in("{spans}")}
        UNION {_CHANGED}
        ) AS known WHERE {is_plausible_time("hour")}
    ) AS known"""


def _states(view: str, period: _Period) -> str:
    all_points = _points_of(_START, _END, of_counter=False)
    query = f"""
    SELECT word, sum(held_ms) / 1000 AS duration_s FROM ({holds(all_points, _START, _END)}
    ) AS holds, LATERAL (SELECT least(until_ms, {ms(_END)}) - greatest(time_ms, {ms(_START)}) AS held_ms) AS clipped
    WHERE held_ms > 0 GROUP BY 1"""
    return f"""
CREATE OR REPLACE VIEW {{{view}}} AS
SELECT {_LABELS[period]}, {_NAMES}, word, duration_s,
    {_is_final(f"{_END} <= complete_up_to", _START, _END)}, {_MORE_NAMES}
FROM {_sensors("state")},
{_periods(period, _STATE_HOURS)},
{_rows("total", {"word": "text", "duration_s": "float8"}, query)}"""


_EVER: Final = "timestamptz '1970-01-01 00:00Z'", "timestamptz '2101-01-01 00:00Z'"
_ALL_PERIODS: Final = periods(holds(points(*_EVER, f"ARRAY({_CHANGED})", []), *_EVER))
_IS_STATE: Final = f"""(
    SELECT kind = 'state' FROM {{kinds}} WHERE series = s.id AND since_ms <= {ms("newest.event_time")}
    ORDER BY since_ms DESC LIMIT 1
)"""

KIND_VIEWS: Final = {
    "current_states": f"""
CREATE OR REPLACE VIEW {{current_states}} AS
SELECT {_NAMES}, CASE WHEN NOT is_dead THEN {WORD} END AS word,
    CASE WHEN is_dead THEN 'stale' ELSE coalesce(bad_quality, 'good') END AS quality,
    CASE WHEN is_dead THEN death_time ELSE event_time END AS event_time,
    CASE WHEN is_dead THEN death_received ELSE receive_time END AS receive_time, {_MORE_NAMES}
FROM {{series}} AS s, {newest_of(_IS_STATE, "{marks}")}
WHERE s.id IN (SELECT series FROM {{kinds}} WHERE kind = 'state')""",
    "state_periods": f"""
CREATE OR REPLACE VIEW {{state_periods}} AS
SELECT from_time, to_time, {_NAMES}, word,
    {_is_final("to_time < complete_up_to", "from_time", "to_time")}, {_MORE_NAMES}
FROM {_sensors("state")},
{_rows("held", {"word": "text", "from_ms": "float8", "to_ms": "float8"}, _ALL_PERIODS)},
LATERAL (SELECT to_timestamp(from_ms / 1000) AS from_time, to_timestamp(to_ms / 1000) AS to_time) AS period""",
    "hourly_states": _states("hourly_states", "hour"),
    "daily_states": _states("daily_states", "day"),
    "hourly_counters": _counters("hourly_counters", "hour"),
    "daily_counters": _counters("daily_counters", "day"),
}
"""The first eight letters of all relations differ, because PostgreSQL may truncate a name after them."""

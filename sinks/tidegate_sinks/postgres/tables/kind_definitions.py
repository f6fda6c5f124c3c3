"""The SQL that defines the tables and views of states and counters. `Schema.statement` fills in the names."""

from typing import Final

from tidegate_sinks.postgres.tables.holding import (
    ms,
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
from tidegate_sinks.postgres.tables.marks import (
    STORE_MARKS,
    steps,
    with_near_hours,
)
from tidegate_sinks.postgres.tables.mixes import unless_mixed
from tidegate_sinks.postgres.tables.states import STATE_VIEWS, points_of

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
    "increases": """
CREATE TABLE IF NOT EXISTS {increases} (series bigint, hour timestamptz, PRIMARY KEY (series, hour))""",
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


def _counters(view: str, period: Period) -> str:
    counts = {"rollovers": "rollover", "resets": "reset", "left_out": "left out", "unexplained": "unexplained"}
    near = with_near_hours(START, END)
    query = f"""
    SELECT unit, CASE WHEN bool_or(outcome = 'unexplained') THEN NULL ELSE sum(increase)::float8 END AS increase,
        {", ".join(f"count(*) FILTER (WHERE outcome = '{outcome}') AS {name}" for name, outcome in counts.items())},
        max(settled_ms) AS settled_ms
    FROM ({steps(points_of(*near, of_counter=True), START, END)}
    ) AS steps GROUP BY 1"""
    columns = {"unit": "text", "increase": "float8", **dict.fromkeys(counts, "bigint"), "settled_ms": "float8"}
    is_complete = f"{END} <= complete_up_to AND (settled_ms > {ms('complete_up_to')}) IS NOT TRUE"
    return f"""
CREATE OR REPLACE VIEW {{{view}}} AS
SELECT {LABELS[period]}, {NAMES}, {unless_mixed("increase", START, END)} AS increase,
    total.unit, {", ".join(counts)},
    {is_final(is_complete, *near)}, {MORE_NAMES}
FROM {sensors_of("counter")},
{periods_of(period, hours_in("{hours}") + f" UNION {CHANGED}")},
{rows_of("total", columns, query)}"""


KIND_VIEWS: Final = {
    **STATE_VIEWS,
    "hourly_counters": _counters("hourly_counters", "hour"),
    "daily_counters": _counters("daily_counters", "day"),
}
"""The first eight letters of all relations differ, because PostgreSQL may truncate a name after them."""

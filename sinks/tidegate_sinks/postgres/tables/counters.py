"""The SQL that stores the increases of counters, and the views that add them up. It does no I/O, and judges no step.

The sink counts one hour of a sensor at a time, with `tidegate_values.counters`. A reading may wait for later ones, so
counting an hour can settle the steps of earlier hours. A row of the table of increases has the steps of one `hour` that
were settled while the hour `counted_in` was counted. So counting an hour again replaces exactly its own rows. The steps
of readings that still wait are `counted_in` infinity. The row in which both hours are the same also has a checkpoint.

The table of **uncounted** hours is the sink's queue. Writers append to it. Triggers add others' changes.

Each function takes SQL expressions, and returns a template for `Schema.statement`. A template may refer to `sensor`,
which has the series' `ids`. The module `holding` explains sensors and points.
"""

from enum import IntEnum
from typing import Final

from tidegate_sinks.postgres.tables.holding import point_of
from tidegate_sinks.postgres.tables.hourly import LAST_DUE, summary_of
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
    one_row,
    periods_of,
    rows_of,
    sensors_of,
)
from tidegate_sinks.postgres.tables.mixes import unless_mixed
from tidegate_sinks.postgres.tables.packs import values_in_hour
from tidegate_sinks.postgres.tables.phrases import AS_OWNER
from tidegate_sinks.postgres.tables.shapes import samples_of


class Extent(IntEnum):
    """What a row of the queue asks for. The numbers are stored."""

    APPENDED = 0
    """Values were added to an hour, none of them before `since`."""
    HOUR = 1
    """Anything may have changed in the hour, or before it."""
    ONWARD = 2
    """The same holds for all later hours. From -infinity, this begins with the day of the oldest value."""
    FORMER = 3
    """The figures that the view of 0.6.0 computes are not stored yet, from `since` on. See `former_figures`."""


COUNTER_TABLES: Final = {
    # The arrays are `tidegate_values.counters.Period`: the steps as a part of their hour, and of their day.
    # The checkpoint has the hour's number of readings, the time on which its first step depends, and where it ends.
    "increases": """
CREATE TABLE IF NOT EXISTS {increases} (
    series bigint, hour timestamptz, counted_in timestamptz, in_hour numeric[], in_day numeric[], waits boolean,
    count bigint, from_ms double precision, last_point double precision[], state text,
    PRIMARY KEY (series, hour, counted_in), UNIQUE (series, counted_in, hour)
)""",
    "uncounted": """
CREATE TABLE IF NOT EXISTS {uncounted} (
    series bigint, since timestamptz, extent integer, writer bigint DEFAULT txid_current(),
    PRIMARY KEY (series, since, extent, writer)
)""",
}


def is_counter(series: str) -> str:
    """Whether a series is or has been a counter."""
    return f"(SELECT true FROM {{kinds}} AS k WHERE k.series = {series} AND kind = 'counter' LIMIT 1)"


def of_sensor(table: str, condition: str, end: str = "OFFSET 0") -> str:
    """A FROM clause with the sensor's rows `one` in a table. `end` applies to each series `wanted`."""
    return f"""FROM unnest(sensor.ids) AS wanted,
            LATERAL (SELECT * FROM {table} AS t WHERE series = wanted AND {condition} {end}) AS one"""


def readings_in(hour: str) -> str:
    """The number of good values that the sensor has had in an hour, also if they were deleted since."""
    return f"""(SELECT sum(greatest(
        (SELECT count FROM ({summary_of("wanted", hour)}) AS summary),
        (SELECT count FROM {{spans}} AS t WHERE (series, hour) = (wanted, {hour}))
    ))::bigint FROM unnest(sensor.ids) AS wanted)"""


def start_before(hour: str, is_resumed: str = "false") -> str:
    """A query for the sensor's last reading before an hour: its `series`, its `point`, and its `state` if known.

    If the hour `is_resumed`, that is its own checkpoint.
    """
    has_state, last = f"hour <= {hour} AND (hour < {hour} OR {is_resumed}) AND state IS NOT NULL", "DESC LIMIT 1"
    good = samples_of("wanted", f"WHERE event_time < {hour} AND value IS NOT NULL ORDER BY event_time {last}")
    return f"""
        SELECT series, last_point AS point, state {of_sensor("{increases}", has_state, f"ORDER BY hour {last}")}
        UNION ALL SELECT series, last_good, NULL
        {of_sensor("{spans}", f"hour < {hour} AND last_good IS NOT NULL", f"ORDER BY hour {last}")}
        UNION ALL SELECT series, {point_of("one")}, NULL
        {of_sensor(good, "true")}
        ORDER BY point DESC, state LIMIT 1"""


_LIST: Final = "INSERT INTO {uncounted} SELECT"
_IS_FORMER: Final = (
    f"(SELECT true FROM {{uncounted}} WHERE series = changed.series AND extent = {Extent.FORMER} LIMIT 1)"
)
# After a user's DELETE, the next step begins at another reading. Retention leaves that step as it is.
# The view of 0.6.0 reads a closed hour from its marks, so it gets some until its figures are stored.
_NOTICE: Final = f"""
BEGIN
    IF TG_RELID = {{kinds_name}}::regclass THEN
        IF 'counter' IN (old.kind, new.kind) THEN
            {_LIST} coalesce(new.series, old.series), '-infinity', {Extent.ONWARD} ON CONFLICT DO NOTHING;
        END IF;
    ELSIF TG_RELID <> {{spans_name}}::regclass THEN
        RAISE insufficient_privilege USING MESSAGE = 'only the tables of a sink may change its increases';
    ELSIF TG_OP = 'DELETE' THEN
        WITH gone AS (
            DELETE FROM {{increases}} WHERE ctid = ANY(ARRAY(SELECT one.ctid FROM changed, LATERAL (
                SELECT ctid FROM {{increases}} WHERE (series, counted_in) = (changed.series, changed.hour) OFFSET 0
            ) AS one)) RETURNING series, counted_in
        ) {_LIST} series, counted_in, {Extent.HOUR} FROM gone
        WHERE current_setting('tidegate.upkeep', true) IS DISTINCT FROM 'on' ON CONFLICT DO NOTHING;
    ELSIF to_regclass({{former_name}}) IS NOT NULL THEN
        INSERT INTO {{marks}} (series, event_time, id, receive_time, value) SELECT v.* FROM changed, LATERAL (
            SELECT series, event_time, id, receive_time, value {values_in_hour("changed.series", "changed.hour")}
            AND {_IS_FORMER} OFFSET 0
        ) AS v ON CONFLICT DO NOTHING;
    END IF;
    RETURN NULL;
END"""
COUNTER_FUNCTIONS: Final = {
    "tallying": (f"() RETURNS trigger {AS_OWNER} SET jit = off SET enable_seqscan = off", _NOTICE)
}

_STALE_HOURS: Final = f"SELECT array_agg(DISTINCT date_trunc('hour', since, 'UTC')) {of_sensor('{uncounted}', 'true')}"
_COUNTS: Final = "rollovers", "resets", "left_out", "unexplained"


def _view(name: str, period: Period) -> str:
    """A period has no number while one of its past hours waits to be counted. An unknown step spoils each unit."""
    counts = ", ".join(f"sum(in_{period}[{at}])::bigint AS {count}" for at, count in enumerate(_COUNTS, 2))
    query = f"""
    SELECT (SELECT nullif(unit, '') FROM {{series}} WHERE id = series) AS unit, {counts}, bool_or(waits) AS waits,
        CASE WHEN sum(sum(in_{period}[5])) OVER () = 0 AND NOT EXISTS (
            SELECT FROM unnest(stale.hours) AS hour WHERE hour >= {START} AND hour < least({END}, {LAST_DUE})
        ) THEN sum(in_{period}[1])::float8 END AS increase
    {of_sensor("{increases}", f"hour >= {START} AND hour < {END} AND in_hour IS NOT NULL")} GROUP BY 1"""
    columns = {"unit": "text", "increase": "float8", **dict.fromkeys(_COUNTS, "bigint"), "waits": "boolean"}
    is_complete = f"{END} <= complete_up_to AND waits IS NOT TRUE AND ({END} > ANY(stale.hours)) IS NOT TRUE"
    return f"""
CREATE OR REPLACE VIEW {{{name}}} AS
SELECT {LABELS[period]}, {NAMES}, {unless_mixed("increase", START, END)} AS increase, total.unit, {", ".join(_COUNTS)},
    {is_final(is_complete, START, END)}, {MORE_NAMES}
FROM {sensors_of("counter")},
{one_row("stale", {"hours": "timestamptz[]"}, _STALE_HOURS)},
{periods_of(period, hours_in("{hours}") + f" UNION {CHANGED}")},
{rows_of("total", columns, query)}"""


COUNTER_VIEWS: Final = {
    "hourly_counters": _view("hourly_counters", "hour"),
    "daily_counters": _view("daily_counters", "day"),
}

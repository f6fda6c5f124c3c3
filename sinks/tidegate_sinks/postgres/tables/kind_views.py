"""The parts that the views of states and counters share. Each function returns a template for `Schema.statement`.

A view first lists a sensor's hours or days, so that a condition on the time applies before any point is read. Each such
list, and each result, is one row of arrays, because `without_jit` takes only one row.
"""

from typing import Final, Literal

from tidegate_sinks.postgres.tables.holding import data_topic, is_plausible_time, is_sparkplug, sibling_ids, without_jit
from tidegate_sinks.postgres.tables.mixes import join_mixes
from tidegate_sinks.postgres.tables.summary_definitions import HAS_SAME_NAME, IS_UP_TO_DATE

Period = Literal["hour", "day"]
START: Final = "period.from_time"
END: Final = "period.to_time"
_LENGTHS: Final = {"hour": "interval '1 hour'", "day": "interval '24 hours'"}
LABELS: Final = {"hour": f"{START} AS hour", "day": f"({START} AT TIME ZONE 'UTC')::date AS day"}

CHANGED: Final = "SELECT DISTINCT due FROM {changes} WHERE series = ANY(sensor.ids)"


def _declares(series: str, kind: str) -> str:
    return (
        f"NOT {is_sparkplug(series, 'DEATH')} AND {series}.id IN (SELECT series FROM {{kinds}} WHERE kind = '{kind}')"
    )


def one_row(name: str, columns: dict[str, str], query: str) -> str:
    """The only row of a query that has these columns and types, in a form that the planner takes for cheap."""
    nulls = ", ".join(f"NULL::{kind}" for kind in columns.values())
    return f"LATERAL ({without_jit(query, nulls, 'now()')}\n) AS {name} ({', '.join(columns)})"


def rows_of(name: str, columns: dict[str, str], query: str) -> str:
    """The rows of a query that has these columns and types, in a form that the planner takes for cheap."""
    gathered = f"SELECT {', '.join(f'array_agg({column})' for column in columns)} FROM ({query}\n) AS found"
    arrays = {f"{name}_{column}s": f"{kind}[]" for column, kind in columns.items()}
    return f"{one_row(f'{name}s', arrays, gathered)},\nunnest({', '.join(arrays)}) AS {name} ({', '.join(columns)})"


def sensors_of(kind: str) -> str:
    """One series `s` for each sensor of a kind, with the `sensor`, and what `is_final` needs about its edge."""
    query = f"""
    SELECT s.edge, s.stream, {sibling_ids("s")},
        ARRAY(SELECT id FROM {{series}} AS other WHERE s.is_named AND {HAS_SAME_NAME})
    WHERE s.id <= ALL({sibling_ids("s", _declares("sibling", kind))})"""
    columns = {"edge": "text", "stream": "text", "ids": "bigint[]", "successors": "bigint[]"}
    return f"""(SELECT * FROM {{series}} AS s WHERE {_declares("s", kind)}) AS s
LEFT JOIN (SELECT edge, min(complete_up_to) AS complete_up_to FROM {{complete}} GROUP BY 1) AS complete USING (edge)
LEFT JOIN (
    SELECT edge, array_agg(DISTINCT date_trunc('hour', event_time, 'UTC')) AS hours FROM {{rejected}} GROUP BY 1
) AS set_aside USING (edge)
{join_mixes("s")},
{one_row("sensor", columns, query)}"""


def is_final(is_complete: str, start: str, end: str) -> str:
    """An event that was set aside in the hour before a period may change the period too."""
    return f"""coalesce({is_complete}, false) AND {IS_UP_TO_DATE} AND (set_aside.hours IS NULL OR NOT EXISTS (
        SELECT FROM unnest(set_aside.hours) AS hour WHERE hour > {start} - interval '2 hours' AND hour < {end}
    )) AS final"""


def periods_of(period: Period, hours: str) -> str:
    """The `period` of each hour or day that has one of the `hours` of a query."""
    query = f"""
    SELECT DISTINCT date_trunc('{period}', hour, 'UTC') AS time FROM ({hours}
    ) AS hours WHERE {is_plausible_time("hour")}"""
    return f"""{rows_of("start", {"time": "timestamptz"}, query)},
LATERAL (SELECT start.time AS from_time, start.time + {_LENGTHS[period]} AS to_time) AS period"""


def hours_in(table: str) -> str:
    """A query for the hours in which a table has a row of the `sensor`."""
    return f"""
        SELECT hour FROM unnest(sensor.ids) AS id, LATERAL (SELECT hour FROM {table} WHERE series = id OFFSET 0) AS h"""


NAMES: Final = f"s.edge, s.device, {data_topic('s')} AS topic, s.field"
MORE_NAMES: Final = "s.stream, s.source, s.plain_field"

"""The SQL with which a view gives no number for a series that mixes sensors. `values/mixes.py` fills the table."""

from typing import Final

from tidegate_sinks.postgres.tables.holding import data_topic

MIX_TABLES: Final = {
    # A row is a `tidegate_values.sensors.doubts.Mix` for one series, with the verdict of today's mappings.
    "mixes": """
CREATE TABLE IF NOT EXISTS {mixes} (
    series bigint, key bigint, since timestamptz NOT NULL, until timestamptz NOT NULL, verdict text NOT NULL,
    place text NOT NULL, known text NOT NULL, kind text NOT NULL, detail text NOT NULL,
    count bigint NOT NULL, first_time timestamptz NOT NULL, last_time timestamptz NOT NULL,
    PRIMARY KEY (series, key)
) WITH (fillfactor = 50)"""
}

_PERIOD: Final = "tstzrange(since, greatest(since, until), '[]')"


def join_mixes(series: str) -> str:
    """A join that `unless_mixed` needs. The row `series` has the columns edge, stream, device, topic and field."""
    return f"""LEFT JOIN (
    SELECT ARRAY[edge, stream, device, {data_topic("s")}, field] AS names, array_agg({_PERIOD}) AS of_holds,
        array_agg({_PERIOD}) FILTER (WHERE until >= date_trunc('hour', since, 'UTC')) AS of_values
    FROM {{mixes}} JOIN {{series}} AS s ON s.id = series WHERE verdict <> 'one' GROUP BY 1
) AS mixed ON mixed.names = ARRAY[{series}.edge, {series}.stream, {series}.device, {data_topic(series)}, {series}.field]
"""


def unless_mixed(figure: str, start: str, end: str, *, only_own_values: bool = False) -> str:
    """A figure of a period, or null if the period holds several sensors.

    An increase, a duration and a weighted mean also depend on the value before the period. An hour's mean does not.
    """
    periods = "mixed.of_values" if only_own_values else "mixed.of_holds"
    return f"CASE WHEN {periods} IS NULL OR (tstzrange({start}, {end}) && ANY({periods})) IS NOT TRUE THEN {figure} END"

"""Decides which rows an erase selects. It does no I/O.

Each row is selected by its own site, device and time, as the views show them. No selection depends on another table's
readings, so an interrupted erase is finished by repeating it. Each condition takes `Scope.parameters` as $1 to $4.
"""

from dataclasses import dataclass
from datetime import datetime
from typing import Final

from tidegate_sinks.postgres.rows import storable_text
from tidegate_sinks.postgres.tables.holding import LAST_POINT, ms, sensor_of
from tidegate_sinks.postgres.tables.hourly import summary_of
from tidegate_sinks.postgres.tables.packs import values_in_hour
from tidegate_sinks.postgres.values.problems import MIXED, SHARED


@dataclass(frozen=True, slots=True)
class Scope:
    """What to erase. None stands for every device, or for a period without that limit."""

    site: str
    device: str | None = None
    start: datetime | None = None
    end: datetime | None = None
    """The first time after the period."""

    @property
    def is_whole_site(self) -> bool:
        """Whether it selects all readings of the site."""
        return (self.device, self.start, self.end) == (None, None, None)

    @property
    def parameters(self) -> tuple[str, str | None, str, str]:
        """The site, the device, the start and the end."""
        device = None if self.device is None else storable_text(self.device)
        return storable_text(self.site), device, str(self.start or "-infinity"), str(self.end or "infinity")


START: Final = "$3::timestamptz"
END: Final = "$4::timestamptz"

HAS_NAME: Final = "edge = $1::text AND ($2::text IS NULL OR device = $2)"
IN_PERIOD: Final = f"event_time >= {START} AND event_time < {END}"
IS_EVENT: Final = f"{HAS_NAME} AND {IN_PERIOD}"
IN_SERIES: Final = f"series = ANY(ARRAY(SELECT id FROM {{series}} WHERE {HAS_NAME}))"

# A problem has one row for all devices on its topic. Two kinds describe the topic's series, and not some events.
IS_PROBLEM: Final = f"""edge = $1::text AND ($2::text IS NULL OR device = $2 AND topic NOT IN (
        SELECT topic FROM {{last}} WHERE edge = $1 AND device <> $2
    )) AND CASE WHEN kind IN ('{MIXED}', '{SHARED}') THEN topic NOT IN (SELECT topic FROM {{series}} WHERE edge = $1)
        ELSE first_time >= {START} AND last_time < {END} END"""


def in_whole_hour(time: str, start: str = START, end: str = END) -> str:
    """Whether a time is in an hour that a period covers from its start to its end."""
    first_hour = f"date_trunc('hour', {start} + interval '59:59.999999', 'UTC')"
    return f"{time} >= {first_hour} AND {time} < date_trunc('hour', {end}, 'UTC') AND isfinite({time})"


# The span tells when the values were that a retention has deleted. Without one, they may have been at any time.
PARTIAL_HOURS: Final = f"""
    SELECT series, (extract(epoch FROM hour) / 3600)::bigint AS number, is_kept, is_affected FROM (
        SELECT s.id AS series, partial.hour, is_kept, is_affected,
            bool_or(is_affected) OVER (PARTITION BY {sensor_of("s")}, partial.hour) AS is_sensor_affected
        FROM (SELECT * FROM {{series}} WHERE id = ANY($5::bigint[]) AND {HAS_NAME}) AS s CROSS JOIN (
            SELECT DISTINCT hour FROM unnest(ARRAY[{START}, {END}]) AS time, date_trunc('hour', time, 'UTC') AS hour
            WHERE hour <> time
        ) AS partial
        LEFT JOIN {{spans}} AS span ON (span.series, span.hour) = (s.id, partial.hour)
        LEFT JOIN LATERAL ({summary_of("s.id", "partial.hour")}) AS summary ON true, LATERAL (
            SELECT count(*) AS total, count(value) AS numbers, count(*) FILTER (WHERE {IN_PERIOD}) AS selected
            {values_in_hour("s.id", "partial.hour")}
        ) AS stored, LATERAL (
            SELECT (summary.count > numbers OR span.others > total - numbers) IS TRUE AS has_lost,
                (start_ms >= {ms(START)} AND {LAST_POINT}[1] < {ms(END)}) IS TRUE AS is_inside,
                (start_ms >= {ms(END)} OR {LAST_POINT}[1] < {ms(START)}) IS TRUE AS is_outside
        ) AS lost, LATERAL (
            SELECT has_lost AND NOT is_inside AS is_kept, selected > 0 OR has_lost AND NOT is_outside AS is_affected
        ) AS judged WHERE total > 0 OR has_lost
    ) AS hours WHERE is_sensor_affected
"""
"""The hours of the series $5 that the period covers in part, if their sensor has had a value in that part.

A summary `is_kept` if it can't be computed again, because values outside the period may be gone.
"""

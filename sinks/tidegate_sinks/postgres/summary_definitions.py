"""The SQL that defines the tables and views of the summaries. `Schema.statement` fills in the names."""

from __future__ import annotations

from typing import Final

SUMMARY_TABLES: Final = {
    # A sum of floats could overflow, which is an error in PostgreSQL.
    "hours": """
CREATE TABLE IF NOT EXISTS {hours} (
    series bigint, hour timestamptz, count bigint NOT NULL,
    minimum double precision NOT NULL, maximum double precision NOT NULL,
    first_received timestamptz NOT NULL, last_received timestamptz NOT NULL, sum numeric NOT NULL,
    PRIMARY KEY (series, hour)
) WITH (fillfactor = 85)""",
}

SUMMARY_VIEWS: Final = {
    # A Sparkplug metric has one series for births and one for data, which the second SELECT adds up.
    # The CASE keeps a mean that is too small for a float from failing the whole query.
    "hourly": """
CREATE OR REPLACE VIEW {hourly} AS
SELECT hour, edge, device, topic, field, count, minimum, maximum,
    CASE WHEN abs(sum) < 1e-290 THEN 0 ELSE (sum / count)::double precision END AS mean, sum,
    coalesce(hour <= complete_up_to - interval '1 hour', false)
        AND NOT EXISTS (SELECT FROM {state} WHERE scan_time IS NOT NULL) AND NOT EXISTS (SELECT FROM {pending})
        AND set_aside.edge IS NULL AS final,
    stream, unit
FROM (
    SELECT hour, edge, device, topic, field, stream, unit, count, minimum, maximum, sum
    FROM {series} AS s JOIN {hours} AS h ON h.series = s.id WHERE topic NOT LIKE 'spBv1.0/%'
    UNION ALL
    SELECT hour, edge, device, regexp_replace(topic, '^([^/]*/[^/]*/[ND])BIRTH/', '\\1DATA/'), field, stream,
        max(unit), sum(count)::bigint, min(minimum), max(maximum), sum(sum)
    FROM {series} AS s JOIN {hours} AS h ON h.series = s.id WHERE topic LIKE 'spBv1.0/%' GROUP BY 1, 2, 3, 4, 5, 6
) AS hours
LEFT JOIN (SELECT DISTINCT edge, date_trunc('hour', event_time, 'UTC') AS hour FROM {rejected}) AS set_aside
    USING (edge, hour)
LEFT JOIN (SELECT edge, min(complete_up_to) AS complete_up_to FROM {complete} GROUP BY 1) AS complete USING (edge)""",
}

SUMMARY_UPGRADE: Final[list[str]] = []
"""Idempotent statements that bring earlier tables up to date. They run after the tables exist, and before the views."""

"""The SQL that turns the tables of version 0.6.0 into those of this version. `Schema.statement` fills in the names.

The steps also run on new tables, and whenever the owner runs the script, so each one is idempotent.
"""

from typing import Final

from tidegate_sinks.postgres.tables.holding import ms
from tidegate_values.durations import DAY_MS
from tidegate_values.mapping_fields import ALWAYS_MS

# Every value held for a day. That stays so up to the site's watermark, so that final hours keep their figures.
# A state that still holds there keeps holding. It runs only in the transaction that has created the table.
_KEEP_HOLDS: Final = f"""
INSERT INTO {{holds}} SELECT id, kept.* FROM {{series}} AS s, LATERAL (
    SELECT {ms("coalesce(min(complete_up_to), now())")} AS complete_ms FROM {{complete}} WHERE edge = s.edge
) AS site LEFT JOIN LATERAL (
    SELECT kind FROM {{kinds}} WHERE series = s.id AND since_ms <= complete_ms ORDER BY since_ms DESC LIMIT 1
) AS declared ON kind = 'state', LATERAL (
    VALUES ({ALWAYS_MS}, {ALWAYS_MS}, {DAY_MS}), (
        CASE WHEN kind IS NULL THEN complete_ms ELSE complete_ms - {DAY_MS} END, {ALWAYS_MS},
        CASE WHEN kind IS NOT NULL THEN float8 'infinity' END
    )
) AS kept WHERE NOT current_setting('tidegate.relations')::jsonb ? {{holds_name}} ON CONFLICT DO NOTHING"""

MIGRATION: Final[list[str]] = [_KEEP_HOLDS]
"""These run after all tables exist, and before the functions and views are replaced."""

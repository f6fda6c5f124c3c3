"""The SQL that turns earlier tables into those of this version. `Schema.statement` fills in the names.

The steps also run on new tables, and whenever the owner runs the script, so each one is idempotent.
"""

from typing import Final

from tidegate_sinks.postgres.tables.holding import ms
from tidegate_sinks.postgres.tables.locks import SERIES_LOCK
from tidegate_sinks.postgres.tables.phrases import replace_trigger
from tidegate_values.durations import DAY_MS
from tidegate_values.mapping_fields import ALWAYS_MS
from tidegate_values.sensors.sender import WITHOUT_SOURCE

_PREFIX: Final = f"coalesce(nullif(source, ''), '{WITHOUT_SOURCE}') || '/'"
# The defaults describe a series of tables 2. `plain_field` is generated, so it is also right in earlier series.
# Writers share the lock, so none of them holds one of the tables while it waits for another.
ADD_COLUMNS: Final = f"""
SELECT pg_advisory_xact_lock({SERIES_LOCK});
ALTER TABLE {{series}} ADD IF NOT EXISTS source text NOT NULL DEFAULT '',
    ADD IF NOT EXISTS is_shared boolean NOT NULL DEFAULT false,
    ADD IF NOT EXISTS is_unit_open boolean NOT NULL DEFAULT true,
    ADD IF NOT EXISTS may_be_mixed boolean NOT NULL DEFAULT true,
    ADD IF NOT EXISTS is_parallel boolean NOT NULL DEFAULT false,
    ADD IF NOT EXISTS source_id text,
    ADD IF NOT EXISTS is_declared boolean NOT NULL DEFAULT false,
    ADD IF NOT EXISTS is_named boolean NOT NULL DEFAULT false,
    ADD IF NOT EXISTS plain_field text GENERATED ALWAYS AS (
        CASE WHEN is_shared AND starts_with(field, {_PREFIX})
        THEN substr(field, length({_PREFIX}) + 1) ELSE field END
    ) STORED;
ALTER TABLE {{state}} ADD IF NOT EXISTS copies_all_streams boolean NOT NULL DEFAULT false;
ALTER TABLE {{complete}} ADD IF NOT EXISTS has_gaps boolean;
DROP TABLE IF EXISTS {{doubts}}"""

# Every value held for a day. That stays so up to the site's watermark, so that final hours keep their figures.
# A state that still holds there keeps holding. It runs only in the transaction that has created the table.
# A logical replica gets the rows from its publisher.
KEEP_HOLDS: Final = f"""
INSERT INTO {{holds}} SELECT id, kept.* FROM {{series}} AS s, LATERAL (
    SELECT {ms("coalesce(min(complete_up_to), now())")} AS complete_ms FROM {{complete}} WHERE edge = s.edge
) AS site LEFT JOIN LATERAL (
    SELECT kind FROM {{kinds}} WHERE series = s.id AND since_ms <= complete_ms ORDER BY since_ms DESC LIMIT 1
) AS declared ON kind = 'state', LATERAL (
    VALUES ({ALWAYS_MS}, {ALWAYS_MS}, {DAY_MS}), (
        CASE WHEN kind IS NULL THEN complete_ms ELSE complete_ms - {DAY_MS} END, {ALWAYS_MS},
        CASE WHEN kind IS NOT NULL THEN float8 'infinity' END
    )
) AS kept WHERE NOT current_setting('tidegate.relations')::jsonb ? {{holds_name}}
AND NOT EXISTS (SELECT FROM pg_subscription_rel WHERE srrelid = {{series_name}}::regclass) ON CONFLICT DO NOTHING"""

# An earlier sink takes unknown tables for damaged ones, and would keep writing to them. But each one runs the same
# statement on the offsets when it connects, and before it writes a batch. Its ON CONFLICT fires this trigger.
REFUSING_TRIGGER: Final = "tidegate_refuse_earlier"
REFUSE_EARLIER: Final = replace_trigger(
    REFUSING_TRIGGER, "BEFORE UPDATE", "offsets", "WHEN (current_query() LIKE '%greatest(old.next_offset%')", "outdated"
)
_REFUSE: Final = """
BEGIN
    RAISE feature_not_supported USING MESSAGE = 'a later version has upgraded these tables, so upgrade this sink too';
END"""
MIGRATION_FUNCTIONS: Final = {"outdated": ("() RETURNS trigger", _REFUSE)}

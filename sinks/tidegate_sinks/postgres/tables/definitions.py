"""The SQL that defines the sink's tables and views. `Schema.statement` fills in the names."""

from typing import Final

from tidegate_sinks.postgres.tables.conversion_functions import CONVERSION_FUNCTIONS
from tidegate_sinks.postgres.tables.former_figures import FORMER_LITERALS
from tidegate_sinks.postgres.tables.hourly import HOUR_FUNCTIONS
from tidegate_sinks.postgres.tables.kind_definitions import KIND_FUNCTIONS, KIND_TABLES, KIND_VIEWS
from tidegate_sinks.postgres.tables.layouts import LAYOUT_LITERALS, MERGING_TABLES
from tidegate_sinks.postgres.tables.migration import MIGRATION_FUNCTIONS
from tidegate_sinks.postgres.tables.mixes import MIX_TABLES
from tidegate_sinks.postgres.tables.packs import PACKED_TABLE
from tidegate_sinks.postgres.tables.partition_functions import IS_NOT_DUE, IS_NOT_SUMMARIZED, PARTITION_FUNCTIONS
from tidegate_sinks.postgres.tables.phrases import FIX_SEARCH_PATH, replace_function, replace_trigger
from tidegate_sinks.postgres.tables.series_indexes import INDEX_SERIES
from tidegate_sinks.postgres.tables.shapes import SHAPE_TABLES
from tidegate_sinks.postgres.tables.stamps import STAMP_FUNCTIONS, STAMP_TABLES
from tidegate_sinks.postgres.tables.summary_definitions import (
    HELD_UNTIL,
    IS_NOT_ONLY_TEXT,
    SUMMARY_LITERALS,
    SUMMARY_TABLES,
    SUMMARY_VIEWS,
    WITH_SENSORS,
    series_and_values,
)
from tidegate_sinks.postgres.tables.value_view import EDIT_FUNCTIONS, VALUE_VIEW

EVENT_COLUMNS: Final = """
    edge text NOT NULL,
    stream text NOT NULL,
    sequence bigint,
    device text NOT NULL,
    topic text NOT NULL,
    event_time timestamptz NOT NULL,
    receive_time timestamptz,
    payload bytea NOT NULL,
    json jsonb,
    id text COLLATE "C" NOT NULL"""

EVENT_TABLES: Final = {
    # A unique index of a hypertable has to contain the time. With the time first, it also serves time ranges.
    "events": """
CREATE TABLE IF NOT EXISTS {events} ({event_columns},
    PRIMARY KEY (event_time, id)
)""",
    # The key is a hash of edge, device and topic, because a topic can be longer than an index entry.
    "last": """
CREATE TABLE IF NOT EXISTS {last} ({event_columns},
    key bytea PRIMARY KEY
) WITH (fillfactor = 50)""",
    # A hash index takes ids of any length.
    "rejected": """
CREATE TABLE IF NOT EXISTS {rejected} ({event_columns},
    reason text NOT NULL,
    EXCLUDE USING hash (id WITH =)
)""",
    "offsets": """
CREATE TABLE IF NOT EXISTS {offsets} (
    stream text, cluster_id text, stream_id text, partition integer, next_offset bigint NOT NULL,
    PRIMARY KEY (stream, cluster_id, stream_id, partition)
)""",
    "complete": """
CREATE TABLE IF NOT EXISTS {complete} (
    edge text, streams text[], complete_up_to timestamptz NOT NULL, has_gaps boolean, PRIMARY KEY (edge, streams)
)""",
}
"""The tables that every version has."""

ADDED_TABLES: Final = {
    # The id is a hash of the names, so it is the same after a restore, and on a logical replica. See `series.py`.
    "series": """
CREATE TABLE IF NOT EXISTS {series} (
    id bigint PRIMARY KEY,
    edge text NOT NULL, stream text NOT NULL, device text NOT NULL, topic text NOT NULL, field text NOT NULL, unit text,
    UNIQUE (edge, device, field, id)
)""",
    **SHAPE_TABLES,
    "packed": PACKED_TABLE,
    **MERGING_TABLES,
    **STAMP_TABLES,
    **SUMMARY_TABLES,
    **KIND_TABLES,
    **MIX_TABLES,
    # It finds Sparkplug metrics by their own time. `metrics` is null if all metrics of the event have that time.
    "times": """
CREATE TABLE IF NOT EXISTS {times} (
    event_time timestamptz, time timestamptz, receive_time timestamptz, id text COLLATE "C", metrics jsonb,
    PRIMARY KEY (event_time, id, time), UNIQUE (time, event_time, id)
)""",
    # A row with a source, which is a partition, has offsets that the core could not deliver. With an edge it is a hole.
    "losses": """
CREATE TABLE IF NOT EXISTS {losses} (
    id text PRIMARY KEY, edge text, stream text NOT NULL, from_time timestamptz, to_time timestamptz, count bigint,
    cause text NOT NULL, reason text NOT NULL, first_sequence bigint, last_sequence bigint,
    source text, first_offset bigint, last_offset bigint,
    UNIQUE (edge, to_time, id), UNIQUE (edge, stream, cause, first_sequence, id)
)""",
    "seen": """
CREATE TABLE IF NOT EXISTS {seen} (
    edge text, source text, stream text NOT NULL,
    last_offset bigint NOT NULL, sequence bigint NOT NULL, receive_time timestamptz NOT NULL,
    PRIMARY KEY (edge, source)
) WITH (fillfactor = 50)""",
    "progress": """
CREATE TABLE IF NOT EXISTS {progress} (
    edge text, stream text, complete_up_to timestamptz NOT NULL, PRIMARY KEY (edge, stream)
)""",
    "pending": """
CREATE TABLE IF NOT EXISTS {pending} (event_time timestamptz, id text COLLATE "C", PRIMARY KEY (event_time, id))""",
    "state": """
CREATE TABLE IF NOT EXISTS {state} (
    is_only_row boolean PRIMARY KEY DEFAULT true CHECK (is_only_row),
    storage text, marker_time timestamptz, marker_id text,
    scan_time timestamptz, scan_id text NOT NULL DEFAULT '',
    offsets_before_reload jsonb NOT NULL DEFAULT '{{}}'
)""",
    # A row for a `reload` or `remap` that is running. It holds retention back, and all sinks count a reload's events.
    "repairs": """
CREATE TABLE IF NOT EXISTS {repairs} (
    command text PRIMARY KEY, alive_until timestamptz NOT NULL,
    written bigint NOT NULL DEFAULT 0, duplicates bigint NOT NULL DEFAULT 0, rejected bigint NOT NULL DEFAULT 0
)""",
    # The key stands for the topic and the kind. `mapping` and `limits` stand for the settings that were in force.
    "findings": """
CREATE TABLE IF NOT EXISTS {findings} (
    edge text, key bigint, device text NOT NULL, topic text NOT NULL, kind text NOT NULL, detail text NOT NULL,
    count bigint NOT NULL, first_time timestamptz NOT NULL, last_time timestamptz NOT NULL,
    is_open boolean NOT NULL, mapping bigint NOT NULL, limits text NOT NULL, noticed_time timestamptz NOT NULL,
    PRIMARY KEY (edge, key)
) WITH (fillfactor = 50)""",
    # As JSON: what a sink of 0.5.0 has decided about a topic's sensors, or the last steady id of a sensor, whose `site`
    # also stands for the topic. The row stays while `series` exists.
    "histories": """
CREATE TABLE IF NOT EXISTS {histories} (
    site bigint, key bigint, series bigint NOT NULL, history text NOT NULL, PRIMARY KEY (site, key)
) WITH (fillfactor = 50)""",
    # The mappings under which values were written, so that those values are found after a mapping has changed.
    "mappings": """
CREATE TABLE IF NOT EXISTS {mappings} (
    key bigint PRIMARY KEY, settings text NOT NULL, first_used timestamptz NOT NULL
)""",
}
"""The tables for values, gaps and problems, which tables 1 lack."""


NEEDS_ATTENTION: Final = "(is_open AND (kind = 'mixed' OR noticed_time > now() - interval '1 day'))"
PROBLEMS: Final = f"""
SELECT edge, device, topic, kind, detail, count, first_time, last_time, {NEEDS_ATTENTION} AS needs_attention
FROM {{findings}}
UNION ALL
SELECT edge, min(device), topic, CASE WHEN verdict = 'apart' THEN 'mixed' ELSE kind END, min(CASE WHEN verdict = 'apart'
        THEN 'A mapping separates its sensors now. The periods that mix them have no number until they are remapped.'
        ELSE detail END),
    max(count), min(first_time), max(last_time), verdict IN ('open', 'apart')
FROM {{mixes}} JOIN {{series}} ON id = series GROUP BY edge, topic, kind, verdict"""

PRIVILEGES: Final = {
    "events": "SELECT, INSERT",
    "last": "SELECT, INSERT, UPDATE",
    "rejected": "SELECT, INSERT, UPDATE, DELETE",
    "offsets": "SELECT, INSERT, UPDATE",
    "complete": "SELECT, INSERT, UPDATE, DELETE",
    **dict.fromkeys((*ADDED_TABLES, "all_values"), "SELECT, INSERT, UPDATE, DELETE"),
}
"""What the sink's role needs. A retention of events also needs DELETE on them."""

# Tables 2 may hold numbers that overflow `avg`, and times that clients can't represent.
_FIELDS: Final = """event_time, edge, device, topic, field, CASE WHEN abs(value) < 1e38 THEN value END AS value, stream,
    CASE WHEN receive_time >= 'epoch' AND receive_time < '2100-01-01 00:00+00' THEN receive_time END AS receive_time,
    coalesce(bad_quality, CASE WHEN abs(value) >= 1e38 THEN 'bad' ELSE 'good' END) AS quality, unit,
    source, plain_field, coalesce(sent_by, device) AS sent_by"""
_IS_FIELD: Final = f"{IS_NOT_ONLY_TEXT} AND event_time >= 'epoch' AND event_time < '2100-01-01 00:00+00'"

VIEWS: Final = {
    "all_values": VALUE_VIEW,
    "metrics": """
CREATE OR REPLACE VIEW {metrics} AS
SELECT time, edge,
    split_part(topic, '/', 2) AS group_id, split_part(topic, '/', 4) AS node_id, split_part(topic, '/', 5) AS device_id,
    coalesce(metric->>'name', 'alias ' || (metric->>'alias')) AS name, metric->>'type' AS type,
    metric->'value' AS value, metric->>'unit' AS unit, metric ? 'historical' AS historical,
    device, topic, stream, event_time, e.receive_time, id,
    coalesce(
        metric->>'quality',
        CASE metric->'properties'->>'Quality' WHEN '0' THEN 'bad' WHEN '500' THEN 'stale' ELSE 'good' END
    ) AS quality
FROM {times} JOIN {events} AS e USING (event_time, id),
    jsonb_array_elements(coalesce(metrics, json->'metrics')) AS metric""",
    "fields": f"""
CREATE OR REPLACE VIEW {{fields}} AS
SELECT {_FIELDS}
FROM {series_and_values("series, event_time, receive_time, value, bad_quality, text, sent_by")}
WHERE {_IS_FIELD}""",
    # A condition on `hour` lets PostgreSQL skip packs.
    "timeline": f"""
CREATE OR REPLACE VIEW {{timeline}} AS
SELECT hour, {_FIELDS}, CASE WHEN abs(value) < 1e38 THEN {HELD_UNTIL} END AS held_until
FROM {WITH_SENSORS}
WHERE {_IS_FIELD}""",
    "problems": f"\nCREATE OR REPLACE VIEW {{problems}} AS{PROBLEMS}",
    **SUMMARY_VIEWS,
    **KIND_VIEWS,
    # The core lost the events of a hole that the edge did not drop, unless they may be in another partition. Gaps that
    # one hole spans form a group. Its holes count only if they fit into it, and what they leave over has no edge.
    "gaps": """
CREATE OR REPLACE VIEW {gaps} AS
WITH counted AS (
    SELECT *, CASE
        WHEN edge IS NULL THEN count
        WHEN EXISTS (
            SELECT FROM {seen} AS s
            WHERE s.edge = l.edge AND s.stream = l.stream AND s.source <> l.source AND s.sequence >= l.first_sequence
        ) OR EXISTS (SELECT FROM {losses} WHERE id = 'unknown/' || l.stream) THEN 0
        ELSE greatest(0, last_sequence - first_sequence + 1 - (
            SELECT coalesce(sum(least(
                d.count, least(d.last_sequence, l.last_sequence) - greatest(d.first_sequence, l.first_sequence) + 1
            )), 0)
            FROM {losses} AS d
            WHERE (d.edge, d.stream, d.cause) = (l.edge, l.stream, 'dropped') AND d.first_sequence BETWEEN (
                SELECT coalesce(max(first_sequence), 1) FROM {losses}
                WHERE (edge, stream, cause) = (l.edge, l.stream, 'dropped') AND first_sequence <= l.first_sequence
            ) AND l.last_sequence
            AND d.last_sequence >= l.first_sequence AND (d.to_time < l.from_time) IS NOT TRUE
        ))
    END AS events,
    first_offset > max(last_offset) OVER (
        PARTITION BY source ORDER BY first_offset, id ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING
    ) AS starts_group
    FROM {losses} AS l WHERE source IS NOT NULL
), grouped AS (
    SELECT *, count(*) FILTER (WHERE starts_group) OVER (PARTITION BY source ORDER BY first_offset) AS number
    FROM counted
), balanced AS (
    SELECT *, sum(CASE WHEN edge IS NULL THEN events ELSE -events END) OVER (PARTITION BY source, number) AS left_over
    FROM grouped
)
SELECT edge, stream, from_time, to_time, count, cause, reason, first_sequence, last_sequence FROM {losses}
WHERE source IS NULL
UNION ALL
SELECT edge, stream, from_time, to_time, events::bigint, cause, reason, first_sequence, last_sequence FROM balanced
WHERE edge IS NOT NULL AND events > 0 AND left_over >= 0
UNION ALL
SELECT NULL, stream, CASE WHEN count(from_time) = count(*) THEN min(from_time) END, max(to_time),
    (CASE WHEN left_over > 0 THEN left_over ELSE sum(events) END)::bigint, cause, min(reason), NULL, NULL
FROM balanced WHERE edge IS NULL AND left_over <> 0 GROUP BY source, number, left_over, stream, cause
UNION ALL
SELECT edge, stream, coalesce(receive_time, event_time), coalesce(receive_time, event_time), 1, 'rejected', reason,
    sequence, sequence
FROM {rejected} AS r WHERE NOT EXISTS (SELECT FROM {events} AS e WHERE e.event_time = r.event_time AND e.id = r.id)""",
}

TRIGGER_NAME: Final = "tidegate_queue_values"
_IS_BY_USER: Final = "FOR EACH ROW WHEN (current_setting('tidegate.writes_values', true) IS DISTINCT FROM 'on')"
TRIGGER: Final = ";".join(
    [
        FIX_SEARCH_PATH,
        replace_function("queue"),
        replace_trigger(TRIGGER_NAME, "AFTER INSERT", "events", _IS_BY_USER, "queue"),
    ]
)
"""Queues the events that a user inserts, so that the sink adds their values."""

FUNCTIONS: Final = {
    **PARTITION_FUNCTIONS,
    **CONVERSION_FUNCTIONS,
    **KIND_FUNCTIONS,
    **HOUR_FUNCTIONS,
    **EDIT_FUNCTIONS,
    **STAMP_FUNCTIONS,
    **MIGRATION_FUNCTIONS,
}
ADD_FUNCTIONS: Final = [
    FIX_SEARCH_PATH,
    *(replace_function(name, signature) for name, (signature, _) in FUNCTIONS.items()),
    "\nDO {give_functions_to_owner}",
]

# A trigger's function needs no right to fire, so only the others are granted to a sink.
_OWN_FUNCTIONS: Final = f"""(
            SELECT p.oid, proowner, prorettype <> 'trigger'::regtype AS is_called
            FROM unnest(ARRAY[{", ".join(f"{{{name}_name}}" for name in (*FUNCTIONS, "queue"))}])
                AS name JOIN pg_proc AS p ON p.oid = to_regproc(name) WHERE prosecdef
        ) AS functions"""
HAS_PUBLIC_FUNCTION: Final = f"SELECT FROM {_OWN_FUNCTIONS} WHERE has_function_privilege('public', oid, 'EXECUTE')"
RESTRICT_FUNCTIONS: Final = "\nDO {restrict_functions}"
"""Takes the functions that run with their owner's rights away from PUBLIC, as far as the current role owns them."""

# The tables' owner needs the triggers' functions, to copy a trigger to a new partition. A sink is a role that may
# update the state. The roles in that table's ACL come first, so that their members need no grant of their own.
_RESTRICT_FUNCTIONS: Final = f"""
DECLARE
    one record;
    role oid;
BEGIN
    FOR one IN SELECT * FROM {_OWN_FUNCTIONS} WHERE pg_has_role(proowner, 'USAGE') LOOP
        IF has_function_privilege('public', one.oid, 'EXECUTE') THEN
            EXECUTE format('REVOKE EXECUTE ON FUNCTION %s FROM PUBLIC', one.oid::regprocedure);
        END IF;
        FOR role IN
            SELECT r.oid FROM pg_roles AS r, pg_class AS c WHERE c.oid = to_regclass({{state_name}}) AND (
                r.oid IN (SELECT relowner FROM pg_class WHERE oid IN (c.oid, to_regclass({{events_name}})))
                OR one.is_called AND rolname !~ '^pg_' AND has_table_privilege(r.oid, c.oid, 'UPDATE')
            ) ORDER BY r.oid IN (SELECT grantee FROM aclexplode(relacl)) DESC
        LOOP
            IF NOT has_function_privilege(role, one.oid, 'EXECUTE') THEN
                EXECUTE format('GRANT EXECUTE ON FUNCTION %s TO %s', one.oid::regprocedure, role::regrole);
            END IF;
        END LOOP;
    END LOOP;
END"""

_MAKE_HYPERTABLE: Final = """
DECLARE
    home regnamespace := (SELECT extnamespace FROM pg_extension WHERE extname = 'timescaledb');
BEGIN
    IF home IS NOT NULL AND (SELECT relkind = 'r' FROM pg_class WHERE oid = {TABLE_name}::regclass)
    AND NOT EXISTS (SELECT FROM {TABLE}) THEN
        EXECUTE format(
            'SELECT %s.create_hypertable($1, $2, create_default_indexes => false, if_not_exists => true)', home
        ) USING {TABLE_name}::regclass, 'event_time'::name;
    END IF;
END"""

LITERALS: Final = {
    **SUMMARY_LITERALS,
    **LAYOUT_LITERALS,
    **FORMER_LITERALS,
    "is_value_kept": f"{IS_NOT_DUE} OR {IS_NOT_SUMMARIZED}",
    **{f"{name}_body": body for name, (_, body) in FUNCTIONS.items()},
    # If a superuser runs the script, the functions must not get that role's rights.
    "give_functions_to_owner": f"""
DECLARE
    name text;
BEGIN
    FOREACH name IN ARRAY ARRAY[{", ".join(f"{{{name}_name}}" for name in FUNCTIONS)}] LOOP
        EXECUTE format(
            'ALTER FUNCTION %s OWNER TO %s',
            name, (SELECT relowner::regrole FROM pg_class WHERE oid = {{events_name}}::regclass)
        );
    END LOOP;
END""",
    "index_series": INDEX_SERIES,
    "restrict_functions": _RESTRICT_FUNCTIONS,
    "queue_body": """
BEGIN
    INSERT INTO {pending} VALUES (new.event_time, new.id) ON CONFLICT DO NOTHING;
    RETURN NULL;
END""",
    **{f"make_{name}_hypertable": _MAKE_HYPERTABLE.replace("TABLE", name) for name in ("events", "values")},
    "set_replica_identities": """
DECLARE
    key name := (
        SELECT relname FROM pg_index JOIN pg_class ON oid = indexrelid WHERE {is_key_of_events} LIMIT 1
    );
BEGIN
    IF {events_name}::regclass IN ({lacking_identity}) THEN
        EXECUTE format('ALTER TABLE %s REPLICA IDENTITY USING INDEX %I', {events_name}, key);
    END IF;
    IF {rejected_name}::regclass IN ({lacking_identity}) THEN
        ALTER TABLE {rejected} REPLICA IDENTITY FULL;
    END IF;
END""",
}
"""Bodies in PL/pgSQL, which become string literals. Logical replication needs a replica identity for DELETE."""

CONDITIONS: Final = {
    "is_key_of_events": """indrelid = {events_name}::regclass
        AND indisunique AND indisvalid AND indpred IS NULL AND indnatts = 2 AND ARRAY['event_time', 'id']::name[]
        = ARRAY(SELECT attname FROM pg_attribute WHERE attrelid = indrelid AND attnum = ANY(indkey) ORDER BY 1)""",
    "lacking_identity": """
        SELECT oid FROM pg_class
        WHERE relreplident = 'd' AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = oid AND indisprimary)
    """,
}

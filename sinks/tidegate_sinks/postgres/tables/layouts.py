"""The SQL that switches the tables between plain and compact history. `Schema.statement` fills in the names.

For compact history, the table of values gets another name, and keeps its files. A view of its rows and of the packs
takes over the released name, so every query and DELETE on that name still reaches all values. A user's views follow
the name. Anything else that would follow the table, and so miss the packed values, prevents the switch.

One transaction runs `BEGIN_SWITCH`, replaces the sink's functions and views, and runs `END_SWITCH`. Both do nothing
if the tables already have the layout of the `Schema`.
"""

from typing import Final

from tidegate_sinks.postgres.tables.hourly import KEEPING_TRIGGER, add_keeping_trigger
from tidegate_sinks.postgres.tables.locks import HOURS_LOCK, SERIES_LOCK
from tidegate_sinks.postgres.tables.packs import ALL_COLUMNS, PACKED_TABLE, if_packed, received_at, time_at, unpack
from tidegate_sinks.postgres.tables.partition_functions import is_replicated
from tidegate_sinks.postgres.tables.phrases import (
    AS_OWNER,
    FIX_SEARCH_PATH,
    columns_of,
    replace_function,
    replace_trigger,
)
from tidegate_sinks.postgres.tables.summary_definitions import NOTING_TRIGGER

IS_PACKED: Final = """(to_regclass({packed_name}) IS NOT NULL AND to_regclass({unpacked_name}) IS NOT NULL
        AND EXISTS (SELECT FROM pg_class WHERE oid = to_regclass({all_values_name}) AND relkind = 'v'))"""

_OBSTACLE: Final = f"""CASE
        WHEN coalesce(to_regclass({{packed_name}}), to_regclass({{unpacked_name}})) IS NOT NULL
            THEN format('a table or view of yours is named %s or %s', {{packed_name}}, {{unpacked_name}})
        WHEN {is_replicated("former")} THEN 'it takes part in logical replication'
        WHEN (SELECT relrowsecurity FROM pg_class WHERE oid = former) THEN 'it has row-level security'
        WHEN EXISTS (SELECT FROM pg_rewrite WHERE ev_class = former) THEN 'it has a rule'
        WHEN EXISTS (
            SELECT FROM pg_trigger
            WHERE tgrelid = former AND tgname NOT IN ('{NOTING_TRIGGER}', '{KEEPING_TRIGGER}', 'ts_insert_blocker')
        ) THEN 'it has a trigger or a foreign key of yours, or is being partitioned'
        WHEN EXISTS (
            SELECT FROM pg_attribute WHERE attrelid = former AND attnum > 0 AND NOT attisdropped
            AND attname <> ALL(string_to_array('{ALL_COLUMNS}', ', '))
        ) THEN 'it has a column of yours'
    END"""
_STILL_PACKED: Final = """CASE
        WHEN EXISTS (SELECT FROM {packed})
            THEN 'some values are packed. A sink with compact_history = false unpacks them'
    END"""

_RENAME_FOR_COMPACT: Final = "ALTER TABLE IF EXISTS {all_values} RENAME TO {unpacked_bare};"
_RENAME_FOR_PLAIN: Final = """EXECUTE format('ALTER VIEW %s RENAME TO tidegate_view_%s', former, former::oid);
    ALTER TABLE {unpacked} RENAME TO {all_values_bare};"""

# The views' definitions are written down while the former relation has its name, which then means the new one.
# Only sinks hold the lock on the series, or queue for it. So it is worth waiting for the end of their batches.
_BEGIN: Final = f"""
DECLARE
    former regclass := to_regclass({{all_values_name}});
    obstacle text;
    patience text := current_setting('lock_timeout');
BEGIN
    PERFORM set_config('tidegate.switch', '', true);
    IF {IS_PACKED} = {if_packed("true", "false")} THEN
        RETURN;
    END IF;
    SET LOCAL lock_timeout = '30s';
    PERFORM pg_advisory_xact_lock({SERIES_LOCK});
    PERFORM set_config('lock_timeout', patience, true);
    {if_packed("", "LOCK {all_values};")}
    obstacle := {if_packed(_OBSTACLE, _STILL_PACKED)};
    IF obstacle IS NOT NULL THEN
        RAISE object_in_use USING MESSAGE = format('%s keeps its layout, because %s', {{all_values_name}}, obstacle);
    END IF;
    PERFORM set_config('tidegate.switch', jsonb_build_object('former', former::oid, 'views', ARRAY(
        SELECT format(
            'CREATE OR REPLACE VIEW %s %s AS %s',
            oid::regclass, 'WITH (' || array_to_string(reloptions, ', ') || ')', pg_get_viewdef(oid)
        ) FROM pg_class WHERE relkind = 'v' AND oid <> former AND oid IN (
            SELECT ev_class FROM pg_depend JOIN pg_rewrite AS r ON r.oid = objid AND classid = 'pg_rewrite'::regclass
            WHERE refobjid = former
        ) AND NOT EXISTS (SELECT FROM unnest({{relation_names}}) AS name WHERE to_regclass(name) = oid)
    ))::text, true);
    {if_packed(_RENAME_FOR_COMPACT, _RENAME_FOR_PLAIN)}
END"""

_FINISH_COMPACT: Final = """
    SELECT pg_describe_object(classid, objid, 0) INTO dependent FROM pg_depend AS d
    WHERE deptype = 'n' AND (refclassid, refobjid) IN (
        ('pg_class'::regclass, former), ('pg_type'::regclass, (SELECT reltype FROM pg_class WHERE oid = former))
    ) AND NOT EXISTS (
        SELECT FROM pg_depend WHERE (classid, objid, refobjid) = (d.classid, d.objid, former) AND deptype IN ('a', 'i')
        UNION ALL SELECT FROM pg_inherits WHERE (classid, objid) = ('pg_class'::regclass, inhrelid)
        UNION ALL SELECT FROM pg_rewrite AS r, unnest({relation_names} || {all_values_name}::text) AS name
        WHERE (classid, objid, ev_class) = ('pg_rewrite'::regclass, r.oid, to_regclass(name))
    );
    IF FOUND THEN
        RAISE object_in_use USING MESSAGE = format(
            '%s keeps its layout, because %s depends on it',
            {all_values_name}, replace(dependent, 'rule _RETURN on ', '')
        );
    END IF;
    FOR command IN
        SELECT format('ALTER %s %s OWNER TO %s', kind, name, relowner::regrole) FROM pg_class, (
            VALUES ('TABLE', {packed_name}), ('VIEW', {all_values_name}), ('FUNCTION', {editing_name})
        ) AS added (kind, name) WHERE oid = {values_name}::regclass
        UNION ALL SELECT format(
            'GRANT %s ON %s TO %s', privilege_type, {packed_name}, coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC')
        ) FROM pg_class, aclexplode(relacl) WHERE oid = {values_name}::regclass
    LOOP
        EXECUTE command;
    END LOOP;
    PERFORM {mirror}({values_name}, {all_values_name});"""
_FINISH_PLAIN: Final = """
    PERFORM {mirror}(former, {values_name});
    EXECUTE format('DROP VIEW %s', former);
    DROP TABLE {packed};
    DROP FUNCTION {editing};"""
_END: Final = f"""
DECLARE
    switch jsonb := nullif(current_setting('tidegate.switch'), '');
    former regclass := (switch->>'former')::oid;
    command text;
    dependent text;
BEGIN
    IF switch IS NULL THEN
        RETURN;
    END IF;
    FOR command IN SELECT jsonb_array_elements_text(switch->'views') LOOP
        BEGIN
            EXECUTE command;
        EXCEPTION WHEN undefined_column OR grouping_error OR feature_not_supported THEN
            RAISE object_in_use USING MESSAGE = format(
                '%s keeps its layout, because your view %s needs a table: %s',
                {{all_values_name}}, substring(command FROM 'VIEW (.*?) +(?:WITH|AS) '), SQLERRM
            );
        END;
    END LOOP;{if_packed(_FINISH_COMPACT, _FINISH_PLAIN)}
END"""


def _unpack_hour_of(row: str) -> str:
    statement = unpack(f"SELECT {row}.series, date_trunc('hour', {row}.event_time, 'UTC') AS hour")
    return f"{statement};\n    PERFORM set_config('tidegate.unpacking', '', true)"


_OLD: Final = "{values} WHERE (series, event_time, id) = (old.series, old.event_time, old.id)"
_DELETE_OLD: Final = f"DELETE FROM {_OLD} AND ({ALL_COLUMNS}) IS NOT DISTINCT FROM ({columns_of('old', ALL_COLUMNS)})"
# The first DELETE waits for a transaction that is packing the value. The lock does that for a new one.
# A trigger can't test the statement's condition again on a value that another transaction has changed, so it fails.
# A value that this transaction has changed was matched twice by a join, which a table ignores too.
_EDIT: Final = f"""
BEGIN
    IF TG_RELID <> {{all_values_name}}::regclass THEN
        RAISE insufficient_privilege USING MESSAGE = 'only the view of values may change them';
    END IF;
    IF TG_OP <> 'INSERT' THEN
        {_DELETE_OLD};
        IF NOT FOUND THEN
            IF EXISTS (SELECT FROM {_OLD} AND xmin = pg_current_xact_id()::xid) THEN
                RETURN NULL;
            END IF;{_unpack_hour_of("old")};
            {_DELETE_OLD};
        END IF;
        IF NOT FOUND THEN
            IF EXISTS (SELECT FROM {_OLD}) THEN
                RAISE serialization_failure USING
                    MESSAGE = 'another transaction has changed one of these values', HINT = 'Run the statement again.';
            END IF;
            RETURN NULL;
        ELSIF TG_OP = 'DELETE' THEN
            RETURN old;
        END IF;
    END IF;
    PERFORM pg_advisory_xact_lock_shared({HOURS_LOCK});{_unpack_hour_of("new")};
    INSERT INTO {{values}} ({ALL_COLUMNS}) VALUES ({columns_of("new", ALL_COLUMNS)});
    RETURN new;
END"""

# PostgreSQL skips a view's trigger in the role `replica`, and reports success. So the last column fails in that role,
# and so does its default. SQL can raise an error only by a cast. Otherwise this is null.
_REFUSE_REPLICA: Final = """CASE WHEN current_setting('session_replication_role') = 'replica' THEN (
        'Compact history needs its trigger, which is off while session_replication_role is '
        || current_setting('session_replication_role')
    )::integer::text END"""
# A join can use the keys of both tables only if their UNION has nothing but the tables themselves.
_VIEW: Final = f"""
CREATE OR REPLACE VIEW {{all_values}} AS
SELECT series, coalesce(r.event_time, e.at) AS event_time, coalesce(r.id, e.id) AS id,
    CASE WHEN hour IS NULL THEN r.receive_time ELSE {received_at("r", "e.receive_time", "e.at")} END AS receive_time,
    {", ".join(f"coalesce(r.{name}, e.{name}) AS {name}" for name in ALL_COLUMNS.split(", ")[4:-1])},
    coalesce((SELECT {_REFUSE_REPLICA}), r.sent_as, e.sent_as) AS sent_as
FROM (
    SELECT {ALL_COLUMNS}, NULL::timestamptz AS hour, ARRAY[0] AS offsets,
        NULL::float8[] AS numbers, NULL::bigint[] AS ids, NULL::timestamptz[] AS receive_times,
        NULL::text[] AS bad_qualities, NULL::text[] AS texts, NULL::text[] AS senders, NULL::text[] AS sources
    FROM {{values}}
    UNION ALL
    SELECT series, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL,
        hour, offsets, numbers, ids, receive_times, bad_qualities, texts, senders, sources
    FROM {{packed}}
) AS r, LATERAL (
    SELECT {time_at("r", "unnest(offsets)")} AS at, unnest(ids) AS id, unnest(receive_times) AS receive_time,
        unnest(numbers) AS value, unnest(bad_qualities) AS bad_quality, unnest(texts) AS text,
        unnest(senders) AS sent_by, unnest(sources) AS sent_as
) AS e"""

LAYOUT_LITERALS: Final = {"begin_switch": _BEGIN, "end_switch": _END, "editing_body": _EDIT}
"""Bodies in PL/pgSQL, which become string literals."""

BEGIN_SWITCH: Final = "\nDO {begin_switch}"
END_SWITCH: Final = "\nDO {end_switch}"
ADD_PACKS: Final = [
    PACKED_TABLE,
    _VIEW,
    f"\nALTER VIEW {{all_values}} ALTER sent_as SET DEFAULT {_REFUSE_REPLICA}",
    add_keeping_trigger("all_values"),
    FIX_SEARCH_PATH,
    replace_function("editing", f"() RETURNS trigger {AS_OWNER} SET enable_seqscan = off"),
    replace_trigger("tidegate_edit", "INSTEAD OF INSERT OR UPDATE OR DELETE", "all_values", "FOR EACH ROW", "editing"),
]
"""What only compact history has."""

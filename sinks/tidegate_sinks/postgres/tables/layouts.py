"""The SQL that switches the layout of the values. `Schema.statement` fills in the names.

Earlier versions had the values in a table with the released name. That table gets another name, and keeps its files.
A view takes over the released name, so every query and DELETE still reaches all values. A user's views follow the
name. Anything else that would follow the table, and so miss values, prevents the switch.

Compact history only changes the views and functions, which then read the packs too.

One transaction runs `BEGIN_SWITCH`, replaces the sink's functions and views, and runs `END_SWITCH`. Both do nothing
if the tables already have the layout of the `Schema`.
"""

from typing import Final

from tidegate_sinks.postgres.tables.conversion_functions import FENCE
from tidegate_sinks.postgres.tables.locks import LOCK_CREATION, SERIES_LOCK
from tidegate_sinks.postgres.tables.packs import if_packed
from tidegate_sinks.postgres.tables.partition_functions import is_replicated
from tidegate_sinks.postgres.tables.shapes import ALL_COLUMNS, place_alone

MERGING_TABLES: Final = {
    # The series of a sender, and the last of their values that `values/merging.py` has seen.
    "unmerged": """
CREATE TABLE IF NOT EXISTS {unmerged} (
    series bigint PRIMARY KEY, members bigint[] NOT NULL, event_time timestamptz NOT NULL, id bigint NOT NULL,
    UNIQUE (event_time, series)
)"""
}


def reads(view: str, table: str) -> str:
    """Whether one of the sink's views reads one of its tables."""
    return f"""EXISTS (
        SELECT FROM pg_rewrite AS r JOIN pg_depend AS d ON d.objid = r.oid AND d.classid = 'pg_rewrite'::regclass
        WHERE r.ev_class = to_regclass({{{view}_name}}) AND d.refobjid = to_regclass({{{table}_name}})
    )"""


IS_PACKED: Final = reads("all_values", "packed")
BY_OWNER: Final = f"SET LOCAL tidegate.by_owner = on; {LOCK_CREATION}"
"""Begins the script. Only a person can switch a publisher and its subscribers at the same time."""

_OBSTACLE: Final = f"""CASE
        WHEN {is_replicated("former")} AND current_setting('tidegate.by_owner', true) IS DISTINCT FROM 'on'
            THEN 'it takes part in logical replication, and its subscribers need the script first'
        WHEN (SELECT relrowsecurity FROM pg_class WHERE oid = former) THEN 'it has row-level security'
        ELSE (
            SELECT format('it has your %s %I', kind, name) FROM (
                SELECT 'rule', rulename FROM pg_rewrite WHERE ev_class = former
                UNION ALL SELECT 'constraint', conname FROM pg_constraint
                WHERE former IN (conrelid, confrelid) AND contype NOT IN ('p', 'n')
                UNION ALL SELECT 'trigger', tgname FROM pg_trigger WHERE tgrelid = former
                UNION ALL SELECT 'column', attname FROM pg_attribute WHERE attrelid = former AND attnum > 0
                AND NOT attisdropped AND attname <> ALL(string_to_array('{ALL_COLUMNS}', ', '))
            ) AS added (kind, name) WHERE name !~ '^(tidegate_|{FENCE}|ts_insert_blocker)' LIMIT 1
        )
    END"""
_AGAINST_PACKS: Final = f"""CASE
            WHEN {is_replicated("to_regclass({values_name})")} THEN 'it takes part in logical replication'
        END"""
_STILL_PACKED: Final = """CASE
            WHEN EXISTS (SELECT FROM {packed})
            THEN 'some values are packed. A sink with compact_history = false unpacks them'
        END"""

# The views' definitions are written down while the former relation has its name, which then means the new one.
# A query locks a view before its tables. So the switch locks all views first, or steady queries would deadlock with
# each attempt. ALTER VIEW does that without locking the tables, as LOCK would.
# Only sinks hold the lock on the series, or queue for it. So it is worth waiting for the end of their batches.
_BEGIN: Final = f"""
DECLARE
    former regclass := CASE WHEN {reads("all_values", "unpacked")} THEN to_regclass({{unpacked_name}})
        ELSE (SELECT oid FROM pg_class WHERE oid = to_regclass({{all_values_name}}) AND relkind <> 'v') END;
    switches boolean := {IS_PACKED} <> {if_packed("true", "false")};
    obstacle text;
    one record;
    views text[] := '{{{{}}}}';
    patience text := current_setting('lock_timeout');
BEGIN
    PERFORM set_config('tidegate.switch', '', true);
    IF former IS NULL AND NOT switches THEN
        RETURN;
    END IF;
    SET LOCAL lock_timeout = '30s';
    PERFORM pg_advisory_xact_lock({SERIES_LOCK});
    PERFORM set_config('lock_timeout', patience, true);
    IF switches THEN
        {if_packed("", "LOCK {all_values};")}
        obstacle := {if_packed(_AGAINST_PACKS, _STILL_PACKED)};
    END IF;
    obstacle := coalesce(obstacle, {_OBSTACLE});
    IF obstacle IS NOT NULL THEN
        RAISE object_in_use USING MESSAGE = format('%s keeps its layout, because %s', {{all_values_name}}, obstacle);
    ELSIF former IS NOT NULL THEN
        FOR one IN SELECT oid::regclass AS name, reloptions, relowner, is_own FROM pg_class, LATERAL (
                SELECT EXISTS (SELECT FROM unnest({{relation_names}}) AS name WHERE to_regclass(name) = oid)
            ) AS sink (is_own) WHERE relkind = 'v' AND (is_own OR former = {{all_values_name}}::regclass AND oid IN (
                SELECT ev_class FROM pg_depend JOIN pg_rewrite AS r ON r.oid = objid
                WHERE classid = 'pg_rewrite'::regclass AND refobjid = former
            )) AND relnamespace::regnamespace::text !~ '^_timescaledb' ORDER BY is_own
        LOOP
            IF NOT (one.is_own OR pg_has_role(one.relowner, 'USAGE')) THEN
                RAISE object_in_use USING MESSAGE = format(
                    'your view %s reads %s, and belongs to %s, so only a superuser can upgrade both',
                    one.name, former, one.relowner::regrole
                );
            END IF;
            EXECUTE format('ALTER VIEW %s RESET (check_option)', one.name);
            CONTINUE WHEN one.is_own;
            views := views || format(
                'CREATE OR REPLACE VIEW %s %s AS %s',
                one.name, 'WITH (' || array_to_string(one.reloptions, ', ') || ')', pg_get_viewdef(one.name)
            );
        END LOOP;
        LOCK {{complete}}, {{series}};
        PERFORM set_config('tidegate.switch', jsonb_build_object('name', former::text, 'views', views)::text, true);
        EXECUTE format('ALTER TABLE %s RENAME TO %s', former, {{values_bare_name}});
        ALTER TABLE {{values}} RENAME series TO shape;
        DROP TRIGGER IF EXISTS tidegate_note_change ON {{values}};  -- a chunk has a copy, which CASCADE would miss
    END IF;
END"""

# The recursion finds values that have lost their series. In a table with many partitions, it would take too long.
_STORED_SERIES: Final = """(
            WITH RECURSIVE found (series) AS (
                SELECT min(shape) FROM {values}
                WHERE NOT (SELECT relhassubclass FROM pg_class WHERE oid = {values_name}::regclass)
                UNION ALL SELECT (SELECT min(shape) FROM {values} WHERE shape > series) FROM found
                WHERE series IS NOT NULL
            ) SELECT series FROM found WHERE series IS NOT NULL UNION ALL SELECT id FROM {series}
        ) AS stored"""
# A logical replica gets the places and the merged rows from its publisher.
_END: Final = f"""
DECLARE
    switch jsonb := nullif(current_setting('tidegate.switch'), '');
    former regclass := {{values_name}};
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
    END LOOP;
    SELECT pg_describe_object(classid, objid, 0) INTO dependent FROM pg_depend AS d
    WHERE deptype = 'n' AND (refclassid, refobjid) IN (
        ('pg_class'::regclass, former), ('pg_type'::regclass, (SELECT reltype FROM pg_class WHERE oid = former))
    ) AND NOT EXISTS (
        SELECT FROM pg_depend WHERE (classid, objid, refobjid) = (d.classid, d.objid, former) AND deptype IN ('a', 'i')
        UNION ALL SELECT FROM pg_inherits WHERE (classid, objid) = ('pg_class'::regclass, inhrelid)
        UNION ALL SELECT FROM pg_rewrite AS r, unnest({{relation_names}}) AS name
        WHERE (classid, objid, ev_class) = ('pg_rewrite'::regclass, r.oid, to_regclass(name))
    );
    IF FOUND THEN
        RAISE object_in_use USING MESSAGE = format(
            '%s keeps its layout, because %s depends on it', switch->>'name', replace(dependent, 'rule _RETURN on ', '')
        );
    END IF;
    IF to_regclass(switch->>'name') IS NOT NULL THEN  -- the view is new
        PERFORM {{mirror}}(former, {{all_values_name}});
    END IF;
    IF NOT EXISTS (SELECT FROM pg_subscription_rel WHERE srrelid = former) THEN
        {place_alone(_STORED_SERIES)};
        INSERT INTO {{unmerged}} SELECT min(id), array_agg(id), '-infinity', 0 FROM {{series}}
        GROUP BY edge, stream, device, topic, source HAVING count(*) > 1 ON CONFLICT DO NOTHING;
        ANALYZE {{places}};
    END IF;
END"""

LAYOUT_LITERALS: Final = {"begin_switch": _BEGIN, "end_switch": _END}
"""Bodies in PL/pgSQL, which become string literals."""

BEGIN_SWITCH: Final = "\nDO {begin_switch}"
END_SWITCH: Final = "\nDO {end_switch}"

"""The SQL functions that make a plain table the first partition of a new table. Its rows stay in their files.

Attaching a table reads all of it under an exclusive lock, unless a valid constraint shows that its rows fit. So each
call of `convert` takes one of three steps, and the catalog tells it which is next:

1. It adds a constraint that the times lie before the day after tomorrow. A trigger makes a writer of a later time wait.
2. It moves the rows with later times to a child table, where queries still find them, and validates the constraint.
   Only this step is long, and it blocks neither queries nor writers.
3. `swap` renames the table, creates the partitioned one with all that users have added, and attaches both tables.

The first step rehearses the third. If a partitioned table can't do all that the table does, the table stays plain.
"""

from textwrap import indent
from typing import Final

from tidegate_sinks.postgres.tables.partition_functions import (
    AS_OWNER,
    CHECK_CALLER,
    PARTITION_NAME,
    WAIT_BRIEFLY,
    WAIT_FOR_WRITERS,
    attach,
    free_name,
    is_replicated,
    reacts_to_deletes,
    restore_trigger,
    stored_columns,
    tablespace_of,
)

FENCE: Final = "zz_tidegate_partitioning"
"""The name of the constraint and of the trigger. Triggers run by name, and a user's may correct the time."""

_OBSTACLE: Final = f"""CASE
        WHEN {is_replicated("target")} THEN 'it takes part in logical replication'
        WHEN {reacts_to_deletes("target")} THEN 'a DELETE trigger, a foreign key or a rule depends on it'
        WHEN EXISTS (
            SELECT FROM pg_trigger JOIN pg_proc AS p ON p.oid = tgfoid
            WHERE tgrelid = target AND tgtype & 1 = 1 AND prosrc ~* 'tg_(table_name|relname|relid)'
        ) THEN 'a trigger uses its name, and would get the name of a partition'
        WHEN EXISTS (
            SELECT FROM pg_trigger JOIN pg_proc AS p ON p.oid = tgfoid WHERE tgrelid = target AND tgtype & 3 = 3
            AND prosrc ~* '[[:<:]]new([.]"?event_time"?)?[[:space:]]*:?=|into[^;(]+new[.]"?event_time'
        ) THEN 'a trigger sets event_time, and PostgreSQL does not move such a row to another partition'
        WHEN EXISTS (SELECT FROM pg_attribute WHERE attrelid = target AND attidentity <> '' AND NOT attisdropped)
            THEN 'it has an identity column'
        WHEN plain.relforcerowsecurity THEN 'its row-level security also applies to its owner'
        WHEN plain.relpersistence <> 'p' THEN 'it is unlogged'
    END"""

_VIEWS: Final = """pg_class WHERE relkind = 'v' AND oid IN (
            SELECT ev_class FROM pg_depend JOIN pg_rewrite AS r ON r.oid = objid AND classid = 'pg_rewrite'::regclass
            WHERE refobjid = target
        )"""
_TRIGGERS: Final = "pg_trigger WHERE tgrelid = target AND NOT tgisinternal"

# The first lock ends an autovacuum. A query locks a view before its table, so this does too, by a change of nothing.
_LOCK: Final = f"""
    EXECUTE format('LOCK ONLY %s IN SHARE UPDATE EXCLUSIVE MODE', target);{WAIT_FOR_WRITERS}
    FOR command IN SELECT format('ALTER VIEW %s OWNER TO %s', oid::regclass, relowner::regrole) FROM {_VIEWS}
        ORDER BY oid DESC
    LOOP
        EXECUTE command;
    END LOOP;
    EXECUTE format('LOCK %s', target);"""

# All commands are written down while the table has its name, which then means the new table.
_SWAP: Final = f"""
DECLARE
    plain pg_class := (SELECT c FROM pg_class AS c WHERE oid = target);
    name text := format('%s.%I', plain.relnamespace::regnamespace, plain.relname);
    removals text[] := ARRAY(
        SELECT format('DROP TRIGGER %I ON %s', tgname, name) FROM {_TRIGGERS}
        UNION ALL SELECT format('DROP POLICY %I ON %s', polname, name) FROM pg_policy WHERE polrelid = target
        UNION ALL SELECT format('ALTER INDEX %s RENAME TO tidegate_index_%s', indexrelid::regclass, indexrelid)
        FROM pg_index WHERE indrelid = target
    );
    additions text[] := ARRAY(
        SELECT format('ALTER TABLE %s OWNER TO %s', name, plain.relowner::regrole)
        UNION ALL SELECT format('COMMENT ON TABLE %s IS %L', name, obj_description(target, 'pg_class'))
        UNION ALL SELECT format('ALTER TABLE %s ADD CONSTRAINT %I %s', name, conname, pg_get_constraintdef(oid))
        FROM pg_constraint WHERE conrelid = target AND contype NOT IN ('t', 'n') AND conname <> '{FENCE}'
        UNION ALL SELECT pg_get_indexdef(indexrelid) FROM pg_index WHERE indrelid = target AND indisvalid
        AND indexrelid NOT IN (SELECT conindid FROM pg_constraint WHERE conrelid = target)
        UNION ALL SELECT format('ALTER TABLE %s REPLICA IDENTITY FULL', name) WHERE plain.relreplident = 'f'
        UNION ALL SELECT format('ALTER TABLE %s REPLICA IDENTITY USING INDEX %I', name, relname)
        FROM pg_index JOIN pg_class ON oid = indexrelid WHERE indrelid = target AND indisreplident
        UNION ALL SELECT format('ALTER SEQUENCE %s OWNED BY %s.%I', owned, name, attname)
        FROM pg_attribute, pg_get_serial_sequence(name, CASE WHEN NOT attisdropped THEN attname END) AS owned
        WHERE attrelid = target AND owned IS NOT NULL
        UNION ALL SELECT pg_get_triggerdef(oid) || '; ' || {restore_trigger("name")} FROM {_TRIGGERS}
        UNION ALL SELECT format(
            'CREATE POLICY %I ON %s AS %s FOR %s TO %s %s %s', policyname, name, permissive, cmd,
            (SELECT string_agg(quote_ident(role), ', ') FROM unnest(roles) AS role),
            'USING (' || qual || ')', 'WITH CHECK (' || with_check || ')'
        ) FROM pg_policies WHERE format('%I.%I', schemaname, tablename) = name
        UNION ALL SELECT format(
            'CREATE OR REPLACE VIEW %s %s AS %s',
            oid::regclass, 'WITH (' || array_to_string(reloptions, ', ') || ')', pg_get_viewdef(oid)
        ) FROM {_VIEWS}
    );
    command text;
    dependent text;
BEGIN
    FOREACH command IN ARRAY removals || ARRAY[
        format('ALTER TABLE %s RENAME TO %I', name, {free_name("plain", "NULL::date", "end_day")})
    ] LOOP
        EXECUTE command;
    END LOOP;
    FOREACH command IN ARRAY format(
        'CREATE TABLE %s (LIKE %s INCLUDING ALL EXCLUDING INDEXES EXCLUDING CONSTRAINTS)'
        ' PARTITION BY RANGE (event_time) %s', name, target, {tablespace_of("plain")}
    ) || additions LOOP
        EXECUTE command;
    END LOOP;
    PERFORM {{mirror}}(target, name::regclass);
    SELECT pg_describe_object(classid, objid, 0) INTO dependent FROM pg_depend AS d
    WHERE deptype = 'n' AND (refclassid, refobjid) IN (
        ('pg_class'::regclass, target), ('pg_type'::regclass, plain.reltype),
        ('pg_type'::regclass, (SELECT typarray FROM pg_type WHERE oid = plain.reltype))
    ) AND NOT EXISTS (
        SELECT FROM pg_depend WHERE (classid, objid, refobjid) = (d.classid, d.objid, target) AND deptype IN ('a', 'i')
    );
    IF FOUND THEN
        RAISE '% depends on it', replace(dependent, 'rule _RETURN on ', '');
    END IF;
    {attach("name", "target", "NULL", "end_day")}
    RETURN name::regclass;
END"""

_WAIT: Final = """
BEGIN
    RAISE lock_not_available USING MESSAGE = format(
        'a time from %s on has to wait until the table is partitioned. If no sink does that, run twice: SELECT %s(%L)',
        left(TG_ARGV[0], 10), {convert_name}, TG_ARGV[1]
    );
END"""

_CONVERT: Final = f"""
DECLARE
    plain pg_class := (SELECT c FROM pg_class AS c WHERE oid = target);
    is_valid boolean := (SELECT convalidated FROM pg_constraint WHERE conrelid = target AND conname = '{FENCE}');
    columns text := {stored_columns("target")};
    later regclass;
    end_day date;
    parent regclass;
    command text;
BEGIN{CHECK_CALLER}
    IF plain.relkind <> 'r' THEN
        RETURN;
    END IF;
    SELECT oid, substring(relname FROM '{PARTITION_NAME}') INTO later, end_day
    FROM pg_inherits JOIN pg_class ON oid = inhrelid
    WHERE inhparent = target AND is_valid IS NOT NULL AND relname ~ '{PARTITION_NAME}';
    obstacle := {_OBSTACLE};
    BEGIN
        IF obstacle IS NULL AND NOT is_valid THEN
            EXECUTE format(
                'WITH moved AS (DELETE FROM ONLY %s WHERE event_time >= $1 RETURNING %s)'
                ' INSERT INTO %s (%2$s) TABLE moved', target, columns, later
            ) USING end_day::timestamptz;
            EXECUTE format('ALTER TABLE %s VALIDATE CONSTRAINT {FENCE}', target);
        ELSIF obstacle IS NULL THEN{indent(_LOCK, 8 * " ")}
            IF is_valid THEN
                EXECUTE format('DROP TRIGGER {FENCE} ON %s; ALTER TABLE %s NO INHERIT %1$s', target, later);
                parent := {{swap}}(target, end_day);
                {attach("parent", "later", "end_day", "NULL")}
                EXECUTE format('ALTER TABLE %s DROP CONSTRAINT {FENCE}', target);
            ELSIF pg_relation_size(target) = 0 THEN
                PERFORM {{swap}}(target, NULL);
            ELSE
                BEGIN
                    PERFORM {{swap}}(target, NULL);
                    RAISE no_data_found;  -- it rolls the rehearsal back
                EXCEPTION WHEN no_data_found THEN
                    end_day := current_date + 2;
                END;
                EXECUTE format(
                    'ALTER TABLE %s INHERIT %s;'
                    ' ALTER TABLE %2$s ADD CONSTRAINT {FENCE} CHECK (event_time < %L) NO INHERIT NOT VALID;'
                    ' CREATE TRIGGER {FENCE} BEFORE INSERT ON %2$s FOR EACH ROW'
                    ' WHEN (new.event_time >= %L) EXECUTE FUNCTION %s(%3$L, %2$L)',
                    {{create}}(target, target, end_day, NULL), target, end_day::timestamptz, {{wait_name}}
                );
            END IF;
        END IF;
    EXCEPTION
        WHEN lock_not_available OR transaction_rollback OR insufficient_resources THEN RAISE;
        WHEN OTHERS THEN obstacle := SQLERRM;
    END;
    IF obstacle IS NOT NULL AND later IS NOT NULL THEN  -- it has appeared since the first step, which is undone
        {WAIT_BRIEFLY}
        EXECUTE format('DROP TRIGGER {FENCE} ON %s; ALTER TABLE %1$s DROP CONSTRAINT {FENCE}', target);
        EXECUTE format(
            'ALTER TABLE %s DISABLE TRIGGER USER; INSERT INTO %1$s (%s) SELECT %2$s FROM %s; DROP TABLE %3$s; %s',
            target, columns, later, (SELECT string_agg({restore_trigger("target")}, '; ') FROM {_TRIGGERS})
        );
    END IF;
END"""

CONVERSION_FUNCTIONS: Final = {
    "swap": ("(target regclass, end_day date) RETURNS regclass", _SWAP),
    "wait": ("() RETURNS trigger", _WAIT),
    "convert": (f"(target regclass, OUT obstacle text)\n{AS_OWNER}", _CONVERT),
}
"""The signature and the body of each function. `convert` returns why the table stays plain, or null."""

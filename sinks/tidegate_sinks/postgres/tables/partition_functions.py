"""The SQL functions that replace partitions, and give them their table's rights. `Schema.statement` fills in the names.

They run with the rights of the tables' owner, so a sink whose role may not create tables can call them too.
"""

from __future__ import annotations

from typing import Final

from tidegate_sinks.postgres.tables.locks import SERIES_LOCK

PARTITION_NAME: Final = "_(start|[0-9]+)_to_(end|[0-9]+)$"
"""The end of a partition's name has its bounds, as dates in UTC. It tells the sink's partitions from a user's."""

IS_NOT_DUE: Final = "greatest(event_time, receive_time) >= $1"
IS_NOT_SUMMARIZED: Final = """EXISTS (SELECT FROM {changes} WHERE due < $1) AND (
        series IN (SELECT series FROM {changes} WHERE due = '-infinity')
        OR (series, date_trunc('hour', event_time, 'UTC')) IN (SELECT series, due FROM {changes} WHERE due < $1))"""
"""Retention keeps an event under the first condition, and a value under either. $1 is the cutoff."""

_CALLER: Final = "coalesce(nullif(current_setting('role'), 'none'), session_user)"
CHECK_CALLER: Final = f"""
    IF (target IN ({{events_name}}::regclass, {{values_name}}::regclass)
        AND has_table_privilege({_CALLER}, {{state_name}}, 'UPDATE')) IS NOT TRUE THEN
        RAISE insufficient_privilege USING MESSAGE = 'only the role of a sink may change its partitions';
    END IF;"""
WAIT_FOR_WRITERS: Final = f"""
    PERFORM pg_advisory_xact_lock({SERIES_LOCK});
    PERFORM set_config('lock_timeout', '500ms', true);"""
"""Comes before an exclusive lock. Queries queue behind that one, so it waits only briefly."""


def stored_columns(table: str) -> str:
    """An expression for the list of a table's columns that an INSERT can fill."""
    return f"""(
        SELECT string_agg(quote_ident(attname), ', ') FROM pg_attribute
        WHERE attrelid = {table} AND attnum > 0 AND NOT attisdropped AND attgenerated = ''
    )"""


def is_replicated(table: str) -> str:
    """Whether a table, or a partition of it, takes part in logical replication."""
    return f"""EXISTS (
        SELECT FROM pg_publication, pg_get_publication_tables(pubname) AS published
        WHERE {table} IN (published.relid, pg_partition_root(published.relid))
        UNION ALL SELECT FROM pg_subscription_rel WHERE srrelid = {table}
    )"""


def reacts_to_deletes(table: str) -> str:
    """Whether a trigger, a foreign key or a rule would miss the rows of a dropped partition. The bit 8 means DELETE."""
    return f"""EXISTS (
        SELECT FROM pg_trigger WHERE tgrelid = {table} AND tgtype & 8 = 8
        UNION ALL SELECT FROM pg_rewrite WHERE ev_class = {table}
    )"""


def restore_trigger(table: str) -> str:
    """An expression for the command that gives a trigger the state that its row of pg_trigger has."""
    return f"""format('ALTER TABLE %s %s TRIGGER %I', {table}, CASE tgenabled
            WHEN 'O' THEN 'ENABLE' WHEN 'A' THEN 'ENABLE ALWAYS' WHEN 'R' THEN 'ENABLE REPLICA' ELSE 'DISABLE'
        END, tgname)"""


def attach(parent: str, partition: str, first_day: str, end_day: str) -> str:
    """A statement that attaches a partition. A day that is null means no bound."""
    return f"""EXECUTE format(
            'ALTER TABLE %s ATTACH PARTITION %s FOR VALUES FROM (%s) TO (%s)', {parent}, {partition},
            coalesce(quote_literal({first_day}::timestamptz), 'MINVALUE'),
            coalesce(quote_literal({end_day}::timestamptz), 'MAXVALUE')
        );"""


def free_name(table: str, first_day: str, end_day: str) -> str:
    """An expression for a partition's name. `table` is a row of pg_class, whose name is shortened to fit."""
    return f"""(
        SELECT candidate FROM generate_series(0, 99) AS number, generate_series(1, 42) AS letters, concat(
            left({table}.relname, letters), '_' || nullif(number, 0),
            '_', coalesce(to_char({first_day}, 'YYYYMMDD'), 'start'),
            '_to_', coalesce(to_char({end_day}, 'YYYYMMDD'), 'end')
        ) AS candidate
        WHERE CASE WHEN letters <= length({table}.relname) AND octet_length(candidate) < 64
            THEN to_regclass(format('%s.%I', {table}.relnamespace::regnamespace, candidate)) IS NULL END
        ORDER BY number, letters DESC LIMIT 1
    )"""


def tablespace_of(table: str) -> str:
    """An expression for the clause that puts a table where this row of pg_class is, or null."""
    return f"(SELECT 'TABLESPACE ' || quote_ident(spcname) FROM pg_tablespace WHERE oid = {table}.reltablespace)"


def _grants_on(table: str) -> str:
    return f"""
            SELECT privilege_type || columns AS privilege, is_grantable,
                coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC') AS role
            FROM (
                SELECT '', coalesce(relacl, acldefault('r', relowner)) FROM pg_class WHERE oid = {table}
                UNION ALL SELECT format(' (%I)', attname), attacl FROM pg_attribute
                WHERE attrelid = {table} AND NOT attisdropped
            ) AS lists (columns, list), aclexplode(list)"""


# Row-level security without a policy shows no row, so a partition is no way around its table's policies.
_MIRROR: Final = f"""
DECLARE
    command text;
BEGIN
    FOR command IN
        WITH wanted AS ({_grants_on("model")}
        ), held AS ({_grants_on("copy")}
        )
        SELECT format('REVOKE %s ON %s FROM %s CASCADE', privilege, copy, role)
        FROM (TABLE held EXCEPT TABLE wanted) AS surplus
        UNION ALL
        SELECT format('GRANT %s ON %s TO %s', privilege, copy, role)
            || CASE WHEN is_grantable THEN ' WITH GRANT OPTION' ELSE '' END
        FROM (TABLE wanted EXCEPT TABLE held) AS missing
        UNION ALL
        SELECT format(
            'ALTER TABLE %s %s ROW LEVEL SECURITY', copy, CASE WHEN m.relrowsecurity THEN 'ENABLE' ELSE 'DISABLE' END
        ) FROM pg_class AS m, pg_class AS c WHERE m.oid = model AND c.oid = copy
        AND m.relrowsecurity <> c.relrowsecurity
        ORDER BY 1 DESC
    LOOP
        EXECUTE command;
    END LOOP;
END"""

_SHARE: Final = f"""
BEGIN{CHECK_CALLER}
    PERFORM set_config('lock_timeout', '500ms', true);
    PERFORM {{mirror}}(target, inhrelid) FROM pg_inherits WHERE inhparent = target;
END"""

_CREATE: Final = f"""
DECLARE
    parent pg_class := (SELECT c FROM pg_class AS c WHERE oid = target);
    name text := format('%s.%I', parent.relnamespace::regnamespace, {free_name("parent", "first_day", "end_day")});
BEGIN
    EXECUTE format(
        'CREATE TABLE %s (LIKE %s INCLUDING ALL EXCLUDING IDENTITY) %s %s', name, target,
        (SELECT 'WITH (' || array_to_string(reloptions, ', ') || ')' FROM pg_class WHERE oid = neighbour),
        {tablespace_of("parent")}
    );
    EXECUTE format('ALTER TABLE %s OWNER TO %s', name, parent.relowner::regrole);
    IF parent.relreplident <> 'd' THEN
        EXECUTE format('ALTER TABLE %s REPLICA IDENTITY FULL', name);
    END IF;
    PERFORM {{mirror}}(target, name::regclass);
    RETURN name::regclass;
END"""

# The rows are copied while queries go on. No trigger sees the copies, because their tables are not attached yet, and no
# subscriber does, because their tables are unlogged meanwhile. Without bounds, it drops chunks with no row to keep.
_REBUILD: Final = f"""
DECLARE
    is_kept text := CASE WHEN cutoff IS NULL THEN 'true' WHEN target = {{values_name}}::regclass
        THEN {{is_value_kept}} ELSE '{IS_NOT_DUE}' END;
    columns text := {stored_columns("target")};
    created regclass[];
    part regclass;
    has_rows boolean;
BEGIN{CHECK_CALLER}
    IF cutoff IS NOT NULL AND NOT (
        SELECT has_table_privilege({_CALLER}, oid, 'DELETE')
            AND (NOT relrowsecurity OR pg_has_role({_CALLER}, relowner, 'USAGE'))
        FROM pg_class WHERE oid = target
    ) THEN
        RAISE insufficient_privilege USING MESSAGE = format('the role may not delete all rows of %s', target);
    END IF;
    IF NOT replaced::oid[] <@ ARRAY(SELECT inhrelid FROM pg_inherits WHERE inhparent = target) THEN
        RETURN false;
    END IF;
    IF cutoff IS NULL THEN
        PERFORM pg_advisory_xact_lock({SERIES_LOCK});
    END IF;
    FOR n IN 1 .. cardinality(bounds) - 1 LOOP
        created[n] := {{create}}(target, replaced[1], bounds[n], bounds[n + 1]);
    END LOOP;
    FOREACH part IN ARRAY replaced LOOP
        EXECUTE format('LOCK %s IN SHARE MODE', part);
        EXECUTE format('SELECT EXISTS (SELECT FROM %s WHERE %s)', part, is_kept) INTO has_rows USING cutoff;
        CONTINUE WHEN NOT has_rows;
        IF created IS NULL THEN
            RETURN false;
        END IF;
        FOR n IN 1 .. cardinality(created) LOOP
            -- The outer partitions take all other rows, so wrong bounds fail the ATTACH and lose nothing.
            EXECUTE format('ALTER TABLE %s SET UNLOGGED', created[n]);
            EXECUTE format(
                'INSERT INTO %s (%s) SELECT %2$s FROM %s WHERE (%s)'
                ' AND (event_time < $2 OR event_time >= $3) IS NOT TRUE', created[n], columns, part, is_kept
            ) USING cutoff, CASE WHEN n > 1 THEN bounds[n]::timestamptz END,
                CASE WHEN n < cardinality(created) THEN bounds[n + 1]::timestamptz END;
            EXECUTE format('ALTER TABLE %s SET LOGGED', created[n]);
        END LOOP;
    END LOOP;{WAIT_FOR_WRITERS}
    FOREACH part IN ARRAY replaced LOOP
        IF created IS NOT NULL THEN
            EXECUTE format('ALTER TABLE %s DETACH PARTITION %s', target, part);
        END IF;
        EXECUTE format('DROP TABLE %s', part);
    END LOOP;
    FOR n IN 1 .. cardinality(bounds) - 1 LOOP
        {attach("target", "created[n]", "bounds[n]", "bounds[n + 1]")}
    END LOOP;
    RETURN true;
END"""

AS_OWNER: Final = """SECURITY DEFINER SET search_path FROM CURRENT
SET row_security = off SET lock_timeout = '5s' SET TimeZone = 'UTC' SET DateStyle = 'ISO'"""

PARTITION_FUNCTIONS: Final = {
    "mirror": ("(model regclass, copy regclass) RETURNS void", _MIRROR),
    "share": (f"(target regclass) RETURNS void\n{AS_OWNER}", _SHARE),
    "create": ("(target regclass, neighbour regclass, first_day date, end_day date) RETURNS regclass", _CREATE),
    "rebuild": (
        f"(target regclass, replaced regclass[], bounds date[], cutoff timestamptz) RETURNS boolean\n{AS_OWNER}",
        _REBUILD,
    ),
}
"""The signature and the body of each function.

- `mirror` gives one table the rights of another, and `share` gives all partitions those of their table.
- `create` makes an empty table that can become a partition, with the storage parameters of a neighbour.
- `rebuild` replaces adjacent partitions with one between each two bounds. With a cutoff, it leaves expired rows out.
"""

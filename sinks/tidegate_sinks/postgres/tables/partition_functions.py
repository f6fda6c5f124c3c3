"""The SQL functions that replace, analyse and share partitions. `Schema.statement` fills in the names.

They run with the rights of the tables' owner, so a sink whose role may not create tables can call them too.
"""

from typing import Final

from tidegate_sinks.postgres.tables.hourly import KEEPING_TRIGGER
from tidegate_sinks.postgres.tables.locks import SERIES_LOCK

PARTITION_NAME: Final = "_(start|[0-9]+)_to_(end|[0-9]+)$"
"""The end of a partition's name has its bounds, as dates in UTC. It tells the sink's partitions from a user's."""
MOVED_BYTES_MAX: Final = 1024**2
"""The most rows that are copied out of a partition. Queries wait for the copy, which takes some 50 ms."""

IS_NOT_DUE: Final = "greatest(event_time, receive_time) >= $1"
_SHAPES: Final = "{places} JOIN {changes} USING (series)"
IS_NOT_SUMMARIZED: Final = f"""
    shape IN (SELECT shape FROM {{places}} JOIN {{uncounted}} USING (series) WHERE since < $1)
    OR EXISTS (SELECT FROM {{changes}} WHERE due < $1) AND (
        shape IN (SELECT shape FROM {_SHAPES} WHERE due = '-infinity')
        OR (shape, date_trunc('hour', event_time, 'UTC')) IN (SELECT shape, due FROM {_SHAPES} WHERE due < $1))"""
"""Retention keeps an event under the first condition, and a value under either. $1 is the cutoff."""

_CALLER: Final = "coalesce(nullif(current_setting('role'), 'none'), session_user)"
CHECK_CALLER: Final = f"""
    IF (target IN ({{events_name}}::regclass, {{values_name}}::regclass)
        AND has_table_privilege({_CALLER}, {{state_name}}, 'UPDATE')) IS NOT TRUE THEN
        RAISE insufficient_privilege USING MESSAGE = 'only the role of a sink may change its partitions';
    END IF;"""
WAIT_BRIEFLY: Final = "PERFORM set_config('lock_timeout', '100ms', true);"
"""Comes before a lock that others queue after. The sink asks for one only when no long transaction is in the way."""
WAIT_FOR_WRITERS: Final = f"""
    PERFORM pg_advisory_xact_lock({SERIES_LOCK});
    {WAIT_BRIEFLY}"""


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
        SELECT FROM pg_trigger WHERE tgrelid = {table} AND tgtype & 8 = 8 AND tgname <> '{KEEPING_TRIGGER}'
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
    {WAIT_BRIEFLY}
    PERFORM {{mirror}}(target, inhrelid) FROM pg_inherits WHERE inhparent = target;
END"""

# Autovacuum analyses only the partitions. This applies its rule to the number of all rows. Under a retention that
# number is steady while the times move on, so the table also follows its partitions once a day.
_ANALYZE: Final = f"""
BEGIN{CHECK_CALLER}
    IF (
        SELECT abs(total - greatest(reltuples, 0)) > current_setting('autovacuum_analyze_threshold')::float8
                + current_setting('autovacuum_analyze_scale_factor')::float8 * reltuples
            OR newest > coalesce(pg_stat_get_last_analyze_time(oid), '-infinity') + interval '1 day'
        FROM pg_class, (
            SELECT sum(coalesce(nullif(pg_stat_get_live_tuples(oid), 0), greatest(reltuples, 0))) AS total,
                max(pg_stat_get_last_autoanalyze_time(oid)) AS newest
            FROM pg_inherits JOIN pg_class ON oid = inhrelid WHERE inhparent = target
        ) AS partitions WHERE oid = target
    ) THEN
        EXECUTE format(
            'ANALYZE (SKIP_LOCKED) %s %s',
            CASE WHEN current_setting('server_version_num')::integer >= 180000 THEN 'ONLY' END, target
        );
    END IF;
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

_IS_IN_RANGE: Final = "ctid = ANY($1) AND width_bucket(event_time, $2) + 1 = $3"
# No row is written before the exclusive lock is held, so an attempt that fails costs next to no WAL. No trigger sees
# the copies, because their tables are not attached yet, and no subscriber does, because they are unlogged meanwhile.
# Without bounds, it drops chunks with no row to keep.
_REBUILD: Final = f"""
DECLARE
    is_moved text := CASE WHEN cutoff IS NULL THEN 'true' WHEN target = {{values_name}}::regclass
        THEN {{is_value_kept}} ELSE '{IS_NOT_DUE}' END;
    parent pg_class := (SELECT c FROM pg_class AS c WHERE oid = target);
    columns text := {stored_columns("target")};
    inner_bounds timestamptz[] := bounds[2:cardinality(bounds) - 1];
    kept integer;  -- the number of the range that the replaced partition goes on to hold
    moved text[];  -- the ctids of the rows to copy, for each replaced partition
    ctids tid[];
    bytes numeric;
    moved_bytes numeric := 0;
    homes regclass[];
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
    FOR p IN 1 .. cardinality(replaced) LOOP  -- it ends an autovacuum, and neither queries nor writers queue after it
        EXECUTE format('LOCK %s IN SHARE UPDATE EXCLUSIVE MODE', replaced[p]);
    END LOOP;
    FOR p IN REVERSE cardinality(replaced) .. 1 LOOP
        -- An expired partition may be large. While it is read, only a writer of its own times has to wait.
        IF cutoff IS NULL OR p < cardinality(replaced) THEN
            PERFORM set_config('lock_timeout', '5s', true), pg_advisory_xact_lock({SERIES_LOCK});
        END IF;
        {WAIT_BRIEFLY}
        EXECUTE format('LOCK %s IN SHARE MODE', replaced[p]);
        IF cardinality(bounds) = 0 THEN
            EXECUTE format('SELECT EXISTS (SELECT FROM %s WHERE %s)', replaced[p], is_moved) INTO has_rows USING cutoff;
            IF has_rows THEN
                RETURN false;
            END IF;
            CONTINUE;
        END IF;
        IF cutoff IS NULL AND cardinality(replaced) = 1 AND cardinality(bounds) > 2 THEN
            EXECUTE format(
                'SELECT n FROM (SELECT n, bytes, sum(bytes) OVER () AS total FROM ('
                ' SELECT width_bucket(event_time, $1) + 1, sum(pg_column_size(r.*)) FROM %s AS r GROUP BY 1'
                ') AS ranges (n, bytes)) AS sized WHERE total > {MOVED_BYTES_MAX} ORDER BY bytes DESC LIMIT 1',
                replaced[p]
            ) INTO kept USING inner_bounds;
        END IF;
        EXECUTE format(  -- a row has at least 24 bytes, so the limit is reached only if too much would move
            'SELECT array_agg(place), sum(bytes) FROM (SELECT ctid, pg_column_size(r.*) FROM %s AS r WHERE (%s)'
            ' AND width_bucket(event_time, $2) + 1 IS DISTINCT FROM $3 LIMIT {MOVED_BYTES_MAX // 8}'
            ') AS found (place, bytes)', replaced[p], is_moved
        ) INTO ctids, bytes USING cutoff, inner_bounds, kept;
        moved[p] := ctids;
        moved_bytes := moved_bytes + coalesce(bytes, 0);
    END LOOP;
    IF moved_bytes > {2 * MOVED_BYTES_MAX} OR kept IS NOT NULL AND moved_bytes > 0
    AND ({is_replicated("target")} OR {reacts_to_deletes("target")}) THEN
        RETURN false;
    END IF;
    FOR n IN 1 .. cardinality(bounds) - 1 LOOP
        homes[n] := CASE WHEN n = kept THEN replaced[1]
            ELSE {{create}}(target, replaced[1], bounds[n], bounds[n + 1]) END;
    END LOOP;
    PERFORM set_config('lock_timeout', '5s', true);{WAIT_FOR_WRITERS}
    FOR p IN 1 .. CASE WHEN homes IS NULL THEN 0 ELSE cardinality(replaced) END LOOP
        EXECUTE format('ALTER TABLE %s DETACH PARTITION %s', target, replaced[p]);
    END LOOP;
    FOR p IN 1 .. cardinality(replaced) LOOP
        ctids := moved[p];
        -- The outer ranges take all other rows, so wrong bounds fail the ATTACH and lose nothing.
        FOR n IN 1 .. CASE WHEN ctids IS NULL THEN 0 ELSE cardinality(homes) END LOOP
            EXECUTE format('SELECT EXISTS (SELECT FROM %s WHERE {_IS_IN_RANGE})', replaced[p])
            INTO has_rows USING ctids, inner_bounds, n;
            CONTINUE WHEN NOT has_rows;
            EXECUTE format('ALTER TABLE %s SET UNLOGGED', homes[n]);
            EXECUTE format(
                'INSERT INTO %s (%s) SELECT %2$s FROM %s WHERE {_IS_IN_RANGE}', homes[n], columns, replaced[p]
            ) USING ctids, inner_bounds, n;
            EXECUTE format('ALTER TABLE %s SET LOGGED', homes[n]);
        END LOOP;
        IF kept IS NULL THEN
            EXECUTE format('DROP TABLE %s', replaced[p]);
        ELSIF ctids IS NOT NULL THEN
            EXECUTE format('DELETE FROM %s WHERE ctid = ANY($1)', replaced[p]) USING ctids;
        END IF;
    END LOOP;
    FOR n IN 1 .. cardinality(bounds) - 1 LOOP
        IF n = kept THEN
            EXECUTE format(
                'ALTER TABLE %s RENAME TO %I', homes[n], {free_name("parent", "bounds[n]", "bounds[n + 1]")}
            );
        END IF;
        {attach("target", "homes[n]", "bounds[n]", "bounds[n + 1]")}
    END LOOP;
    RETURN true;
END"""

AS_OWNER: Final = """SECURITY DEFINER SET search_path FROM CURRENT
SET row_security = off SET lock_timeout = '5s' SET TimeZone = 'UTC' SET DateStyle = 'ISO'"""

PARTITION_FUNCTIONS: Final = {
    "mirror": ("(model regclass, copy regclass) RETURNS void", _MIRROR),
    "share": (f"(target regclass) RETURNS void\n{AS_OWNER}", _SHARE),
    "analyze": (f"(target regclass) RETURNS void\n{AS_OWNER}", _ANALYZE),
    "create": ("(target regclass, neighbour regclass, first_day date, end_day date) RETURNS regclass", _CREATE),
    "rebuild": (
        f"(target regclass, replaced regclass[], bounds date[], cutoff timestamptz) RETURNS boolean\n{AS_OWNER}",
        _REBUILD,
    ),
}
"""The signature and the body of each function.

- `mirror` gives one table the rights of another, and `share` gives all partitions those of their table.
- `analyze` updates the statistics of a partitioned table, if they are out of date.
- `create` makes an empty table that can become a partition, with the storage parameters of a neighbour.
- `rebuild` replaces adjacent partitions with one between each two bounds. With a cutoff, it leaves expired rows out.
  Without one, a large partition is not copied: it is attached again, for the range that has most of its rows.
  It changes nothing, and returns false, if it would have to copy more than `MOVED_BYTES_MAX` twice.
"""

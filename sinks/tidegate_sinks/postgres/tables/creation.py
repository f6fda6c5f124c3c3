"""Creates and upgrades the sink's tables and views, and checks them against the catalog."""

from typing import Final, NamedTuple

import psycopg
from psycopg import errors, sql

from tidegate.errors import ConfigError
from tidegate_sinks.postgres.database import Connection, can_continue
from tidegate_sinks.postgres.rows import COLUMNS
from tidegate_sinks.postgres.tables.definitions import ADD_FUNCTIONS, ADDED_TABLES, PRIVILEGES, TRIGGER, VIEWS
from tidegate_sinks.postgres.tables.layouts import reads
from tidegate_sinks.postgres.tables.locks import LOCK_CREATION
from tidegate_sinks.postgres.tables.migration import REFUSING_TRIGGER
from tidegate_sinks.postgres.tables.schema import (
    MAKE_HYPERTABLE,
    RELATIONS,
    SET_REPLICA_IDENTITIES,
    TABLES,
    UPGRADE,
    VERSION,
    Schema,
)

_MAKE_VALUES_HYPERTABLE: Final = "\nDO {make_values_hypertable}"
_READ_ABSENT: Final = "SELECT name FROM unnest($1::text[]) AS name WHERE to_regclass(name) IS NULL"
_FOR_EVENTS: Final = ("losses", "seen", "progress", "pending", "state", "repairs")
"""Storing an event needs these beside the tables that every version has."""
_NEEDED: Final = """
    unnest($1::text[], $2::text[]) AS needed (name, privileges), unnest(string_to_array(privileges, ', ')) privilege,
    has_table_privilege(to_regclass(name), privilege) AS is_granted
"""
"""`is_granted` is null if the table does not exist."""
# An upgrade is one transaction, so its last trigger stands for all of it. A dump of only tables lacks it too.
# A later version whose tables this one must not write says so in the comment on the table of the state.
_STATE: Final = f"""
    SELECT to_regclass({{events_name}}) IS NOT NULL,
        NOT EXISTS (
            SELECT FROM pg_trigger WHERE (tgrelid, tgname) = (to_regclass({{offsets_name}}), '{REFUSING_TRIGGER}')
        )
        OR EXISTS (SELECT FROM {_NEEDED} WHERE is_granted IS NULL),
        coalesce(substring(
            obj_description(to_regclass({{state_name}}), 'pg_class') FROM '^Tidegate tables ([0-9]+)$'
        )::numeric > {VERSION}, false),
        (SELECT min(privilege || ' on ' || name) FROM {_NEEDED} WHERE NOT is_granted),
        ARRAY(SELECT name FROM {_NEEDED} WHERE is_granted IS NOT TRUE) && $3::text[],
        current_user, current_database()
"""
# Queries queue behind a waiting ALTER. Giving up within `deadlock_timeout` also keeps them from being cancelled.
_WAIT_BRIEFLY: Final = "SELECT current_setting('lock_timeout'), set_config('lock_timeout', '500ms', true)"


class TablesState(NamedTuple):
    """What the catalog shows of the tables, and of the role's rights on them."""

    has_events: bool
    is_earlier: bool
    """Whether a table, column, function or trigger of this version is missing."""
    is_later: bool
    missing_right: str | None
    """A right that the role lacks on an existing table, such as `DELETE on x`."""
    lacks_event_tables: bool
    """Whether one of `_FOR_EVENTS` is missing, or a right on it."""
    role: str
    database: str

    @property
    def is_current(self) -> bool:
        """Whether the tables are those of this version, and the role may write to them."""
        return not (self.is_earlier or self.is_later or self.missing_right)

    @property
    def takes_events(self) -> bool:
        """Whether the role can store events and gaps, even if the tables are earlier ones."""
        return not (self.is_later or self.lacks_event_tables)


async def create_tables(connection: Connection, *, is_partitioned: bool) -> tuple[list[str], psycopg.Error | None]:
    """Create the relations that are missing, and return their keys. The caller opens a transaction.

    Earlier tables are upgraded, without a long wait for their users. If that fails, they stay as they are, and
    the error is returned too.
    With TimescaleDB, a new table of events is a hypertable. With `is_partitioned`, so is a new table of values.

    Raises:
        ConfigError: the database or an existing table does not fit the sink.
    """
    if (encoding := connection.info.parameter_status("server_encoding")) != "UTF8":
        raise ConfigError(
            f"the database has the encoding {encoding}, which can't hold every device name and payload",
            hint="create one with: createdb --encoding UTF8 --template template0 NAME",
        )
    await connection.execute(LOCK_CREATION)
    schema, state = connection.schema, await tables_state(connection)
    absent = await connection.fetch(_READ_ABSENT, list(map(schema.quoted, RELATIONS)))
    missing = [relation for relation in RELATIONS if (schema.quoted(relation),) in absent]
    if "values" in missing and "all_values" not in missing:
        missing.remove("values")  # the switch gives the earlier table that name
    if state.has_events:
        await _check_events_table(connection)
    if not (missing or state.is_earlier):
        return [], None
    # The views of tables 1 read the events. `Upkeep` replaces them when their values are complete.
    kept = ("fields", "metrics") if await connection.fetch(f"SELECT WHERE {reads('fields', 'events')}") else ()
    steps = [TABLES[name] for name in missing if name in TABLES]
    steps += [*UPGRADE, *(text for view, text in VIEWS.items() if view not in kept)]
    steps += [MAKE_HYPERTABLE, TRIGGER, SET_REPLICA_IDENTITIES] if "events" in missing else []
    steps += [_MAKE_VALUES_HYPERTABLE] if "values" in missing and is_partitioned else []
    if (error := await _add(connection, schema.switching(steps))) is None:
        return missing, None
    if state.has_events:
        return [], error
    if isinstance(error, errors.UndefinedColumn | errors.UndefinedFunction | errors.WrongObjectType):
        names = ", ".join(schema.quoted(name) for name in ADDED_TABLES if name not in missing)
        raise ConfigError(
            f"one of {names} exists, and is not the sink's table: {error.diag.message_primary}",
            hint="rename your table or view, and the sink creates its own",
        ) from error
    raise error


async def switch_layout(connection: Connection, *, is_packed: bool) -> psycopg.Error | None:
    """Give current tables another layout, and return the error that prevented that. The caller opens a transaction.

    No value moves, so only tables without a pack can go back.
    """
    schema = Schema(connection.schema.table, is_packed=is_packed)
    error = await _add(connection, schema.switching([*ADD_FUNCTIONS, *VIEWS.values()]))
    await connection.notice_layout()
    return error


async def _add(connection: Connection, statements: sql.Composed) -> psycopg.Error | None:
    """Run all statements or none, and return the error that prevented them."""
    try:
        async with connection.transaction():
            ((lock_timeout, _),) = await connection.fetch(_WAIT_BRIEFLY)
            await connection.execute(statements)
            await connection.execute("SELECT set_config('lock_timeout', $1::text, true)", [lock_timeout])
    except psycopg.Error as error:
        if not can_continue(connection):
            raise
        return error
    return None


async def tables_state(connection: Connection) -> TablesState:
    """Compare the tables with those of this version. It takes no lock on them."""
    await connection.notice_layout()
    needed = ("complete", *ADDED_TABLES)
    names, privileges = list(map(connection.schema.quoted, needed)), [PRIVILEGES[relation] for relation in needed]
    (row,) = await connection.fetch(_STATE, names, privileges, list(map(connection.schema.quoted, _FOR_EVENTS)))
    return TablesState(*row)


async def are_current(connection: Connection) -> bool:
    """As `TablesState.is_current`."""
    return (await tables_state(connection)).is_current


async def _check_events_table(connection: Connection) -> None:
    schema, hint = connection.schema, "give --table a name that is not in use, and the sink creates the table"
    cursor = await connection.execute(
        "SELECT attname, format_type(atttypid, NULL) FROM pg_attribute WHERE attrelid = $1::regclass",
        [schema.quoted("events")],
    )
    types = {row[0]: row[1] for row in await cursor.fetchall()}
    if missing := [f"{name} ({kind})" for name, kind in COLUMNS.items() if types.get(name) != kind]:
        raise ConfigError(f"the table {schema.table} exists, but lacks the columns {', '.join(missing)}", hint=hint)
    if not await connection.fetch("SELECT 1 FROM pg_index WHERE {is_key_of_events}"):
        raise ConfigError(
            f"the table {schema.table} has no unique index on (event_time, id), which keeps duplicates out",
            hint=f"run: CREATE UNIQUE INDEX ON {schema.quoted('events')} (event_time, id)",
        )

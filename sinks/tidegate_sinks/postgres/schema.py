"""Names, creates and checks the sink's tables and views."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from psycopg import errors, sql

from tidegate.errors import ConfigError
from tidegate_sinks.postgres.database import Connection, fetch
from tidegate_sinks.postgres.definitions import (
    ADD_COLUMN,
    ADDED_TABLES,
    CONDITIONS,
    EVENT_COLUMNS,
    EVENT_TABLES,
    LITERALS,
    PRIVILEGES,
    TRIGGER,
    VIEWS,
)
from tidegate_sinks.postgres.rows import COLUMNS, unnest_of
from tidegate_sinks.postgres.summary_definitions import SUMMARY_UPGRADE

SET_REPLICA_IDENTITIES: Final = "\nDO {set_replica_identities}"
_MAKE_HYPERTABLE: Final = "\nDO {make_hypertable}"
_RELATIONS: Final = EVENT_TABLES | ADDED_TABLES | VIEWS
_READ_BY_USERS: Final = ("events", "last", "rejected", "complete", "series", "values", *VIEWS)

_HAS_COLUMN: Final = """
    SELECT EXISTS (SELECT FROM pg_attribute WHERE attrelid = to_regclass({complete_name}) AND attname = 'has_gaps')
"""
_MAY_USE: Final = """
    SELECT bool_and(coalesce(has_table_privilege(to_regclass(name), privilege), false))
    FROM unnest($1::text[], $2::text[]) AS needed (name, privileges),
        unnest(string_to_array(privileges, ', ')) privilege
"""


class Schema:
    """The relations that belong to one `table` setting."""

    def __init__(self, table: str) -> None:
        self.table = table
        *schema, name = table.split(".")
        self._schema = schema
        self._statements: dict[str, sql.Composed] = {}
        self._names: dict[str, sql.Composable] = {
            "event_columns": sql.SQL(EVENT_COLUMNS),
            "columns": sql.SQL(", ").join(map(sql.Identifier, COLUMNS)),
            "given_rows": sql.SQL(unnest_of(COLUMNS)),
        }
        for relation in (*_RELATIONS, "queue"):
            self._names[relation] = sql.Identifier(*schema, name if relation == "events" else f"{name}_{relation}")
            self._names[f"{relation}_name"] = sql.Literal(self.quoted(relation))
        self._names |= {key: self.statement(text) for key, text in CONDITIONS.items()}
        self._names |= {key: _dollar_quoted(self.statement(text).as_string()) for key, text in LITERALS.items()}

    def statement(self, template: str) -> sql.Composed:
        """Fill in the quoted names of relations, such as `{events}` or `{last}`, and the lists of columns."""
        if template not in self._statements:
            self._statements[template] = sql.SQL(template).format(**self._names)
        return self._statements[template]

    def quoted(self, relation: str) -> str:
        """The name of a relation as it is written in SQL."""
        return self._names[relation].as_string()

    def script(self, *, writer: str | None, readers: Iterable[str], deletes_events: bool) -> str:
        """The SQL that creates or upgrades everything, and grants the privileges. It may run more than once."""
        templates = [*EVENT_TABLES.values(), _MAKE_HYPERTABLE, *ADDED_TABLES.values(), ADD_COLUMN]
        templates += [*SUMMARY_UPGRADE, *VIEWS.values()]
        lines = ["BEGIN;", self._joined([*templates, TRIGGER, SET_REPLICA_IDENTITIES]).as_string() + ";\n"]
        grants = {reader: dict.fromkeys(_READ_BY_USERS, "SELECT") for reader in readers}
        if writer is not None:
            deleting = {"events": f"{PRIVILEGES['events']}, DELETE"} if deletes_events else {}
            grants[writer] = grants.get(writer, {}) | PRIVILEGES | deleting
        for role, privileges in grants.items():
            to = f"TO {sql.Identifier(role).as_string()};"
            lines += [f"GRANT USAGE ON SCHEMA {sql.Identifier(name).as_string()} {to}" for name in self._schema]
            lines += [f"GRANT {words} ON {self.quoted(relation)} {to}" for relation, words in privileges.items()]
        return "\n".join([*lines, "COMMIT;"])

    async def create(self, connection: Connection) -> list[str]:
        """Create the relations that are missing, and return their keys. The caller opens a transaction.

        Nothing here waits for the users of an existing table of events. If the role may not add to the tables of an
        earlier version, they stay as they are.

        Raises:
            ConfigError: the database or an existing table does not fit the sink.
        """
        if (encoding := connection.info.parameter_status("server_encoding")) != "UTF8":
            raise ConfigError(
                f"the database has the encoding {encoding}, which can't hold every device name and payload",
                hint="create one with: createdb --encoding UTF8 --template template0 NAME",
            )
        await connection.execute("SELECT pg_advisory_xact_lock(hashtext('tidegate sink: create tables'))")
        statement = self.statement("SELECT name FROM unnest($1::text[]) AS name WHERE to_regclass(name) IS NULL")
        absent = await fetch(connection, statement, list(map(self.quoted, _RELATIONS)))
        missing = [relation for relation in _RELATIONS if (self.quoted(relation),) in absent]
        if "events" not in missing:
            await self._check_events_table(connection)
        created = [relation for relation in missing if relation in EVENT_TABLES]
        if created:
            hypertable = [_MAKE_HYPERTABLE] if "events" in created else []
            await connection.execute(self._joined([*map(EVENT_TABLES.__getitem__, created), *hypertable]))
        additions = [ADDED_TABLES[relation] for relation in missing if relation in ADDED_TABLES]
        additions += SUMMARY_UPGRADE if additions else []
        additions += [VIEWS[relation] for relation in missing if relation in VIEWS]
        if await fetch(connection, self.statement(_HAS_COLUMN)) == [(False,)]:
            additions.append(ADD_COLUMN)
        if "events" in created:
            additions += [TRIGGER, SET_REPLICA_IDENTITIES]
        if additions:
            try:
                async with connection.transaction():
                    await connection.execute(self._joined(additions))
            except errors.InsufficientPrivilege:
                return created
            except (errors.UndefinedColumn, errors.UndefinedFunction, errors.WrongObjectType) as error:
                names = ", ".join(self.quoted(name) for name in ADDED_TABLES if name not in missing)
                raise ConfigError(
                    f"one of {names} exists, and is not the sink's table: {error.diag.message_primary}",
                    hint="rename your table or view, and the sink creates its own",
                ) from error
        return missing

    async def is_current(self, connection: Connection) -> bool:
        """Whether the tables for values and gaps exist, and the role may write to them."""
        needed = ("complete", *ADDED_TABLES)
        statement = self.statement(f"SELECT ({_HAS_COLUMN}) AND ({_MAY_USE})")
        names, privileges = list(map(self.quoted, needed)), [PRIVILEGES[relation] for relation in needed]
        return await fetch(connection, statement, names, privileges) == [(True,)]

    def _joined(self, templates: Iterable[str]) -> sql.Composed:
        return sql.SQL(";\n").join(map(self.statement, templates))

    async def _check_events_table(self, connection: Connection) -> None:
        hint = "give --table a name that is not in use, and the sink creates the table"
        cursor = await connection.execute(
            "SELECT attname, format_type(atttypid, NULL) FROM pg_attribute WHERE attrelid = $1::regclass",
            [self.quoted("events")],
        )
        types = {row[0]: row[1] for row in await cursor.fetchall()}
        if missing := [f"{name} ({kind})" for name, kind in COLUMNS.items() if types.get(name) != kind]:
            raise ConfigError(f"the table {self.table} exists, but lacks the columns {', '.join(missing)}", hint=hint)
        if not await fetch(connection, self.statement("SELECT 1 FROM pg_index WHERE {is_key_of_events}")):
            raise ConfigError(
                f"the table {self.table} has no unique index on (event_time, id), which keeps duplicates out",
                hint=f"run: CREATE UNIQUE INDEX ON {self.quoted('events')} (event_time, id)",
            )


def _dollar_quoted(body: str) -> sql.SQL:
    """The body as a string literal that stays readable. A table's name may contain any tag."""
    tag = "$body$"
    while tag in body:
        tag = f"$_{tag[1:]}"
    return sql.SQL(f"{tag}{body}\n{tag}")

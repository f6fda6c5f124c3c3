"""Names, creates and checks the sink's tables and views."""

from collections.abc import Iterable
from typing import Final, NamedTuple

import psycopg
from psycopg import errors, sql

from tidegate.errors import ConfigError
from tidegate_sinks.postgres.database import Connection, can_continue, fetch
from tidegate_sinks.postgres.rows import COLUMNS, unnest_of
from tidegate_sinks.postgres.tables.definitions import (
    ADD_COLUMNS,
    ADD_FUNCTIONS,
    ADD_HAS_GAPS,
    ADD_SENDERS,
    ADDED_TABLES,
    CONDITIONS,
    EVENT_COLUMNS,
    EVENT_TABLES,
    FUNCTIONS,
    LITERALS,
    PRIVILEGES,
    RESTRICT_FUNCTIONS,
    TRIGGER,
    VIEWS,
)
from tidegate_sinks.postgres.tables.former_figures import HAS_FORMER_RULES, KEEP_FORMER
from tidegate_sinks.postgres.tables.hourly import ADD_CLOSING_TRIGGERS
from tidegate_sinks.postgres.tables.kind_definitions import ADD_MARK_TRIGGERS, KIND_VIEWS
from tidegate_sinks.postgres.tables.layouts import ADD_PACKS, BEGIN_SWITCH, END_SWITCH, IS_PACKED
from tidegate_sinks.postgres.tables.migration import MIGRATION
from tidegate_sinks.postgres.tables.packs import for_layout
from tidegate_sinks.postgres.tables.rights import INHERITANCES, KEEP_RIGHTS, KEEP_RIGHTS_BODY, REMEMBER_RELATIONS
from tidegate_sinks.postgres.tables.summary_definitions import SUMMARY_UPGRADE, SUMMARY_VIEWS

VERSION: Final = 8
"""The version of the tables that the sink writes. The catalog shows whether tables are earlier ones."""

SET_REPLICA_IDENTITIES: Final = "\nDO {set_replica_identities}"
_MAKE_HYPERTABLE: Final = "\nDO {make_events_hypertable}"
_MAKE_VALUES_HYPERTABLE: Final = "\nDO {make_values_hypertable}"
_UPGRADE: Final = (
    *SUMMARY_UPGRADE,
    ADD_SENDERS,
    *MIGRATION,
    KEEP_FORMER,
    *ADD_FUNCTIONS,
    ADD_MARK_TRIGGERS,
    ADD_CLOSING_TRIGGERS,
)
_RELATIONS: Final = EVENT_TABLES | ADDED_TABLES | VIEWS
_READ_BY_USERS: Final = ("events", "last", "rejected", "complete", "series", "values", *VIEWS)

_HAS_COLUMNS: Final = (
    """
    SELECT EXISTS (SELECT FROM pg_attribute WHERE attrelid = to_regclass({complete_name}) AND attname = 'has_gaps'),
        EXISTS (SELECT FROM pg_attribute WHERE attrelid = to_regclass({series_name}) AND attname = 'may_be_mixed'),
        EXISTS (SELECT FROM pg_attribute WHERE attrelid = to_regclass({series_name}) AND attname = 'plain_field')
        AND EXISTS (SELECT FROM pg_attribute WHERE attrelid = to_regclass({values_name}) AND attname = 'sent_by'),
        to_regproc({convert_name}) IS NOT NULL,
        EXISTS (SELECT FROM pg_trigger WHERE tgrelid = to_regclass({changes_name}) AND tgname = 'tidegate_close_hours')
        AND NOT """
    + HAS_FORMER_RULES
)
_NEEDED: Final = """
    unnest($1::text[], $2::text[]) AS needed (name, privileges), unnest(string_to_array(privileges, ', ')) privilege,
    has_table_privilege(to_regclass(name), privilege) AS is_granted
"""
"""`is_granted` is null if the table does not exist."""
# A later version whose tables this one must not write says so in the comment on the table of the state.
_STATE: Final = f"""
    SELECT to_regclass({{events_name}}) IS NOT NULL,
        NOT (SELECT true = ALL(ARRAY[a, b, c, d, e]) FROM ({_HAS_COLUMNS}) AS has (a, b, c, d, e))
        OR EXISTS (SELECT FROM {_NEEDED} WHERE is_granted IS NULL),
        coalesce(substring(
            obj_description(to_regclass({{state_name}}), 'pg_class') FROM '^Tidegate tables ([0-9]+)$'
        )::numeric > {VERSION}, false),
        (SELECT min(privilege || ' on ' || name) FROM {_NEEDED} WHERE NOT is_granted),
        current_user, current_database()
"""
_READS_TABLE: Final = """
    SELECT 1 FROM pg_rewrite AS r JOIN pg_depend AS d ON d.objid = r.oid AND d.classid = 'pg_rewrite'::regclass
    WHERE r.ev_class = to_regclass($1::text) AND d.refobjid = to_regclass($2::text) LIMIT 1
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
    role: str
    database: str

    @property
    def is_current(self) -> bool:
        """Whether the tables are those of this version, and the role may write to them."""
        return not (self.is_earlier or self.is_later or self.missing_right)


class Schema:
    """The relations that belong to one `table` setting."""

    def __init__(self, table: str, *, is_packed: bool = False) -> None:
        self.table = table
        self.upgrade_error: psycopg.Error | None = None
        """Why `create` last left earlier tables as they were."""
        *self._schema, self._name = table.split(".")
        self._use_layout(is_packed)

    def _use_layout(self, is_packed: bool) -> None:
        """`{values}` is always the table that has the values as rows, and `{all_values}` is the released name."""
        self.is_packed = is_packed
        """Whether the history was compact when `notice_layout` or `state` last checked."""
        self._statements: dict[str, sql.Composed] = {}
        self._names: dict[str, sql.Composable] = {
            "event_columns": sql.SQL(EVENT_COLUMNS),
            "columns": sql.SQL(", ").join(map(sql.Identifier, COLUMNS)),
            "given_rows": sql.SQL(unnest_of(COLUMNS)),
        }
        others = ("former", "queue", "editing", "packed", "unpacked", *FUNCTIONS)
        suffixes = {relation: f"_{relation}" for relation in (*_RELATIONS, *others)}
        suffixes |= {"events": "", "all_values": "_values", "values": "_unpacked" if is_packed else "_values"}
        for relation, suffix in suffixes.items():
            self._names[relation] = sql.Identifier(*self._schema, self._name + suffix)
            self._names[f"{relation}_bare"] = sql.Identifier(self._name + suffix)
            self._names[f"{relation}_name"] = sql.Literal(self.quoted(relation))
        self._names["relation_names"] = sql.SQL("ARRAY[{}]").format(_listed(map(self.quoted, (*_RELATIONS, "former"))))
        self._names["inheritances"] = sql.SQL(",").join(
            sql.SQL("\n            ({})").format(
                _listed([self.quoted(new), privileges, self.quoted(earlier), held, self.quoted(also_new or new)])
            )
            for new, privileges, earlier, held, also_new in INHERITANCES
        )
        self._names |= {key: self.statement(text) for key, text in CONDITIONS.items()}
        for key, text in (LITERALS | {"keep_rights": KEEP_RIGHTS_BODY}).items():
            self._names[key] = _dollar_quoted(self.statement(text).as_string())

    def statement(self, template: str) -> sql.Composed:
        """Fill in the quoted names of relations, such as `{events}` or `{last}`, and the lists of columns."""
        if template not in self._statements:
            self._statements[template] = sql.SQL(for_layout(template, is_packed=self.is_packed)).format(**self._names)
        return self._statements[template]

    def quoted(self, relation: str) -> str:
        """The name of a relation as it is written in SQL."""
        return self._names[relation].as_string()

    def script(self, *, writer: str | None, readers: Iterable[str], deletes_events: bool) -> str:
        """The SQL that creates or upgrades everything, and grants the privileges. It may run more than once."""
        templates = [*EVENT_TABLES.values(), *ADDED_TABLES.values(), _MAKE_HYPERTABLE, ADD_HAS_GAPS, ADD_COLUMNS]
        templates += [*_UPGRADE, *self._views_of_layout(), TRIGGER, SET_REPLICA_IDENTITIES]
        lines = ["BEGIN;", "SET LOCAL lock_timeout = '5s';", self._switching(templates).as_string() + ";\n"]
        grants = {reader: dict.fromkeys(_READ_BY_USERS, "SELECT") for reader in readers}
        if writer is not None:
            deleting = {"events": f"{PRIVILEGES['events']}, DELETE"} if deletes_events else {}
            grants[writer] = grants.get(writer, {}) | PRIVILEGES | deleting
        for role, privileges in grants.items():
            privileges.update(dict.fromkeys(("all_values", "packed") if self.is_packed else (), privileges["values"]))
            to = f"TO {sql.Identifier(role).as_string()};"
            lines += [f"GRANT USAGE ON SCHEMA {sql.Identifier(name).as_string()} {to}" for name in self._schema]
            lines += [f"GRANT {words} ON {self.quoted(relation)} {to}" for relation, words in privileges.items()]
        granting = [self.statement(RESTRICT_FUNCTIONS).as_string() + ";"] if writer is not None else []
        return "\n".join([*lines, *granting, "COMMIT;"])

    async def create(self, connection: Connection, *, is_partitioned: bool = False) -> list[str]:
        """Create the relations that are missing, and return their keys. The caller opens a transaction.

        Earlier tables are upgraded, without a long wait for their users. If that fails, they stay as they are, and
        `upgrade_error` has the reason.
        With TimescaleDB, a new table of events is a hypertable. With `is_partitioned`, so is a new table of values.

        Raises:
            ConfigError: the database or an existing table does not fit the sink.
        """
        if (encoding := connection.info.parameter_status("server_encoding")) != "UTF8":
            raise ConfigError(
                f"the database has the encoding {encoding}, which can't hold every device name and payload",
                hint="create one with: createdb --encoding UTF8 --template template0 NAME",
            )
        await connection.execute("SELECT pg_advisory_xact_lock(hashtext('tidegate sink: create tables'))")
        await self.notice_layout(connection)
        statement = self.statement("SELECT name FROM unnest($1::text[]) AS name WHERE to_regclass(name) IS NULL")
        absent = await fetch(connection, statement, list(map(self.quoted, _RELATIONS)))
        missing = [relation for relation in _RELATIONS if (self.quoted(relation),) in absent]
        if "events" not in missing:
            await self._check_events_table(connection)
        created = [relation for relation in missing if relation in EVENT_TABLES]
        if created:
            await connection.execute(self._joined(map(EVENT_TABLES.__getitem__, created)))
        additions = await self._additions(connection, missing)
        additions += [_MAKE_HYPERTABLE] if "events" in missing or "values" in missing else []
        additions += [_MAKE_VALUES_HYPERTABLE] if "values" in missing and is_partitioned else []
        additions += [TRIGGER, SET_REPLICA_IDENTITIES] if "events" in created else []
        self.upgrade_error = await self._add(connection, self.keeping_rights(additions)) if additions else None
        if (error := self.upgrade_error) is None:
            return missing
        if isinstance(error, errors.InsufficientPrivilege) or "events" not in missing:
            return created
        if isinstance(error, errors.UndefinedColumn | errors.UndefinedFunction | errors.WrongObjectType):
            names = ", ".join(self.quoted(name) for name in ADDED_TABLES if name not in missing)
            raise ConfigError(
                f"one of {names} exists, and is not the sink's table: {error.diag.message_primary}",
                hint="rename your table or view, and the sink creates its own",
            ) from error
        raise error

    async def _additions(self, connection: Connection, missing: list[str]) -> list[str]:
        ((has_gaps, _, *has_additions),) = await fetch(connection, self.statement(_HAS_COLUMNS))
        tables = [ADDED_TABLES[relation] for relation in missing if relation in ADDED_TABLES]
        views, columns = set(missing), [] if has_gaps else [ADD_HAS_GAPS]
        if tables or not all(has_additions):
            columns += [ADD_COLUMNS, *_UPGRADE]
            views |= {*SUMMARY_VIEWS, *KIND_VIEWS, "problems"}
            # The view of tables 1 reads the events. `Upkeep` replaces it when their values are complete.
            if await fetch(connection, self.statement(_READS_TABLE), self.quoted("fields"), self.quoted("values")):
                views.add("fields")
        return [*tables, *columns, *(text for view, text in VIEWS.items() if view in views)]

    async def switch(self, connection: Connection, *, is_packed: bool) -> psycopg.Error | None:
        """Give current tables another layout, and return the error that prevented that. The caller opens a transaction.

        No value moves, so only tables without a pack can go back.
        """
        other = Schema(self.table, is_packed=is_packed)
        error = await self._add(connection, other._switching([*ADD_FUNCTIONS, *other._views_of_layout()]))
        await self.notice_layout(connection)
        return error

    async def notice_layout(self, connection: Connection) -> None:
        """Follow a switch. None happens while the caller's transaction holds the lock on the series."""
        ((is_packed,),) = await fetch(connection, self.statement(f"SELECT {IS_PACKED}"))
        if is_packed != self.is_packed:
            self._use_layout(is_packed)

    def _views_of_layout(self) -> list[str]:
        return [*([ADD_PACKS] if self.is_packed else []), *VIEWS.values()]

    def _switching(self, templates: Iterable[str]) -> sql.Composed:
        parts = [self.statement(BEGIN_SWITCH), self.keeping_rights(templates), self.statement(END_SWITCH)]
        return sql.SQL(";\n").join(parts)

    async def _add(self, connection: Connection, statements: sql.Composed) -> psycopg.Error | None:
        """Run all statements or none, and return the error that prevented them."""
        try:
            async with connection.transaction():
                ((lock_timeout, _),) = await fetch(connection, self.statement(_WAIT_BRIEFLY))
                await connection.execute(statements)
                await connection.execute("SELECT set_config('lock_timeout', $1::text, true)", [lock_timeout])
        except psycopg.Error as error:
            if not can_continue(connection):
                raise
            return error
        return None

    async def state(self, connection: Connection) -> TablesState:
        """Compare the tables with those of this version. It takes no lock on them."""
        await self.notice_layout(connection)
        needed = ("complete", *ADDED_TABLES)
        names, privileges = list(map(self.quoted, needed)), [PRIVILEGES[relation] for relation in needed]
        (row,) = await fetch(connection, self.statement(_STATE), names, privileges)
        return TablesState(*row)

    async def is_current(self, connection: Connection) -> bool:
        """As `TablesState.is_current`."""
        return (await self.state(connection)).is_current

    def keeping_rights(self, templates: Iterable[str]) -> sql.Composed:
        """Statements that create or replace relations, with those that let the roles keep what they could do."""
        return self._joined([REMEMBER_RELATIONS, *templates, KEEP_RIGHTS, RESTRICT_FUNCTIONS])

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


def _listed(texts: Iterable[str]) -> sql.Composed:
    return sql.SQL(", ").join(map(sql.Literal, texts))


def _dollar_quoted(body: str) -> sql.SQL:
    """The body as a string literal that stays readable. A table's name may contain any tag."""
    tag = "$body$"
    while tag in body:
        tag = f"$_{tag[1:]}"
    return sql.SQL(f"{tag}{body}\n{tag}")

"""Names the sink's tables and views, and puts together the SQL that creates them. It does no I/O."""

from collections.abc import Iterable
from typing import Final

from psycopg import sql

from tidegate_sinks.postgres.rows import COLUMNS, unnest_of
from tidegate_sinks.postgres.tables.definitions import (
    ADD_FUNCTIONS,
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
from tidegate_sinks.postgres.tables.former_figures import KEEP_FORMER
from tidegate_sinks.postgres.tables.hourly import ADD_CLOSING_TRIGGERS
from tidegate_sinks.postgres.tables.kind_definitions import KIND_TRIGGERS
from tidegate_sinks.postgres.tables.layouts import BEGIN_SWITCH, BY_OWNER, END_SWITCH
from tidegate_sinks.postgres.tables.migration import ADD_COLUMNS, KEEP_HOLDS, REFUSE_EARLIER
from tidegate_sinks.postgres.tables.packs import for_layout
from tidegate_sinks.postgres.tables.rights import INHERITANCES, KEEP_RIGHTS, KEEP_RIGHTS_BODY, REMEMBER_RELATIONS
from tidegate_sinks.postgres.tables.shapes import ADD_ROW_COLUMNS
from tidegate_sinks.postgres.tables.stamps import STAMP_TRIGGERS
from tidegate_sinks.postgres.tables.summary_definitions import SUMMARY_UPGRADE

VERSION: Final = 8
"""The version of the tables that the sink writes. The catalog shows whether tables are earlier ones."""

SET_REPLICA_IDENTITIES: Final = "\nDO {set_replica_identities}"
MAKE_HYPERTABLE: Final = "\nDO {make_events_hypertable}"
UPGRADE: Final = (
    # It fails, and names the table, if that is the user's own.
    "\nSELECT {packed}.offsets, {edits}.writer, {unmerged}.members FROM {packed}, {edits}, {unmerged} LIMIT 0",
    ADD_COLUMNS,
    *SUMMARY_UPGRADE,
    "\nDO {index_series}",
    ADD_ROW_COLUMNS,
    KEEP_HOLDS,
    KEEP_FORMER,
    *ADD_FUNCTIONS,
    *KIND_TRIGGERS,
    *ADD_CLOSING_TRIGGERS,
    *STAMP_TRIGGERS,
    REFUSE_EARLIER,
)
TABLES: Final = EVENT_TABLES | ADDED_TABLES
RELATIONS: Final = TABLES | VIEWS
_READ_BY_USERS: Final = ("events", "last", "rejected", "complete", "series", *VIEWS)


class Schema:
    """The relations that belong to one `table` setting."""

    def __init__(self, table: str, *, is_packed: bool = False) -> None:
        self.table = table
        *self._schema, self._name = table.split(".")
        self.use_layout(is_packed)

    def use_layout(self, is_packed: bool) -> None:
        """`{values}` is the table with the rows of values, and `{all_values}` is the view with the released name."""
        self.is_packed = is_packed
        """Whether the history was compact when `Connection.notice_layout` last checked."""
        self._statements: dict[str, sql.Composed] = {}
        self._names: dict[str, sql.Composable] = {
            "event_columns": sql.SQL(EVENT_COLUMNS),
            "columns": sql.SQL(", ").join(map(sql.Identifier, COLUMNS)),
            "given_rows": sql.SQL(unnest_of(COLUMNS)),
        }
        others = ("former", "queue", "unpacked", "doubts", *FUNCTIONS)
        suffixes = {relation: f"_{relation}" for relation in (*RELATIONS, *others)}
        suffixes |= {"events": "", "all_values": "_values", "values": "_samples"}
        for relation, suffix in suffixes.items():
            self._names[relation] = sql.Identifier(*self._schema, self._name + suffix)
            self._names[f"{relation}_name"] = sql.Literal(self.quoted(relation))
        self._names["values_bare_name"] = sql.Literal(sql.Identifier(self._name + suffixes["values"]).as_string())
        self._names["relation_names"] = sql.SQL("ARRAY[{}]").format(_listed(map(self.quoted, (*RELATIONS, "former"))))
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
        templates = [*TABLES.values(), MAKE_HYPERTABLE, *UPGRADE, *VIEWS.values(), TRIGGER, SET_REPLICA_IDENTITIES]
        lines = ["BEGIN;", f"SET LOCAL lock_timeout = '5s'; {BY_OWNER};", self.switching(templates).as_string() + ";\n"]
        grants = {reader: dict.fromkeys(_READ_BY_USERS, "SELECT") for reader in readers}
        if writer is not None:
            deleting = {"events": f"{PRIVILEGES['events']}, DELETE"} if deletes_events else {}
            grants[writer] = grants.get(writer, {}) | PRIVILEGES | deleting
        for role, privileges in grants.items():
            to = f"TO {sql.Identifier(role).as_string()};"
            lines += [f"GRANT USAGE ON SCHEMA {sql.Identifier(name).as_string()} {to}" for name in self._schema]
            lines += [f"GRANT {words} ON {self.quoted(relation)} {to}" for relation, words in privileges.items()]
        granting = [self.statement(RESTRICT_FUNCTIONS).as_string() + ";"] if writer is not None else []
        return "\n".join([*lines, *granting, "COMMIT;"])

    def switching(self, templates: Iterable[str]) -> sql.Composed:
        """As `keeping_rights`. The values also get the layout of this schema, if the templates replace the views."""
        parts = [self.statement(BEGIN_SWITCH), self.keeping_rights(templates), self.statement(END_SWITCH)]
        return sql.SQL(";\n").join(parts)

    def keeping_rights(self, templates: Iterable[str]) -> sql.Composed:
        """Statements that create or replace relations, with those that let the roles keep what they could do."""
        return self.joined([REMEMBER_RELATIONS, *templates, KEEP_RIGHTS, RESTRICT_FUNCTIONS])

    def joined(self, templates: Iterable[str]) -> sql.Composed:
        """Several statements as one."""
        return sql.SQL(";\n").join(map(self.statement, templates))


def _listed(texts: Iterable[str]) -> sql.Composed:
    return sql.SQL(", ").join(map(sql.Literal, texts))


def _dollar_quoted(body: str) -> sql.SQL:
    """The body as a string literal that stays readable. A table's name may contain any tag."""
    tag = "$body$"
    while tag in body:
        tag = f"$_{tag[1:]}"
    return sql.SQL(f"{tag}{body}\n{tag}")

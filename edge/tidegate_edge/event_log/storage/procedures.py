"""Combines several SQL statements into one, which is a transaction by itself.

sqlite3 releases the GIL several times per statement, and a busy event loop is slow to return it (ADR 0008). SQLite has
no stored procedures, but a trigger on a view works like one. Both are temporary, so they are never written to the file.
"""

import sqlite3
from collections.abc import Sequence
from typing import Final

from tidegate_edge.event_log.storage.database import Statement

PROCEDURES_MAX: Final = 64
VALUES_MAX: Final = 250
"""The most values in one procedure. Beyond either limit, statements are executed one by one."""


class Procedures:
    """The procedures of one connection. Their statements may contain `?` only as a placeholder, and no braces."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._connection = connection
        self._calls: dict[tuple[str, ...], str] = {}
        self._made = 0

    def commit(self, statements: Sequence[Statement]) -> None:
        """Execute all as one transaction.

        Raises:
            sqlite3.Error: it failed; the caller rolls back what may be open.
        """
        connection = self._connection
        assert not connection.in_transaction, "nothing would be committed"
        texts = tuple([sql for sql, _ in statements])
        values = [value for _, own in statements for value in own]
        if call := self._calls.get(texts) or self._make(texts, len(values)):
            connection.execute(call, values)
            return
        connection.execute("BEGIN IMMEDIATE")
        for statement in statements:
            connection.execute(*statement)
        connection.execute("COMMIT")

    def _make(self, texts: tuple[str, ...], count: int) -> str | None:
        if self._made >= PROCEDURES_MAX or not 0 < count <= VALUES_MAX:
            return None
        self._made += 1
        name, columns = f"procedure_{self._made}", [f"v{number}" for number in range(count)]
        body = ";".join(texts).replace("?", "new.{}").format(*columns)
        self._connection.executescript(
            f"CREATE TEMP VIEW {name} AS SELECT {','.join(f'NULL AS {column}' for column in columns)};"
            f"CREATE TEMP TRIGGER {name}_body INSTEAD OF INSERT ON {name} BEGIN {body}; END"
        )
        self._calls[texts] = f"INSERT INTO {name} VALUES ({','.join('?' * count)})"
        return self._calls[texts]

"""Keeps the erasures in the database. The caller opens a transaction, and the tables have `repairs`.

They are rows of the table of repairs, as the retentions' records are. So a dump has the erasures that its rows lack,
the sink's role needs no further right. A row's `command` is one of:

    erasure KEY NUMBER TEXT   a part of an erasure. The column is the primary key, which limits its length
    erasing KEY               the erasure has come from the core, and its rows have yet to be deleted
    address DIGEST            a server, database and name under which a sink has written to these tables
"""

from collections import defaultdict
from typing import Final

from tidegate_sinks.postgres.database import Connection
from tidegate_sinks.postgres.erasing.erasure import Erasure, Erasures

STAMP: Final = """(
    SELECT md5(string_agg(left(command, 40), '' ORDER BY command)) FROM {repairs} WHERE command ~ '^eras(ure|ing) '
)"""
"""An expression that changes with the erasures. A writer adds it to a statement that it runs anyway."""

_PART_CHARS: Final = 2_000
_READ: Final = "SELECT substr(command, length($1::text) + 1) FROM {repairs} WHERE starts_with(command, $1)"
_INSERT: Final = """
    INSERT INTO {repairs} (command, alive_until) SELECT unnest($1::text[]), '-infinity' ON CONFLICT DO NOTHING
"""
_DELETE: Final = "DELETE FROM {repairs} WHERE command = $1::text"


class Ledger:
    """The erasures that a writer applies."""

    def __init__(self) -> None:
        self.erasures = Erasures()
        self._stamp: str | None = None
        self._pending: set[str] = set()

    async def refresh(self, connection: Connection) -> bool:
        """As `follow`, with a statement of its own."""
        ((stamp,),) = await connection.fetch(f"SELECT {STAMP}")
        return await self.follow(connection, stamp)

    async def follow(self, connection: Connection, stamp: str | None) -> bool:
        """Read the erasures if `STAMP` has changed.

        Returns:
            Whether the tables have turned out to be restored ones: an erasure is gone, or has become pending.
        """
        if stamp == self._stamp:
            return False
        erasures, pending = await read_erasures(connection), await read_pending(connection)
        is_restored = bool(self.erasures.by_key.keys() - erasures.by_key.keys() or pending - self._pending)
        self.erasures, self._pending, self._stamp = erasures, pending, stamp
        return is_restored


async def read_erasures(connection: Connection) -> Erasures:
    """Return the erasures. One that can't be read counts as missing."""
    texts: defaultdict[str, str] = defaultdict(str)
    for row in sorted(await _read(connection, "erasure ")):
        key, _, rest = row.partition(" ")
        texts[key] += rest.partition(" ")[2]
    return Erasures(filter(None, map(Erasure.decode, texts.values())))


async def store_erasure(connection: Connection, erasure: Erasure, *, is_pending: bool = False) -> None:
    """Add an erasure, which writers apply from their next transaction on."""
    text, key = erasure.text, erasure.key
    parts = [text[start : start + _PART_CHARS] for start in range(0, len(text), _PART_CHARS)]
    rows = [f"erasure {key} {number:05} {part}" for number, part in enumerate(parts)]
    await connection.run(_INSERT, [*rows, f"erasing {key}"] if is_pending else rows)


async def read_pending(connection: Connection) -> set[str]:
    """Return the keys of the erasures whose rows have yet to be deleted."""
    return await _read(connection, "erasing ")


async def note_applied(connection: Connection, erasure: Erasure) -> None:
    """End an erasure's pending state."""
    await connection.run(_DELETE, f"erasing {erasure.key}")


async def note_address(connection: Connection, address: str) -> set[str]:
    """Add the tables' present address, and return all that they have had."""
    if address not in (addresses := await _read(connection, "address ")):
        await connection.run(_INSERT, [f"address {address}"])
    return addresses | {address}


async def _read(connection: Connection, prefix: str) -> set[str]:
    return {row[0] for row in await connection.fetch(_READ, prefix)}

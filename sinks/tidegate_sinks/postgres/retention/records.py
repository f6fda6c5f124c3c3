"""Keeps the state of the retentions, and the operators' answers, in the database. The caller opens a transaction.

Each is a row of the table of repairs, whose `command` is the word `retention` and a JSON object. So a dump has the
state that belongs to its rows, and the sink's role needs no further right.
"""

import json
from contextlib import suppress
from dataclasses import asdict, dataclass, field, fields
from typing import Any, Final

from tidegate_sinks.postgres.database import Connection
from tidegate_sinks.postgres.retention.guard import Answer, Standing

_WORD: Final = "retention "
_LOCK: Final = "SELECT pg_advisory_xact_lock(hashtext('tidegate sink: retention'), hashtext({events_name}))"
_READ: Final = f"SELECT command FROM {{repairs}} WHERE starts_with(command, '{_WORD}') ORDER BY 1"
_DELETE: Final = "DELETE FROM {repairs} WHERE starts_with(command, $1::text)"
_INSERT: Final = "INSERT INTO {repairs} (command, alive_until) VALUES ($1::text, '-infinity')"


@dataclass(slots=True)
class Records:
    """The records of all sinks that write to one table."""

    standings: dict[tuple[str, str], Standing] = field(default_factory=dict)
    """By the kind of rows, and the sink."""
    answers: dict[str, Answer] = field(default_factory=dict)
    """By the kind of rows."""

    def of_kind(self, kind: str) -> dict[str, Standing]:
        """Return the states for one kind of rows, by the sink."""
        return {sink: standing for (of_kind, sink), standing in self.standings.items() if of_kind == kind}


async def read_records(connection: Connection) -> Records:
    """Return the records. One that can't be read counts as missing."""
    records = Records()
    for (text,) in await connection.fetch(_READ):
        with suppress(ValueError, KeyError, TypeError):
            record = json.loads(text.removeprefix(_WORD))
            kind, sink = record["key"]
            if sink is None:
                records.answers[kind] = Answer(*(record[name] for name in Answer._fields))
            else:
                records.standings[kind, sink] = Standing(**{one.name: record[one.name] for one in fields(Standing)})
    return records


async def store_standing(connection: Connection, kind: str, sink: str, standing: Standing) -> None:
    """Replace the state of a sink's retention."""
    await _store(connection, [kind, sink], asdict(standing))


async def store_answer(connection: Connection, kind: str, answer: Answer) -> None:
    """Replace the last answer about a kind of rows. It holds for all sinks of the table."""
    await _store(connection, [kind, None], answer._asdict())


async def _store(connection: Connection, key: list[str | None], values: dict[str, Any]) -> None:
    await connection.run(_LOCK)
    await connection.run(_DELETE, _text({"key": key}).removesuffix("}"))
    await connection.run(_INSERT, _text({"key": key, **values}))


def _text(record: dict[str, Any]) -> str:
    return _WORD + json.dumps(record, ensure_ascii=False)

"""Inserts the values of admitted series, and lists their hours, inside the caller's transaction.

COPY is the fast way, and needs values that are not stored yet. The primary key catches a message that was stored with
the same shape. The careful way looks for each value in all shapes of its series.
"""

from collections.abc import Collection, Sequence
from typing import Any, Final

from tidegate_sinks.postgres.database import Connection, by_index
from tidegate_sinks.postgres.messages import SENT_COLUMNS, Form, Message, Part, field_arrays
from tidegate_sinks.postgres.rows import Fields, bigint_array, unnest_of
from tidegate_sinks.postgres.tables.holding import HOUR_MS
from tidegate_sinks.postgres.tables.shapes import ADD_SHAPES, BY_KEY, ROW_COLUMNS, SHAPE, gathered, samples_of
from tidegate_sinks.postgres.values.changes import COUNT_RETRIED, HOUR_NUMBER, list_hours, open_hours, share_hours

_FORMS_MAX: Final = 64
"""So many are remembered for a sender."""

_COPY: Final = f"COPY {{values}} ({ROW_COLUMNS}) FROM STDIN (FORMAT binary)"
_FIND_SHAPES: Final = f"""
    WITH messages AS MATERIALIZED (
        SELECT number, {SHAPE} FROM unnest($1::bigint[], $2::bigint[]) AS given (number, series) GROUP BY 1
    ), {ADD_SHAPES}
    SELECT shape, shape IN (TABLE refused) FROM messages ORDER BY number
"""
_STORED: Final = samples_of(
    "given.series", "WHERE (event_time, id) = (given.event_time, given.id) LIMIT 1", "event_time, id"
)
MISSING_VALUES: Final = (
    f"SELECT * FROM {unnest_of(SENT_COLUMNS)} WHERE (SELECT true FROM {_STORED} AS v LIMIT 1) IS NULL"
)
"""A query for those of the values from `field_arrays` that are not stored."""
_INSERTED: Final = f"WITH inserted AS MATERIALIZED ({MISSING_VALUES}), {gathered('inserted')}"
_COUNT_BY_HOUR: Final = f"SELECT series, {HOUR_NUMBER}, count(*) FROM inserted GROUP BY 1, 2"
_INSERT_NEW: Final = f"{_INSERTED} {_COUNT_BY_HOUR}"
_INSERT_RETRIED: Final = f"{_INSERTED}, counted AS ({COUNT_RETRIED}) {_COUNT_BY_HOUR}"


async def copy_messages(connection: Connection, messages: Collection[Message]) -> None:
    """Store new values. Raises `UniqueViolation` if the table has one of their rows."""
    formed = list(zip(messages, await _forms_of(connection, messages), strict=True))
    await connection.copy_rows(_COPY, [message.row(*part) for message, form in formed for part in form.parts])
    if hours := {(form, message.time_ms // HOUR_MS) for message, form in formed}:
        stamp = await share_hours(connection, min(hour for _, hour in hours))
        unlisted = [(form, hour) for form, hour in hours if form.listed != (stamp, hour)]
        pairs = {(one.id, hour) for form, hour in unlisted for part in form.parts for one in part.members}
        await open_hours(connection, pairs)
        await list_hours(connection, pairs)
        for form, hour in sorted(unlisted, key=lambda pair: pair[1]):
            form.listed = stamp, hour


async def _forms_of(connection: Connection, messages: Collection[Message]) -> list[Form]:
    forms, new = [], []
    for message in messages:
        known, members = message.forms, tuple(message.numbers)
        if (form := known.get(members)) is None:
            if len(known) >= _FORMS_MAX:
                known.clear()
            new.append(form := known.setdefault(members, Form(members)))
        forms.append(form)
    parts = [part for form in new for part in form.parts]
    if pairs := [(number, one.id) for number, part in enumerate(parts) for one in part.members]:
        found = iter(await fetch_by_key(connection, _FIND_SHAPES, *map(bigint_array, zip(*pairs, strict=True))))
        for form in new:
            form.parts = [placed for part in form.parts for placed in _placed(part.members, *next(found))]
    return forms


def _placed(members: tuple[Any, ...], shape: int, is_refused: bool) -> list[Part]:
    return [Part(one.id, (one,)) for one in members] if is_refused else [Part(shape, members)]


async def insert_missing(
    connection: Connection, messages: Collection[Message], values: Sequence[Fields], *, is_retry: bool
) -> bool:
    """Store those of the messages' `values` that the table lacks. Return whether it had any."""
    hours = {(one.id, message.time_ms // HOUR_MS) for message in messages for one in message.numbers if one.id}
    await open_hours(connection, hours)
    async with by_index(connection):
        inserted = await connection.fetch(_INSERT_RETRIED if is_retry else _INSERT_NEW, *field_arrays(values))
    await list_hours(connection, [row[:2] for row in inserted])
    return sum(row[2] for row in inserted) < len(values)


async def fetch_by_key(connection: Connection, template: str, *parameters: object) -> list[tuple[Any, ...]]:
    """Run a statement that needs `BY_KEY`, and return its rows."""
    async with by_index(connection, BY_KEY):
        return await connection.fetch(template, *parameters)

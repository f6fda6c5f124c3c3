"""Finds out whether an event is to blame when the tables refuse it. Nothing that it tries is committed.

An event is to blame if the table accepts a control row, and then refuses the event again. So a trigger that enforces a
quota, and refuses every row, only makes the sink wait. Two errors need no control. A data error, such as text where a
column needs a number, is about the row's content. And a key that is taken in a user's unique index would refuse a copy
of a stored row too.
"""

import random
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import psycopg
from psycopg import errors

from tidegate import Event
from tidegate_sinks.postgres.database import Connection, about_a_row, reason_of, transaction
from tidegate_sinks.postgres.rows import RowEncoder, as_arrays
from tidegate_sinks.postgres.stored_event import STORED_COLUMNS, StoredEvent
from tidegate_sinks.target import NothingAcceptedError

_CONTROLS_MAX: Final = 16
"""How many later events of a batch are tried as the control for one refused row."""

_CURRENT_MS: Final = range(-86_400_000, 3_600_000)
"""An event time this close to now, or to a receive time of the last year, is not wrong. If no partition of the table
covers it, the sink waits for one."""
_YEAR_MS: Final = 366 * 86_400_000

_PARSE_ROWS: Final = "SELECT count(json) FROM {given_rows}"
_READ_CONTROLS: Final = f"""
    SELECT {STORED_COLUMNS} FROM (
        SELECT edge, stream, device, topic, id || '/control' AS id, sequence, event_time, now() AS receive_time,
            payload, json
        FROM (
            (SELECT * FROM {{last}} ORDER BY receive_time DESC NULLS LAST LIMIT 1)
            UNION ALL (SELECT * FROM {{last}} ORDER BY random() LIMIT 8)
        ) AS stored
    ) AS controls
"""


class Refusals:
    """Examines the refusals of one table. `store` writes an event to all tables, with or without its JSON."""

    def __init__(self, store: Callable[[Connection, Event, bool], Awaitable[None]]) -> None:
        self._store = store

    async def is_to_blame(
        self, connection: Connection, event: Event, later: Sequence[Event], error: psycopg.Error, *, with_json: bool
    ) -> bool:
        """Whether the error is the event's fault. Otherwise the table refuses rows on and off.

        Raises:
            NothingAcceptedError: the table accepts no control either.
        """
        if _is_data_error(error) or await self._is_key_taken(connection, event, error, with_json=with_json):
            return True
        control = await self._accepted_control(connection, event, later, error)
        if control is None:
            raise NothingAcceptedError(f"the table accepts no row for now: {reason_of(error)}") from error
        # A table that refuses writes at random, or every other one, does not keep to this pattern.
        return [
            await self._refusal(connection, one, with_json=with_json or one is control) is None
            for one in (event, event, control) * 2
        ] == [False, False, True] * 2

    async def _is_key_taken(
        self, connection: Connection, event: Event, error: psycopg.Error, *, with_json: bool
    ) -> bool:
        """Whether an index refuses the same key again. A key from a sequence or in a trigger is not the event's own."""
        if not isinstance(error, errors.UniqueViolation | errors.ExclusionViolation) or not error.diag.message_detail:
            return False
        again = await self._refusal(connection, event, with_json=with_json)
        return again is not None and not again.diag.context and again.diag.message_detail == error.diag.message_detail

    async def is_jsonb(self, connection: Connection, event: Event) -> bool:
        """Whether the type jsonb can hold the event's JSON, whatever the table. `1e999999` is too large for it."""
        async with transaction(connection, rolls_back=True):
            await connection.run(_PARSE_ROWS, *as_arrays(RowEncoder(with_json=False).encode([event])))  # the control
            try:
                await connection.run(_PARSE_ROWS, *as_arrays(RowEncoder().encode([event])))
            except psycopg.DataError, errors.ProgramLimitExceeded, errors.StatementTooComplex:
                return False
        return True

    async def _accepted_control(
        self, connection: Connection, refused: Event, later: Sequence[Event], error: psycopg.Error
    ) -> Event | None:
        """Another event that the table accepts now: a copy of a stored one, or one of the later events."""
        controls: list[Event] = []
        lacks_partition = error.diag.source_function == "ExecFindPartition"  # the message depends on the locale
        if not lacks_partition:  # otherwise a stored row only shows that its own partition exists
            async with transaction(connection):
                rows = await connection.fetch(_READ_CONTROLS)
            controls += map(StoredEvent.from_row, dict.fromkeys(rows))
        elif _has_plausible_time(refused):
            return None
        controls += random.sample(later, min(len(later), _CONTROLS_MAX))  # the next attempt tries others
        for control in controls:
            if await self._refusal(connection, control, with_json=True) is None:
                return control
        return None

    async def _refusal(self, connection: Connection, event: Event, *, with_json: bool) -> psycopg.Error | None:
        """The error with which the tables refuse the event now, if any. Nothing of the event stays."""
        try:
            async with transaction(connection, rolls_back=True):
                await self._store(connection, event, with_json)
                await connection.execute("SET CONSTRAINTS ALL IMMEDIATE")
        except psycopg.Error as error:
            return about_a_row(error)
        return None


def _is_data_error(error: psycopg.Error) -> bool:
    """A sequence that is used up has the same class of SQLSTATE, and refuses every row."""
    return isinstance(error, psycopg.DataError) and not isinstance(error, errors.SequenceGeneratorLimitExceeded)


def _has_plausible_time(event: Event) -> bool:
    now_ms, receive_ms = round(time.time() * 1000), event.receive_time_ms or 0
    is_recent = receive_ms - now_ms in range(-_YEAR_MS, _CURRENT_MS.stop)
    return event.event_time_ms - now_ms in _CURRENT_MS or (
        is_recent and event.event_time_ms - receive_ms in _CURRENT_MS
    )

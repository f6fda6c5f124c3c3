"""Packs the hours that are closed, or unpacks them all, as `compact_history` says. The module `packs` explains them.

The only record of progress is which values are still rows. So a database that is being converted is no special case,
and a crash loses nothing. Each pass takes the oldest day of every series, which frees the table's pages in their order.
"""

import time
from collections.abc import Iterator, Sequence
from typing import Final

import structlog
from psycopg import errors

from tidegate.sink_report import SinkNotice
from tidegate_sinks.postgres.database import Connection, reason_of, transaction
from tidegate_sinks.postgres.partitions.catalog import read_table
from tidegate_sinks.postgres.partitions.lockers import outwait_lockers
from tidegate_sinks.postgres.room import room_for, step_rows
from tidegate_sinks.postgres.tables.creation import switch_layout
from tidegate_sinks.postgres.tables.holding import HOUR_VALUES_MAX, point_of
from tidegate_sinks.postgres.tables.hourly import BEGIN_CLOSING, LAST_DUE
from tidegate_sinks.postgres.tables.packs import pack, unpack, values_in_hour
from tidegate_sinks.postgres.tables.shapes import BY_KEY, samples_of
from tidegate_sinks.postgres.turns import series_pages, turn
from tidegate_sinks.postgres.values.changes import GIVEN_HOURS, UNPACK, Hours, hour_arrays
from tidegate_sinks.postgres.values.spans import is_closed

LAYOUT: Final = "layout"
"""The kind of notice for a setting that can't be applied."""
ROUND_S: Final = 60.0
"""After this time no further pass begins, so that the rest of the upkeep has its turn."""
_PASS_HOURS: Final = 24
_UNPACKED_BYTES: Final = 200
"""The most room that a value takes as a row, with its index entry and its write-ahead log."""

_FIRST_AFTER: Final = "WHERE event_time >= found.hour + interval '1 hour' ORDER BY event_time LIMIT 1"
# The recursion skips from hour to hour. An hour that has just got a value waits, because the next one would unpack it
# again. That is the rule for a device whose clock is slow.
_FIND_CLOSED: Final = f"""
    SELECT series, (extract(epoch FROM hour) / 3600)::bigint, count
    FROM unnest($1::bigint[]) WITH ORDINALITY AS page (wanted, number), LATERAL (
        WITH RECURSIVE found (series, hour) AS (
            SELECT wanted, timestamptz 'epoch' - interval '1 hour'
            UNION ALL SELECT series, next.hour FROM found, LATERAL (
                SELECT date_trunc('hour', min(event_time), 'UTC') AS hour FROM {samples_of("wanted", _FIRST_AFTER)} AS v
            ) AS next WHERE next.hour <= {LAST_DUE}
        ) SELECT * FROM found, coalesce(
            (SELECT count + others FROM {{spans}} WHERE (series, hour) = (wanted, found.hour) AND count + others > 0),
            (SELECT count(*) {values_in_hour("wanted", "found.hour")})
        ) AS count
        WHERE hour >= 'epoch' AND count <= {HOUR_VALUES_MAX} AND (SELECT {is_closed("found")} AND NOT EXISTS (
            SELECT FROM {{hours}} WHERE (series, hour) = (wanted, found.hour)
            AND last_received BETWEEN now() - interval '6 minutes' AND now() + interval '6 minutes'
        )) LIMIT {_PASS_HOURS}
    ) AS closed ORDER BY hour, number
"""
_BEGIN_PACKING: Final = f"{BEGIN_CLOSING}; {BY_KEY}"
_PACK: Final = pack(f"SELECT * FROM {GIVEN_HOURS} WHERE {is_closed('given')} OFFSET 0", f"{point_of('v')}, id")
_FIND_PACKS: Final = f"""
    SELECT series, (extract(epoch FROM hour) / 3600)::bigint, cardinality(offsets)
    FROM unnest($1::bigint[]) WITH ORDINALITY AS page (wanted, number),
        LATERAL (SELECT * FROM {{packed}} WHERE series = wanted ORDER BY hour LIMIT {_PASS_HOURS}) AS packs
    ORDER BY hour, number
"""
_UNPACK_WITHOUT_SERIES: Final = unpack(
    "SELECT series, hour FROM {packed} WHERE NOT EXISTS (SELECT FROM {series} WHERE id = series) LIMIT 100"
)
_RUN_THE_SCRIPT: Final = "Have the tables' owner run the SQL from `tidegate sink postgres schema --writer ROLE{}`."

_log = structlog.get_logger()


class Packing:
    """The layout that one sink wants. Its methods run outside any transaction."""

    def __init__(self, compact_history: bool | None) -> None:
        self.is_unfinished = False
        """Whether the last round has left work for the next one."""
        self.lacks_room = False
        """Whether the last round has stopped because of the disk."""
        self._wanted = compact_history
        self._obstacle = ""

    def notices(self) -> list[SinkNotice]:
        """Return why the tables don't have the layout that the setting asks for."""
        return [SinkNotice(LAYOUT, "", "", self._obstacle)] if self._obstacle else []

    async def apply(self, connection: Connection) -> None:
        """Run one round."""
        self.is_unfinished, self.lacks_room, obstacle = False, False, ""
        if self._wanted and not connection.schema.is_packed:
            obstacle = await _switch(connection, is_packed=True)
        if connection.schema.is_packed:
            run_pass, end_s = _unpack if self._wanted is False else _pack, time.monotonic() + ROUND_S
            try:
                while not self.is_unfinished and await run_pass(connection):
                    self.is_unfinished = time.monotonic() > end_s
            except errors.DiskFull as error:
                verb = "unpacks" if self._wanted is False else "packs"
                self.lacks_room, obstacle = True, f"The sink {verb} no more values: {error}. Free some space."
            if self._wanted is False and not (self.is_unfinished or self.lacks_room):
                obstacle = await _switch(connection, is_packed=False)
        if obstacle and obstacle != self._obstacle:
            _log.warning("sink_layout_not_changed", reason=obstacle)
        self._obstacle = obstacle


async def _switch(connection: Connection, *, is_packed: bool) -> str:
    """Return what prevents the switch, in whole sentences, or nothing."""
    async with transaction(connection):
        table = await read_table(connection, "values")
    try:
        await outwait_lockers(connection, table)
        async with turn(connection):
            error = await switch_layout(connection, is_packed=is_packed)
    except (errors.LockNotAvailable, errors.DiskFull) as delay:
        error = delay
    if error is None:
        _log.info("sink_layout_changed", compact_history=is_packed)
        return ""
    start = f"compact_history = {str(is_packed).lower()} is not applied"
    if isinstance(error, errors.LockNotAvailable | errors.DeadlockDetected):
        return f"{start}, because a long query or transaction is using the tables. The sink tries again every minute."
    if isinstance(error, errors.DiskFull):
        return f"{start}, because the database's disk is full. Free some space."
    if isinstance(error, errors.InsufficientPrivilege):
        return f"{start}: {reason_of(error)}. {_RUN_THE_SCRIPT.format(' --compact-history' if is_packed else '')}"
    needs_detail = isinstance(error, errors.DependentObjectsStillExist)
    reason = " ".join((error.diag.message_detail or "").split())[:300] if needs_detail else reason_of(error)
    return f"{start}: {reason}. Change that, or remove the setting."


async def _pack(connection: Connection) -> bool:
    """Run one pass, and return whether it has packed anything. Raises `DiskFull` before the disk is."""
    count = 0
    async for page in series_pages(connection):
        async with transaction(connection):
            found = await connection.fetch(_FIND_CLOSED, page)
        for hours, values in _portions(found, await step_rows(connection)):
            # The rows' space comes back only by compaction.
            async with turn(connection, takes_bytes=_UNPACKED_BYTES * values):
                await connection.run(_BEGIN_PACKING)
                arrays = hour_arrays(hours)
                await connection.run(UNPACK, *arrays)  # a user may have added a row beside a pack
                count += await connection.run(_PACK, *arrays)
    return count > 0


async def _unpack(connection: Connection) -> bool:
    """Run one pass, and return whether it has unpacked anything. Raises `DiskFull` before the disk is."""
    count = 0
    async for page in series_pages(connection):
        async with transaction(connection):
            found = await connection.fetch(_FIND_PACKS, page)
        for hours, values in _portions(found, await step_rows(connection)):
            async with room_for(connection, _UNPACKED_BYTES * values, margins=2), turn(connection):
                count += await connection.run(UNPACK, *hour_arrays(hours))
    if not count:
        async with turn(connection):
            count = await connection.run(_UNPACK_WITHOUT_SERIES)
    return count > 0


def _portions(counted: Sequence[tuple[int, ...]], values_max: int) -> Iterator[tuple[Hours, int]]:
    """Divide rows of a series, an hour and a count into the hours of each transaction, with their number of values."""
    hours, total = list[tuple[int, int]](), 0
    for number, (series, hour, count) in enumerate(counted, 1):
        hours.append((series, hour))
        if (total := total + count) >= values_max or number == len(counted):
            yield hours, total
            hours, total = [], 0

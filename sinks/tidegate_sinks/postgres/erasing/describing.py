"""Derives an erasure from a scope and the tables, and a scope from an erasure. The caller opens a long transaction."""

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Final

from tidegate_sinks.postgres.database import Connection
from tidegate_sinks.postgres.erasing.erasure import Erasure, Mark, digest_of, fewest_marks
from tidegate_sinks.postgres.erasing.scope import END, HAS_NAME, IN_PERIOD, IS_EVENT, START, Scope
from tidegate_sinks.postgres.stored_event import in_ms
from tidegate_sinks.postgres.tables.packs import values_of
from tidegate_sinks.postgres.tables.shapes import ALL_COLUMNS
from tidegate_sinks.values import TIME_MS_MIN

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MS: Final = timedelta(milliseconds=1)
_LATEST_MS: Final = (datetime.max.replace(tzinfo=UTC) - _EPOCH) // _MS

_RECEIVED: Final = in_ms("coalesce(receive_time, event_time)")
_READ_NOW: Final = f"SELECT {in_ms('now()')}"
_READ_SEEN: Final = f"""
    SELECT stream, sequence, {in_ms("receive_time")}, {in_ms("receive_time")} FROM {{seen}} WHERE edge = $1::text
"""
# The events of the site's other devices count, because the selected values may have come from them.
_READ_MARKS: Final = f"""
    SELECT stream, coalesce(max(sequence), 0), min(received), max(received) FROM (
        SELECT stream, sequence, {_RECEIVED} FROM {{events}} WHERE edge = $1::text AND {IN_PERIOD}
        UNION ALL SELECT stream, sequence, {_RECEIVED} FROM {{rejected}} WHERE edge = $1
        UNION ALL SELECT stream, sequence, {_RECEIVED} FROM {{last}} WHERE edge = $1
    ) AS found (stream, sequence, received) GROUP BY stream, received / 3600000, received > $2::bigint
"""
_VALUES: Final = f"""{{series}} AS s, LATERAL (
        SELECT * FROM {values_of("s.id", START, END, columns=ALL_COLUMNS)} AS v
        WHERE series = s.id AND {IN_PERIOD} OFFSET 0
    ) AS v WHERE {HAS_NAME}"""
_READ_SENDERS: Final = f"""
    SELECT device, topic, source FROM {{series}} WHERE {HAS_NAME}
    UNION SELECT sent_by, topic, coalesce(sent_as, source) FROM {_VALUES} AND sent_by IS NOT NULL
"""
_NAMING: Final = ("last", "series", "rejected")
_READ_SITES: Final = " UNION ".join(f"SELECT edge FROM {{{table}}}" for table in (*_NAMING, "seen", "progress"))
_READ_DEVICES: Final = " UNION ".join(f"SELECT device FROM {{{table}}} WHERE edge = $1::text" for table in _NAMING)
_READ_FIRST_LATER: Final = f"""
    SELECT floor(extract(epoch FROM greatest(min(event_time), '0001-01-02Z')) * 1000)::bigint FROM (
        SELECT event_time, receive_time FROM {{events}} WHERE {IS_EVENT}
        UNION ALL SELECT event_time, receive_time FROM {{rejected}} WHERE {IS_EVENT}
        UNION ALL SELECT event_time, receive_time FROM {_VALUES}
    ) AS selected WHERE event_time < 'infinity' AND NOT EXISTS (
        SELECT FROM unnest($5::bigint[], $6::bigint[]) AS mark (first, last) WHERE {_RECEIVED} BETWEEN first AND last
    ) HAVING count(*) > 0
"""


async def describe(connection: Connection, scope: Scope) -> Erasure:
    """Return the record of an erase that is about to begin."""
    site, _, start, end = scope.parameters
    ((now_ms,),) = await connection.fetch(_READ_NOW)
    rows = await connection.fetch(_READ_MARKS, site, now_ms, start, end)
    rows += await connection.fetch(_READ_SEEN, site)
    senders = [] if scope.device is None else await connection.fetch(_READ_SENDERS, *scope.parameters)
    start_ms, end_ms = (None if time is None else _ms_from(time) for time in (scope.start, scope.end))
    return Erasure(
        site=digest_of(scope.site),
        device=None if scope.device is None else digest_of(scope.device),
        start_ms=start_ms,
        end_ms=end_ms,
        time_ms=now_ms,
        marks=fewest_marks(map(Mark._make, rows), now_ms),
        senders=frozenset(digest_of(*names) for names in senders),
    )


async def extended(connection: Connection, scope: Scope, erasure: Erasure) -> Erasure:
    """Return the record with the events that a sink has stored while the erase was deleting."""
    ((now_ms,),) = await connection.fetch(_READ_NOW)
    rows = await connection.fetch(_READ_SEEN, scope.parameters[0])
    later = [Mark(*row) for row in rows if not erasure.covers(*row[:3])]
    # The events between the erase's start and these have left no mark of their own.
    reach = {mark.stream: mark.last_ms for mark in sorted(erasure.marks, key=lambda mark: mark.sequence)}
    later = [mark._replace(first_ms=min(mark.first_ms, reach.get(mark.stream, mark.first_ms))) for mark in later]
    return replace(erasure, marks=fewest_marks([*erasure.marks, *later], now_ms)) if later else erasure


async def scope_of(connection: Connection, erasure: Erasure) -> Scope | None:
    """Return what an erasure selects in restored tables, or None if they don't have its site or device.

    A sink applies an erasure before it writes, so the tables usually have nothing that the site has received after the
    erase. If they do, the period ends before the first such reading.
    """
    sites = {digest_of(name): name for (name,) in await connection.fetch(_READ_SITES)}
    if (site := sites.get(erasure.site)) is None:
        return None
    devices = {digest_of(name): name for (name,) in await connection.fetch(_READ_DEVICES, site)}
    if erasure.device is not None and erasure.device not in devices:
        return None
    scope = Scope(site, erasure.device and devices[erasure.device], _time(erasure.start_ms), _time(erasure.end_ms))
    ranges = [mark.first_ms for mark in erasure.marks], [mark.last_ms for mark in erasure.marks]
    for (later_ms,) in await connection.fetch(_READ_FIRST_LATER, *scope.parameters, *ranges):
        return replace(scope, end=_time(later_ms))
    return scope


def _ms_from(time: datetime) -> int:
    """Return the first millisecond that is not before a time."""
    return -((_EPOCH - time) // _MS)


def _time(time_ms: int | None) -> datetime | None:
    return None if time_ms is None else _EPOCH + min(max(time_ms, TIME_MS_MIN), _LATEST_MS) * _MS

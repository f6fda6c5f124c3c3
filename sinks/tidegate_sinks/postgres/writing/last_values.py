"""Keeps the table that has the newest event of each edge, device and topic.

The event that the edge received last is the newest, because clocks can be wrong. The exception is a late reading, as
from a device's buffer: it has an earlier time of its own than the stored event. A clock that was set back looks the
same, so the stored event holds its place only for a while, and only if both times are plausible.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Final

from tidegate import Event
from tidegate_sinks.postgres.database import Connection
from tidegate_sinks.postgres.rows import Fields, event_arrays
from tidegate_sinks.values import is_historical

_HOLD_MS: Final = 15 * 60_000
"""For how long after it was received an event keeps late readings out."""
_LATE_MS_MAX: Final = 90 * 86_400_000
"""An older time comes from a clock that has started again."""
_AHEAD_MS_MAX: Final = 60_000
"""An event from further in the future keeps nothing out."""

# The same as `_is_late`.
_IS_LATE: Final = f"""(
    excluded.event_time < least(old.event_time, excluded.receive_time)
    AND excluded.event_time > excluded.receive_time - interval '{_LATE_MS_MAX // 1000} s'
    AND old.event_time <= excluded.receive_time + interval '{_AHEAD_MS_MAX // 1000} s'
    AND excluded.receive_time BETWEEN old.receive_time AND old.receive_time + interval '{_HOLD_MS // 1000} s'
)"""
_STORE: Final = f"""
    INSERT INTO {{last}} AS old (key, {{columns}})
    SELECT DISTINCT ON (1) sha256(
        convert_to(edge, 'UTF8') || decode('00', 'hex') || convert_to(device, 'UTF8') || decode('00', 'hex')
        || convert_to(topic, 'UTF8')
    ), {{columns}}
    FROM {{given_rows}} ORDER BY 1, receive_time DESC
    ON CONFLICT (key) DO UPDATE SET
        stream = excluded.stream, sequence = excluded.sequence, id = excluded.id, event_time = excluded.event_time,
        receive_time = excluded.receive_time, payload = excluded.payload, json = excluded.json
    WHERE {_IS_LATE} IS NOT TRUE
"""
# Within a stream the sequence decides, because an edge's clock can jump back. The receive time decides between streams,
# and for a replaced edge that starts its sequences again.
UPDATE_LAST: Final = f"""
    {_STORE} AND (
        excluded.receive_time > old.receive_time OR excluded.stream = old.stream AND excluded.sequence > old.sequence
    ) IS NOT FALSE
"""
# A replay refills a table of last values that was emptied. It replaces only a row that is older by both measures.
_REFILL_LAST: Final = f"""
    {_STORE} AND excluded.receive_time >= old.receive_time
    AND (excluded.stream <> old.stream OR excluded.sequence > old.sequence)
"""


async def store_last(
    connection: Connection, encoded: Iterable[tuple[Event, Fields]], *, is_replay: bool = False
) -> None:
    """Store the newest events among these. With `is_replay`, the events were stored before."""
    if rows := list(_newest(encoded)):
        await connection.run(_REFILL_LAST if is_replay else UPDATE_LAST, *event_arrays(rows))


def _newest(encoded: Iterable[tuple[Event, Fields]]) -> Iterator[Fields]:
    groups = defaultdict(list)
    for one in encoded:
        groups[one[1][:4]].append(one)  # by edge, stream, device and topic
    for group in groups.values():
        newest, fields = _newest_of(group)
        if newest.sparkplug_context is None or not is_historical(newest):
            yield fields
        elif current := [one for one in group if not is_historical(one[0])]:
            yield _newest_of(current)[1]


def _newest_of(group: list[tuple[Event, Fields]]) -> tuple[Event, Fields]:
    newest, newest_fields = group[0]
    for event, fields in group[1:]:
        if event.event_time_ms > newest.event_time_ms or not (_is_late(event, newest) or _is_resent(event, newest)):
            newest, newest_fields = event, fields
    return newest, newest_fields


def _is_resent(event: Event, stored: Event) -> bool:
    """Whether the event is older by sequence and by receive time, so that `UPDATE_LAST` would refuse it too."""
    if event.stream != stored.stream or (event.sequence or 0) >= (stored.sequence or 0):
        return False
    return (event.receive_time_ms or 0) <= (stored.receive_time_ms or 0)


def _is_late(event: Event, stored: Event) -> bool:
    receive_ms, stored_ms = event.receive_time_ms, stored.receive_time_ms
    if receive_ms is None or stored_ms is None:
        return False
    return (
        receive_ms - _LATE_MS_MAX < event.event_time_ms < min(stored.event_time_ms, receive_ms)
        and stored.event_time_ms <= receive_ms + _AHEAD_MS_MAX
        and 0 <= receive_ms - stored_ms <= _HOLD_MS
    )

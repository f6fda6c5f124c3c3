"""Queues stored events whose values can't be written yet. `Upkeep` derives them later.

Some headers decide how an event is read, and the table of events has no column for them. The queue has none either,
because a sink also uses it in earlier tables that it can't alter. So an event with such headers gets a second row. The
id of that row is a hash of the event's id, followed by the headers as a query string.
"""

from collections.abc import Sequence
from typing import Final
from urllib.parse import parse_qsl, urlencode

from tidegate import Event
from tidegate_sinks.postgres.database import Connection
from tidegate_sinks.postgres.rows import as_arrays, text_field, time_field, unnest_of
from tidegate_values.payloads import why_withheld
from tidegate_wire.uplink.event import HEADER_CLIENT, HEADER_CLOCK, HEADER_CONTENT_TYPE, HEADER_CORRECTED, HEADER_WILL

_HEADERS: Final = {HEADER_CONTENT_TYPE, HEADER_CLIENT, HEADER_WILL, HEADER_CLOCK, HEADER_CORRECTED}
_HEADER_BYTES_MAX: Final = 160
"""So all headers fit into an index entry, even if each byte is escaped."""

_COLUMNS: Final = {"event_time": "timestamptz", "id": "text", "headers": "text"}
_HASH: Final = "hashtextextended(p.id, 0) || '?'"
# A row's time may have microseconds.
_QUEUE: Final = f"""
    INSERT INTO {{pending}} (event_time, id) SELECT p.event_time, key FROM {unnest_of(_COLUMNS)}, LATERAL (
        SELECT event_time, id FROM {{events}} WHERE id = given.id
        AND event_time BETWEEN given.event_time - interval '1 ms' AND given.event_time + interval '1 ms' LIMIT 1
    ) AS p, unnest(ARRAY[p.id, {_HASH} || nullif(headers, '')]) AS key WHERE key IS NOT NULL ON CONFLICT DO NOTHING
"""
HEADERS_ROW: Final = f"""(
    SELECT min(id) FROM {{pending}} WHERE event_time = p.event_time AND id BETWEEN {_HASH} AND {_HASH} || '~'
)"""
"""The id of the row that has the headers of the queued event `p`, or null."""


async def defer(connection: Connection, events: Sequence[Event], *, takes_all: bool = False) -> Sequence[Event]:
    """Queue all events, or those whose mappings the sink can't get. Return the others."""
    if not (deferred := events if takes_all else list(filter(why_withheld, events))):
        return events
    rows = [b"\0\3" + time_field(one.event_time_ms) + text_field(one.id) + _headers_field(one) for one in deferred]
    await connection.run(_QUEUE, *as_arrays(rows, _COLUMNS))
    return [] if takes_all else [event for event in events if not why_withheld(event)]


def _headers_field(event: Event) -> bytes:
    """Of several headers with one name, the first one counts."""
    headers = {name: (text or b"")[:_HEADER_BYTES_MAX] for name, text in reversed(event.headers) if name in _HEADERS}
    return text_field(urlencode(headers))


def headers_in(row_id: str | None) -> list[tuple[str, bytes]]:
    """Decode a `HEADERS_ROW`."""
    return [(name.decode(), text) for name, text in parse_qsl((row_id or "").partition("?")[2].encode())]

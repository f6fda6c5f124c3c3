"""Queues the stored events whose mappings the sink can't get. `Upkeep` derives their values later."""

from collections.abc import Sequence
from typing import Final

from tidegate import Event
from tidegate_sinks.postgres.database import Connection
from tidegate_sinks.postgres.rows import as_arrays, text_field, time_field, unnest_of
from tidegate_values.payloads import why_withheld

_COLUMNS: Final = {"event_time": "timestamptz", "id": "text", "content_type": "text", "client_id": "text"}
"""The last two decide how an event is read, and the table of events lacks them."""
# A row's time may have microseconds.
_QUEUE: Final = f"""
    INSERT INTO {{pending}} ({", ".join(_COLUMNS)})
    SELECT e.event_time, given.id, content_type, client_id FROM {unnest_of(_COLUMNS)}, LATERAL (
        SELECT event_time FROM {{events}} WHERE id = given.id
        AND event_time BETWEEN given.event_time - interval '1 ms' AND given.event_time + interval '1 ms' LIMIT 1
    ) AS e ON CONFLICT DO NOTHING
"""


async def defer_withheld(connection: Connection, events: Sequence[Event]) -> Sequence[Event]:
    """Queue the events that have no values yet, and return the others."""
    rows = [
        b"".join([b"\0\4", time_field(one.event_time_ms), *map(text_field, (one.id, one.content_type, one.client_id))])
        for one in filter(why_withheld, events)
    ]
    if not rows:
        return events
    await connection.run(_QUEUE, *as_arrays(rows, _COLUMNS))
    return [event for event in events if not why_withheld(event)]

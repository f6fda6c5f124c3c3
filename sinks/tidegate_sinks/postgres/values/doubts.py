"""Tells whether a doubtful field of a topic names sensors or counts messages, inside the caller's transaction.

A counter moves on, and a sensor's id returns. So the field names sensors if its recent values have each come twice on
average, as in A, B, A, B. One retransmission or one restart of a counter does not look like that.

The recent values are stored with the position of the last event, so that a replay does not count as a return.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Mapping, Sequence
from operator import gt
from typing import Final

from tidegate import Event
from tidegate_sinks.postgres.database import Connection, fetch
from tidegate_sinks.postgres.rows import as_lists, encoded
from tidegate_sinks.postgres.tables.schema import Schema
from tidegate_sinks.postgres.value_rows import Origin, digest, received_ms
from tidegate_sinks.postgres.values.problems import Findings, quoted
from tidegate_sinks.values import storable_sequence

_RECENT_MAX: Final = 100
"""How many changes of the field are remembered. A counter that wraps after 64 or more values never fits twice."""
_RETURNED_ENOUGH: Final = 2

_READ: Final = "SELECT key, recent, receive_ms, sequence FROM {doubts} WHERE key = ANY($1::bigint[])"
_STORE: Final = """
    INSERT INTO {doubts} (key, recent, receive_ms, sequence, noticed_time)
    SELECT *, now() FROM unnest($1::bigint[], $2::bytea[], $3::bigint[], $4::bigint[]) ORDER BY 1
    ON CONFLICT (key) DO UPDATE SET
        recent = excluded.recent, receive_ms = excluded.receive_ms, sequence = excluded.sequence, noticed_time = now()
"""
DELETE_OLD_DOUBTS: Final = """
    DELETE FROM {doubts}
    WHERE key IN (SELECT key FROM {doubts} WHERE noticed_time < now() - interval '7 days' FOR UPDATE SKIP LOCKED)
"""


async def check_doubts(
    connection: Connection,
    schema: Schema,
    doubts: Mapping[tuple[Origin, str], Sequence[tuple[Event, str]]],
    findings: Findings,
) -> None:
    """Add the doubts of the events of each origin and source. Report the topics on which they name sensors."""
    by_key = {digest(*origin, source): events for (origin, source), events in doubts.items()}
    stored = {row[0]: row[1:] for row in await fetch(connection, schema.statement(_READ), list(by_key))}
    rows = []
    for key, events in by_key.items():
        packed, *last = stored.get(key, (b"", -1, -1))
        # An edge's clock or its sequence can start again, so an event is new if either has moved on.
        start = next((at for at, (event, _) in enumerate(events) if any(map(gt, _position(event), last))), None)
        if start is not None:
            recent = list(struct.unpack(f"!{len(packed) // 4}I", packed))
            for event, doubt in events[start:]:
                if _is_returning(recent, zlib.crc32(encoded(doubt))):
                    findings.add(event, "ambiguous", _detail(doubt), [received_ms(event)], needs_attention=True)
            rows.append((key, struct.pack(f"!{len(recent)}I", *recent), *_position(events[-1][0])))
    if rows:
        await connection.execute(schema.statement(_STORE), as_lists(rows))


def _position(event: Event) -> tuple[int, int]:
    return received_ms(event), storable_sequence(event) or 0


def _is_returning(recent: list[int], checksum: int) -> bool:
    """Add a value to the recent ones, and return whether it shows that they keep returning."""
    if recent and recent[-1] == checksum:
        return False
    has_returned = checksum in recent
    recent.append(checksum)
    del recent[:-_RECENT_MAX]
    return has_returned and len(recent) >= _RETURNED_ENOUGH * len(set(recent))


def _detail(doubt: str) -> str:
    return (
        f"The field in {quoted(doubt)} keeps returning to earlier values, so it seems to name sensors. "
        "Their readings share the same series until a mapping takes the device or the name from that field."
    )

"""Tells whether a doubtful field of a topic names sensors or counts messages, inside the caller's transaction.

A counter moves on, and a sensor's id returns. So the field names sensors if its recent values have each come twice on
average, as in A, B, A, B. One retransmission or one restart of a counter does not look like that.

The recent values are stored with the position of the last event, so that a replay does not count as a return.
"""

from __future__ import annotations

import zlib
from collections import defaultdict
from collections.abc import Iterable
from typing import Final

from tidegate import Event
from tidegate_sinks.postgres.database import Connection, fetch
from tidegate_sinks.postgres.problems import Findings, quoted
from tidegate_sinks.postgres.rows import as_lists, encoded
from tidegate_sinks.postgres.schema import Schema
from tidegate_sinks.postgres.value_rows import Origin, Series, digest, received_ms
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
    connection: Connection, schema: Schema, doubts: Iterable[tuple[Event, str, Series]], findings: Findings
) -> None:
    """Add the doubts of events, each with one of the event's series. Report the topics on which they name sensors."""
    by_source: defaultdict[tuple[Origin, str], list[tuple[Event, str]]] = defaultdict(list)
    keys = {}
    for event, doubt, series in doubts:
        if (owner := (series.origin, series.source)) not in keys:
            keys[owner] = digest(*series.origin, series.source)
        by_source[owner].append((event, doubt))
    if not keys:
        return
    stored = {row[0]: row[1:] for row in await fetch(connection, schema.statement(_READ), list(keys.values()))}
    rows = []
    for owner, key in keys.items():
        packed, last_ms, last_sequence = stored.get(key, (b"", -1, -1))
        recent = [packed[at : at + 4] for at in range(0, len(packed), 4)]
        for event, doubt in by_source[owner]:
            receive_ms, sequence = received_ms(event), storable_sequence(event) or 0
            if receive_ms > last_ms or sequence > last_sequence:  # an edge's clock or its sequence can start again
                last_ms, last_sequence = receive_ms, sequence
                if _is_returning(recent, zlib.crc32(encoded(doubt)).to_bytes(4)):
                    findings.add(event, "ambiguous", _detail(doubt), [receive_ms], needs_attention=True)
        rows.append((key, b"".join(recent), last_ms, last_sequence))
    await connection.execute(schema.statement(_STORE), as_lists(rows))


def _is_returning(recent: list[bytes], checksum: bytes) -> bool:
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

"""Finds out whose events were at the offsets that the core could not deliver.

An edge numbers the events of each stream. The table `seen` has the last event that the sink read of each edge in each
partition. If the edge's next event comes after missing offsets and skips numbers, those numbers are a hole. A hole is
only evidence: the view of gaps decides how many of the missing events it explains, because loss records may come later.

A number that does not rise shows that an edge may have sent events again.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from operator import attrgetter
from typing import Any, Final

from tidegate import Event, StreamPartition
from tidegate_sinks.postgres.database import Connection
from tidegate_sinks.postgres.parsed_events import ParsedEvents
from tidegate_sinks.postgres.rows import array_of, bigint_array, text_field
from tidegate_sinks.target import Batch, Source
from tidegate_sinks.values import SEQUENCE_MAX, TIME_MS_MAX

_EDGE_CHARS_MAX: Final = 500
"""A longer name might not fit into an index entry."""

_GIVEN: Final = """
    unnest(
        $1::text[], $2::text[], $3::text[],
        $4::bigint[], $5::bigint[], $6::bigint[], $7::bigint[], $8::bigint[], $9::bigint[]
    ) WITH ORDINALITY
    AS given (source, stream, edge, first_offset, first_sequence, first_ms, last_offset, last_sequence, last_ms)
"""
_LAST: Final = "given.last_offset, last_sequence, to_timestamp(last_ms / 1000::float8)"
# This is the usual case, which takes a third of the time: a known edge continues, and no offsets are missing.
_CONTINUE: Final = f"""
    UPDATE {{seen}} AS old SET (last_offset, sequence, receive_time) = ({_LAST}) FROM {_GIVEN}
    WHERE (old.edge, old.source) = (given.edge, given.source)
    AND old.last_offset < given.first_offset AND old.sequence < given.first_sequence AND NOT EXISTS (
        SELECT FROM {{losses}} WHERE edge IS NULL AND source = old.source AND first_offset > old.last_offset
    ) RETURNING ordinality
"""
# An edge that was never seen starts at 1, unless a sink of an earlier version may have stored its first events.
_NOTE: Final = f"""
    WITH given AS (SELECT * FROM {_GIVEN}), holes AS (
        INSERT INTO {{losses}} (
            id, edge, stream, from_time, to_time, cause, reason, first_sequence, last_sequence,
            source, first_offset, last_offset
        )
        SELECT concat_ws('/', 'before', source, given.first_offset), edge, given.stream, seen.receive_time,
            to_timestamp(first_ms / 1000.0), gaps.cause, gaps.reason, coalesce(seen.sequence, 0) + 1,
            given.first_sequence - 1, source, gaps.first_offset, gaps.last_offset
        FROM given LEFT JOIN {{seen}} AS seen USING (edge, source), LATERAL (
            SELECT min(cause) AS cause, min(reason) AS reason,
                min(l.first_offset) AS first_offset, max(l.last_offset) AS last_offset
            FROM {{losses}} AS l
            WHERE given.first_sequence - 1 > coalesce(seen.sequence, 0) AND l.edge IS NULL AND l.source = given.source
            AND l.first_offset > coalesce(seen.last_offset, -1) AND l.last_offset < given.first_offset
            HAVING count(DISTINCT cause) = 1
        ) AS gaps
        WHERE seen.sequence IS NOT NULL OR gaps.first_offset = 0
            OR NOT EXISTS (SELECT FROM {{last}} AS e WHERE e.edge = given.edge AND e.stream = given.stream)
        ON CONFLICT DO NOTHING
    ), noted AS (
        INSERT INTO {{seen}} AS old (edge, source, stream, last_offset, sequence, receive_time)
        SELECT edge, source, stream, {_LAST} FROM given
        ON CONFLICT (edge, source) DO UPDATE SET (last_offset, sequence, receive_time) = (
            excluded.last_offset, excluded.sequence, excluded.receive_time
        ) WHERE excluded.last_offset > old.last_offset
    )
    SELECT FROM given JOIN {{seen}} USING (edge, source) WHERE first_sequence <= sequence
"""
FORGET_SEEN: Final = "DELETE FROM {seen} WHERE source = $1::text AND last_offset >= $2::bigint"


def source_key(source: Source, partition: int) -> str:
    """Identifies a partition among those of all clusters."""
    return "/".join((*source, str(partition)))


async def note_sequences(
    connection: Connection, batch: Batch, stored: Mapping[StreamPartition, int], parsed: ParsedEvents
) -> bool:
    """Store the holes before the events that this transaction passes. Call it after storing gaps, before the events.

    Returns:
        Whether an event's sequence is not above the one before it from its edge and partition.
    """
    sources: dict[tuple[str, int], tuple[bytes, bytes]] = {
        key: (text_field(source_key(batch.sources[key.stream], key.partition)), text_field(key.stream))
        for key in batch.next_offsets
    }
    is_resent = False
    for events in _runs(batch, stored):
        firsts: dict[tuple[str, int, str], tuple[int, int, int]] = {}
        lasts = firsts.copy()
        for event in events:
            receive_ms, sequence = parsed.headers(event)[1] or (0, 0)
            if 0 < sequence < SEQUENCE_MAX:
                key = event.stream, event.partition, event.edge
                place = event.offset, sequence, receive_ms if receive_ms < TIME_MS_MAX else TIME_MS_MAX
                if (before := lasts.get(key)) is None:
                    firsts[key] = place
                elif sequence <= before[1]:
                    is_resent = True
                lasts[key] = place
        rows = [
            (*sources[key[:2]], text_field(edge), *firsts[key], *last)
            for key, last in lasts.items()
            if 0 < len(edge := key[2]) <= _EDGE_CHARS_MAX and "\0" not in edge
        ]
        continued = {row[0] for row in await _send(connection, _CONTINUE, rows)}
        if await _send(connection, _NOTE, [row for number, row in enumerate(rows, 1) if number not in continued]):
            is_resent = True
    return is_resent


async def _send(connection: Connection, template: str, rows: Sequence[tuple[Any, ...]]) -> list[tuple[Any, ...]]:
    if not (columns := list(zip(*rows, strict=True))):
        return []
    arrays = [*(array_of("text", one) for one in columns[:3]), *map(bigint_array, columns[3:])]
    return await connection.fetch(template, *arrays)


def _runs(batch: Batch, stored: Mapping[StreamPartition, int]) -> Iterator[Sequence[Event]]:
    """Yield the events that the transaction passes, in order, in runs that no gap interrupts."""
    passed: dict[tuple[str, int], range] = {key: range(stored[key], end) for key, end in batch.next_offsets.items()}
    events = sorted((*batch.events, *batch.filtered), key=attrgetter("offset")) if batch.filtered else batch.events
    gap_ends = sorted(gap.last_offset for gap in batch.gaps)
    runs: defaultdict[int, list[Event]] = defaultdict(list)
    for event in events:
        if event.offset in passed.get((event.stream, event.partition), ()):
            runs[bisect_left(gap_ends, event.offset)].append(event)
    return (runs[index] for index in sorted(runs))

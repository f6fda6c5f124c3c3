"""Keeps each partition's next offset, inside the caller's transaction.

The evidence for an offset is in the table `seen`, which has the last event of each edge. That includes events that were
filtered, set aside or deleted since.
Of an erased site, a row without an edge has only the event's checksum, in the column of the sequence.
"""

from collections.abc import Mapping
from typing import Final

from tidegate import StreamPartition
from tidegate.checkpoint import Checkpoint, Fingerprint
from tidegate_sinks.postgres.database import Connection
from tidegate_sinks.postgres.losses.holes import FORGET_SEEN, source_key
from tidegate_sinks.target import Source
from tidegate_sinks.values import TIME_MS_MAX, TIME_MS_MIN
from tidegate_values.event import event_id

# The alias tells this statement from that of earlier sinks, which `tables/migration.py` refuses.
_ADVANCE: Final = """
    INSERT INTO {offsets} AS stored (stream, cluster_id, stream_id, partition, next_offset)
    SELECT * FROM unnest($1::text[], $2::text[], $3::text[], $4::integer[], $5::bigint[]) ORDER BY 1, 4
    ON CONFLICT (stream, cluster_id, stream_id, partition)
    DO UPDATE SET next_offset = greatest(stored.next_offset, excluded.next_offset)
    RETURNING stream, partition, next_offset
"""
READ_OFFSETS: Final = "SELECT stream, cluster_id, stream_id, partition, next_offset FROM {offsets}"
_REWIND: Final = """
    UPDATE {offsets} SET next_offset = least(next_offset, $5::bigint)
    WHERE (stream, cluster_id, stream_id, partition) = ($1::text, $2::text, $3::text, $4::integer)
"""
_READ_RELOADED: Final = "SELECT coalesce((offsets_before_reload->>$1::text)::bigint, 0) FROM {state}"
_READ_SEEN: Final = """
    SELECT last_offset, edge, sequence, round(extract(epoch FROM receive_time) * 1000)::bigint FROM {seen}
    WHERE source = $1::text AND last_offset < $2::bigint
"""


async def advance_offsets(
    connection: Connection, sources: Mapping[str, Source], offsets: Mapping[StreamPartition, int]
) -> dict[StreamPartition, int]:
    """Lock the stored offsets, raise them to at least `offsets`, and return them."""
    rows = [(*sources[stream], partition, offset) for (stream, partition), offset in offsets.items()]
    columns = [[row[index] for row in rows] for index in range(5)]
    stored = await connection.fetch(_ADVANCE, *columns)
    return {StreamPartition(stream, partition): offset for stream, partition, offset in stored}


async def stored_offsets(connection: Connection, sources: Mapping[str, Source]) -> dict[StreamPartition, int]:
    """Return the stored offsets of these streams, without a lock."""
    rows = await connection.fetch(READ_OFFSETS)
    return {StreamPartition(row[0], row[3]): row[4] for row in rows if row[:3] == sources.get(row[0])}


async def rewind_offset(connection: Connection, source: Source, partition: int, offset: int) -> None:
    """Lower a stored offset, and delete the evidence from there on."""
    await connection.run(_REWIND, *source, partition, offset)
    await connection.run(FORGET_SEEN, source_key(source, partition), offset)


async def read_reloaded_offset(connection: Connection, source: Source, partition: int) -> int:
    """Return the offset up to which the table had a partition before a reload, or 0."""
    key = source_key(source, partition)
    rows = await connection.fetch(_READ_RELOADED, key)
    return int(rows[0][0]) if rows else 0


async def read_checkpoint(connection: Connection, source: Source, partition: int, offset: int) -> Checkpoint:
    """Return a stored offset with its evidence."""
    key = source_key(source, partition)
    rows = await connection.fetch(_READ_SEEN, key, offset)
    fingerprints = [
        Fingerprint.of(at, event_id(edge, source.stream, sequence, receive_ms)) if edge else Fingerprint(at, sequence)
        for at, edge, sequence, receive_ms in rows
        if not edge or TIME_MS_MIN < receive_ms < TIME_MS_MAX  # a time at a limit may have been changed to fit
    ]
    return Checkpoint(0).at(offset, fingerprints)

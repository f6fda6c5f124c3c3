"""Derives facts from a log's content: producer state, offsets by timestamp, and what retention deletes soon."""

from collections.abc import Iterator
from typing import Final

from tidegate_core.errors import PartitionDamaged
from tidegate_core.log.files import DamagedFile, storage_error
from tidegate_core.log.log import Log
from tidegate_core.log.producers import ProducerStates
from tidegate_core.log.segment import INDEX_INTERVAL_BYTES, LogPosition, Segment
from tidegate_core.log.snapshots import PartitionSnapshot, app_state_at, load_app_state, load_snapshot
from tidegate_runtime.kafka_client.topic_settings import RETENTION_NEARLY_USED
from tidegate_wire.identifiers import Offset
from tidegate_wire.records import BatchError, BatchHeader, read_records

_HINT: Final = "another node may have it"


def rebuild_producers(log: Log, end: Offset, now_ms: int) -> ProducerStates:
    """Rebuild the producer state as of `end`, a batch boundary, from a snapshot and the log.

    Raises PartitionDamaged for invalid batches, and StorageFailed, StorageError or OSError for an unreadable file.
    """
    offset, producers = load_snapshot(log.directory, end)
    if offset < end:
        for header in log.headers_from(offset):
            if header.last_offset >= end:
                break
            if header.producer_id >= 0:
                producers.record(header, now_ms)
    return producers


def committed_producers(log: Log, producers: ProducerStates, high_watermark: Offset, now_ms: int) -> ProducerStates:
    """Return `producers`, the state at the log's end, without the uncommitted batches.

    A producer's older batches may be missing from the result. The log is read if a producer would be left with none.
    Raises the errors of `rebuild_producers`.
    """
    committed = producers.committed(high_watermark)
    return committed if len(committed) == len(producers) else rebuild_producers(log, high_watermark, now_ms)


def take_snapshot(log: Log, producers: ProducerStates, high_watermark: Offset, now_ms: int) -> bytes:
    """Encode the producers, voters and application state for a follower that starts at the log's start.

    `producers` is the state at the log's end. Raises the errors of `rebuild_producers`.
    """
    start = log.log_start_offset
    try:
        app_state = app_state_at(log.directory, start)
    except DamagedFile as error:
        raise PartitionDamaged(f"{log.directory}: the state as of offset {start}: {error}", hint=_HINT) from error
    if app_state is None and start and load_app_state(log.directory) is not None:
        raise PartitionDamaged(f"{log.directory}: there is no state as of offset {start}", hint=_HINT)
    return PartitionSnapshot(
        offset=start,
        leader_epochs=tuple(log.epochs.before(start).entries),
        voters=log.voter_sets.at(start),
        producers=committed_producers(log, producers, high_watermark, now_ms),
        app_state=app_state,
        compacted_to=Offset(log.tombstones_removed_to() + 1),
        controls=log.client_offsets.before(start).entries,
        jumps=log.client_offsets.before(start).jump_entries,
    ).encode()


def offset_for_time(log: Log, time_ms: int, end: LogPosition) -> tuple[Offset, int] | None:
    """The first record before `end` with a timestamp of at least `time_ms`: its offset and timestamp.

    Raises:
        PartitionDamaged: a batch on the way is not what was written.
        StorageFailed, StorageError: a file can't be read.
    """
    for segment in log.segments:
        if segment.largest_timestamp_ms < time_ms:
            continue
        if segment.base_offset > end.segment_base:
            break
        found = _first_at_or_after(log, segment, time_ms, end)
        if found is not None:
            return found
    return None


def _first_at_or_after(log: Log, segment: Segment, time_ms: int, end: LogPosition) -> tuple[Offset, int] | None:
    for batch in _batches_at_or_after(log, segment, time_ms, end):
        try:
            for record in read_records(batch):
                if record.timestamp_ms >= time_ms and record.offset >= log.log_start_offset:
                    return record.offset, record.timestamp_ms
        except BatchError:  # the CRC is valid, so the client sent it like this; use the header instead
            header = BatchHeader.parse(batch)
            return max(header.base_offset, log.log_start_offset), header.max_timestamp_ms
    return None


def _batches_at_or_after(log: Log, segment: Segment, time_ms: int, end: LogPosition) -> Iterator[bytes]:
    """The batches of the segment before `end` that hold a record at or after `time_ms`."""
    end_byte = end.byte if segment.base_offset == end.segment_base else segment.size_bytes
    try:
        place = segment.load_index().place_for_time(time_ms)
        expected_before = (place[0] if place else 0) + INDEX_INTERVAL_BYTES
        for position, header in segment.walk(place, end_byte):
            if header.max_timestamp_ms >= time_ms and _is_for_clients(log, header):
                yield segment.read_batch(position, header)
            elif position < expected_before:
                segment.read_batch(position, header)  # skip it only if the CRC confirms its timestamp
    except OSError as error:
        raise storage_error(error, f"{segment.path} can't be read") from error


def _is_for_clients(log: Log, header: BatchHeader) -> bool:
    return header.record_count > 0 and not header.is_control and header.last_offset >= log.log_start_offset


def offset_of_latest_time(log: Log, end: LogPosition) -> tuple[Offset, int] | None:
    """The first record before `end` that has the largest timestamp: its offset and timestamp.

    Raises:
        PartitionDamaged: a batch on the way is not what was written.
        StorageFailed, StorageError: a file can't be read.
    """
    latest: tuple[Offset, int] | None = None
    for segment in log.segments:
        largest_ms = segment.largest_timestamp_ms
        if segment.base_offset > end.segment_base or largest_ms < 0 or (latest and largest_ms <= latest[1]):
            continue
        found = _first_at_or_after(log, segment, largest_ms, end)
        if found is None:  # its latest record is not before `end`, deleted, or a control record
            found = _latest_by_walking(log, segment, end)
        if found is not None and (latest is None or found[1] > latest[1]):
            latest = found
    return latest


def _latest_by_walking(log: Log, segment: Segment, end: LogPosition) -> tuple[Offset, int] | None:
    try:
        batches = segment.walk(None, end.byte if segment.base_offset == end.segment_base else segment.size_bytes)
        largest_ms = max((header.max_timestamp_ms for _, header in batches if _is_for_clients(log, header)), default=-1)
    except OSError as error:
        raise storage_error(error, f"{segment.path} can't be read") from error
    return _first_at_or_after(log, segment, largest_ms, end) if largest_ms >= 0 else None


def expiring_offset(log: Log, now_ms: int, held: Offset | None = None) -> Offset:
    """Return the offset below which records have nearly used up their retention. Age spares those from `held` on."""
    config, offset, newer_bytes = log.config, log.log_start_offset, log.size_bytes
    for segment in log.segments if config.deletes else ():
        newer_bytes -= segment.size_bytes
        is_old = 0 <= RETENTION_NEARLY_USED * config.retention_ms < now_ms - segment.last_append_ms
        is_old = is_old and (held is None or segment.end_offset <= held)
        if not (is_old or 0 <= RETENTION_NEARLY_USED * config.retention_bytes < newer_bytes):
            break
        offset = max(offset, segment.end_offset)
    return offset

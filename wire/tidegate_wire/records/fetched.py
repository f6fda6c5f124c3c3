"""Reads the batches of a Fetch response and skips what can't be read, so that one bad batch does not stop a reader."""

from dataclasses import dataclass, field
from typing import Final, NamedTuple

from tidegate_wire.identifiers import Offset
from tidegate_wire.records.compression import decompress
from tidegate_wire.records.errors import BatchError, MalformedRecords, RecordsTooLarge, TornBatch
from tidegate_wire.records.header import HEADER_BYTES, BatchHeader, Buffer, check_batch, iter_batches
from tidegate_wire.records.reader import RECORDS_BYTES_MAX, Record, iter_records

BATCH_RECORDS_MAX: Final = 200_000
"""More than fit in an uncompressed batch of 1 MiB. A few compressed kilobytes could otherwise hold millions."""

_READ_BYTES: Final = 2 * 1024 * 1024
"""When one call has decompressed this much, it leaves the remaining batches to the next Fetch."""


class Skipped(NamedTuple):
    """A range of offsets whose records can't be read."""

    first_offset: Offset
    last_offset: Offset
    reason: str


@dataclass(slots=True)
class FetchedRecords:
    """What was read from a Fetch response."""

    next_offset: Offset
    """Where the next Fetch begins. It has not moved if the response held no complete batch."""
    records: list[Record] = field(default_factory=list)
    skipped: list[Skipped] = field(default_factory=list)
    append_time_ms: int | None = None
    """The broker's clock when it appended the last batch. None unless the topic uses LogAppendTime."""


def read_fetched_records(batches: Buffer, position: Offset) -> FetchedRecords:
    """Read the records from `position` on. This never raises, whatever `batches` holds."""
    fetched, size_bytes = FetchedRecords(position), 0
    try:
        for batch in iter_batches(batches):
            size_bytes += _read_batch(batch, fetched)
            if size_bytes >= _READ_BYTES and fetched.next_offset > position:
                break
    except TornBatch:
        pass  # A Fetch response may end inside a batch.
    except BatchError as error:
        _skip(fetched, fetched.next_offset, error)
    return fetched


def _read_batch(batch: memoryview, fetched: FetchedRecords) -> int:
    """Add one batch to `fetched`, and return the work that it took, in bytes."""
    try:
        header = check_batch(batch)
    except BatchError as error:
        # The CRC does not vouch for the record count, so only one offset is skipped at a time.
        _skip(fetched, max(fetched.next_offset, BatchHeader.parse(batch).base_offset), error)
        return _READ_BYTES
    if header.last_offset < fetched.next_offset:
        return 0
    fetched.next_offset = max(fetched.next_offset, header.base_offset)
    fetched.append_time_ms = header.max_timestamp_ms if header.uses_log_append_time else None
    try:
        size_bytes = 0 if header.is_control else _read_records(header, batch, fetched)
    except BatchError as error:
        _skip(fetched, header.last_offset, error)
        return _READ_BYTES
    fetched.next_offset = Offset(header.last_offset + 1)
    return size_bytes


def _read_records(header: BatchHeader, batch: memoryview, fetched: FetchedRecords) -> int:
    if header.record_count > BATCH_RECORDS_MAX:
        raise RecordsTooLarge(f"the batch has {header.record_count} records; the limit is {BATCH_RECORDS_MAX}")
    records = bytes(decompress(header.compression, batch[HEADER_BYTES:], RECORDS_BYTES_MAX))
    for record in iter_records(header, records):
        if record.offset < fetched.next_offset:
            continue
        if record.timestamp_ms.bit_length() > 63:
            raise MalformedRecords("a record's timestamp has more than 64 bits")
        fetched.records.append(record)
        fetched.next_offset = Offset(record.offset + 1)
    return len(records)


def _skip(fetched: FetchedRecords, last_offset: Offset, error: BatchError) -> None:
    fetched.skipped.append(Skipped(min(fetched.next_offset, last_offset), last_offset, str(error)))
    fetched.next_offset = Offset(last_offset + 1)

"""Compacts a log by keeping only the last record of each key (`cleanup.policy=compact`).

A round covers the closed segments that are synced. First it reads the uncompacted part and maps each key to its last
offset, up to a limit on keys. Then it rewrites the segments without the superseded records, merging small ones. Offsets
do not change, so gaps remain. It also keeps control batches, records without a key (from before the topic was
compacted), and the header of each producer's last batch.

`cleanup` decides what is kept. Kept records are copied byte for byte. Their batch keeps its base offset, base timestamp
and last offset delta.
"""

import os
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import takewhile
from pathlib import Path
from typing import Final

from crc32c import crc32c

from tidegate_core.log.cleanup import CompactionState, OffsetMap, StoredRecord, merged_groups, segments_to_compact
from tidegate_core.log.config import LogConfig
from tidegate_core.log.control import LeaderEpochs
from tidegate_core.log.log import Log
from tidegate_core.log.segment import Segment, crc_fits, read_forward
from tidegate_core.log.swap import CleanedSegment, cleaned_path, load_state
from tidegate_wire.identifiers import Offset, ProducerId
from tidegate_wire.records import HEADER_BYTES, BatchError, BatchHeader, Compression, MalformedRecords
from tidegate_wire.records.compression import compress, decompress
from tidegate_wire.records.header import ATTRIBUTE_COMPRESSION, CRC_START, HEADER, LENGTH_PREFIX_BYTES
from tidegate_wire.records.reader import RECORDS_BYTES_MAX
from tidegate_wire.records.varint import VARLONG_BYTES_MAX, decode_varint

KEYS_MAX: Final = 500_000
"""The most keys mapped in one round, about 100 MB. Later records wait for the next round."""

WORK_SLICE_S: Final = 0.004
"""After this much work the thread rests as long, so that it never takes more than half a core from the event loop."""


class CompactionStopped(Exception):  # noqa: N818  # nothing went wrong
    """The round was asked to end."""


@dataclass(frozen=True, slots=True)
class CompactionPlan:
    """The input of a compaction round. It is built on the log's thread and used in another."""

    directory: Path
    segments: tuple[Segment, ...]
    """The segments to compact.

    The other thread may read only their path, base, end, size, and whether their epochs are known.
    """
    epochs: LeaderEpochs
    state: CompactionState
    tombstones_end: Offset
    config: LogConfig
    last_offsets: dict[ProducerId, Offset]
    """The last offset of each producer's last batch."""
    keys_max: int = KEYS_MAX


def plan_compaction(
    log: Log, last_offsets: dict[ProducerId, Offset], committed: Offset, now_ms: int, *, keys_max: int = KEYS_MAX
) -> CompactionPlan | None:
    """Plan a round if enough of the log is uncompacted or part of it is overdue, and otherwise return None.

    Only the `committed` part is compacted, because the rest may be truncated. A segment that is not settled is left,
    because the next checkpoint still writes its index. Raises OSError if the state is unreadable.
    """
    config, state = log.config, load_state(log.directory)
    settled = list(takewhile(log.is_settled, log.segments[:-1]))
    if not (segments := segments_to_compact(settled, config, state, committed, now_ms)):
        return None
    epochs, tombstones_end = LeaderEpochs(log.epochs.entries), state.tombstones_end(config.delete_retention_ms, now_ms)
    return CompactionPlan(log.directory, tuple(segments), epochs, state, tombstones_end, config, last_offsets, keys_max)


class Rewriter(ABC):
    """Rewrites closed segments without some of their records. `run` runs in a thread, and `stop` in any."""

    def __init__(self, directory: Path, epochs: LeaderEpochs) -> None:
        self._directory, self._epochs = directory, epochs
        self._stop = threading.Event()
        self._slice_ends = 0.0

    def stop(self) -> None:
        """Make `run` end soon, with `CompactionStopped`."""
        self._stop.set()

    def run(self) -> list[CleanedSegment]:
        """Write the new segments. They take effect once they are swapped in.

        Raises:
            CompactionStopped: `stop` was called.
            PartitionDamaged: a segment is not what was written.
            OSError: a file can't be read or written; DiskFull is among the reasons.
        """
        cleaned: list[CleanedSegment] = []
        for group in self._groups():
            new = self._clean(group)
            if new is not None:
                cleaned.append(new)
        return cleaned

    @abstractmethod
    def _groups(self) -> Iterable[list[Segment]]:
        """Yield the groups of segments that each become one new segment."""

    @abstractmethod
    def _clean_batch(self, header: BatchHeader, batch: memoryview, new: CleanedSegment) -> bytes | memoryview | None:
        """Return what is kept of a batch, and count the removed records in `new`."""

    def _clean(self, group: Sequence[Segment]) -> CleanedSegment | None:
        """Write the new segment of a group; None if it would be the same as the only old one."""
        first, last = group[0], group[-1]
        new = CleanedSegment(
            [segment.base_offset for segment in group],
            last.end_offset,
            max(segment.last_append_ms for segment in group),
        )
        path = cleaned_path(self._directory, first.base_offset)
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o640)
        try:
            for segment in group:
                for header, batch in self._batches(segment):
                    kept = self._clean_batch(header, batch, new)
                    if kept is not None:
                        new.append(descriptor, kept)
            if not new.removed_records and len(group) == 1:
                path.unlink()
                return None
            os.fsync(descriptor)
        except BaseException:
            path.unlink(missing_ok=True)
            raise
        finally:
            os.close(descriptor)
        return new

    def _batches(self, segment: Segment) -> Iterator[tuple[BatchHeader, memoryview]]:
        end, last_offset, epochs = 0, segment.base_offset - 1, self._epochs
        descriptor = os.open(segment.path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            for position, header, batch in read_forward(descriptor, 0, segment.size_bytes):
                expected = epochs.at(header.base_offset)
                if not crc_fits(header, batch) or expected not in (None, header.leader_epoch):
                    break
                if not last_offset < header.base_offset <= header.last_offset < segment.end_offset:
                    break  # no CRC covers the offset, and the rewritten segment will be trusted
                yield header, batch
                end, last_offset = position + len(batch), header.last_offset
                self._rest()
        finally:
            os.close(descriptor)
        if end < segment.size_bytes:
            raise segment.damaged(end, "the batch is incomplete or corrupted")

    def _rest(self) -> None:
        now = time.monotonic()
        if now >= self._slice_ends:
            if self._stop.wait(WORK_SLICE_S if self._slice_ends else 0):
                raise CompactionStopped
            self._slice_ends = time.monotonic() + WORK_SLICE_S


class Compactor(Rewriter):
    """Runs one round of compaction."""

    def __init__(self, plan: CompactionPlan) -> None:
        super().__init__(plan.directory, plan.epochs)
        self._plan = plan
        self.offsets = OffsetMap(plan.state, plan.tombstones_end, plan.last_offsets)

    def _groups(self) -> Iterator[list[Segment]]:
        plan = self._plan
        dirty = plan.state.dirty(plan.segments)
        batches = (batch for segment in dirty for batch in self._batches(segment))
        self.offsets.fill(
            ((header, _readable_records(batch, header)) for header, batch in batches),
            dirty[-1].end_offset,
            plan.keys_max,
        )
        return merged_groups(plan.segments, plan.config, self.offsets.cleaned_to)

    def _clean_batch(self, header: BatchHeader, batch: memoryview, new: CleanedSegment) -> bytes | memoryview | None:
        if not self.offsets.may_change(header):
            return batch
        try:
            kept = keep_records(batch, header, self.offsets.keeps) if header.record_count else batch
        except BatchError:  # the CRC is valid, so the client sent it like this; keep it unchanged
            return batch
        compacted = BatchHeader.parse(kept)
        new.removed_records += header.record_count - compacted.record_count
        return kept if self.offsets.keeps_batch(compacted) else None


def _readable_records(batch: memoryview, header: BatchHeader) -> Iterator[StoredRecord]:
    """Yield all records of a batch, or none if one of them can't be decoded."""
    with suppress(BatchError):
        yield from list(stored_records(batch, header))


def stored_records(batch: memoryview, header: BatchHeader) -> Iterator[StoredRecord]:
    """The records of a batch, with the bytes they are stored as.

    Raises:
        MalformedRecords: they are not what the header promises.
        BatchError: they can't be unpacked.
    """
    records = bytes(decompress(header.compression, batch[HEADER_BYTES:], RECORDS_BYTES_MAX))
    position = 0
    for _ in range(header.record_count):
        start = position
        length, position = decode_varint(records, position)
        end = position + length
        if length <= 0 or end > len(records):
            raise MalformedRecords(
                f"a record has a length of {length} bytes, but only {len(records) - position} are left"
            )
        time_delta_ms, position = decode_varint(records, position + 1, VARLONG_BYTES_MAX)
        offset_delta, position = decode_varint(records, position)
        key_bytes, position = decode_varint(records, position)
        key = None
        if key_bytes >= 0:
            key = records[position : position + key_bytes]
            position += key_bytes
        value_bytes, position = decode_varint(records, position)
        if position > end or not 0 <= offset_delta <= header.last_offset_delta:
            raise MalformedRecords(
                f"the record at byte {start} exceeds its declared length, or its offset is outside the batch"
            )
        yield StoredRecord(
            Offset(header.base_offset + offset_delta),
            header.base_timestamp_ms + time_delta_ms,
            key,
            value_bytes < 0,
            records[start:end],
        )
        position = end


def keep_records(batch: memoryview, header: BatchHeader, keep: Callable[[StoredRecord], bool]) -> bytes | memoryview:
    """Filter a batch with `keep`. Return `batch` itself if all records stay, and only a header if none do.

    Raises BatchError if the records can't be decoded.
    """
    kept = [record for record in stored_records(batch, header) if keep(record)]
    if len(kept) == header.record_count:
        return batch
    max_timestamp_ms = header.max_timestamp_ms
    if kept and not header.uses_log_append_time:
        max_timestamp_ms = max(record.timestamp_ms for record in kept)
    payload, compression = b"", Compression.NONE
    if kept:
        payload, compression = b"".join(record.encoded for record in kept), header.compression
        payload = compress(compression, payload)
    fields = header._replace(
        batch_length=HEADER_BYTES - LENGTH_PREFIX_BYTES + len(payload),
        attributes=header.attributes & ~ATTRIBUTE_COMPRESSION | compression,
        max_timestamp_ms=max_timestamp_ms,
        record_count=len(kept),
    )
    crc = crc32c(payload, crc32c(HEADER.pack(*fields)[CRC_START:]))
    return HEADER.pack(*fields._replace(crc=crc)) + payload

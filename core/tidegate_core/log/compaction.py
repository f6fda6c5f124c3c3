"""Compacts a log by keeping only the last record of each key (`cleanup.policy=compact`).

A round covers the closed segments that are synced. First it reads the uncompacted part and maps each key to its last
offset, up to a limit on keys. Then it rewrites the segments without the superseded records, merging small ones. Offsets
do not change, so gaps remain. It also keeps control batches, records without a key (from before the topic was
compacted), and the header of each producer's last batch.

A tombstone (null value) is removed `delete.retention.ms` after the round that first kept it. By then the key's older
values are gone, and readers have had that long to see it.

Kept records are copied byte for byte. Their batch keeps its base offset, base timestamp and last offset delta.
"""

from __future__ import annotations

import hashlib
import os
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

from crc32c import crc32c

from tidegate_core.log.config import UNLIMITED
from tidegate_core.log.control import LeaderEpochs
from tidegate_core.log.log import Log
from tidegate_core.log.segment import OFFSET_DELTA_MAX, Segment, crc_fits, read_forward
from tidegate_core.log.swap import CleanedSegment, CompactionState, cleaned_path, load_state
from tidegate_wire.identifiers import Offset, ProducerId
from tidegate_wire.records import HEADER_BYTES, BatchError, BatchHeader, Compression, MalformedRecords
from tidegate_wire.records.compression import compress, decompress
from tidegate_wire.records.header import ATTRIBUTE_COMPRESSION, CRC_START, HEADER, LENGTH_PREFIX_BYTES
from tidegate_wire.records.reader import RECORDS_BYTES_MAX
from tidegate_wire.records.varint import VARLONG_BYTES_MAX, decode_varint

KEYS_MAX: Final = 500_000
"""The most keys mapped in one round, about 100 MB. Later records wait for the next round."""

KEY_BYTES_MAX: Final = 32
"""Longer keys are noted by their hash."""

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
    segment_bytes_max: int
    period_ms: int | None
    """With retention by age, only segments within one such period are merged, since they take the newest one's age."""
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
    config = log.config
    segments: list[Segment] = []
    lag_ms = config.min_compaction_lag_ms
    for segment in log.segments[:-1]:
        is_young = lag_ms and now_ms - segment.last_append_ms < lag_ms
        if is_young or segment.end_offset > committed or not log.is_settled(segment):
            break
        segments.append(segment)
    state = load_state(log.directory)
    dirty = [segment for segment in segments if segment.end_offset > state.cleaned_to]
    dirty_bytes = sum(segment.size_bytes for segment in dirty)
    total_bytes = sum(segment.size_bytes for segment in segments)
    is_due = any(now_ms - segment.last_append_ms >= config.compaction_due_ms for segment in dirty)
    if not dirty_bytes or (dirty_bytes < config.min_cleanable_dirty_ratio * total_bytes and not is_due):
        return None
    return CompactionPlan(
        log.directory,
        tuple(segments),
        LeaderEpochs(log.epochs.entries),
        state,
        state.tombstones_end(config.delete_retention_ms, now_ms),
        config.roll_bytes,
        config.roll_ms if config.deletes and config.retention_ms != UNLIMITED else None,
        last_offsets,
        keys_max,
    )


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
        self._latest: dict[bytes, Offset] = {}
        self.cleaned_to = plan.state.cleaned_to
        """The offset up to which keys were mapped. Later records are kept."""
        self.tombstones_removed_to = plan.state.tombstones_removed_to
        """The highest offset of a tombstone that this round or an earlier one removed."""

    def _note_keys(self) -> None:
        latest = self._latest
        for segment in self._plan.segments:
            if segment.end_offset <= self.cleaned_to:
                continue
            for header, batch in self._batches(segment):
                if len(latest) >= self._plan.keys_max:
                    self.cleaned_to = header.base_offset
                    return
                if header.is_control or header.last_offset < self._plan.state.cleaned_to:
                    continue
                for record in _readable_records(batch, header):
                    if record.key is not None:
                        latest[_noted(record.key)] = record.offset
            self.cleaned_to = segment.end_offset

    def _groups(self) -> Iterator[list[Segment]]:
        """Yield runs of segments that fit into one, skipping those after the mapped keys."""
        self._note_keys()
        group: list[Segment] = []
        period_ms = self._plan.period_ms
        for segment in self._plan.segments:
            if segment.base_offset >= self.cleaned_to:
                break
            size_bytes = sum(other.size_bytes for other in group) + segment.size_bytes
            if group and (
                size_bytes > self._plan.segment_bytes_max
                or segment.end_offset - group[0].base_offset > OFFSET_DELTA_MAX
                or (period_ms and segment.last_append_ms // period_ms != group[0].last_append_ms // period_ms)
            ):
                yield group
                group = []
            group.append(segment)
        if group:
            yield group

    def _clean_batch(self, header: BatchHeader, batch: memoryview, new: CleanedSegment) -> bytes | memoryview | None:
        if header.is_control or header.base_offset >= self.cleaned_to:
            return batch
        is_producers_last = self._plan.last_offsets.get(header.producer_id) == header.last_offset
        if header.record_count:
            try:
                kept = keep_records(batch, header, self._keeps)
            except BatchError:  # the CRC is valid, so the client sent it like this; keep it unchanged
                return batch
            count = BatchHeader.parse(kept).record_count
            new.removed_records += header.record_count - count
            if count or is_producers_last:
                return kept
        elif is_producers_last:
            return batch
        return None

    def _keeps(self, record: StoredRecord) -> bool:
        if record.key is None or record.offset >= self.cleaned_to:
            return True
        if self._latest.get(_noted(record.key), -1) > record.offset:
            return False
        if record.is_tombstone and record.offset < self._plan.tombstones_end:
            self.tombstones_removed_to = max(self.tombstones_removed_to, record.offset)
            return False
        return True


def _readable_records(batch: memoryview, header: BatchHeader) -> Sequence[StoredRecord]:
    try:
        return list(stored_records(batch, header))
    except BatchError:
        return ()


def _noted(key: bytes) -> bytes:
    if len(key) <= KEY_BYTES_MAX:
        return key
    return b"#" + hashlib.blake2b(key, digest_size=KEY_BYTES_MAX).digest()


class StoredRecord(NamedTuple):
    """A record as its batch holds it."""

    offset: Offset
    timestamp_ms: int
    key: bytes | None
    is_tombstone: bool
    encoded: bytes
    """The whole encoded record, including its length."""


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

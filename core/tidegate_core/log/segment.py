"""Reads and writes a segment: one file of record batches, named after its base offset (`00000000000000001234.log`).

Only the newest segment of a log is appended to. Every read verifies each batch's CRC-32C, and also its offset and
epoch, which the CRC does not cover. So a flipped bit on disk causes an error and never a wrong event.

A segment has a sparse index with an entry about every 32 KiB: an offset, its position, and the largest timestamp before
it. A lookup by offset takes the last entry at or below the offset. A lookup by time takes the last entry before which
all timestamps are smaller. Both then scan the batches from there.

The file `<base offset>.index` is written whole, with a CRC, when the segment is closed and at checkpoints. A missing or
damaged index is rebuilt from the segment.
"""

import os
import struct
import sys
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

from crc32c import crc32c

from tidegate_core.errors import PartitionDamaged
from tidegate_core.log.control import LeaderEpochs
from tidegate_core.log.files import DamagedFile, OpenFiles, seal, unseal, write_all
from tidegate_wire.identifiers import Offset
from tidegate_wire.records import HEADER_BYTES, BatchError, BatchHeader
from tidegate_wire.records.header import CRC_START, LENGTH_PREFIX_BYTES, MAGIC

INDEX_INTERVAL_BYTES: Final = 32 * 1024
"""The bytes between two index entries. A lookup scans at most this much, and 1 GiB of log has an index of 768 KiB."""

NO_TIMESTAMP: Final = -1
"""The largest timestamp of an empty range."""

_INDEX_KIND: Final = b"TGINDEX1"
_INDEX_HEAD: Final = struct.Struct("<qqqqI?")  # base offset, end offset, size, largest timestamp, entries, is final
_ENTRY_BYTES: Final = 24

SEGMENT_SUFFIX: Final = ".log"
INDEX_SUFFIX: Final = ".index"
OFFSET_DELTA_MAX: Final = 2**31 - 1
"""A segment holds offsets up to this far from its base, as in Kafka."""

DAMAGE_HINT: Final = "nothing was deleted; see `tidegate manual operate/disk-damage` for the next steps"

OFFSET_ZERO: Final = Offset(0)
OFFSET_MAX: Final = Offset(2**63 - 1)

WALK_BYTES: Final = 16 * 1024
"""The read size when scanning headers. It is a few pages, and larger than most batches."""

CHUNK_BYTES: Final = 4 * 1024 * 1024
"""The read size when scanning a whole segment. It holds four of the largest usual batches."""

_RESUME_POINTS_MAX: Final = 64
"""How many readers' next positions a segment caches. One more clears the cache, and all use the index again."""

_HEAD: Final = struct.Struct(">qiibI2xi")  # base offset, length, leader epoch, magic, CRC, last offset delta


@dataclass(slots=True)
class SegmentSummary:
    """The facts about a whole segment that its index file stores."""

    base_offset: Offset
    end_offset: Offset
    size_bytes: int
    largest_timestamp_ms: int
    is_final: bool
    """The segment was closed: nothing was appended after this."""


IndexPlace = tuple[int, Offset]
"""Where a batch begins in the segment, and its first offset."""


class SparseIndex:
    """Entries in three columns, ordered by position; appended to as the segment grows."""

    __slots__ = ("largest_timestamp_ms", "offsets", "positions", "timestamps_ms")

    def __init__(self) -> None:
        self.offsets = array("q")
        self.positions = array("q")
        self.timestamps_ms = array("q")
        self.largest_timestamp_ms = NO_TIMESTAMP

    def add(self, header: BatchHeader, position: int) -> None:
        """Index the batch at `position`, which must follow those added before."""
        positions = self.positions
        if not positions or position - positions[-1] >= INDEX_INTERVAL_BYTES:
            self.offsets.append(header.base_offset)
            positions.append(position)
            self.timestamps_ms.append(self.largest_timestamp_ms)
        if header.max_timestamp_ms > self.largest_timestamp_ms and not header.is_control:
            self.largest_timestamp_ms = header.max_timestamp_ms

    def place_for_offset(self, offset: Offset) -> IndexPlace | None:
        """Where to begin looking for the batch that holds `offset`; None is the start."""
        return self._place(bisect_right(self.offsets, offset))

    def place_for_time(self, time_ms: int) -> IndexPlace | None:
        """Where to begin looking for the first record at or after `time_ms`; all before it are older."""
        return self._place(bisect_left(self.timestamps_ms, time_ms))

    def boundary_at_or_below(self, position: int) -> IndexPlace | None:
        """The last batch known to begin at or below `position`."""
        return self._place(bisect_right(self.positions, position))

    def _place(self, at: int) -> IndexPlace | None:
        return (self.positions[at - 1], Offset(self.offsets[at - 1])) if at else None

    def cut(self, position: int) -> IndexPlace | None:
        """Drop the entries from `position` on, and return where to resume indexing (None for the start).

        That place is the last earlier entry. It must be added again, because the timestamps after it are dropped too.
        """
        at = max(bisect_left(self.positions, position) - 1, 0)
        resume = None
        if at < len(self.positions):
            resume = self.positions[at], Offset(self.offsets[at])
            self.largest_timestamp_ms = self.timestamps_ms[at]
        del self.offsets[at:], self.positions[at:], self.timestamps_ms[at:]
        return resume

    def encode(self, base_offset: Offset, end_offset: Offset, size_bytes: int, *, is_final: bool) -> bytes:
        """The index file of a segment that is `size_bytes` long; `is_final` once nothing will be appended to it."""
        columns = [self.offsets, self.positions, self.timestamps_ms]
        if sys.byteorder != "little":
            columns = [_swapped(column) for column in columns]
        count = len(self.offsets)
        head = _INDEX_HEAD.pack(base_offset, end_offset, size_bytes, self.largest_timestamp_ms, count, is_final)
        return seal(_INDEX_KIND, head + b"".join(column.tobytes() for column in columns))

    @classmethod
    def decode(cls, data: bytes) -> tuple[SegmentSummary, SparseIndex]:
        """Read an index file.

        Raises:
            DamagedFile: it is not what `encode` wrote.
        """
        body = unseal(_INDEX_KIND, data)
        if len(body) < _INDEX_HEAD.size:
            raise DamagedFile("the index has no header")
        base_offset, end_offset, size_bytes, largest_timestamp_ms, count, is_final = _INDEX_HEAD.unpack_from(body)
        if len(body) != _INDEX_HEAD.size + count * _ENTRY_BYTES:
            raise DamagedFile(f"{count} entries do not fit {len(body)} bytes")
        index = cls()
        at = _INDEX_HEAD.size
        for column in (index.offsets, index.positions, index.timestamps_ms):
            column.frombytes(body[at : at + 8 * count])
            at += 8 * count
            if sys.byteorder != "little":
                column.byteswap()
        index.largest_timestamp_ms = largest_timestamp_ms
        summary = SegmentSummary(base_offset, end_offset, size_bytes, largest_timestamp_ms, is_final)
        return summary, index


def _swapped(column: array[int]) -> array[int]:
    swapped = array("q", column)
    swapped.byteswap()
    return swapped


def segment_path(directory: Path, base_offset: int) -> Path:
    """Return the path of the segment that begins at `base_offset`."""
    return directory / f"{base_offset:020d}{SEGMENT_SUFFIX}"


class LogPosition(NamedTuple):
    """A boundary between two batches: the next offset, and its byte position in a segment.

    It is a tuple because every append creates one.
    """

    offset: Offset
    segment_base: Offset
    byte: int


def read_forward(descriptor: int, start: int, end: int) -> Iterator[tuple[int, BatchHeader, memoryview]]:
    """Yield the position, header and bytes of each batch from byte `start` on, using large reads. No CRC is checked.

    It stops before the first batch that is incomplete or invalid.

    Raises:
        OSError: the file can't be read.
    """
    chunk, chunk_start, position = b"", start, start
    needed = HEADER_BYTES
    while True:
        at = position - chunk_start
        if len(chunk) - at < needed:
            if end - position < needed:
                return
            chunk = os.pread(descriptor, min(max(CHUNK_BYTES, needed), end - position), position)
            chunk_start, at = position, 0
            if len(chunk) < needed:
                return
        try:
            header = BatchHeader.parse(chunk, at)
        except BatchError:
            return
        needed = header.batch_length + LENGTH_PREFIX_BYTES
        if len(chunk) - at < needed:
            continue
        yield position, header, memoryview(chunk)[at : at + needed]
        position += needed
        needed = HEADER_BYTES


def damaged_at(path: Path, position: int, what: str) -> PartitionDamaged:
    """Return the error for damaged bytes at `position` in a segment."""
    return PartitionDamaged(f"{path}, byte {position}: {what}", hint=DAMAGE_HINT, segment=path)


def segment_bases(directory: Path) -> list[Offset]:
    """The offsets at which the segments in `directory` begin, in order."""
    return sorted(Offset(int(path.stem)) for path in directory.glob(f"*{SEGMENT_SUFFIX}") if path.stem.isdigit())


def crc_fits(header: BatchHeader, batch: memoryview | bytes) -> bool:
    """Return whether a batch's CRC-32C is valid."""
    return crc32c(memoryview(batch)[CRC_START:]) == header.crc


class Segment:
    """One segment file, owned by its log. A closed segment is never modified, only replaced or removed."""

    __slots__ = (
        "_files",
        "_index",
        "_resume",
        "base_offset",
        "end_offset",
        "is_dense",
        "is_dirty",
        "is_sealed",
        "largest_timestamp_ms",
        "last_append_ms",
        "path",
        "size_bytes",
    )

    def __init__(
        self,
        path: Path,
        files: OpenFiles,
        *,
        base_offset: Offset,
        end_offset: Offset,
        size_bytes: int,
        index: SparseIndex,
        last_append_ms: int,
        is_dense: bool,
    ) -> None:
        self.path = path
        self.base_offset = base_offset
        self.end_offset = end_offset
        self.size_bytes = size_bytes
        self.largest_timestamp_ms = index.largest_timestamp_ms
        self.last_append_ms = last_append_ms
        self.is_dirty = False
        self.is_sealed = False
        self.is_dense = is_dense
        """Whether every offset from base to end has a record, because compaction has removed none."""
        self._files = files
        self._index: SparseIndex | None = index
        self._resume: dict[int, int] = {}

    @classmethod
    def empty(cls, path: Path, base_offset: Offset, files: OpenFiles, now_ms: int, *, is_dense: bool) -> Segment:
        """Return the segment for an existing empty file."""
        return cls(
            path,
            files,
            base_offset=base_offset,
            end_offset=base_offset,
            size_bytes=0,
            index=SparseIndex(),
            last_append_ms=now_ms,
            is_dense=is_dense,
        )

    @classmethod
    def create(cls, path: Path, base_offset: Offset, files: OpenFiles, now_ms: int, *, is_dense: bool) -> Segment:
        """Make an empty segment; the caller syncs the directory.

        Raises:
            OSError: the file can't be made.
        """
        segment = cls.empty(path, base_offset, files, now_ms, is_dense=is_dense)
        files.create(segment)
        return segment

    def use_files(self, files: OpenFiles) -> None:
        """Switch to another descriptor cache."""
        self._files.close(self)
        self._files = files

    @property
    def index_path(self) -> Path:
        """Where the index of this segment is written."""
        return self.path.with_suffix(INDEX_SUFFIX)

    @property
    def end(self) -> LogPosition:
        """Where the next batch is written."""
        return LogPosition(self.end_offset, self.base_offset, self.size_bytes)

    def append(self, batches: memoryview, headers: Sequence[BatchHeader], now_ms: int) -> None:
        """Atomically append `batches`, whose parsed headers are `headers`.

        Raises:
            OSError: nothing was appended. If even removing the part that was written failed, `errno` is that of the
                failed removal.
        """
        assert not self.is_sealed
        descriptor = self._files.get(self)
        position = self.size_bytes
        self.is_dirty = True
        try:
            write_all(descriptor, batches, position)
        except OSError:
            os.ftruncate(descriptor, position)
            raise
        index = self._index
        assert index is not None
        for header in headers:
            index.add(header, position)
            position += header.batch_length + LENGTH_PREFIX_BYTES
        assert position == self.size_bytes + len(batches)
        last = headers[-1]
        self.size_bytes = position
        self.end_offset = Offset(last.base_offset + last.last_offset_delta + 1)
        self.largest_timestamp_ms = index.largest_timestamp_ms
        self.last_append_ms = now_ms

    def read(
        self, offset: Offset, bytes_max: int, end: LogPosition, epochs: LeaderEpochs, *, at_least_one: bool = True
    ) -> tuple[bytes, bool]:
        """Read whole batches from the one that contains `offset`, up to `end` and at most `bytes_max` bytes.

        With `at_least_one`, the first batch may be larger. The second result says whether the batches reach `end`, so
        that reading can continue in the next segment. Reading stops before a damaged batch. Raises PartitionDamaged if
        the first batch is damaged, and OSError if the file can't be read.
        """
        start = self._position_of(offset, end)
        if start >= end.byte:
            return b"", True
        size = min(max(bytes_max, 0), end.byte - start)
        if start + size < end.byte:
            size = self._whole_batches(start, size, end.byte)
        if size > bytes_max and not at_least_one:
            return b"", False
        data = os.pread(self._files.get(self), size, start)
        size, next_offset = self._check(data, start, offset, epochs)
        if len(self._resume) >= _RESUME_POINTS_MAX:
            self._resume.clear()
        self._resume[next_offset] = start + size
        return data[:size], start + size == end.byte

    def _whole_batches(self, start: int, size: int, end_byte: int) -> int:
        """Return how many of `size` bytes from `start` are whole batches, always including the first.

        Only the headers after the last index entry are read, so that the batches themselves are read once, into a
        buffer of the right size.
        """
        limit = start + size
        first, _ = max(self.load_index().boundary_at_or_below(limit) or (start, -1), (start, -1))
        headers = os.pread(self._files.get(self), min(limit - first, INDEX_INTERVAL_BYTES) + HEADER_BYTES, first)
        at = 0
        while at + HEADER_BYTES <= len(headers):
            after = at + _HEAD.unpack_from(headers, at)[1] + LENGTH_PREFIX_BYTES
            if not at + HEADER_BYTES <= after <= end_byte - first or (first + after > limit and first + at > start):
                break
            at = after
        return first + at - start

    def _check(self, data: bytes, start: int, offset: Offset, epochs: LeaderEpochs) -> tuple[int, int]:
        """Verify `data`, read at `start` for `offset`. Return the number of valid bytes and the offset after them."""
        view, size, at, problem = memoryview(data), len(data), 0, "there is no complete batch at that position"
        next_offset: int = offset
        while at + HEADER_BYTES <= size:
            base_offset, length, epoch, magic, crc, last_delta = _HEAD.unpack_from(data, at)
            after, end_offset = at + length + LENGTH_PREFIX_BYTES, base_offset + last_delta + 1
            if magic != MAGIC or not at + HEADER_BYTES <= after <= size:
                break
            if crc32c(view[at + CRC_START : after]) != crc:
                problem = "the batch's CRC does not match"
                break
            if base_offset < next_offset:  # only a first batch that `walk` found may begin before what was asked for
                follows = at == 0 and offset < end_offset and offset not in self._resume
            else:
                follows = base_offset == next_offset or self._may_follow_gap(end_offset, start + after)
            if not follows or end_offset > self.end_offset:
                problem = f"a batch of offsets {base_offset} to {end_offset - 1} does not belong there"
                break
            expected = epochs.at(base_offset)
            if epoch != expected and expected is not None:
                problem = f"the batch at offset {base_offset} has epoch {epoch} instead of {expected}"
                break
            at, next_offset = after, end_offset
        if not at:
            raise self.damaged(start, problem)
        return at, next_offset

    def _may_follow_gap(self, end_offset: int, after: int) -> bool:
        """Check a batch that follows an offset gap. Only the batch at `after` can show that its offset is too high."""
        if self.is_dense:
            return False
        following = os.pread(self._files.get(self), _HEAD.size, after)
        return len(following) < _HEAD.size or end_offset <= _HEAD.unpack(following)[0]

    def _position_of(self, offset: Offset, end: LogPosition) -> int:
        """Where the first batch begins that ends after `offset`; `end.byte` if none does."""
        if offset >= end.offset:
            return end.byte
        resume = self._resume.get(offset)
        if resume is not None:
            return resume
        found, passed = end.byte, None
        for position, header in self.walk(self.load_index().place_for_offset(offset), end.byte):
            if header.base_offset > offset:
                found = position
                break
            if header.last_offset >= offset:
                return position
            passed = position, header
        if passed is not None:
            self.read_batch(*passed)  # trust a gap only after a batch whose last offset the CRC confirms
        return found

    def walk(self, place: IndexPlace | None, end_byte: int) -> Iterator[tuple[int, BatchHeader]]:
        """Yield the header and position of each batch from `place` on, or from the start if it is None.

        No CRC is checked.

        Raises:
            PartitionDamaged: the bytes there can't be a batch of this segment.
            OSError: the file can't be read.
        """
        position, next_offset = place or (0, self.base_offset)
        chunk, chunk_start = b"", position
        while position < end_byte:
            at = position - chunk_start
            if len(chunk) - at < HEADER_BYTES:
                chunk = os.pread(self._files.get(self), WALK_BYTES, position)
                chunk_start, at = position, 0
            try:
                header = BatchHeader.parse(chunk, at)
            except BatchError as error:
                raise self.damaged(position, str(error)) from error
            after = position + header.batch_length + LENGTH_PREFIX_BYTES
            base_offset, last_offset = header.base_offset, header.last_offset
            follows = base_offset == next_offset if self.is_dense else base_offset >= next_offset
            if not follows or after > end_byte or not base_offset <= last_offset < self.end_offset:
                raise self.damaged(position, f"a batch of offset {base_offset}, {after - position} bytes long")
            yield position, header
            position, next_offset = after, Offset(last_offset + 1)

    def position_after(self, offset: Offset) -> LogPosition:
        """Return the position after the batches that end at or before `offset`, which `cut` takes to keep them.

        Raises PartitionDamaged for a damaged batch on the way, and OSError if the file can't be read.
        """
        end = LogPosition(self.base_offset, self.base_offset, 0)
        for position, header in self.walk(self.load_index().place_for_offset(Offset(offset - 1)), self.size_bytes):
            if header.last_offset >= offset:
                return end if end.byte == position else LogPosition(header.base_offset, self.base_offset, position)
            end = LogPosition(Offset(header.last_offset + 1), self.base_offset, position + header.size_bytes)
        return end

    def read_batch(self, position: int, header: BatchHeader) -> bytes:
        """Read the whole batch at `position`, and check its CRC.

        Raises:
            PartitionDamaged: the CRC does not fit.
            OSError: the file can't be read.
        """
        data = os.pread(self._files.get(self), header.size_bytes, position)
        if len(data) != header.size_bytes or not crc_fits(header, data):
            raise self.damaged(position, "the batch's CRC does not match")
        return data

    def cut(self, end: LogPosition) -> None:
        """Truncate the segment at `end` and make it the active one. Raise OSError if that fails."""
        index = self.load_index()
        descriptor = self._files.get(self)
        os.ftruncate(descriptor, end.byte)
        place = index.cut(end.byte)
        self.size_bytes, self.end_offset = end.byte, end.offset
        for position, header in self.walk(place, end.byte):
            index.add(header, position)
        self.largest_timestamp_ms = index.largest_timestamp_ms
        self.is_sealed = False
        self.is_dirty = True
        self._resume.clear()

    def load_index(self) -> SparseIndex:
        """Return the index, loading it from its file or rebuilding it if necessary.

        Raises PartitionDamaged if the segment can't be scanned, and OSError if the file can't be read.
        """
        index = self._index
        if index is None:
            try:
                summary, index = SparseIndex.decode(self.index_path.read_bytes())
                usable = summary.size_bytes == self.size_bytes
            except OSError, ValueError:
                usable = False
            if not usable:
                index = SparseIndex()
                for position, header in self.walk(None, self.size_bytes):
                    index.add(header, position)
            assert index is not None
            self._index = index
            self._files.get(self)  # so that the index is dropped when the file is closed
        return index

    def released(self) -> None:
        """Drop the index from memory when the file is evicted from the cache, if it can be loaded again."""
        if self.is_sealed:
            self._index = None
        self._resume.clear()

    def damaged(self, position: int, what: str) -> PartitionDamaged:
        """Return the error for damaged bytes at `position`."""
        return damaged_at(self.path, position, what)

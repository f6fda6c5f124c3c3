"""Repairs a damaged segment that has no replica, losing only the damaged batches (docs/development/core-damage.md).

The segment is rewritten and swapped in like a compacted one. Intact batches are copied. If only fields outside the CRC
are damaged (offset, length, epoch, magic), they are rebuilt from the neighbouring batches. Unrecoverable bytes are
moved to `<first offset>-<records lost>.damaged`. An empty batch takes their offsets, so that readers skip them and no
offset is reused.
"""

import os
import re
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

import structlog
from crc32c import crc32c

from tidegate_core.errors import CorruptBatchRefused
from tidegate_core.log.client_offsets import ClientOffsets, empty_batches
from tidegate_core.log.control import LeaderEpochs, begins_epoch
from tidegate_core.log.files import DamagedFile, replace_file
from tidegate_core.log.segment import (
    CHUNK_BYTES,
    DAMAGE_HINT,
    INDEX_SUFFIX,
    OFFSET_DELTA_MAX,
    SparseIndex,
    damaged_at,
    segment_path,
)
from tidegate_core.log.swap import CleanedSegment, cleaned_path
from tidegate_wire.identifiers import LeaderEpoch, Offset
from tidegate_wire.kafka.offset_jumps import count_offsets
from tidegate_wire.records import HEADER_BYTES, BatchHeader, iter_batches
from tidegate_wire.records.header import CRC_OFFSET, CRC_START, HEADER, LENGTH_PREFIX_BYTES, MAGIC

DAMAGED_SUFFIX: Final = ".damaged"
"""Marks what was set aside: bytes of a segment, or a whole replica until it has been fetched again."""

SECTOR_BYTES: Final = 512
"""The unit that a disk writes atomically."""

CORRECTED_BYTES_MAX: Final = 64 * 1024
"""The largest batch in which a single flipped bit is corrected.

At this size, other damage is mistaken for one flipped bit in 1 of 8,000 cases.
"""

_BATCH_HEAD: Final = re.compile(rb"(?s)\x02(?<=\x00.{7}[\x00-\x7f].{7}\x02)(?=.{4}\x00)")
"""Matches a possible magic byte, with offset, length and epoch before it, and CRC and attributes after it."""
_MAGIC_AT: Final = 16
_CRC_POLYNOMIAL: Final = 0x82F63B78
_SET_ASIDE: Final = re.compile(r"([0-9]{20})-([0-9]+)" + re.escape(DAMAGED_SUFFIX))

_logger = structlog.get_logger()


class SetAside(NamedTuple):
    """Damaged bytes, in a file of their own."""

    first_offset: Offset
    """The first lost offset, as a client offset."""
    lost_records: int
    """The number of lost offsets, or 0 if the batch was repaired."""
    path: Path


def find_set_aside(directory: Path) -> list[SetAside]:
    """Return the `.damaged` files that are still in `directory`, in log order."""
    matches = ((_SET_ASIDE.fullmatch(path.name), path) for path in directory.glob(f"*{DAMAGED_SUFFIX}"))
    return sorted(SetAside(Offset(int(match[1])), int(match[2]), path) for match, path in matches if match)


class SuspectFile:
    """Reads a segment file without trusting any of its bytes. Every method may raise OSError."""

    def __init__(self, path: Path) -> None:
        self._descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC) if path.exists() else None
        self.size_bytes = 0 if self._descriptor is None else os.fstat(self._descriptor).st_size

    def close(self) -> None:
        """Close the file."""
        if self._descriptor is not None:
            os.close(self._descriptor)

    def read(self, start: int, end: int) -> bytes:
        """Read the bytes between two positions, or fewer at the end of the file."""
        return b"" if self._descriptor is None else os.pread(self._descriptor, end - start, start)

    def header_at(self, position: int) -> BatchHeader | None:
        """Parse the bytes at `position` as a batch header."""
        data = self.read(position, position + HEADER_BYTES)
        return BatchHeader._make(HEADER.unpack(data)) if len(data) == HEADER_BYTES else None

    def whole_at(self, position: int, end: int | None = None) -> BatchHeader | None:
        """Return the header of the batch at `position` if its CRC is valid. `end` overrides its length field."""
        header = self.header_at(position)
        if header is None:
            return None
        end = position + header.size_bytes if end is None else end
        if not position + HEADER_BYTES <= end <= self.size_bytes or header.last_offset_delta < 0:
            return None
        crc = 0
        for at in range(position + CRC_START, end, CHUNK_BYTES):
            crc = crc32c(self.read(at, min(at + CHUNK_BYTES, end)), crc)
        return header._replace(batch_length=end - position - LENGTH_PREFIX_BYTES) if crc == header.crc else None

    def next_whole(self, position: int, offsets: range) -> int:
        """Return the position of the next intact batch that starts within `offsets`, or else the end of the file."""
        for start in range(position + 1, self.size_bytes, CHUNK_BYTES):
            for match in _BATCH_HEAD.finditer(self.read(start, start + CHUNK_BYTES + HEADER_BYTES)):
                at = start + match.start() - _MAGIC_AT
                header = self.header_at(at)
                if header is not None and header.base_offset in offsets and self.whole_at(at):
                    return at
        return self.size_bytes

    def offsets_written(self, position: int) -> int:
        """Count the offsets of the damaged batches from `position` on whose sectors were all written."""
        count = 0
        while (header := self.header_at(position)) and header.magic == MAGIC:
            if not HEADER_BYTES <= header.size_bytes <= self.size_bytes - position:
                break
            batch = self.read(position, position + header.size_bytes)
            sectors = range(-position % SECTOR_BYTES, len(batch), SECTOR_BYTES)
            if (corrected := _without_flipped_bit(batch)) is not None:
                header = BatchHeader.parse(corrected)
            elif not all(any(batch[at : at + SECTOR_BYTES]) for at in sectors):
                break
            said = header.last_offset_delta + 1, header.record_count
            count += said[0] if said[0] == said[1] > 0 else max(one for one in (1, *said) if one <= len(batch))
            position += len(batch)
        return count


def _without_flipped_bit(batch: bytes) -> bytes | None:
    """Return the batch with the one bit corrected that makes its CRC valid, or None if there is no such bit."""
    if not HEADER_BYTES <= len(batch) <= CORRECTED_BYTES_MAX:
        return None
    crc = crc32c(batch[CRC_START:])
    difference = crc ^ int.from_bytes(batch[CRC_OFFSET:CRC_START])
    if difference.bit_count() == 1:
        return batch[:CRC_OFFSET] + crc.to_bytes(4) + batch[CRC_START:]
    effect = 1  # a CRC is linear: what a bit does to it depends only on how far from the end it stands
    for bit in reversed(range(CRC_START * 8, len(batch) * 8)):
        effect = effect >> 1 ^ (_CRC_POLYNOMIAL if effect & 1 else 0)
        if effect == difference:
            at = bit // 8
            return batch[:at] + bytes([batch[at] ^ 1 << bit % 8]) + batch[at + 1 :]
    return None


@dataclass(slots=True, kw_only=True)
class SegmentRepair:
    """The repair of one segment. `run` may be called in a thread."""

    directory: Path
    base_offset: Offset
    end_offset: Offset
    """The next segment's base offset, or, for the last segment, the offset known to have been synced."""
    is_last: bool
    is_dense: bool
    epochs: LeaderEpochs
    client_offsets: ClientOffsets
    may_lose: bool
    """False for a log that is useless with a record missing. In such a log a single flipped bit is corrected."""
    _found: list[tuple[int, int, int, int]] = field(default_factory=list)
    """The damaged ranges: start byte, end byte, start offset and end offset."""

    def run(self, last_append_ms: int) -> CleanedSegment | None:
        """Set the damaged bytes aside and write the replacement segment. Return None if there is no damage.

        Raises PartitionDamaged if records are lost and `may_lose` is false. On OSError, the segment is unchanged.
        """
        new = CleanedSegment([self.base_offset], self.end_offset, last_append_ms)
        path = cleaned_path(self.directory, self.base_offset)
        try:
            with closing(SuspectFile(self._path)) as file:
                _write(path, self._batches(file), new)
                for found in self._found:
                    self._set_aside(file, *found)
        except BaseException:
            path.unlink(missing_ok=True)
            raise
        if not self._found:
            path.unlink()
        return new if self._found else None

    @property
    def _path(self) -> Path:
        return segment_path(self.directory, self.base_offset)

    @property
    def _offset_limit(self) -> int:
        return max(self.base_offset + OFFSET_DELTA_MAX, self.end_offset) if self.is_last else self.end_offset

    def _batches(self, file: SuspectFile) -> Iterator[bytes]:
        """Yield the batches of the new segment."""
        position, good_to, offset, epoch = 0, 0, int(self.base_offset), LeaderEpoch(0)
        while position < file.size_bytes:
            start = position
            batch, position = self._batch_at(file, start, offset)
            if batch is None:
                continue
            header = BatchHeader._make(HEADER.unpack_from(batch))
            base = self._base_of(header, file.whole_at(position), offset, is_adjacent=good_to == start)
            if base is None:
                continue
            if good_to < start or (self.is_dense and base > offset):
                yield self._lost(good_to, start, offset, base, epoch)
            is_election = header.is_control and _is_election(header, batch)
            epoch = self._epoch_at(base, max(epoch, header.leader_epoch) if is_election else epoch)
            head = HEADER.pack(base, len(batch) - LENGTH_PREFIX_BYTES, epoch, MAGIC, *header[4:])
            batch = head + batch[HEADER_BYTES:]
            if batch != file.read(start, position):
                self._found.append((start, position, base, base))
            yield batch
            good_to, offset = position, base + header.last_offset_delta + 1
        end = max(self.end_offset, offset + file.offsets_written(good_to) if self.is_last else 0)
        has_rest = good_to < file.size_bytes
        is_missing = end > offset and (self.is_dense or has_rest or self._was_longer(file))
        if is_missing or (has_rest and not (self.is_last and self._found)):
            yield self._lost(good_to, file.size_bytes, offset, end, epoch)

    def _batch_at(self, file: SuspectFile, start: int, offset: int) -> tuple[bytes | None, int]:
        """Return the batch at `start` if its records are intact, and the position at which to continue."""
        header = file.header_at(start)
        if header is None:
            return None, file.size_bytes
        said = start + max(header.size_bytes, HEADER_BYTES)
        if file.whole_at(start):
            return file.read(start, said), said
        found = file.next_whole(start, range(offset, self._offset_limit))
        if file.whole_at(start, found):
            return file.read(start, found), found
        if not self.may_lose and said <= found:
            return _without_flipped_bit(file.read(start, said)), said
        # Trust the length field if what follows agrees with it, because a payload may look like a batch.
        after = file.header_at(said)
        agrees = said == file.size_bytes if after is None else after.base_offset == header.last_offset + 1
        return None, said if agrees else found

    def _base_of(self, header: BatchHeader, after: BatchHeader | None, offset: int, *, is_adjacent: bool) -> int | None:
        """Return the base offset of an intact batch between `offset` and `after`, or None if it does not fit there."""
        said, span, limit = header.base_offset, header.last_offset_delta + 1, self._offset_limit
        if offset + span > limit:
            return None
        is_confirmed = after is not None and after.base_offset == said + span
        if said == offset or is_confirmed:
            return said if offset <= said <= limit - span else None
        if self.is_dense and is_adjacent:
            is_next = after is not None and after.base_offset == offset + span
            return offset if is_next or offset + span <= self.end_offset or _is_one_bit_off(said, offset) else None
        if is_adjacent and offset + span <= self.end_offset:
            limit = self.end_offset
        if after is not None and offset + span <= after.base_offset < limit:
            limit = after.base_offset
        if offset <= said <= limit - span:
            return said
        # Between gaps, the highest offset is the safe choice: a reader may get a duplicate, but misses nothing.
        likely = [said % 2**64 ^ 1 << bit for bit in range(64)]
        return max((base for base in likely if offset <= base <= limit - span), default=None)

    def _epoch_at(self, offset: int, at_least: LeaderEpoch) -> LeaderEpoch:
        known = self.epochs.at(Offset(offset)) or LeaderEpoch(0)
        return max(known, at_least) if self.is_last and known == self.epochs.latest else known

    def _was_longer(self, file: SuspectFile) -> bool:
        """Return whether batches are missing at the end.

        If gaps are allowed, only the index or the next file shows it.
        """
        with suppress(OSError, DamagedFile):
            summary, _ = SparseIndex.decode(self._path.with_suffix(INDEX_SUFFIX).read_bytes())
            return self.is_last or summary.size_bytes > file.size_bytes or summary.end_offset < self.end_offset
        return self.is_last or not self._path.exists()

    def _lost(self, start: int, end: int, first: int, after: int, epoch: LeaderEpoch) -> bytes:
        if after > first and not self.may_lose:
            raise damaged_at(self._path, start, f"offsets {first} to {after - 1} are lost")
        self._found.append((start, end, first, after))
        return empty_batches(first, after, self._epoch_at(first, epoch))

    def _set_aside(self, file: SuspectFile, start: int, end: int, first: int, after: int) -> None:
        offsets = self.client_offsets
        first = offsets.from_log(first)
        lost = count_offsets(offsets.jumps, first, offsets.from_log(after))
        path = self.directory / f"{first:020d}-{lost}{DAMAGED_SUFFIX}"
        replace_file(path, file.read(start, end), durable=True)
        _logger.error("damage_set_aside", path=str(path), first_offset=first, lost_records=lost, hint=DAMAGE_HINT)


def _is_election(header: BatchHeader, batch: bytes) -> bool:
    """Return whether a control batch starts an epoch, ignoring the fields outside its CRC."""
    try:
        return begins_epoch(
            HEADER.pack(0, len(batch) - LENGTH_PREFIX_BYTES, 0, MAGIC, *header[4:]) + batch[HEADER_BYTES:]
        )
    except CorruptBatchRefused:
        return False


def _is_one_bit_off(one: int, other: int) -> bool:
    return ((one ^ other) % 2**64).bit_count() == 1


def _write(path: Path, pieces: Iterator[bytes], new: CleanedSegment) -> None:
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o640)
    try:
        for piece in pieces:
            for batch in iter_batches(piece):
                new.append(descriptor, batch)
        os.fsync(descriptor)
    finally:
        os.close(descriptor)

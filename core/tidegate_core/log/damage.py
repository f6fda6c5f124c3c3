"""Reads a segment piece by piece, past the page cache, and says whether it is what was written.

For a thread of its own: nothing here looks at a segment that the log's owner may change meanwhile.
"""

from __future__ import annotations

import errno
import os
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tidegate_core.errors import PartitionDamaged
from tidegate_core.log.control import LeaderEpochs
from tidegate_core.log.segment import Segment, crc_fits
from tidegate_wire.identifiers import Offset
from tidegate_wire.records import HEADER_BYTES, BatchError, BatchHeader

PIECE_BYTES: Final = 256 * 1024
"""Read and checked at once, one batch excepted: about a millisecond of a disk, so that nobody waits behind it."""


@dataclass(slots=True, kw_only=True)
class SegmentCheck:
    """One pass through a segment; `piece` goes on with it until `is_done`."""

    path: Path
    size_bytes: int
    end_offset: Offset
    is_dense: bool
    epochs: LeaderEpochs
    """Of the log's batches, a copy: no CRC covers them, and other nodes believe what they say."""
    next_offset: Offset
    position: int = 0
    batches: int = 0
    """In the last piece."""

    @classmethod
    def of(cls, segment: Segment, epochs: LeaderEpochs) -> SegmentCheck:
        """For a segment as it is now: what is appended later is left for the next time."""
        return cls(
            path=segment.path,
            size_bytes=segment.size_bytes,
            end_offset=segment.end_offset,
            is_dense=segment.is_dense,
            epochs=epochs.before(segment.end_offset),
            next_offset=segment.base_offset,
        )

    @property
    def is_done(self) -> bool:
        """Whether all of it was checked."""
        return self.position >= self.size_bytes

    def piece(self) -> int:
        """Check the next batches; returns how many bytes they have.

        Raises:
            PartitionDamaged: they are not what was written.
            OSError: the file can't be read.
        """
        descriptor = os.open(self.path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_RANDOM)  # read ahead, it would stay in the page cache
            before = self.position
            self._check(descriptor)
            return self.position - before
        finally:
            os.close(descriptor)

    def _check(self, descriptor: int) -> None:
        start, self.batches = self.position, 0
        data = read_uncached(descriptor, min(PIECE_BYTES, self.size_bytes - start), start)
        at = 0
        while start + at < self.size_bytes and (at == 0 or len(data) - at >= HEADER_BYTES):
            try:
                header = BatchHeader.parse(data, at)
            except BatchError as error:
                raise self._damaged(start + at, str(error)) from error
            after = at + header.size_bytes
            if after > len(data):
                if at > 0:
                    break
                data = read_uncached(descriptor, min(after, self.size_bytes - start), start)
            self._check_batch(header, memoryview(data)[at:after], start + at)
            at = after
            self.batches += 1
            self.position, self.next_offset = start + at, Offset(header.last_offset + 1)
        if self.is_done and self.is_dense and self.next_offset != self.end_offset:
            raise self._damaged(self.position, f"it ends at offset {self.next_offset}, not at {self.end_offset}")

    def _check_batch(self, header: BatchHeader, batch: memoryview, position: int) -> None:
        base_offset = header.base_offset
        follows = base_offset == self.next_offset if self.is_dense else base_offset >= self.next_offset
        if not follows or header.last_offset >= self.end_offset:
            raise self._damaged(position, f"a batch of offset {base_offset} does not belong there")
        if len(batch) < header.size_bytes or not crc_fits(header, batch):
            raise self._damaged(position, "the CRC of the batch does not fit")
        expected = self.epochs.at(base_offset)
        if expected is not None and header.leader_epoch != expected:
            raise self._damaged(position, f"a batch of epoch {header.leader_epoch}, not of {expected}")

    def _damaged(self, position: int, what: str) -> PartitionDamaged:
        return PartitionDamaged(
            f"{self.path}, byte {position}: {what}",
            hint="a replicated partition is fetched anew from its leader; else restore the file from a copy",
        )


def read_uncached(descriptor: int, size: int, position: int) -> bytes:
    """Read without pushing anything out of the page cache: what was not in it is let go again.

    Raises:
        OSError: the file can't be read.
    """
    buffer = bytearray(size)
    try:
        cached = os.preadv(descriptor, [buffer], position, os.RWF_NOWAIT)
    except BlockingIOError:
        cached = 0
    except OSError as error:
        if error.errno != errno.EOPNOTSUPP:
            raise
        return os.pread(descriptor, size, position)  # a file system that can't tell what it caches
    if cached == size:
        return bytes(buffer)
    data = os.pread(descriptor, size, position)
    os.posix_fadvise(descriptor, position + cached, size - cached, os.POSIX_FADV_DONTNEED)
    return data

"""Offsets as clients know them: those of the log, less the hidden control records before (docs/adr/0022). Sans-IO.

    log       0  1  2  E  4  5  E  E  8        E: a control record, as every election writes one
    clients   0  1  2     3  4        5

Each control record says how many offsets are hidden behind it, so that all replicas tell the same. One that does not
was written while a node took part that tells the log's own offsets: behind it nothing is hidden, and it leaves a gap.
No client is given a control record of either kind, nor told of an end that lies behind one.
"""

from __future__ import annotations

import struct
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from typing import Final

from crc32c import crc32c

from tidegate_wire.identifiers import LeaderEpoch, Offset
from tidegate_wire.records.header import ATTRIBUTE_CONTROL, CRC_START, HEADER, HEADER_BYTES, LENGTH_PREFIX_BYTES, MAGIC

_OFFSET: Final = struct.Struct(">q")
_BATCH: Final = struct.Struct(">qi9xhi30xi")  # base offset, length, attributes, last offset delta, records
_SPAN_MAX: Final = 2**31


class ClientOffsets:
    """A log's control records: where each stands, and how many offsets are hidden behind it."""

    __slots__ = ("_controls", "_hidden", "_next")

    def __init__(self, entries: Iterable[tuple[int, int]] = ()) -> None:
        self._controls: list[int] = []
        self._hidden: list[int] = []
        self._next: list[int] = []
        """The clients' offset of the record after each."""
        for offset, hidden in entries:
            self.note(offset, hidden)

    @property
    def entries(self) -> tuple[tuple[int, int], ...]:
        """What it is made from."""
        return tuple(zip(self._controls, self._hidden, strict=True))

    @property
    def hidden(self) -> int:
        """How many offsets are hidden at the log's end."""
        return self._hidden[-1] if self._hidden else 0

    def note(self, offset: int, hidden: int) -> None:
        """A control record stands at `offset`. Seen before (in a checkpoint) is no news."""
        if not self._controls or offset > self._controls[-1]:
            self._controls.append(offset)
            self._hidden.append(hidden)
            self._next.append(offset + 1 - hidden)

    def before(self, offset: int) -> ClientOffsets:
        """Those of a log that ends at `offset`."""
        return ClientOffsets(self.entries[: bisect_left(self._controls, offset)])

    def cut_start(self, offset: int) -> None:
        """Forget what no answer needs once the log begins at `offset`."""
        unneeded = max(bisect_left(self._controls, self._before_controls(offset)) - 1, 0)
        del self._controls[:unneeded], self._hidden[:unneeded], self._next[:unneeded]

    def from_log(self, offset: int) -> Offset:
        """What clients call the record at `offset` of the log, or the place before it."""
        at = bisect_left(self._controls, offset)
        return Offset(offset - self._hidden[at - 1] if at else offset)

    def to_log(self, offset: int) -> Offset:
        """Where in the log a client reads on that asks for `offset`: never at a control record."""
        controls = self._controls
        at = bisect_right(self._next, offset)
        found = offset + self._hidden[at - 1] if at else offset
        while at < len(controls) and controls[at] <= found:
            found = controls[at] + 1
            at += 1
        return Offset(found)

    def end_at(self, offset: int) -> Offset:
        """The end that clients are told of a log that ends at `offset`: one after the last record that is theirs."""
        return self.from_log(self._before_controls(offset))

    def span(self, start: Offset, end: Offset) -> tuple[Offset, Offset]:
        """Start and end that clients are told of a log that holds `start` to `end`."""
        if not self._controls:
            return start, end
        told_end = self.end_at(end)
        return min(self.from_log(self.to_log(self.from_log(start))), told_end), told_end

    def _before_controls(self, offset: int) -> int:
        at = bisect_left(self._controls, offset)
        while at and self._controls[at - 1] == offset - 1:
            at, offset = at - 1, offset - 1
        return offset

    def is_same_from(self, offset: int) -> bool:
        """Whether the batches from `offset` on can go to clients as they are."""
        return not self._controls or (self._controls[-1] < offset and not self._hidden[-1])

    def translate(self, buffers: Sequence[bytes]) -> tuple[bytes, Offset]:
        """Those of whole batches that have records for clients, with their offsets; and where in the log all end."""
        pieces: list[bytes | memoryview] = []
        end = 0
        for buffer in buffers:
            view, at = memoryview(buffer), 0
            while at < len(view):
                base_offset, length, attributes, last_delta, count = _BATCH.unpack_from(view, at)
                after = at + max(length + LENGTH_PREFIX_BYTES, HEADER_BYTES)
                if count and not attributes & ATTRIBUTE_CONTROL:
                    pieces += (_OFFSET.pack(self.from_log(base_offset)), view[at + _OFFSET.size : after])
                at, end = after, base_offset + last_delta + 1
        return b"".join(pieces), Offset(end)


def empty_batches(start: int, end: int, epoch: LeaderEpoch) -> bytes:
    """What takes the offsets from `start` to `end` and has no records, as compaction leaves it: readers go past it."""
    batches = []
    for base in range(start, end, _SPAN_MAX):
        head = base, HEADER_BYTES - LENGTH_PREFIX_BYTES, epoch, MAGIC
        body = 0, min(end - base, _SPAN_MAX) - 1, -1, -1, -1, -1, -1, 0
        batches.append(HEADER.pack(*head, crc32c(HEADER.pack(*head, 0, *body)[CRC_START:]), *body))
    return b"".join(batches)

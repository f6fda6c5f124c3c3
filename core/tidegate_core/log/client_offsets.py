"""Translates between log offsets and client offsets, which skip hidden control records (ADR 0022). No I/O.

    log       0  1  2  E  4  5  E  E  8        E: a control record, as every election writes one
    clients   0  1  2     3  4        5

Each control record stores how many offsets are hidden after it, so that all replicas report the same offsets. A control
record without that number was written while an older node, which reports plain log offsets, was a voter. Nothing is
hidden after such a record, so it leaves a gap. Clients never receive a control record of either kind, and the end
offset that they see excludes trailing ones.

After a loss, a control record makes that number negative, so that client offsets jump ahead (ADR 0055). The end offset
stays where it was until a record follows.
"""

import struct
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from typing import Any, Final

from crc32c import crc32c

from tidegate_core.log.leaps import CLOCK_OFFSET_MIN, PER_MS, Loss
from tidegate_wire.identifiers import LeaderEpoch, Offset
from tidegate_wire.kafka.offset_jumps import OffsetJump, is_in_jump
from tidegate_wire.records.header import ATTRIBUTE_CONTROL, CRC_START, HEADER, HEADER_BYTES, LENGTH_PREFIX_BYTES, MAGIC

_OFFSET: Final = struct.Struct(">q")
_BATCH: Final = struct.Struct(">qi9xhi30xi")  # base offset, length, attributes, last offset delta, records
SPAN_MAX: Final = 2**31
"""The most offsets that one batch can cover."""

JUMPS_MAX: Final = 100
"""How many jumps a partition remembers for its clients. The translation does not need them."""

JumpEntries = tuple[tuple[int, OffsetJump], ...]
"""Jumps, each with the log offset of its control record."""


class ClientOffsets:
    """A log's control records: the offset of each, and the number of offsets hidden after it."""

    __slots__ = ("_controls", "_hidden", "_next", "jump_entries")

    def __init__(self, entries: Iterable[tuple[int, int]] = (), jump_entries: JumpEntries = ()) -> None:
        self.jump_entries = jump_entries
        """The newest jumps. They outlast their control records."""
        self._controls: list[int] = []
        self._hidden: list[int] = []
        self._next: list[int] = []
        """For each control record, the client offset of the record after it."""
        for offset, hidden in entries:
            self.note(offset, hidden)

    @property
    def entries(self) -> tuple[tuple[int, int], ...]:
        """The entries from which this table can be rebuilt."""
        return tuple(zip(self._controls, self._hidden, strict=True))

    @property
    def hidden(self) -> int:
        """How many offsets are hidden at the log's end."""
        return self._hidden[-1] if self._hidden else 0

    @property
    def jumps(self) -> tuple[OffsetJump, ...]:
        """The ranges of client offsets that were skipped, oldest first."""
        return tuple(jump for _, jump in self.jump_entries)

    def is_in_jump(self, offset: int) -> bool:
        """Return whether a client offset was skipped. A record that once had this offset is lost."""
        return is_in_jump(self.jumps, offset)

    def note(self, offset: int, hidden: int, loss: Loss | None = None) -> None:
        """Record a control record at `offset`. One that is already known from a checkpoint is ignored."""
        if not self._controls or offset > self._controls[-1]:
            if hidden < min(self.hidden, 0) and (not self.jump_entries or offset > self.jump_entries[-1][0]):
                self._note_jump(offset, offset + 1 - hidden, loss)
            self._controls.append(offset)
            self._hidden.append(hidden)
            self._next.append(offset + 1 - hidden)

    def _note_jump(self, offset: int, to_offset: int, loss: Loss | None) -> None:
        if loss is None and self.jump_entries and not self._controls:
            return  # an election after the last jump, whose own entry was dropped
        # A checkpoint of version 0.3.0 keeps only the offsets. Those of a large jump give its time.
        loss = loss or Loss(to_offset // PER_MS if to_offset >= CLOCK_OFFSET_MIN else 0)
        jump = OffsetJump(self.from_log(offset), to_offset, loss.time_ms, loss.backup_ms)
        self.jump_entries = (*self.jump_entries, (offset, jump))[-JUMPS_MAX:]

    def before(self, offset: int) -> ClientOffsets:
        """Return the table for the log truncated at `offset`."""
        jump_entries = tuple(entry for entry in self.jump_entries if entry[0] < offset)
        return ClientOffsets(self.entries[: bisect_left(self._controls, offset)], jump_entries)

    def cut_start(self, offset: int) -> None:
        """Drop the entries that are not needed once the log starts at `offset`."""
        unneeded = max(bisect_left(self._controls, self._before_controls(offset)) - 1, 0)
        del self._controls[:unneeded], self._hidden[:unneeded], self._next[:unneeded]

    def from_log(self, offset: int) -> Offset:
        """Convert a log offset to a client offset."""
        at = bisect_left(self._controls, offset)
        return Offset(offset - self._hidden[at - 1] if at else offset)

    def to_log(self, offset: int) -> Offset:
        """Convert a client offset to the log offset to read from, which is never that of a control record."""
        controls = self._controls
        at = bisect_right(self._next, offset)
        found = offset + self._hidden[at - 1] if at else offset
        while at < len(controls) and controls[at] <= found:
            found = controls[at] + 1
            at += 1
        return Offset(found)

    def end_at(self, offset: int) -> Offset:
        """Return the client end offset of a log that ends at `offset`: one past its last data record."""
        return self.from_log(self._before_controls(offset))

    def span(self, start: Offset, end: Offset) -> tuple[Offset, Offset]:
        """Return the client start and end offsets of a log that holds `start` to `end`."""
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
        """Return the data batches with client offsets, and the log offset at which the input ends."""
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


def decode_jump_entries(listed: Iterable[tuple[int, Sequence[Any]]]) -> JumpEntries:
    """Read `ClientOffsets.jump_entries` from parsed JSON. Raise TypeError or ValueError if they are malformed."""
    return tuple((int(offset), OffsetJump(*jump)) for offset, jump in listed)


def empty_batches(start: int, end: int, epoch: LeaderEpoch) -> bytes:
    """Return empty batches that cover the offsets from `start` to `end`, so that readers skip that range."""
    batches = []
    for base in range(start, end, SPAN_MAX):
        head = base, HEADER_BYTES - LENGTH_PREFIX_BYTES, epoch, MAGIC
        body = 0, min(end - base, SPAN_MAX) - 1, -1, -1, -1, -1, -1, 0
        batches.append(HEADER.pack(*head, crc32c(HEADER.pack(*head, 0, *body)[CRC_START:]), *body))
    return b"".join(batches)

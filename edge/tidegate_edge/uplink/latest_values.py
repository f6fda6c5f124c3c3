"""Finds the newest event of each device and topic in a stream's backlog. It does no I/O.

The backlog is searched from its newest event backwards, so the freshest values are found first. Nothing is stored on
disk: after a restart, the search starts again.
"""

from array import array
from typing import Final, NamedTuple

from tidegate_edge.event_log import Rows
from tidegate_wire.records.varint import decode_varint
from tidegate_wire.uplink.latest import EVENT_BYTES_MAX

KEYS_MAX: Final = 50_000
"""The pairs of device and topic that all streams together remember."""
WAITING_BYTES_MAX: Final = 8 * 1024 * 1024
"""The copies that wait for the link, in all streams together."""
CHUNK_EVENTS: Final = 2_048
"""How many events are searched at a time."""
RECORD_OVERHEAD_BYTES: Final = 16

_RANGES_MAX: Final = 64
_COPY_OVERHEAD_BYTES: Final = 200
_SPARKPLUG: Final = b"spBv1.0/"
"""A Sparkplug message holds only the metrics that changed, so the newest one is not the device's state."""


class Copy(NamedTuple):
    """The newest event of one device and topic."""

    key: int
    """A hash of the device and the topic, so that long names take no memory."""
    sequence: int
    event_time_ms: int
    body: bytes


def newest_in(rows: Rows) -> tuple[list[Copy], int]:
    """Return the newest event of each device and topic, the newest first, and the last sequence of the rows."""
    newest: dict[int, Copy] = {}
    for at in reversed(range(len(rows))):
        body = rows.bodies[at]
        device_end = sum(decode_varint(body, 0))
        _, position = decode_varint(body, sum(decode_varint(body, device_end)))
        for _ in range(3):  # the header `edge`, and the name `topic`
            position = sum(decode_varint(body, position))
        size, start = decode_varint(body, position)
        key = hash((body[:device_end], body[start : start + size]))
        if key not in newest and not body.startswith(_SPARKPLUG, start):
            newest[key] = Copy(key, rows.sequences[at], rows.event_times_ms[at], body)
    return list(newest.values()), rows.sequences[-1]


def rows_of(copies: list[Copy]) -> Rows:
    """Return the copies as the event log gives events."""
    _, sequences, times_ms, bodies = map(list, zip(*copies, strict=True))
    return Rows(sequences, times_ms, array("H", bytes(2 * len(copies))), bodies)


class LatestValues:
    """The search in one stream, and the copies that wait to be sent. `share` is its part of the memory limits."""

    def __init__(self, share: float = 1.0) -> None:
        self.is_incomplete = False
        """Whether a limit has kept a device or topic out."""
        self._keys_max = int(share * KEYS_MAX)
        self._bytes_max = int(share * WAITING_BYTES_MAX)
        self._sequences: dict[int, int] = {}
        """The highest sequence that was found for each key."""
        self._waiting: dict[int, Copy] = {}
        """A newer copy keeps the older one's place in the queue, so a busy device can't starve a quiet one."""
        self._waiting_bytes = 0
        self._unsearched: list[tuple[int, int]] = []
        """Ranges of sequences, the oldest first."""
        self._first = 0
        self._last = 0

    def backlog_is(self, first: int, last: int) -> None:
        """Take the range of events that are in no batch. Earlier events are on their way, and need no copy."""
        ranges = [*self._unsearched, (self._last + 1, last)]
        ranges = [(max(start, first), end) for start, end in ranges if max(start, first) <= end]
        while len(ranges) > _RANGES_MAX:  # searching a range twice does no harm
            ranges[:2] = [(ranges[0][0], ranges[1][1])]
        self._unsearched, self._first, self._last = ranges, first, last
        if len(self._sequences) >= self._keys_max or first > last:
            self._sequences = {key: sequence for key, sequence in self._sequences.items() if sequence >= first}
        for copy in [copy for copy in self._waiting.values() if copy.sequence < first]:
            self._remove(copy.key)

    def next_range(self, *, may_be_old: bool) -> tuple[int, int] | None:
        """Return the sequences to search next. The search for older events pauses while many copies wait."""
        if not self._unsearched or (may_be_old and 2 * self._waiting_bytes > self._bytes_max):
            return None
        first, last = self._unsearched[-1]
        return max(first, last + 1 - CHUNK_EVENTS), last

    def searched(self, first: int, last: int, copies: list[Copy]) -> None:
        """Take what was found in `next_range`, or in the start of it up to `last`."""
        start, end = self._unsearched.pop()
        self._unsearched += [(low, high) for low, high in ((start, first - 1), (last + 1, end)) if low <= high]
        for copy in copies:
            known = self._sequences.get(copy.key)
            if known is None and len(self._sequences) >= self._keys_max:
                self.is_incomplete = True
            elif known is None or copy.sequence > known:
                self._sequences[copy.key] = copy.sequence
                self._put(copy)

    def take(self, target_bytes: int) -> list[Copy]:
        """Remove the copies for one batch from the queue. A copy that is larger than the target goes alone."""
        taken: list[Copy] = []
        for copy in self._waiting.values():
            target_bytes -= len(copy.body) + RECORD_OVERHEAD_BYTES
            if taken and target_bytes < 0:
                break
            taken.append(copy)
        for copy in taken:
            self._remove(copy.key)
        return taken

    def put_back(self, copies: list[Copy]) -> None:
        """Queue copies again that may not have arrived, unless newer ones were found meanwhile."""
        for copy in copies:
            if self._sequences.get(copy.key) == copy.sequence >= self._first:
                self._put(copy)

    def _put(self, copy: Copy) -> None:
        older = self._waiting.get(copy.key)
        size_bytes = self._waiting_bytes + len(copy.body) + (-len(older.body) if older else _COPY_OVERHEAD_BYTES)
        if len(copy.body) <= EVENT_BYTES_MAX and size_bytes <= self._bytes_max:
            self._waiting[copy.key], self._waiting_bytes = copy, size_bytes
        else:
            self.is_incomplete = True
            self._remove(copy.key)

    def _remove(self, key: int) -> None:
        if (copy := self._waiting.pop(key, None)) is not None:
            self._waiting_bytes -= len(copy.body) + _COPY_OVERHEAD_BYTES

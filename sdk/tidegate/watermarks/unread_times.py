"""Finds each edge's earliest receive time among the events that a lagging reader has not reached. It does no I/O.

Receive times do not always rise with the offsets: a held event, a resent event and a step of the clock all break that
order. So an event that was read proves nothing about the next one, and only a scan of the unread batches does.
"""

import re
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Mapping
from typing import Final

from tidegate_values.event import StreamPartition
from tidegate_wire.records import (
    HEADER_BYTES,
    RECORDS_BYTES_MAX,
    BatchError,
    BatchHeader,
    TornBatch,
    check_batch,
    iter_batches,
)
from tidegate_wire.records.compression import decompress
from tidegate_wire.records.reader import iter_records

STEPS_MAX: Final = 1_000_000
"""A step takes 16 bytes. At the limit, neighbours are merged, so times advance in larger steps, but never too early."""

# The headers `edge` and `received` as they are encoded: each name and each value follows its doubled length.
_EDGE: Final = b"\x08edge"
_RECEIVED: Final = re.compile(rb"\x10received(?:\x1a(\d{13}))?")
_CLOCK: Final = b"\x14edge-clock"
_OFFSET: Final = re.compile(rb"-?\d{1,18}")
_DIGITS_MAX: Final = 18


class _Scan:
    """The offsets from `start` to `end` of one partition."""

    def __init__(self, start: int) -> None:
        self.start = self.end = start
        self.known_from = start
        """The offset after the last batch that could not be read."""
        self.steps: dict[str, tuple[array[int], array[int]]] = {}
        """For each edge, rising offsets and times. A time is the earliest one left to a reader before its offset."""


class UnreadTimes:
    """Fetch from `resume_at`, pass the batches to `add`, and get the result from `earliest`."""

    def __init__(self, steps_max: int = STEPS_MAX, *, by_bridge_clock: bool = False) -> None:
        self._by_bridge_clock = by_bridge_clock
        self._scans: dict[StreamPartition, _Scan] = {}
        self._steps_max = self._room = steps_max

    def clear(self) -> None:
        """Forget all batches."""
        self._scans.clear()
        self._room = self._steps_max

    def resume_at(self, partition: StreamPartition, offset: int, first: int = 0) -> int:
        """Return the next offset to scan for a reader at `offset`. Retention has deleted the offsets before `first`."""
        scan = self._scans.get(partition)
        if scan is None or not scan.start <= offset <= scan.end:
            scan = self._scans[partition] = _Scan(offset)
        scan.start = offset
        if first > scan.end:
            scan.end = first
            if offset:  # the reader may have fetched the deleted events already
                scan.known_from = first
        return scan.end

    def add(self, partition: StreamPartition, batches: bytes | memoryview) -> None:
        """Scan the response to a Fetch from `resume_at`."""
        scan = self._scans[partition]
        try:
            for batch in iter_batches(batches):
                header = check_batch(batch)
                if (end := header.last_offset + 1) > scan.end:
                    scan.end = end
                    for edge, time_ms in _earliest_in(header, batch, by_bridge_clock=self._by_bridge_clock).items():
                        self._add_step(scan, edge, time_ms)
        except TornBatch:
            pass  # A Fetch response may end inside a batch.
        except BatchError:
            scan.end = scan.known_from = scan.end + 1
        if self._room < 0:
            self._thin()

    def earliest(
        self, offsets: Mapping[StreamPartition, int], ends: Mapping[StreamPartition, int]
    ) -> dict[str, int] | None:
        """Return a lower bound of the receive times of each edge that has events between the offsets and the ends.

        Return None unless all those events were scanned.
        """
        behind = []
        for partition, end in ends.items():
            if (offset := offsets.get(partition, 0)) < end:
                scan = self._scans.get(partition)
                if scan is None or offset < max(scan.start, scan.known_from) or scan.end < end:
                    return None
                behind.append((scan, offset))
        found: dict[str, int] = {}
        for scan, offset in behind:
            for edge, (step_offsets, times_ms) in scan.steps.items():
                if (index := bisect_right(step_offsets, offset)) < len(times_ms):
                    found[edge] = min(times_ms[index], found.get(edge, times_ms[index]))
        return found

    def _add_step(self, scan: _Scan, edge: str, time_ms: int) -> None:
        offsets, times_ms = scan.steps.get(edge) or scan.steps.setdefault(edge, (array("q"), array("q")))
        if times_ms and times_ms[-1] >= time_ms:
            kept = bisect_left(times_ms, time_ms)
            del offsets[kept:], times_ms[kept:]
        offsets.append(scan.end)
        times_ms.append(time_ms)
        self._room -= 1

    def _thin(self) -> None:
        """Drop the steps that the reader has passed. If many remain, merge those that are close together."""
        for scan in self._scans.values():
            for offsets, times_ms in scan.steps.values():
                passed = bisect_right(offsets, scan.start)
                del offsets[:passed], times_ms[:passed]
        self._room = self._steps_max // 2
        count = sum(len(offsets) for scan in self._scans.values() for offsets, _ in scan.steps.values())
        if count > self._room:
            for scan in self._scans.values():
                scan.steps = {edge: _merged(*one, self._room / count) for edge, one in scan.steps.items() if one[0]}


def _merged(offsets: array[int], times_ms: array[int], share: float) -> tuple[array[int], array[int]]:
    """Keep about this share of the steps, evenly spaced. A merged step has the first time and the last offset."""
    width = int((offsets[-1] - offsets[0]) / (len(offsets) * share))
    new_offsets, new_times_ms, index = array("q"), array("q"), 0
    while index < len(offsets):
        new_times_ms.append(times_ms[index])
        index = bisect_right(offsets, offsets[index] + width, index)
        new_offsets.append(offsets[index - 1])
    return new_offsets, new_times_ms


def _earliest_in(header: BatchHeader, batch: memoryview, *, by_bridge_clock: bool) -> dict[str, int]:
    """Return a lower bound of each edge's receive times in a batch.

    A batch normally has one edge's events, and is then searched without decoding its records. A payload that looks
    like a header can only lower the result, or cause the decoding.
    """
    records = bytes(decompress(header.compression, batch[HEADER_BYTES:], RECORDS_BYTES_MAX))
    if (at := records.find(_EDGE)) < 0:
        return {}
    has_offsets = by_bridge_clock and _CLOCK in records
    times = [] if has_offsets else _RECEIVED.findall(records)
    name_at = at + len(_EDGE) + 1
    if len(times) == header.record_count and name_at < len(records) and records[name_at - 1] < 0x80:
        name_end = name_at + records[name_at - 1] // 2
        if (earliest := min(times, default=b"")) and records.count(records[at:name_end]) == records.count(_EDGE):
            return {records[name_at:name_end].decode(errors="replace"): int(earliest)}
    found: dict[str, int] = {}
    for record in iter_records(header, records):
        headers = dict(reversed(record.headers))
        name, received = headers.get(b"edge"), headers.get(b"received")
        if name and received and received.isdigit() and len(received) <= _DIGITS_MAX:
            edge = name.decode(errors="replace")
            offset = _OFFSET.fullmatch(headers.get(b"edge-clock") or b"") if has_offsets else None
            time_ms = max(0, int(received) - (int(offset[0]) if offset else 0))
            found[edge] = min(time_ms, found.get(edge, time_ms))
    return found

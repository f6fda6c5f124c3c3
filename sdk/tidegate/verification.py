"""What devices published and had acknowledged, against what a consumer read: lost, duplicated, out of order.

Without I/O. An event is named by (device, sequence). Memory grows with the devices and the gaps in their sequences, not
with the events.
"""

from __future__ import annotations

import json
from bisect import bisect_right
from collections.abc import Iterator
from dataclasses import asdict, dataclass, field
from typing import Any, Final

from tidegate.damage import Damage
from tidegate_wire.ledger import LedgerEntry

EXAMPLES_MAX: Final = 10
"""Enough to see a pattern; a million lost events must not fill the terminal."""


class SequenceSet:
    """A set of numbers, as ranges from a first to a last number."""

    __slots__ = ("firsts", "lasts")

    def __init__(self) -> None:
        self.firsts: list[int] = []
        self.lasts: list[int] = []

    def add(self, number: int) -> bool:
        """Put a number in; False if it was there."""
        lasts = self.lasts
        if lasts and number == lasts[-1] + 1:
            lasts[-1] = number
            return True
        return self.add_range(number, number)

    def add_range(self, first: int, last: int) -> bool:
        """Put a range in; False if all of it was there."""
        firsts, lasts = self.firsts, self.lasts
        low = bisect_right(lasts, first - 2)  # the first range that reaches up to `first - 1` or further
        high = bisect_right(firsts, last + 1)  # the first range that begins after `last + 1`
        if low == high:
            firsts.insert(low, first)
            lasts.insert(low, last)
            return True
        if firsts[low] <= first and last <= lasts[low]:
            return False
        merged_first, merged_last = min(first, firsts[low]), max(last, lasts[high - 1])
        firsts[low:high] = [merged_first]
        lasts[low:high] = [merged_last]
        return True

    def __contains__(self, number: int) -> bool:
        index = bisect_right(self.firsts, number) - 1
        return index >= 0 and number <= self.lasts[index]

    def __len__(self) -> int:
        return sum(self.lasts) - sum(self.firsts) + len(self.firsts)

    def __iter__(self) -> Iterator[int]:
        for first, last in zip(self.firsts, self.lasts, strict=True):
            yield from range(first, last + 1)

    def missing_from(self, other: SequenceSet) -> SequenceSet:
        """The numbers that are here and not in `other`."""
        result = SequenceSet()
        for first, last in zip(self.firsts, self.lasts, strict=True):
            begin = first
            for index in range(bisect_right(other.lasts, first - 1), bisect_right(other.firsts, last)):
                if begin < other.firsts[index]:
                    result.add_range(begin, other.firsts[index] - 1)
                begin = other.lasts[index] + 1
            if begin <= last:
                result.add_range(begin, last)
        return result

    def overlap(self, first: int, last: int) -> int:
        """How many of the numbers from `first` to `last` are in the set."""
        found = 0
        index = max(0, bisect_right(self.firsts, first) - 1)
        while index < len(self.firsts) and self.firsts[index] <= last:
            found += max(0, min(last, self.lasts[index]) - max(first, self.firsts[index]) + 1)
            index += 1
        return found

    def merge_lowest(self) -> tuple[int, int]:
        """Close the lowest gap; returns its first and last number."""
        gap = self.lasts[0] + 1, self.firsts[1] - 1
        del self.lasts[0], self.firsts[1]
        return gap

    def gaps(self) -> Iterator[tuple[int, int]]:
        """First and last number of each range that is missing between the others."""
        for before, after in zip(self.lasts, self.firsts[1:], strict=False):
            yield before + 1, after - 1


@dataclass(frozen=True, slots=True, kw_only=True)
class LostEvent:
    """Acknowledged to its device, and not read."""

    device: str
    sequence: int


@dataclass(frozen=True, slots=True, kw_only=True)
class DuplicatedEvent:
    """Read again, here."""

    device: str
    sequence: int
    stream: str
    partition: int
    offset: int


@dataclass(frozen=True, slots=True, kw_only=True)
class MisplacedEvent:
    """Read for the first time here, in a partition where a higher sequence of its device was read before it."""

    device: str
    sequence: int
    stream: str
    partition: int
    offset: int
    after_sequence: int
    after_offset: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Verdict:
    """The comparison's outcome."""

    published: int
    """Events that the ledger says were sent."""
    acknowledged: int
    read: int
    """Events of the ledger that were read, each counted once."""
    lost: int
    duplicated: int
    """Readings beyond the first of an event."""
    out_of_order: int
    """First readings of an event after a higher sequence of its device, in the same partition."""
    not_in_ledger: int
    """Events read that the ledger does not know: other devices', or not a simulated device's at all."""
    lost_examples: tuple[LostEvent, ...] = ()
    duplicated_examples: tuple[DuplicatedEvent, ...] = ()
    out_of_order_examples: tuple[MisplacedEvent, ...] = ()
    damage: tuple[Damage, ...] = ()
    """What the core says its disks did to the streams that were read."""

    @property
    def holds(self) -> bool:
        """Whether every acknowledged event was read, once, and in order."""
        return not (self.lost or self.duplicated or self.out_of_order)

    def to_json(self) -> str:
        """All of it as one JSON object."""
        return json.dumps(asdict(self) | {"holds": self.holds})


@dataclass(slots=True)
class _Device:
    published: SequenceSet = field(default_factory=SequenceSet)
    acknowledged: SequenceSet = field(default_factory=SequenceSet)
    read: SequenceSet = field(default_factory=SequenceSet)
    highest: dict[tuple[str, int], tuple[int, int]] = field(default_factory=dict)
    """For each (stream, partition) the highest sequence read, and its offset."""


class Verification:
    """Feed it the whole ledger, then all that was read, partition by partition in offset order; then ask."""

    def __init__(self) -> None:
        self._devices: dict[str, _Device] = {}
        self.damage: tuple[Damage, ...] = ()
        self._duplicated = 0
        self._out_of_order = 0
        self._not_in_ledger = 0
        self._duplicated_examples: list[DuplicatedEvent] = []
        self._out_of_order_examples: list[MisplacedEvent] = []

    def add_ledger_entry(self, entry: LedgerEntry) -> None:
        """One line of a ledger; an acknowledged event was published, whether or not that line survived."""
        device = self._devices.get(entry.device)
        if device is None:
            device = self._devices[entry.device] = _Device()
        device.published.add(entry.sequence)
        if entry.state == "acknowledged":
            device.acknowledged.add(entry.sequence)

    def add_read(self, payload: bytes, stream: str, partition: int, offset: int) -> None:
        """One event that was read; its name stands in the payload's keys `device` and `sequence`."""
        name, sequence = _event_name(payload)
        device = self._devices.get(name)
        if device is None or sequence not in device.published:
            self._not_in_ledger += 1
            return
        if not device.read.add(sequence):
            self._duplicated += 1
            if len(self._duplicated_examples) < EXAMPLES_MAX:
                self._duplicated_examples.append(
                    DuplicatedEvent(device=name, sequence=sequence, stream=stream, partition=partition, offset=offset)
                )
            return
        highest, highest_offset = device.highest.get((stream, partition), (-1, -1))
        if sequence > highest:
            device.highest[stream, partition] = (sequence, offset)
            return
        self._out_of_order += 1
        if len(self._out_of_order_examples) < EXAMPLES_MAX:
            self._out_of_order_examples.append(
                MisplacedEvent(
                    device=name,
                    sequence=sequence,
                    stream=stream,
                    partition=partition,
                    offset=offset,
                    after_sequence=highest,
                    after_offset=highest_offset,
                )
            )

    def verdict(self) -> Verdict:
        """What the comparison has found so far."""
        published = acknowledged = read = lost = 0
        lost_examples: list[LostEvent] = []
        for name in sorted(self._devices):
            device = self._devices[name]
            published += len(device.published)
            acknowledged += len(device.acknowledged)
            read += len(device.read)
            missing = device.acknowledged.missing_from(device.read)
            lost += len(missing)
            room = EXAMPLES_MAX - len(lost_examples)
            lost_examples += [LostEvent(device=name, sequence=number) for number, _ in zip(missing, range(room))]  # noqa: B905 # one of the two is longer
        return Verdict(
            published=published,
            acknowledged=acknowledged,
            read=read,
            lost=lost,
            duplicated=self._duplicated,
            out_of_order=self._out_of_order,
            not_in_ledger=self._not_in_ledger,
            lost_examples=tuple(lost_examples),
            duplicated_examples=tuple(self._duplicated_examples),
            out_of_order_examples=tuple(self._out_of_order_examples),
            damage=self.damage,
        )


def _event_name(payload: bytes) -> tuple[str, int]:
    """Device and sequence of a payload; `("", -1)`, which no ledger holds, where it has none."""
    try:
        fields: Any = json.loads(payload)
        device, sequence = fields["device"], fields["sequence"]
    except (ValueError, KeyError, TypeError, IndexError, RecursionError):
        return "", -1
    if type(device) is not str or type(sequence) is not int or sequence < 0:
        return "", -1
    return device, sequence

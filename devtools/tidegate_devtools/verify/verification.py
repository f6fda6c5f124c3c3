"""Compares what devices published with what a consumer read, and finds lost, duplicated and reordered events.

It does no I/O. An event is identified by its edge, device and sequence. Memory grows with the devices and with the gaps
in their sequences, not with the events.
"""

import json
from collections import Counter, defaultdict
from dataclasses import asdict, dataclass, field
from itertools import islice
from typing import Any, Final, NamedTuple

from tidegate.damage import Damage
from tidegate_admin.observe.state.sequences import SequenceSet
from tidegate_sim.ledger import LedgerEntry

EXAMPLES_MAX: Final = 10
"""The most examples of each kind: enough to see a pattern, and too few to fill the terminal."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LostEvent:
    """An event that was acknowledged to its device, but not read."""

    device: str
    sequence: int


@dataclass(frozen=True, slots=True, kw_only=True)
class DuplicatedEvent:
    """An event that was read again at this position."""

    device: str
    sequence: int
    stream: str
    partition: int
    offset: int


@dataclass(frozen=True, slots=True, kw_only=True)
class MisplacedEvent:
    """An event that was first read after a higher sequence number of its device in the same partition."""

    device: str
    sequence: int
    stream: str
    partition: int
    offset: int
    after_sequence: int
    after_offset: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Verdict:
    """The result of the comparison."""

    published: int
    """Events that the ledger says were sent."""
    acknowledged: int
    read: int
    """Events of the ledger that were read, each counted once."""
    lost: int
    """Acknowledged events that were neither read nor filtered."""
    duplicated: int
    """How many times an event was read again after its first read."""
    out_of_order: int
    """Events that were first read after a higher sequence number of their device, in the same partition."""
    not_in_ledger: int
    """Events that were read but are not in the ledger, because other devices or producers published them."""
    filtered: int = 0
    """Acknowledged events that were not read, and that their edge counts as filtered."""
    in_loss_records: int = 0
    """Of the lost events, how many are covered by their edge's loss records."""
    guessed_devices: int = 0
    """Devices whose name occurs at several edges, and that were paired with the edge that fits their ledger best."""
    lost_examples: tuple[LostEvent, ...] = ()
    duplicated_examples: tuple[DuplicatedEvent, ...] = ()
    out_of_order_examples: tuple[MisplacedEvent, ...] = ()
    damage: tuple[Damage, ...] = ()
    """The disk damage that the core reports for the streams that were read."""

    @property
    def holds(self) -> bool:
        """Whether every acknowledged event that was not filtered was read, once, and in order."""
        return not (self.lost or self.duplicated or self.out_of_order)

    @property
    def is_accounted_for(self) -> bool:
        """Like `holds`, except that a missing event is accepted if a loss record covers it."""
        return not (self.lost - self.in_loss_records or self.duplicated or self.out_of_order)

    def to_json(self) -> str:
        """Return the verdict as one JSON object."""
        return json.dumps(asdict(self) | {"holds": self.holds, "is_accounted_for": self.is_accounted_for})


@dataclass(slots=True)
class _Sent:
    """The events that a ledger lists for one device."""

    published: SequenceSet = field(default_factory=SequenceSet)
    acknowledged: SequenceSet = field(default_factory=SequenceSet)


@dataclass(slots=True)
class _Reading:
    """The events of one device name that were read."""

    read: SequenceSet = field(default_factory=SequenceSet)
    count: int = 0
    out_of_order: int = 0
    highest: dict[tuple[str, int], tuple[int, int]] = field(default_factory=dict)
    """For each (stream, partition) the highest sequence read, and its offset."""
    duplicated_examples: list[DuplicatedEvent] = field(default_factory=list)
    out_of_order_examples: list[MisplacedEvent] = field(default_factory=list)

    def add(self, name: str, sequence: int, stream: str, partition: int, offset: int) -> None:
        self.count += 1
        if not self.read.add(sequence):
            if len(self.duplicated_examples) < EXAMPLES_MAX:
                self.duplicated_examples.append(
                    DuplicatedEvent(device=name, sequence=sequence, stream=stream, partition=partition, offset=offset)
                )
            return
        highest, highest_offset = self.highest.get((stream, partition), (-1, -1))
        if sequence > highest:
            self.highest[stream, partition] = (sequence, offset)
            return
        self.out_of_order += 1
        if len(self.out_of_order_examples) < EXAMPLES_MAX:
            self.out_of_order_examples.append(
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


class _Device(NamedTuple):
    """One device: what it sent, what was read of it, and through which edges."""

    name: str
    sent: _Sent
    reading: _Reading
    edges: tuple[str, ...]
    is_guessed: bool = False


@dataclass(slots=True)
class _SameNameDevices:
    """All devices that share one name."""

    by_ledger: defaultdict[tuple[str, str], _Sent] = field(default_factory=lambda: defaultdict(_Sent))
    """The key is the ledger's edge if that is known, and otherwise the ledger's name."""
    by_edge: defaultdict[str, _Reading] = field(default_factory=lambda: defaultdict(_Reading))
    all_sent: _Sent = field(default_factory=_Sent)
    all_read: _Reading = field(default_factory=_Reading)

    def devices(self, name: str) -> list[_Device]:
        """Tell the devices apart, and pair each with an edge."""
        known = {edge: sent for (edge, _), sent in self.by_ledger.items() if edge}
        if not known and self._is_one_device():
            return [_Device(name, self.all_sent, self.all_read, tuple(self.by_edge))]
        devices = [_Device(name, sent, self.by_edge.get(edge, _Reading()), (edge,)) for edge, sent in known.items()]
        unpaired = {ledger: sent for (edge, ledger), sent in self.by_ledger.items() if not edge}
        readings = {edge: reading for edge, reading in self.by_edge.items() if edge not in known}
        fits = [(_misfit(unpaired[one], readings[edge]), one, edge) for one in unpaired for edge in readings]
        for _, ledger, edge in sorted(fits):
            if ledger in unpaired and edge in readings:
                devices.append(_Device(name, unpaired.pop(ledger), readings.pop(edge), (edge,), is_guessed=True))
        return devices + [_Device(name, sent, _Reading(), (), is_guessed=True) for sent in unpaired.values()]

    def _is_one_device(self) -> bool:
        """Whether these records belong to one device.

        A device can continue in another ledger or at another edge, but it sends its first event only once.
        """
        first = self.all_sent.published.firsts[0]
        ledgers = sum(first in sent.published for sent in self.by_ledger.values())
        return ledgers == 1 and sum(first in reading.read for reading in self.by_edge.values()) <= 1


def _misfit(sent: _Sent, reading: _Reading) -> int:
    return len(sent.acknowledged.missing_from(reading.read)) + len(reading.read.missing_from(sent.published))


class Verification:
    """Compares ledgers with the events that were read.

    Add all ledgers first, then all events, each partition in offset order. Then call `verdict`. Edges report filtered
    and dropped events as counts, so the missing events of each edge are compared with its counts.
    """

    def __init__(self) -> None:
        self.damage: tuple[Damage, ...] = ()
        self._names: defaultdict[str, _SameNameDevices] = defaultdict(_SameNameDevices)
        self._events = 0
        self._filtered: Counter[tuple[str, str]] = Counter()
        self._recorded: Counter[tuple[str, str]] = Counter()
        """Both are keyed by edge and device. An empty device stands for any."""

    def add_ledger_entry(self, entry: LedgerEntry, ledger: str = "", edge: str = "") -> None:
        """Add one line of a ledger, whose devices published to `edge` if that is given."""
        namesakes = self._names[entry.device]
        for sent in (namesakes.all_sent, namesakes.by_ledger[edge, "" if edge else ledger]):
            sent.published.add(entry.sequence)  # an acknowledged event was published, even if that line is missing
            if entry.state == "acknowledged":
                sent.acknowledged.add(entry.sequence)

    def add_read(self, payload: bytes, stream: str, partition: int, offset: int, edge: str = "") -> None:
        """Add one event that was read. The payload's keys `device` and `sequence` identify it within its edge."""
        self._events += 1
        name, sequence = _event_name(payload)
        namesakes = self._names.get(name)
        if namesakes is not None and sequence in namesakes.all_sent.published:
            namesakes.all_read.add(name, sequence, stream, partition, offset)
            namesakes.by_edge[edge].add(name, sequence, stream, partition, offset)

    def set_filtered(self, edge: str, count: int) -> None:
        """Note how many events of the verified streams an edge has filtered, by its latest status report."""
        self._filtered[edge, ""] = count

    def add_loss(self, edge: str, count: int, device: str = "") -> None:
        """Add a loss record of one of the verified streams. `count` is negative for events that were recovered."""
        self._recorded[edge, device] += count

    def verdict(self) -> Verdict:
        """What the comparison has found so far."""
        devices = [device for name in sorted(self._names) for device in self._names[name].devices(name)]
        filtered_left, recorded_left = self._filtered.copy(), +self._recorded
        some_edges = sorted(
            {edge for one in devices for edge in one.edges} or {edge for edge, _ in filtered_left + recorded_left}
        )
        lost = filtered = recorded = 0
        lost_examples: list[LostEvent] = []
        for name, sent, reading, edges, _ in devices:
            missing = sent.acknowledged.missing_from(reading.read)
            sources = [(edge, device) for device in (name, "") for edge in edges or some_edges]
            # Loss records are used first, so that a surplus of filtered events can't hide a recorded loss.
            own_recorded = _take(recorded_left, sources, len(missing))
            own_filtered = _take(filtered_left, sources, len(missing) - own_recorded)
            lost += len(missing) - own_filtered
            filtered += own_filtered
            recorded += own_recorded
            if not own_filtered:  # otherwise nobody knows which of the missing events are lost
                examples = islice(missing, EXAMPLES_MAX - len(lost_examples))
                lost_examples += [LostEvent(device=name, sequence=number) for number in examples]
        readings = [one.reading for one in devices]
        read = sum(len(one.reading.read) - len(one.reading.read.missing_from(one.sent.published)) for one in devices)
        duplicated = sum(reading.count - len(reading.read) for reading in readings)
        return Verdict(
            published=sum(len(one.sent.published) for one in devices),
            acknowledged=sum(len(one.sent.acknowledged) for one in devices),
            read=read,
            lost=lost,
            duplicated=duplicated,
            out_of_order=sum(reading.out_of_order for reading in readings),
            not_in_ledger=self._events - read - duplicated,
            filtered=filtered,
            in_loss_records=recorded,
            guessed_devices=sum(one.is_guessed for one in devices),
            lost_examples=tuple(lost_examples),
            duplicated_examples=tuple([e for one in readings for e in one.duplicated_examples][:EXAMPLES_MAX]),
            out_of_order_examples=tuple([e for one in readings for e in one.out_of_order_examples][:EXAMPLES_MAX]),
            damage=self.damage,
        )


def _take(counts: Counter[tuple[str, str]], keys: list[tuple[str, str]], requested: int) -> int:
    """Subtract up to `requested` from the counts of these keys, and return how much there was."""
    taken = 0
    for key in keys:
        if share := min(counts[key], requested - taken):
            counts[key] -= share
            taken += share
    return taken


def _event_name(payload: bytes) -> tuple[str, int]:
    """Return a payload's device and sequence. If it has none, return `("", -1)`, which is in no ledger."""
    try:
        fields: Any = json.loads(payload)
        device, sequence = fields["device"], fields["sequence"]
    except ValueError, KeyError, TypeError, IndexError, RecursionError:
        return "", -1
    if type(device) is not str or type(sequence) is not int or sequence < 0:
        return "", -1
    return device, sequence

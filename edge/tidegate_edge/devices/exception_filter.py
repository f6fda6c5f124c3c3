"""Report by exception for one stream: decides which events are stored, and when. It does no I/O.

An event is compared with its *baseline*: the last stored event of the same device and topic. An event that is left out
counts as filtered at once. The last one is still kept in two cases, and leaves that count if it is stored after all:

- It differs from the baseline, but came within `interval_s_min`. It is *held*, and is stored when the interval ends.
- The core does not have the baseline yet. It is a *spare*, and is stored if the event log drops the baseline.

Events keep their order within a device and topic. Those of other topics may overtake a held event or a spare.
"""

import heapq
import math
from collections import OrderedDict
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final, NamedTuple, Protocol

from tidegate_edge.devices.exception_rule import ExceptionRule, Sample, digest
from tidegate_edge.devices.withheld import Withheld
from tidegate_edge.event_log.event import Event

_PAIR_BYTES: Final = 520
_FIELD_BYTES: Final = 60
_KEPT_BYTES: Final = 1_100
"""The memory for a pair of device and topic, for each of its fields, and for a kept event without its contents."""
_RETRY_S: Final = 1.0
"""How long a held event waits before it is offered to the rate limit again."""


class Outlet(Protocol):
    """The group of events that is about to be stored."""

    now_s: float
    clock: str
    """The header `edge-clock` for events that arrive now."""

    def admits(self, event: Event, *, must: bool = False) -> bool:
        """Charge the event to its device's rate limit, if that has room or `must` is set."""

    def store(self, event: Event) -> int:
        """Add the event to the group, and return its sequence."""

    def is_waiting(self, stream: str, sequence: int) -> bool:
        """Whether the event with this sequence has not reached the core yet."""


class _Kept(NamedTuple):
    event: Event
    sample: Sample
    arrival_s: float
    number: int
    """It rises in the order of arrival."""


@dataclass(slots=True)
class _Pair:
    """One device and topic."""

    key: bytes
    baseline: Sample | None
    """None if the next event passes whatever its value."""
    sequence: int
    start_s: float
    start_ms: int
    """When the interval began, by the steady clock and in event time."""
    kept: _Kept | None = None
    due_s: float | None = None
    """When `kept` is to be stored. It is None for a spare."""


class ExceptionFilter:
    """Remembers the baseline of each device and topic, and the events that may still be stored."""

    def __init__(self, rule: ExceptionRule, withheld: Withheld) -> None:
        self.size_bytes = 0
        """The memory that is in use, by estimate."""
        self.held: dict[bytes, _Pair] = {}
        self._rule = rule
        self._withheld = withheld
        self._pair_bytes = _PAIR_BYTES + _FIELD_BYTES * len(rule.deadband)
        self._pairs: OrderedDict[bytes, _Pair] = OrderedDict()
        """Ordered by sequence."""
        self._due: list[tuple[float, bytes]] = []
        """A heap that also has outdated entries."""
        self._number = 0

    @property
    def next_due_s(self) -> float:
        """No held event is due before this time."""
        return self._due[0][0] if self.held else math.inf

    def offer(self, event: Event, sample: Sample | None, outlet: Outlet) -> None:
        """Store, hold or filter an event. Without a sample it passes, and so does the next one."""
        rule, key = self._rule, digest(f"{event.device}\0{event.topic}".encode())
        pair, replaces_kept = self._pairs.get(key), False
        if pair and sample:
            # A device that uploads its own buffer sends hours of readings within a second. Their own times then count.
            passed_ms, interval_ms = event.event_time_ms - pair.start_ms, 1000 * rule.interval_s_min
            if pair.kept and key in self.held and abs(passed_ms) > interval_ms and outlet.admits(pair.kept.event):
                end_ms = pair.start_ms + round(math.copysign(interval_ms, passed_ms))
                self._release(pair, outlet)
                pair.start_ms = end_ms
            # An event with other fields can't replace the held one, which may have the last value of a field.
            other_fields = pair.kept and key in self.held and pair.kept.sample.shape != sample.shape
            if (last := pair.baseline) and not (sample.always_passes or other_fields) and sample.rest == last.rest:
                elapsed_s = max(outlet.now_s - pair.start_s, abs(event.event_time_ms - pair.start_ms) / 1000)
                differs = rule.differs(last, sample)
                is_wanted = differs or not rule.compares_fields or elapsed_s >= rule.interval_s_max
                if elapsed_s < rule.interval_s_min or not is_wanted:
                    self._leave_out(pair, event, sample, outlet, differs=differs)
                    return
                replaces_kept = True
        if not outlet.admits(event):
            self._withheld.count_over_rate(event)
            if pair:
                pair.baseline = None
            return
        if pair and not replaces_kept:
            self._release_early(pair, outlet)
        sequence = outlet.store(event)
        if pair:
            self._remove(pair)
        if sample:
            self._pairs[key] = _Pair(key, sample, sequence, outlet.now_s, event.event_time_ms)
            self.size_bytes += self._pair_bytes

    def release_due(self, outlet: Outlet) -> None:
        """Store the held events whose interval has ended."""
        while self._due and self._due[0][0] < outlet.now_s:
            due_s, key = heapq.heappop(self._due)
            if (pair := self.held.get(key)) and pair.kept and pair.due_s == due_s:
                if outlet.admits(pair.kept.event):
                    self._release(pair, outlet)
                else:
                    self._hold(pair, outlet.now_s + _RETRY_S)

    def release_all(self, outlet: Outlet) -> None:
        """Store all held events now, even beyond their devices' rate limits."""
        for pair in list(self.held.values()):
            self._release_early(pair, outlet)

    def note_loss(self, lost: range) -> None:
        """The event log has dropped some of these sequences. All earlier ones have reached the core, or were lost."""
        while self._pairs and (pair := next(iter(self._pairs.values()))).sequence < lost.stop:
            if pair.kept and pair.due_s is None and pair.sequence in lost:
                self._hold(pair, -math.inf)
            if pair.due_s is None:
                self._remove(pair)
            else:
                pair.baseline, pair.sequence = None, max(lost.stop, next(reversed(self._pairs.values())).sequence)
                self._pairs.move_to_end(pair.key)

    def hold_all(self, at_risk: range) -> None:
        """Make the held events due at once, and the spares whose baseline's sequence is at risk."""
        for pair in self._pairs.values():
            if pair.kept and (pair.due_s is not None or pair.sequence in at_risk):
                self._hold(pair, -math.inf)

    def forget_oldest(self, outlet: Outlet) -> None:
        """Free the memory of the pair that was stored longest ago. Its held event is stored now."""
        pair = next(iter(self._pairs.values()))
        self._release_early(pair, outlet)
        self._remove(pair)

    def receive_times_ms(self, first_waiting: int) -> Iterator[int]:
        """When the events that may still be stored were received. `first_waiting` is the oldest undelivered one."""
        for pair in self._pairs.values():
            if pair.kept and (pair.due_s is not None or pair.sequence >= first_waiting):
                yield pair.kept.event.receive_time_ms

    def _leave_out(self, pair: _Pair, event: Event, sample: Sample, outlet: Outlet, *, differs: bool) -> None:
        self._withheld.count_filtered(event)
        due_s = pair.due_s
        self._discard_kept(pair)
        if differs or outlet.is_waiting(event.stream, pair.sequence):
            self._number += 1
            pair.kept = _Kept(event.with_clock(outlet.clock), sample, outlet.now_s, self._number)
            self.size_bytes += self._kept_bytes(pair.kept)
        if differs:
            pair.due_s = due_s
            self._hold(pair, pair.start_s + self._rule.interval_s_min if due_s is None else due_s)

    def _hold(self, pair: _Pair, due_s: float) -> None:
        assert pair.kept is not None
        if pair.due_s != due_s:
            heapq.heappush(self._due, (due_s, pair.key))
        pair.due_s, self.held[pair.key] = due_s, pair
        self._withheld.hold(pair.key, pair.kept.number, pair.kept.event)
        if len(self._due) > 2 * len(self.held) + 64:
            self._due = sorted((one.due_s, key) for key, one in self.held.items() if one.due_s is not None)

    def _release_early(self, pair: _Pair, outlet: Outlet) -> None:
        """If the pair has a held event, store it now, even beyond its device's rate limit."""
        if pair.kept and pair.due_s is not None:
            outlet.admits(pair.kept.event, must=True)
            self._release(pair, outlet)

    def _release(self, pair: _Pair, outlet: Outlet) -> None:
        kept, due_s = pair.kept, pair.due_s
        assert kept is not None
        assert due_s is not None
        self._discard_kept(pair)
        pair.baseline, pair.sequence = kept.sample, outlet.store(kept.event)
        pair.start_s = max(kept.arrival_s, min(due_s, outlet.now_s))
        pair.start_ms = kept.event.event_time_ms + round(1000 * (pair.start_s - kept.arrival_s))
        self._pairs.move_to_end(pair.key)
        self._withheld.count_released(kept.event, pair.sequence, outlet.is_waiting)

    def _discard_kept(self, pair: _Pair) -> None:
        if kept := pair.kept:
            self.size_bytes -= self._kept_bytes(kept)
            if self.held.pop(pair.key, None):
                self._withheld.end_hold(kept.event.stream, pair.key)
            pair.kept = pair.due_s = None

    def _remove(self, pair: _Pair) -> None:
        self._discard_kept(pair)
        del self._pairs[pair.key]
        self.size_bytes -= self._pair_bytes

    def _kept_bytes(self, kept: _Kept) -> int:
        headers_bytes = sum(200 + len(name) + len(text) for name, text in kept.event.headers or ())
        contents_bytes = len(kept.event.payload) + len(kept.event.topic) + len(kept.event.device) + headers_bytes
        # `Withheld` has an encoded copy of a saved event.
        return _KEPT_BYTES + 2 * contents_bytes + _FIELD_BYTES * len(kept.sample.values)

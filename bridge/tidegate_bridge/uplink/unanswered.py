"""Tracks each edge's unanswered batches and handshake, and decides when the edge is told to wait. No I/O.

An edge that hears nothing sends its batches again, tries another bridge after 15 s, and reconnects after three
transmissions. One that has offered `Feature.BUSY` gets a notice before all that, and further ones at growing
intervals. Any other edge can only be kept by an error for one of its batches, which makes it send that batch again.
"""

import math
from collections import OrderedDict
from collections.abc import Hashable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from tidegate_bridge.uplink.batch_checks import CheckedBatch
from tidegate_wire.uplink.busy import WAIT_MS_MAX
from tidegate_wire.uplink.latest import LATEST_PREFIX
from tidegate_wire.uplink.messages import Feature, Hello

LATE_S: Final = 2.0
"""An edge is told to wait when a request has been unanswered for this long."""
WAIT_S_MIN: Final = 15.0
RENEWED_BEFORE_S: Final = 6.0
"""A wait is extended this long before it ends."""
ERROR_AFTER_S: Final = 10.0
"""An edge that repeats its batches gets an error this long after a transmission.

A batch's first repetition gets one at once, because an edge without TLS reconnects after 7 s if it has heard nothing.
"""
ANSWERS_MAX: Final = 3
"""Each transmission of a batch gets an answer, up to this many."""
PRIORITIES_MAX: Final = 100
"""The most streams of an edge whose priority is kept. They are those with the highest."""

HANDSHAKE: Final = "handshake"
"""The key of an edge's `Hello` among its requests."""


class Traits(NamedTuple):
    """What an edge's last `Hello` says about how it waits."""

    takes_notices: bool = False
    is_metered: bool = False
    priorities: Mapping[str, int] = {}

    @classmethod
    def of(cls, hello: Hello) -> Traits:
        """Read them from a `Hello`."""
        highest = sorted(hello.priorities.items(), key=lambda item: -item[1])[:PRIORITIES_MAX]
        return cls(Feature.BUSY in hello.features, hello.metered, {name[:249]: level for name, level in highest})


class Notice(NamedTuple):
    """Asks an edge to wait. With `batch`, it is an error for that batch, and otherwise a `Busy`."""

    edge: str
    wait_s: float = 0.0
    batch: CheckedBatch | None = None


@dataclass(slots=True)
class _Request:
    arrived_s: float
    batch: CheckedBatch | None = None
    transmissions: int = 1
    """How many of its transmissions have had no answer."""
    was_repeated: bool = False


@dataclass(slots=True)
class _Waits:
    requests: dict[Hashable, _Request] = field(default_factory=dict)
    """The oldest is first."""
    renew_s: float = 0.0
    """The earliest time for the next `Busy`."""
    was_sent_away: bool = False
    unheard_since_s: float = math.inf
    """When the edge sent a batch for which it needs an error."""


_UNKNOWN: Final = Traits()


class Unanswered:
    """Remembers the traits of `edges_max` edges. Times are monotonic seconds."""

    def __init__(self, edges_max: int) -> None:
        self._edges_max = edges_max
        self._traits: OrderedDict[str, Traits] = OrderedDict()
        self._waits: dict[str, _Waits] = {}

    @property
    def edges(self) -> int:
        """How many edges wait for an answer, however briefly."""
        return len(self._waits)

    def late_edges(self, now_s: float) -> int:
        """Return how many edges have waited for `LATE_S`."""
        return sum(now_s - _oldest_s(waits) >= LATE_S for waits in self._waits.values())

    def traits(self, edge: str) -> Traits:
        """Return what is known of an edge."""
        return self._traits.get(edge, _UNKNOWN)

    def count(self, edge: str) -> int:
        """Return the number of an edge's unanswered batches."""
        waits = self._waits.get(edge)
        return 0 if waits is None else len(waits.requests) - (HANDSHAKE in waits.requests)

    def greeted(self, hello: Hello, now_s: float) -> None:
        """Note a `Hello`. It may come from a new connection, on which the edge has not been told anything."""
        self._traits.pop(hello.edge, None)
        self._traits[hello.edge] = Traits.of(hello)
        if len(self._traits) > self._edges_max:
            self._traits.popitem(last=False)
        waits = self._waits_of(hello.edge)
        waits.requests.setdefault(HANDSHAKE, _Request(now_s))
        waits.renew_s = 0.0

    def add(self, key: Hashable, batch: CheckedBatch, now_s: float) -> bool:
        """Note a batch. Return False if it repeats an unanswered one, whose result then answers both."""
        waits = self._waits_of(batch.edge)
        is_new = key not in waits.requests
        if is_new:
            waits.requests[key] = _Request(now_s, batch)
        else:
            request = waits.requests[key]
            if not request.was_repeated:
                waits.unheard_since_s = -math.inf
            request.transmissions, request.was_repeated = request.transmissions + 1, True
            waits.renew_s = 0.0
        if not (is_new and self.traits(batch.edge).takes_notices):
            waits.unheard_since_s = min(waits.unheard_since_s, now_s)
        return is_new

    def answered(self, edge: str, key: Hashable, now_s: float) -> int:
        """Note that a request has ended, and return how often to send its answer."""
        waits = self._waits[edge]
        request = waits.requests.pop(key)
        if not waits.requests:
            del self._waits[edge]
        elif key != HANDSHAKE and waits.unheard_since_s < math.inf:
            waits.unheard_since_s = now_s
        return min(max(request.transmissions, 1), ANSWERS_MAX)

    def notice_now(self, edge: str, now_s: float) -> Notice | None:
        """Return the notice for an edge that should send less at once, unless it has one."""
        waits = self._waits[edge]
        return _busy(edge, waits, now_s) if self.traits(edge).takes_notices and now_s >= waits.renew_s else None

    def due(self, now_s: float, *, sends_away: bool) -> Iterator[Notice]:
        """Yield the notices that are due. With `sends_away`, the edges would be better off at another bridge."""
        for edge, waits in list(self._waits.items()):
            if now_s - _oldest_s(waits) < LATE_S and not waits.renew_s:
                continue
            if self.traits(edge).takes_notices and (now_s >= waits.renew_s or sends_away != waits.was_sent_away):
                waits.was_sent_away = sends_away
                yield _busy(edge, waits, now_s)
            needs_error = not sends_away and now_s - waits.unheard_since_s >= ERROR_AFTER_S
            if needs_error and (request := next(filter(_has_events, waits.requests.values()), None)):
                waits.unheard_since_s = math.inf
                request.transmissions -= 1
                yield Notice(edge, batch=request.batch)

    def _waits_of(self, edge: str) -> _Waits:
        if (waits := self._waits.get(edge)) is None:
            waits = self._waits[edge] = _Waits()
        return waits


def key_of(batch: CheckedBatch) -> Hashable:
    """Return a key that is equal for a batch and its retransmissions."""
    header = batch.header
    return batch.stream, batch.partition, header.producer_id, header.producer_epoch, header.base_sequence, header.crc


def _oldest_s(waits: _Waits) -> float:
    return next(iter(waits.requests.values())).arrived_s


def _has_events(request: _Request) -> bool:
    """Whether an edge answers an error for this request with the same batch. It would make new copies of values."""
    return request.batch is not None and not request.batch.stream.startswith(LATEST_PREFIX)


def _busy(edge: str, waits: _Waits, now_s: float) -> Notice:
    wait_s = min(max(WAIT_S_MIN, 2 * (now_s - _oldest_s(waits))), WAIT_MS_MAX / 1000)
    waits.renew_s = now_s + wait_s - RENEWED_BEFORE_S
    return Notice(edge, wait_s)

"""Defines events as they enter the log, and as they leave it: encoded as the bodies of Kafka records."""

import sqlite3
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Container, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import accumulate, repeat
from typing import Final, NamedTuple

from tidegate_wire.columns import cut_evenly, distinct, look_up
from tidegate_wire.records.varint import SMALL_VARINTS, decode_varint, encode_varint
from tidegate_wire.uplink.event import (
    HEADER_CLOCK,
    HEADER_EDGE,
    HEADER_RECEIVED,
    HEADER_SEQUENCE,
    HEADER_TOPIC,
    partition_for,
)

RUN_BYTES: Final = 32 * 1024
"""The most bytes of bodies in a run, unless a single one is larger.

It bounds what a damaged page loses, and what a small batch must read.
"""

_RUN_OVERHEAD_BYTES: Final = 20
INDEX_BYTES: Final = 14
"""The bytes that a run of records takes in addition to its bodies: a fixed part, and a part for each record."""
_FIELDS_BEFORE_SEQUENCE: Final = 5
"""After the count of headers: the names and values of `edge` and `topic`, and the name `sequence`."""
_RECEIVED_NAME: Final = encode_varint(len(HEADER_RECEIVED)) + HEADER_RECEIVED.encode()
_THREE_DIGITS: Final = [b"%03d" % number for number in range(1000)]

TEMPLATES_BYTES_MAX: Final = 8 * 1024 * 1024
"""The memory for the fixed parts of records, about 500 bytes for each pair of device and topic.

A full cache is cleared.
"""

Headers = tuple[tuple[str, str], ...]


class Event(NamedTuple):
    """One event on its way into the log."""

    stream: str
    device: str
    """MQTT client id."""
    topic: str
    event_time_ms: int
    """When the event happened, according to the device (Unix time)."""
    receive_time_ms: int
    """When this edge received it (Unix time)."""
    payload: bytes
    packet_id: int
    """The PUBLISH packet's identifier; 0 for QoS 0."""
    headers: Headers | None
    """The headers that follow the edge's own (`device_headers`)."""
    dup: bool = False
    """Whether the device marked the message as a retransmission."""

    @property
    def packet_ids(self) -> tuple[int]:
        """The packet id as a sequence, for the same interface as `EventBurst`."""
        return (self.packet_id,)

    def with_clock(self, clock: str) -> Event:
        """Return the event with the header `edge-clock`, unless the value is empty or the event has that header."""
        if not clock or (self.headers and self.headers[0][0] == HEADER_CLOCK):
            return self
        return self._replace(headers=((HEADER_CLOCK, clock), *(self.headers or ())))


class EventBurst(NamedTuple):
    """Events that one device sent together, without headers or their own time, stored by column."""

    stream: str
    device: str
    topics: list[str]
    event_time_ms: int
    """The time of all the events, which is also when they were received."""
    payloads: Sequence[bytes]
    packet_ids: Sequence[int]

    def part(self, start: int, end: int) -> EventBurst:
        """Return the events at these positions."""
        stream, device, topics, time_ms, payloads, packet_ids = self
        return EventBurst(stream, device, topics[start:end], time_ms, payloads[start:end], packet_ids[start:end])

    @property
    def receive_time_ms(self) -> int:
        """The events have no time of their own."""
        return self.event_time_ms

    def one_by_one(self) -> list[Event]:
        """Return the same events as single `Event` objects."""
        stream, device, topics, time_ms, payloads, packet_ids = self
        rows = zip(topics, payloads, packet_ids, strict=True)
        return [Event(stream, device, topic, time_ms, time_ms, payload, id_, None) for topic, payload, id_ in rows]


Incoming = Event | EventBurst


def count_events(events: Iterable[Incoming]) -> int:
    """Count the events, including each event of a burst."""
    return sum([1 if type(one) is Event else len(one.packet_ids) for one in events])


class Damage(sqlite3.DatabaseError):
    """The log's own checksums show that the data has changed. SQLite has no checksums."""


@dataclass(slots=True)
class Rows:
    """Events of one stream by column, oldest first. An instance is never changed after it is passed on."""

    sequences: list[int]
    event_times_ms: list[int]
    packet_ids: array[int]
    bodies: list[bytes]
    _size_bytes: int = field(default=0, compare=False)

    def __len__(self) -> int:
        return len(self.bodies)

    def __getitem__(self, part: slice) -> Rows:
        start, end, _ = part.indices(len(self.bodies))
        if end - start == len(self.bodies):
            return self
        some = Rows(self.sequences[part], self.event_times_ms[part], self.packet_ids[part], self.bodies[part])
        if self._size_bytes and 2 * len(some) > len(self):  # measuring the rows that are left out is faster
            others = self.bodies[:start] + self.bodies[end:]
            some._size_bytes = self._size_bytes - INDEX_BYTES * len(others) - sum(map(len, others))
        return some

    def __add__(self, later: Rows) -> Rows:
        if not (self.bodies and later.bodies):
            return self if self.bodies else later
        return Rows(
            self.sequences + later.sequences,
            self.event_times_ms + later.event_times_ms,
            self.packet_ids + later.packet_ids,
            self.bodies + later.bodies,
        )

    @classmethod
    def joined(cls, parts: Sequence[Rows]) -> Rows:
        """Concatenate several parts."""
        return cls(
            [sequence for part in parts for sequence in part.sequences],
            [time_ms for part in parts for time_ms in part.event_times_ms],
            array("H", [packet_id for part in parts for packet_id in part.packet_ids]),
            [body for part in parts for body in part.bodies],
        )

    def renumbered(self, sequences: list[int]) -> Rows:
        """The same events under other sequences, also in their headers."""
        bodies = []
        for sequence, body in zip(sequences, self.bodies, strict=True):
            value_at = sum(decode_varint(body, 0))
            _, at = decode_varint(body, sum(decode_varint(body, value_at)))
            for _ in range(_FIELDS_BEFORE_SEQUENCE):
                at = sum(decode_varint(body, at))
            digits = b"%d" % sequence
            bodies.append(body[:at] + encode_varint(len(digits)) + digits + body[sum(decode_varint(body, at)) :])
        return Rows(sequences, self.event_times_ms, self.packet_ids, bodies)

    @property
    def size_bytes(self) -> int:
        """The size of the events when they are stored as one run."""
        if self.bodies and not self._size_bytes:
            self._size_bytes = bodies_at(len(self)) + sum(map(len, self.bodies))
        return self._size_bytes

    @property
    def payloads(self) -> list[bytes]:
        """What the devices published."""
        return [_field(body, sum(decode_varint(body, 0))) for body in self.bodies]

    def fitting(self, size_bytes: int) -> int:
        """Return how many of the oldest events fit in a run of at most this size."""
        return self.within(size_bytes - bodies_at(0), INDEX_BYTES)

    def within(self, size_bytes: int, overhead_bytes: int) -> int:
        """Return how many of the oldest bodies fit in this size, with an overhead for each.

        It is fast if nearly all fit.
        """
        count = len(self.bodies)
        excess = self.size_bytes - bodies_at(count) + overhead_bytes * count - size_bytes
        while count and excess > 0:
            count -= 1
            excess -= len(self.bodies[count]) + overhead_bytes
        return count

    def between(self, first: int, last: int) -> Rows:
        """Return the events with sequences from `first` to `last`."""
        start, end = bisect_left(self.sequences, first), bisect_right(self.sequences, last)
        return self if end - start == len(self.bodies) else self[start:end]

    def pick(self, positions: Sequence[int]) -> Rows:
        """Return the events at these positions."""
        return Rows(
            [self.sequences[at] for at in positions],
            [self.event_times_ms[at] for at in positions],
            array("H", [self.packet_ids[at] for at in positions]),
            [self.bodies[at] for at in positions],
        )

    def among(self, sequences: Container[int]) -> Rows:
        """Return the events that have one of these sequences."""
        return self.pick([at for at, sequence in enumerate(self.sequences) if sequence in sequences])

    def by_partition(self, partitions: int) -> dict[int, Rows]:
        """Split the events by their device's partition, in the order of the partitions."""
        dealt: dict[int, list[int]] = {}
        of_device: dict[bytes, list[int]] = {}
        for position, body in enumerate(self.bodies):
            device = _field(body, 0)
            if device not in of_device:
                of_device[device] = dealt.setdefault(partition_for(device.decode(), partitions), [])
            of_device[device].append(position)
        return {partition: self.pick(dealt[partition]) for partition in sorted(dealt)}

    def runs(self) -> Iterator[Rows]:
        """Split the events into runs of consecutive sequences, each of at most `RUN_BYTES`."""
        if 0 < self.size_bytes <= RUN_BYTES and self.sequences[-1] - self.sequences[0] < len(self):
            yield self
            return
        sequences, offsets = self.sequences, list(accumulate(map(len, self.bodies), initial=0))
        start = 0
        while start < len(sequences):
            end = max(start + 1, bisect_right(offsets, offsets[start] + RUN_BYTES) - 1)
            if sequences[end - 1] - sequences[start] >= end - start:
                end = next(at for at in range(start + 1, end) if sequences[at] != sequences[at - 1] + 1)
            yield self[start:end]
            start = end


NO_ROWS: Final = Rows([], [], array("H"), [])


class EventEncoder:
    """Encodes one edge's events as record bodies, in the layout of `tidegate_wire.uplink.event`."""

    def __init__(self, edge: str) -> None:
        self.edge = edge
        self._templates: dict[tuple[str, str], tuple[bytes, bytes]] = {}
        self._templates_bytes = 0

    def encode(self, sequences: Iterable[int], events: Sequence[Incoming]) -> Rows:
        """Encode the events with these sequences, which are consecutive within a burst."""
        rows = Rows(list(sequences), [], array("H"), [])
        bodies, templates = rows.bodies, self._templates
        for one in events:
            if isinstance(one, Event):
                device, topic, event_time_ms, received_ms, payload, packet_id, headers = one[1:8]
                key, lead = templates.get((device, topic)) or self._template(device, topic)
                tail, digits = _received(received_ms), b"%d" % rows.sequences[len(bodies)]
                if headers:
                    lead = encode_varint(4 + len(headers)) + lead[1:]
                    for name, value in headers:
                        raw_name, raw_value = name.encode(), value.encode()
                        tail += encode_varint(len(raw_name)) + raw_name + encode_varint(len(raw_value)) + raw_value
                length = encode_varint(len(payload))
                bodies.append(b"".join((key, length, payload, lead, SMALL_VARINTS[len(digits)], digits, tail)))
                rows.event_times_ms.append(event_time_ms)
                rows.packet_ids.append(packet_id)
            else:
                first, count = rows.sequences[len(bodies)], len(one.payloads)
                bodies += self.bodies(one, first, list(map(len, one.payloads)))
                rows.event_times_ms += [one.event_time_ms] * count
                rows.packet_ids.extend(one.packet_ids)
        assert len(bodies) == len(rows.sequences)
        return rows

    def bodies(self, burst: EventBurst, first: int, sizes: Sequence[int]) -> Sequence[bytes]:
        """Encode the bodies of a burst whose payloads have these sizes, without a Python step for each event."""
        leads = {}
        for topic in distinct(burst.topics):
            key, leads[topic] = self._template(burst.device, topic)
        fronts = {size: key + encode_varint(size) for size in distinct(sizes)}
        tail = _received(burst.event_time_ms)
        middles: list[bytes] = []
        rests: list[bytes] = []
        for thousands, some in _decimals(range(first, first + len(sizes))):
            topics = burst.topics[len(rests) : len(rests) + len(some)]
            middles += look_up({topic: lead + thousands for topic, lead in leads.items()}, topics)
            rests += some
        if len(fronts) == len(leads) == 1 and len(middles[0] + rests[0]) == len(middles[-1] + rests[-1]):
            front = fronts[sizes[0]]  # all have the same size, so join once and then split
            parts = [tail + front] * (4 * len(sizes) + 1)
            parts[0], parts[1::4], parts[2::4], parts[3::4], parts[-1] = front, burst.payloads, middles, rests, tail
            joined = b"".join(parts)
            return cut_evenly(joined, 0, len(sizes), len(joined) // len(sizes))
        return list(map(b"".join, zip(look_up(fronts, sizes), burst.payloads, middles, rests, repeat(tail))))

    def _template(self, device: str, topic: str) -> tuple[bytes, bytes]:
        """Return the bytes that precede the payload, and those between the payload and the sequence."""
        if known := self._templates.get((device, topic)):
            return known
        if self._templates_bytes >= TEMPLATES_BYTES_MAX:
            self._templates.clear()
            self._templates_bytes = 0
        key, lead = (
            _texts(device),
            encode_varint(4) + _texts(HEADER_EDGE, self.edge, HEADER_TOPIC, topic, HEADER_SEQUENCE),
        )
        self._templates[device, topic] = key, lead
        self._templates_bytes += 2 * (len(key) + len(lead)) + 350
        return key, lead


def decode_body(body: bytes) -> list[bytes]:
    """Return a body's key, its value, and the value of each header: edge, topic, sequence, received and the rest."""
    value_at = sum(decode_varint(body, 0))
    count, at = decode_varint(body, sum(decode_varint(body, value_at)))
    fields = [_field(body, 0), _field(body, value_at)]
    for _ in range(count):
        size, start = decode_varint(body, sum(decode_varint(body, at)))
        at = start + size
        fields.append(body[start:at])
    return fields


def topic_of(body: bytes) -> bytes:
    """The MQTT topic of an event."""
    _key, _value, _edge, topic, *_ = decode_body(body)
    return topic


def bodies_at(count: int) -> int:
    """Return the offset at which the bodies begin in a run of this many records."""
    return _RUN_OVERHEAD_BYTES + INDEX_BYTES * count


def _texts(*texts: str) -> bytes:
    return b"".join([encode_varint(len(text)) + text for text in map(str.encode, texts)])


@lru_cache(1)
def _received(time_ms: int) -> bytes:
    digits = b"%d" % time_ms
    return _RECEIVED_NAME + SMALL_VARINTS[len(digits)] + digits


def _decimals(sequences: range) -> Iterator[tuple[bytes, list[bytes]]]:
    """As values of a header: length and thousands, and the further digits of each that shares them."""
    while sequences:
        thousands, rest = divmod(sequences[0], 1000)
        digits = b"%d" % sequences[0]
        rests = _THREE_DIGITS[rest : rest + len(sequences)] if thousands else [digits]
        yield SMALL_VARINTS[len(digits)] + digits[:-3], rests
        sequences = sequences[len(rests) :]


def _field(body: bytes, at: int) -> bytes:
    size, at = decode_varint(body, at)
    return body[at : at + size]

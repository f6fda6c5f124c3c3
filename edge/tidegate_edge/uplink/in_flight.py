"""Tracks the batches that have no final answer yet, and the order in which the core expects them."""

import math
from collections import deque
from dataclasses import dataclass, field
from typing import Final, Literal, NamedTuple

from tidegate_edge.event_log.batches import RecordedBatch
from tidegate_edge.stream_policy import PRIORITY_DEFAULT
from tidegate_edge.uplink.outputs import Settle
from tidegate_runtime.backoff import Backoff
from tidegate_wire.identifiers import BatchSequence, ProducerEpoch, ProducerId


class ChainKey(NamedTuple):
    """Identifies a chain: one producer's batches for one partition, whose sequences have no gaps."""

    producer_id: ProducerId
    producer_epoch: ProducerEpoch
    stream: str
    partition: int

    @classmethod
    def of(cls, batch: RecordedBatch) -> ChainKey:
        """The chain that a batch is part of."""
        return cls(batch.producer_id, batch.producer_epoch, batch.stream, batch.partition)


Fate = Literal["stored", "returned", "refused"]

TRIES_UNKNOWN: Final = 2
"""The attempt count of a batch from an earlier process, which may have been sent and stored any number of times."""

OUT_OF_ORDER_MS: Final = 2_500.0
"""`out_of_order_sequence_number` for a chain's first batch counts as final if a transmission this much later gets it
too.

By then it can't come from a former leader, or from the time when an earlier batch was missing.
"""

GATHERED_BYTES: Final = 128 * 1024
"""Once this many bytes of records wait, they are sent without waiting for `uplink_linger_ms`.

A larger batch would not be cheaper.
"""

COMPRESSION_MAX: Final = 10.0
"""The highest compression ratio that is assumed from the last batch.

If the next compresses worse, it is at most ten times its target size, and the following one is corrected.
"""

PAUSE_FIRST_MS: Final = 10_000.0
"""The first pause of a batch that does not get through. Each further pause is twice as long."""


@dataclass(slots=True)
class Pause:
    """Spaces out the attempts to send a batch that does not get through.

    A pause ends early once the bridge has answered on a connection for twice as long as on any on which the batch
    failed, because the link has then probably recovered. If the batch itself ends connections, that time doubles with
    each attempt too. A connection's age proves nothing, because a silent link failure takes long to detect.
    """

    length_ms: float = 0.0
    until_ms: float = 0.0
    steady_ms: float = 0.0

    def extend(self, now_ms: float, worked_ms: float, length_ms_max: float) -> None:
        """Begin the next pause, after a failure on a connection that is known to have worked for `worked_ms`."""
        self.length_ms = Backoff(first=PAUSE_FIRST_MS, longest=length_ms_max).after(self.length_ms)
        self.until_ms = now_ms + self.length_ms
        self.steady_ms = max(self.steady_ms, PAUSE_FIRST_MS / 2, 2 * worked_ms)

    def end_ms(self, connected_ms: float, heard_ms: float) -> float:
        """When the batch may be sent on a connection, given when it began and when the bridge last answered on it."""
        return -math.inf if heard_ms >= connected_ms + self.steady_ms else self.until_ms


@dataclass(slots=True, eq=False)
class InFlightBatch:
    """A batch from the time it is recorded until its batch set is settled."""

    batch: RecordedBatch
    tries: int
    """The number of transmissions. It is `TRIES_UNKNOWN` or more if an earlier process may have sent the batch."""
    encoded_bytes: int = 0
    """The size before compression, or 0 if an earlier process built the batch."""
    is_sent: bool = False
    """Whether the batch is believed to be in transit. It is False while the batch waits to be sent or resent."""
    first_sent_ms: float | None = None
    """When the batch was first sent on this connection."""
    sent_ms: float = 0.0
    confirmed_ms: float | None = None
    """When the broker's PUBACK arrived.

    The timeout for the core's answer counts from here, whatever the link's speed.
    """
    queued_bytes: int = 0
    """The bytes that the broker had not acknowledged when the batch was sent, including the batch."""
    out_of_order: tuple[int, float] | None = None
    """The number and time of the first transmission that got `out_of_order_sequence_number` while the batch was first
    in its chain.
    """
    is_inherited: bool = False
    """An earlier process built the batch, and may have probed it."""
    is_absent: bool = False
    """Whether the core is known not to have the whole batch."""
    too_large: str = ""
    """The size limit that keeps the batch from being sent unchanged."""
    was_refused_at_once: bool = False
    """Whether its only transmission was refused because of its size."""
    is_probing: bool = False
    """Whether a probe, which has only its first record, is sent in its place."""
    strikes: int = 0
    """How many connections have ended while it was being sent."""
    size_strikes: int = 0
    """How many of the latest strikes looked like a disconnect for an oversized packet."""
    pause: Pause | None = None
    """Set once the batch counts as stuck."""
    stored_records: int = 0
    offset: int | None = None
    """Where the core has stored the batch or its probe, if it has said so."""
    fate: Fate | None = None
    reason: str = ""

    @property
    def link_bytes(self) -> int:
        """The approximate bytes that one transmission takes on the link."""
        return self.batch.size_bytes // (self.batch.record_count if self.is_probing else 1)

    def is_meant_by(self, records: int) -> bool:
        """Whether an ack for this many records refers to what is being sent now, the batch or its probe."""
        return records == (1 if self.is_probing else self.batch.record_count)


@dataclass(slots=True, eq=False)
class Chain:
    """A chain's batches without a final answer, in the order of their base sequences."""

    key: ChainKey
    flights: deque[InFlightBatch] = field(default_factory=deque)
    retries: int = 0
    """The rounds of retransmission since the last answer that a batch was stored."""
    not_before_ms: float = 0.0
    is_broken: bool = False
    """Whether one of its batches was permanently refused or returned, so that later ones can't be stored."""

    def next_to_send(self) -> InFlightBatch | None:
        """Return the batch that may be sent now, if any.

        Nothing follows a producer's first batch until that one is answered. Kafka accepts any sequence from a producer
        that it does not know (KIP-360), so it could store the second batch without the first. Nothing follows an
        oversized batch either.
        """
        for flight in self.flights:
            if not flight.is_sent:
                return None if flight.too_large and not flight.is_probing else flight
            if flight.is_probing or flight.batch.base_sequence == 0:
                return None
        return None

    @property
    def pause(self) -> Pause | None:
        """The pause of the batch that is to be sent next, if that batch is stuck."""
        flight = self.next_to_send()
        return None if flight is None else flight.pause

    def ready_ms(self, connected_ms: float, heard_ms: float) -> float:
        """When the chain's pauses end, given when the connection began and when the bridge last answered on it."""
        pause_ms = -math.inf if (pause := self.pause) is None else pause.end_ms(connected_ms, heard_ms)
        return max(self.not_before_ms, pause_ms)

    def stays_out_of_order(self, now_ms: float, flight: InFlightBatch) -> bool:
        """Note that a batch was answered as out of order, and return whether that answer is final."""
        if flight is not self.flights[0]:
            return False
        if flight.out_of_order is None:
            flight.out_of_order = (flight.tries, now_ms)
            self.retries = 0
        tries, since_ms = flight.out_of_order
        return flight.tries > tries and (self.is_broken or now_ms - since_ms >= OUT_OF_ORDER_MS)

    def first_sent(self) -> InFlightBatch | None:
        """Return the batch that has been in flight longest."""
        return next((flight for flight in self.flights if flight.is_sent), None)


@dataclass(slots=True, eq=False)
class BatchSet:
    """The batches that were built from the same rows. The rows leave the log together."""

    number: int
    ordinal: int
    """The position among the stream's batch sets."""
    stream: str
    producer_id: ProducerId
    flights: list[InFlightBatch] = field(default_factory=list)
    is_settling: bool = False

    def is_resolved(self) -> bool:
        """Whether each batch has its final answer."""
        return all(flight.fate is not None for flight in self.flights)

    def outcome(self) -> Settle:
        """Return what the log must do once the batch set is resolved."""
        return Settle(
            cut=self.number,
            returned=frozenset(item.batch.number for item in self.flights if item.fate == "returned"),
            refused={item.batch.number: item.reason for item in self.flights if item.fate == "refused"},
            stored_records={item.batch.number: item.stored_records for item in self.flights if item.stored_records},
            offsets={item.batch.number: item.offset for item in self.flights if item.offset is not None},
        )

    def is_stored(self) -> bool:
        """Whether the core has all of it."""
        return all(flight.fate == "stored" for flight in self.flights)


@dataclass(slots=True, eq=False)
class StreamWindow:
    """The window's state for one stream."""

    name: str
    by_device: bool
    priority: int = PRIORITY_DEFAULT
    gather_ms: float = 0.0
    """How long the stream's events are delayed for batching."""
    partitions: int = 0
    """The number of partitions, or 0 until a `Welcome` grants the stream."""
    is_held: bool = False
    """Whether the bridge refuses the stream. Its rows and batches then wait until a later `Welcome` grants it."""
    is_paused: bool = False
    """Whether the stream waits for the check of its receipts. It then neither builds nor sends a batch."""
    doubted_events: int = 0
    """The possible duplicates since the last check, of a producer id that the core has forgotten."""
    repair: Literal["", "due", "running"] = ""
    """A repair is due until the stream's batches are settled. The stream gets no producer id until it has ended."""
    producer: tuple[ProducerId, ProducerEpoch] | None = None
    """The producer for new batches, or None at the start and after a gap in one of the stream's chains.

    The bridge compared the stream with the core when it assigned this id, and tracks the id's progress in the stream.
    """
    base_sequences: dict[int, BatchSequence] = field(default_factory=dict)
    """The next base sequence of each partition that `producer` has written to."""
    unbatched_rows: int = 0
    unbatched_since_ms: float = 0.0
    due_rows: int = 0
    """How many unbatched rows have reached the end of their batching delay."""
    gathering_since_ms: float | None = None
    """When the oldest row that is not due yet arrived, or None before the rows were first counted."""
    event_bytes: float = 200.0
    """The uncompressed size of an event in the last batch set."""
    link_event_bytes: float = 200.0
    """The compressed size of an event in the last batch set."""
    compression: float = 1.0
    """The compression ratio of the last batch set."""
    target_bytes_max: int | None = None
    """A limit on the uncompressed batch size, set when the core refused batches of twice this size.

    It lasts until the process exits.
    """
    batch_sets: dict[int, BatchSet] = field(default_factory=dict)
    """The unsettled batch sets, in the order in which they were built."""
    batch_sets_built: int = 0

    @property
    def span(self) -> int:
        """The number of batch sets since the oldest unsettled one, including settled ones.

        The core must be able to recognise duplicates that far back.
        """
        oldest = next(iter(self.batch_sets.values()), None)
        return 0 if oldest is None else self.batch_sets_built - oldest.ordinal

    @property
    def has_earlier_batches(self) -> bool:
        """Whether a batch set of a producer id that the stream has left is unsettled."""
        current = None if self.producer is None else self.producer[0]
        return any(cut.producer_id != current for cut in self.batch_sets.values())

    @property
    def stuck(self) -> InFlightBatch | None:
        """The stream's oldest batch that does not get through."""
        flights = (one for cut in self.batch_sets.values() for one in cut.flights)
        return next((one for one in flights if one.pause is not None and one.fate is None), None)

    @property
    def has_unsent(self) -> bool:
        """Whether a batch of it waits to be sent."""
        return any(not one.is_sent and one.fate is None for cut in self.batch_sets.values() for one in cut.flights)

    @property
    def is_waiting(self) -> bool:
        """Whether the stream has anything to send."""
        return not (self.is_held or self.repair) and (self.unbatched_rows > 0 or self.has_unsent)

    def count_rows(self, now_ms: float, count: int) -> None:
        """Set the number of unbatched rows. Rows found at startup have waited for an unknown time."""
        if self.unbatched_rows == 0:
            self.unbatched_since_ms = now_ms
        is_first = self.gathering_since_ms is None
        if self.unbatched_rows <= self.due_rows:
            self.gathering_since_ms = now_ms
        gone = max(0, self.unbatched_rows - count)
        self.due_rows = count if is_first else max(0, self.due_rows - gone)
        self.unbatched_rows = count

    def gathered_ms(self) -> float:
        """When the batching delay of the oldest unbatched row ends."""
        if self.due_rows or self.gathering_since_ms is None or self.unbatched_rows * self.event_bytes >= GATHERED_BYTES:
            return 0.0
        return self.gathering_since_ms + self.gather_ms

    def measured(self, records: int, encoded_bytes: int, size_bytes: int) -> None:
        """Record a new batch set's number of records, and its size before and after compression."""
        self.event_bytes = max(1.0, encoded_bytes / records)
        self.link_event_bytes = size_bytes / records
        self.compression = min(COMPRESSION_MAX, max(1.0, encoded_bytes / size_bytes))

    def target_bytes(self, link_bytes: int) -> int:
        """How many bytes of records to put into a batch that is to take `link_bytes` on the link."""
        target_bytes = int(link_bytes * self.compression)
        return target_bytes if self.target_bytes_max is None else min(target_bytes, self.target_bytes_max)

    def too_large(self, encoded_bytes: int) -> None:
        """Halve the batch size, because the core refused a batch of this uncompressed size."""
        self.target_bytes_max = max(1, min(encoded_bytes, self.target_bytes_max or encoded_bytes) // 2)

"""Tracks idempotent producers, so that a retransmitted batch is stored only once (KIP-98). No I/O.

For each producer id, a partition keeps the epoch and the last five batches. Kafka clients have at most five requests in
flight, so a duplicate is among them, and is answered with its original offsets.

An unknown producer may start in the middle of its sequence, because its topic was recreated or its state expired. But
its first batch may also have been refused or delayed, and could never be stored after its second. So the client is
first asked to retransmit. A client that sends in order (`may_resume`) and has nothing earlier then continues from
there, as in Kafka (KIP-360). An edge's batches can arrive through any bridge in any order, so an edge gets
UNKNOWN_PRODUCER_ID instead. It then takes a new id and resends its unacknowledged events.

A batch after a sequence gap gets a retriable error for two seconds before it is called out of order. After a leader
change, librdkafka can send a batch ahead of those that timed out at the old leader. On OUT_OF_ORDER_SEQUENCE_NUMBER it
takes a new epoch and resends them all, which duplicates what the old leader had replicated (librdkafka issue 4953, open
in 2.16). On a retriable error it resends them in order, in the same epoch.
"""

import struct
from collections.abc import Iterator
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from typing import Final, NamedTuple

from tidegate_core.errors import (
    AppendRefused,
    DuplicateSequence,
    EarlierBatchMissing,
    InvalidProducerEpoch,
    OutOfOrderSequence,
    UnknownProducer,
)
from tidegate_wire.identifiers import BatchSequence, Offset, ProducerEpoch, ProducerId
from tidegate_wire.internal_streams import SITE_OFFLINE_MS_MAX
from tidegate_wire.records import SEQUENCE_MAX, BatchHeader

BATCHES_KEPT: Final = 5
"""Kafka's limit on `max.in.flight.requests.per.connection` for an idempotent producer."""

PRODUCERS_MAX: Final = 100_000
"""The most producers that a partition remembers.

The least recently active one is evicted first. They take about 100 MB in memory and 12 MB in a snapshot. An edge takes
a new id at each start, but bridges retire old ones, so that a fleet of 10,000 edges has about 60,000 in all.
"""

EXPIRATION_MS_DEFAULT: Final = SITE_OFFLINE_MS_MAX
"""How long an idle producer is remembered.

Kafka's `producer.id.expiration.ms` is one day, but an edge may be offline for years, and then resends its batches.
"""

GAP_PATIENCE_MS: Final = 2_000
"""How long a sequence gap is treated as temporary.

It gives librdkafka, which retries at least once a second, one more try. It is below the 3 s after which the bridge asks
the edge to resend everything.
"""

RESUME_TRIES: Final = 3
"""A client that sends the same batch this often, and no earlier one, has no earlier one.

Some clients try only four times.
"""

GAPS_MAX: Final = 1_000
"""The most producers with a tracked sequence gap. The oldest entry is evicted first."""

_SEQUENCES: Final = SEQUENCE_MAX + 1
_HEAD: Final = struct.Struct("<qI")  # offset, producers
_PRODUCER: Final = struct.Struct("<qhqB")  # id, epoch, last append, batches
_BATCH: Final = struct.Struct("<iiqqq")  # first and last sequence, first and last offset, timestamp


class WrittenBatch(NamedTuple):
    """A batch that is in the log."""

    base_sequence: BatchSequence
    last_sequence: BatchSequence
    base_offset: Offset
    last_offset: Offset
    max_timestamp_ms: int


class Producer(NamedTuple):
    """The state of one producer id. It is immutable, so that copying the whole table is cheap."""

    epoch: ProducerEpoch
    batches: tuple[WrittenBatch, ...]
    """The producer's last batches in this epoch, oldest first. There are at most `BATCHES_KEPT`."""
    last_append_ms: int


@dataclass(slots=True)
class _Gap:
    """An earlier batch of a producer is missing."""

    since_ms: int
    lowest_sequence: int
    """The lowest sequence that has arrived since the gap appeared."""
    tries: int = 0
    """How often the batch with that sequence has arrived."""


class ProducerStates:
    """The producers of one partition, ordered from least to most recently active."""

    __slots__ = ("_gaps", "_producers", "producers_max")

    def __init__(self, producers_max: int = PRODUCERS_MAX) -> None:
        self._producers: dict[ProducerId, Producer] = {}
        self._gaps: dict[ProducerId, _Gap] = {}
        self.producers_max = producers_max

    def __len__(self) -> int:
        return len(self._producers)

    def get(self, producer_id: ProducerId) -> Producer | None:
        """What is known of the producer."""
        return self._producers.get(producer_id)

    def items(self) -> Iterator[tuple[ProducerId, Producer]]:
        """All producers, the one that wrote longest ago first (DescribeProducers)."""
        return iter(self._producers.items())

    def check(
        self, header: BatchHeader, now_ms: int, *, may_resume: bool = False, lost_to: int = 0
    ) -> WrittenBatch | None:
        """Return None if a batch may be appended, or the stored batch that it duplicates.

        `lost_to` is the offset before which damage destroyed batches. A producer that may have lost one counts as
        unknown.

        Raises:
        - InvalidProducerEpoch if a newer holder of the id has written.
        - EarlierBatchMissing if an earlier batch is missing and may still arrive.
        - UnknownProducer if the id is unknown and this is not its first batch.
        - OutOfOrderSequence if an earlier batch has been missing for too long, or this one overlaps others.
        - DuplicateSequence if it is older than the batches kept.
        """
        producer = self._producers.get(header.producer_id)
        if producer is None:
            if header.base_sequence != 0:
                self._check_unknown(header, now_ms, may_resume=may_resume)
            return None
        if header.producer_epoch < producer.epoch:
            raise InvalidProducerEpoch(
                f"producer {header.producer_id} uses epoch {header.producer_epoch}, but its current epoch is "
                f"{producer.epoch}",
                hint="another client has taken over this producer id; request a new epoch (InitProducerId)",
            )
        if header.producer_epoch > producer.epoch:
            if header.base_sequence == 0:
                return None
        elif header.base_sequence == (producer.batches[-1].last_sequence + 1) % _SEQUENCES:
            return None
        else:
            for batch in producer.batches:
                if batch.base_sequence == header.base_sequence and batch.last_sequence == header.last_sequence:
                    return batch
        # With fewer than five kept, none was evicted. So an earlier batch was never stored here, or was lost to damage.
        is_unseen = (may_resume or lost_to > 0) and len(producer.batches) < BATCHES_KEPT
        if is_unseen if _is_before(producer, header) else producer.batches[0].base_offset < lost_to:
            self._check_unknown(header, now_ms, may_resume=may_resume and _is_ahead(producer, header))
            return None
        raise self._refusal(producer, header, now_ms)

    def _check_unknown(self, header: BatchHeader, now_ms: int, *, may_resume: bool) -> None:
        gap = self._gap(header, now_ms)
        has_waited = gap.tries >= RESUME_TRIES or now_ms - gap.since_ms >= GAP_PATIENCE_MS
        if not (may_resume and has_waited and header.base_sequence == gap.lowest_sequence):
            unknown = UnknownProducer(
                f"producer {header.producer_id} is unknown to this partition, and its batch starts at sequence "
                f"{header.base_sequence}",
                hint="request a new producer id or epoch (InitProducerId), and resend from sequence 0",
            )
            raise _missing_before(gap, now_ms, unknown)

    def _refusal(self, producer: Producer, header: BatchHeader, now_ms: int) -> AppendRefused:
        """Return the error for a batch that is neither its producer's next batch nor a known duplicate."""
        last_sequence = producer.batches[-1].last_sequence
        if _is_before(producer, header):
            return DuplicateSequence(
                f"producer {header.producer_id} sent the duplicate sequence {header.base_sequence}; its last "
                f"sequence is {last_sequence}"
            )
        out_of_order = OutOfOrderSequence(
            f"producer {header.producer_id} sends sequence {header.base_sequence} of epoch {header.producer_epoch} "
            f"after {last_sequence} of epoch {producer.epoch}",
            hint="send the missing batches first, or request a new epoch (InitProducerId)",
        )
        if not _is_ahead(producer, header):
            return out_of_order  # it overlaps stored batches, so no later arrival can make it valid
        return _missing_before(self._gap(header, now_ms), now_ms, out_of_order)

    def not_written(self, header: BatchHeader, now_ms: int) -> None:
        """Restart the gap timer because a batch that passed `check` did not fit on the disk.

        Otherwise the batches after it would be called out of order. The client would then take a new epoch, and
        duplicate the batches that are still waiting here for a majority with disk space.
        """
        self._gaps.pop(header.producer_id, None)
        self._gap(header, now_ms)

    def _gap(self, header: BatchHeader, now_ms: int) -> _Gap:
        """Take note of a batch that was not written."""
        gap = self._gaps.get(header.producer_id)
        if gap is None:
            gap = self._gaps[header.producer_id] = _Gap(now_ms, header.base_sequence)
            if len(self._gaps) > GAPS_MAX:
                del self._gaps[next(iter(self._gaps))]
        elif (header.base_sequence - gap.lowest_sequence) % _SEQUENCES > _SEQUENCES // 2:
            gap.lowest_sequence, gap.tries = header.base_sequence, 0
        gap.tries += header.base_sequence == gap.lowest_sequence
        return gap

    def record(self, header: BatchHeader, now_ms: int) -> None:
        """Record a batch that was appended to the log, or that is replayed from it."""
        producer_id = header.producer_id
        producer = self._producers.get(producer_id)
        if producer is not None and header.base_offset <= producer.batches[-1].last_offset:
            return  # a leader's snapshot can be ahead of the log that follows it
        batch = WrittenBatch(
            header.base_sequence,
            header.last_sequence,
            header.base_offset,
            header.last_offset,
            header.max_timestamp_ms,
        )
        if producer is None or producer.epoch != header.producer_epoch:
            batches: tuple[WrittenBatch, ...] = (batch,)
        else:
            batches = (*producer.batches[-BATCHES_KEPT + 1 :], batch)
        if self._gaps:
            self._gaps.pop(producer_id, None)
        self._producers.pop(producer_id, None)
        self._producers[producer_id] = Producer(header.producer_epoch, batches, now_ms)
        if len(self._producers) > self.producers_max:
            del self._producers[next(iter(self._producers))]

    def expire(self, before_ms: int) -> int:
        """Forget the producers that wrote nothing since `before_ms`; returns how many."""
        expired = []
        for producer_id, producer in self._producers.items():
            if producer.last_append_ms >= before_ms:
                break
            expired.append(producer_id)
        for producer_id in expired:
            del self._producers[producer_id]
        return len(expired)

    def forget(self, producer_ids: AbstractSet[ProducerId]) -> None:
        """Forget producers that will never write again."""
        for producer_id in self._producers.keys() & producer_ids:
            del self._producers[producer_id]

    def limit_times(self, earliest_ms: int, latest_ms: int) -> None:
        """Clamp the times of the last appends, which may come from another node's clock, to this range."""
        for producer_id, producer in self._producers.items():
            if not earliest_ms <= producer.last_append_ms <= latest_ms:
                self._producers[producer_id] = producer._replace(last_append_ms=latest_ms)

    def committed(self, offset: Offset) -> ProducerStates:
        """Return the table without the batches that end after `offset`, which may still be truncated."""
        committed = ProducerStates(self.producers_max)
        for producer_id, producer in self._producers.items():
            batches = tuple(batch for batch in producer.batches if batch.last_offset < offset)
            if batches:
                committed._producers[producer_id] = Producer(producer.epoch, batches, producer.last_append_ms)
        return committed

    def copy(self) -> ProducerStates:
        """The table as it is now; cheap, since its entries never change."""
        copy = ProducerStates(self.producers_max)
        copy._producers = self._producers.copy()
        return copy

    def encode(self, offset: Offset) -> bytes:
        """A snapshot of the table as of `offset`."""
        parts = [_HEAD.pack(offset, len(self._producers))]
        for producer_id, producer in self._producers.items():
            parts.append(_PRODUCER.pack(producer_id, producer.epoch, producer.last_append_ms, len(producer.batches)))
            parts.extend(_BATCH.pack(*batch) for batch in producer.batches)
        return b"".join(parts)

    @classmethod
    def decode(cls, data: bytes, producers_max: int = PRODUCERS_MAX) -> tuple[Offset, ProducerStates]:
        """Decode the output of `encode`, and return the offset and the table as of that offset.

        Raises:
            ValueError: the data is malformed.
        """
        states = cls(producers_max)
        try:
            offset, count = _HEAD.unpack_from(data)
            at = _HEAD.size
            for _ in range(count):
                producer_id, epoch, last_append_ms, batch_count = _PRODUCER.unpack_from(data, at)
                at += _PRODUCER.size
                end = at + batch_count * _BATCH.size
                batches = tuple(map(WrittenBatch._make, _BATCH.iter_unpack(data[at:end])))
                if not 0 < len(batches) == batch_count <= BATCHES_KEPT:
                    raise ValueError(f"producer {producer_id} has {batch_count} batches")
                states._producers[ProducerId(producer_id)] = Producer(epoch, batches, last_append_ms)
                at = end
        except struct.error as error:
            raise ValueError(f"the producer snapshot is truncated: {error}") from error
        if at != len(data):
            raise ValueError(f"{len(data) - at} bytes follow the producer snapshot")
        return offset, states


def _is_ahead(producer: Producer, header: BatchHeader) -> bool:
    """Whether a batch comes after all that are kept of its producer."""
    ahead = (header.base_sequence - producer.batches[-1].last_sequence - 1) % _SEQUENCES
    return header.producer_epoch > producer.epoch or ahead <= _SEQUENCES // 2


def _is_before(producer: Producer, header: BatchHeader) -> bool:
    """Whether a batch comes before all that are kept of its producer."""
    behind_oldest = (producer.batches[0].base_sequence - header.last_sequence - 1) % _SEQUENCES
    return not _is_ahead(producer, header) and behind_oldest < _SEQUENCES // 2


def _missing_before(gap: _Gap, now_ms: int, lasting: AppendRefused) -> AppendRefused:
    """Return the error for a batch after a gap: a retriable one at first, and `lasting` once the gap is old."""
    if not 0 <= now_ms - gap.since_ms < GAP_PATIENCE_MS:
        return lasting
    return EarlierBatchMissing(f"{lasting}; the earlier batches may still arrive", hint="send it again, in order")

"""Who wrote what, so that a batch that is sent twice is stored once (KIP-98). Sans-IO.

A partition keeps, for each producer id, its epoch and its last five batches: Kafka clients have at most five requests
in flight, so a re-sent batch is among them, and is answered with the offsets it already has.

A producer that is not known may begin in the middle of its sequence: its topic was made anew, or it was forgotten. But
its first batch may also have been refused, or be late, and could never be stored once its second is. So the batch is
first asked for again; a client that sends in order (`may_resume`) and has nothing earlier goes on from there, as with
Kafka (KIP-360). An edge's batches come through any bridge in any order, so it is told UNKNOWN_PRODUCER_ID, upon which
it takes a new id and sends what it has not seen acknowledged.

Before a client is told that a batch is out of order, it is asked for two seconds to send it again. After a change of
leaders librdkafka can send a batch before those that timed out at the old leader; told OUT_OF_ORDER_SEQUENCE_NUMBER, it
takes a new epoch and sends all of them in it, and what the old leader had replicated is stored twice (librdkafka issue
4953, open with 2.16). Told anything that may pass, it sends all of them again in their order.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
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
from tidegate_wire.records import SEQUENCE_MAX, BatchHeader

BATCHES_KEPT: Final = 5
"""Kafka's `max.in.flight.requests.per.connection` may not be more for an idempotent producer."""

PRODUCERS_MAX: Final = 50_000
"""Remembered in a partition at once; the one that wrote longest ago is forgotten for a new one. Some 50 MB in memory
and 6 MB in a snapshot. An edge takes one each time it starts: this is 250 edges that start daily for 180 days."""

EXPIRATION_MS_DEFAULT: Final = 180 * 24 * 60 * 60 * 1000
"""Kafka's `producer.id.expiration.ms` is one day; an edge may be offline for months, and then re-sends what it had."""

GAP_PATIENCE_MS: Final = 2_000
"""How long a batch may come before its predecessors. One try more is enough for librdkafka, whose tries are at most a
second apart; below the 3 s after which our bridge asks the edge to send everything again."""

RESUME_TRIES: Final = 3
"""A client that sends the same batch so often, and none before it, has none before it; some clients try four times."""

GAPS_MAX: Final = 1_000
"""Producers whose next batch is waited for at once; further ones take the place of the oldest."""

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
    """What is known of a producer id; replaced, never changed, so that a copy of the whole table is cheap."""

    epoch: ProducerEpoch
    batches: tuple[WrittenBatch, ...]
    """The last ones of this epoch, oldest first, at most `BATCHES_KEPT`."""
    last_append_ms: int


@dataclass(slots=True)
class _Gap:
    """An earlier batch of a producer is missing."""

    since_ms: int
    lowest_sequence: int
    """Of the batches that came meanwhile."""
    tries: int = 0
    """How often that one came."""


class ProducerStates:
    """The producers of one partition, the one that wrote last at the end."""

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
        """Whether a new batch may be appended: None if so, or the batch it repeats.

        Damage took batches before the offset `lost_to`: a producer that may be missing one of those is not known.

        Raises:
            InvalidProducerEpoch: a newer holder of the id has written.
            EarlierBatchMissing: a batch before this one is missing, and may come yet.
            UnknownProducer: the id is not known, and the batch is not its first.
            OutOfOrderSequence: a batch before this one is missing for long, or it overlaps others.
            DuplicateSequence: it is older than the batches kept.
        """
        producer = self._producers.get(header.producer_id)
        if producer is None:
            if header.base_sequence != 0:
                self._check_unknown(header, now_ms, may_resume=may_resume)
            return None
        if header.producer_epoch < producer.epoch:
            raise InvalidProducerEpoch(
                f"producer {header.producer_id} writes with epoch {header.producer_epoch}, but {producer.epoch} was "
                "seen",
                hint="another holder of this producer id took over; take a new epoch (InitProducerId)",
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
        # With fewer than five kept, none was dropped: one before them was never stored here, or damage took it.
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
                f"producer {header.producer_id} is not known here and begins at sequence {header.base_sequence}",
                hint="take a new producer id or epoch (InitProducerId) and send again from sequence 0",
            )
            raise _missing_before(gap, now_ms, unknown)

    def _refusal(self, producer: Producer, header: BatchHeader, now_ms: int) -> AppendRefused:
        """What to say of a batch that neither follows those of its producer nor is one of them."""
        last_sequence = producer.batches[-1].last_sequence
        if _is_before(producer, header):
            return DuplicateSequence(
                f"producer {header.producer_id} repeats sequence {header.base_sequence}, and is at {last_sequence}"
            )
        out_of_order = OutOfOrderSequence(
            f"producer {header.producer_id} sends sequence {header.base_sequence} of epoch {header.producer_epoch} "
            f"after {last_sequence} of epoch {producer.epoch}",
            hint="send the batches between first, or take a new epoch (InitProducerId)",
        )
        if not _is_ahead(producer, header):
            return out_of_order  # it overlaps what is there: nothing that may come yet makes it fit
        return _missing_before(self._gap(header, now_ms), now_ms, out_of_order)

    def not_written(self, header: BatchHeader, now_ms: int) -> None:
        """The disk had no room for a batch that `check` let pass: it is sent again, and is missing because of us.

        Those behind it are waited for anew. Told that they are out of order, a client would take a new epoch, and store
        a second time what waits here for a majority that has no room either.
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
        """The batch with this header is in the log, after the others; also for batches read back from it."""
        producer_id = header.producer_id
        producer = self._producers.get(producer_id)
        if producer is not None and header.base_offset <= producer.batches[-1].last_offset:
            return  # a leader's snapshot knows later batches than the log it comes with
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

    def limit_times(self, earliest_ms: int, latest_ms: int) -> None:
        """Bring the times of the last appends, which another clock may have told, within these."""
        for producer_id, producer in self._producers.items():
            if not earliest_ms <= producer.last_append_ms <= latest_ms:
                self._producers[producer_id] = producer._replace(last_append_ms=latest_ms)

    def committed(self, offset: Offset) -> ProducerStates:
        """The table without batches that end after `offset`, which may be cut from the log yet."""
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
        """Read what `encode` made: the offset, and the table as of it.

        Raises:
            ValueError: it is something else.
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
            raise ValueError(f"the producer snapshot is cut: {error}") from error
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
    """What to say of a batch that has to wait for others: `lasting`, if it has waited for long."""
    if not 0 <= now_ms - gap.since_ms < GAP_PATIENCE_MS:
        return lasting
    return EarlierBatchMissing(f"{lasting}; the batches before may come yet", hint="send it again, in order")

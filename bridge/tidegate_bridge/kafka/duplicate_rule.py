"""Decides whether a batch is a retransmission that the cluster has already stored. No I/O.

Apache Kafka expires a producer by the timestamp of its last batch, which here is the event time, and after 24 days at
the latest. It would then store a retransmission again. So before the bridge sends a batch, it checks in this order:

1. Its own memory of each producer's last stored batch (`recall`).
2. The producer's progress in `tidegate.producers`, which outlasts bridges and the stream's retention, but can lag
   (`with_progress`).
3. If the batch is old, the partition itself, from the producer's last known position on (`judge_search`).

For example, a site returns after two weeks, and retransmits the batch with the sequences 20 to 29. The bridge has
restarted, so it remembers nothing. The recorded progress ends with the previous batch, at offset 500. The search from
there finds the sequences 20 to 29 at offset 510, and the bridge acknowledges that offset without sending the batch.

A batch that wrongly counts as stored is lost. So whenever the bridge is not sure, it sends the batch, and tells the
edge that it may be a duplicate.

The built-in core refuses the batches of a producer that it has evicted, except for the first. Only that one is checked.
"""

from collections.abc import Callable
from typing import Final, NamedTuple

from tidegate_bridge.kafka.batch_search import Found
from tidegate_bridge.uplink.batch_checks import CheckedBatch
from tidegate_runtime.kafka_client.produce import ProduceResult
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.records import SEQUENCE_MAX, BatchHeader
from tidegate_wire.uplink.resumption import Mark

RECENT_S: Final = 60.0
"""For this long, the bridge's own memory of a producer is enough."""


class Finding(NamedTuple):
    """What a check has found out about a batch."""

    result: ProduceResult | None = None
    """The answer of a cluster that remembers the producer, or None if the batch is to be sent."""
    may_be_duplicate: bool = False


_OUT_OF_ORDER: Final = Finding(
    ProduceResult(ErrorCode.out_of_order_sequence_number, -1, "the producer has already used this sequence")
)


class LastBatch(NamedTuple):
    """A producer's last stored batch in a partition."""

    base_sequence: int
    record_count: int
    crc: int
    offset: int
    stored_s: float
    may_be_duplicate: bool


class Evidence(NamedTuple):
    """What is known about a batch before the partition is searched."""

    finding: Finding = Finding()
    floor: int = 0
    """If the partition has the batch, it is at this offset or later."""
    needs_progress: bool = False
    is_overtaken: bool = False
    """Whether the producer's recorded progress is past the batch."""


class Clocks(NamedTuple):
    """The present time, and after how long the cluster forgets a producer. The built-in core has no such time."""

    monotonic_s: float
    wall_ms: int
    expiration_ms: int | None


def later_of(known: LastBatch | None, stored: LastBatch) -> LastBatch:
    """Return the batch to remember. The answer to a retransmission can arrive after those to later batches."""
    return stored if known is None or _is_after(stored.base_sequence, known.base_sequence) else known


def is_doubted(header: BatchHeader, last: LastBatch | None) -> bool:
    """Whether a stored batch was sent although an earlier transmission could not be ruled out."""
    return last is not None and last.may_be_duplicate and _is_same(header, last)


def needs_check(
    batch: CheckedBatch, last: LastBatch | None, clocks: Clocks, is_last_recorded: Callable[[CheckedBatch], bool]
) -> bool:
    """Whether the cluster might store a retransmission of the batch again."""
    if clocks.expiration_ms is None:
        return batch.header.base_sequence == 0 and is_last_recorded(batch)
    return _is_old(batch.header, clocks) or (
        not _follows_recent(batch.header, last, clocks.monotonic_s) and is_last_recorded(batch)
    )


def recall(header: BatchHeader, last: LastBatch | None, now_s: float) -> Evidence:
    """Return what the bridge's own memory says about a batch."""
    if last is not None and _is_same(header, last):
        return Evidence(_stored_at(last.offset))
    if last is None or not _is_after(header.base_sequence, last.base_sequence):
        return Evidence(needs_progress=True)
    return Evidence(floor=last.offset + last.record_count, needs_progress=not _follows_recent(header, last, now_s))


def with_progress(evidence: Evidence, last_sequence: int, mark: Mark | None, first_offset: int) -> Evidence:
    """Add the producer's recorded progress, and an offset before its first batch.

    `last_sequence` and the mark have the edge's numbers of events, which never wrap around.
    """
    floor = max(evidence.floor, first_offset)
    if mark is None or mark.offset is None:
        return Evidence(floor=floor)
    if mark.sequence < last_sequence:
        return Evidence(floor=max(floor, mark.offset))
    if mark.sequence > last_sequence:
        return Evidence(floor=floor, is_overtaken=True)
    return Evidence(_stored_at(mark.offset))


def needs_search(evidence: Evidence, header: BatchHeader, clocks: Clocks) -> bool:
    """Whether the question is still open, and the cluster may have forgotten the producer."""
    return evidence.finding.result is None and _is_old(header, clocks)


def judge_search(evidence: Evidence, header: BatchHeader, found: Found) -> Finding:
    """Decide by the producer's batches that a search from `evidence.floor` on has found."""
    for stored in found.batches:
        if (stored.base_sequence, stored.record_count) == (header.base_sequence, header.record_count):
            return _stored_at(stored.offset)
    is_next = all(_is_after(header.base_sequence, stored.base_sequence) for stored in found.batches)
    return Finding(may_be_duplicate=not found.is_complete) if is_next and not evidence.is_overtaken else _OUT_OF_ORDER


def _is_same(header: BatchHeader, last: LastBatch) -> bool:
    return last[:3] == (header.base_sequence, header.record_count, header.crc)


def _follows_recent(header: BatchHeader, last: LastBatch | None, now_s: float) -> bool:
    if last is None or now_s - last.stored_s >= RECENT_S:
        return False
    return (last.base_sequence + last.record_count) & SEQUENCE_MAX == header.base_sequence


def _is_old(header: BatchHeader, clocks: Clocks) -> bool:
    """Half of the expiration allows for a difference between this machine's clock and the cluster's."""
    return clocks.expiration_ms is not None and clocks.wall_ms - header.max_timestamp_ms > clocks.expiration_ms // 2


def _is_after(sequence: int, other: int) -> bool:
    """Sequences wrap around, so the shorter distance decides."""
    return 0 < (sequence - other) & SEQUENCE_MAX <= SEQUENCE_MAX // 2


def _stored_at(offset: int) -> Finding:
    return Finding(ProduceResult(ErrorCode.none, offset, ""))

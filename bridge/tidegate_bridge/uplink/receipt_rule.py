"""Decides how many of the records in an edge's receipt the cluster still has (ADR 0054). No I/O.

The edge resends what follows that count. A count that is too low stores events twice, and one that is too high loses
them silently. So in doubt the count is too low, or `UNKNOWN`.

The built-in core reports how far each producer has written. Apache Kafka does not, and the core forgets retired
producers. The partition's end offset proves nothing, because other producers write there after a rollback. So the
receipt's samples decide: a rollback loses the end of a partition, and a binary search finds the last sample that is
left. On Apache Kafka, a scan then finds the producer's last batch before the first lost sample.

For example, a producer has written 100 records in batches of 10, and the receipt samples the batches that begin after
0, 30, 60 and 90 records. The cluster is restored to 50 records. The sample at 90 is lost, those at 0 and 30 are
present, and the one at 60 is lost. That proves 40 records. The scan between those last two samples finds one more
batch, so the count is 50.
"""

from collections.abc import Awaitable, Callable, Collection, Iterable
from typing import Final, NamedTuple, Protocol

from tidegate_bridge.kafka.batch_search import Found
from tidegate_wire.errors import TidegateError
from tidegate_wire.kafka.batch_lookup import NONE, Location, Place, Probe
from tidegate_wire.records import SEQUENCE_MAX
from tidegate_wire.uplink.receipts import (
    NEEDS_SAMPLES,
    UNKNOWN,
    Receipt,
    ReceiptAnswer,
    Sample,
    Shortfall,
    count_near,
)

_SEQUENCES: Final = SEQUENCE_MAX + 1


class Claim(NamedTuple):
    """A receipt, and whose it is."""

    edge: str
    stream: str
    topic_id: str
    receipt: Receipt
    is_owner: bool
    """Whether the cluster has recorded the producer id as this edge's. After a rollback it may be another's."""

    def probe(self, sample: Sample | None = None) -> Probe:
        """Ask for a sample, by default the newest."""
        receipt = self.receipt
        sample = sample or (receipt.samples[-1] if receipt.samples else None)
        offset, sequence = (NONE, NONE) if sample is None else (sample.offset, sample.records_before & SEQUENCE_MAX)
        return Probe(self.stream, self.edge, receipt.partition, receipt.producer_id, offset, sequence, self.is_owner)


class Partition(Protocol):
    """Answers the questions about one claim's producer in its partition."""

    async def locate(self, sample: Sample) -> Location:
        """Return what has become of a sampled batch."""

    async def is_built_in(self) -> bool:
        """Whether the leader is a node of the built-in core, whose partitions a bridge does not read."""

    async def search(self, floor: int | None, ceiling: int | None) -> Found:
        """Return the producer's last batches between two offsets, and perhaps others. None is an open end."""


class Origin(NamedTuple):
    """Where a stream's batches are stored. A part is empty if it is not known."""

    cluster: str
    topic_id: str


async def judge_origin(
    receipts: Collection[Receipt],
    then: Origin,
    now: Origin,
    *,
    former_clusters: Collection[str] | None,
    was_deleted: Callable[[], Awaitable[bool]],
    unknown_reason: str,
) -> ReceiptAnswer | None:
    """Return the verdict on receipts of another cluster or topic, or None if they have to be counted.

    `former_clusters` are those that the gateway has left in planned moves, or None if the bridge may not read that.
    """
    nothing = (0,) * len(receipts)
    if _differ(then.cluster, now.cluster):
        if former_clusters is None:
            return ReceiptAnswer((UNKNOWN,) * len(receipts), Shortfall.OTHER_CLUSTER, unknown_reason)
        if then.cluster in former_clusters:
            return ReceiptAnswer(tuple(receipt.records for receipt in receipts), Shortfall.MOVED)
        await was_deleted()  # so that `status` reports a stream that has lost its settings
        return ReceiptAnswer(nothing, Shortfall.OTHER_CLUSTER)
    if _differ(then.topic_id, now.topic_id):
        return ReceiptAnswer(nothing, Shortfall.DELETED if await was_deleted() else Shortfall.ROLLED_BACK)
    return None


def shows_rollback(newest: Iterable[Location | TidegateError | None]) -> bool:
    """Whether the answers for a stream's newest samples prove a rollback. None stands for a missing partition."""
    return any(answer is None or (isinstance(answer, Location) and answer.place is Place.LOST) for answer in newest)


async def count_held(claim: Claim, newest: Location, partition: Partition, *, is_rolled_back: bool) -> int:
    """Return a claim's number for `ReceiptAnswer.held`, given the answer for its newest sample."""
    receipt = claim.receipt
    if (claim.is_owner or newest.place is Place.PRESENT) and (count := _count_by_state(receipt, newest)) is not None:
        return count
    if newest.place is Place.LOST:
        return await _bisect(claim, partition)
    if newest.place is Place.DELETED:
        return receipt.records
    if newest.place is Place.UNSEEN:
        return UNKNOWN if receipt.samples else await _count_unsampled(claim, partition)
    count = receipt.samples[-1].records_before + newest.record_count
    if count >= receipt.records and not is_rolled_back:  # the edge retransmits what it has in flight
        return receipt.records
    if await partition.is_built_in():  # the producer was retired after this batch
        return receipt.records
    return max(count, _count_found(await partition.search(receipt.samples[-1].offset, None), receipt.records))


def _differ(then: str, now: str) -> bool:
    return bool(then and now) and then != now


def _count_by_state(receipt: Receipt, newest: Location) -> int | None:
    """Return how many records the producer's state proves, or None if there is none or it contradicts the sample."""
    if newest.next_sequence == NONE:
        return None
    count = count_near(newest.next_sequence, receipt.records)
    if newest.place is not Place.LOST or count <= receipt.samples[-1].records_before:
        return count
    has_wrapped = count >= _SEQUENCES and newest.last_offset < receipt.samples[-1].offset
    return count - _SEQUENCES if has_wrapped else None


async def _count_unsampled(claim: Claim, partition: Partition) -> int:
    """Count the records of a receipt that has no offsets, for a producer of which the cluster reports no state."""
    count, is_complete = 0, claim.is_owner
    if not await partition.is_built_in() and claim.is_owner:
        found = await partition.search(None, None)
        count, is_complete = _count_found(found, claim.receipt.records), found.is_complete
    return count if is_complete or count or not claim.receipt.records else UNKNOWN


async def _bisect(claim: Claim, partition: Partition) -> int:
    """Count the records of a receipt whose newest sample is lost."""
    samples = claim.receipt.samples
    if len(samples) == 1:
        return NEEDS_SAMPLES if samples[0].records_before else 0
    count, low, high, middle = 0, -1, len(samples) - 1, 0  # most producers are lost whole, so the first comes first
    while high - low > 1:
        location, before = await partition.locate(samples[middle]), samples[middle].records_before
        if location.place is Place.PRESENT and location.next_sequence != NONE:
            return min(count_near(location.next_sequence, before), samples[high].records_before)
        if location.place in (Place.PRESENT, Place.DELETED):
            count, low = before + location.record_count, middle
        else:
            high = middle
        middle = (low + high) // 2
    lost = samples[high]
    if count < lost.records_before and not await partition.is_built_in() and (low >= 0 or claim.is_owner):
        found = await partition.search(samples[low].offset if low >= 0 else None, lost.offset)
        earlier = tuple(batch for batch in found.batches if batch.offset < lost.offset)
        count = max(count, _count_found(found._replace(batches=earlier), lost.records_before))
    return min(count, lost.records_before)


def _count_found(found: Found, near: int) -> int:
    """Return the count up to the end of the last batch that a search has found."""
    return count_near(found.batches[-1].base_sequence + found.batches[-1].record_count, near) if found.batches else 0

"""Tests how the bridge compares an edge's receipts with the cluster."""

from itertools import combinations, product

import pytest

from tidegate_bridge.errors import CoreUnreachable
from tidegate_bridge.kafka.batch_search import Found, StoredBatch
from tidegate_bridge.uplink.receipt_rule import Claim, Origin, count_held, judge_origin, shows_rollback
from tidegate_wire.kafka.batch_lookup import NONE, Location, Place, Probe
from tidegate_wire.records import SEQUENCE_MAX
from tidegate_wire.uplink.receipts import NEEDS_SAMPLES, UNKNOWN, Receipt, Sample, Shortfall

WRAP = SEQUENCE_MAX + 1
KINDS = ("state", "retired", "kafka")
"""The built-in core with and without the producer's state, and Apache Kafka."""


class ModelPartition:
    """It has a producer's first `stored` batches of 10 records, at the offsets 0, 100 and so on.

    The producer had written `before` records earlier. Retention has removed the first `deleted` batches.
    """

    def __init__(self, kind, stored, *, deleted=0, before=0):
        self.kind, self.stored, self.deleted, self.before = kind, stored, deleted, before
        self.batches = [StoredBatch((before + 10 * at) % WRAP, 10, 100 * at) for at in range(deleted, stored)]
        self.searches, self.lookups = [], 0

    def claim(self, acknowledged, sampled, *, is_owner=True):
        samples = tuple(Sample(self.before + 10 * at, 100 * at) for at in sampled)
        return Claim("edge-1", "events", "id", Receipt(0, 7, self.before + 10 * acknowledged, samples), is_owner)

    async def count(self, claim, *, newest=None, is_rolled_back=False):
        samples = claim.receipt.samples
        newest = newest or (await self.locate(samples[-1]) if samples else Location(**self._state()))
        return await count_held(claim, newest, self, is_rolled_back=is_rolled_back)

    async def locate(self, sample):
        self.lookups += 1
        assert self.lookups < 20, "the binary search does not end"
        if sample.offset >= 100 * self.stored:
            return Location(place=Place.LOST, **self._state())
        if sample.offset < 100 * self.deleted:
            return Location(place=Place.DELETED, **self._state())
        return Location(place=Place.PRESENT, record_count=10, **self._state())

    async def is_built_in(self):
        return self.kind != "kafka"

    async def search(self, floor, ceiling):
        assert self.kind == "kafka", "a bridge may not read the built-in core's partitions"
        self.searches.append((floor, ceiling))
        batches = tuple(batch for batch in self.batches if batch.offset >= (floor or 0))
        return Found(batches, is_complete=(floor or 0) >= 100 * self.deleted)

    def _state(self):
        if self.kind != "state" or not self.stored:
            return {}
        return {"next_sequence": (self.before + 10 * self.stored) % WRAP, "last_offset": 100 * (self.stored - 1)}


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("before", [0, WRAP - 25], ids=["from the start", "sequences wrap"])
async def test_a_count_is_never_too_high_and_is_exact_where_the_cluster_has_the_evidence(kind, before):
    samplings = [(0, *middle, 4) for count in range(4) for middle in combinations((1, 2, 3), count)]
    for stored, deleted, sampled in product(range(6), range(6), samplings):
        if deleted > stored or (before and not stored):
            continue
        partition = ModelPartition(kind, stored, deleted=deleted, before=before)
        count = await partition.count(partition.claim(5, sampled)) - before
        last_left = max((at for at in sampled if at < stored), default=-1)
        proven = max(0, 10 * last_left + 10 * (last_left >= deleted))
        is_exact = kind == "state" or stored == 5 or (kind == "kafka" and deleted < stored)
        assert count == (10 * stored if is_exact else proven), (stored, deleted, sampled)


@pytest.mark.parametrize(("sampled", "count"), [((3,), NEEDS_SAMPLES), ((0,), 0)])
async def test_one_lost_sample_asks_for_the_others_unless_it_is_the_first_batch(sampled, count):
    partition = ModelPartition("kafka", 0)
    assert await partition.count(partition.claim(4, sampled)) == count


@pytest.mark.parametrize(
    ("stored", "sampled", "is_owner", "count", "searches"),
    [
        (5, (0, 3, 6, 9), True, 50, [(300, 600)]),
        (2, (0, 3), False, 20, [(0, 300)]),
        (2, (3, 6), True, 20, [(None, 300)]),
        (2, (3, 6), False, 0, []),
        (4, (0, 3, 4, 9), True, 40, []),
    ],
)
async def test_kafka_is_scanned_only_between_the_last_sample_and_the_first_lost_one(
    stored, sampled, is_owner, count, searches
):
    partition = ModelPartition("kafka", stored)
    assert await partition.count(partition.claim(10, sampled, is_owner=is_owner)) == count
    assert partition.searches == searches


async def test_a_producer_that_is_lost_whole_costs_one_more_lookup():
    partition = ModelPartition("retired", 0)
    assert await partition.count(partition.claim(10, range(10))) == 0
    assert partition.lookups == 2


async def test_batches_at_the_offset_of_a_lost_sample_or_later_are_of_another_history():
    partition = ModelPartition("kafka", 2)
    partition.batches += [StoredBatch(20, 10, 400), StoredBatch(30, 10, 500)]
    assert await partition.count(partition.claim(5, (0, 4))) == 20


@pytest.mark.parametrize("kind", ["state", "kafka"])
async def test_a_count_ends_before_a_lost_sample_although_the_producer_id_has_written_more(kind):
    partition = ModelPartition(kind, 3)
    claim = partition.claim(2, (0,))
    claim = claim._replace(receipt=claim.receipt._replace(samples=(Sample(0, 0), Sample(15, 900))))
    assert await partition.count(claim) == 15


@pytest.mark.parametrize(
    ("before", "sequence", "last_offset", "count"),
    [
        (0, 31, 299, NEEDS_SAMPLES),
        (WRAP, 30, 299, WRAP + 30),
        (WRAP, 31, 299, 31),
        (WRAP, 31, 300, NEEDS_SAMPLES),
        (WRAP - 35, 0, 299, 0),
    ],
)
async def test_a_state_beyond_a_lost_sample_counts_only_as_one_from_before_the_wrap(
    before, sequence, last_offset, count
):
    partition = ModelPartition("state", 0, before=before)
    newest = Location(place=Place.LOST, next_sequence=sequence, last_offset=last_offset)
    assert await partition.count(partition.claim(4, (3,)), newest=newest) == count


async def test_the_state_of_a_producer_id_that_may_be_anothers_counts_only_beside_a_present_sample():
    partition = ModelPartition("state", 2)
    assert await partition.count(partition.claim(4, (0,), is_owner=False)) == 20
    assert await partition.count(partition.claim(4, (3,), is_owner=False)) == NEEDS_SAMPLES
    assert await partition.count(partition.claim(4, (0, 3), is_owner=False)) == 20


@pytest.mark.parametrize(
    ("kind", "stored", "acknowledged", "is_rolled_back", "count"),
    [
        ("state", 3, 2, False, 30),
        ("kafka", 3, 2, False, 20),
        ("kafka", 3, 2, True, 30),
        ("kafka", 3, 4, False, 30),
        ("retired", 4, 4, False, 40),
    ],
)
async def test_the_batches_after_a_present_sample_are_counted(kind, stored, acknowledged, is_rolled_back, count):
    partition = ModelPartition(kind, stored, before=WRAP)
    assert await partition.count(partition.claim(acknowledged, (1,)), is_rolled_back=is_rolled_back) == WRAP + count
    assert partition.searches in ([], [(100, None)])


async def test_a_present_sample_counts_although_the_scan_finds_nothing():
    partition = ModelPartition("kafka", 3)
    partition.batches = []
    assert await partition.count(partition.claim(3, (0, 1))) == 20
    assert partition.searches == [(100, None)]


@pytest.mark.parametrize(
    ("kind", "stored", "deleted", "acknowledged", "is_owner", "count"),
    [
        ("state", 2, 0, 3, True, 20),
        ("state", 2, 0, 3, False, UNKNOWN),
        ("state", 2, 0, 0, False, 0),
        ("state", 0, 0, 3, True, 0),
        ("kafka", 2, 1, 3, True, 20),
        ("kafka", 2, 2, 3, True, UNKNOWN),
        ("kafka", 2, 0, 3, False, UNKNOWN),
        ("kafka", 0, 0, 3, True, 0),
    ],
)
async def test_a_receipt_without_samples_is_counted_only_for_the_owner_of_the_producer_id(
    *, kind, stored, deleted, acknowledged, is_owner, count
):
    partition = ModelPartition(kind, stored, deleted=deleted)
    assert await partition.count(partition.claim(acknowledged, (), is_owner=is_owner)) == count


async def test_a_sample_that_the_bridge_may_not_read_is_unknown():
    partition = ModelPartition("kafka", 3)
    assert await partition.count(partition.claim(3, (2,)), newest=Location()) == UNKNOWN


def test_a_probe_names_the_newest_sample_by_default():
    samples = Sample(0, 10), Sample(4, 20), Sample(WRAP + 5, 90)
    claim = Claim("edge-1", "events", "id", Receipt(2, 7, WRAP + 9, samples), True)
    assert claim.probe() == Probe("events", "edge-1", 2, 7, 90, 5, True)
    assert claim.probe(Sample(0, 10)) == Probe("events", "edge-1", 2, 7, 10, 0, True)
    assert claim._replace(receipt=Receipt(2, 7, 0), is_owner=False).probe() == Probe("events", "edge-1", 2, 7, NONE)


def test_only_a_lost_sample_or_a_missing_partition_shows_a_rollback():
    harmless = [CoreUnreachable("no leader"), *(Location(place=place) for place in Place if place is not Place.LOST)]
    assert not shows_rollback(harmless)
    assert shows_rollback([*harmless, None])
    assert shows_rollback([*harmless, Location(place=Place.LOST)])


@pytest.mark.parametrize(
    ("then", "now", "former", "is_deleted", "verdict"),
    [
        (("a", "t"), ("a", "t"), None, True, None),
        (("", ""), ("a", "t"), None, True, None),
        (("a", "t"), ("", ""), None, True, None),
        (("a", "t"), ("a", "u"), ["a"], True, ((0, 0), Shortfall.DELETED, "")),
        (("a", "t"), ("a", "u"), ["a"], False, ((0, 0), Shortfall.ROLLED_BACK, "")),
        (("a", "t"), ("b", "u"), ["a"], True, ((4, 6), Shortfall.MOVED, "")),
        (("a", "t"), ("b", "t"), ["b"], True, ((0, 0), Shortfall.OTHER_CLUSTER, "")),
        (("a", "t"), ("b", "u"), None, True, ((UNKNOWN, UNKNOWN), Shortfall.OTHER_CLUSTER, "no right")),
    ],
)
async def test_receipts_of_another_cluster_or_topic_hold_only_after_a_planned_move(
    then, now, former, is_deleted, verdict
):
    async def was_deleted():
        return is_deleted

    receipts, then, now = (Receipt(0, 7, 4), Receipt(1, 7, 6)), Origin(*then), Origin(*now)
    known = {"former_clusters": former, "was_deleted": was_deleted, "unknown_reason": "no right"}
    assert await judge_origin(receipts, then, now, **known) == verdict

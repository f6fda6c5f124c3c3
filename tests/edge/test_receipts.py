"""Receipts stay small and true, however long an edge runs and however often it starts."""

import json
from random import Random

import pytest

from tidegate_edge.event_log import RecordedBatch
from tidegate_edge.event_log.resend.receipts import (
    EXTRA_PER_PARTITION,
    MARKS_MAX,
    NO_OFFSET,
    TRAILS_MAX,
    Acknowledgement,
    Place,
    Receipts,
)
from tidegate_wire.uplink.messages import Hello, UplinkMessageError, Welcome
from tidegate_wire.uplink.receipts import SAMPLES_MAX, Receipt, ReceiptAnswer, Sample, StreamReceipts


def after(receipts, producer, records, first, ack):
    before, count = records.start, len(records)
    batch = RecordedBatch.of("events", [1, 1, 0, 0, first, first + count - 1, producer, 0, before % 2**31, count, 0, 0])
    return receipts.after(batch, Acknowledgement(*ack), count, first + count - 1)


def test_every_sample_is_a_real_batch_and_the_limits_hold_for_years():
    chance, receipts, sequence, batches = Random(1), Receipts(), 1, set()
    for producer in range(150):
        records = 0
        for _ in range(chance.choice([1, 2, 60])):
            count = chance.randrange(1, 9)
            offset = NO_OFFSET if chance.random() < 0.1 else 2 * sequence
            receipts = after(
                receipts, producer, range(records, records + count), sequence, (offset, 200_000 * sequence)
            )
            batches.add((producer, Sample(records, offset)))
            records, sequence = records + count, sequence + count
            asked = receipts.trails[-1].receipt(with_all_samples=True)
            assert asked.records == records
            assert {(producer, sample) for sample in asked.samples} <= batches
    assert len(receipts.trails) == TRAILS_MAX + EXTRA_PER_PARTITION
    assert receipts.unproven_last == receipts.trails[0].marks[0].sequence
    assert sum(len(trail.marks) - 3 for trail in receipts.trails) <= MARKS_MAX + EXTRA_PER_PARTITION
    assert len(json.dumps(receipts.stored, separators=(",", ":"))) < 16_000


def test_a_batch_changes_only_the_head_until_a_mark_is_due():
    stored = after(Receipts(), 7, range(5), 1, (100, 1))._replace(is_stored=True)
    newest = after(after(stored, 7, range(5, 10), 6, (105, 1)), 7, range(10, 15), 11, (110, 1))
    assert newest.is_stored
    assert Receipts.decode(json.loads(json.dumps(stored.stored)), newest.fresh_marks) == newest
    assert not after(newest, 7, range(15, 20), 16, (115, 3_600_000)).is_stored


def test_records_are_counted_on_where_base_sequences_wrap():
    receipts = after(Receipts(), 7, range(2**31 - 3, 2**31 + 2), 1, (100, 1))
    assert after(receipts, 7, range(2**31 + 2, 2**31 + 7), 6, (105, 1)).trails[0].records == 2**31 + 7


def test_receipts_of_another_cluster_are_not_continued():
    receipts = after(Receipts(Place("a", "")), 7, range(5), 1, (100, 1))
    assert receipts.at(Place("a", "topic")).trails == receipts.at(Place()).trails == receipts.trails
    assert receipts.at(Place("b", "")) == Receipts(Place("b", ""))


def test_receipts_and_verdicts_cross_the_link_within_a_limit():
    def hello(count):
        receipts = StreamReceipts("ab" * 16, (Receipt(0, 2**52, 9, (Sample(4, 2**50),)),) * count)
        return Hello(edge="e", session="s", streams=("x",), wants_producer_id=False, receipts={"x": receipts})

    assert Hello.decode(hello(3).encode()) == hello(3)
    with pytest.raises(UplinkMessageError, match="more than"):
        Hello.decode(hello(SAMPLES_MAX).encode())
    limits = {"batch_bytes_max": 1, "window_batches_max": 1}
    verdicts = {"x": ReceiptAnswer((4, -1), reason="no right to read")}
    welcome = Welcome(session="s", producer_id=None, producer_epoch=0, streams=(), verdicts=verdicts, **limits)
    assert Welcome.decode(welcome.encode()) == welcome


def test_an_idle_partition_keeps_its_receipt_however_often_the_edge_starts():
    idle = after(Receipts(), 0, range(1), 1, (0, 1)).trails[0]._replace(partition=1)
    receipts = Receipts(trails=(idle,))
    for producer in range(1, 2 * TRAILS_MAX):
        receipts = after(receipts, producer, range(1), producer + 1, (producer, 1))
    assert len(receipts.trails) == TRAILS_MAX + 2 * EXTRA_PER_PARTITION
    assert idle in receipts.trails

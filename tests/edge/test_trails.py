"""Tests how a stream's receipts follow its stored batches, a loss in the core, and a restore."""

import json
from dataclasses import replace

import pytest

from tests.edge.window_script import a_batch
from tidegate_edge.event_log.resend.receipts import (
    EXTRA_PER_PARTITION,
    FORMER_MAX,
    INHERITED,
    MARK_INTERVAL_MS,
    MARK_INTERVAL_RECORDS,
    MARKS_MAX,
    NO_OFFSET,
    TRAILS_MAX,
    Acknowledgement,
    Former,
    Mark,
    Place,
    Receipts,
    Trail,
)
from tidegate_wire.uplink.receipts import Receipt, Sample

HERE, ELSEWHERE = Place("a", "topic"), Place("b", "other topic")
START, FIRST, SECOND = Mark(10, 99, 5), Mark(20, 109, 5, 10, 500), Mark(30, 209, 6, 10, 600)
TRAIL = Trail(9, 0, 4, (START, FIRST, SECOND))
FORMER = Former(ELSEWHERE, (TRAIL,))
STORED = Receipts(HERE, (TRAIL,), 50, FORMER, is_stored=True)


def after(receipts, base, offset=700, received_ms=7, records=10, **fields):
    """Store a batch whose events begin at the sequence `10 * base`."""
    batch = replace(a_batch(base // 10, base=base), device_partitions=4, **fields)
    return receipts.after(batch, Acknowledgement(offset, received_ms), records, batch.first_sequence + records - 1)


def with_marks(*marks, **fields):
    return STORED._replace(trails=(TRAIL._replace(marks=marks),), **fields)


def short_trail(producer_id, partition=0):
    return Trail(producer_id, partition, 0, tuple(Mark(records, producer_id + records) for records in range(3)))


def test_a_receipt_has_each_known_sample_once():
    trail = TRAIL._replace(marks=(*TRAIL.marks, Mark(35, 214, 6, 15, 600)))
    assert trail.receipt(with_all_samples=True) == Receipt(0, 9, 35, (Sample(10, 500), Sample(20, 600)))
    assert TRAIL.receipt(with_all_samples=False) == Receipt(0, 9, 30, (Sample(20, 600),))


@pytest.mark.parametrize(("records", "marks"), [(0, (START, FIRST)), (19, (START, FIRST)), (20, (FIRST, SECOND))])
def test_a_record_lies_between_two_marks(records, marks):
    assert TRAIL.around(records) == marks


def test_a_truncated_trail_keeps_the_newest_sample_that_the_core_still_has():
    assert TRAIL.cut(30, 209) == TRAIL
    assert TRAIL.cut(23, 202) == TRAIL._replace(marks=(START, FIRST, Mark(23, 202, 5, 13, 500)))
    assert TRAIL.cut(20, 109).marks == (START, FIRST)
    assert TRAIL.cut(10, 99) is TRAIL.cut(9, 98) is None


def test_a_first_batch_begins_a_trail_for_its_producer_and_partition():
    assert after(STORED._replace(trails=()), 10, 500, 5) == with_marks(START, FIRST, is_stored=False)
    for fields in ({"partition": 1}, {"producer_id": 8}):
        begun = after(STORED, 30, **fields)
        assert begun.trails[0] == TRAIL
        assert [trail.records for trail in after(begun, 30, records=5).trails] == [35, 40]


def test_only_the_newest_mark_changes_with_further_batches():
    third = after(STORED, 30)
    assert third == with_marks(*TRAIL.marks, Mark(40, 309, 7, 10, 700), fresh=(0,))
    assert after(third, 40, 800, records=1) == with_marks(*TRAIL.marks, Mark(41, 400, 7, 1, 800), fresh=(0,))


def test_a_base_sequence_that_has_wrapped_continues_the_count():
    receipts = with_marks(START, SECOND._replace(records=2**31 + 30))
    assert after(receipts, 30).trails[0].records == 2**31 + 40


def test_a_batch_that_is_covered_already_changes_nothing():
    assert after(STORED, 10) == after(STORED, 20) == STORED


def test_a_batch_that_is_settled_after_later_ones_moves_the_start_of_the_trail():
    expected = with_marks(Mark(0, -1, 7), Mark(10, 9, 7, 10, 700), FIRST, SECOND, is_stored=False)
    assert after(STORED, 0) == expected


@pytest.mark.parametrize(
    ("offset", "received_ms", "mark"), [(NO_OFFSET, 7, Mark(40, 309, 7, 20, 600)), (700, 0, Mark(40, 309, 6, 10, 700))]
)
def test_an_unknown_offset_or_time_is_taken_from_the_batch_before(offset, received_ms, mark):
    assert after(STORED, 30, offset, received_ms).trails[0].marks[-1] == mark


@pytest.mark.parametrize(
    ("received_ms", "records", "is_kept"),
    [
        (6 + MARK_INTERVAL_MS - 1, MARK_INTERVAL_RECORDS - 11, False),
        (6 + MARK_INTERVAL_MS, 1, True),
        (7, MARK_INTERVAL_RECORDS - 10, True),
    ],
)
def test_a_mark_is_kept_after_an_interval(received_ms, records, is_kept):
    receipts = after(after(with_marks(START, SECOND), 30), 40, received_ms=received_ms, records=records)
    assert (receipts.is_stored, len(after(receipts, 40 + records).trails[0].marks)) == (not is_kept, 3 + is_kept)


def test_receipts_are_read_back_from_meta_and_the_head_page():
    stored = STORED._replace(trails=(short_trail(1), TRAIL))
    receipts = after(stored, 30, received_ms=6)
    decoded = Receipts.decode(json.loads(json.dumps(stored.stored)), receipts.fresh_marks)
    assert repr(decoded) == repr(receipts)


def test_receipts_continue_in_a_place_that_is_only_described_more_or_less_fully():
    for place in (HERE, Place(), Place("a", ""), Place("", "topic")):
        assert STORED.at(place) == STORED
        assert STORED._replace(place=place).at(HERE) == STORED._replace(is_stored=place == HERE)
    for place in (ELSEWHERE, Place("b", ""), Place("a", "new topic")):
        assert STORED.at(place) == Receipts(place, former=FORMER)


def test_former_trails_are_the_longest_own_ones_of_one_place():
    shorter, rewritten, other = TRAIL.cut(20, 109), TRAIL._replace(device_partitions=2), TRAIL._replace(partition=1)
    inherited = Trail(3, 0, INHERITED, TRAIL.marks)
    assert FORMER.adding(ELSEWHERE, [shorter, inherited, other]) == Former(ELSEWHERE, (TRAIL, other))
    assert FORMER.adding(ELSEWHERE, [rewritten]).trails == (rewritten,)
    assert FORMER.adding(HERE, [shorter]) == Former(HERE, (shorter,))


def test_the_oldest_former_trails_are_forgotten():
    trails = tuple(short_trail(producer_id, producer_id % 2) for producer_id in range(50))
    assert Former().adding(HERE, trails).trails == trails[-FORMER_MAX - 2 * EXTRA_PER_PARTITION :]


def test_regained_trails_replace_their_shorter_versions_and_are_the_newest():
    others = (TRAIL._replace(partition=1), short_trail(1))
    receipts = Receipts(HERE, (TRAIL.cut(20, 109), *others))
    assert receipts.regaining(HERE, [TRAIL]) == Receipts(HERE, (*others, TRAIL))
    assert receipts.regaining(ELSEWHERE, [TRAIL]) == Receipts(ELSEWHERE, (TRAIL,))


@pytest.mark.parametrize(
    ("partition", "producer_id", "records", "offset", "known"),
    [(0, 9, 31, 601, 30), (0, 9, 30, 601, None), (0, 8, 31, 600, None), (0, 8, 31, 601, 0), (1, 9, 31, 0, 0)],
)
def test_only_what_is_newer_than_the_own_trails_is_inherited(partition, producer_id, records, offset, known):
    receipt = Receipt(partition, producer_id, records, (Sample(0, -5), Sample(1, -5), Sample(records - 4, offset)))
    inherited = Trail(producer_id, partition, INHERITED, (Mark(known, 299), Mark(records, 400, 0, 4, offset)))
    trails = STORED.inheriting([Receipt(0, 1, 5), receipt], 300, 400).trails
    assert trails == ((TRAIL,) if known is None else (TRAIL, inherited))


def test_an_inherited_trail_is_not_continued():
    inherited = TRAIL._replace(device_partitions=INHERITED)
    trails = after(Receipts(HERE, (TRAIL, inherited)), 30).trails
    assert [trail.records for trail in trails] == [30, 30, 40]


@pytest.mark.parametrize(("excess", "unproven_last"), [(-1, 0), (0, 0), (2, 4)])
def test_the_events_of_forgotten_trails_are_unproven(excess, unproven_last):
    count = TRAILS_MAX + 2 * EXTRA_PER_PARTITION
    idle, *busy = short_trail(0, 1), *(short_trail(producer_id) for producer_id in range(1, count + excess))
    assert Receipts().with_trails((idle, *busy)) == Receipts(
        trails=(idle, *busy[max(0, excess) :]), unproven_last=unproven_last
    )


def test_old_marks_are_thinned_out_more_than_recent_ones():
    def sequences_left(*lists):
        trails = (Trail(at, 0, 0, tuple(Mark(end, end) for end in ends)) for at, ends in enumerate(lists))
        return [[mark.sequence for mark in trail.marks] for trail in Receipts().with_trails(tuple(trails)).trails]

    full = list(range(1_000, 1_000 + MARKS_MAX + EXTRA_PER_PARTITION + 3))
    assert sequences_left([0, 1], full) == [[0, 1], full]
    assert sequences_left([0, 1, 2, 3], full) == [[0, 1, 3], full]
    assert sequences_left([0, 1, 2, 900], full) == [[0, 1, 2, 900], full[:2] + full[3:]]
    # In `full`, the smallest gap for its age is 2 of 56 sequences. That equals 20 of 560, and exceeds 20 of 561.
    assert sequences_left(full, [0, 497, 498, 517]) == [full[:2] + full[3:], [0, 497, 498, 517]]
    assert sequences_left(full, [0, 496, 498, 516]) == [full, [0, 496, 516]]
    assert sequences_left([0, 497, 498, 517], full) == [[0, 497, 517], full]

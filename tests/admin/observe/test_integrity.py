"""Tests the integrity check: missing, duplicate and reordered events, what explains them, and what can't be judged."""

import itertools
import random
from collections.abc import Iterable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tidegate_admin.observe.state.integrity import GAP_SETTLES_S, PAIRS_MAX, RANGES_MAX, AuditResult, Integrity
from tidegate_admin.observe.state.sequences import SequenceSet

STREAM = "events"
_clock = itertools.count(1_000.0, GAP_SETTLES_S + 1)


def _read(integrity: Integrity, sequences: Iterable[int], partition: int = 0, edge: str = "oslo-1") -> None:
    for sequence in sequences:
        integrity.read(STREAM, partition, edge, sequence)


def _settled(integrity: Integrity, *, stored: int | None = None, backlog: int = 0) -> AuditResult:
    """What is found once everything had time to come; the edge reports meanwhile, if there is something to report."""
    for _ in range(5):
        if stored is not None:
            integrity.reported("oslo-1", STREAM, stored, backlog)
        integrity.settle(next(_clock))
    (found,) = integrity.findings()
    return found


def _wrong(found: AuditResult) -> tuple[int, int, int]:
    return found.gaps, found.doubles, found.out_of_order


@given(st.lists(st.tuples(st.integers(1, 60), st.integers(0, 5)), max_size=60))
def test_ranges_hold_what_a_set_holds(added: list[tuple[int, int]]) -> None:
    ranges, numbers = SequenceSet(), set[int]()
    for first, more in added:
        new = set(range(first, first + more + 1))
        assert ranges.add_range(first, first + more) == (not new <= numbers)
        numbers |= new
    held = {
        number for first, last in zip(ranges.firsts, ranges.lasts, strict=True) for number in range(first, last + 1)
    }
    assert held == numbers
    assert all(last + 1 < first for last, first in zip(ranges.lasts, ranges.firsts[1:], strict=False))
    assert {number for number in range(70) if number in ranges} == numbers
    missing = set(range(min(numbers, default=0), max(numbers, default=0))) - numbers
    assert {number for first, last in ranges.gaps() for number in range(first, last + 1)} == missing
    assert ranges.overlap(5, 40) == len(numbers & set(range(5, 41)))


def test_everything_once_and_in_order_is_fine() -> None:
    integrity = Integrity()
    _read(integrity, range(501, 1_501))
    found = _settled(integrity)
    assert (found.read, found.read_from, found.read_to) == (1_000, 501, 1_500)
    assert _wrong(found) == (0, 0, 0)


def test_a_missing_number_counts_once_what_came_after_it_has_settled() -> None:
    integrity = Integrity()
    integrity.settle(0.0)
    _read(integrity, (1, 2, 3, 7, 8))
    (found,) = integrity.findings()
    assert found.gaps == 0, "it may be on its way"
    assert _settled(integrity).gaps == 3


def test_a_late_event_is_no_gap_and_out_of_order_only_within_its_partition() -> None:
    integrity = Integrity()
    _read(integrity, (1, 2, 5), partition=0)
    _read(integrity, (3, 4), partition=1)
    assert _wrong(_settled(integrity)) == (0, 0, 0)
    integrity = Integrity()
    _read(integrity, (1, 2, 4, 3), partition=0)
    assert _wrong(_settled(integrity)) == (0, 0, 1)


def test_an_event_that_is_read_again_is_a_double_and_not_also_out_of_order() -> None:
    integrity = Integrity()
    _read(integrity, (1, 2, 3, 4, 2, 3, 5))
    found = _settled(integrity)
    assert _wrong(found) == (0, 2, 0)
    assert found.read == 5


def test_a_loss_record_explains_a_gap_whenever_it_comes() -> None:
    integrity = Integrity()
    integrity.lost("oslo-1", STREAM, 100, 199)
    _read(integrity, (*range(50, 100), *range(200, 250), *range(300, 310)))
    found = _settled(integrity)
    assert (found.gaps, found.lost) == (50, 100)
    integrity.lost("oslo-1", STREAM, 250, 299)
    found = _settled(integrity)
    assert (found.gaps, found.lost) == (0, 150)


def test_a_loss_record_that_covers_events_which_came_after_all_is_no_loss() -> None:
    integrity = Integrity()
    integrity.lost("oslo-1", STREAM, 10, 30)
    _read(integrity, (*range(1, 21), *range(31, 40)))
    found = _settled(integrity)
    assert (found.gaps, found.lost) == (0, 10)


def test_partitions_that_were_begun_in_the_middle_leave_no_gaps_before_their_first_numbers() -> None:
    integrity = Integrity()
    _read(integrity, (100, 103, 106), partition=0)
    _read(integrity, (5_001, 5_002), partition=1)
    integrity.live(STREAM)
    _read(integrity, (5_003, 5_005), partition=0)
    found = _settled(integrity, stored=5_005)
    assert _wrong(found) == (1, 0, 0), "5004 alone is missing"


def test_a_partition_that_gets_its_first_event_later_does_not_excuse_what_was_missing_before() -> None:
    integrity = Integrity()
    _read(integrity, (1, 2, 3), partition=0)
    integrity.live(STREAM)
    _read(integrity, (5, 6, 7), partition=0)
    _read(integrity, (8,), partition=1)
    assert _wrong(_settled(integrity, stored=8)) == (1, 0, 0)


def test_where_one_of_several_partitions_stands_still_nothing_counts_that_the_core_may_not_have_yet() -> None:
    integrity = Integrity()
    integrity.live(STREAM)
    _read(integrity, (1, 3), partition=0)
    _read(integrity, (2,), partition=1)
    _read(integrity, (5, 7, 9), partition=0)  # 4, 6 and 8 wait at the edge, for a leader of partition 1
    assert _wrong(_settled(integrity)) == (0, 0, 0), "the edge has said nothing"
    assert _wrong(_settled(integrity, stored=9, backlog=3)) == (0, 0, 0)
    assert _wrong(_settled(integrity, stored=9, backlog=1)) == (2, 0, 0)
    assert _wrong(_settled(integrity, stored=9, backlog=0)) == (3, 0, 0)


def test_while_partitions_are_read_one_after_the_other_for_the_first_time_nothing_is_missing() -> None:
    integrity = Integrity()
    _read(integrity, range(1, 1_000, 2), partition=0)
    _read(integrity, (2, 4), partition=1)
    assert _wrong(_settled(integrity, stored=1_000)) == (0, 0, 0)
    _read(integrity, range(6, 1_000, 2), partition=1)
    integrity.live(STREAM)
    assert _wrong(_settled(integrity, stored=1_000)) == (0, 0, 0)


def test_what_retention_deleted_before_it_was_read_is_no_gap() -> None:
    integrity = Integrity()
    _read(integrity, range(1, 100))
    integrity.live(STREAM)
    integrity.skipped(STREAM, 0)
    _read(integrity, range(5_000, 5_010))
    assert _wrong(_settled(integrity)) == (0, 0, 0)
    _read(integrity, (5_011,))
    assert _wrong(_settled(integrity)) == (1, 0, 0)


def test_a_stream_that_was_deleted_begins_anew() -> None:
    integrity = Integrity()
    _read(integrity, range(1, 100))
    integrity.forget(STREAM)
    assert integrity.findings() == ()
    _read(integrity, range(1, 10))
    assert _wrong(_settled(integrity)) == (0, 0, 0)


def test_memory_is_bounded_and_gaps_that_were_given_up_still_count() -> None:
    integrity = Integrity()
    integrity.lost("oslo-1", STREAM, 2, 2)
    _read(integrity, range(1, 40_000, 2))  # every second one is missing
    found = _settled(integrity)
    assert (found.gaps, found.lost) == (19_998, 1)
    assert len(integrity._pairs["oslo-1", STREAM].seen.firsts) <= RANGES_MAX
    _read(integrity, (4,))  # so old that nobody knows whether it was read
    assert _settled(integrity).doubles == 0


@pytest.mark.slow
def test_only_so_many_edges_and_streams_are_followed() -> None:
    integrity = Integrity()
    for number in range(PAIRS_MAX + 10):
        integrity.read(STREAM, 0, f"edge-{number}", 1)
        integrity.lost(f"other-{number}", STREAM, 1, 1)
    assert len(integrity.findings()) <= PAIRS_MAX


@pytest.mark.parametrize("seed", range(20))
def test_what_is_found_is_what_was_done_to_the_events(seed: int) -> None:
    """Events spread over partitions, some left out, some doubled; then every finding is exact."""
    chance = random.Random(seed)
    partitions, count = chance.randint(1, 4), 2_000
    missing = set(chance.sample(range(2, count), 20))
    lost = set(list(missing)[:5])
    doubled = 0
    queues: list[list[int]] = [[] for _ in range(partitions)]
    for sequence in range(1, count + 1):
        if sequence in missing:
            continue
        target = queues[sequence % partitions]
        target.append(sequence)
        if chance.random() < 0.01:
            target.append(sequence)
            doubled += 1
    integrity = Integrity()
    integrity.live(STREAM)
    for sequence in lost:
        integrity.lost("oslo-1", STREAM, sequence, sequence)
    firsts = [queue[0] for queue in queues]
    while any(queues):
        index = chance.choice([index for index, queue in enumerate(queues) if queue])
        run = chance.randint(1, 50)
        _read(integrity, queues[index][:run], partition=index)
        del queues[index][:run]
    found = _settled(integrity, stored=count)
    floor = firsts[0] if partitions == 1 else min(firsts)
    assert found.read == count - len(missing)
    assert found.doubles == doubled
    assert found.out_of_order == 0
    assert found.gaps + found.lost <= len(missing)
    assert found.gaps + found.lost >= len([number for number in missing if number > floor + 100])


def test_nothing_is_compared_while_the_core_has_less_than_the_edge_gave_it() -> None:
    integrity = Integrity()
    _read(integrity, range(1, 101))
    integrity.live(STREAM)
    assert not _settled(integrity).compared, "the edge has not reported"
    assert _settled(integrity, stored=100).compared
    integrity.put_back(STREAM, 0)
    _read(integrity, range(1, 61))
    assert not _settled(integrity, stored=100).compared
    _read(integrity, [101])
    integrity.settle(next(_clock))
    assert not integrity.findings()[0].compared, "the gap may yet be explained"
    assert _wrong(_settled(integrity, stored=101)) == (40, 0, 0)


@pytest.mark.parametrize("first_read", [1, 171])
@pytest.mark.parametrize("partitions", [1, 3])
def test_of_a_restored_edge_only_the_backups_backlog_came_again(first_read: int, partitions: int) -> None:
    integrity = Integrity()
    for numbers, day_ms in ((range(first_read, 201), 1_000), (range(51, 101), 1_000), (range(101, 271), 9_000)):
        for number in numbers:
            integrity.read(STREAM, number % partitions, "oslo-1", number, day_ms + number)
    integrity.live(STREAM)
    found = _settled(integrity, stored=270)
    assert (found.restored, found.resent, found.compared, _wrong(found)) == (True, 50, True, (0, 0, 0))
    integrity.read(STREAM, 270 % partitions, "oslo-1", 270, 9_270)
    assert _settled(integrity).doubles == 1

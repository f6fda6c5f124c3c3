"""Tests the restart backoff, the sequence check and the status line's rates of `tidegate dev`."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tidegate_devtools.dev.data_dir import Stored
from tidegate_devtools.dev.environment import StatusLine
from tidegate_devtools.dev.process_supervisor import RESTART_S, STEADY_S, Restarts
from tidegate_devtools.dev.verifying_consumer import SequenceCheck


def test_pauses_double_up_to_a_limit_and_start_over_after_a_steady_run() -> None:
    restarts = Restarts()
    pauses = [restarts.after(0.1) for _ in range(9)]
    assert pauses[:3] == [RESTART_S.first, 2 * RESTART_S.first, 4 * RESTART_S.first]
    assert pauses == sorted(pauses)
    assert pauses[-1] == RESTART_S.longest
    assert restarts.after(STEADY_S) == RESTART_S.first
    assert restarts.count == 10


DEVICES = ("a", "b", "c")


@given(begin=st.integers(1, 50), count=st.integers(0, 60), rng=st.randoms(use_true_random=False))
def test_partitions_read_side_by_side_in_order_are_no_fault(begin: int, count: int, rng: object) -> None:
    check = SequenceCheck(begin)
    partitions = [[n for n in range(1, begin + count) if n % 3 == part] for part in range(3)]
    while any(partitions):
        part = rng.choice([index for index in range(3) if partitions[index]])  # type: ignore[attr-defined] # a Random
        check.take(DEVICES[part], partitions[part].pop(0))
    assert check.faults(begin + count - 1) == []
    assert check.read == count
    assert check.through == begin + count - 1


@given(st.integers(1, 30), st.data())
def test_each_loss_double_and_swap_is_counted(count: int, data: st.DataObject) -> None:
    numbers = list(range(1, count + 1))
    lost = data.draw(st.sets(st.sampled_from(numbers)))
    kept = [number for number in numbers if number not in lost]
    doubled = data.draw(st.sets(st.sampled_from(kept))) if kept else set()
    check = SequenceCheck(1)
    for number in kept:
        check.take("a", number)
    for number in sorted(doubled):
        check.take("a", number)
    expected = [f"{len(lost):,} lost"] if lost else []
    expected += [f"{len(doubled):,} duplicated"] if doubled else []
    assert check.faults(count) == expected


def test_an_older_event_of_the_same_device_behind_a_newer_one_is_out_of_order() -> None:
    check = SequenceCheck(1)
    for device, sequence in (("a", 2), ("b", 1), ("a", 4), ("b", 5), ("a", 3)):
        check.take(device, sequence)
    assert check.faults(5) == ["1 read out of order"]


def test_what_was_stored_before_is_not_looked_at_and_what_comes_later_not_missed() -> None:
    check = SequenceCheck(10)
    check.take("a", 9)
    check.take("a", 12)
    assert check.read == 1
    assert check.faults(9) == []
    assert check.faults(12) == ["2 lost"]


def test_the_line_at_the_bottom_shows_rates_of_the_last_seconds() -> None:
    line = StatusLine()
    assert line.text().plain == ""
    for second in range(20):
        line.take(
            Stored(last_sequence=1000 + 40 * second, buffered=10 * second), float(second), down=(), cut=second > 5
        )
    assert line.rates() == pytest.approx((40.0, 30.0))
    assert "40/s edges  190 waiting" in line.text().plain
    assert "✂" in line.text().plain
    line.take(Stored(), 20.0, down=["core-2"], cut=False)
    assert "down: core-2" in line.text().plain

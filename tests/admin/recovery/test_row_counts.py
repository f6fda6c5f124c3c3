"""Tests which differences between two dumps count as a loss."""

import pytest

from tidegate_admin.recovery.backup.database.row_counts import lost_rows, retention_start_ms
from tidegate_runtime.disks.rates import DAY_MS


def counted(days, rows=100, kept_from_day=0):
    return {"readings": {"days": [[int(day * DAY_MS), rows] for day in days], "kept_from_ms": kept_from_day * DAY_MS}}


MONTH = counted(range(30))
LOSSES = {
    "emptied": (MONTH, counted([])),
    "emptied, and a week reloaded": (MONTH, counted(range(23, 31))),
    "emptied, and refilled with more": (MONTH, counted([30], rows=9000)),
    "emptied and refilled on its first day": (counted([0.2]), counted([0.5], rows=500)),
    "a week deleted in the middle": (MONTH, counted([*range(10), *range(17, 31)])),
    "half of the sensors deleted": (MONTH, counted(range(31), rows=50)),
    "a day refilled with as many rows": (counted([0.2]), counted([0.5])),
    "the first day that is kept": (counted([5]), counted([], kept_from_day=5)),
    "more than a tenth": (MONTH, counted(range(30), rows=89)),
    "more deleted than has expired": (MONTH, counted(range(28, 31), kept_from_day=23)),
}
ORDINARY = {
    "another day": (MONTH, counted(range(31))),
    "a site's backlog": (MONTH, counted(range(30), rows=150)),
    "a new retention": (MONTH, counted([23.5, *range(24, 31)], kept_from_day=23.5)),
    "everything has expired": (MONTH, counted([], kept_from_day=30)),
    "the user deletes the oldest day": (MONTH, counted(range(1, 31))),
    "each day's first sensor deleted": (MONTH, counted([day + 0.1 for day in range(31)], rows=98)),
    "a tenth": (MONTH, counted(range(30), rows=90)),
    "a day that began at noon": (counted([0.5], rows=100), counted([0.5], rows=95)),
    "always empty": (counted([]), counted([])),
    "a new sink": ({}, MONTH),
    "an uninstalled sink": (MONTH, {}),
}


@pytest.mark.parametrize("case", [*LOSSES, *ORDINARY])
def test_a_loss_is_told_from_ordinary_changes(case):
    old, new = (LOSSES | ORDINARY)[case]
    assert list(lost_rows(new, old)) == (["readings"] if case in LOSSES else [])


@pytest.mark.parametrize(
    ("days", "retention_days", "today", "start_day"),
    [([3.25, 9.25], 2, 9.5, 7.5), ([3.25, 9.25], 2, 50, 8), ([3, 9], 2, 9, 7), ([], 2, 50, -2), ([9], None, 9, 0)],
)
def test_a_retention_counts_from_now_or_from_the_end_of_the_newest_day(days, retention_days, today, start_day):
    counts = counted(days)["readings"]["days"]
    assert retention_start_ms(counts, retention_days, int(today * DAY_MS)) == start_day * DAY_MS


@pytest.mark.parametrize("today", [30.5, 1000])
def test_a_fast_clock_does_not_pass_a_loss_off_as_retention(today):
    new = counted([*range(10), *range(17, 31), 5000])
    new["readings"]["kept_from_ms"] = retention_start_ms(new["readings"]["days"], 25, int(today * DAY_MS))
    assert lost_rows(new, MONTH) == {"readings": 700}

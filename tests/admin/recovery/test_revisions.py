"""How a server numbers its changes, and how it recognises that it was rolled back."""

import pytest

from tidegate_admin.recovery.backup.revisions import (
    REMEMBERED_MAX,
    LostRevision,
    is_lost,
    newest_lost,
    with_next_revision,
    without_lost,
)


@pytest.mark.parametrize(
    ("issued", "now_ms", "expected"),
    [([], 500, [500]), ([], 0, [1]), ([100, 200, 300], 500, [100, 200, 300, 500]), ([100], 50, [100, 101])],
)
def test_a_revision_is_the_time_unless_the_clock_was_set_back(issued, now_ms, expected):
    assert with_next_revision(issued, now_ms) == expected


def test_a_server_forgets_its_oldest_revisions_without_taking_them_for_lost():
    issued = []
    for now_ms in range(1, 1_001):
        issued = with_next_revision(issued, now_ms)
    assert issued == list(range(1_000 - REMEMBERED_MAX, 1_001))
    assert not any(is_lost(revision, issued) for revision in range(1_001))


def test_a_revision_stays_lost_after_the_server_has_issued_a_higher_one():
    found = [revision for revision in (50, 100, 101, 200, 300, 400, 500) if is_lost(revision, [100, 200, 400])]
    assert found == [101, 300, 500]


def test_a_machine_that_has_issued_nothing_has_lost_nothing():
    assert not is_lost(300, [])


def test_of_several_folders_the_first_one_with_the_highest_lost_revision_is_remembered():
    issued, known = [100, 400], LostRevision(300, "/nas")
    assert newest_lost(None, 400, "/nas", issued) is None
    assert newest_lost(None, 300, "/nas", issued) == known
    assert [newest_lost(known, revision, "/usb", issued) for revision in (299, 300, 400)] == [known] * 3
    assert newest_lost(known, 301, "/usb", issued) == (301, "/usb")


@pytest.mark.parametrize("before", [[], [100, 200], [100, 400]])
def test_after_giving_a_lost_revision_up_the_server_ranks_above_it_and_misses_nothing(before):
    issued = with_next_revision(without_lost(before, LostRevision(300, "/nas")), now_ms=0)
    assert all(issued[-1] > revision and not is_lost(revision, issued) for revision in (*before, 250, 300))

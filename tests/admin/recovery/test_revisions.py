"""How a server numbers its changes, and how it recognises that it was rolled back."""

import pytest

from tidegate_admin.recovery.backup.revisions import REMEMBERED_MAX, is_lost, with_next_revision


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

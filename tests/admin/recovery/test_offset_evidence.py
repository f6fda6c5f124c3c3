"""At which offset a restored node continues, given the marks that could be read. Nothing here does I/O."""

from pathlib import Path

import pytest

from tidegate_admin.recovery.offset_evidence import (
    HAD_SEVERAL_NODES,
    HAS_SEVERAL_NODES,
    NO_SOURCE,
    WAS_LARGE_BEFORE,
    WRONG_CLOCK,
    Evidence,
    NextOffset,
    mark_to_remember,
)
from tidegate_core.cluster.backup import NodeCopy
from tidegate_core.log.leaps import CLOCK_MIN_MS, CLOCK_OFFSET_MIN, Mark

BACKUP_MS = 1_800_000_000_000
NOW_MS = BACKUP_MS + 60_000
SMALL, LARGE = Mark(1_060_005_000, NOW_MS), Mark(1000 * NOW_MS, NOW_MS)


def node(time_ms=BACKUP_MS, replicas=(1,)):
    placement = {"events-0": ("id", [1]), "events-1": ("id", replicas)}
    return NodeCopy(cluster_id="ours", node_id=1, time_ms=time_ms, placement=placement)


def evidence_of(copy, offset=5000):
    evidence = Evidence(copy)
    assert evidence.add_backup(Path("restored"), copy, Mark(offset, copy.time_ms))
    return evidence


def choose(evidence, now_ms=NOW_MS):
    return evidence.choose(now_ms, has_data=True, has_all_backups=True)


@pytest.mark.parametrize(("has_data", "has_all_backups"), [(True, True), (True, False), (False, True), (False, False)])
def test_the_jump_is_small_if_the_data_or_all_backups_show_the_earlier_restores(has_data, has_all_backups):
    chosen = evidence_of(node()).choose(NOW_MS, has_data=has_data, has_all_backups=has_all_backups)
    assert chosen == (NextOffset(SMALL) if has_data or has_all_backups else NextOffset(LARGE, NO_SOURCE))


def test_only_the_restored_cluster_is_evidence():
    assert [Evidence(node()).concerns(cluster_id) for cluster_id in ("ours", "theirs", "")] == [True, False, False]


def test_the_jump_passes_every_newer_backup_and_every_earlier_jump():
    evidence = evidence_of(node())
    evidence.add_backup(Path("newer"), node(NOW_MS), Mark(2 * 10**9, NOW_MS))
    assert choose(evidence) == NextOffset(Mark(3 * 10**9, NOW_MS))
    evidence.jumps.append(Mark(7 * 10**9, NOW_MS - 1000))
    assert choose(evidence) == NextOffset(Mark(7_001_000_000, NOW_MS))


@pytest.mark.parametrize("mark", [None, Mark(10**9, BACKUP_MS - 1)])
def test_a_backup_without_a_mark_of_its_own_makes_the_jump_large(mark):
    evidence = evidence_of(node())
    assert evidence.add_backup(Path("old"), node(), mark) is False
    assert choose(evidence) == NextOffset(LARGE, "an earlier version made old, and may have restored it")


def test_an_unreadable_file_makes_the_jump_large_and_the_first_gap_is_reported():
    evidence = evidence_of(node())
    for name in ("first", "second"):
        evidence.add_unreadable(Path(name))
    chosen = evidence.choose(NOW_MS, has_data=False, has_all_backups=False)
    assert chosen == NextOffset(LARGE, "first is damaged or can't be read")


def test_other_nodes_may_have_used_offsets_that_no_mark_shows():
    assert choose(evidence_of(node(replicas=(1, 2)))) == NextOffset(None, HAS_SEVERAL_NODES)
    evidence = evidence_of(node())
    evidence.add_backup(Path("older"), node(replicas=(2,)), Mark(10, BACKUP_MS))
    assert choose(evidence) == NextOffset(LARGE, HAD_SEVERAL_NODES)


def test_after_a_large_jump_all_jumps_are_large():
    assert choose(evidence_of(node(), offset=1000 * BACKUP_MS)) == NextOffset(LARGE, WAS_LARGE_BEFORE)
    evidence = evidence_of(node())
    evidence.jumps.append(mark_to_remember(None, None))
    assert choose(evidence) == NextOffset(LARGE, WAS_LARGE_BEFORE)


def test_a_wrong_clock_allows_no_small_jump():
    assert choose(evidence_of(node()), BACKUP_MS - 1) == NextOffset(None, WRONG_CLOCK)
    evidence = evidence_of(node(time_ms=0))
    assert choose(evidence) == NextOffset(LARGE, WRONG_CLOCK)
    assert choose(evidence, CLOCK_MIN_MS) == NextOffset(Mark(CLOCK_OFFSET_MIN, CLOCK_MIN_MS), WRONG_CLOCK)


@pytest.mark.parametrize(
    ("plan", "remembered", "expected"),
    [
        (SMALL, None, SMALL),
        (LARGE, SMALL, LARGE),
        (Mark(10**9, NOW_MS + 1), SMALL, SMALL),
        (None, SMALL, Mark(CLOCK_OFFSET_MIN, CLOCK_MIN_MS)),
        (None, LARGE, LARGE),
    ],
)
def test_a_restore_never_replaces_a_higher_mark_with_a_lower_one(plan, remembered, expected):
    assert mark_to_remember(plan, remembered) == expected

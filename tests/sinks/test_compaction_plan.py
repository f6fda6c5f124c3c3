"""Which of PostgreSQL's files compaction rewrites, without a database."""

import math

import pytest

from tidegate_sinks.postgres.partitions.layout import Partition, Table
from tidegate_sinks.postgres.retention.compaction_plan import (
    PAGE_BYTES,
    Files,
    Work,
    candidates,
    is_worth_sampling,
    may_move_rows,
    moved_pages,
    plan_work,
)

OBSERVERS = ("is_replicated", "has_rules", "has_row_security", "is_referred_to")
SMALL_BYTES = 32 * PAGE_BYTES
FILES = Files("t", "a, b", "t_pkey", "a", 32, SMALL_BYTES, 0, 0, 1, **dict.fromkeys(OBSERVERS, False))
NOTHING, SHRINKS = Work(False, False, False), Work(True, False, False)


def work(used_share=0.1, index_ratio=1, *, has_retention=True, is_past=False, **changes):
    files = FILES._replace(key_bytes=round(index_ratio * 1000 * PAGE_BYTES), **changes)
    entries_bytes = 996 * PAGE_BYTES  # any index may have four pages more
    return plan_work(files, used_share, entries_bytes, has_retention=has_retention, is_past=is_past)


@pytest.mark.parametrize("observer", OBSERVERS)
def test_no_row_moves_if_anything_would_see_it_deleted(observer):
    assert may_move_rows(FILES)
    assert not may_move_rows(FILES._replace(**{observer: True}))
    assert work(**{observer: True}) == NOTHING


def test_only_a_large_table_that_a_retention_has_thinned_out_shrinks():
    assert work(0.699) == SHRINKS
    assert work(0.7) == work(has_retention=False) == work(size_bytes=SMALL_BYTES - 1) == NOTHING


def test_the_key_counts_for_the_size_that_is_worth_sampling():
    assert is_worth_sampling(FILES._replace(size_bytes=SMALL_BYTES - 100, key_bytes=100))
    assert not is_worth_sampling(FILES._replace(size_bytes=SMALL_BYTES - 100, key_bytes=99))


def test_an_index_that_grows_may_be_looser_than_one_that_is_past_or_whose_rows_move():
    assert (work(1, 2.599), work(1, 2.6)) == (NOTHING, Work(False, True, True))
    assert (work(1, 1.249, is_past=True), work(1, 1.25, is_past=True)) == (NOTHING, Work(False, True, False))
    assert (work(0.1, 1.249), work(0.1, 1.25)) == (SHRINKS, Work(True, True, False))


def test_without_a_retention_only_partitions_that_are_past_are_examined():
    wide, past, hole = Partition(-29, 36, 1, 2), Partition(36, 100, 0, 3), Partition(0, 1, 0, None)
    table = Table(1, "partitioned", [wide, past, hole, Partition(100, math.inf, 1, 4)], 100.251)
    assert list(candidates(table, has_retention=False)) == [(3, True)]
    assert list(candidates(table, has_retention=True)) == [(2, False), (3, True), (4, False)]
    assert list(candidates(table._replace(now_day=100.25), has_retention=False)) == []


def test_a_compressed_chunk_is_left_alone():
    table = Table(1, "hypertable", [Partition(0, 7, 0, 2), Partition(7, 14, 1, 3)], 100)
    assert list(candidates(table, has_retention=True)) == [(3, True)]


@pytest.mark.parametrize(
    ("pages", "bytes_per_page", "step", "lowest"),
    [(2, PAGE_BYTES, 1, 1), (100, PAGE_BYTES, 2, 50), (10**5, PAGE_BYTES, 257, 49_885), (1000, 2**20, 3, 499)],
)
def test_a_pass_moves_the_last_half_in_small_steps(pages, bytes_per_page, step, lowest):
    steps = list(moved_pages(FILES._replace(pages=pages, size_bytes=pages * bytes_per_page), 50_000))
    assert steps == [range(end - step, end) for end in range(pages, lowest, -step)]


def test_a_small_budget_makes_the_steps_smaller():
    assert next(moved_pages(FILES._replace(pages=10**5, size_bytes=10**5 * PAGE_BYTES), 1000)) == range(99_979, 10**5)


def test_the_first_page_has_nowhere_to_move():
    assert list(moved_pages(FILES._replace(pages=1), 50_000)) == []

"""Decides which files compaction rewrites, and whether it may move their rows. It does no I/O.

A row moves by a DELETE and an INSERT, with the table's triggers off. That is safe only if nothing else reacts to the
DELETE. A foreign key with ON DELETE CASCADE, for example, would delete the user's rows that refer to the moved one.
"""

from collections.abc import Iterator
from typing import Final, NamedTuple

from tidegate_sinks.postgres.partitions.layout import WIDTH_DAYS_MAX, Table

PAGE_BYTES: Final = 8192

_BYTES_MIN: Final = 32 * PAGE_BYTES
"""A smaller file is not worth the work."""
_MOVED_BYTES_MAX: Final = 2 * 1024**2
_PAGE_ROWS: Final = 50
_USED_SHARE_MIN: Final = 0.7
"""Rows of any size fill their pages better than this, unless many were deleted."""
_PAST_INDEX_RATIO_MAX: Final = 1.25
_INDEX_RATIO_MAX: Final = 2.6
"""How much larger than its entries an index may be. Up to 2 is normal while it grows."""


class Files(NamedTuple):
    """A table or partition that the role owns. The names are quoted."""

    name: str
    columns: str
    key: str
    key_columns: str
    pages: int
    size_bytes: int
    key_bytes: int
    deleted_rows: int
    fill_factor: float
    is_replicated: bool
    has_rules: bool
    has_row_security: bool
    is_referred_to: bool
    """Whether a foreign key refers to it, or to the table whose partition it is."""


class Work(NamedTuple):
    """What compaction does to a table or partition."""

    shrinks: bool
    reindexes_key: bool
    reindexes_all: bool


def candidates(table: Table, *, has_retention: bool) -> Iterator[tuple[int, bool]]:
    """Yield the oid of each partition to examine, and whether it is past, so that it gets hardly any further rows."""
    for partition in table.partitions:
        is_past = partition.width_days <= WIDTH_DAYS_MAX and partition.end_day + 0.25 < table.now_day
        is_compressed = table.kind == "hypertable" and not partition.size_bytes
        if partition.oid and (is_past or has_retention) and not is_compressed:
            yield partition.oid, is_past


def is_worth_sampling(files: Files) -> bool:
    """Whether the table and its key are large enough to gain from any work."""
    return files.size_bytes + files.key_bytes >= _BYTES_MIN


def may_move_rows(files: Files) -> bool:
    """Whether no subscriber, rule, policy or foreign key would see a row move."""
    return not (files.is_replicated or files.has_rules or files.has_row_security or files.is_referred_to)


def plan_work(files: Files, used_share: float, entries_bytes: float, *, has_retention: bool, is_past: bool) -> Work:
    """Decide from how full the table's pages are, and from the size of the entries in the key's index."""
    ratio = files.key_bytes / (entries_bytes + _BYTES_MIN / 8)
    is_sparse = has_retention and used_share < _USED_SHARE_MIN and files.size_bytes >= _BYTES_MIN
    shrinks = is_sparse and may_move_rows(files)
    is_bloated = ratio >= _INDEX_RATIO_MAX
    return Work(shrinks, is_bloated or ((is_past or shrinks) and ratio >= _PAST_INDEX_RATIO_MAX), is_bloated)


def moved_pages(files: Files, rows_max: int) -> Iterator[range]:
    """Yield the pages for each transaction, from the end. A pass stops halfway, so that some room comes back early.

    Each row may change another page of the index, so a transaction moves at most about `rows_max` small ones.
    """
    step = 1 + min(files.pages // 100, rows_max // _PAGE_ROWS, files.pages * _MOVED_BYTES_MAX // files.size_bytes)
    for end in range(files.pages, max(files.pages // 2, step), -step):
        yield range(end - step, end)

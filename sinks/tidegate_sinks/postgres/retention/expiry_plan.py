"""Decides which partitions a retention drops, and which rows it deletes. It does no I/O.

A DELETE gives no space back to the disk, so expired rows wait until their whole partition can be dropped. For example,
a retention of 30 days has partitions of 2 days. On day 101.5, the cutoff is day 71.5. The partition from day 68 to 70
is dropped, and the one from 70 to 72 stays whole for another half day. Only rows from before day 70 are deleted.

A partition that was cut for a longer retention, say from day 64 to 128, would keep its rows for too long. So its rows
are deleted up to the cutoff. The same goes for any partition if something in the database has to see each DELETE.

A time that ends in `_s` is a Unix time, and one that ends in `_day` counts days since 1970.
"""

from collections.abc import Iterable, Mapping
from datetime import UTC, datetime, timedelta
from typing import Final, NamedTuple

from tidegate_sinks.postgres.partitions.layout import DAY_S, Partition, Table, width_days
from tidegate_sinks.postgres.tables.partition_functions import MOVED_BYTES_MAX

OVERDUE_S: Final = DAY_S / 2
"""A row is overdue this long after it, or the partition that it waits for, has expired."""

_LOCKED_DAYS_MAX: Final = 0.25
"""If a query or late rows keep a partition from being dropped, its rows are deleted this long after its expiry."""
_EPOCH: Final = datetime.fromtimestamp(0, UTC)


class Observers(NamedTuple):
    """What a user has added to a table that a DELETE respects, and that dropping a partition would bypass."""

    is_replicated: bool
    reacts_to_deletes: bool
    """A trigger, a foreign key or a rule does."""
    has_row_security: bool


class ExpiryPlan(NamedTuple):
    """What one round removes from the events or the values."""

    dropped: list[Partition]
    """The partitions that have expired, the oldest first."""
    drop_cutoff: datetime | None
    """The rows of those partitions that have expired by this time go with them. With None, a drop takes no row."""
    cutoff_s: float
    """A row has expired if both its own time and its receive time are earlier."""
    deleted_end_s: float
    """From this time on, expired rows wait for their partition."""


def plan_expiry(
    table: Table, observers: Observers, *, retention_days: float, now_s: float, is_locked: bool
) -> ExpiryPlan:
    """Plan a round. With `is_locked`, the last drop has had to wait."""
    cutoff_s = now_s - retention_days * DAY_S
    cutoff_day = cutoff_s / DAY_S
    drops_rows = not any(observers)
    waited_day = cutoff_day - (min(_LOCKED_DAYS_MAX, retention_days / 8) if is_locked else 0)
    return ExpiryPlan(
        [partition for partition in table.partitions if partition.end_day <= cutoff_day],
        _EPOCH + timedelta(cutoff_day) if drops_rows else None,
        cutoff_s,
        kept_whole_from(table.partitions if drops_rows else (), waited_day, retention_days) * DAY_S,
    )


def kept_whole_from(partitions: Iterable[Partition], cutoff_day: float, retention_days: float) -> float:
    """Return the day from which no row is deleted, because its partition is dropped soon enough."""
    width_days_max = min(width_days(retention_days), retention_days)
    narrow = (partition for partition in partitions if partition.width_days <= width_days_max)
    return min([cutoff_day, *(partition.first_day for partition in narrow if partition.end_day > cutoff_day)])


def overdue_cutoff_s(partitions: Iterable[Partition], retention_days: float, now_s: float) -> float:
    """Return the time before which a working retention has left no expired row."""
    return kept_whole_from(partitions, (now_s - OVERDUE_S) / DAY_S - retention_days, retention_days) * DAY_S


class Drop(NamedTuple):
    """How an expired partition is dropped."""

    replaced: list[Partition]
    bounds: list[float]
    """The range of the partition that takes over the rows that were received late. A hypertable needs none."""
    kept_bytes_max: int | None = None
    """If those rows are larger, they are not copied, and the partition stays. None means that they need no check."""


def plan_drop(table: Table, partition: Partition) -> Drop | None:
    """Merge an expired partition into the small one that earlier drops have left. Return None for that one itself."""
    if table.kind != "partitioned":
        return Drop([partition], [])
    earlier = [
        other
        for other in table.partitions
        if other.end_day == partition.first_day and other.size_bytes <= MOVED_BYTES_MAX
    ]
    replaced = [*earlier, partition]
    bounds = [replaced[0].first_day, partition.end_day]
    if partition.size_bytes > MOVED_BYTES_MAX:
        return Drop(replaced, bounds, MOVED_BYTES_MAX // 2)
    return Drop(replaced, bounds) if earlier else None


class SummaryPlan(NamedTuple):
    """What one round removes with the hourly summaries."""

    cutoff_s: float
    deletes_series: bool
    """Whether a series goes once it has neither values nor summaries."""
    gaps_cutoff_s: float | None
    """A gap that has ended earlier concerns no stored row. With None, all gaps stay."""


def plan_summaries(retention_days: Mapping[str, float], now_s: float) -> SummaryPlan:
    """`retention_days` has the kinds of rows that have a retention, among them `hourly`."""
    all_expire = "events" in retention_days and "values" in retention_days
    gaps_cutoff_s = now_s - max(retention_days.values()) * DAY_S if all_expire else None
    return SummaryPlan(now_s - retention_days["hourly"] * DAY_S, "values" in retention_days, gaps_cutoff_s)

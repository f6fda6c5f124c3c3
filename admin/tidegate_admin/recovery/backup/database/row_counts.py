"""Compares the rows of two dumps by the day on which they were received, to find a loss. It does no I/O.

Comparing the totals would not work. New rows hide a loss: a table that was emptied can be larger than before by the
next night. And retention deletes rows every day, which is no loss. But the number of rows that were received on a past
day does not fall unless they expire or are lost. So each dump records that number for every day, with the day's first
receive time. A day whose first row has become later and whose count has not fallen was emptied and filled again.

For example, the retention is 3 days, and Monday's rows have expired:

    day          Mon   Tue   Wed   Thu   Fri
    older dump   100   100   100    40
    newer dump           0   100   100   900

The total has grown, but 100 of the 240 rows that should still be there are missing. More than a tenth counts as a loss.
"""

from collections.abc import Mapping, Sequence
from typing import Final, TypedDict

from tidegate_runtime.disks.rates import DAY_MS

_LOST_SHARE_MIN: Final = 0.1
"""Deleting one sensor's readings, or a day of a month, is ordinary work."""


class RowCounts(TypedDict):
    """The rows of one of a sink's tables."""

    days: Sequence[Sequence[int]]
    """For each day, its first receive time in ms since the Unix epoch, and its number of rows."""
    kept_from_ms: int
    """The sink's retention may have deleted the rows that were received before this time."""


def retention_start_ms(days: Sequence[Sequence[int]], retention_days: float | None, now_ms: int) -> int:
    """Return the receive time before which the sink's retention may have deleted rows, or 0 without a retention.

    As in the sink, the retention counts from the newest rows if the clock is ahead of them. A fast clock would
    otherwise explain any loss, and so end the protection of the backup that still has the rows.
    """
    ends_ms = [(first_ms // DAY_MS + 1) * DAY_MS for first_ms, _ in days if first_ms <= now_ms]
    return round(min(now_ms, max(ends_ms, default=0)) - retention_days * DAY_MS) if retention_days else 0


def lost_rows(new: Mapping[str, RowCounts], old: Mapping[str, RowCounts]) -> dict[str, int]:
    """Estimate how many earlier rows each table lacks. Small losses and the sink's retention are left out."""
    return {table: rows for table in new if table in old and (rows := _lost(new[table], old[table]))}


def _lost(new: RowCounts, old: RowCounts) -> int:
    days = {first_ms // DAY_MS: (first_ms, rows) for first_ms, rows in new["days"]}
    expected = lost = 0
    for first_ms, rows in old["days"]:
        if first_ms >= new["kept_from_ms"]:
            new_first_ms, new_rows = days.get(first_ms // DAY_MS, (first_ms, 0))
            may_be_refilled = new_first_ms > first_ms and new_rows >= rows
            expected += rows
            lost += rows if may_be_refilled else max(0, rows - new_rows)
    return lost if lost > _LOST_SHARE_MIN * expected else 0

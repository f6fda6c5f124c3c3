"""Decides where the partitions of a table begin and end. It does no I/O. Times are days since 1970.

The partitions cover all times, so no row of any writer ever lacks one. The sink cuts narrow ones out of the wide and
empty ones a week ahead, so a long transaction delays nothing that is needed soon. There is no default partition, so
PostgreSQL can read them in order, and stop early.
"""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import accumulate
from typing import Final, Literal, NamedTuple

from tidegate_sinks.postgres.tables.partition_functions import MOVED_BYTES_MAX

DAY_S: Final = 86_400
WIDTH_DAYS_MAX: Final = 64
PAST_PARTITIONS_MAX: Final = 200
"""With this many partitions, a past day gets none of its own. So wrong clocks can't create thousands."""
SMALL_BYTES: Final = 32 * 1024**2
"""A partition of this size is read within a tenth of a second."""
AHEAD_DAYS: Final = 7

_OUTER_WIDTHS_DAYS: Final = (WIDTH_DAYS_MAX, 1024)
"""Further cuts around a new partition. They keep wrong times away from the partition that is cut next. And if no sink
cuts that one in time, it still ends."""
_LAST_DAY: Final = 2_932_896
"""9999-12-31, which is the last date that a partition's name can have."""


class Partition(NamedTuple):
    """A range of times, whose bounds may be infinite."""

    first_day: float
    end_day: float
    size_bytes: int = 0
    """Without the indexes."""
    oid: int | None = None
    """None for a range whose partition somebody has dropped."""

    @property
    def width_days(self) -> float:
        """The length of the range."""
        return self.end_day - self.first_day


class Table(NamedTuple):
    """A table and its partitions, in the order of time. A plain table is its own partition."""

    oid: int
    kind: Literal["plain", "converting", "partitioned", "hypertable", "custom"]
    """The sink leaves the partitions of a custom table to the user who has made them."""
    partitions: list[Partition]
    now_day: float
    """The database's time, in days since 1970."""

    @property
    def is_empty(self) -> bool:
        """Whether no partition takes any space."""
        return not any(one.size_bytes for one in self.partitions)


def width_days(retention_days: float | None, history_days: float = math.inf) -> int:
    """A power of two that is at most an eighth of the retention, and a quarter of the history, or else one day.

    So a disk that fills within days has daily partitions to drop, and a query of three years opens only about fifty.
    """
    limit_days = min((retention_days or math.inf) / 8, history_days / 4, WIDTH_DAYS_MAX)
    return 1 << max(int(limit_days).bit_length() - 1, 0)


def holes(partitions: Sequence[Partition]) -> Iterator[Partition]:
    """Yield the ranges that lack a partition."""
    ends = [-math.inf, *(one.end_day for one in partitions)]
    for end_day, first_day in zip(ends, [*(one.first_day for one in partitions), math.inf], strict=True):
        if end_day < first_day:
            yield Partition(end_day, first_day)


def days_ahead(today: int) -> list[int]:
    """The days that get their partitions in advance. The last one adds a wide partition for a longer delay."""
    return [*range(today, today + AHEAD_DAYS + 1), today + AHEAD_DAYS + WIDTH_DAYS_MAX]


def cuts(
    partitions: Sequence[Partition], days: Iterable[int], today: int, retention_days: float | None
) -> Iterator[tuple[Partition, list[float]]]:
    """Yield the partitions to replace before rows of these days are written, each with the bounds of the new ones.

    A day after the coming week gets a partition of the greatest width. So a clock that is ahead fills no wider one.
    """
    expired_day = max(today - (retention_days or math.inf) - 1, 0)
    wanted = sorted(day for day in days if expired_day < day <= today + _OUTER_WIDTHS_DAYS[-1])
    history_days, count = 0.0, len(partitions)
    for partition in sorted([*partitions, *holes(partitions)]):
        bounds, reached_day, earlier_days = {partition.first_day, partition.end_day}, partition.first_day, history_days
        for day in wanted if partition.size_bytes <= _read_bytes_max(partition, today) else ():
            if reached_day <= day < partition.end_day and (day >= today or count + len(bounds) < PAST_PARTITIONS_MAX):
                width = width_days(retention_days, history_days) if day <= today + AHEAD_DAYS else WIDTH_DAYS_MAX
                around = {(day // one + side) * one for one in (width, *_OUTER_WIDTHS_DAYS) for side in (0, 1)}
                bounds |= {bound for bound in around if reached_day < bound < partition.end_day}
                reached_day = min(bound for bound in bounds if bound > day)
                history_days += reached_day - max(bound for bound in bounds if bound <= day)
        if len(bounds) > 2 or partition.oid is None:
            count += len(bounds) - 2
            yield partition, sorted(bounds)
        elif partition.size_bytes:
            # A stray row in a wide partition is no history, so a partition counts as no wider than it should be.
            history_days = earlier_days + min(partition.width_days, width_days(None, earlier_days))


def around_rows(bounds: Sequence[float], bytes_by_day: Mapping[float, int]) -> list[float]:
    """Change the bounds of a cut so that one range has all of the partition's rows, but for a few that may move."""
    if sum(bytes_by_day.values()) <= MOVED_BYTES_MAX:
        return list(bounds)
    first_day = _first_day_that_stays(sorted(bytes_by_day.items()))
    end_day = _first_day_that_stays(sorted(bytes_by_day.items(), reverse=True)) + 1
    edges = {day for day in (first_day, end_day) if 0 < day <= _LAST_DAY}
    return sorted({bounds[0], *(bound for bound in bounds if not first_day < bound < end_day), *edges, bounds[-1]})


def _first_day_that_stays(sizes: Sequence[tuple[float, int]]) -> float:
    totals = accumulate(size_bytes for _, size_bytes in sizes)
    return next(day for (day, _), total in zip(sizes, totals, strict=True) if total > MOVED_BYTES_MAX // 2)


def _read_bytes_max(partition: Partition, today: int) -> int:
    """Queries wait while a cut reads the partition. The longer that would go on growing, the more a cut is worth."""
    if partition.end_day <= today + 2:
        return SMALL_BYTES // 128
    return SMALL_BYTES if partition.end_day <= today + WIDTH_DAYS_MAX else 8 * SMALL_BYTES

"""Decides where the partitions of a table begin and end. It does no I/O. Times are days since 1970.

The partitions cover all times, so no row of any writer ever lacks one. The sink cuts narrow ones out of the wide and
nearly empty ones that lie ahead. There is no default partition, so PostgreSQL can read them in order, and stop early.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, Literal, NamedTuple

DAY_S: Final = 86_400
WIDTH_DAYS_MAX: Final = 64
PAST_PARTITIONS_MAX: Final = 200
"""With this many partitions, a past day gets none of its own. So wrong clocks can't create thousands."""
SMALL_BYTES: Final = 32 * 1024**2
"""A partition of this size is copied within seconds."""

_OUTER_WIDTHS_DAYS: Final = (WIDTH_DAYS_MAX, 1024)
"""Further cuts around a new partition. They keep wrong times away from the partition that is cut next. And if no sink
cuts that one in time, it still ends."""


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


def cuts(
    partitions: Sequence[Partition], days: Iterable[int], today: int, retention_days: float | None
) -> Iterator[tuple[Partition, list[float]]]:
    """Yield the partitions to replace before rows of these days are written, each with the bounds of the new ones."""
    wanted = sorted(day for day in days if max(today - (retention_days or math.inf) - 1, 0) < day <= today + 1)
    history_days, count = 0.0, len(partitions)
    for partition in sorted([*partitions, *holes(partitions)]):
        bounds, reached_day, earlier_days = {partition.first_day, partition.end_day}, partition.first_day, history_days
        for day in wanted if partition.size_bytes <= _copied_bytes_max(partition, today) else ():
            if reached_day <= day < partition.end_day and (day >= today or count + len(bounds) < PAST_PARTITIONS_MAX):
                width = width_days(retention_days, history_days)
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


def _copied_bytes_max(partition: Partition, today: int) -> int:
    """The longer a partition would go on growing, the more a cut is worth."""
    if partition.end_day <= today + 2:
        return SMALL_BYTES // 128
    return SMALL_BYTES if partition.end_day <= today + WIDTH_DAYS_MAX else 8 * SMALL_BYTES

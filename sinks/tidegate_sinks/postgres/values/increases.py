"""Counts the queued hours of counters, and stores their increases. The module `tables.counters` explains the tables.

A transaction counts the earliest queued hour of some sensors, from the checkpoint before it. New values at the end of
an hour continue from that hour's own checkpoint. If the result is another state, the next hour is queued.

An hour that has lost values keeps its figures, and so does one that 0.6.0 has counted without a rate. If a late value
changes such an hour, it is counted from the first and last readings of its span, provided that it had only plain rises.
Otherwise it has no number.
"""

import asyncio
import json
import math
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from datetime import UTC, datetime
from decimal import Decimal
from itertools import groupby, pairwise, product
from operator import add
from typing import Any, Final, NamedTuple

from tidegate_sinks.postgres.database import Connection, transaction
from tidegate_sinks.postgres.tables.counters import Extent
from tidegate_sinks.postgres.tables.holding import HOUR_MS
from tidegate_sinks.postgres.turns import turn
from tidegate_sinks.postgres.values.changes import QUEUE_UNCOUNTED
from tidegate_sinks.values import TIME_MS_MAX
from tidegate_values.counters import Counter, Reading, State, Step, add_up, count, provisional
from tidegate_values.durations import DAY_MS

PAGE_SERIES: Final = 100
PAGE_VALUES: Final = 50_000

_READ_FORMER: Final = f"""
    SELECT ARRAY(SELECT DISTINCT series FROM {{uncounted}} WHERE extent = {Extent.FORMER})
    WHERE to_regclass({{former_name}}) IS NOT NULL
"""
_COPY_FORMER: Final = "SELECT {copying}($1::bigint)"
_NEXT_PAGE: Final = "SELECT DISTINCT series FROM {uncounted} WHERE series > $1::bigint ORDER BY 1 LIMIT $2::integer"

_TAKE: Final = """
    SELECT * FROM {dequeue}($1::bigint[], $2::integer) AS hours (
        ids bigint[], start_ms float8, extent integer, is_resumed bool, earlier_series bigint, earlier_point float8[],
        earlier_state text, series bigint[], points float8[], had bigint, is_lost bool, stored text, is_plain bool,
        is_last bool, next_ms float8, has_later_entries bool
    )
"""
_READ_KINDS: Final = """
    SELECT series, since_ms, nullif(unit, ''), kind = 'counter', zero, one, low, high, rate_per_ms
    FROM {kinds} JOIN {series} ON id = series WHERE series = ANY($1::bigint[]) ORDER BY since_ms DESC
"""
_CLEAR: Final = """
    DELETE FROM {increases} WHERE ctid = ANY(ARRAY(
        SELECT found.ctid FROM unnest($1::bigint[], $2::text[]::timestamptz[]) AS given (id, time),
            LATERAL (SELECT ctid FROM {increases} WHERE (series, counted_in) = (id, time) OFFSET 0) AS found
    ))
"""
_STORE: Final = "INSERT INTO {increases} SELECT * FROM json_populate_recordset(NULL::{increases}, $1::text::json)"

type _Row = dict[str, Any]
"""A row of the table of increases."""


class _Hour(NamedTuple):
    """One hour of a sensor, or a page of it. The fields are the columns of `_TAKE`."""

    ids: list[int]
    start_ms: float
    extent: int
    is_resumed: bool
    """Whether the points follow the hour's own checkpoint."""
    earlier_series: int | None
    earlier_point: list[float] | None
    earlier_state: str | None
    series: list[int]
    points: list[list[float]]
    had: int | None
    """The number of readings that the hour has ever had, unless it is resumed."""
    is_lost: bool
    """Whether some of them were deleted. The points then are all others, and the ends of the hour's spans."""
    stored: str | None
    is_plain: bool | None
    """Whether its stored steps are all rises."""
    is_last: bool
    next_ms: float | None
    has_later_entries: bool


class _Kinds:
    """What is declared for some series, at each time."""

    def __init__(self, rows: Iterable[tuple[Any, ...]]) -> None:
        self.units: dict[int | None, str | None] = {}
        self._counters: defaultdict[int | None, list[tuple[int, Counter | None]]] = defaultdict(list)
        for series, since_ms, self.units[series], is_counter, *numbers in rows:
            self._counters[series].append((since_ms, Counter(*numbers) if is_counter else None))

    def has_counter(self, hour: _Hour) -> bool:
        return any(counter for series in hour.ids for _, counter in self._counters[series])

    def reading(self, series: int | None, point: Sequence[float]) -> Reading:
        counter = next((one for since_ms, one in self._counters[series] if since_ms <= point[0]), None)
        return int(point[0]), point[-1], counter


async def count_queued(connection: Connection, *, duration_s: float = math.inf) -> None:
    """Pass over the queue until only new values are left in it, outside any transaction.

    No pass begins after `duration_s`. Each pass counts one hour of every queued sensor, so a long history holds no
    other counter up.
    """
    await _copy_former(connection, time.monotonic() + duration_s)
    deadline_s, has_more = time.monotonic() + duration_s, True
    while has_more and time.monotonic() < deadline_s:
        page, has_more = [-1], False
        while True:
            async with turn(connection):
                await connection.execute("SET LOCAL enable_seqscan = off; SET LOCAL extra_float_digits = 1")
                rows = await connection.fetch(_NEXT_PAGE, page[-1], PAGE_SERIES)
                if page := [row[0] for row in rows]:
                    has_more |= await _count_page(connection, page)
            if len(page) < PAGE_SERIES:
                break


async def _copy_former(connection: Connection, deadline_s: float) -> None:
    """Store the figures of 0.6.0."""
    async with transaction(connection):
        found = await connection.fetch(_READ_FORMER)
    for series in [*found[0][0], None] if found else ():
        has_more = True
        while has_more and time.monotonic() < deadline_s:
            async with turn(connection, is_long=True):
                ((has_more,),) = await connection.fetch(_COPY_FORMER, series)


async def _count_page(connection: Connection, page: list[int]) -> bool:
    """Count an hour of each sensor, and return whether one of them has more to count."""
    limit = PAGE_VALUES // len(page)
    hours = list(map(_Hour._make, await connection.fetch(_TAKE, page, limit)))
    kinds = _Kinds(await connection.fetch(_READ_KINDS, [one for hour in hours for one in hour.ids]))
    cleared: list[tuple[int, str]] = []
    queued: list[tuple[int, float, int]] = []
    rows = []
    for hour in filter(kinds.has_counter, hours):
        stored = json.loads(hour.stored or "[]", parse_float=Decimal)
        counted = _count(hour, stored, kinds) if 0 <= hour.start_ms <= TIME_MS_MAX else None
        is_onward, is_changed = hour.extent >= Extent.ONWARD, False
        if counted is not None:
            times = [str(_time(hour.start_ms)), *(["infinity"] if hour.is_last else [])]
            cleared += product(hour.ids, times)
            rows += counted
            is_changed = not hour.points or _checkpoint(counted)["state"] != _checkpoint(stored).get("state")
            if len(hour.points) == limit:
                queued += product(hour.ids, [hour.points[-1][0]], [Extent.APPENDED])
        if hour.next_ms is not None and (is_changed or is_onward):
            queued += product(hour.ids, [hour.next_ms], [Extent.ONWARD if is_onward else Extent.HOUR])
        await asyncio.sleep(0)
    if cleared:
        await connection.send_rows(_CLEAR, cleared)
        await connection.run(_STORE, json.dumps(rows, default=str))
    await connection.send_rows(QUEUE_UNCOUNTED, queued)
    return bool(queued) or any(hour.has_later_entries for hour in hours)


def _count(hour: _Hour, stored: list[_Row], kinds: _Kinds) -> list[_Row] | None:
    """Return the rows that replace the stored ones, or None if those stay."""
    state, from_ms, series, old = State(), None, hour.earlier_series, _checkpoint(stored)
    if hour.earlier_point:
        earlier = kinds.reading(series, hour.earlier_point)
        state = State.from_json(json.loads(hour.earlier_state)) if hour.earlier_state else _started_at(earlier)
        from_ms = state.waiting[0].first_ms if state.waiting else earlier[0]
    readings, rows = list(map(kinds.reading, hour.series, hour.points, strict=True)), []
    is_kept = hour.is_lost or any(counter and counter.rate_per_ms is None for *_, counter in readings)
    is_same = old and old["count"] == hour.had and from_ms in {None, old["from_ms"]}
    if (is_kept and is_same) or (hour.is_resumed and not readings):
        return None
    if readings:
        if hour.is_lost and not hour.is_plain:
            state, steps = _started_at(readings[-1]), [*provisional(state), Step(readings[-1][0], None, "unexplained")]
        else:
            state, steps = count(state, _across_units(readings, [series or hour.series[0], *hour.series], kinds))
        other_times = {time_ms for time_ms, _, counter in readings if counter is None}
        start, series = _time(hour.start_ms), hour.series[-1]
        by_hour = {datetime.fromisoformat(row["hour"]): dict(row) for row in stored if hour.is_resumed}
        own = by_hour.setdefault(start, {"hour": start, "count": 0, "from_ms": from_ms})
        own["count"] = hour.had if hour.is_lost else own["count"] + len(readings)
        own |= {"last_point": hour.points[-1], "state": json.dumps(state)}
        _add(by_hour, [step for step in steps if step.time_ms not in other_times])
        rows = [row | {"series": series, "counted_in": start} for row in by_hour.values()]
    if hour.is_last:
        waiting = _add({}, provisional(state))
        rows += [row | {"series": series, "counted_in": "infinity", "waits": True} for row in waiting]
    return rows


def _across_units(readings: Iterable[Reading], series: Iterable[int], kinds: _Kinds) -> Iterator[Reading]:
    """No rate explains a step from one unit to another. `series` begins with that of the reading before them."""
    for (time_ms, number, counter), (before, own) in zip(readings, pairwise(map(kinds.units.get, series)), strict=True):
        yield time_ms, number, counter._replace(rate_per_ms=None) if counter and before != own else counter


def _add(by_hour: dict[datetime, _Row], steps: Iterable[Step]) -> Iterable[_Row]:
    """Add steps to the rows of their hours, and return all rows. The sums are exact, so pages don't change them."""
    for start_ms, group in groupby(steps, lambda step: step.time_ms // HOUR_MS * HOUR_MS):
        own, row = list(group), by_hour.setdefault(start := _time(start_ms), {"hour": start})
        known = [Decimal(repr(step.increase)) for step in own if step.increase is not None]
        for column, length_ms in (("in_hour", HOUR_MS), ("in_day", DAY_MS)):
            first_ms = start_ms // length_ms * length_ms
            _, *counts = add_up(own, first_ms, first_ms + length_ms)
            total, *earlier = row.get(column) or (None, 0, 0, 0, 0)
            row[column] = [sum(known, total or 0) if known else total, *map(add, earlier, counts, strict=True)]
    return by_hour.values()


def _checkpoint(rows: Iterable[_Row]) -> _Row:
    return next((row for row in rows if row.get("count") is not None), {})


def _started_at(reading: Reading) -> State:
    return count(State(), [reading])[0]


def _time(time_ms: float) -> datetime:
    return datetime.fromtimestamp(time_ms / 1000, UTC)

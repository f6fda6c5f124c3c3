"""Stores the kinds that mappings declare for the series, inside the caller's transaction.

A value shows that its meaning is in force from that meaning's start up to the value's own time. Stored rows that
contradict this are replaced. So a corrected entry applies from the next value on, to the whole period of that entry.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from tidegate_sinks.postgres.database import Connection
from tidegate_sinks.postgres.senders import Series
from tidegate_sinks.postgres.tables.counters import Extent
from tidegate_sinks.postgres.tables.holding import HOUR_MS, sibling_ids
from tidegate_sinks.postgres.tables.packs import values_of
from tidegate_sinks.postgres.tables.phrases import columns_of
from tidegate_sinks.postgres.values.changes import QUEUE_UNCOUNTED
from tidegate_sinks.postgres.values.spans import WHERE_WHOLE
from tidegate_values.counters import counter_of
from tidegate_values.mapping_fields import ALWAYS_MS, Meaning

_NUMBERS: Final = "zero, one, low, high, rate_per_ms"
_HAS_ANY: Final = "SELECT FROM {kinds} LIMIT 1"
_READ: Final = f"SELECT series, since_ms, kind, {_NUMBERS} FROM {{kinds}} WHERE series = ANY($1::bigint[])"
_DELETE: Final = "DELETE FROM {kinds} WHERE (series, since_ms) IN (SELECT * FROM unnest($1::bigint[], $2::bigint[]))"
_STORE: Final = f"""
    INSERT INTO {{kinds}} (series, since_ms, kind, {_NUMBERS}) SELECT * FROM unnest(
        $1::bigint[], $2::bigint[], $3::text[], $4::float8[], $5::float8[], $6::float8[], $7::float8[], $8::float8[]
    ) ORDER BY 1, 2
    ON CONFLICT (series, since_ms) DO UPDATE
    SET (kind, {_NUMBERS}) = (excluded.kind, {columns_of("excluded", _NUMBERS)})
"""
_RENEW_MARKS: Final = f"""
    INSERT INTO {{changes}} SELECT DISTINCT timestamptz '-infinity', id, hour, timestamptz {WHERE_WHOLE} FROM (
        SELECT unnest({sibling_ids("s")}) AS id FROM {{series}} AS s WHERE id = ANY($1::bigint[])
    ) AS s, LATERAL (
        SELECT date_trunc('hour', event_time, 'UTC') AS hour FROM {values_of("s.id", nearest="ASC")} AS v
        WHERE series = s.id ORDER BY event_time LIMIT 1
    ) AS oldest ON CONFLICT DO NOTHING
"""


class _Declared(NamedTuple):
    """The columns of a row of the table of kinds, after its key."""

    kind: str
    zero: float | None = None
    one: float | None = None
    low: float | None = None
    high: float | None = None
    rate_per_ms: float | None = None


_Timeline = dict[int, _Declared]
"""The rows of one series, by their start in ms."""


async def store_kinds(connection: Connection, all_series: Sequence[Series], *, is_remap: bool) -> None:
    """Store the kinds of the series' values. Only a remap removes the kinds of a series that has lost its mapping."""
    relevant = [one for one in all_series if one.meanings or is_remap]
    if not relevant:
        return
    has_rows = any(_corrected({}, one.meanings) for one in relevant if any(one.meanings))
    if not has_rows and not await connection.fetch(_HAS_ANY):
        return
    stored: defaultdict[int, _Timeline] = defaultdict(dict)
    for series, since_ms, *columns in await connection.fetch(_READ, [one.id for one in relevant]):
        stored[series][since_ms] = _Declared(*columns)
    removed, added, renewed = [], [], []
    for one in relevant:
        old = stored[one.id]
        if (new := _corrected(old, one.meanings)) != old:
            removed += [(one.id, since_ms) for since_ms in old.keys() - new.keys()]
            added += [(one.id, since_ms, *row) for since_ms, row in new.items() if old.get(since_ms) != row]
            renewed += [(one.id,)] if any(row.kind == "state" for row in new.values()) else []
    for template, rows in ((_DELETE, removed), (_STORE, added), (_RENEW_MARKS, renewed)):
        await connection.send_rows(template, rows)


async def queue_counters(connection: Connection, all_series: Sequence[Series]) -> None:
    """Queue the hours in which counters get values."""
    rows = {
        (one.id, max(one.earliest_ms, time_ms - time_ms % HOUR_MS), Extent.APPENDED)
        for one in all_series
        if one.is_counter
        for time_ms, *_ in one.points
    }
    await connection.send_rows(QUEUE_UNCOUNTED, sorted(rows))


def _corrected(timeline: _Timeline, meanings: Mapping[Meaning | None, int]) -> _Timeline:
    """`meanings` has the time of the latest value of each. A measurement needs a row only to end an earlier kind."""
    timeline = dict(timeline) if meanings else {}
    for meaning, latest_ms in meanings.items():
        start_ms = ALWAYS_MS if meaning is None else meaning.since_ms
        if meaning and meaning.from_unit == "" and start_ms in timeline and timeline[start_ms].kind == meaning.kind:
            continue  # a failed reading does not show from which unit the counter is converted
        timeline = {since_ms: row for since_ms, row in timeline.items() if not start_ms <= since_ms <= latest_ms}
        if meaning is not None and (meaning.kind != "measurement" or start_ms != ALWAYS_MS):
            timeline[start_ms] = _Declared(meaning.kind, *counter_of(meaning) or ())
    return timeline

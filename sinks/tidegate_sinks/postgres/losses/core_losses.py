"""Stores the gaps that a loss in the core leaves in the table.

The table may have events that the core has lost, because the sink had copied them, or because the edge resent them
later. So the count of such a gap is compared with the table. A gap that turns out empty keeps its row, so that its
record is not stored again. The view leaves that row out, because it has a source and no sequences.
"""

import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import structlog
from psycopg import errors

from tidegate import CompletenessTracker, StreamPartition
from tidegate.kafka_admin import KafkaAdmin
from tidegate.watermarks.lost_periods import Doubt, LostPeriod
from tidegate.watermarks.partition_ends import measure_ends
from tidegate_admin.observe.state.model import LossView
from tidegate_sinks.postgres.database import Connection, can_continue, transaction
from tidegate_sinks.target import Source
from tidegate_sinks.values import storable_time_ms
from tidegate_wire.fleet_size import SITES_MAX

OPEN_MAX: Final = 2 * SITES_MAX
"""The most ranges with withheld events that are remembered. The gaps of others stay after a resend."""

# A sink of version 0.3.0 has stored these records as `dropped`. A record of a resend is settled from the start.
_STORE: Final = """
    INSERT INTO {losses} AS old (
        id, edge, stream, from_time, to_time, count, cause, reason, first_sequence, last_sequence
    )
    SELECT id, edge, stream, coalesce(
        to_timestamp(from_ms / 1000.0),
        (SELECT complete_up_to FROM {progress} WHERE edge = l.edge AND stream = l.stream AND complete_up_to <= time)
    ), time, nullif(count, 0), 'lost', reason, first, last
    FROM unnest(
        $1::text[], $2::text[], $3::text[], $4::text[],
        $5::bigint[], $6::bigint[], $7::bigint[], $8::bigint[], $9::bigint[]
    ) AS l (id, edge, stream, reason, count, first, last, from_ms, to_ms), to_timestamp(to_ms / 1000.0) AS time
    ORDER BY 1
    ON CONFLICT (id) DO UPDATE SET (from_time, to_time, cause) = (excluded.from_time, excluded.to_time, excluded.cause)
    WHERE old.cause = 'dropped'
"""
_SETTLED: Final = "source = 'settled', count = 0, first_sequence = NULL, last_sequence = NULL, first_offset = NULL"
# `first_offset` is 0 in an open gap that has been compared with the table, and `last_offset` counts its resent events.
_HIDE: Final = f"UPDATE {{losses}} SET {_SETTLED} WHERE id = ANY($1::text[]) AND source IS NULL"
_SUBTRACT: Final = """
    UPDATE {losses} AS l SET count = CASE WHEN l.count IS NOT NULL THEN least(l.count, given.remaining) END,
        last_offset = given.resent, first_offset = NULL
    FROM unnest($1::text[], $2::bigint[], $3::bigint[]) AS given (id, remaining, resent)
    WHERE l.id = given.id AND source IS NULL AND given.resent > coalesce(last_offset, 0)
"""
_UNCOMPARED: Final = """
    SELECT id FROM {losses} WHERE cause = 'lost' AND source IS NULL AND first_offset IS NULL
    ORDER BY to_time LIMIT 10000
"""
# One scan serves all gaps. The receive time tells the events from those of a replaced edge with the same sequences.
_COMPARE: Final = """
    WITH gaps AS MATERIALIZED (
        SELECT id, edge, stream, first_sequence, last_sequence, coalesce(from_time, '-infinity') AS from_time, to_time
        FROM {losses} WHERE id = ANY($1::text[]) AND first_sequence > 0 AND count IS DISTINCT FROM 0
    ), present AS (
        SELECT gaps.id, last_sequence - first_sequence + 1 - count(DISTINCT sequence) AS absent
        FROM gaps JOIN {events} AS e ON (e.edge, e.stream) = (gaps.edge, gaps.stream)
            AND sequence BETWEEN first_sequence AND last_sequence
            AND receive_time BETWEEN from_time - interval '1 minute' AND to_time + interval '1 minute'
        WHERE TIMES GROUP BY gaps.id, first_sequence, last_sequence
    )
    UPDATE {losses} AS l SET count = CASE WHEN count IS NOT NULL OR absent = 0 THEN least(count, absent) END
    FROM present WHERE l.id = present.id AND source IS NULL
"""
_NEARBY: Final = """event_time BETWEEN (SELECT min(from_time) - interval '1 hour' FROM gaps)
            AND (SELECT max(to_time) + interval '1 hour' FROM gaps)"""
_SEARCHES: Final = ((_COMPARE.replace("TIMES", _NEARBY), "40s"), (_COMPARE.replace("TIMES", "true"), "2s"))
"""Statements and their time limits. The second finds events whose own time is far off, unless the table is large."""
_COMPARED: Final = "UPDATE {losses} SET first_offset = 0 WHERE id = ANY($1::text[]) AND source IS NULL"
_HIDE_EMPTY: Final = f"{_HIDE} AND count = 0"

# A site that the restored core does not know is in doubt too, if the table knows that it was alive after the backup.
# Compaction leaves only the last will of an offline site, so `_NOTE_CHECKED` remembers that the site has checked. In
# rows of 0.4.0, only its complete time shows that. If a slow clock has dated the restore, the gap ends now.
_STORE_UNKNOWN: Final = """
    INSERT INTO {losses} (id, edge, stream, from_time, to_time, cause, reason)
    SELECT concat_ws('/', kind, $2::bigint, stream, edge), edge, stream,
        since, CASE WHEN since >= until OR $2 < $1::bigint THEN greatest(since, now()) ELSE until END, 'unknown', reason
    FROM (
        SELECT * FROM unnest($4::text[], $5::text[], $6::text[], $7::bigint[]) AS given (edge, kind, reason, from_ms)
        UNION ALL SELECT DISTINCT edge, 'unheard', $9::text, NULL::bigint FROM (
            SELECT edge, complete_up_to FROM {progress}
            UNION ALL SELECT edge, receive_time FROM {seen} WHERE receive_time < to_timestamp($2 / 1000.0) OR $2 < $1
        ) AS alive (edge, time)
        WHERE time > to_timestamp($1::bigint / 1000.0) AND $1 > 0
        AND edge NOT IN (SELECT unnest($8::text[]))
    ) AS doubts CROSS JOIN unnest($3::text[]) AS stream LEFT JOIN {progress} USING (edge, stream)
    CROSS JOIN LATERAL (
        SELECT greatest(complete_up_to, to_timestamp(from_ms / 1000.0)), to_timestamp($2 / 1000.0)
    ) AS period (since, until)
    WHERE (coalesce(complete_up_to < until, true) OR $2 < $1 OR ($1 > 0 AND from_ms IS NOT NULL AND reason = $9))
    AND NOT (reason = $9 AND EXISTS (SELECT FROM {losses} WHERE id = concat_ws('/', 'checked', $2, doubts.edge)))
    ORDER BY 1 ON CONFLICT DO NOTHING
"""
_NOTE_CHECKED: Final = """
    INSERT INTO {losses} (id, edge, stream, cause, reason, source)
    SELECT key, '', '', 'checked', '', 'settled'
    FROM unnest($2::text[]) AS site, concat_ws('/', 'checked', $1::bigint, site) AS key
    WHERE NOT EXISTS (SELECT FROM {losses} WHERE id = key) ORDER BY 1 ON CONFLICT DO NOTHING
"""
# An edge checks all its receipts at once. That also answers for an earlier restore, which a later one may have erased
# from the core's history.
_DELETE_UNHEARD: Final = """
    DELETE FROM {losses} WHERE starts_with(id, 'unheard/') AND (
        $5::boolean OR split_part(id, '/', 2) = $1::bigint::text OR ($6 AND to_time <= to_timestamp($1 / 1000.0))
    )
    AND stream = ANY($2::text[]) AND edge IN (SELECT unnest($3::text[])) AND starts_with(reason, $4::text)
"""
# A row that the view leaves out remembers when the sink first saw that a stream was recreated, in `last_offset`.
_NOTE_RECREATED: Final = """
    INSERT INTO {losses} (id, edge, stream, from_time, cause, reason, source, last_offset)
    SELECT DISTINCT concat_ws('/', 'recreated', stream, cluster_id, o.stream_id), '', stream,
        (SELECT max(complete_up_to) FROM {progress} WHERE stream = o.stream), 'recreated', '', 'settled', $4::bigint
    FROM {offsets} AS o JOIN unnest($1::text[], $2::text[], $3::text[]) AS given (stream, cluster_id, stream_id)
        USING (stream, cluster_id)
    WHERE o.stream_id <> given.stream_id ORDER BY 1 ON CONFLICT DO NOTHING
"""
_READ_RECREATED: Final = """
    SELECT DISTINCT last_offset, stream, coalesce(extract(epoch FROM from_time) * 1000, 0)::bigint FROM {losses}
    WHERE edge = '' AND cause = 'recreated' AND stream = ANY($1::text[]) ORDER BY 1 DESC, 2 LIMIT 20
"""

_log = structlog.get_logger()


@dataclass(slots=True)
class _Withheld:
    """A loss of which the edge may still resend a part."""

    id: str
    count: int
    resent: int = 0


class CoreLosses:
    """Stores the loss records that have a `cause` or `recovered`. It needs them from the first on, in their order."""

    def __init__(self, admin: KafkaAdmin) -> None:
        self._admin = admin
        self._withheld: dict[tuple[str, str, int, int], dict[str, _Withheld]] = {}
        self._seen_resends: set[str] = set()
        self._resent: dict[str, dict[str, _Withheld]] = {}
        """By stream and id, the losses whose resent events the sink may not have read yet."""
        self._awaited: dict[str, dict[StreamPartition, int]] = {}
        """For those streams, offsets that follow the resent events."""
        self._may_have_uncompared = True

    def forget(self) -> None:
        """Start again, because the records are read again."""
        self._withheld, self._seen_resends, self._resent, self._awaited = {}, set(), {}, {}

    async def store(self, connection: Connection, losses: Mapping[str, LossView]) -> None:
        """Store records, by their ids. Call `settle` after the last ones."""
        rows = [_row(key, loss) for key, loss in losses.items()]
        async with transaction(connection):
            await connection.send_rows(_STORE, rows)
            await connection.run(_HIDE, [key for key, one in losses.items() if one.recovered])
        self._may_have_uncompared = True
        for key, loss in losses.items():
            if loss.kept and len(self._withheld) < OPEN_MAX:
                self._withheld.setdefault(loss.key, {}).setdefault(key, _Withheld(key, loss.count))
            elif loss.recovered and loss.key in self._withheld and key not in self._seen_resends:
                self._seen_resends.add(key)
                self._awaited.pop(loss.stream, None)
                for earlier in self._withheld[loss.key].values():
                    earlier.resent = min(earlier.resent + loss.recovered, 2**62)
                    self._resent.setdefault(loss.stream, {})[earlier.id] = earlier

    async def settle(self, connection: Connection, offsets: Mapping[StreamPartition, int]) -> None:
        """Subtract the resent events that precede these offsets, and compare new or changed gaps with the table."""
        for stream in list(self._resent):
            if stream not in self._awaited and (ends := await measure_ends(self._admin, [stream])):
                self._awaited[stream] = {key: one.end for key, one in ends.partitions.items() if one.end > one.first}
            awaited = self._awaited.get(stream)
            if awaited is not None and all(offsets.get(partition, 0) >= end for partition, end in awaited.items()):
                rows = [(one.id, max(0, one.count - one.resent), one.resent) for one in self._resent[stream].values()]
                async with transaction(connection):
                    await connection.send_rows(_SUBTRACT, rows)
                del self._resent[stream], self._awaited[stream]
                self._may_have_uncompared = True
        while self._may_have_uncompared:
            async with transaction(connection):
                if ids := [row[0] for row in await connection.fetch(_UNCOMPARED)]:
                    await self._compare(connection, ids)
            self._may_have_uncompared = bool(ids)

    async def _compare(self, connection: Connection, ids: list[str]) -> None:
        for index, (search, timeout) in enumerate(_SEARCHES):
            try:
                async with connection.transaction():
                    await connection.execute("SELECT set_config('statement_timeout', $1::text, true)", [timeout])
                    await connection.run(search, ids)
            except errors.QueryCanceled:
                if not can_continue(connection):
                    raise
                if index == 0:
                    reason = f"the search took more than {timeout}, so the gaps may count events that the table has"
                    _log.warning("sink_gaps_not_compared", gaps=len(ids), reason=reason)
        for statement in (_COMPARED, _HIDE_EMPTY):
            await connection.run(statement, ids)


def _row(key: str, loss: LossView) -> tuple[str | int | None, ...]:
    period = storable_time_ms(loss.from_ms), storable_time_ms(loss.at_ms if loss.to_ms is None else loss.to_ms)
    count = min(loss.count, 2**63 - 1)
    return key, loss.edge, loss.stream, loss.reason, count, loss.first_sequence, loss.last_sequence, *period


async def recreated_streams(connection: Connection, sources: Mapping[str, Source]) -> list[LostPeriod]:
    """Return the latest deletions of streams that exist again. The sink may not have read their last events."""
    await connection.send_rows(_NOTE_RECREATED, sources.values(), time.time_ns() // 1_000_000)
    return [LostPeriod(0, *row) for row in await connection.fetch(_READ_RECREATED, list(sources))]


async def store_unknown_periods(
    connection: Connection,
    tracker: CompletenessTracker,
    edges: Collection[str],
    streams: Sequence[str],
    *,
    erased: Collection[str] = (),
) -> None:
    """Store the periods that the tracker's `edges` don't account for. Call it before their complete times advance.

    The sites in `erased` get no row.
    """
    unknown, names = tracker.unknown_periods(), [edge for edge in edges if "\0" not in edge]
    unknown, names = [one for one in unknown if one.edge not in erased], [one for one in names if one not in erased]
    restores = [lost for lost in tracker.lost_periods() if not lost.stream]
    for lost in tracker.lost_periods():
        what = "the stream was deleted" if lost.stream else "the core was restored from a backup"
        own = [one for one in unknown if one.lost == lost and "\0" not in one.edge]
        unheard = {one.edge for one in own if one.doubt in (Doubt.NOT_HEARD, Doubt.REVOKED)}
        affected = [lost.stream] if lost.stream else list(streams)
        columns = (
            [one.edge for one in own],
            ["unheard" if one.edge in unheard else "unchecked" for one in own],
            [f"unknown: {what}, and the edge {one.doubt}" for one in own],
            [one.from_ms for one in own],
        )
        absent = f"unknown: {what}, and the edge {Doubt.NOT_HEARD}"
        parameters = [lost.from_ms, lost.to_ms, affected, *columns, names, absent]
        await connection.run(_STORE_UNKNOWN, *parameters)
        heard = [name for name in names if name not in unheard]
        parameters = [lost.to_ms, affected, heard, f"unknown: {what}", lost in restores[-1:], bool(lost.stream)]
        await connection.run(_DELETE_UNHEARD, *parameters)
        if not lost.stream:
            await connection.run(_NOTE_CHECKED, lost.to_ms, heard)

"""Maintains the table that says, for each edge, up to which receive time its events are all in the database.

An event that is missing counts if the table of gaps has it. So the loss records are copied before a time is stored.
Earlier tables get only the loss records, because their views would take a time to mean that the values are there too.

The times are computed from the committed offsets, and stored only if the offsets still stand. So the table is never
ahead of the rows, also when several sinks share the partitions, and after a crash or failover of the database.
One of those sinks is therefore enough to maintain it, and the others read no status reports.

A sink of all streams must also account for the streams that it does not read yet. It stores a time only if the edge's
events of all streams are in the core up to that time, and if the core has no unread stream after that is known.
"""

import asyncio
from collections.abc import Callable, Collection, Mapping
from contextlib import AsyncExitStack
from datetime import datetime
from time import monotonic, time_ns
from typing import Final

import structlog

from tidegate import CompletenessTracker, StreamPartition
from tidegate.errors import RefusedError, TidegateError
from tidegate.kafka_admin import KafkaAdmin
from tidegate.kafka_errors import MissingRightError
from tidegate_admin.cluster.stream_selection import StreamSelection
from tidegate_runtime.failures import detached
from tidegate_sinks.postgres.database import Connection, Database, transaction
from tidegate_sinks.postgres.erasing.ledger import Ledger
from tidegate_sinks.postgres.erasing.site_names import forgotten
from tidegate_sinks.postgres.losses.core_losses import recreated_streams, store_unknown_periods
from tidegate_sinks.postgres.losses.deadbands import Deadbands
from tidegate_sinks.postgres.losses.gaps import LossCopier
from tidegate_sinks.postgres.losses.pacing import Pacing, StoredTime
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.postgres.tables.creation import tables_state
from tidegate_sinks.postgres.tables.locks import LOCK_COMPLETE
from tidegate_sinks.postgres.tables.marker import is_table_lost
from tidegate_sinks.postgres.writing.offsets import READ_OFFSETS, stored_offsets
from tidegate_sinks.target import Source, TargetUnavailableError

INTERVAL_S: Final = 2.0
EDGES_PER_INTERVAL: Final = 2_000
"""An update goes through all edges, here and in the database. So with more edges, the interval grows in proportion."""
REFUSED_INTERVAL_S: Final = 60.0
_RUNNER_NOTICES_MS: Final = 60_000
"""The runner notices a recreated stream well within this time, and then the tracker is replaced."""

_READ_TIMES: Final = """
    SELECT edge, date_part('epoch', min(complete_up_to)), coalesce(max(receive_time) >= min(complete_up_to), false)
    FROM (
        SELECT edge, complete_up_to, NULL AS receive_time FROM {progress} WHERE stream = ANY($1::text[])
        UNION ALL SELECT edge, NULL, receive_time FROM {seen}
    ) AS times GROUP BY 1 HAVING count(complete_up_to) = cardinality($1)
"""
# ON CONFLICT DO UPDATE locks even a row that it leaves unchanged, and each lock goes into the write-ahead log.
# So the statements below first leave out the unchanged rows.
# Tables 1 had only the table `complete`, with one row for each set of streams. Those times are taken over.
_STORE_PROGRESS: Final = """
    WITH changed AS (
        SELECT edge, stream, max(time) AS time FROM (
            SELECT *, false AS is_stored
            FROM unnest($1::text[], $2::timestamptz[]) AS given (edge, time), unnest($3::text[]) AS stream
            UNION ALL SELECT edge, complete_up_to, unnest(streams), false FROM {complete}
            UNION ALL SELECT edge, complete_up_to, stream, true FROM {progress}
        ) AS claims GROUP BY 1, 2 HAVING max(time) IS DISTINCT FROM max(time) FILTER (WHERE is_stored)
    ), updated AS (
        UPDATE {progress} AS p SET complete_up_to = time FROM changed AS c WHERE (p.edge, p.stream) = (c.edge, c.stream)
    )
    INSERT INTO {progress} (edge, stream, complete_up_to) SELECT * FROM changed ON CONFLICT DO NOTHING
"""
# A deleted stream holds up nothing, but it may have had events after its last complete time.
_STORE_DELETED: Final = """
    INSERT INTO {losses} (id, stream, from_time, to_time, cause, reason)
    SELECT DISTINCT concat_ws('/', 'gone', stream, cluster_id, stream_id), stream,
        (SELECT min(complete_up_to) FROM {progress} WHERE stream = o.stream), now(), 'unknown',
        'unknown: the stream was deleted, and the sink may not have read its last events'
    FROM {offsets} AS o WHERE stream = ANY($1::text[]) ON CONFLICT DO NOTHING
"""
# An edge has one row, which holds for all streams that any sink writes to the table.
_COMBINE: Final = """
    WITH copied AS (SELECT array_agg(DISTINCT stream ORDER BY stream) AS streams FROM {offsets}),
    superseded AS (DELETE FROM {complete} WHERE streams <> (SELECT streams FROM copied)),
    changed (edge, streams, time, has_gaps) AS (
        SELECT edge, streams, min(complete_up_to),
            (SELECT true FROM {losses} WHERE edge = p.edge AND source IS DISTINCT FROM 'settled' LIMIT 1) IS NOT NULL
            OR EXISTS (SELECT FROM {losses} WHERE edge IS NULL) OR edge IN (SELECT DISTINCT edge FROM {rejected})
        FROM {progress} AS p JOIN copied ON stream = ANY(streams) GROUP BY 1, 2 HAVING count(*) = cardinality(streams)
        EXCEPT SELECT edge, streams, complete_up_to, has_gaps FROM {complete}
    ), updated AS (
        UPDATE {complete} AS old SET complete_up_to = c.time, has_gaps = c.has_gaps
        FROM changed AS c WHERE (old.edge, old.streams) = (c.edge, c.streams)
    )
    INSERT INTO {complete} (edge, streams, complete_up_to, has_gaps) SELECT * FROM changed ON CONFLICT DO NOTHING
"""

_SHOWS_ALL_SITES: Final = "That right shows all sites, so don't give it to a customer"

_log = structlog.get_logger()


async def withdraw_times(connection: Connection) -> None:
    """Call nothing complete any more. The caller opens a transaction."""
    await connection.run(f"{LOCK_COMPLETE}; DELETE FROM {{complete}}; DELETE FROM {{progress}}")


class CompleteTable:
    """Updates the table beside the runner. A failure here is logged, and never holds up the rows."""

    def __init__(
        self, settings: PostgresSettings, selection: StreamSelection, sources: Callable[[], Mapping[str, Source]]
    ) -> None:
        self._selection = selection
        self._streams: tuple[str, ...] = ()
        self._settings = settings
        self._sources = sources
        self._database = Database(settings)
        self._ledger = Ledger()
        self._tracker: CompletenessTracker | None = None
        self._losses: LossCopier
        self._pacing = Pacing()
        self._deadbands = Deadbands()
        self._restarts = self._edge_count = 0
        self._tracked: dict[str, Source] = {}
        self._stack = AsyncExitStack()
        self._logged_reason = ""
        self._lock = asyncio.Lock()

    async def keep_updated(self, assigned: Callable[[], Collection[StreamPartition]]) -> None:
        """Update the table every few seconds until cancelled, unless other sinks have partition 0 of all streams."""
        while True:
            await asyncio.sleep(INTERVAL_S * max(1, self._edge_count / EDGES_PER_INTERVAL))
            numbers = {number for _, number in assigned()}  # it is empty during a rebalance
            if numbers and 0 not in numbers and not self._settings.until_end:
                await self.aclose()
            elif self._sources() and isinstance(await self.update(), RefusedError):
                await asyncio.sleep(REFUSED_INTERVAL_S)

    async def update(self) -> TidegateError | None:
        """Update the table once, and return the error that prevented it. Without sources, only start tracking."""
        async with self._lock:
            return await self._update_or_log() if self._selection.names else None

    async def _update_or_log(self) -> TidegateError | None:
        settings, streams, sources = self._settings, self._selection.names, dict(self._sources())
        if streams != self._streams or any(self._tracked.get(name, one) != one for name, one in sources.items()):
            await self.aclose()
        self._streams, self._tracked = streams, self._tracked | sources
        try:
            if self._tracker is None:
                core, login = ",".join(settings.core), settings.login()
                tracker = CompletenessTracker(*streams, core=core, login=login, passes_unknown=True)
                tracker.pass_reports_to(self._deadbands.note)
                admin = KafkaAdmin(core, login=login)
                self._losses = LossCopier(settings, admin, self._selection)
                await self._stack.enter_async_context(admin)
                self._tracker = await self._stack.enter_async_context(tracker)
            if sources:
                await self._update(self._tracker, sources)
        except TidegateError as error:
            if not isinstance(error, TargetUnavailableError):  # the runner logs an outage of the database
                await self.aclose()
                if self._logged_reason != str(error):
                    self._logged_reason = str(error)
                    hint = f"{error.hint}. {_SHOWS_ALL_SITES}" if isinstance(error, MissingRightError) else error.hint
                    _log.warning("sink_completeness_not_updated", reason=str(error), hint=hint)
            return detached(error)
        return None

    async def aclose(self) -> None:
        """Release the connections. A later update opens new ones."""
        self._tracker = None
        await self._stack.aclose()
        await self._database.close()

    async def _update(self, tracker: CompletenessTracker, sources: Mapping[str, Source]) -> None:
        async with self._database.connection() as connection:
            async with transaction(connection):
                if not (state := await tables_state(connection)).takes_events:  # the runner reports that
                    return
                offsets = await stored_offsets(connection, sources)
                copied = {row[0] for row in await connection.fetch(READ_OFFSETS)}
                recreated = await recreated_streams(connection, sources)
            for lost in recreated:
                tracker.note_loss(lost)
            times, deleted = await tracker.complete_up_to(offsets), set[str]()
            self._edge_count = len(times)
            if noticed := [lost.to_ms for lost in tracker.lost_periods() if lost.stream and lost not in recreated]:
                if time_ns() // 1_000_000 - max(noticed) > _RUNNER_NOTICES_MS:
                    await self.aclose()
                return  # the offsets belong to a deleted stream
            if self._restarts != tracker.restarts:
                self._restarts = tracker.restarts
                self._losses.rewind()
            if self._selection.is_all:
                in_core = tracker.all_streams_in_core()
                times = {edge: time and (limit := in_core[edge]) and min(time, limit) for edge, time in times.items()}
                deleted = await self._selection.deleted(copied.difference(sources))
                if await self._selection.find() != self._streams:
                    return
            known = {edge: time for edge, time in times.items() if time and "\0" not in edge}
            streams = sorted({*self._streams, *deleted})
            await self._losses.copy(connection, offsets)
            async with transaction(connection):  # through a pooler, this may be another server since a failover
                await connection.run(LOCK_COMPLETE)
                current = await stored_offsets(connection, sources)
                if any(current.get(partition, 0) < offset for partition, offset in offsets.items()):
                    return
                if state.is_current and not await is_table_lost(connection):
                    if deleted:
                        await connection.run(_STORE_DELETED, sorted(deleted))
                    await self._ledger.refresh(connection)
                    named = {*times, *(one.edge for one in tracker.unknown_periods())}
                    gone = await forgotten(connection, self._ledger.erasures, named)
                    await store_unknown_periods(connection, tracker, times, self._streams, erased=gone)
                    await self._deadbands.store(connection, streams, gone)
                    await self._store_progress(connection, {one: known[one] for one in known.keys() - gone}, streams)
            self._deadbands.unstored.clear()
        self._logged_reason = ""

    async def _store_progress(self, connection: Connection, times: Mapping[str, datetime], streams: list[str]) -> None:
        if not self._settings.until_end:  # a sink that is about to exit can't store a time later
            rows = await connection.fetch(_READ_TIMES, streams)
            times = self._pacing.due(times, {edge: StoredTime(*stored) for edge, *stored in rows}, monotonic())
        await connection.run(_STORE_PROGRESS, list(times), list(times.values()), streams)
        await connection.run(_COMBINE)

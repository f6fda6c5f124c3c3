"""Maintains the table that says, for each edge, up to which receive time its events are all in the database.

The times are computed from the committed offsets, on the connection that then stores them. So the table is never ahead
of the rows, also when several sinks share the partitions, and after a crash or failover of the database.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from contextlib import AsyncExitStack
from typing import Final

import structlog

from tidegate import CompletenessTracker, StreamPartition
from tidegate.errors import RefusedError, TidegateError
from tidegate_sinks.postgres.database import Database
from tidegate_sinks.postgres.schema import Schema
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.target import Source, TargetUnavailableError

INTERVAL_S: Final = 2.0
REFUSED_INTERVAL_S: Final = 60.0

_READ_OFFSETS: Final = "SELECT stream, cluster_id, stream_id, partition, next_offset FROM {offsets}"
_STORE_TIMES: Final = """
    INSERT INTO {complete} AS old (edge, complete_up_to, streams)
    SELECT *, $3::text[] FROM unnest($1::text[], $2::timestamptz[]) ORDER BY 1
    ON CONFLICT (edge, streams) DO UPDATE SET complete_up_to = excluded.complete_up_to
    WHERE excluded.complete_up_to > old.complete_up_to
"""

_log = structlog.get_logger()


class CompleteTable:
    """Updates the table beside the runner. A failure here is logged, and never holds up the rows."""

    def __init__(self, settings: PostgresSettings, sources: Callable[[], Mapping[str, Source]]) -> None:
        self._settings = settings
        self._sources = sources
        self._database = Database(settings)
        self._schema = Schema(settings.table)
        self._tracker: CompletenessTracker | None = None
        self._tracked: dict[str, Source] = {}
        self._stack = AsyncExitStack()
        self._logged_reason = ""

    async def keep_updated(self) -> None:
        """Update the table every few seconds until cancelled."""
        while True:
            await asyncio.sleep(INTERVAL_S)
            if self._sources() and isinstance(await self.update(), RefusedError):
                await asyncio.sleep(REFUSED_INTERVAL_S)

    async def update(self) -> TidegateError | None:
        """Update the table once, and return the error that prevented it. Without sources, only start tracking."""
        settings, sources = self._settings, dict(self._sources())
        if any(self._tracked.get(stream, source) != source for stream, source in sources.items()):
            await self.aclose()
        self._tracked |= sources
        try:
            if self._tracker is None:
                tracker = CompletenessTracker(*settings.stream, core=",".join(settings.core), login=settings.login())
                self._tracker = await self._stack.enter_async_context(tracker)
            if sources:
                await self._update(self._tracker, sources)
        except TidegateError as error:
            if not isinstance(error, TargetUnavailableError):  # the runner logs an outage of the database
                await self.aclose()
                if self._logged_reason != str(error):
                    self._logged_reason = str(error)
                    _log.warning("sink_completeness_not_updated", reason=str(error), hint=error.hint)
            return error
        return None

    async def aclose(self) -> None:
        """Release the connections. A later update opens new ones."""
        self._tracker = None
        await self._stack.aclose()
        await self._database.close()

    async def _update(self, tracker: CompletenessTracker, sources: Mapping[str, Source]) -> None:
        async with self._database.connection() as connection:
            cursor = await connection.execute(self._schema.statement(_READ_OFFSETS))
            offsets = {
                StreamPartition(stream, partition): offset
                for stream, cluster_id, stream_id, partition, offset in await cursor.fetchall()
                if sources.get(stream) == Source(stream, cluster_id, stream_id)
            }
            times = await tracker.complete_up_to(offsets)
            known = {edge: time for edge, time in times.items() if time is not None and "\0" not in edge}
            await connection.execute(
                self._schema.statement(_STORE_TIMES), [list(known), list(known.values()), list(self._settings.stream)]
            )
        self._logged_reason = ""

"""Tracks the edges between snapshots, for a service whose consumer reads their status reports anyway."""

import asyncio
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final

from tidegate import Event
from tidegate.errors import UnreachableError
from tidegate.watermarks.partition_ends import report_offset
from tidegate.watermarks.report_feed import ReportFeed, ReportRecord
from tidegate_admin.observe.state.edges import EDGES_MAX, EdgeTracker
from tidegate_admin.observe.state.readers import CatchUp
from tidegate_admin.observe.state.reports import decode_edge

_WAIT_S: Final = 10.0
_APPLIED_AT_ONCE: Final = 200


class FollowedEdges:
    """Listens to a `ReportFeed`. Between two snapshots it keeps only the last few reports of each edge."""

    def __init__(self) -> None:
        self._feed: ReportFeed | None = None
        self._in_order = asyncio.Lock()
        self._tracker, self._held = EdgeTracker(EDGES_MAX), CatchUp(sys.maxsize)

    @contextmanager
    def following(self, feed: ReportFeed) -> Iterator[None]:
        """Mark the time in which a consumer fills this feed."""
        self._feed = feed
        try:
            yield
        finally:
            self._feed = None

    async def take_reports(self, records: Sequence[ReportRecord], *, is_first: bool) -> None:
        """Take the next records. A rollback may have removed those from before `is_first`."""
        if is_first:
            self._tracker, self._held = EdgeTracker(EDGES_MAX), CatchUp(sys.maxsize)
        if events := [passed for record in records for passed in self._held.take(record.event)]:
            await self._apply(events)

    async def current(self) -> EdgeTracker | None:
        """Return the tracker with all reports until now, or None if no consumer delivers them."""
        if self._feed is None:
            return None
        tracker = self._tracker
        try:
            async with asyncio.timeout(_WAIT_S):
                await self._feed.wait_for_end(again=True)
        except TimeoutError, UnreachableError:
            return None
        if tracker is not self._tracker:  # the new one may have only some edges yet
            return None
        await self.update()
        return tracker

    async def update(self) -> None:
        """Give the tracker the reports that were held back."""
        held, self._held = self._held, CatchUp(sys.maxsize)
        await self._apply(held.finish())

    async def _apply(self, events: Iterable[Event]) -> None:
        """A whole fleet's reports take seconds, in which the service's other tasks must go on."""
        tracker = self._tracker
        async with self._in_order:
            for count, event in enumerate(events, 1):
                if event.deleted:
                    tracker.remove(event.device, event.event_time_ms, report_offset(event))
                elif (report := decode_edge(event.payload, event.event_time_ms, event.headers)) is not None:
                    tracker.add(report._replace(payload=b""), offset=report_offset(event))  # it has only the devices
                if count % _APPLIED_AT_ONCE == 0:
                    await asyncio.sleep(0)

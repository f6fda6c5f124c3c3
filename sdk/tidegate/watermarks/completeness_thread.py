"""Computes `Consumer.complete_up_to` on a thread with its own event loop.

The application's loop can't do that work: a `BlockingConsumer` runs it only during calls, and a busy handler would make
the requests time out.

Each round takes the consumer's offsets, scans what it has not read, and only then measures the core. So the
measurement reveals any rollback that would make those offsets or that scan meaningless.
"""

import asyncio
import logging
import sys
import threading
import time
from collections.abc import Coroutine, Mapping
from contextlib import AsyncExitStack, suppress
from datetime import datetime
from typing import Any, Final

from tidegate.errors import RefusedError, TidegateError
from tidegate.kafka_settings import ReaderOptions
from tidegate.reading.event_buffer import EventBuffer
from tidegate.reading.next_offsets import NextOffsets
from tidegate.watermarks.complete_times import CompleteTimes, Times, changed_edges, for_edges
from tidegate.watermarks.partition_ends import PartitionEnds
from tidegate.watermarks.report_feed import ReportFeed
from tidegate.watermarks.report_follower import ReportFollower, as_datetimes
from tidegate.watermarks.report_requests import FreshRequests, PeriodRequests
from tidegate.watermarks.unread_times import UnreadTimes
from tidegate_runtime.daemon_threads import DaemonLookupLoop
from tidegate_values.event import StreamPartition

_ROUND_S_MIN: Final = 0.5
_ROUND_S_MAX: Final = 2.0
"""A call starts a round. Without calls, rounds still keep the edges' reports fresh."""
_WAIT_S_MAX: Final = 0.25
_WAIT_SHARE: Final = 0.25
"""A call waits for its round for at most this share of the time since the last call."""
_SCAN_S: Final = 1.0
_FETCH_BYTES: Final = 256 * 1024
_POLL_S: Final = 0.001

_log = logging.getLogger("tidegate.completeness")


class CompletenessThread:
    """The consumer's side. Its methods run on the application's event loop."""

    def __init__(self, options: ReaderOptions, *, by_bridge_clock: bool, feed: ReportFeed | None = None) -> None:
        self._rounds = _Rounds(options, by_bridge_clock=by_bridge_clock, feed=feed)
        self._loop = DaemonLookupLoop()
        self._called_s = 0.0
        self._timeout_s = options.timeout_s
        threading.Thread(target=self._run, name="tidegate-completeness", daemon=True).start()

    def suspicions(self) -> int:
        """How often the core may have been rolled back. Each time, the consumer must check its positions."""
        return self._rounds.suspicions

    async def open(self) -> None:
        """Read the status reports.

        Raises:
            TidegateError: the core does not answer, or the login lacks a right.
        """
        try:
            await self._call(self._rounds.open())
        except RefusedError as error:
            error.hint = (
                "completeness=True needs a reader from `tidegate reader add NAME --stream STREAM --completeness`"
            )
            raise

    async def close(self) -> None:
        """Close the connections, after which the thread exits. That continues if this task is cancelled."""
        if sys.is_finalizing():  # a script has left its loop unfinished, and threads no longer run
            return
        closing = asyncio.run_coroutine_threadsafe(self._rounds.close(), self._loop)
        closing.add_done_callback(lambda _: self._loop.call_soon_threadsafe(self._loop.stop))
        await asyncio.shield(asyncio.wrap_future(closing))

    async def at(self, buffer: EventBuffer, *, is_last: bool) -> dict[str, datetime | None]:
        """Return the times for the events that the application has. After its last event, wait for a whole round."""
        offsets = buffer.next_offsets()
        wait_s = self._timeout_s if is_last else min(_WAIT_S_MAX, _WAIT_SHARE * (time.monotonic() - self._called_s))
        times = await self._call(self._rounds.at(offsets, buffer.checked, wait_s, is_last=is_last))
        self._called_s = time.monotonic()
        if not buffer.read_up_to.keys() <= offsets.assigned and offsets.group:  # another task has read on meanwhile
            return dict.fromkeys(times)
        return times

    async def _call[T](self, call: Coroutine[Any, Any, T]) -> T:
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(call, self._loop))

    def _run(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop):
            self._loop.run_forever()


class _Rounds:
    """The thread's side."""

    def __init__(self, options: ReaderOptions, *, by_bridge_clock: bool, feed: ReportFeed | None = None) -> None:
        self._streams = options.streams
        self._times = CompleteTimes(options.streams, passes_unknown=True, by_bridge_clock=by_bridge_clock)
        self._feed = feed
        self._follower = ReportFollower(
            options, self._times, lambda: PeriodRequests(None) if feed else FreshRequests(), feed=feed
        )
        self._returned: Times = {}
        self._datetimes: dict[str, datetime | None] = {}
        """The last result in both forms, so that only the times that have changed are converted."""
        self._unread = UnreadTimes(by_bridge_clock=by_bridge_clock)
        self._ends: PartitionEnds | None = None
        self._edges: Times = {}
        """As of the last round, so that no edge seems removed while the reports are read again."""
        self._wanted: tuple[NextOffsets, int | None] | None = None
        self._wake, self._answered = asyncio.Event(), asyncio.Event()
        self._woken_s = 0.0
        self._reconnects = 0
        self._problem = ""
        self._stack = AsyncExitStack()
        self._task: asyncio.Task[None] | None = None

    @property
    def suspicions(self) -> int:
        return max(0, self._follower.restarts - 1)

    async def open(self) -> None:
        self._ends = await self._follower.open(self._stack)
        self._edges = self._times.in_core()
        await self._follower.ask_for_reports()
        self._task = asyncio.create_task(self._run())

    async def close(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])
        await self._stack.aclose()

    async def at(
        self, offsets: NextOffsets, checked: int | None, wait_s: float, *, is_last: bool
    ) -> dict[str, datetime | None]:
        if self._task is not None and self._task.done():
            self._task.result()
        if is_last or time.monotonic() - self._woken_s >= _ROUND_S_MIN:
            self._wanted, self._woken_s = (offsets, checked), time.monotonic()
            self._answered.clear()
            self._wake.set()
        if self._wanted is not None and not self._problem:
            with suppress(TimeoutError):
                await asyncio.wait_for(self._answered.wait(), wait_s)
        reached = for_edges(self._edges, self._times.reached(self._follower.own(offsets)))
        self._datetimes |= as_datetimes({edge: reached[edge] for edge in changed_edges(self._returned, reached)})
        self._returned, self._datetimes = reached, for_edges(reached, self._datetimes)
        return self._datetimes.copy()

    async def _run(self) -> None:
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(_ROUND_S_MAX):
                    await self._wake.wait()
            self._wake.clear()
            try:
                await self._round()
                self._problem = ""
            except TidegateError as error:
                if not self._problem:
                    _log.warning("the sites' complete times stand still until this error ends: %s", error)
                self._problem, self._ends = str(error), None
                if self._feed:
                    self._feed.problem = self._problem
                self._unread.clear()
                self._answered.set()

    async def _round(self) -> None:
        follower, wanted, restarts = self._follower, self._wanted, self._follower.restarts
        offsets, checked = wanted or (NextOffsets(), None)
        await follower.find_owners(offsets)
        is_scanned = checked != self.suspicions or await self._scan(follower.own(offsets))
        ends = self._ends = await follower.refresh(_POLL_S)
        if self._reconnects != follower.admin.reconnects:  # a single node keeps its leader epoch through a rollback
            self._reconnects, follower.has_all_reports = follower.admin.reconnects, False
        if follower.restarts != restarts:
            self._unread.clear()
        if follower.has_all_reports:
            may_advance = checked == self.suspicions and ends is not None and ends.contains(offsets)
            self._edges = self._times.at(follower.own(offsets), may_advance=may_advance, unread=self._unread)
        if not is_scanned:
            self._wake.set()
        elif self._wanted is wanted:
            self._wanted = None
            self._answered.set()
        await follower.ask_for_reports()
        if doubted := follower.newly_doubted():
            _log.warning(
                "%d sites, such as %s, can't tell which events the core has lost; their complete times move on "
                "without those events",
                len(doubted),
                min(doubted),
            )

    async def _scan(self, offsets: Mapping[StreamPartition, int]) -> bool:
        """Scan from the offsets to the ends of the last round. Return False if the next round should continue."""
        if self._ends is None:
            return True
        ends, until_s = self._ends.with_events(self._streams), time.monotonic() + _SCAN_S
        behind = {partition: end for partition, end in ends.items() if offsets.get(partition, 0) < end}
        if not behind:
            self._unread.clear()
        for partition, end in behind.items():
            if (offset := offsets.get(partition)) is None:
                continue
            first, before = self._ends.partitions[partition].first, -1
            while before < (position := self._unread.resume_at(partition, offset, first)) < end:
                if time.monotonic() > until_s:
                    return False
                self._unread.add(partition, await self._follower.admin.fetch_batches(partition, position, _FETCH_BYTES))
                before = position
        return True

"""The task that owns the writer's connection: what waits together is committed together."""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final, TypeVar

import structlog

from tidegate_edge.errors import EventLogClosed, EventLogFailed
from tidegate_edge.event_log.changes import Change, Flush
from tidegate_edge.event_log.committer import Blocked, Committed, Committer, DiskFull, Group, Locked
from tidegate_edge.event_log.database import Database
from tidegate_edge.event_log.event import count_events
from tidegate_edge.event_log.space import written_bytes
from tidegate_edge.event_log.state import CommitStats, LogStats
from tidegate_edge.event_log.wear import WearBudget

GROUPS_WAITING_MAX: Final = 64
"""Groups that may wait to be appended; further callers wait before theirs is taken. The endpoint has one or two."""

EVENTS_PER_COMMIT_MAX: Final = 20_000
"""Events of one transaction, but for its last group: some 100 ms, so that a cut does not wait for longer."""

RETRY_FIRST_S: Final = 0.1
RETRY_MAX_S: Final = 5.0
"""How long appends wait, at first and at most, before the log looks whether there is room again."""

MAINTENANCE_PAUSE_S: Final = 0.05
"""How long there must be nothing to do before pages are given back, and between two rounds of it."""

FLUSH_AFTER_S: Final = 1.5
"""How long cuts and acknowledgements wait for an event's transaction to ride in. Not for ever: a start sends again what
the disk does not know as stored, and Apache Kafka forgets a producer after a day."""

T = TypeVar("T")

log = structlog.get_logger()


class Writer:
    """Takes groups of events and changes, and commits them in order. `on_commit` is told of every new state."""

    def __init__(
        self,
        database: Database,
        committer: Committer,
        *,
        on_commit: Callable[[LogStats], None],
        on_failure: Callable[[EventLogFailed], None],
    ) -> None:
        self.commits = CommitStats()
        self.out_of_space = False
        limits = committer.limits
        self._counted_s = time.monotonic()
        self.budget = WearBudget(
            self._counted_s, bytes_per_day=limits.write_bytes_per_day, interval_ms_max=limits.commit_interval_ms_max
        )
        self._written_bytes = written_bytes()
        self._estimated_bytes = 0
        self._loop = asyncio.get_running_loop()
        self._is_idle = False
        """The task waits, so that the committer may be used from this thread."""
        self._flush_timer: asyncio.TimerHandle | None = None
        self._unwritten_since_s: float | None = None
        self._database = database
        self._committer = committer
        self._on_commit = on_commit
        self._on_failure = on_failure
        self._groups: deque[tuple[Group, asyncio.Future[None]]] = deque()
        self._changes: deque[tuple[Change[Any], asyncio.Future[Any]]] = deque()
        self._slots = asyncio.Semaphore(GROUPS_WAITING_MAX)
        self._wake = asyncio.Event()
        self._closing = False
        self._failure: EventLogFailed | None = None
        self._blocked: Blocked = ""
        self._is_locked = False
        self._wal_is_pinned = False
        self._retry_s = RETRY_FIRST_S
        self.turn = asyncio.Lock()
        """Held for each commit: whoever else holds it is between two."""
        self._task = asyncio.create_task(self._run(), name="event-log-writer")

    @property
    def blocked(self) -> Blocked:
        """Why appends wait; empty while they don't."""
        return self._blocked

    async def append(self, group: Group) -> None:
        """Return once the events are on disk. If the caller is cancelled they may be stored all the same.

        Raises:
            EventLogFailed: the log can't be written.
            EventLogClosed: it is closed, or was closed before there was room.
        """
        async with self._slots:
            await self._enqueue(self._groups, group)

    async def change(self, change: Change[T]) -> T:
        """Apply a change, in the next transaction unless it `can_wait`, and return what it gives.

        Raises:
            CutConflict: as the change says.
            EventLogFailed: the log can't be written.
            EventLogClosed: it is closed.
        """
        result: T
        if self._is_idle and not (self._changes or self._closing) and self._can_wait(change):
            result = self._defer(change)
        else:
            result = await self._enqueue(self._changes, change)
        return result

    async def close(self) -> None:
        """Commit what waits, as far as there is room, and end the task."""
        self._closing = True
        if self._flush_timer is not None:
            self._flush_timer.cancel()
        self._wake.set()
        await asyncio.wait([self._task])

    def _enqueue(self, queue: deque[Any], item: Any) -> asyncio.Future[Any]:
        if self._failure is not None:
            raise self._failure
        if self._closing:
            raise EventLogClosed("the event log is closed")
        done: asyncio.Future[Any] = self._loop.create_future()
        queue.append((item, done))
        self._wake.set()
        return done

    def _can_wait(self, change: Change[Any]) -> bool:
        return not self._blocked and change.can_wait(self._committer.state)

    def _defer(self, change: Change[Any]) -> Any:
        result = self._committer.defer(change)
        self._on_commit(self._committer.state)
        if self._unwritten_since_s is None:
            self._unwritten_since_s = self._loop.time()
        if self._flush_timer is None and not self._closing:
            self._flush_if_due()
        return result

    def _flush_if_due(self) -> None:
        self._flush_timer = None
        if self._unwritten_since_s is None or self._failure is not None:
            return
        left_s = self._unwritten_since_s + FLUSH_AFTER_S - self._loop.time()
        if left_s > 0:
            self._flush_timer = self._loop.call_later(left_s, self._flush_if_due)
        else:
            self._enqueue(self._changes, Flush()).cancel()  # nobody waits for it

    def _defer_queued(self) -> None:
        """Those that came during a transaction need none of their own either."""
        while self._changes and self._can_wait(self._changes[0][0]):
            change, done = self._changes.popleft()
            result = self._defer(change)
            if not done.done():
                done.set_result(result)

    async def _run(self) -> None:
        try:
            while not (self._closing and not self._changes and (not self._groups or self._blocked)):
                await self._wait()
                is_retry = not self._closing  # blocked groups: is there room by now?
                while self._changes or (self._groups and (is_retry or not self._blocked)):
                    is_retry = False
                    async with self.turn:
                        self._defer_queued()
                        if self._changes or self._groups:
                            await self._commit()
                            self._defer_queued()
            with suppress(DiskFull, Locked):  # then the next start is like one after a crash
                await self._database.run(lambda _: self._committer.commit((), [Flush(is_last=True)]))
        except EventLogFailed as error:
            self._failure = error
            self._on_failure(error)
        except Exception as error:  # a bug: the edge must end, and not go on without a log
            self._failure = EventLogFailed(f"the event log's writer failed: {error!r}")
            self._on_failure(self._failure)
            raise
        finally:
            self._give_up(self._failure or EventLogClosed("the event log was closed before there was room"))

    async def _wait(self) -> None:
        """Until there is something new to do, or blocked groups are to be tried again; maintain the log meanwhile."""
        if self._closing:
            return
        is_retry = bool(self._blocked and self._groups)
        needs_maintenance = self._committer.needs_maintenance(is_idle=True)
        pause_s = self._retry_s if is_retry else MAINTENANCE_PAUSE_S if needs_maintenance else None
        timer = None if pause_s is None else self._loop.call_later(pause_s, self._wake.set)
        self._is_idle = True
        await self._wake.wait()
        self._is_idle = False
        self._wake.clear()
        if timer is None:
            return
        timer.cancel()
        if is_retry and self._loop.time() >= timer.when():
            self._retry_s = min(2 * self._retry_s, RETRY_MAX_S)
        elif not (self._groups or self._changes):
            await self._maintain(is_idle=True)

    async def _commit(self) -> None:
        changes, self._changes = self._changes, deque()
        groups = []
        events = 0
        for group, _ in self._groups:
            groups.append(group)
            events += count_events(group.events)
            if events >= EVENTS_PER_COMMIT_MAX:
                break
        started_s = time.monotonic()
        asked = [change for change, _ in changes]
        draft = self._committer.draft(groups, asked)
        try:
            committed = await self._database.run(lambda _: self._committer.commit(groups, asked, draft))
        except DiskFull as error:
            self._changes.extendleft(reversed(changes))
            await self._without_space(error, has_changes=bool(changes), has_groups=bool(groups))
        except Locked as error:
            self._changes.extendleft(reversed(changes))
            if not self._is_locked:
                log.warning("event_log.locked", reason=str(error), hint="is the file open in a sqlite3 shell?")
            self._is_locked = True  # the busy timeout has passed: try again at once
            if self._closing:
                self._give_up(EventLogClosed("the event log was closed while another process held a lock on it"))
        except EventLogFailed:
            self._changes.extendleft(reversed(changes))
            raise
        else:
            self._is_locked = self.out_of_space = False
            self._count(groups[: committed.groups], started_s)
            self._unwritten_since_s = None
            if groups:
                self._note_blocked(committed.blocked)
            self._answer(committed, changes)
            if self._committer.needs_maintenance(is_idle=bool(self._blocked)):
                await self._maintain(is_idle=bool(self._blocked))
            elif committed.blocked == "disk_full":
                await self._database.run(lambda _: self._committer.shrink())

    def _count(self, stored: Sequence[Group], started_s: float) -> None:
        now_s = time.monotonic()
        self.commits.seconds.observe(now_s - started_s)
        if events := sum(count_events(group.events) for group in stored):
            self.commits.events.observe(events)
        if now_s - self._counted_s >= self.budget.count_interval_s:
            self.count_wear(now_s)
        if events:
            incoming = (one for group in stored for one in group.events)
            self.budget.stored((one.device, sum(map(bool, one.packet_ids))) for one in incoming)

    def count_wear(self, now_s: float) -> None:
        """Tell the budget what was written since it was last told."""
        counted, estimated = written_bytes(), self._committer.estimated_bytes
        if counted is None or self._written_bytes is None:
            self.budget.wrote(now_s, estimated - self._estimated_bytes)
        else:
            self.budget.wrote(now_s, counted - self._written_bytes)
        self._counted_s, self._written_bytes, self._estimated_bytes = now_s, counted, estimated

    def _answer(self, committed: Committed, changes: deque[tuple[Change[Any], asyncio.Future[Any]]]) -> None:
        self._on_commit(self._committer.state)
        for _ in range(committed.groups):
            _, done = self._groups.popleft()
            if not done.done():
                done.set_result(None)
        for (_, done), result in zip(changes, committed.results, strict=True):
            if done.done():
                continue
            if isinstance(result, Exception):
                done.set_exception(result)
            else:
                done.set_result(result)

    async def _without_space(self, error: DiskFull, *, has_changes: bool, has_groups: bool) -> None:
        """Changes are tried again without the groups, then with the reserve; groups wait."""
        self._note_blocked("disk_full", str(error))
        if self._closing:
            self._give_up(EventLogClosed("the event log was closed while the disk was full"))
        if self._closing:
            return
        if not has_changes:
            await self._database.run(lambda _: self._committer.shrink())
            return
        if has_groups:
            groups, self._groups = self._groups, deque()
            try:
                await self._commit()
            finally:
                groups.extend(self._groups)
                self._groups = groups
        elif await self._database.run(lambda _: self._committer.make_space()):
            log.warning("event_log.reserve_released")
        else:
            self.out_of_space = True
            await asyncio.sleep(self._retry_s)
            self._retry_s = min(2 * self._retry_s, RETRY_MAX_S)

    async def _maintain(self, *, is_idle: bool) -> None:
        wal_bytes = await self._database.run(lambda _: self._committer.maintain(is_idle=is_idle))
        self._on_commit(self._committer.state)
        if wal_bytes is not None:
            self._note_wal(wal_bytes)

    def _note_wal(self, wal_bytes: int) -> None:
        is_pinned = wal_bytes > self._committer.limits.wal_bytes_max
        if is_pinned and not self._wal_is_pinned:
            log.warning(
                "event_log.wal_pinned", wal_bytes=wal_bytes, hint="another process keeps a read transaction open"
            )
        self._wal_is_pinned = is_pinned

    def _note_blocked(self, blocked: Blocked, reason: str = "") -> None:
        if blocked == self._blocked:
            return
        if blocked:
            log.error("event_log.appends_wait", cause=blocked, reason=reason, hint=_HINTS[blocked])
        else:
            log.info("event_log.appends_resume")
            self._retry_s = RETRY_FIRST_S
        self._blocked = blocked

    def _give_up(self, error: Exception) -> None:
        for _, done in (*self._groups, *self._changes):
            if not done.done():
                done.set_exception(error)
        self._groups.clear()
        self._changes.clear()


_HINTS: Final = {
    "backlog_full": "devices get no acknowledgement until the uplink made room; see backlog_bytes_max and when_full",
    "disk_full": "devices get no acknowledgement until there is space again; see disk_free_bytes_min",
}

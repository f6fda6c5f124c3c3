"""Implements group commit: all events and changes that are waiting go into one transaction.

The writer is a generator and not a task, because each wake-up of a task costs an event loop iteration while devices
wait.
"""

import asyncio
import time
from collections import deque
from collections.abc import Callable, Generator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

import structlog

from tidegate_edge.errors import EventLogClosed, EventLogFailed, WriterCrashed
from tidegate_edge.event_log.changes import Change, Flush
from tidegate_edge.event_log.clock.backlog_clock import SAVE_INTERVAL_MS
from tidegate_edge.event_log.committer import Committed, Committer, DiskFull, Group, Locked
from tidegate_edge.event_log.resend.kept_limits import KEPT_CHECK_S_MIN
from tidegate_edge.event_log.room import HINTS, Blocked
from tidegate_edge.event_log.state import CommitStats, LogStats
from tidegate_edge.event_log.storage.database import Database, resolve
from tidegate_edge.event_log.storage.space import written_bytes
from tidegate_edge.event_log.storage.wear import WearBudget
from tidegate_runtime.backoff import Backoff
from tidegate_runtime.failures import detached

EVENTS_PER_COMMIT_MAX: Final = 20_000
"""The most events in one transaction, not counting its last group.

They take about 100 ms, which bounds the uplink's wait.
"""

RETRY_S: Final = Backoff(first=0.1, longest=5.0)
"""How long appends wait, at first and at most, before the log checks again for free space."""

DISK_CHECK_S: Final = 1.0
"""While streams are refused for lack of disk space, the log checks this often whether there is enough again."""

MAINTENANCE_PAUSE_S: Final = 0.05
"""How long the writer must be idle before it vacuums, and the pause between two vacuum steps."""

FLUSH_AFTER_S: Final = 1.5
"""How long batch records and acknowledgements wait to share an event's transaction.

The wait is limited because a restart resends what the disk does not show as stored, and Apache Kafka forgets a producer
after a day.
"""

HUNG_S: Final = 30.0
"""A disk that has not finished a write after this long counts as failed until it does. Cheap SD cards take seconds."""


Steps = Generator[Callable[[], object] | None, Any]
"""A generator that yields a function for the connection's thread and receives its result, or yields None to wait until
it is woken.
"""

log = structlog.get_logger()


class Turn:
    """A context that runs between two commits. The next commit starts no earlier than the next event loop iteration."""

    def __init__(self, on_leave: Callable[[], None]) -> None:
        self.holders = 0
        self.between_commits = asyncio.Event()
        self.between_commits.set()
        self._on_leave = on_leave

    async def __aenter__(self) -> None:
        self.holders += 1
        try:
            await self.between_commits.wait()
        except BaseException:
            await self.__aexit__()
            raise

    async def __aexit__(self, *_: object) -> None:
        self.holders -= 1
        self._on_leave()


class Writer:
    """Commits groups of events and changes in order, and calls `on_commit` with each new state."""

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
        self.is_hung = False
        self._submitted_s: float | None = None
        """When the connection's thread got the work that it has not finished."""
        limits = committer.limits
        self._counted_s = time.monotonic()
        self.budget = WearBudget(
            self._counted_s, bytes_per_day=limits.write_bytes_per_day, interval_ms_max=limits.commit_interval_ms_max
        )
        self._written_bytes = written_bytes()
        self._estimated_bytes = 0
        self._loop = asyncio.get_running_loop()
        self._is_idle = False
        """Whether the generator waits to be woken, so that the committer may be used from this thread."""
        self._flush_timer: asyncio.TimerHandle | None = None
        self._clock_timer = self._loop.call_later(SAVE_INTERVAL_MS / 1000, self._save_clock)
        self._kept_timer = self._loop.call_later(KEPT_CHECK_S_MIN, self._check_kept)
        self._is_kept_check_due = False
        self._hang_timer: asyncio.TimerHandle | None = None
        self._unwritten_since_s: float | None = None
        self._database = database
        self._committer = committer
        self._on_commit = on_commit
        self._on_failure = on_failure
        self._groups: deque[tuple[Group, asyncio.Future[None]]] = deque()
        self._changes: deque[tuple[Change[Any], asyncio.Future[Any]]] = deque()
        self._is_woken = False
        self._closing = False
        self._failure: EventLogFailed | None = None
        self._blocked: Blocked = ""
        self._is_locked = False
        self._wal_is_pinned = False
        self._disk_checked_s = 0.0
        self._retry_s = RETRY_S.first
        self.turn = Turn(self._wake_soon)
        self._ended = asyncio.Event()
        self._steps = self._run()
        self._step()

    @property
    def blocked(self) -> Blocked:
        """Why appends are waiting, or an empty string if they are not."""
        return self._blocked

    async def append(self, group: Group) -> None:
        """Return once the events are on disk. If the caller is cancelled they may be stored all the same.

        Raises:
            EventLogFailed: the log can't be written.
            EventLogClosed: it is closed, or was closed before there was room.
        """
        stored = self._enqueue(self._groups, group)
        self._wake()
        await stored

    async def change[T](self, change: Change[T]) -> T:
        """Apply a change, in the next transaction unless it `can_wait`, and return what it gives.

        Raises:
            BatchSetConflict: as the change says.
            EventLogFailed: the log can't be written.
            EventLogClosed: it is closed.
        """
        result: T
        if self._is_idle and not (self._changes or self._closing) and self._can_wait(change):
            result = self._defer(change)
        else:
            applied = self._enqueue(self._changes, change)
            self._wake_soon()  # events of this loop iteration share its transaction
            result = await applied
        return result

    async def close(self) -> None:
        """Commit what waits, as far as there is room, and end."""
        self._closing = True
        self._clock_timer.cancel()
        self._kept_timer.cancel()
        if self._flush_timer is not None:
            self._flush_timer.cancel()
        self._wake()
        await self._ended.wait()
        if self._hang_timer is not None:
            self._hang_timer.cancel()

    def _step(self, result: object = None, error: Exception | None = None) -> None:
        self._submitted_s, self.is_hung = None, False
        try:
            function = self._steps.send(result) if error is None else self._steps.throw(error)
        except StopIteration:
            return
        if function is None:
            self._is_idle = True
        else:
            self._submitted_s = self._loop.time()
            if self._hang_timer is None:
                self._check_hang()
            self._database.submit(function, self._step)

    def _check_hang(self) -> None:
        self._hang_timer = None
        if self._submitted_s is None:
            return
        if (left_s := self._submitted_s + HUNG_S - self._loop.time()) > 0:
            self._hang_timer = self._loop.call_later(left_s, self._check_hang)
        else:
            self.is_hung = True
            log.error("event_log.disk_hangs", for_s=HUNG_S, hint="devices get no acknowledgements; see dmesg")

    def _wake(self) -> None:
        self._is_woken = True
        if self._is_idle:
            self._is_idle = False
            self._step()

    def _wake_soon(self) -> None:
        if self._groups or self._changes:
            self._loop.call_soon(self._wake)

    def _enqueue(self, queue: deque[Any], item: Any) -> asyncio.Future[Any]:
        if self._failure is not None:
            raise detached(self._failure)
        if self._closing:
            raise EventLogClosed("the event log is closed")
        done: asyncio.Future[Any] = self._loop.create_future()
        queue.append((item, done))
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
            self._flush()

    def _save_clock(self) -> None:
        """Save the backlog clock, because a backlog also ages while no event arrives."""
        self._clock_timer = self._loop.call_later(SAVE_INTERVAL_MS / 1000, self._save_clock)
        if self._committer.state.events and self._failure is None and self._blocked != "disk_full":
            self._flush()

    def _check_kept(self) -> None:
        """Have the kept events checked, because they also age, and the disk also fills, while no event arrives."""
        committer = self._committer
        self._kept_timer = self._loop.call_later(committer.kept_limits.check_interval_s, self._check_kept)
        if committer.state.kept_events:
            self._is_kept_check_due = True
            self._wake()

    def _flush(self) -> None:
        self._enqueue(self._changes, Flush()).cancel()  # nobody waits for it
        self._wake_soon()

    def _defer_queued(self) -> None:
        """Defer the changes that arrived during a transaction, since they need no transaction of their own either."""
        while self._changes and self._can_wait(self._changes[0][0]):
            change, done = self._changes.popleft()
            resolve(done, self._defer(change))

    def _run(self) -> Steps:
        try:
            while not (self._closing and not self._changes and (not self._groups or self._blocked)):
                yield from self._wait()
                is_retry = not self._closing  # blocked groups: is there room by now?
                while self._changes or (self._groups and (is_retry or not self._blocked)):
                    is_retry = False
                    yield from self._commit_in_turn()
                    yield from self._check_kept_if_due()
            with suppress(DiskFull, Locked):  # then the next start is like one after a crash
                yield partial(self._committer.commit, (), [Flush(is_last=True)])
        except EventLogFailed as error:
            self._failure = error
            self._on_failure(error)
        except Exception as error:  # a bug: the edge must end, and not go on without a log
            self._failure = WriterCrashed(f"the event log's writer failed: {error!r}")
            self._on_failure(self._failure)
            raise
        finally:
            self._give_up(self._failure or EventLogClosed("the event log was closed before there was room"))
            self.turn.between_commits.set()
            self._ended.set()

    def _check_kept_if_due(self) -> Steps:
        if self._is_kept_check_due:
            self._is_kept_check_due = False
            yield self._committer.check_kept

    def _commit_in_turn(self) -> Steps:
        while self.turn.holders:
            yield None
        self._defer_queued()
        if self._changes or self._groups:
            self.turn.between_commits.clear()
            yield from self._commit()
            self._defer_queued()
            self.turn.between_commits.set()

    def _wait(self) -> Steps:
        """Wait until there is new work, or blocked groups are due for a retry. Maintain the log meanwhile."""
        if self._closing:
            return
        yield from self._check_kept_if_due()
        is_retry = bool(self._blocked and self._groups)
        needs_maintenance = self._committer.needs_maintenance(is_idle=True)
        pause_s = self._retry_s if is_retry else MAINTENANCE_PAUSE_S if needs_maintenance else None
        if self._committer.room.disk_bytes_max is not None and not is_retry:
            pause_s = pause_s or DISK_CHECK_S
            if self._loop.time() >= self._disk_checked_s + DISK_CHECK_S:
                self._disk_checked_s = self._loop.time()
                yield self._committer.check_disk
                self._on_commit(self._committer.state)
        timer = None if pause_s is None else self._loop.call_later(pause_s, self._wake)
        if not self._is_woken:
            yield None
        self._is_woken = False
        if timer is None:
            return
        timer.cancel()
        if is_retry and self._loop.time() >= timer.when():
            self._retry_s = RETRY_S.after(self._retry_s)
        elif not (self._groups or self._changes):
            yield from self._maintain(is_idle=True)

    def _commit(self) -> Steps:
        changes, self._changes = self._changes, deque()
        groups = []
        events = 0
        for group, _ in self._groups:
            groups.append(group)
            events += group.event_count
            if events >= EVENTS_PER_COMMIT_MAX:
                break
        started_s = time.monotonic()
        asked = [change for change, _ in changes]
        try:
            draft = self._committer.draft(groups, asked)
            committed = yield partial(self._committer.commit, groups, asked, draft)
        except DiskFull as error:
            self._changes.extendleft(reversed(changes))
            yield from self._without_space(error, has_changes=bool(changes), has_groups=bool(groups))
        except Locked as error:
            self._changes.extendleft(reversed(changes))
            if not self._is_locked:
                log.warning("event_log.locked", reason=str(error), hint="is the file open in a sqlite3 shell?")
            self._is_locked = True  # the busy timeout has passed: try again at once
            if self._closing:
                self._give_up(EventLogClosed("the event log was closed while another process held a lock on it"))
        except Exception:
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
                yield from self._maintain(is_idle=bool(self._blocked))
            elif committed.blocked == "disk_full":
                yield self._committer.shrink

    def _count(self, stored: Sequence[Group], started_s: float) -> None:
        now_s = time.monotonic()
        self.commits.seconds.observe(now_s - started_s)
        if events := sum([group.event_count for group in stored]):
            self.commits.events.observe(events)
        if now_s - self._counted_s >= self.budget.count_interval_s:
            self.count_wear(now_s)
        if events:
            self.budget.stored((one.device, sum(map(bool, one.packet_ids))) for group in stored for one in group.events)

    def count_wear(self, now_s: float) -> None:
        """Report to the write budget the bytes that were written since the last call."""
        counted, estimated = written_bytes(), self._committer.estimated_bytes
        if counted is None or self._written_bytes is None:
            self.budget.wrote(now_s, estimated - self._estimated_bytes)
        else:
            self.budget.wrote(now_s, counted - self._written_bytes)
        self._counted_s, self._written_bytes, self._estimated_bytes = now_s, counted, estimated

    def _answer(self, committed: Committed, changes: deque[tuple[Change[Any], asyncio.Future[Any]]]) -> None:
        for _ in range(committed.groups):
            resolve(self._groups.popleft()[1], None)
        self._on_commit(self._committer.state)  # second, so that the PUBACKs leave before the uplink works
        for (_, done), result in zip(changes, committed.results, strict=True):
            resolve(done, result, result if isinstance(result, Exception) else None)

    def _without_space(self, error: DiskFull, *, has_changes: bool, has_groups: bool) -> Steps:
        """Handle a full disk. Changes are retried without the groups, and then with the reserve. Groups wait."""
        self._note_blocked("disk_full", str(error))
        if self._closing:
            self._give_up(EventLogClosed("the event log was closed while the disk was full"))
        if self._closing:
            return
        if not has_changes:
            if not self._committer.room.is_uniform and (yield self._committer.make_space):
                log.warning("event_log.reserve_released")
            else:
                yield self._committer.shrink
            return
        if has_groups:
            groups, self._groups = self._groups, deque()
            try:
                yield from self._commit()
            finally:
                groups.extend(self._groups)
                self._groups = groups
        elif (yield self._committer.make_space):
            log.warning("event_log.reserve_released")
        else:
            self.out_of_space = True
            yield partial(time.sleep, self._retry_s)
            self._retry_s = RETRY_S.after(self._retry_s)

    def _maintain(self, *, is_idle: bool) -> Steps:
        wal_bytes = yield partial(self._committer.maintain, is_idle=is_idle)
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
            log.error("event_log.appends_wait", cause=blocked, reason=reason, hint=HINTS[blocked])
        else:
            log.info("event_log.appends_resume")
            self._retry_s = RETRY_S.first
        self._blocked = blocked

    def _give_up(self, error: Exception) -> None:
        for _, done in (*self._groups, *self._changes):
            resolve(done, None, error)
        self._groups.clear()
        self._changes.clear()

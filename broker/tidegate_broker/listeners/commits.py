"""Runs the broker's commits: gives groups and pages to the host when they are due, and reports the results."""

import asyncio
import math
from collections import deque
from collections.abc import Callable, Iterable

import structlog

from tidegate_broker.connections.intake import Group
from tidegate_broker.connections.server import Server
from tidegate_broker.storage.host import PublishRefused
from tidegate_broker.storage.journal import Page
from tidegate_runtime.tasks import cancel_and_wait, spawn
from tidegate_wire.errors import TidegateError

log = structlog.get_logger()


class Commits:
    """The running commits of one broker, and the timer for the next. `end_turn(at_once=...)` follows each result."""

    def __init__(self, server: Server, end_turn: Callable[..., None], appends_in_flight_max: int) -> None:
        self._server, self._host, self._end_turn = server, server.host, end_turn
        self._loop = asyncio.get_running_loop()
        self._appends_in_flight_max = appends_in_flight_max
        self._appending: deque[asyncio.Task[None]] = deque()
        self._keeping: deque[asyncio.Task[None]] = deque()
        self._start_handle: asyncio.Handle | None = None
        self._start_at_s = 0.0
        """0 means as soon as possible."""

    async def drain(self, deadline_s: float) -> None:
        """Append the waiting groups until the deadline, and start no more after it."""
        loop = self._loop
        while (self._appending or not self._server.intake.is_empty) and loop.time() < deadline_s:
            self._start()
            if not self._appending:
                break
            await asyncio.wait(self._appending, timeout=deadline_s - loop.time())
        self._appends_in_flight_max = 0

    async def finish_groups(self, deadline_s: float) -> None:
        """Wait for the running appends, and cancel them at the deadline."""
        await _finish(self._appending, deadline_s)

    async def finish_pages(self, timeout_s: float) -> None:
        """Store the last page, unless the host can't."""
        self._start()
        await _finish(self._keeping, self._loop.time() + (timeout_s if self._host.can_keep else 0.0))

    async def keep_now(self, look_interval_s: float) -> None:
        """Store the current page. Return once it is on disk, or the host can't store it."""
        self._start()
        while self._host.can_keep and (pending := [task for task in self._keeping if not task.done()]):
            if not (await asyncio.wait(pending, timeout=look_interval_s))[1]:
                break

    @property
    def _takes_groups(self) -> bool:
        """Without a working disk, not even a retransmission is acknowledged: its original may be only in the cache."""
        return len(self._appending) < self._appends_in_flight_max and self._host.can_keep

    def schedule(self, *, at_once: bool) -> None:
        """Start the next commit when it is due. It follows the running one, unless that is a group waiting for room.

        Unless `at_once` is set, all sockets that are readable now are read first.
        """
        if self._start_handle is not None and not self._start_at_s:
            return
        loop, takes_groups = self._loop, self._takes_groups
        if self._keeping or (not takes_groups and self._host.has_room):
            return
        now_s = loop.time()
        at_s = self._server.commit_due_s(now_s, takes_groups=takes_groups)
        if at_s == math.inf or (self._start_handle is not None and self._start_at_s <= max(at_s, now_s)):
            return
        if at_once and at_s <= now_s:
            self._start()
            return
        if self._start_handle is not None:
            self._start_handle.cancel()
        self._start_at_s = at_s if at_s > now_s else 0.0
        self._start_handle = loop.call_soon(self._start) if at_s <= now_s else loop.call_at(at_s, self._start)

    def _start(self) -> None:
        """Give the host the waiting page and groups.

        The page goes first. A message whose receipt is on disk is not delivered again, so its copies in the queues of
        sessions must be on disk too.
        """
        server = self._server
        if self._start_handle is not None:
            self._start_handle.cancel()
            self._start_handle = None
        server.commit_rule.started(self._loop.time())
        if not server.journal.is_empty:
            self._keeping.append(spawn(self._keep(server.journal.take())))
        while self._takes_groups and (group := server.intake.take()) is not None:
            self._appending.append(spawn(self._append(group, [*self._keeping, *self._appending])))
        if not server.intake.is_empty:
            server.commit_rule.hurry()

    async def _keep(self, page: Page) -> None:
        """Store a page. A failure here is permanent: the task stays in `_keeping`, and nothing more is acknowledged."""
        try:
            await self._host.keep(page)
        except TidegateError as error:
            log.error("mqtt_state_not_kept", reason=str(error))  # noqa: TRY400 - the error explains itself
            return
        self._keeping.popleft()
        now_s = self._loop.time()
        if not (self._appending and self._host.has_room):
            self._server.commit_rule.finished(now_s)
        self._server.kept(page.number, now_s)
        self._end_turn()

    async def _append(self, group: Group, earlier: Iterable[asyncio.Task[None]]) -> None:
        """Store a group, and acknowledge it once the earlier groups and pages are done."""
        server = self._server
        error: BaseException | None = None
        try:
            if group.messages or group.receipts:
                await self._host.append(group.messages, group.receipts)
        except (Exception, asyncio.CancelledError) as raised:
            error = raised
        if not isinstance(error, asyncio.CancelledError) and (pending := [task for task in earlier if not task.done()]):
            await asyncio.wait(pending)
        if error is None and self._keeping and self._keeping[0].done():
            error = TidegateError("the messages' changes to sessions were not stored")
        self._appending.popleft()
        now_s = self._loop.time()
        server.commit_rule.finished(now_s)
        if error is None:
            server.appended(group, now_s)
        elif isinstance(error, PublishRefused):
            log.warning("mqtt_publish_refused", client_ids=sorted(error.client_ids), reason=str(error))
            server.refused(group, error.client_ids, now_s)
        else:
            trace = None if isinstance(error, TidegateError | asyncio.CancelledError) else error
            reason = "the broker closed first" if isinstance(error, asyncio.CancelledError) else str(error)
            log.error("mqtt_append_failed", messages=len(group.messages), reason=reason, exc_info=trace)
            server.failed(group, now_s)
        self._end_turn(at_once=True)  # what has waited does not wait for further reads


async def _finish(tasks: Iterable[asyncio.Task[None]], deadline_s: float) -> None:
    """Wait for tasks, and cancel them at the deadline."""
    if pending := set(tasks):
        _, pending = await asyncio.wait(pending, timeout=max(0.0, deadline_s - asyncio.get_running_loop().time()))
    await cancel_and_wait(pending)

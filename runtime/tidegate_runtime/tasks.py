"""Starts and supervises a component's asyncio tasks, so that none fails unnoticed.

Every task is started by one of three functions, which differ in what happens if the task fails:

- `spawn`: the error is logged, and the `supervised` block raises it, which ends the process.
- `spawn_for_client`: the error is logged, and only that client is affected.
- `spawn_awaited`: the caller awaits the task, and receives the error.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable
from contextlib import asynccontextmanager
from contextvars import ContextVar
from functools import partial
from typing import Any, Final

import structlog

from tidegate_wire.errors import TidegateError

SHUTDOWN_STEP_S: Final = 30.0
"""How long a shutdown after a failure may wait before it is cancelled again. It may be waiting for the failed task."""

_log = structlog.get_logger()


class _Supervisor:
    """Cancels the task that runs a `supervised` block when the first background task fails."""

    def __init__(self, task: asyncio.Task[Any]) -> None:
        self.task = task
        self.failure: BaseException | None = None
        self._cancellations = 0
        self._timer: asyncio.TimerHandle | None = None

    def fail(self, error: BaseException) -> None:
        if self.failure is None:
            self.failure = error
            self._interrupt(is_due=not self.task.cancelling())  # a shutdown that has begun gets its time

    def _interrupt(self, is_due: bool = True) -> None:
        if is_due:
            self._cancellations += 1
            self.task.cancel()
        self._timer = self.task.get_loop().call_later(SHUTDOWN_STEP_S, self._interrupt)

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        for _ in range(self._cancellations):
            self.task.uncancel()


_supervisors: Final[dict[asyncio.AbstractEventLoop, list[_Supervisor]]] = {}
"""The open `supervised` blocks, innermost last. The last one gets the tasks of callbacks that have no `_current`."""
_current: Final[ContextVar[_Supervisor | None]] = ContextVar("supervisor", default=None)
"""The enclosing `supervised` block. A callback that another thread posts does not inherit it."""


@asynccontextmanager
async def supervised() -> AsyncIterator[None]:
    """Cancel the block if a task that was spawned during it fails, and then raise that task's error.

    If blocks are nested, a task belongs to the innermost one. If the block is also cancelled from outside, as by
    SIGTERM, it ends as cancelled.
    """
    task, loop = asyncio.current_task(), asyncio.get_running_loop()
    assert task is not None
    supervisor, outer = _Supervisor(task), _current.get()
    _current.set(supervisor)
    _supervisors.setdefault(loop, []).append(supervisor)
    try:
        yield
    except Exception, asyncio.CancelledError:
        if supervisor.failure is None:
            raise
    finally:
        _current.set(outer)
        supervisor.close()
        _supervisors[loop].remove(supervisor)
        if not _supervisors[loop]:
            del _supervisors[loop]
    if supervisor.failure is not None:
        raise asyncio.CancelledError if task.cancelling() else supervisor.failure


def spawn[T](coroutine: Coroutine[Any, Any, T], *, name: str | None = None) -> asyncio.Task[T]:
    """Start a background task. If it fails, the error is logged and the enclosing `supervised` block raises it."""
    task = _start(coroutine, name)
    supervisor = _current.get() or next(reversed(_supervisors.get(task.get_loop(), ())), None)
    task.add_done_callback(partial(_background_task_done, supervisor))
    return task


def _background_task_done(supervisor: _Supervisor | None, task: asyncio.Task[Any]) -> None:
    if (error := _failure_of(task)) is not None:
        if supervisor is not None and supervisor in _supervisors.get(task.get_loop(), ()):
            supervisor.fail(error)  # first, because formatting a traceback reads files, and can fail too
        _log_failure("task_failed", task, error)


def spawn_for_client(
    coroutine: Coroutine[Any, Any, None], *, on_failure: Callable[[], None] | None = None, name: str | None = None
) -> asyncio.Task[None]:
    """Start a task that works on one client's input. No client may end the process, so a failure is only logged.

    `on_failure` closes the client's connection or refuses its request, unless the coroutine does that itself.
    """

    def done(task: asyncio.Task[None]) -> None:
        if (error := _failure_of(task)) is not None:
            _log_failure("client_task_failed", task, error)
            if on_failure is not None:
                on_failure()

    task = _start(coroutine, name)
    task.add_done_callback(done)
    return task


def spawn_awaited[T](
    coroutine: Coroutine[Any, Any, T], *, name: str | None = None, eager_start: bool = False
) -> asyncio.Task[T]:
    """Start a task whose result or error the caller takes. If the caller no longer needs it, both are discarded.

    With `eager_start`, the task runs until its first wait before this function returns.
    """
    task = _start(coroutine, name, eager_start=eager_start)
    task.add_done_callback(_failure_of)
    return task


def _start[T](coroutine: Coroutine[Any, Any, T], name: str | None, *, eager_start: bool = False) -> asyncio.Task[T]:
    return asyncio.create_task(
        coroutine, name=name or getattr(coroutine, "__qualname__", None), eager_start=eager_start
    )


def _failure_of(task: asyncio.Task[Any]) -> BaseException | None:
    """Return the task's error. A task that ends as cancelled, although nobody cancelled it, has failed too."""
    if not task.cancelled():
        return task.exception()
    return None if task.cancelling() else RuntimeError(f"{task.get_name()} awaited something that was cancelled")


def _log_failure(event: str, task: asyncio.Task[Any], error: BaseException) -> None:
    trace = None if isinstance(error, TidegateError) else error
    _log.error(event, task=task.get_name(), reason=str(error) or repr(error), exc_info=trace)


async def cancel_and_wait(tasks: Iterable[asyncio.Future[Any]]) -> None:
    """Cancel the tasks, and wait until all have ended. Their results and errors are discarded."""
    cancelled = list(tasks)
    for task in cancelled:
        task.cancel()
    await asyncio.gather(*cancelled, return_exceptions=True)


async def first_of(*coroutines: Coroutine[Any, Any, None]) -> None:
    """Run the coroutines until the first one finishes, cancel the others, and raise its exception if it failed."""
    tasks = [spawn_awaited(coroutine) for coroutine in coroutines]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        await cancel_and_wait(tasks)
    for task in done:
        task.result()

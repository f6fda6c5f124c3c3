"""Runs blocking calls in order, on one thread that does not keep the process from exiting.

Python waits for a `ThreadPoolExecutor` at its exit, and a commit to a dead core blocks until the core is back.
"""

import atexit
import os
import sys
import threading
import weakref
from collections.abc import Callable
from concurrent.futures import Future, wait
from queue import SimpleQueue
from typing import Any, Final

_EXIT_WAIT_S: Final = 1.0
"""How long the exit waits for running calls. An ordinary poll then ends before the interpreter does."""

_Calls = SimpleQueue[tuple[Future[Any], Callable[[], Any]] | None]
_running: Final[set[Future[Any]]] = set()


class CallQueue:
    """The thread ends after `close`, or when the queue is garbage-collected."""

    def __init__(self, name: str) -> None:
        self._calls = _Calls()
        self._end = weakref.finalize(self, self._calls.put, None)
        self._end.atexit = False  # the program's own exit handler may still close a consumer
        threading.Thread(target=_serve, args=(self._calls,), name=name, daemon=True).start()

    def submit[T](self, function: Callable[[], T]) -> Future[T]:
        """Queue a call. Cancelling the future drops the call, unless it has begun.

        Raises:
            RuntimeError: the queue is closed, or threads no longer run.
        """
        if not self._end.alive or sys.is_finalizing():
            raise RuntimeError("the consumer's thread has ended")
        call: Future[T] = Future()
        self._calls.put((call, function))
        return call

    def close(self) -> None:
        """End the thread after the calls that are queued."""
        self._end()


def _serve(calls: _Calls) -> None:
    while (queued := calls.get()) is not None:
        _run(*queued)
        del queued  # an idle thread must keep neither events nor the consumer alive


def _run[T](call: Future[T], function: Callable[[], T]) -> None:
    if not call.set_running_or_notify_cancel():
        return
    _running.add(call)
    try:
        call.set_result(function())
    except BaseException as error:  # the future passes it on
        call.set_exception(error)
    finally:
        _running.discard(call)
        del call, function  # an error's traceback holds this frame, and the future holds the error


atexit.register(lambda: wait(_running.copy(), _EXIT_WAIT_S))
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_running.clear)

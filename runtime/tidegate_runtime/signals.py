"""Runs a job as the main task of a process until a signal stops it, and gives a service a deadline for that stop.

Python runs a signal's handler only on the main thread, between two instructions, so a handler can't keep a deadline
while that thread is blocked. But the interpreter also writes each signal's number to a pipe as soon as it arrives. A
thread reads that pipe, waits for the deadline, and then ends the process. That is as safe as a crash: a service
acknowledges nothing before it is on disk.
"""

import asyncio
import faulthandler
import os
import select
import signal
import sys
import threading
from collections.abc import Callable, Coroutine, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from types import FrameType
from typing import Any, Final, NoReturn

lazy import structlog

from tidegate_runtime import pending_work
from tidegate_runtime.daemon_threads import DaemonLookupLoop
from tidegate_runtime.first_process import hold_signals

STOP_DEADLINE_S: Final = 25.0
"""How long a service may take from the signal to its exit. The units and the containers allow 30 s or more."""
REPORT_S: Final = 2.0
"""How long the log line about a missed deadline may take. Stderr may be a pipe that nobody reads."""

_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM)


@dataclass(slots=True)
class _Stop:
    """The state of this process's stop."""

    deadline_s: float = STOP_DEADLINE_S
    signals: tuple[int, ...] = _SIGNALS
    is_watched: bool = False
    is_requested: bool = False
    is_final: bool = False
    """Whether SIGTERM or Ctrl-C has arrived, after which the process does not restart."""
    loop: asyncio.AbstractEventLoop | None = None

    def request(self, number: int) -> None:
        self.is_requested = True
        if number in _SIGNALS:
            self.is_final = True


_stop: Final = _Stop()


@contextmanager
def stop_deadline() -> Iterator[None]:
    """Run a service: after SIGTERM or Ctrl-C, the process exits within the deadline, with code 1 if it is not done.

    Until the service calls `run_until_stopped`, it has nothing to close, so a signal ends it at once with code 0. After
    a signal the deadline outlasts the block, because Python waits for threads at its exit.
    """
    if _stop.is_watched:
        yield
        return
    reading, writing = os.pipe()
    os.set_blocking(writing, False)
    handlers = {number: signal.signal(number, lambda *_: os._exit(0)) for number in _SIGNALS}
    earlier = signal.set_wakeup_fd(writing, warn_on_full_buffer=False)
    _stop.is_watched, _stop.is_requested, _stop.is_final = True, False, False
    threading.Thread(target=_watch, args=(reading,), name="stop-deadline", daemon=True).start()
    try:
        yield
    finally:
        if not _stop.is_requested:
            for number, handler in handlers.items():
                signal.signal(number, handler)
            signal.set_wakeup_fd(earlier)
            os.close(writing)
            _stop.is_watched = False


def extend_stop_deadline(further_s: float) -> None:
    """Add the time by which a setting makes an orderly stop longer than its default does."""
    _stop.deadline_s = STOP_DEADLINE_S + max(further_s, 0.0)


def stop_for_restart_after(wait: Callable[[], None]) -> None:
    """Call `wait` on a thread, and then stop the service as SIGTERM does, so that the caller can `replace_process`.

    The thread sends another signal than SIGTERM, because a real SIGTERM during the stop has to cancel the restart. A
    service that is still starting gets `SystemExit`.
    """

    def wait_and_stop() -> None:
        wait()
        os.kill(os.getpid(), signal.SIGUSR1)

    signal.signal(signal.SIGUSR1, lambda *_: sys.exit(0))
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGUSR1])  # Podman blocks it in a container that it restarts
    _stop.signals = (*_SIGNALS, signal.SIGUSR1)
    threading.Thread(target=wait_and_stop, name="restart", daemon=True).start()


def replace_process(variables: Mapping[str, str]) -> NoReturn:
    """Run this process's command line again, with further variables. After SIGTERM or Ctrl-C, exit instead."""
    sys.stdout.flush()
    sys.stderr.flush()
    hold_signals()
    for number in _SIGNALS:  # a handler would take a signal after the check below, and the exec would forget it
        signal.signal(number, signal.SIG_DFL)
    if _stop.is_final:
        os._exit(0)
    os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], {**os.environ, **variables})


def _watch(pipe: int) -> None:
    """The pipe stays open during a stop, or else Python would print an error for each further signal."""
    hold_signals()  # or the kernel would give this thread a signal that the main thread holds for an exec
    while (number := os.read(pipe, 1)) and number[0] not in _stop.signals:
        pass
    if not number:  # the service has ended by itself
        os.close(pipe)
        return
    _stop.request(number[0])
    if _stop.loop:  # a signal that arrives just before the loop sleeps does not wake it, so its handler would wait
        with suppress(RuntimeError):  # the loop is closed
            _stop.loop.call_soon_threadsafe(lambda: None)
    # This timer needs no interpreter, so it also fires while C code holds the GIL, and late in Python's exit.
    faulthandler.dump_traceback_later(_stop.deadline_s + REPORT_S + 1, exit=True, file=2)
    reporting = threading.Thread(target=_report_at_deadline, name="stop-report", daemon=True)
    try:
        reporting.start()
    except RuntimeError:  # the interpreter is exiting, or there is no room for a thread
        _report_at_deadline()
    else:
        reporting.join(_stop.deadline_s + REPORT_S)
    os._exit(1)


def _report_at_deadline() -> None:
    select.select([], [], [], _stop.deadline_s)  # `time.sleep` fails under libfaketime, which would cut the stop short
    structlog.get_logger().error(
        "stop_timed_out",
        reason=f"the service has not stopped within {_stop.deadline_s:g} s of the signal, and exits now",
        hint="see `tidegate manual operate/service-problems#a-service-does-not-stop-in-time`",
        tasks=pending_work.tasks(_stop.loop) if _stop.loop else [],
        threads=[line for line in pending_work.threads() if not line.startswith("stop-deadline")],
    )


def run_until_stopped[T](job: Coroutine[Any, Any, T]) -> T | None:
    """Run `job` until it finishes. SIGTERM and Ctrl-C cancel it, so that it shuts down cleanly.

    A second Ctrl-C kills the process immediately. A second SIGTERM is ignored, because init systems and scripts may
    send several.

    Returns:
        What `job` returned; None if a signal stopped it.
    """
    with asyncio.Runner(loop_factory=DaemonLookupLoop if _stop.is_watched else None) as runner:
        return runner.run(_run_until_stopped(job))


async def _run_until_stopped[T](job: Coroutine[Any, Any, T]) -> T | None:
    loop = _stop.loop = asyncio.get_running_loop()
    task = loop.create_task(job)
    stopping = False

    # Plain signal handlers, not the loop's: they also run while the loop is blocked in a write to a stalled pipe.
    def on_signal(number: int, _frame: FrameType | None) -> None:
        _stop.request(number)
        stop()

    def stop() -> None:
        nonlocal stopping
        if not stopping:
            stopping = True
            signal.signal(signal.SIGINT, signal.SIG_DFL)
            if not loop.is_closed():
                loop.call_soon_threadsafe(task.cancel)

    for number in _stop.signals:
        signal.signal(number, on_signal)
    if _stop.is_watched and _stop.is_requested:  # an import has swallowed the exit of an earlier handler
        stop()
    try:
        return await task
    except asyncio.CancelledError:
        if not stopping:
            raise
        return None

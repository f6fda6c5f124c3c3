"""System calls of a running process that fail or take long, by strace: a disk that breaks, or is slow."""

import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Final

import psutil
import pytest

from tests.support.peers import require_peer
from tests.support.processes import of_threads
from tests.support.waiting import wait_until

SYNCS: Final = ("fdatasync", "fsync")
_ATTEMPTS: Final = 3


@contextmanager
def failing_syncs(pid: int, log_path: Path, *, first: int = 1) -> Iterator[None]:
    """From the `first`-th one on, every fdatasync and fsync of the process fails with EIO."""
    with injected(pid, log_path, SYNCS, f"error=EIO:when={first}+"):
        yield


@contextmanager
def slow_syncs(pid: int, log_path: Path, *, delay_ms: int) -> Iterator[None]:
    """Every fdatasync and fsync of the process takes so much longer."""
    with injected(pid, log_path, SYNCS, f"delay_enter={delay_ms * 1000}"):
        yield


@contextmanager
def lying_syncs(pid: int, log_path: Path) -> Iterator[None]:
    """Every fdatasync and fsync of the process says that it worked, and does nothing."""
    with injected(pid, log_path, SYNCS, "retval=0"):
        yield


@contextmanager
def injected(pid: int, log_path: Path, calls: Sequence[str], action: str) -> Iterator[None]:
    """What strace's `inject=` says happens to the calls of a process and its threads, until the end of the block.

    The calls it saw are in the log. Skips the test where strace can't attach.
    """
    strace = require_peer("strace")
    command = [strace, "-f", "-q", "-p", str(pid), "-e", f"trace={','.join(calls)}", "-o", str(log_path)]
    command += [f"--inject={call}:{action}" for call in calls]
    tracer = _attached(command, pid)
    try:
        yield
    finally:
        tracer.terminate()
        tracer.communicate(timeout=10)


def _attached(command: Sequence[str], pid: int) -> subprocess.Popen[str]:
    """A strace that traces every thread of a process; one that ended at once, without a word, is started again, unless
    the fault has ended the process that soon.
    """
    for _ in range(_ATTEMPTS):
        tracer = subprocess.Popen(command, stderr=subprocess.PIPE, text=True)
        try:
            wait_until(partial(_has_begun, tracer, pid), 10, "strace attaches")
        except BaseException:
            tracer.kill()
            tracer.communicate()
            raise
        if tracer.poll() is None or psutil.Process(pid).status() == psutil.STATUS_ZOMBIE:
            return tracer
        said = tracer.communicate()[1].strip()
        if "not permitted" in said:
            pytest.skip(f"strace can't attach here: {said}")
    pytest.fail(f"strace ends when it attaches to {pid}, with {tracer.returncode}: {said}")


def _has_begun(tracer: subprocess.Popen[str], pid: int) -> bool:
    return _is_traced(pid) or tracer.poll() is not None


def _is_traced(pid: int) -> bool:
    """Whether every thread is; strace takes them one by one."""
    return all("TracerPid:\t0\n" not in state for state in of_threads(pid, "status"))

"""Tests stopping an earlier run's processes, and supervising real processes."""

import asyncio
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from tests.support.waiting import wait_until
from tidegate_devtools.dev.process_supervisor import LOG_BYTES_MAX, ProcessState, ProcessSupervisor, bound_log
from tidegate_devtools.local.processes import (
    ComponentFailedError,
    ComponentProcess,
    Process,
    end_all,
    identify,
    is_running,
    own_age_s,
    own_identity,
    wait_for_end,
)

SLEEPS = "import time; time.sleep(600)"
DEAF = f"import signal; signal.signal(signal.SIGTERM, signal.SIG_IGN); print('deaf', flush=True); {SLEEPS}"


@contextmanager
def process(program: str) -> Iterator[subprocess.Popen[str]]:
    with subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE, text=True) as child:
        try:
            yield child
        finally:
            child.kill()


def test_a_process_is_known_until_it_ends_also_while_its_exit_code_waits() -> None:
    with process(SLEEPS) as child:
        identity = identify(child.pid)
        assert identity is not None
        assert is_running(identity)
        child.kill()
        wait_until(lambda: not is_running(identity), 10, "the process is gone, but for its exit code")
        assert child.returncode is None
    assert identify(child.pid) is None


def test_what_an_earlier_run_left_is_ended_even_if_it_is_deaf_to_sigterm() -> None:
    with process(SLEEPS) as child, process("pass") as gone:
        left, ended = identify(child.pid), identify(gone.pid)
        assert left is not None
        gone.wait()
        found = [left] if ended is None else [left, ended]
        assert end_all(found) == [left]
        assert child.wait(10) < 0
        assert end_all(found) == []


def test_a_process_that_ignores_sigterm_is_killed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tidegate_devtools.local.processes.TERMINATE_S", 0.2)
    with process(DEAF) as child:
        assert child.stdout is not None
        assert child.stdout.readline() == "deaf\n"
        left = identify(child.pid)
        assert left is not None
        assert end_all([left]) == [left]
        assert child.wait(10) == -9


def test_a_pid_that_belongs_to_somebody_else_by_now_is_left_alone() -> None:
    with process(SLEEPS) as child:
        identity = identify(child.pid)
        assert identity is not None
        ticks, _, boot = identity.started.partition("@")
        before = replace(identity, started=f"{int(ticks) - 1}@{boot}")
        other_boot = replace(identity, started=f"{ticks}@another-boot")
        assert not is_running(before)
        assert end_all([before, other_boot]) == []
        wait_for_end(before, 10)
        assert child.poll() is None


def test_this_process_knows_itself() -> None:
    assert own_identity().pid == os.getpid()
    assert is_running(own_identity())
    assert 0 < own_age_s() < 7 * 24 * 3600


class Told:
    """A keeper of a small program, and what it told."""

    def __init__(self, directory: Path, program: str) -> None:
        self.lines: list[str] = []
        self.changes = 0
        part = Process([sys.executable, "-c", program], directory / "child.log")
        self.keeper = ProcessSupervisor(part, what="test", tell=self.lines.append, changed=self._changed)

    def _changed(self) -> None:
        self.changes += 1


async def test_a_part_that_ends_by_itself_is_started_again_and_that_is_said(tmp_path: Path) -> None:
    told = Told(
        tmp_path,
        f"import pathlib, sys\np = pathlib.Path({str(tmp_path / 'ran')!r})\n"
        f"if not p.exists():\n    p.touch()\n    sys.exit(7)\n{SLEEPS}",
    )
    task = asyncio.create_task(told.keeper.run())
    try:
        await asyncio.to_thread(wait_until, lambda: len(told.lines) == 2, 20, "it is up a second time")
        first, second = told.lines
        assert "child exited (exit code 7" in first
        assert "child.log" in first
        assert second == "child is up again"
        assert told.changes == 2
        assert told.keeper.identity == identify(told.keeper.part.pid or 0)
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        await told.keeper.stop()
    assert told.keeper.state is ProcessState.STOPPED
    assert not told.keeper.part.running()


async def test_a_part_that_is_killed_on_request_stays_down_for_the_time_and_counts_as_no_failure(
    tmp_path: Path,
) -> None:
    told = Told(tmp_path, SLEEPS)
    task = asyncio.create_task(told.keeper.run())
    try:
        await asyncio.wait_for(told.keeper.up.wait(), 20)
        pid = told.keeper.part.pid
        await told.keeper.kill(0.1)
        assert told.keeper.state is ProcessState.KILLED
        assert not told.keeper.up.is_set()
        await asyncio.wait_for(told.keeper.up.wait(), 20)
        assert told.keeper.part.pid != pid
        assert told.keeper.restarts == 0
        assert told.lines == [
            "child was killed with kill -9, as requested; restarting in 0.1 s",
            "child is up again",
        ]
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        await told.keeper.stop()


async def test_a_part_that_never_comes_up_is_an_error_with_the_end_of_its_log(tmp_path: Path) -> None:
    part = ComponentProcess(["edge", "--id", "a b"], tmp_path)
    keeper = ProcessSupervisor(part, what="MQTT", tell=lambda _: None, changed=lambda: None)
    with pytest.raises(ComponentFailedError, match=r"(?s)edge exited before it was ready.*is not an edge id") as error:
        await keeper.run()
    assert error.value.exit_code == 3


def test_a_log_that_has_grown_is_begun_anew_under_the_hands_of_its_writer(tmp_path: Path) -> None:
    path = tmp_path / "core-1.log"
    with path.open("ab") as log:
        log.write(b"x" * LOG_BYTES_MAX)
        log.flush()
        bound_log(path)
        assert path.stat().st_size == LOG_BYTES_MAX
        log.write(b"last\n")
        log.flush()
        bound_log(path)
        assert path.stat().st_size == 0
        log.write(b"next\n")
        log.flush()
    assert path.read_bytes() == b"next\n"
    assert (tmp_path / "core-1.log.1").read_bytes().endswith(b"last\n")
    bound_log(tmp_path / "none.log")

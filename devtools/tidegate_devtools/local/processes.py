"""Starts and stops component processes, for `tidegate dev`, `tidegate demo`, the tests and the benchmarks.

Methods that wait block, except for the coroutines `ended` and `ready`.

Pids are reused, so a process is identified by its pid, start time and boot id together (proc(5)). A pidfd makes sure
that the pid is not reused between checking it and sending a signal (pidfd_open(2)).
"""

import asyncio
import ctypes
import json
import os
import select
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Self

from tidegate_devtools.local.pidfd import pidfd_open, pidfd_send_signal
from tidegate_runtime.address import Address, MqttUrl
from tidegate_wire.errors import UnreachableError

TIDEGATE: Final = (sys.executable, "-m", "tidegate")
"""The `tidegate` command of this installation."""

READY_TIMEOUT_S: Final = 60.0
"""How long a component may take to become ready. It takes two seconds on two cores, and twenty on a busy machine."""

STOP_TIMEOUT_S: Final = 5.0
"""How long to wait after SIGTERM before sending SIGKILL."""

LOG_LINES_SHOWN: Final = 15

LOG_TAIL_BYTES: Final = 16_384
"""The end of a log that is read to show its last lines."""

_POLL_INTERVAL_S: Final = 0.02
_PR_SET_PDEATHSIG: Final = 1
_libc = ctypes.CDLL(None)


class ComponentFailedError(UnreachableError):
    """A component did not start, or exited unexpectedly. The message shows the end of its log."""


def die_with(parent: int, number: signal.Signals = signal.SIGKILL) -> None:
    """In a child process, arrange to receive this signal when `parent` exits for any reason (prctl(2))."""
    _libc.prctl(_PR_SET_PDEATHSIG, number)
    if os.getppid() != parent:  # it was gone already
        os._exit(1)


class Process:
    """A process that writes to a log file and is named after it. It can be started again after it has exited.

    `options` are further arguments of `subprocess.Popen`.
    """

    stop_signal = signal.SIGTERM
    orphan_signal = signal.SIGKILL
    """What the process gets if the one that has started it dies."""
    failure_hint = "these are the last lines of its log; it needs only a free port on 127.0.0.1 and some disk space"

    def __init__(
        self,
        command: Sequence[str],
        log_path: Path,
        env: Mapping[str, str] | None = None,
        *,
        options: Mapping[str, Any] | None = None,
    ) -> None:
        self.name = log_path.stem
        self.command = list(command)
        self.log_path = log_path
        self._env = {"PYTHONUNBUFFERED": "1", **(env or {})}
        self._options: dict[str, Any] = {"stdin": subprocess.DEVNULL, **(options or {})}
        self._started: subprocess.Popen[bytes] | None = None

    @property
    def _popen(self) -> subprocess.Popen[bytes]:
        assert self._started is not None, f"{self.name} was never started"
        return self._started

    @property
    def pid(self) -> int:
        """The process's id, also after it ended."""
        return self._popen.pid

    def running(self) -> bool:
        """Whether the process is running."""
        return self._started is not None and self._started.poll() is None

    def start(self, *, own_session: bool = True) -> None:
        """Start the process. In its own session it does not get Ctrl-C, and it dies with the thread that started it."""
        when_orphaned = partial(die_with, os.getpid(), self.orphan_signal)
        with self.log_path.open("ab") as log:
            self._started = subprocess.Popen(
                self.command,
                stdout=log,
                stderr=log,
                start_new_session=own_session,
                preexec_fn=when_orphaned if own_session else None,  # noqa: PLW1509 # takes no lock
                env=os.environ | self._env,
                **self._options,
            )

    async def ready(self) -> Address | None:
        """Wait until the process can be used, and return the address that it listens on, if it reports one."""
        return None

    def send_signal(self, number: signal.Signals) -> None:
        """Signal it, if it still runs."""
        self._popen.send_signal(number)

    def kill(self) -> None:
        """Kill the process with SIGKILL, and wait until the kernel has cleaned up."""
        self._popen.kill()
        self._popen.wait()

    def wait(self, timeout_s: float) -> int:
        """Wait for the process and return its exit code, or the negated number of the signal that killed it.

        Raises:
            ComponentFailedError: it did not end in time, and was killed.
        """
        try:
            return self._popen.wait(timeout_s)
        except subprocess.TimeoutExpired:
            self.kill()
            raise self.failure(f"did not exit within {timeout_s:g} s") from None

    async def ended(self) -> int:
        """Wait for the process without blocking the event loop, and return its exit code."""
        popen = self._popen
        if popen.poll() is None:
            try:
                handle = pidfd_open(popen.pid)
            except ProcessLookupError:  # a thread in `wait_ready` has just seen it end
                return popen.wait()
            loop, gone = asyncio.get_running_loop(), asyncio.Event()
            loop.add_reader(handle, gone.set)
            try:
                await gone.wait()
            finally:
                loop.remove_reader(handle)
                os.close(handle)
        return popen.wait()

    async def stop(self) -> None:
        """Send `stop_signal`, and then SIGKILL if the process does not exit in time."""
        if not self.running():
            return
        self.send_signal(self.stop_signal)
        try:
            async with asyncio.timeout(STOP_TIMEOUT_S):
                await self.ended()
        except TimeoutError:
            self.kill()

    def failure(self, what: str) -> ComponentFailedError:
        """Build an error that says what went wrong and shows the end of the log."""
        shown = "".join(f"\n  {line}" for line in self.last_lines(LOG_LINES_SHOWN))
        return ComponentFailedError(f"{self.name} {what}{shown and ':'}{shown}", hint=self.failure_hint)

    def last_lines(self, count: int) -> list[str]:
        """The last lines of its log."""
        try:
            with self.log_path.open("rb") as log:
                log.seek(max(0, os.fstat(log.fileno()).st_size - LOG_TAIL_BYTES))
                return log.read().decode(errors="replace").splitlines()[-count:]
        except FileNotFoundError:
            return []


class ComponentProcess(Process):
    """A `tidegate core|bridge|edge` process that reports its address in a ready file. Its log is in `directory`.

    `wrapper` is put before the command. It must end in an exec, so that signals reach the component. `program` replaces
    `tidegate` with another program that takes `--ready-file`.
    """

    def __init__(
        self,
        arguments: Sequence[str],
        directory: Path,
        *,
        name: str | None = None,
        env: Mapping[str, str] | None = None,
        wrapper: Sequence[str] = (),
        program: Sequence[str] = TIDEGATE,
    ) -> None:
        name = name or arguments[0]
        self.ready_path = directory / f"{name}.ready.json"
        command = [*wrapper, *program, *arguments, "--ready-file", str(self.ready_path)]
        super().__init__(command, directory / f"{name}.log", env)

    def start(self, *, own_session: bool = True) -> None:
        """Delete any old ready file, and start the process."""
        self.ready_path.unlink(missing_ok=True)
        super().start(own_session=own_session)

    def wait_ready(self, timeout_s: float = READY_TIMEOUT_S) -> dict[str, Any]:
        """Wait for the ready file and return its content, which includes `listen` as HOST:PORT.

        Raises:
            ComponentFailedError: it ended, or is not ready in time.
        """
        deadline_s = time.monotonic() + timeout_s
        while not self.ready_path.exists():
            if not self.running():
                raise self.failure("exited before it was ready")
            if time.monotonic() > deadline_s:
                raise self.failure(f"is not ready after {timeout_s:.0f} s")
            time.sleep(_POLL_INTERVAL_S)
        facts: dict[str, Any] = json.loads(self.ready_path.read_text(encoding="utf-8"))
        return facts

    async def ready(self) -> Address:
        """Wait until the process is ready, and return the address that it listens on. It raises like `wait_ready`.

        For a bridge that subscribes at a broker, return the broker's address, to which the edges connect.
        """
        facts = await asyncio.to_thread(self.wait_ready)
        return Address.parse(facts["listen"]) if facts["listen"] else MqttUrl.parse(facts["broker"]).address


def free_ports(count: int) -> list[int]:
    """Return TCP ports on 127.0.0.1 that were free a moment ago.

    Nodes need each other's addresses before they start.
    """
    probes = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
    ports: list[int] = [probe.getsockname()[1] for probe in probes]
    for probe in probes:
        probe.close()
    return ports


class Processes:
    """All processes of a run. Leaving the context stops them in reverse order."""

    def __init__(self) -> None:
        self._processes: list[Process] = []

    def start(self, process: Process) -> None:
        """Start a process, and stop it when the context is left."""
        if process not in self._processes:
            self._processes.append(process)
        process.start()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for process in reversed(self._processes):
            await process.stop()


TERMINATE_S: Final = 5.0
"""How long to wait after SIGTERM before sending SIGKILL."""

KILL_S: Final = 5.0
"""How long to wait after SIGKILL. Only a hung disk makes a process take longer."""

_BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")
_STATE_FIELD: Final = 0
_START_FIELD: Final = 19
"""Field indexes in /proc/PID/stat, counted from after the program's name."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ProcessIdentity:
    """Identifies one process, even if its pid is reused."""

    pid: int
    started: str
    """The start time in clock ticks, and the boot id."""


def identify(pid: int) -> ProcessIdentity | None:
    """Identify the process that has `pid` now. Return None if there is none, or it is a zombie."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_text(encoding="ascii", errors="replace")
    except OSError:
        return None
    fields = stat[stat.rindex(")") + 2 :].split()
    if fields[_STATE_FIELD] in "ZX":
        return None
    return ProcessIdentity(pid=pid, started=f"{fields[_START_FIELD]}@{_BOOT_ID.read_text(encoding='ascii').strip()}")


def own_identity() -> ProcessIdentity:
    """This process."""
    me = identify(os.getpid())
    assert me is not None, "whoever asks runs"
    return me


def own_age_s() -> float:
    """Return this process's age, including the interpreter's start-up, to within 10 ms."""
    ticks = int(own_identity().started.partition("@")[0])
    return time.clock_gettime(time.CLOCK_BOOTTIME) - ticks / os.sysconf("SC_CLK_TCK")


def is_running(process: ProcessIdentity) -> bool:
    """Whether this very process is still there."""
    return identify(process.pid) == process


def end_all(processes: Iterable[ProcessIdentity]) -> list[ProcessIdentity]:
    """Stop the processes that are still running, with SIGTERM and then SIGKILL. Wait for them, and return them."""
    handles = {process: handle for process in processes if (handle := _open(process)) is not None}
    try:
        _signal(handles.values(), signal.SIGTERM)
        left = _wait(handles.values(), TERMINATE_S)
        _signal(left, signal.SIGKILL)
        _wait(left, KILL_S)
    finally:
        for handle in handles.values():
            os.close(handle)
    return list(handles)


def wait_for_end(process: ProcessIdentity, timeout_s: float) -> None:
    """Block until the process is gone, or the time is over."""
    handle = _open(process)
    if handle is not None:
        _wait([handle], timeout_s)
        os.close(handle)


def _open(process: ProcessIdentity) -> int | None:
    try:
        handle = pidfd_open(process.pid)
    except ProcessLookupError:
        return None
    if is_running(process):
        return handle
    os.close(handle)
    return None


def _signal(handles: Iterable[int], number: signal.Signals) -> None:
    for handle in handles:
        try:
            pidfd_send_signal(handle, number)
        except ProcessLookupError:
            continue


def _wait(handles: Iterable[int], timeout_s: float) -> list[int]:
    """Wait for processes to end; returns those that did not."""
    left = set(handles)
    deadline_s = time.monotonic() + timeout_s
    poll = select.poll()
    for handle in left:
        poll.register(handle, select.POLLIN)
    while left and (rest_s := deadline_s - time.monotonic()) > 0:
        for handle, _ in poll.poll(rest_s * 1000):
            poll.unregister(handle)
            left.discard(handle)
    return list(left)

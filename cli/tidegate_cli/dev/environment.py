"""Runs `tidegate dev` from start to stop: chooses ports, starts the supervisor, and shows the status or the monitor."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import termios
import time
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Final

from rich.text import Text

from tidegate_cli.dev.data_dir import DataDir, EdgeLog, Stored, total
from tidegate_cli.dev.discovery import announced
from tidegate_cli.dev.options import DevOptions, choose_ports, is_free
from tidegate_cli.dev.process_supervisor import bound_log
from tidegate_cli.dev.state import DevState, Ports
from tidegate_cli.dev.supervisor import Supervisor
from tidegate_cli.dev.welcome import Welcome
from tidegate_cli.local.narrator import TROUBLE, WATER, Narrator
from tidegate_cli.local.processes import die_with, end_all, own_age_s, own_identity
from tidegate_runtime.tasks import closing_timeout, first_of
from tidegate_wire.errors import ConfigError

RATE_WINDOW_S: Final = 5.0
"""The period over which rates are averaged."""


class StatusLine:
    """Draws the line with the current rates and backlog."""

    def __init__(self) -> None:
        self._samples: deque[tuple[float, Stored]] = deque()
        self._down: Sequence[str] = ()
        self._cut = False

    def take(self, stored: Stored, now_s: float, *, down: Sequence[str], cut: bool) -> None:
        """Record the counts at `now_s`, which components are down, and whether the uplink is down."""
        self._samples.append((now_s, stored))
        while len(self._samples) > 2 and self._samples[1][0] <= now_s - RATE_WINDOW_S:
            self._samples.popleft()
        self._down, self._cut = down, cut

    def rates(self) -> tuple[float, float]:
        """Events a second that the edge stores, and that the core commits."""
        if len(self._samples) < 2:
            return 0.0, 0.0
        (first_s, first), (last_s, last) = self._samples[0], self._samples[-1]
        span_s = last_s - first_s
        return (
            (last.last_sequence - first.last_sequence) / span_s,
            (last.committed - first.committed) / span_s,
        )

    def text(self) -> Text:
        """Return the status line."""
        if not self._samples:
            return Text()
        stored = self._samples[-1][1]
        into_edge, into_core = self.rates()
        pipe = ("  ━━✂━━▶  ", f"bold {TROUBLE}") if self._cut else ("  ━━━━━▶  ", WATER)
        line = Text.assemble(
            ("\ndevices ", "dim"),
            ("━━▶  ", WATER),
            (f"{into_edge:,.0f}/s", "bold"),
            (" edges", "dim"),
            (f"  {stored.buffered:,} waiting", "bold yellow" if self._cut else "dim"),
            pipe,
            (f"{into_core:,.0f}/s", "bold"),
            (" core", "dim"),
            (f"   {stored.last_sequence:,} events", "dim"),
        )
        if self._down:
            line.append(f"   down: {', '.join(self._down)}", f"bold {TROUBLE}")
        return line


STOP_TIMEOUT_S: Final = 3.0

_RESET: Final = "\x1b[?1000l\x1b[?1003l\x1b[?1006l\x1b[?2004l\x1b[?1049l\x1b[?25h\x1b[0m"
"""Resets the terminal's mouse reports, bracketed paste, screen, cursor and colour, in case the monitor could not."""


def require_terminal() -> None:
    """Raise ConfigError where the monitor has no terminal to draw on."""
    if not (sys.stdin.isatty() and sys.stdout.isatty()):
        raise ConfigError("--tui needs a terminal", hint="run it without --tui, and use `tidegate tui --web PORT`")


async def run_monitor(core: str) -> None:
    """Show the monitor until the user quits it, or until cancelled.

    Raises:
        ConfigError: it did not start, or ended with an error.
    """
    with _terminal_kept():
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "tidegate", "tui", "--core", core),
            preexec_fn=partial(die_with, os.getpid(), signal.SIGTERM),
        )
        try:
            code = await process.wait()
        except asyncio.CancelledError:
            process.terminate()
            try:
                async with closing_timeout(STOP_TIMEOUT_S):
                    await process.wait()
            except TimeoutError:
                process.kill()
                await process.wait()
            raise
    if code != 0:
        raise ConfigError(f"the monitor exited with code {code}", hint=f"try `tidegate tui --core {core}` by itself")


@contextmanager
def _terminal_kept() -> Iterator[None]:
    descriptor = sys.stdin.fileno()
    attributes = termios.tcgetattr(descriptor)
    try:
        yield
    finally:
        termios.tcsetattr(descriptor, termios.TCSADRAIN, attributes)
        sys.stdout.write(_RESET)
        sys.stdout.flush()


_TICK_S: Final = 0.5


async def run(options: DevOptions) -> None:
    """Run until cancelled, until another terminal stops it, or until the user quits the monitor.

    Raises:
        AlreadyRunningError: it runs already on this data.
        NotADevDirectoryError: the directory holds something else.
        ConfigError: the monitor is wanted, and there is no terminal.
        PortTakenError: a port that was asked for is taken.
        ComponentFailedError: a component did not start.
    """
    if options.monitor:
        require_terminal()
    data_dir = DataDir(options.data_dir)
    data_dir.lock()
    try:
        with announced(data_dir.path):
            await _Environment(options, data_dir).run()
    finally:
        data_dir.release()


class _Environment:
    def __init__(self, options: DevOptions, data_dir: DataDir) -> None:
        self._options = options
        self._data_dir = data_dir
        self._line = StatusLine()
        self._narrator = Narrator(to_stderr=options.json_output, picture=self._line.text)

    async def run(self) -> None:
        options, data_dir, narrator = self._options, self._data_dir, self._narrator
        before = self._take_over()
        ports, moved = choose_ports(options.ports, None if before is None else before.ports, is_free)
        for what, usual, port in moved:
            narrator.say(f"port {usual} is taken by another program: {what} is at {port}")
        data_dir.prepare()
        resumed_events = total(map(EdgeLog, data_dir.edge_logs)).last_sequence
        devices = f" and {options.devices} devices" if options.devices else ""
        narrator.say(f"starting three core nodes, a bridge, two edges{devices}")
        supervisor = Supervisor(options, ports, data_dir, own_identity(), tell=narrator.say)
        stopping_s: float | None = None
        try:
            async with supervisor.running():
                self._welcome(ports, resumed_events)
                try:
                    await self._until_the_end(supervisor, ports)
                finally:
                    stopping_s = time.monotonic()
                    narrator.say("stopping")
        finally:
            took = "" if stopping_s is None else f" in {time.monotonic() - stopping_s:.1f} s"
            narrator.say(f"everything is stopped{took}; the data stays in {data_dir.path}")

    def _take_over(self) -> DevState | None:
        """Take over from an earlier run: reuse its ports, keep its data unless it is to be reset, and stop its leftover
        processes.
        """
        before = self._data_dir.state()
        if before is not None and (left := end_all(before.parts.values())):
            pids = ", ".join(str(process.pid) for process in left)
            self._narrator.say(f"stopped the processes that the last run left behind ({pids})")
        if self._options.reset:
            self._data_dir.clear()
            self._narrator.say(f"deleted the data in {self._data_dir.path}")
        return before

    def _welcome(self, ports: Ports, resumed_events: int) -> None:
        options, narrator = self._options, self._narrator
        welcome = Welcome(
            ports=ports,
            data_dir=self._data_dir.path,
            devices=options.devices,
            rate_hz=options.rate_hz,
            seconds=own_age_s(),
            resumed_events=resumed_events,
        )
        if options.json_output:
            sys.stdout.write(welcome.to_json() + "\n")
            sys.stdout.flush()
        else:
            text = welcome.text()
            narrator.show(text, text.plain, unbroken=True)

    async def _until_the_end(self, supervisor: Supervisor, ports: Ports) -> None:
        narrator = self._narrator
        if self._options.monitor:
            log = self._data_dir.logs / "dev.log"
            bound_log(log)
            with narrator.elsewhere(log):
                await first_of(supervisor.until_stopped(), run_monitor(ports.core))
        elif narrator.draws:
            with narrator.running():
                await first_of(supervisor.until_stopped(), self._draw(supervisor))
        else:
            await supervisor.until_stopped()

    async def _draw(self, supervisor: Supervisor) -> None:
        """Keep redrawing the status line at the bottom."""
        while True:
            stored = await supervisor.stored()
            self._line.take(stored, time.monotonic(), down=supervisor.parts_down(), cut=supervisor.uplink_is_cut)
            self._narrator.moved("")
            await asyncio.sleep(_TICK_S)

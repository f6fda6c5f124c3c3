"""One run of `tidegate dev`, from the first look at the data directory to the last word."""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Coroutine
from typing import Any, Final

from tidegate_cli.dev.data_dir import DataDir
from tidegate_cli.dev.edge_log import EdgeLog
from tidegate_cli.dev.log_files import bound_log
from tidegate_cli.dev.monitor import require_terminal, run_monitor
from tidegate_cli.dev.options import DevOptions
from tidegate_cli.dev.ports import choose_ports, is_free
from tidegate_cli.dev.state import DevState, Ports
from tidegate_cli.dev.status_line import StatusLine
from tidegate_cli.dev.supervisor import Supervisor
from tidegate_cli.dev.welcome import Welcome
from tidegate_cli.local.narrator import Narrator
from tidegate_cli.local.process_identity import end_all, own_age_s, own_identity

_TICK_S: Final = 0.5


async def run(options: DevOptions) -> None:
    """Run until cancelled, until another terminal asks for the end, or until the monitor is left.

    Raises:
        AlreadyRunningError: it runs already on this data.
        NotADevDirectoryError: the directory holds something else.
        ConfigError: the monitor is wanted, and there is no terminal.
        PortTakenError: a port that was asked for is taken.
        PartFailedError: a part did not come up.
    """
    if options.monitor:
        require_terminal()
    data_dir = DataDir(options.data_dir)
    data_dir.lock()
    try:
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
        resumed_events = EdgeLog(data_dir.edge_log).read().last_sequence
        devices = f" and {options.devices} devices" if options.devices else ""
        narrator.say(f"starting three core nodes, a bridge, an edge{devices}")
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
        """What an earlier run left: its ports, its data unless that is to go, and its processes, which are ended."""
        before = self._data_dir.state()
        if before is not None and (left := end_all(before.parts.values())):
            pids = ", ".join(str(process.pid) for process in left)
            self._narrator.say(f"ended what the last run left behind (processes {pids})")
        if self._options.reset:
            self._data_dir.clear()
            self._narrator.say(f"deleted what was in {self._data_dir.path}")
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
                await _first_of(supervisor.until_stopped(), run_monitor(ports.core))
        elif narrator.draws:
            with narrator.running():
                await _first_of(supervisor.until_stopped(), self._draw(supervisor))
        else:
            await supervisor.until_stopped()

    async def _draw(self, supervisor: Supervisor) -> None:
        """Bring the line at the bottom up to date, over and over."""
        while True:
            stored = await supervisor.stored()
            self._line.take(stored, time.monotonic(), down=supervisor.parts_down(), cut=supervisor.uplink_is_cut)
            self._narrator.moved("")
            await asyncio.sleep(_TICK_S)


async def _first_of(*coroutines: Coroutine[Any, Any, None]) -> None:
    """Wait for the first to end, and end the others; a failure is raised."""
    tasks = [asyncio.create_task(coroutine) for coroutine in coroutines]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    for task in done:
        task.result()

"""Runs `tidegate dev` from start to stop: chooses ports, starts the supervisor, and shows the status or the monitor."""

import asyncio
import os
import shlex
import signal
import sys
import termios
import time
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Final

from rich.text import Text

from tidegate_admin.trust.contexts.running_dev import RunningCore, announced, running_data_dir
from tidegate_devtools.dev.alarm_service import read_rules, usual_rules
from tidegate_devtools.dev.data_dir import DataDir, Stored, total
from tidegate_devtools.dev.errors import PortTakenError
from tidegate_devtools.dev.options import DevOptions, choose_ports, is_free
from tidegate_devtools.dev.placement import Placement, join_external_core, require_own_core
from tidegate_devtools.dev.plan import Plan
from tidegate_devtools.dev.postgres import Postgres
from tidegate_devtools.dev.process_supervisor import bound_log
from tidegate_devtools.dev.sites import read_sites, usual_sites
from tidegate_devtools.dev.state import DevState, ExternalCore, Ports
from tidegate_devtools.dev.supervisor import Supervisor
from tidegate_devtools.dev.welcome import Welcome, dev_command
from tidegate_devtools.local import external_core
from tidegate_devtools.local.amqtt_broker import require_amqtt
from tidegate_devtools.local.core_access import CoreAccess
from tidegate_devtools.local.narrator import TROUBLE, WATER, Narrator
from tidegate_devtools.local.processes import die_with, end_all, own_age_s, own_identity
from tidegate_devtools.local.topology import STREAM
from tidegate_runtime.tasks import first_of
from tidegate_wire.errors import ConfigError
lazy from tidegate_admin.mappings.toml_file import read_toml
lazy from tidegate_values.mappings import TopicMapping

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


async def run_monitor(core: CoreAccess) -> None:
    """Show the monitor until the user quits it, or until cancelled.

    Raises:
        ConfigError: it did not start, or ended with an error.
    """
    with _terminal_kept():
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "tidegate", "tui", *core.words()),
            preexec_fn=partial(die_with, os.getpid(), signal.SIGTERM),
        )
        try:
            code = await process.wait()
        except asyncio.CancelledError:
            process.terminate()
            try:
                async with asyncio.timeout(STOP_TIMEOUT_S):
                    await process.wait()
            except TimeoutError:
                process.kill()
                await process.wait()
            raise
    if code != 0:
        hint = f"try `tidegate tui {shlex.join(core.words())}` by itself"
        raise ConfigError(f"the monitor exited with code {code}", hint=hint)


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


async def run(options: DevOptions, external: CoreAccess | None = None) -> None:
    """Run until cancelled, until another terminal stops it, or until the user quits the monitor.

    With `external`, that cluster is the core, and no nodes are started.

    Raises:
        OtherCoreError: the data was used with another core.
        UnreachableError, RefusedError: the external core can't be used.
        AlreadyRunningError: it runs already on this data.
        NotADevDirectoryError: the directory holds something else.
        ConfigError: one of the user's files is wrong, or something that an option needs is missing.
        PortTakenError: a port that was asked for is taken.
        ComponentFailedError: a component did not start.
    """
    if options.monitor:
        require_terminal()
    if options.via_broker:
        require_amqtt()
    data_dir = DataDir(options.data_dir)
    environment = _Environment(options, data_dir)
    data_dir.lock()
    try:
        await environment.run(external)
    finally:
        environment.close()
        data_dir.release()


def _require_kept_files(options: DevOptions) -> None:
    """Raise ConfigError if --reset would delete one of the user's files."""
    for file in filter(None, (*options.edge_files, options.alarms_file, options.mappings_file)):
        if options.reset and file.resolve().is_relative_to(options.data_dir.resolve()):
            raise ConfigError(f"--reset would delete {file}", hint="keep your files outside of the data directory")


def _read_mappings(file: Path) -> Sequence[TopicMapping]:
    return read_toml(file)


class _Environment:
    """One run. Creating it checks the user's files and programs, and changes nothing."""

    def __init__(self, options: DevOptions, data_dir: DataDir) -> None:
        _require_kept_files(options)
        self._options = options
        self._data_dir = data_dir
        self._own_sites = read_sites(options.edge_files)
        self._own_rules = read_rules(options.alarms_file) if options.alarms_file else None
        self._mappings = _read_mappings(options.mappings_file) if options.mappings_file else ()
        self._postgres = Postgres(data_dir, is_reset=options.reset) if options.postgres else None
        self._line = StatusLine()
        self._narrator = Narrator(to_stderr=options.json_output, picture=self._line.text)

    def close(self) -> None:
        if self._postgres:
            self._postgres.close()

    async def run(self, external: CoreAccess | None) -> None:
        options, data_dir, narrator = self._options, self._data_dir, self._narrator
        joined = await self._check_core(external)
        before = self._take_over()
        ports = self._choose_ports(None if before is None else before.ports, has_nodes=joined is None)
        if options.reset and data_dir.clear():
            narrator.say(f"deleted the data in {data_dir.path}")
        data_dir.prepare()
        placement = Placement.own(ports) if joined is None else self._settle_in(joined)
        rules = self._own_rules
        # In an external core, the process could take over from the cluster's real alarm service.
        if rules is None and not placement.is_external:
            rules = usual_rules(data_dir, has_devices=bool(options.devices))
        plan = Plan(
            ports=ports,
            placement=placement,
            data_dir=data_dir,
            sites=self._own_sites or usual_sites(ports, placement.names),
            rules=rules,
            mappings=self._mappings,
            postgres=self._postgres,
        )
        if others := ", ".join(sorted(data_dir.edges() - {site.process for site in plan.sites})):
            narrator.say(f"these edges of an earlier run stay offline, until --reset deletes all data: {others}")
        resumed_events = total(plan.edge_logs()).last_sequence
        narrator.say(f"starting {self._components(plan)}")
        if self._postgres:
            await self._postgres.open()
        supervisor = Supervisor(options, plan, own_identity(), tell=narrator.say)
        stopping_s: float | None = None
        try:
            core = RunningCore(placement.core.addresses, placement.core.options, supervisor.remap_command())
            with announced(data_dir.path, core):
                async with supervisor.running():
                    self._welcome(plan, resumed_events)
                    self._warn_of_another()
                    try:
                        await self._until_the_end(supervisor)
                    finally:
                        stopping_s = time.monotonic()
                        narrator.say("stopping")
        finally:
            if placement.is_external:
                await external_core.clean_up(placement.core, placement.names, narrator.say)
                narrator.say(f"the stream {placement.names.stream} stays in the cluster")
            took = "" if stopping_s is None else f" in {time.monotonic() - stopping_s:.1f} s"
            narrator.say(f"everything is stopped{took}; the data stays in {data_dir.path}")

    def _choose_ports(self, saved: Ports | None, *, has_nodes: bool) -> Ports:
        own = [site.listen.port for site in self._own_sites]
        try:
            ports, moved = choose_ports(self._options.ports, saved, is_free, has_nodes=has_nodes, of_own_edges=own)
        except PortTakenError as error:
            if other := running_data_dir():
                hint = f"{error.hint}; another tidegate dev is running, which `{dev_command('stop', other)}` stops"
                raise PortTakenError(str(error), hint=hint) from error
            raise
        for what, usual, port in moved:
            self._narrator.say(f"port {usual} is taken by another program: {what} is at {port}")
        return ports

    def _components(self, plan: Plan) -> str:
        options, edges = self._options, len(plan.sites)
        names = [
            *([] if plan.placement.is_external else ["three core nodes"]),
            "a bridge",
            *(["an MQTT broker (amqtt)"] if options.via_broker else []),
            {1: "an edge", 2: "two edges"}.get(edges, f"{edges} edges"),
            *(["PostgreSQL with its sink"] if plan.postgres else []),
            *([f"{options.devices} devices"] if options.devices else []),
        ]
        return f"{', '.join(names[:-1])} and {names[-1]}"

    def _warn_of_another(self) -> None:
        if (found := running_data_dir()) and not found.samefile(self._data_dir.path):
            self._narrator.say(
                f"commands without --core use the other tidegate dev, until you run `{dev_command('stop', found)}`"
            )

    async def _check_core(self, external: CoreAccess | None) -> ExternalCore | None:
        """Make sure that the core can be used with this data, before anything is deleted or started."""
        if external is not None:
            return await join_external_core(external, self._data_dir, is_reset=self._options.reset)
        if not self._options.reset:
            require_own_core(self._data_dir)
        return None

    def _settle_in(self, core: ExternalCore) -> Placement:
        """Record the external core in the data directory, and tell the user where the events go."""
        self._data_dir.save_external_core(core)
        why = "" if core.stream == STREAM else f", because the cluster already had a stream {STREAM}"
        self._narrator.say(f"using the cluster at {core.addresses}; events go to its stream {core.stream}{why}")
        return Placement.external(core)

    def _take_over(self) -> DevState | None:
        """Stop the processes that an earlier run has left behind, and return its state."""
        before = self._data_dir.state()
        if before is not None and (left := end_all(before.parts.values())):
            pids = ", ".join(str(process.pid) for process in left)
            self._narrator.say(f"stopped the processes that the last run left behind ({pids})")
        return before

    def _welcome(self, plan: Plan, resumed_events: int) -> None:
        options, narrator = self._options, self._narrator
        welcome = Welcome(
            plan=plan,
            devices=options.devices,
            rate_hz=options.rate_hz,
            seconds=own_age_s(),
            resumed_events=resumed_events,
            via_broker=options.via_broker,
            opens_monitor=options.monitor,
            alarm_rules=None if plan.rules is None else options.alarms_file or self._data_dir.alarm_rules,
            login_settings=plan.placement.core.client_settings(self._data_dir.path),
        )
        if options.json_output:
            sys.stdout.write(welcome.to_json() + "\n")
            sys.stdout.flush()
        else:
            text = welcome.text()
            narrator.show(text, text.plain, unbroken=True)

    async def _until_the_end(self, supervisor: Supervisor) -> None:
        narrator = self._narrator
        if self._options.monitor:
            log = self._data_dir.logs / "dev.log"
            bound_log(log)
            with narrator.elsewhere(log):
                await first_of(supervisor.until_stopped(), run_monitor(supervisor.placement.core))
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

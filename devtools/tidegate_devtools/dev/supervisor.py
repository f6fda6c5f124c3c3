"""Starts and stops all processes of `tidegate dev`, and executes the commands from other terminals."""

import asyncio
import contextlib
import shlex
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager
from typing import Any, Final, NamedTuple

from tidegate_devtools.dev import control, remote
from tidegate_devtools.dev.alarm_inbox import alarm_inbox
from tidegate_devtools.dev.alarm_service import alarm_process
from tidegate_devtools.dev.data_dir import DataDir, Stored, total
from tidegate_devtools.dev.errors import CommandRefusedError
from tidegate_devtools.dev.options import DevOptions
from tidegate_devtools.dev.placement import OWN_STREAMS, Placement
from tidegate_devtools.dev.plan import Plan
from tidegate_devtools.dev.process_supervisor import ProcessSupervisor, Tell, bound_log
from tidegate_devtools.dev.sites import Site
from tidegate_devtools.dev.state import DevState
from tidegate_devtools.dev.welcome import command as typed
from tidegate_devtools.local import topology
from tidegate_devtools.local.amqtt_broker import broker_process
from tidegate_devtools.local.core_access import CoreAccess
from tidegate_devtools.local.core_view import CoreView
from tidegate_devtools.local.processes import ComponentProcess, Process, ProcessIdentity, free_ports
from tidegate_devtools.local.relay import Relay
from tidegate_runtime.address import Address
from tidegate_runtime.tasks import cancel_and_wait
lazy from tidegate_devtools.dev.mappings import save_mappings

DEVICES: Final = "devices"
"""The name of the process that simulates the devices."""


class Uplink(NamedTuple):
    """Holds the relay through which one site reaches the bridge, whose own port changes at each start."""

    relay: Relay
    port: int


class Parts:
    """Holds the supervised processes: a bridge, the edges, and whatever else the options and the plan ask for.

    Args:
        options: The options of `tidegate dev`.
        plan: The components, and where they are.
        inbox_url: Where alarms go if their rules have no destination.
        uplinks: The uplink of each site.
        tell: Shows a message to the user.
        changed: Called when a process is started.
    """

    def __init__(
        self,
        options: DevOptions,
        plan: Plan,
        *,
        inbox_url: str,
        uplinks: Sequence[Uplink],
        tell: Tell,
        changed: Callable[[], None],
    ) -> None:
        ports, placement, data_dir, postgres = plan.ports, plan.placement, plan.data_dir, plan.postgres
        nodes = {number: Address("127.0.0.1", port) for number, port in enumerate(ports.kafka, start=1)}
        logs, config = data_dir.logs, [*topology.voters(nodes), "--config", str(data_dir.core_config)]

        def keep(part: Process, what: str, on_ready: Callable[[Address], None] | None = None) -> ProcessSupervisor:
            return ProcessSupervisor(part, what=what, tell=tell, changed=changed, on_ready=on_ready)

        def connect(address: Address) -> None:
            for uplink in uplinks:
                uplink.relay.target = address

        def node(number: int) -> ComponentProcess:
            name = f"core-{number}"
            return ComponentProcess(
                topology.core_node(number, nodes[number], data_dir.path / name, *config), logs, name=name
            )

        def edge(site: Site, uplink: Uplink) -> ComponentProcess:
            arguments = topology.edge(site.name, site.listen, f"127.0.0.1:{uplink.port}", data_dir.path / site.process)
            arguments += ["--config", str(site.file)] if site.file else []
            arguments += ["--default-stream", placement.names.stream, *topology.EAGER_UPLINK]
            return ComponentProcess([*arguments, topology.ANY_STORAGE], logs, name=site.process)

        broker, broker_at = broker_process(logs) if options.via_broker else (None, None)
        self.nodes = [] if placement.is_external else [keep(node(number), "Kafka") for number in nodes]
        self.bridge = keep(ComponentProcess(_bridge(placement, broker_at, data_dir), logs), "uplink", connect)
        self.brokers = [] if broker is None else [keep(broker, "uplink")]
        self.edges = [keep(edge(*site), "MQTT") for site in zip(plan.sites, uplinks, strict=True)]
        self.devices = keep(_fleet(options, plan.sites, data_dir), "simulated") if options.devices else None
        self.databases = [keep(postgres.server(), "SQL")] if postgres else []
        self.sinks = [keep(postgres.sink(placement.core), "SQL")] if postgres else []
        self.alarms = (
            []
            if plan.rules is None
            else [keep(alarm_process(plan.rules, inbox_url, placement.core, data_dir), "alarms")]
        )

    def __iter__(self) -> Iterator[ProcessSupervisor]:
        """Iterate from the core to the devices, which is the reverse of an event's path. The readers are last."""
        yield from (*self.nodes, self.bridge, *self.brokers, *self.edges)
        if self.devices is not None:
            yield self.devices
        yield from (*self.databases, *self.sinks, *self.alarms)

    def named(self, name: str) -> ProcessSupervisor | None:
        """Return the supervisor of the process with this name, or None if there is none."""
        return next((supervisor for supervisor in self if supervisor.part.name == name), None)

    def identities(self) -> dict[str, ProcessIdentity]:
        """The processes by name."""
        return {supervisor.part.name: supervisor.identity for supervisor in self if supervisor.identity is not None}

    async def stop(self) -> None:
        """Stop all processes in the order in which events flow, so that no event is refused on the way."""
        devices = [self.devices] if self.devices else []
        groups = [
            devices + self.alarms + self.sinks,
            self.edges,
            [self.bridge],
            self.brokers + self.nodes + self.databases,
        ]
        for group in groups:
            await asyncio.gather(*(supervisor.stop() for supervisor in group))


def _bridge(placement: Placement, broker: Address | None, data_dir: DataDir) -> list[str]:
    """Build the bridge's arguments. In an external core, it keeps the user's own edges out of others' streams."""
    core, names = placement.core, placement.names
    options = ["--bridge-id", names.bridge, *core.bridge_options(data_dir.path)]
    if placement.is_external:
        options += ["--streams", f"{names.stream},{OWN_STREAMS}"]
    if broker is None:
        return topology.bridge("127.0.0.1:0", core.addresses, *options)
    return topology.bridge(broker, core.addresses, *options, *topology.AT_AMQTT, is_broker=True)


def _fleet(options: DevOptions, sites: Sequence[Site], data_dir: DataDir) -> Process:
    """Build the command for devices that publish until stopped, resume after a restart, and keep no ledger."""
    edges = [site.listen for site in sites]
    command = topology.fleet(edges, "--plant", devices=options.devices, rate_hz=options.rate_hz, seconds=0)
    command += ["--flash-dir", str(data_dir.flash(options.devices)), "--status-file", str(data_dir.fleet_status)]
    return Process(command, data_dir.logs / f"{DEVICES}.log")


STREAM_TIMEOUT_S: Final = 60.0
"""The timeout from the last component's readiness until the stream can be read.

An election takes one or two seconds.
"""

LOG_CHECK_INTERVAL_S: Final = 60.0

_POLL_INTERVAL_S: Final = 0.05


class Supervisor:
    """Runs all processes of one environment.

    Args:
        options: The options of `tidegate dev`.
        plan: The components, and where they are. The data directory is locked and prepared.
        me: The identity of this process.
        tell: Shows a message to the user.
    """

    parts: Parts
    """It exists once `running` is entered."""

    def __init__(self, options: DevOptions, plan: Plan, me: ProcessIdentity, *, tell: Tell) -> None:
        self.ports = plan.ports
        self.placement = plan.placement
        self._options = options
        self._plan = plan
        self._data_dir = plan.data_dir
        self._me = me
        self._tell = tell
        self._relay = Relay()
        others = [Uplink(Relay(), port) for port in free_ports(len(plan.sites) - 1)]
        self._uplinks = [Uplink(self._relay, plan.ports.uplink), *others]
        self._edge_logs = plan.edge_logs()
        self._stopped = asyncio.Event()
        self._tasks: list[asyncio.Task[None]] = []
        self._mending: asyncio.TimerHandle | None = None
        self._since_s = time.time()

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Run all processes while the block runs, and stop them afterwards.

        Raises:
            ComponentFailedError: a component did not start.
            OSError: the uplink's port or the disk can't be used.
        """
        try:
            async with contextlib.AsyncExitStack() as stack:
                inbox_url = await stack.enter_async_context(alarm_inbox(self._tell))
                self.parts = Parts(
                    self._options,
                    self._plan,
                    inbox_url=inbox_url,
                    uplinks=self._uplinks,
                    tell=self._tell,
                    changed=self._save,
                )
                self._save()
                await stack.enter_async_context(remote.serve(self._data_dir.socket, self._handle))
                for uplink in self._uplinks:
                    await stack.enter_async_context(uplink.relay)
                    await uplink.relay.start(uplink.port)
                try:
                    await self._start()
                    yield
                finally:
                    await self._stop()
        finally:
            self._data_dir.save(DevState(ports=self.ports))

    async def until_stopped(self) -> None:
        """Wait until another terminal asks to stop.

        Raises:
            OSError: a component can't be restarted, for lack of memory or disk space.
        """
        await self._first(self._stopped.wait())

    async def stored(self) -> Stored:
        """Return how many events the edge has stored, and how many of them the core lacks."""
        return await asyncio.to_thread(total, self._edge_logs)

    @property
    def uplink_is_cut(self) -> bool:
        """Whether a simulated outage is in progress."""
        return self._relay.is_cut

    def parts_down(self) -> list[str]:
        """The components that are not running."""
        return [supervisor.part.name for supervisor in self.parts if not supervisor.up.is_set()]

    async def _start(self) -> None:
        """Start everything, and return when all of it can be used.

        The nodes, the broker and the database start first. Starting is mostly imports, which use the CPU, so the others
        can start during the nodes' election. With mappings they wait, so that no event is read without the mappings.
        """
        parts = self.parts
        first, readers = parts.nodes + parts.brokers + parts.databases, parts.sinks + parts.alarms
        self._keep(*first)
        listening = [_until_listening(port) for port in self.ports.kafka if parts.nodes]
        await self._first(asyncio.gather(*listening, *(broker.up.wait() for broker in parts.brokers)))
        if self._plan.mappings:
            await self._first(asyncio.gather(*(node.up.wait() for node in parts.nodes)))
            await self._save_mappings()
        needed = [supervisor for supervisor in parts if supervisor not in readers]
        self._keep(*(supervisor for supervisor in needed if supervisor not in first))
        self._tasks.append(asyncio.create_task(self._bound_logs(), name="logs"))
        await self._first(asyncio.gather(*(supervisor.up.wait() for supervisor in needed)))
        stream = self.placement.names.stream
        if not await _wait_for_stream(self.placement.core, stream):
            raise self.parts.bridge.part.failure(f"has no leader for {stream} after {STREAM_TIMEOUT_S:.0f} s")
        self._keep(*readers)
        await self._first(asyncio.gather(*(sink.up.wait() for sink in parts.sinks)))

    def remap_command(self) -> str:
        """Return the command that remaps the values in PostgreSQL. It is empty if none runs."""
        core, postgres = self.placement.core, self._plan.postgres
        return (
            typed(shlex.join(["sink", "postgres", "remap", *core.words(), "--dsn", postgres.dsn])) if postgres else ""
        )

    async def _save_mappings(self) -> None:
        core, postgres = self.placement.core, self._plan.postgres
        if await save_mappings(core, self._plan.mappings, self._tell) and postgres and not postgres.is_new:
            remap = self.remap_command()
            self._tell(f"the mappings have changed; to apply them to the values that are already stored, run: {remap}")

    def _keep(self, *supervisors: ProcessSupervisor) -> None:
        self._tasks += [asyncio.create_task(supervisor.run(), name=supervisor.part.name) for supervisor in supervisors]

    async def _first(self, awaited: Awaitable[Any]) -> None:
        """Wait for something as long as every task runs; a task's failure is raised."""
        future = asyncio.ensure_future(awaited)
        try:
            await asyncio.wait([future, *self._tasks], return_when=asyncio.FIRST_COMPLETED)
        finally:
            future.cancel()
            await asyncio.gather(future, return_exceptions=True)
        for task in self._tasks:
            if task.done():
                task.result()

    async def _stop(self) -> None:
        if self._mending is not None:
            self._mending.cancel()
        await cancel_and_wait(self._tasks)
        await self.parts.stop()

    async def _bound_logs(self) -> None:
        while True:
            await asyncio.sleep(LOG_CHECK_INTERVAL_S)
            for supervisor in self.parts:
                bound_log(supervisor.part.log_path)

    def _save(self) -> None:
        self._data_dir.save(DevState(ports=self.ports, supervisor=self._me, parts=self.parts.identities()))

    # --- commands of other terminals

    async def _handle(self, command: control.Command) -> dict[str, Any]:
        match command:
            case control.Status():
                return self._status()
            case control.Stop():
                self._tell("stopping, as `tidegate dev stop` asked")
                self._stopped.set()
                return {}
            case control.Kill():
                return {"at_s": await self._kill(command)}
            case control.CutUplink():
                return {"at_s": self._cut(command.seconds)}
            case control.RestoreUplink():
                self._mend()
                return {}

    def _status(self) -> dict[str, Any]:
        return self._plan.endpoints() | {
            "pid": self._me.pid,
            "running_s": round(time.time() - self._since_s, 1),
            "uplink_cut": self._relay.is_cut,
            "edge_log": str(self._data_dir.event_log(self._plan.sites[0].process)),
            "parts": [_part_fields(supervisor) for supervisor in self.parts],
        }

    async def _kill(self, command: control.Kill) -> float:
        supervisor = self.parts.named(command.part)
        if supervisor is None:
            raise CommandRefusedError(f"{command.part!r} is not a process of this environment")
        down = [node.part.name for node in self.parts.nodes if not node.up.is_set()]
        if supervisor in self.parts.nodes and down:
            raise CommandRefusedError(
                f"{', '.join(down)} is down already, and two of three nodes down would stop the core",
                hint="wait until it is up again: `tidegate dev status`",
            )
        if not supervisor.part.running():
            raise CommandRefusedError(f"{command.part} is not running")
        return await supervisor.kill(command.down_s)

    def _cut(self, seconds: float) -> float:
        if self._relay.is_cut:
            raise CommandRefusedError("the uplink is already down", hint="wait until the current outage is over")
        self._relay.cut()
        self._tell(f"the uplink of {self._plan.sites[0].name} is down for up to {seconds:g} s, as requested")
        self._mending = asyncio.get_running_loop().call_later(seconds, self._mend)
        return time.monotonic()

    def _mend(self) -> None:
        if self._mending is not None:
            self._mending.cancel()
            self._mending = None
            self._relay.mend()
            self._tell("the uplink is restored")


async def _until_listening(port: int) -> None:
    """Return when something listens on the port of 127.0.0.1."""
    while True:
        with contextlib.suppress(OSError):
            _, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.close()
            return
        await asyncio.sleep(_POLL_INTERVAL_S)


def _part_fields(supervisor: ProcessSupervisor) -> dict[str, Any]:
    return {
        "name": supervisor.part.name,
        "what": supervisor.what,
        "state": supervisor.state.value,
        "pid": supervisor.part.pid if supervisor.part.running() else None,
        "address": None if supervisor.address is None else str(supervisor.address),
        "for_s": round(supervisor.state_s, 1),
        "restarts": supervisor.restarts,
        "log": str(supervisor.part.log_path),
    }


async def _wait_for_stream(core: CoreAccess, stream: str) -> bool:
    """Wait until every partition of the stream has a leader, so that all suggested commands work.

    Return False if that takes too long.
    """
    deadline_s = time.monotonic() + STREAM_TIMEOUT_S
    async with contextlib.aclosing(CoreView(core)) as view:
        while time.monotonic() < deadline_s:
            partitions = await view.partitions(stream)
            if partitions and all(part.leader is not None for part in partitions):
                return True
            await asyncio.sleep(_POLL_INTERVAL_S)
    return False

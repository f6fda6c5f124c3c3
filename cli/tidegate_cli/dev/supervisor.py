"""A running dev environment: starts everything, keeps it running, takes commands, ends everything."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager
from typing import Any, Final

from tidegate_cli.dev import control, remote
from tidegate_cli.dev.data_dir import EDGE, DataDir, EdgeLog, Stored
from tidegate_cli.dev.errors import CommandRefusedError
from tidegate_cli.dev.options import DevOptions
from tidegate_cli.dev.process_supervisor import ProcessSupervisor, Tell, bound_log
from tidegate_cli.dev.state import DevState, Ports
from tidegate_cli.dev.welcome import endpoints
from tidegate_cli.local import topology
from tidegate_cli.local.core_view import CoreView
from tidegate_cli.local.processes import Part, PartFailedError, Process, ProcessIdentity
from tidegate_cli.local.relay import Relay
from tidegate_cli.local.topology import STREAM
from tidegate_runtime.address import Address

_ALL_PARTITIONS: Final = ("--default-partition-by", "device")
"""With a single edge, partitions by edge would leave all but one of them empty."""

DEVICES: Final = "devices"
"""The name of the process that simulates them."""


class Parts:
    """Three nodes, a bridge, an edge, and devices if there are any.

    Args:
        options: how many devices.
        ports: where things listen.
        data_dir: where things are kept.
        relay: the cable between edge and bridge.
        tell: told what a person should know.
        changed: called when a process is started.
    """

    def __init__(
        self,
        options: DevOptions,
        ports: Ports,
        data_dir: DataDir,
        relay: Relay,
        *,
        tell: Tell,
        changed: Callable[[], None],
    ) -> None:
        nodes = {number: Address("127.0.0.1", port) for number, port in enumerate(ports.kafka, start=1)}
        logs, config = data_dir.logs, [*topology.voters(nodes), "--config", str(data_dir.core_config)]

        def keep(part: Process, what: str, on_ready: Callable[[Address], None] | None = None) -> ProcessSupervisor:
            return ProcessSupervisor(part, what=what, tell=tell, changed=changed, on_ready=on_ready)

        def connect(address: Address) -> None:
            relay.target = address

        def node(number: int) -> Part:
            name = f"core-{number}"
            return Part(topology.core_node(number, nodes[number], data_dir.path / name, *config), logs, name=name)

        bridge = topology.bridge("127.0.0.1:0", ports.core, "--bridge-id", "bridge")
        edge = topology.edge(EDGE, f"127.0.0.1:{ports.mqtt}", f"127.0.0.1:{ports.uplink}", data_dir.path / EDGE)
        self.nodes = [keep(node(number), "Kafka") for number in nodes]
        self.bridge = keep(Part(bridge, logs), "uplink", connect)
        self.edge = keep(Part([*edge, *topology.EAGER_UPLINK, *_ALL_PARTITIONS], logs, name=EDGE), "MQTT")
        self.devices = keep(_fleet(options, ports, data_dir), "simulated") if options.devices else None

    def __iter__(self) -> Iterator[ProcessSupervisor]:
        """In the order of an event's way, backwards."""
        yield from (*self.nodes, self.bridge, self.edge)
        if self.devices is not None:
            yield self.devices

    def named(self, name: str) -> ProcessSupervisor | None:
        """The keeper of a part; None if there is no such part."""
        return next((keeper for keeper in self if keeper.part.name == name), None)

    def identities(self) -> dict[str, ProcessIdentity]:
        """The processes by name."""
        return {keeper.part.name: keeper.identity for keeper in self if keeper.identity is not None}

    async def stop(self) -> None:
        """End all of them in the order in which events flow, so that nothing is refused on the way."""
        groups = [[self.devices] if self.devices else [], [self.edge], [self.bridge], self.nodes]
        for group in groups:
            await asyncio.gather(*(keeper.stop() for keeper in group))


def _fleet(options: DevOptions, ports: Ports, data_dir: DataDir) -> Process:
    """Devices that publish until they are stopped, remember where they were, and keep no ledger."""
    command = topology.fleet([f"127.0.0.1:{ports.mqtt}"], devices=options.devices, rate_hz=options.rate_hz, seconds=0)
    command += ["--trace", "bundled", "--name", "sensor"]
    command += ["--flash-dir", str(data_dir.flash(options.devices)), "--status-file", str(data_dir.fleet_status)]
    return Process(command, data_dir.logs / f"{DEVICES}.log")


STREAM_TIMEOUT_S: Final = 60.0
"""From the last part's readiness until the stream can be read; an election takes one or two seconds."""

LOG_CHECK_INTERVAL_S: Final = 60.0

_POLL_INTERVAL_S: Final = 0.05


class Supervisor:
    """One run of a dev environment.

    Args:
        options: what was asked for.
        ports: where things listen.
        data_dir: locked, and prepared.
        me: this process.
        tell: told what a person should know.
    """

    def __init__(
        self, options: DevOptions, ports: Ports, data_dir: DataDir, me: ProcessIdentity, *, tell: Tell
    ) -> None:
        self.ports = ports
        self._data_dir = data_dir
        self._me = me
        self._tell = tell
        self._relay = Relay()
        self._edge_log = EdgeLog(data_dir.edge_log)
        self._stopped = asyncio.Event()
        self._tasks: list[asyncio.Task[None]] = []
        self._mending: asyncio.TimerHandle | None = None
        self._since_s = time.time()
        self.parts = Parts(options, ports, data_dir, self._relay, tell=tell, changed=self._save)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Everything runs inside, and is gone afterwards.

        Raises:
            PartFailedError: a part did not come up.
            OSError: the port of the uplink, or the disk.
        """
        self._save()
        try:
            async with self._relay, remote.serve(self._data_dir.socket, self._handle):
                await self._relay.start(self.ports.uplink)
                try:
                    await self._start()
                    yield
                finally:
                    await self._stop()
        finally:
            self._data_dir.save(DevState(ports=self.ports))

    async def until_stopped(self) -> None:
        """Return when another terminal asked for the end.

        Raises:
            OSError: a part can't be started any more, for want of memory or disk.
        """
        await self._first(self._stopped.wait())

    async def stored(self) -> Stored:
        """What the edge has stored, and what of it is not with the core."""
        return await asyncio.to_thread(self._edge_log.read)

    @property
    def uplink_is_cut(self) -> bool:
        """Whether the cable is cut now."""
        return self._relay.is_cut

    def parts_down(self) -> list[str]:
        """The parts that are not up."""
        return [keeper.part.name for keeper in self.parts if not keeper.up.is_set()]

    async def _start(self) -> None:
        """Start everything, and return when all of it can be used.

        First the nodes alone: a start is mostly imports, which take processors, and an election, which takes none.
        """
        self._keep(*self.parts.nodes)
        await self._first(asyncio.gather(*(_until_listening(port) for port in self.ports.kafka)))
        self._keep(*(keeper for keeper in self.parts if keeper not in self.parts.nodes))
        self._tasks.append(asyncio.create_task(self._bound_logs(), name="logs"))
        await self._first(asyncio.gather(*(keeper.up.wait() for keeper in self.parts)))
        await asyncio.to_thread(_wait_for_stream, self.ports.core)

    def _keep(self, *keepers: ProcessSupervisor) -> None:
        self._tasks += [asyncio.create_task(keeper.run(), name=keeper.part.name) for keeper in keepers]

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
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self.parts.stop()

    async def _bound_logs(self) -> None:
        while True:
            await asyncio.sleep(LOG_CHECK_INTERVAL_S)
            for keeper in self.parts:
                bound_log(keeper.part.log_path)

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
            case control.MendUplink():
                self._mend()
                return {}

    def _status(self) -> dict[str, Any]:
        return endpoints(self.ports, self._data_dir.path) | {
            "pid": self._me.pid,
            "running_s": round(time.time() - self._since_s, 1),
            "uplink_cut": self._relay.is_cut,
            "edge_log": str(self._data_dir.edge_log),
            "parts": [_part_fields(keeper) for keeper in self.parts],
        }

    async def _kill(self, command: control.Kill) -> float:
        keeper = self.parts.named(command.part)
        if keeper is None:
            raise CommandRefusedError(f"{command.part!r} is no part of this environment")
        down = [node.part.name for node in self.parts.nodes if not node.up.is_set()]
        if keeper in self.parts.nodes and down:
            raise CommandRefusedError(
                f"{', '.join(down)} is down already, and two of three nodes down would stop the core",
                hint="wait until it is up again: `tidegate dev status`",
            )
        if not keeper.part.running():
            raise CommandRefusedError(f"{command.part} does not run now")
        return await keeper.kill(command.down_s)

    def _cut(self, seconds: float) -> float:
        if self._relay.is_cut:
            raise CommandRefusedError("the uplink is cut already", hint="wait until it is mended")
        self._relay.cut()
        self._tell(f"the uplink is cut for {seconds:g} s, as asked")
        self._mending = asyncio.get_running_loop().call_later(seconds, self._mend)
        return time.monotonic()

    def _mend(self) -> None:
        if self._mending is not None:
            self._mending.cancel()
            self._mending = None
            self._relay.mend()
            self._tell("the uplink is mended")


async def _until_listening(port: int) -> None:
    """Return when something listens on the port of 127.0.0.1."""
    while True:
        with contextlib.suppress(OSError):
            _, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.close()
            return
        await asyncio.sleep(_POLL_INTERVAL_S)


def _part_fields(keeper: ProcessSupervisor) -> dict[str, Any]:
    return {
        "name": keeper.part.name,
        "what": keeper.what,
        "state": keeper.state.value,
        "pid": keeper.part.pid if keeper.part.running() else None,
        "address": None if keeper.address is None else str(keeper.address),
        "for_s": round(keeper.state_s, 1),
        "restarts": keeper.restarts,
        "log": str(keeper.part.log_path),
    }


def _wait_for_stream(core: str) -> None:
    """Return when every partition of the stream has a leader: then all that people are told to type works.

    Raises:
        PartFailedError: it takes too long.
    """
    view = CoreView(core)
    deadline_s = time.monotonic() + STREAM_TIMEOUT_S
    try:
        while True:
            partitions = view.partitions(STREAM)
            if partitions and all(part.leader is not None for part in partitions):
                return
            if time.monotonic() > deadline_s:
                raise PartFailedError(f"the core has no leader for {STREAM} after {STREAM_TIMEOUT_S:.0f} s")
            time.sleep(_POLL_INTERVAL_S)
    finally:
        view.close()

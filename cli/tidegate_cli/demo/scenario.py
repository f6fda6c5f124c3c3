"""Runs the demo's scenario: it kills a leader, interrupts the uplink, kills an edge, and verifies all events."""

from __future__ import annotations

import asyncio
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tidegate_cli.demo import overtaking
from tidegate_cli.demo.counts import (
    CountAligner,
    Display,
    GroupCounts,
    Proof,
    acknowledged_events,
    prove,
    read_fleet_status,
)
from tidegate_cli.local import topology
from tidegate_cli.local.core_view import PATIENT_TIMEOUT_S, CoreView, busiest_leader
from tidegate_cli.local.processes import ComponentFailedError, ComponentProcess, Process, Processes, free_ports
from tidegate_cli.local.relay import Relay
from tidegate_cli.local.topology import NODES, STREAM
from tidegate_runtime.address import Address


@dataclass(frozen=True, slots=True, kw_only=True)
class DemoOptions:
    """Holds the options of `tidegate demo`."""

    seconds: int = 20
    """How long the devices publish."""
    devices: int = 50
    outage_s: int = 6
    """The length of the uplink outage. With 0 there is none."""
    json_output: bool = False
    """Print the six counts as one JSON object on stdout, and the progress on stderr."""


RATE_HZ: Final = 20.0
"""The events per second of each device.

With 50 devices that is a thousand a second, which two small CPU cores can handle beside all components.
"""

GROUP: Final = "demo"
EDGES: Final = ("plant-north", "plant-south")
MEMBERS: Final = 2
LEADER_PART: Final = 0.15
"""The fraction of the run after which the node that leads most of the stream is killed."""

LEADER_GONE_S: Final = 2.0
"""How long the killed node stays down. It is long enough to show that nothing waits for it."""

QUIET_PART: Final = 0.3
"""The fraction of the run after which the uplink outage begins."""

KILL_PART: Final = 0.4
"""The fraction of the outage after which an edge is killed."""

FIRST_EVENT_TIMEOUT_S: Final = 60.0

DRAIN_TIMEOUT_S: Final = 30.0
"""How long all events may take to arrive after the devices have stopped. Those still missing count as lost."""

_TICK_S: Final = 0.25
_EDGE_CONFIG: Final = "edge.toml"


class Scenario:
    """Runs the demo once.

    Args:
        options: The options of `tidegate demo`.
        directory: The directory for data, logs and the ledger.
        processes: Stops the processes that are started here.
        relay: Carries the uplink, and can interrupt it.
        display: Shows the progress.
    """

    def __init__(
        self, options: DemoOptions, directory: Path, processes: Processes, relay: Relay, display: Display
    ) -> None:
        self._options = options
        self._directory = directory
        self._processes = processes
        self._relay = relay
        self._display = display
        self._core = ""
        """The addresses of the core nodes."""
        self._nodes: list[ComponentProcess] = []
        self._node_addresses: list[Address] = []
        self._edges: list[ComponentProcess] = []
        self._edge_addresses: list[Address] = []
        self._others: list[Process] = []
        self._ledger = directory / "ledger.jsonl"
        self._fleet_status = directory / "fleet.json"
        self._aligner = CountAligner()
        self._group_counts = GroupCounts([directory / f"member-{number}.txt" for number in range(MEMBERS)])
        self._core_view: CoreView | None = None
        self._uplink: Address | None = None
        self._asking: asyncio.Task[int] | None = None
        self._last_committed = 0
        self._waiting = 0

    async def run(self) -> Proof:
        """Run it from beginning to end.

        Raises:
            ComponentFailedError: a component did not start, or exited.
        """
        try:
            return await self._run()
        finally:
            if self._asking is not None:
                await asyncio.gather(self._asking, return_exceptions=True)
            if self._core_view is not None:
                self._core_view.close()

    async def _run(self) -> Proof:
        display, options = self._display, self._options
        display.headline("exactly-once delivery through crashes and an outage")
        display.phase("starting three core nodes, a bridge, two edges and two consumers, each its own process")
        await self._start_parts()
        fleet = self._start_fleet()
        who = "1 device replays" if options.devices == 1 else f"{options.devices} devices replay"
        display.phase(f"{who} recorded temperatures, {RATE_HZ * options.devices:,.0f} events a second")
        start_s = await self._wait_for_the_first_event(fleet)
        await self._watch_until(start_s + LEADER_PART * options.seconds)
        await self._kill_a_leader()
        cut_s = max(start_s + QUIET_PART * options.seconds, time.monotonic())
        await self._watch_until(cut_s)
        if options.outage_s:
            self._relay.cut()
            display.phase(
                "the uplink is cut: the edges keep acknowledging events, and store them on disk", uplink_is_cut=True
            )
            await self._watch_until(cut_s + KILL_PART * options.outage_s)
        await self._kill_an_edge()
        if options.outage_s:
            await self._watch_until(cut_s + options.outage_s)
            await self._end_the_outage()
        while fleet.running():
            await self._tick()
            await asyncio.sleep(_TICK_S)
        if await fleet.ended() != 0:
            raise fleet.failure("failed")
        display.phase("the devices are done; the last events arrive")
        missed = await self._drain()
        display.phase("a fresh consumer reads everything, and the devices' ledger is compared with it")
        return await prove(self._core, STREAM, self._ledger, missed_by_group=missed)

    async def _wait_for_the_first_event(self, fleet: Process) -> float:
        """Return the time at which the core has an event. The faults are timed from then, however slow the start."""
        deadline_s = time.monotonic() + FIRST_EVENT_TIMEOUT_S
        while not self._last_committed:
            if not fleet.running() and await fleet.ended() != 0:
                raise fleet.failure("failed")
            if time.monotonic() > deadline_s:
                raise ComponentFailedError(f"no event reached the core within {FIRST_EVENT_TIMEOUT_S:.0f} s")
            await self._watch_until(time.monotonic() + _TICK_S)
        return time.monotonic()

    async def _end_the_outage(self) -> None:
        """Restore the uplink at a low speed, so that there is time to see what overtakes the backlog."""
        await overtaking.raise_alarm(self._edge_addresses[0])
        self._relay.up_bytes_per_s = overtaking.SLOW_BYTES_PER_S
        self._relay.mend()
        self._display.phase("a boiler raises an alarm, and the uplink is back, but at only 5 kB/s")
        show = overtaking.show_overtaking(self._core, self._display.phase, lambda: self._waiting)
        showing = asyncio.create_task(show)
        try:
            while not showing.done():
                await self._watch_until(time.monotonic() + _TICK_S)
        finally:
            showing.cancel()
        await showing
        self._relay.up_bytes_per_s = None
        self._display.phase("the uplink is fast again: the edges forward their backlog, oldest first")

    async def _start_parts(self) -> None:
        (self._directory / _EDGE_CONFIG).write_text(overtaking.EDGE_CONFIG, encoding="utf-8")
        await self._start_core()
        self._core_view = CoreView(self._core)
        to_core = ComponentProcess(topology.bridge("127.0.0.1:0", self._core, "--bridge-id", "bridge"), self._directory)
        self._uplink = await self._relay.start()
        self._edges = [self._edge(name, "127.0.0.1:0") for name in EDGES]
        self._others = [to_core]
        for number, output in enumerate(self._group_counts.paths, start=1):
            command = [sys.executable, "-m", "tidegate_cli.demo.group_member", self._core, GROUP, STREAM, str(output)]
            self._others.append(Process(command, self._directory / f"consumer-{number}.log"))
        for part in (to_core, *self._edges, *self._others[1:]):
            self._processes.start(part)
        self._relay.target = await to_core.ready()
        self._edge_addresses = [await edge.ready() for edge in self._edges]

    async def _start_core(self) -> None:
        self._node_addresses = [Address("127.0.0.1", port) for port in free_ports(NODES)]
        self._core = ",".join(map(str, self._node_addresses))
        self._nodes = [self._node(number) for number in range(NODES)]
        for node in self._nodes:
            self._processes.start(node)
        for node in self._nodes:
            await node.ready()

    def _node(self, number: int) -> ComponentProcess:
        name, voters = f"core-{number + 1}", topology.voters(dict(enumerate(self._node_addresses, start=1)))
        arguments = topology.core_node(number + 1, self._node_addresses[number], self._directory / name, *voters)
        return ComponentProcess(arguments, self._directory, name=name)

    async def _kill_a_leader(self) -> None:
        """Kill the node that leads most of the stream with SIGKILL, and later restart it with the same data."""
        assert self._core_view is not None
        partitions = await asyncio.to_thread(self._core_view.partitions, STREAM, timeout_s=PATIENT_TIMEOUT_S)
        leader = busiest_leader(partitions)
        if leader is None:
            raise ComponentFailedError(f"the stream {STREAM} has no leader")
        number = leader - 1
        self._display.phase(
            f"core-{number + 1}, which leads the stream, is killed with kill -9: the other two take over"
        )
        dead, self._nodes[number] = self._nodes[number], self._node(number)
        dead.kill()
        await self._watch_until(time.monotonic() + LEADER_GONE_S, without=self._nodes[number])
        self._processes.start(self._nodes[number])
        await self._nodes[number].ready()
        self._display.phase(f"core-{number + 1} is back, and catches up")

    def _edge(self, name: str, listen: str) -> ComponentProcess:
        assert self._uplink is not None
        options = (*topology.EAGER_UPLINK, "--config", str(self._directory / _EDGE_CONFIG))
        arguments = topology.edge(name, listen, self._uplink, self._directory / name, *options)
        return ComponentProcess(arguments, self._directory, name=name)

    def _start_fleet(self) -> Process:
        options = self._options
        command = topology.fleet(
            self._edge_addresses, devices=options.devices, rate_hz=RATE_HZ, seconds=options.seconds
        )
        command += ["--trace", "bundled", "--ledger", str(self._ledger), "--status-file", str(self._fleet_status)]
        fleet = Process(command, self._directory / "devices.log")
        self._processes.start(fleet)
        return fleet

    async def _kill_an_edge(self) -> None:
        """Kill an edge with SIGKILL, and restart it with the same port and data."""
        name, address = EDGES[-1], self._edge_addresses[-1]
        self._display.phase(
            f"{name} is killed with kill -9, and started again on the same disk",
            uplink_is_cut=bool(self._options.outage_s),
        )
        self._edges[-1].kill()
        self._edges[-1] = self._edge(name, str(address))
        self._processes.start(self._edges[-1])
        await self._edges[-1].ready()

    def _committed(self, view: CoreView) -> int:
        """Return the core's last known count.

        It is fetched in the background, because a request to a dead node takes long.
        """
        if self._asking is None or self._asking.done():
            if self._asking is not None:
                self._last_committed = max(self._last_committed, self._asking.result())
            self._asking = asyncio.create_task(asyncio.to_thread(view.committed, STREAM), name="ask the core")
        return self._last_committed

    async def _watch_until(self, time_s: float, *, without: Process | None = None) -> None:
        """Show the counts until the monotonic time `time_s`. All components except `without` must keep running."""
        while time.monotonic() < time_s:
            await self._tick(without)
            await asyncio.sleep(min(_TICK_S, max(0.0, time_s - time.monotonic())))

    async def _drain(self) -> int:
        """Wait until the group saw everything acknowledged; returns how many it missed."""
        acknowledged = acknowledged_events(self._ledger)
        deadline_s = time.monotonic() + DRAIN_TIMEOUT_S
        while True:
            await self._tick()
            missed = len(acknowledged - self._group_counts.seen)
            if not missed or time.monotonic() > deadline_s:
                return missed
            await asyncio.sleep(_TICK_S)

    async def _tick(self, without: Process | None = None) -> None:
        """Show the counts as they are now.

        Raises:
            ComponentFailedError: a component that must be running has exited.
        """
        for part in (*self._nodes, *self._edges, *self._others):
            if part is not without and not part.running():
                raise part.failure("exited during the demo")
        assert self._core_view is not None
        committed, consumed = self._committed(self._core_view), self._group_counts.read()
        counts = self._aligner.align(time.time(), read_fleet_status(self._fleet_status), committed, consumed)
        self._waiting = counts.buffered
        self._display.counts(counts)

"""Runs the demo's scenario: it kills a leader and an edge, cuts the uplink, destroys the core, and verifies events."""

import asyncio
import json
import shutil
import sys
import time
from collections.abc import Callable, Coroutine
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from tidegate_devtools.demo import overtaking
from tidegate_devtools.demo.core_loss import CoreBackup, RestoredStream
from tidegate_devtools.demo.counts import (
    CoreLoss,
    CountAligner,
    Display,
    EventName,
    GroupCounts,
    Proof,
    acknowledged_events,
    prove,
    read_fleet_status,
)
from tidegate_devtools.demo.lossy_broker import BatchTally, BrokerTap
from tidegate_devtools.demo.nodes import Core
from tidegate_devtools.demo.plan import DemoNames, DemoOptions
from tidegate_devtools.local import topology
from tidegate_devtools.local.amqtt_broker import broker_process
from tidegate_devtools.local.core_view import PATIENT_TIMEOUT_S, CoreView, busiest_leader
from tidegate_devtools.local.processes import ComponentFailedError, ComponentProcess, Process, Processes
from tidegate_devtools.local.relay import Relay
from tidegate_runtime.address import Address

RATE_HZ: Final = 20.0
"""The events per second of each device.

With 50 devices that is a thousand a second, which two small CPU cores can handle beside all components.
"""

MEMBERS: Final = 2
BROKER_PART: Final = 0.05
"""The fraction of the run after which the broker in between is killed."""

STALL_S: Final = 0.8
"""How long batches pile up in the broker before it is killed. An edge waits at least a second before it resends."""

STEP_TIMEOUT_S: Final = 20.0
"""How long to wait for the effect of one step, such as a failover, before the demo continues without it."""

LEADER_PART: Final = 0.15
"""The fraction of the run after which the node that leads most of the stream is killed."""

LEADER_GONE_S: Final = 2.0
"""The least time for which the killed node stays down. It also stays down until the others commit events."""

QUIET_PART: Final = 0.3
"""The fraction of the run after which the uplink outage begins."""

KILL_PART: Final = 0.4
"""The fraction of the outage after which an edge is killed."""

FIRST_EVENT_TIMEOUT_S: Final = 60.0

DRAIN_TIMEOUT_S: Final = 60.0
"""After the devices have stopped and no event has arrived for this long, those still missing count as lost.

A group whose coordinator moves just after a member has left waits 45 s for that member's session to expire.
"""

_TICK_S: Final = 0.25
_EDGE_CONFIG: Final = "edge.toml"


class Scenario:
    """Runs the demo once.

    Args:
        options: The options of `tidegate demo`.
        core: The core, which is running.
        names: The names to use in the core.
        directory: The directory for data, logs and the ledger.
        processes: Stops the processes that are started here.
        display: Shows the progress.
    """

    _bridge: ComponentProcess

    def __init__(
        self,
        options: DemoOptions,
        core: Core,
        names: DemoNames,
        *,
        directory: Path,
        processes: Processes,
        display: Display,
    ) -> None:
        self._options = options
        self._core = core
        self._names = names
        self._directory = directory
        self._processes = processes
        self._display = display
        self._relay = Relay()
        """Carries the edges' uplinks, and can interrupt them."""
        self._bridge_relay = Relay()
        """Carries the bridge's connection to the broker, if there is one."""
        self._broker: ComponentProcess | None = None
        self._tally = BatchTally(names.stream)
        self._edges: list[ComponentProcess] = []
        self._edge_addresses: list[Address] = []
        self._others: list[Process] = []
        """The bridge, and then the other processes that are neither nodes nor edges."""
        self._down: set[Process] = set()
        """The processes that the demo has killed, and not yet started again."""
        self._backup = CoreBackup(core, directory, processes)
        self._restored: RestoredStream | None = None
        """It is set when the core is destroyed."""
        self._following: asyncio.Task[None] | None = None
        self._ledger = directory / "ledger.jsonl"
        self._fleet_status = directory / "fleet.json"
        self._aligner = CountAligner()
        self._group_counts = GroupCounts([directory / f"member-{number}.txt" for number in range(MEMBERS)])
        self._core_view = CoreView(core.access)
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
            async with self._relay, self._bridge_relay:
                return await self._run()
        finally:
            if self._following is not None:
                self._following.cancel()
                await asyncio.gather(self._following, return_exceptions=True)
            if self._asking is not None:
                await asyncio.gather(self._asking, return_exceptions=True)
            await self._core_view.aclose()

    async def _run(self) -> Proof:
        display, options = self._display, self._options
        await self._start_parts()
        fleet = self._start_fleet()
        who = "1 device replays" if options.devices == 1 else f"{options.devices} devices replay"
        display.phase(f"{who} recorded temperatures, {RATE_HZ * options.devices:,.0f} events a second")
        start_s = await self._wait_for_the_first_event(fleet)
        if self._broker is not None:
            await self._watch_until(start_s + BROKER_PART * options.seconds)
            await self._kill_the_broker(self._broker, fleet)
        if self._core.data_dirs:
            await self._watch_during(self._backup.make())
            display.phase("the core is backed up with `tidegate cluster backup`, while it runs")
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
        taken = await self._lose_the_core()
        while fleet.running():
            await self._tick()
            await asyncio.sleep(_TICK_S)
        if await fleet.ended() != 0:
            raise fleet.failure("failed")
        display.phase("the devices are done; the last events arrive")
        missed = await self._drain()
        display.phase("a fresh consumer reads everything, and the devices' ledger is compared with it")
        proof = await prove(self._core.access, self._names.stream, self._ledger, missed_by_group=missed)
        if self._broker is not None:
            proof = replace(proof, broker=self._tally.loss)
        if self._restored is not None:
            loss = CoreLoss(lost_events=len(taken), resent_events=len(taken & self._restored.events))
            proof = replace(proof, core=loss)
        return proof

    async def _wait_for_the_first_event(self, fleet: Process) -> float:
        """Return the time at which the core has an event. The faults are timed from then, however slow the start."""
        deadline_s = time.monotonic() + FIRST_EVENT_TIMEOUT_S
        while not self._last_committed:
            if not fleet.running() and await fleet.ended() != 0:
                raise fleet.failure("failed")
            if time.monotonic() > deadline_s:
                raise self._others[0].failure(f"wrote no event to the core within {FIRST_EVENT_TIMEOUT_S:.0f} s")
            await self._watch_until(time.monotonic() + _TICK_S)
        return time.monotonic()

    async def _end_the_outage(self) -> None:
        """Restore the uplink at a low speed, so that there is time to see what overtakes the backlog."""
        await overtaking.raise_alarm(self._edge_addresses[0])
        self._relay.up_bytes_per_s = overtaking.SLOW_BYTES_PER_S
        self._relay.mend()
        self._display.phase("a boiler raises an alarm, and the uplink is back, but at only 5 kB/s")
        await self._watch_during(
            overtaking.show_overtaking(self._core.access, self._names, self._display.phase, lambda: self._waiting)
        )
        self._relay.up_bytes_per_s = None
        self._display.phase("the uplink is fast again: the edges forward their backlog, oldest first")

    async def _start_parts(self) -> None:
        names, access = self._names, self._core.access
        (self._directory / _EDGE_CONFIG).write_text(overtaking.edge_config(names), encoding="utf-8")
        self._uplink = await self._relay.start()
        options = ["--bridge-id", names.bridge, *access.bridge_options(self._directory)]
        if self._options.via_broker:
            broker_at = await self._start_broker()
            arguments = topology.bridge(broker_at, access.addresses, *options, *topology.AT_AMQTT, is_broker=True)
        else:
            arguments = topology.bridge("127.0.0.1:0", access.addresses, *options)
        bridge = self._bridge = ComponentProcess(arguments, self._directory)
        self._edges = [self._edge(name, "127.0.0.1:0") for name in names.edges]
        members = [self._member(number, path) for number, path in enumerate(self._group_counts.paths, start=1)]
        for part in (bridge, *self._edges, *members):
            self._processes.start(part)
        self._others = [bridge, *members, *filter(None, [self._broker])]
        await self._wait_for_the_bridge()
        self._edge_addresses = [await edge.ready() for edge in self._edges]

    async def _wait_for_the_bridge(self) -> None:
        """Wait until the bridge is ready, and lead the edges' uplinks to it."""
        bridge_at = await self._bridge.ready()
        self._relay.target = self._bridge_relay.target or bridge_at

    def _member(self, number: int, output: Path) -> Process:
        names, access = self._names, self._core.access
        login = json.dumps(access.client_settings(self._directory))
        arguments = [access.addresses, names.group, names.stream, str(output), login]
        command = [sys.executable, "-m", "tidegate_devtools.demo.group_member", *arguments]
        return Process(command, self._directory / f"consumer-{number}.log")

    async def _start_broker(self) -> Address:
        """Start the broker, and return the address at which the bridge reaches it."""
        self._broker, _ = broker_process(self._directory)
        self._processes.start(self._broker)
        self._bridge_relay.target = await self._broker.ready()
        self._relay.make_tap = self._bridge_relay.make_tap = lambda: BrokerTap(self._tally)
        return await self._bridge_relay.start()

    async def _kill_the_broker(self, broker: ComponentProcess, fleet: Process) -> None:
        """Let batches pile up in the broker, kill it with SIGKILL, and watch the edges send them again."""
        tally, say = self._tally, self._display.phase
        say("the broker's link to the bridge stalls: the broker acknowledges batches that it can't deliver")
        self._bridge_relay.stall()
        await self._watch_until(time.monotonic() + STALL_S)
        await self._watch_for(lambda: bool(tally.undelivered) or not (fleet.running() or self._waiting))
        broker.kill()
        for relay in (self._relay, self._bridge_relay):
            relay.cut()
            relay.mend()
        tally.broker_killed()
        lost = f"{_batches(tally.loss.lost_batches)} with {tally.loss.lost_events:,} events"
        say(f"the broker is killed with kill -9, and loses {lost}", uplink_is_cut=True)
        self._processes.start(broker)
        await self._watch_during(broker.ready())
        await self._watch_for(lambda: not tally.undelivered)
        again = _batches(tally.loss.resent_batches)
        say(f"the broker is back, and the edges sent {again} again, for which no end-to-end ack had come")

    async def _kill_a_leader(self) -> None:
        """Kill the node that leads most of the stream with SIGKILL, and later restart it with the same data."""
        if not self._core.nodes:
            self._display.phase("killing a leader is skipped, because the demo did not start this cluster")
            return
        stream = self._names.stream
        partitions = await self._core_view.partitions(stream, timeout_s=PATIENT_TIMEOUT_S)
        leader = busiest_leader(partitions)
        if leader is None:
            raise ComponentFailedError(f"the stream {stream} has no leader")
        node = self._core.nodes[leader - 1]
        self._display.phase(f"{node.name}, which leads the stream, is killed with kill -9: the other two take over")
        self._kill(node)
        await self._watch_until(time.monotonic() + LEADER_GONE_S / 2)
        committed = self._last_committed  # by now this includes what the dead node had committed
        await self._watch_until(time.monotonic() + LEADER_GONE_S / 2)
        await self._watch_for(lambda: self._last_committed > committed or not self._waiting)
        self._start_again(node)
        await self._watch_during(node.ready())
        self._display.phase(f"{node.name} is back, and catches up")

    async def _lose_the_core(self) -> set[EventName]:
        """Destroy all nodes and their data, and restore the backup. Return the events that the core has lost."""
        core, say = self._core, self._display.phase
        if not core.data_dirs:
            why = "Apache Kafka has no backup command" if core.nodes else "the demo did not start this cluster"
            say(f"losing the whole core is skipped, because {why}")
            return set()
        backlog_end = read_fleet_status(self._fleet_status).acknowledged
        await self._watch_for(lambda: len(self._group_counts.seen) >= backlog_end)
        say("the whole core is lost: all nodes and the bridge are killed, and all data is deleted", uplink_is_cut=True)
        self._relay.cut()
        self._kill(*core.nodes, self._bridge)
        for path in core.data_dirs:
            shutil.rmtree(path)
        restored = self._restored = RestoredStream(core.access.addresses, self._names.stream)
        await self._watch_during(self._backup.restore())
        self._start_again(*core.nodes)
        for node in core.nodes:
            await self._watch_during(node.ready())
        self._start_again(self._bridge)
        await self._watch_during(restored.read(until_end=True))  # the edges can't reach the bridge yet
        taken = self._group_counts.seen - restored.events
        say(f"`tidegate cluster restore` has restored the backup, which lacks {len(taken):,} events")
        self._following = asyncio.create_task(restored.read(until_end=False), name="read the restored stream")
        await self._watch_during(self._wait_for_the_bridge())
        self._relay.mend()
        await self._watch_for(lambda: taken <= restored.events)
        say(f"without any command, the sites have sent {len(taken & restored.events):,} of those events again")
        return taken

    def _kill(self, *parts: Process) -> None:
        self._down.update(parts)
        for part in parts:
            part.kill()

    def _start_again(self, *parts: Process) -> None:
        for part in parts:
            self._processes.start(part)
        self._down.difference_update(parts)

    def _edge(self, name: str, listen: str) -> ComponentProcess:
        assert self._uplink is not None
        options = (*topology.EAGER_UPLINK, topology.ANY_STORAGE, "--config", str(self._directory / _EDGE_CONFIG))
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
        name, address = self._names.edges[-1], self._edge_addresses[-1]
        self._display.phase(
            f"{name} is killed with kill -9, and started again on the same disk",
            uplink_is_cut=bool(self._options.outage_s),
        )
        self._edges[-1].kill()
        self._edges[-1] = self._edge(name, str(address))
        self._processes.start(self._edges[-1])
        await self._edges[-1].ready()

    def _committed(self) -> int:
        """Return the core's last known count.

        It is fetched in the background, because a request to a dead node takes long.
        """
        if self._restored is not None:
            if self._following is not None and self._following.done():
                self._following.result()
            return len(self._restored.events)
        if self._asking is None or self._asking.done():
            if self._asking is not None:
                self._last_committed = max(self._last_committed, self._asking.result())
            asking = self._core_view.committed(self._names.stream)
            self._asking = asyncio.create_task(asking, name="ask the core")
        return self._last_committed

    async def _watch_until(self, time_s: float) -> None:
        """Show the counts until the monotonic time `time_s`."""
        while time.monotonic() < time_s:
            await self._tick()
            await asyncio.sleep(min(_TICK_S, max(0.0, time_s - time.monotonic())))

    async def _watch_for(self, condition: Callable[[], bool]) -> None:
        """Show the counts until the condition holds, or for `STEP_TIMEOUT_S`."""
        deadline_s = time.monotonic() + STEP_TIMEOUT_S
        while not condition() and time.monotonic() < deadline_s:
            await self._watch_until(time.monotonic() + _TICK_S)

    async def _watch_during(self, work: Coroutine[Any, Any, object]) -> None:
        """Show the counts until `work` is done."""
        task = asyncio.create_task(work)
        try:
            while not task.done():
                await self._tick()
                await asyncio.wait([task], timeout=_TICK_S)
        finally:
            task.cancel()
        await task

    async def _drain(self) -> int:
        """Wait until the stream and the group have everything acknowledged, and return how many the group missed."""
        acknowledged = acknowledged_events(self._ledger)
        awaited, deadline_s = len(acknowledged), time.monotonic() + DRAIN_TIMEOUT_S
        while True:
            await self._tick()
            missed = acknowledged - self._group_counts.seen
            absent = set() if self._restored is None else acknowledged - self._restored.events
            awaited_before, awaited = awaited, len(missed | absent)
            if awaited < awaited_before:
                deadline_s = time.monotonic() + DRAIN_TIMEOUT_S
            if not awaited or time.monotonic() > deadline_s:
                return len(missed)
            await asyncio.sleep(_TICK_S)

    async def _tick(self) -> None:
        """Show the counts as they are now.

        Raises:
            ComponentFailedError: a component that must be running has exited.
        """
        for part in (*self._core.nodes, *self._edges, *self._others):
            if part not in self._down and not part.running():
                raise part.failure("exited during the demo")
        committed, consumed = self._committed(), self._group_counts.read()
        if self._restored is not None:  # the group has also read events that the core no longer has
            consumed = min(consumed, committed)
        counts = self._aligner.align(time.time(), read_fleet_status(self._fleet_status), committed, consumed)
        self._waiting = counts.buffered
        self._display.counts(counts)


def _batches(count: int) -> str:
    return "1 batch" if count == 1 else f"{count:,} batches"

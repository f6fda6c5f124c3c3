"""A whole gateway of real processes: core, bridges, edge and fleets, on ports that stay the same over restarts."""

from __future__ import annotations

import asyncio
import sqlite3
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from pathlib import Path
from types import TracebackType
from typing import Any, Literal, Self

from tests.support.ports import free_port
from tests.support.processes import Process, TidegatePart
from tests.support.waiting import NotInTimeError, wait_until
from tidegate import Consumer, Event
from tidegate.errors import UnknownStreamError
from tidegate_devtools.local import topology
from tidegate_devtools.verify.verification import Verdict, Verification
from tidegate_sim.ledger import read_ledger
from tidegate_wire.uplink.event import LOSS_STREAM

PartName = Literal["core", "bridge", "bridge-2", "edge"]
PARTS: tuple[PartName, ...] = ("core", "bridge", "bridge-2", "edge")

DEFAULT_STREAM = "events"


@dataclass(frozen=True, slots=True)
class Loss:
    """A loss record."""

    stream: str
    first_sequence: int
    last_sequence: int
    count: int
    reason: str


@dataclass(slots=True)
class Wiring:
    """What differs from a gateway with one bridge that listens itself."""

    options: dict[PartName, list[str]] = field(default_factory=dict)
    """Further arguments of a part."""
    data_dirs: dict[PartName, Path] = field(default_factory=dict)
    environments: dict[PartName, dict[str, str]] = field(default_factory=dict)
    uplink_port: int | None = None
    """Where the edge's uplink goes instead of to the bridge: a relay, or a broker."""
    broker_port: int | None = None
    """The bridges subscribe at this broker instead of listening; the edge's uplink goes there too."""
    cluster: str | None = None
    """The addresses of a cluster that takes the place of the gateway's own core node."""
    edge_id: str = "edge-1"


class Gateway:
    """Start, kill and restart the parts of one gateway; each keeps its data directory and its port."""

    def __init__(self, directory: Path, wiring: Wiring | None = None) -> None:
        self.directory = directory
        self.wiring = wiring or Wiring()
        self.ports: dict[PartName, int] = {name: free_port() for name in PARTS}
        self._parts: dict[PartName, TidegatePart] = {}
        self._ledgers: list[Path] = []
        self._stack = ExitStack()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._stack.__exit__(kind, error, trace)

    def address(self, name: PartName) -> str:
        if name == "core" and self.wiring.cluster is not None:
            return self.wiring.cluster
        return f"127.0.0.1:{self.ports[name]}"

    def data_dir(self, name: PartName) -> Path:
        return self.wiring.data_dirs.get(name, self.directory / name)

    def _arguments(self, name: PartName) -> list[str]:
        wiring = self.wiring
        options = wiring.options.get(name, [])
        if name == "core":
            return topology.core_node(1, self.address(name), self.data_dir(name), *options)
        if name != "edge":
            edges_at = f"127.0.0.1:{wiring.broker_port or self.ports[name]}"
            return topology.bridge(edges_at, self.address("core"), *options, is_broker=wiring.broker_port is not None)
        uplink = f"127.0.0.1:{wiring.uplink_port or wiring.broker_port or self.ports['bridge']}"
        return topology.edge(wiring.edge_id, self.address(name), uplink, self.data_dir(name), *options)

    def start(self, *names: PartName) -> None:
        """Start the named parts at once, and wait until all are ready."""
        for part in [self.launch(name) for name in names]:
            part.wait_ready()

    def launch(self, name: PartName) -> TidegatePart:
        """Start a part, without waiting for it."""
        env = self.wiring.environments.get(name)
        part = self._stack.enter_context(TidegatePart(self._arguments(name), self.directory, name=name, env=env))
        self._parts[name] = part
        return part

    def kill(self, name: PartName) -> None:
        """kill -9."""
        self._parts[name].kill()

    def stop(self, name: PartName) -> None:
        """SIGTERM; the part has to end by itself, with exit code 0."""
        part = self._parts[name]
        code = part.terminate()
        assert code == 0, f"{name} ended with {code}:\n{part.output()[-4000:]}"

    def part(self, name: PartName) -> TidegatePart:
        return self._parts[name]

    def start_fleet(
        self,
        *,
        devices: int,
        rate_hz: float,
        seconds: float = 0,
        name: str = "d",
        arguments: tuple[str, ...] = (),
    ) -> Process:
        """Devices whose names begin with `name`, which publish to the edge and write a ledger of their own.

        Without `seconds` they go on until `end_fleet`, so that each fault meets them however slow the machine is.
        """
        ledger = self.directory / f"ledger-{name}.jsonl"
        if ledger not in self._ledgers:
            self._ledgers.append(ledger)
        command = topology.fleet(
            [self.address("edge")], "--name", name, devices=devices, rate_hz=rate_hz, seconds=seconds
        )
        command += ["--ledger", str(ledger), "--reconnect-seconds-max", "1", *arguments]
        return self._stack.enter_context(Process(command, self.directory / f"sim-{name}.log"))

    def end_fleet(self, fleet: Process, name: str = "d") -> None:
        """Stop a fleet, once every event that it has published by now is acknowledged, and one more."""

        def events(state: str) -> set[tuple[str, int]]:
            entries = read_ledger(self.directory / f"ledger-{name}.jsonl")
            return {(entry.device, entry.sequence) for entry in entries if entry.state == state}

        wait_until(lambda: self.published(name) > 0, 60, "the fleet has started")
        published = events("published")
        wait_until(lambda: events("acknowledged") > published, 60, "all that was published is acknowledged")
        assert fleet.terminate() == 0, fleet.output()

    def published(self, name: str = "d") -> int:
        """How many events a fleet has published up to now."""
        return self._ledger_lines(name, '"published"')

    def acknowledged(self, name: str = "d") -> int:
        """How many events a fleet has had acknowledged up to now."""
        return self._ledger_lines(name, '"acknowledged"')

    def _ledger_lines(self, name: str, state: str) -> int:
        try:
            return (self.directory / f"ledger-{name}.jsonl").read_text(encoding="utf-8").count(state)
        except FileNotFoundError:
            return 0

    def verify(self, *streams: str) -> Verdict:
        """What `tidegate verify` finds about all ledgers now."""
        verification = Verification()
        for path in self._ledgers:
            for entry in read_ledger(path):
                verification.add_ledger_entry(entry)
        for event in self.read(*(streams or (DEFAULT_STREAM,))):
            verification.add_read(event.payload, event.stream, event.partition, event.offset)
        return verification.verdict()

    def verify_when_drained(self, timeout_s: float, *streams: str) -> Verdict:
        """The same once nothing acknowledged is missing, or after `timeout_s`."""
        try:
            return wait_until(
                lambda: self.verify(*streams),
                timeout_s,
                "nothing is missing",
                every_s=0.2,
                holds=lambda verdict: not verdict.lost,
            )
        except NotInTimeError as error:
            return error.value

    def assert_holds(self, timeout_s: float, *streams: str, context: str = "") -> Verdict:
        """Everything acknowledged is read once and in order, within `timeout_s`."""
        verdict = self.verify_when_drained(timeout_s, *streams)
        assert verdict.holds, f"{context} {verdict}"
        assert verdict.acknowledged > 0, f"{context} {verdict}"
        return verdict

    def read(self, *streams: str) -> list[Event]:
        """All events of streams that the core has now, each partition in order; a stream that is missing is empty."""

        async def consume() -> list[Event]:
            async with Consumer(*streams, core=self.address("core"), until_end=True) as consumer:
                return [event async for event in consumer]

        try:
            return asyncio.run(consume())
        except UnknownStreamError:
            return []

    def losses(self) -> list[Loss]:
        """The loss records that the core has now."""
        return [
            Loss(
                stream=fields["stream"],
                first_sequence=fields["first_sequence"],
                last_sequence=fields["last_sequence"],
                count=fields["count"],
                reason=fields["reason"],
            )
            for fields in (event.json() for event in self.read(LOSS_STREAM))
        ]

    def query_edge(self, statement: str) -> list[tuple[Any, ...]]:
        """What an SQL statement gives on the edge's event log; the edge may be running."""
        path = self.data_dir("edge") / "event-log.db"
        with closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True, timeout=5)) as connection:
            return connection.execute(statement).fetchall()

    def backlog(self) -> int:
        """Events in the edge's log."""
        return int(self.query_edge("SELECT count(*) FROM all_events")[0][0])

    def wait_drained(self, timeout_s: float) -> None:
        """Return when the edge's log is empty."""
        wait_until(lambda: self.backlog() == 0, timeout_s, "the edge's log is empty")

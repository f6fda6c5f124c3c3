"""The parts of a dev environment, each with its keeper: what is started, in which order, and how it is ended."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from typing import Final

from tidegate_cli.dev.data_dir import EDGE, DataDir
from tidegate_cli.dev.keeper import Keeper, Tell
from tidegate_cli.dev.options import DevOptions
from tidegate_cli.dev.state import Ports
from tidegate_cli.local import topology
from tidegate_cli.local.process_identity import ProcessIdentity
from tidegate_cli.local.processes import Part, Process
from tidegate_cli.local.relay import Relay
from tidegate_wire.address import Address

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

        def keep(part: Process, what: str, on_ready: Callable[[Address], None] | None = None) -> Keeper:
            return Keeper(part, what=what, tell=tell, changed=changed, on_ready=on_ready)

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

    def __iter__(self) -> Iterator[Keeper]:
        """In the order of an event's way, backwards."""
        yield from (*self.nodes, self.bridge, self.edge)
        if self.devices is not None:
            yield self.devices

    def named(self, name: str) -> Keeper | None:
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

"""Defines the options of `tidegate dev`, and chooses its ports: the requested, the previous, or free ones."""

import socket
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tidegate_devtools.dev.errors import PortTakenError
from tidegate_devtools.dev.state import Ports
from tidegate_devtools.local.topology import NODES


@dataclass(frozen=True, slots=True, kw_only=True)
class RequestedPorts:
    """Holds the ports that the user requested. For the others, the default or a free port is chosen."""

    kafka: tuple[int, ...] = ()
    """One port for each core node."""
    mqtt: int | None = None
    uplink: int | None = None
    second_mqtt: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class DevOptions:
    """Holds the options of `tidegate dev`."""

    data_dir: Path
    devices: int = 20
    """Simulated devices; 0 for none."""
    rate_hz: float = 2.0
    """The events per second of each device."""
    ports: RequestedPorts = RequestedPorts()
    reset: bool = False
    """Begin with no data; what was there is deleted."""
    json_output: bool = False
    """Print the endpoints as one JSON object on stdout, and everything else on stderr."""
    monitor: bool = False
    """Open `tidegate tui`; the environment ends with it."""
    via_broker: bool = False
    """Put amqtt between the edges and the bridge."""
    postgres: bool = False
    """Run a PostgreSQL server and its sink."""
    edge_files: tuple[Path, ...] = ()
    """The settings of the edges that run in place of the usual two."""
    alarms_file: Path | None = None
    mappings_file: Path | None = None


USUAL: Final = Ports(kafka=(19_092, 19_093, 19_094), mqtt=11_883, uplink=11_884)
"""The default ports, which are the protocols' standard ports plus 10,000.

They are free even if a broker is running, and are below the kernel's ephemeral ports.
"""

STEP: Final = 100
"""The distance from a port that is in use to the next one that is tried."""

_TRIES: Final = 50


def choose_ports(
    wishes: RequestedPorts,
    saved: Ports | None,
    is_free: Callable[[int], bool],
    *,
    has_nodes: bool = True,
    of_own_edges: Sequence[int] = (),
) -> tuple[Ports, list[tuple[str, int, int]]]:
    """Return the ports to use, and a list of those that differ from the usual: (purpose, usual port, chosen port).

    Without `has_nodes`, the nodes' ports are not used, so they stay as they were. The same holds for the ports of the
    usual edges, if the user's own edges have ports.

    Raises:
        PortTakenError: a requested port is in use or was given twice, or no port nearby is free.
    """
    chooser = _Chooser(is_free)
    before = saved or USUAL
    wished = (wishes.kafka or (None,) * NODES) if has_nodes else ()
    for wish in (*wished, wishes.uplink, *(of_own_edges or (wishes.mqtt, wishes.second_mqtt))):
        chooser.reserve(wish)
    kafka = tuple(
        chooser.choose(f"core-{number}", wish, usual)
        for number, (wish, usual) in enumerate(zip(wished, before.kafka, strict=has_nodes), start=1)
    )
    ports = Ports(
        kafka=kafka or before.kafka,
        mqtt=before.mqtt if of_own_edges else chooser.choose("the edge", wishes.mqtt, before.mqtt),
        uplink=chooser.choose("the uplink", wishes.uplink, before.uplink),
        second_mqtt=(
            before.second_mqtt
            if of_own_edges
            else chooser.choose("the second edge", wishes.second_mqtt, before.second_mqtt)
        ),
    )
    return ports, chooser.moved


class _Chooser:
    def __init__(self, is_free: Callable[[int], bool]) -> None:
        self.moved: list[tuple[str, int, int]] = []
        self._is_free = is_free
        self._given: set[int] = set()

    def reserve(self, port: int | None) -> None:
        if port is None:
            return
        if port in self._given:
            raise PortTakenError(f"port {port} was given twice", hint="give each option a different port")
        if not self._is_free(port):
            raise PortTakenError(
                f"port {port} of 127.0.0.1 is taken by another program",
                hint=f"see which with `ss -ltnp sport = :{port}`, and stop it or choose another port",
            )
        self._given.add(port)

    def choose(self, what: str, wish: int | None, usual: int) -> int:
        if wish is not None:
            return wish
        for port in range(usual, min(usual + _TRIES * STEP, 65_536), STEP):
            if port not in self._given and self._is_free(port):
                self._given.add(port)
                if port != usual:
                    self.moved.append((what, usual, port))
                return port
        raise PortTakenError(f"no port near {usual} is free for {what}", hint="give one with an option; see --help")


def is_free(port: int) -> bool:
    """Whether something could listen on the port of 127.0.0.1 now."""
    try:
        socket.create_server(("127.0.0.1", port)).close()
    except OSError:
        return False
    return True

"""Builds the command-line arguments of the components that run on this machine."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tidegate_devtools.local.processes import TIDEGATE
from tidegate_runtime.address import Address

STREAM: Final = "events"
"""The default stream of an edge."""

NODES: Final = 3
"""The number of core nodes: the smallest cluster that survives the loss of one."""

ANY_STORAGE: Final = "--allow-volatile-storage"
"""For an edge with throwaway data, because /tmp is in RAM on many systems."""
EAGER_UPLINK: Final = ("--reconnect-delay-s-max", "1")
"""Makes an edge reconnect within a second. The default suits ten thousand edges, but is slow to watch."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Names:
    """Holds the names under which a local gateway appears in the core."""

    stream: str = STREAM
    edges: tuple[str, str]
    bridge: str = "bridge"


def core_node(node_id: int, listen: Address | str, data_dir: Path, *options: str) -> list[str]:
    """Return the arguments of a core node. It runs alone unless the options include `voters`."""
    return ["core", "--node-id", str(node_id), "--listen", str(listen), "--data-dir", str(data_dir), *options]


def voters(nodes: Mapping[int, Address]) -> list[str]:
    """The option that makes these nodes a cluster."""
    return ["--voters", ",".join(f"{node_id}@{address}" for node_id, address in nodes.items())]


def bridge(edges_at: Address | str, core: str, *options: str, is_broker: bool = False) -> list[str]:
    """The arguments of a bridge, which listens at `edges_at`, or finds a broker there."""
    where = ["--broker", f"mqtt://{edges_at}"] if is_broker else ["--listen", str(edges_at)]
    return ["bridge", *where, "--core", core, *options]


AT_AMQTT: Final = ("--no-shared-subscription",)
"""amqtt has no shared subscriptions. This saves the bridge the two seconds in which it would find that out."""


def edge(name: str, listen: Address | str, uplink: Address | str, data_dir: Path, *options: str) -> list[str]:
    """The arguments of an edge."""
    where = ["--listen", str(listen), "--uplink", f"mqtt://{uplink}", "--data-dir", str(data_dir)]
    return ["edge", "--id", name, *where, *options]


def fleet(edges: Iterable[Address | str], *options: str, devices: int, rate_hz: float, seconds: float) -> list[str]:
    """Return the full command for simulated devices. With 0 seconds they run until they are stopped."""
    load = ["--devices", str(devices), "--rate", str(rate_hz), "--seconds", str(seconds)]
    return [*TIDEGATE, "sim", "--target", ",".join(f"mqtt://{address}" for address in edges), *load, *options]

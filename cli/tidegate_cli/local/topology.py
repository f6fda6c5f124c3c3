"""What each part on this machine is started with."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

from tidegate_cli.local.processes import TIDEGATE
from tidegate_runtime.address import Address

STREAM: Final = "events"
"""The default stream of an edge."""

NODES: Final = 3
"""Of the core: the smallest cluster that survives the death of one."""

EAGER_UPLINK: Final = ("--reconnect-delay-s-max", "1")
"""An edge tries its uplink this often; the half minute that suits ten thousand edges is long for who watches one."""


def core_node(node_id: int, listen: Address | str, data_dir: Path, *options: str) -> list[str]:
    """The arguments of a core node; it is alone unless `voters` are among its options."""
    return ["core", "--node-id", str(node_id), "--listen", str(listen), "--data-dir", str(data_dir), *options]


def voters(nodes: Mapping[int, Address]) -> list[str]:
    """The option that makes these nodes a cluster."""
    return ["--voters", ",".join(f"{node_id}@{address}" for node_id, address in nodes.items())]


def bridge(edges_at: Address | str, core: str, *options: str, is_broker: bool = False) -> list[str]:
    """The arguments of a bridge, which listens at `edges_at`, or finds a broker there."""
    where = ["--broker", f"mqtt://{edges_at}"] if is_broker else ["--listen", str(edges_at)]
    return ["bridge", *where, "--core", core, *options]


def edge(name: str, listen: Address | str, uplink: Address | str, data_dir: Path, *options: str) -> list[str]:
    """The arguments of an edge."""
    where = ["--listen", str(listen), "--uplink", f"mqtt://{uplink}", "--data-dir", str(data_dir)]
    return ["edge", "--id", name, *where, *options]


def fleet(edges: Iterable[Address | str], *options: str, devices: int, rate_hz: float, seconds: float) -> list[str]:
    """The whole command of simulated devices; with 0 seconds they go on until they are stopped."""
    load = ["--devices", str(devices), "--rate", str(rate_hz), "--seconds", str(seconds)]
    return [*TIDEGATE, "sim", "--target", ",".join(f"mqtt://{address}" for address in edges), *load, *options]

"""Derives the names and addresses of a server's further bridges from the first bridge's settings. No I/O."""

import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from itertools import count, islice
from typing import Any, Final

from tidegate_runtime.address import Address
from tidegate_wire.errors import ConfigError
from tidegate_wire.uplink.bridge_list import BRIDGES_MAX

FILE_PREFIX: Final = "further-bridge-"
"""The names of a further bridge's files start with this. Each start derives them again, so backups leave them out."""
METRICS_STEP: Final = 100
"""Each bridge's metrics port is this much higher than the one before, since other services have the next ports."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FurtherBridge:
    """One of the bridges that run beside the first."""

    number: int
    """The first bridge has the number 1."""
    listen: Address
    advertise: Address | None
    metrics_listen: Address | None

    def name(self, first: str) -> str:
        """Return its name, given that of the first bridge. Added servers have the names `bridge-2` and so on."""
        return f"{first}.{self.number}"


def further_bridges(settings: Mapping[str, Any]) -> list[FurtherBridge]:
    """Return the bridges that a bridge with these settings starts. Raises `ValueError` if a setting is invalid."""

    def address(setting: str) -> Address | None:
        return Address.parse(str(settings[setting])) if settings.get(setting) else None

    if not (ports := settings.get("further_ports")) or (listen := address("listen")) is None:
        return []
    advertise, metrics = address("advertise"), address("metrics_listen")
    step = METRICS_STEP if metrics and metrics.port else 0  # port 0 picks a free one for each
    return [
        FurtherBridge(
            number=number,
            listen=Address(listen.host, port),
            advertise=advertise and Address(advertise.host, port),
            metrics_listen=metrics and Address(metrics.host, metrics.port + step * (number - 1)),
        )
        for number, port in enumerate(map(int, ports), start=2)
    ]


def is_further_bridge(name: str, *, of: str) -> bool:
    """Whether a bridge has the name of one that runs beside the bridge `of`."""
    return re.fullmatch(rf"{re.escape(of)}\.\d+", name) is not None


def check_count(bridges: int, *, elsewhere: int = 0) -> None:
    """Raise `ConfigError` unless a server can run so many bridges, beside those on other servers."""
    if bridges < 1:
        raise ConfigError(f"a server needs at least one bridge, not {bridges}", hint="give 1 for a single bridge")
    if bridges + elsewhere > BRIDGES_MAX:
        others = f", beside the {elsewhere} on other servers," if elsewhere else ""
        raise ConfigError(
            f"{bridges} bridges{others} are too many, because an edge's list of bridges holds {BRIDGES_MAX}",
            hint=f"run at most {max(BRIDGES_MAX - elsewhere, 1)}; more bridges than cores gain nothing",
        )


def ports_for(bridges: int, present: Sequence[int], *, after: int, taken: Collection[int]) -> list[int]:
    """Return `further_ports` for a number of bridges. Those that stay keep their ports, and new ones get the next."""
    kept = list(present[: bridges - 1])
    unused = (port for port in count(max(kept, default=after) + 1) if port not in taken)
    return [*kept, *islice(unused, bridges - 1 - len(kept))]


def parse_ports(text: str) -> list[int]:
    """Read a port, or a range such as 8885-8887. Raises `ConfigError`."""
    found = re.fullmatch(r"(\d{1,5})(?:-(\d{1,5}))?", text.strip())
    if not found or not (ports := range(int(found[1]), int(found[2] or found[1]) + 1)):
        raise ConfigError(
            f"the further bridges' ports are {text!r}, which is neither a port nor a rising range",
            hint="give one port for each bridge after the first, such as 8885-8887 for four bridges",
        )
    check_count(1 + len(ports))
    return list(ports)

"""Defines the options of `tidegate demo`, and the names that one run uses in the core."""

from dataclasses import dataclass
from pathlib import Path
from typing import Self

from tidegate_devtools.local.core_access import CoreAccess
from tidegate_devtools.local.topology import Names
from tidegate_wire.uplink.latest import latest_stream


@dataclass(frozen=True, slots=True, kw_only=True)
class DemoOptions:
    """Holds the options of `tidegate demo`."""

    seconds: int = 20
    """How long the devices publish."""
    devices: int = 50
    outage_s: int = 6
    """The length of the uplink outage. With 0 there is none."""
    json_output: bool = False
    """Print the counts as one JSON object on stdout, and the progress on stderr."""
    external_core: CoreAccess | None = None
    """A running cluster to use. Without it, the demo starts three nodes."""
    kafka_jars: Path | None = None
    """The folder with Apache Kafka's jars. With it, the three nodes are Apache Kafka's."""
    via_broker: bool = False
    """Put amqtt between the edges and the bridge, and kill it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DemoNames(Names):
    """Holds the names of everything that the demo creates in the core."""

    edges: tuple[str, str] = ("plant-north", "plant-south")
    alarms: str = "alarms"
    group: str = "demo"

    @classmethod
    def prefixed(cls, prefix: str) -> Self:
        """Return the usual names with a prefix, for a cluster that others use too."""
        usual = cls()
        return cls(
            stream=f"{prefix}-{usual.stream}",
            alarms=f"{prefix}-{usual.alarms}",
            edges=(f"{prefix}-{usual.edges[0]}", f"{prefix}-{usual.edges[1]}"),
            bridge=f"{prefix}-{usual.bridge}",
            group=prefix,
        )

    @property
    def streams(self) -> tuple[str, ...]:
        """All streams that the demo's edges write to."""
        return self.stream, self.alarms, latest_stream(self.stream)

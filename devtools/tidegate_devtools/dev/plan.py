"""Holds what one start of `tidegate dev` runs, after its files have been checked and its ports chosen."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from tidegate_devtools.dev.data_dir import DataDir, EdgeLog
from tidegate_devtools.dev.placement import Placement
from tidegate_devtools.dev.postgres import Postgres
from tidegate_devtools.dev.sites import Site
from tidegate_devtools.dev.state import Ports
lazy from tidegate_values.mappings import TopicMapping

type _TopicMapping = TopicMapping  # without this alias, a field of that type would load the lazy import


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """Holds the components of an environment, and where they are."""

    ports: Ports
    placement: Placement
    data_dir: DataDir
    sites: Sequence[Site]
    """`cut-uplink` interrupts the uplink of the first one."""
    rules: dict[str, Any] | None = None
    """The content of the alarm rules' file. None if the alarm service does not run."""
    mappings: Sequence[_TopicMapping] = ()
    postgres: Postgres | None = None

    def edge_logs(self) -> list[EdgeLog]:
        """Return a reader for each site's event log."""
        return [EdgeLog(self.data_dir.event_log(site.process), self.placement.names.stream) for site in self.sites]

    def endpoints(self) -> dict[str, object]:
        """Return the addresses as values for programs."""
        first, *others = self.sites
        return {
            "kafka": self.placement.core.addresses,
            "external_core": self.placement.is_external,
            "login": dict(self.placement.core.options),
            "mqtt": first.url,
            "uplink": f"mqtt://127.0.0.1:{self.ports.uplink}",
            "stream": self.placement.names.stream,
            "edge": first.name,
            **({"second_edge": others[0].name, "second_mqtt": others[0].url} if others else {}),
            "sites": {site.name: site.url for site in self.sites},
            **({"postgres": self.postgres.dsn, "psql": self.postgres.psql} if self.postgres else {}),
            "data_dir": str(self.data_dir.path),
        }

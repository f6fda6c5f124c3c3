"""Reads and writes `sites.json` in the CA's folder, which holds the addresses of the gateway's bridges."""

import json
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from tidegate_admin.trust.ca.folder import CaFolder
from tidegate_runtime.address import Address
from tidegate_runtime.files import read_text, replace_file
from tidegate_wire.errors import ConfigError


@dataclass(frozen=True, slots=True)
class BridgeAddresses:
    """Where the commands of the CA's folder, and new sites, reach the bridges."""

    joins: Sequence[Address]
    """The join listeners of all bridges. New sites join at the first, which has the site CA's key."""
    uplink: str
    """The first bridge's uplink URL."""
    shared: Address | None = None
    """The first bridge's `shared_listen`. If it has one, new sites use no other port."""
    readers_port: int | None = None
    """The port at which readers log in to the first node. A gateway that was created up to version 0.3.0 has none."""

    @property
    def site_join(self) -> Address:
        """Where new sites and their devices join."""
        return self.shared or self.joins[0]

    @property
    def site_uplink(self) -> str:
        """The uplink URL of new sites."""
        return f"mqtts://{self.shared}" if self.shared else self.uplink

    @classmethod
    def read(cls, directory: Path) -> Self:
        """Read the file. Raises `ConfigError` if it is missing or damaged."""
        try:
            noted = json.loads(read_text(CaFolder(directory).bridge_addresses))
            joins = [Address.parse(one) for one in (noted["join"], *noted.get("bridges", ()))]
            shared = Address.parse(noted["shared"]) if "shared" in noted else None
            return cls(joins, noted["uplink"], shared, int(noted.get("readers_port", 0)) or None)
        except (ConfigError, ValueError, KeyError, TypeError, AttributeError) as error:
            raise ConfigError(f"{directory} has no bridge address: {error}", hint="run `tidegate site init`") from error

    def write(self, directory: Path) -> None:
        """Replace the file."""
        noted = {"join": str(self.joins[0]), "uplink": self.uplink, "bridges": [*dict.fromkeys(map(str, self.joins))]}
        if self.shared:
            noted["shared"] = str(self.shared)
        if self.readers_port:
            noted["readers_port"] = str(self.readers_port)
        replace_file(CaFolder(directory).bridge_addresses, json.dumps(noted).encode(), mode=0o644)

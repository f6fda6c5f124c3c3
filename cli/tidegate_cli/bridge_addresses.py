"""Reads and writes `sites.json` in the CA's folder, which holds the addresses of the gateway's bridges."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Self

from tidegate_runtime.address import Address
from tidegate_runtime.files import read_text, replace_file
from tidegate_wire.errors import ConfigError

FILE_NAME: Final = "sites.json"


@dataclass(frozen=True, slots=True)
class BridgeAddresses:
    """Where the commands of the CA's folder, and new sites, reach the bridges."""

    joins: Sequence[Address]
    """The join listeners of all bridges. New sites join at the first, which has the site CA's key."""
    uplink: str
    """The uplink URL of new sites."""

    @classmethod
    def read(cls, directory: Path) -> Self:
        """Read the file. Raises `ConfigError` if it is missing or damaged."""
        try:
            noted = json.loads(read_text(directory / FILE_NAME))
            return cls([Address.parse(one) for one in (noted["join"], *noted.get("bridges", ()))], noted["uplink"])
        except (ConfigError, ValueError, KeyError, TypeError, AttributeError) as error:
            raise ConfigError(f"{directory} has no bridge address: {error}", hint="run `tidegate site init`") from error

    def write(self, directory: Path) -> None:
        """Replace the file."""
        noted = {"join": str(self.joins[0]), "uplink": self.uplink, "bridges": [*dict.fromkeys(map(str, self.joins))]}
        replace_file(directory / FILE_NAME, json.dumps(noted).encode(), mode=0o644)

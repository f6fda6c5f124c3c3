"""Reads and writes server.json, and says at which addresses a server's own services reach each other."""

import json
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple, Self

from tidegate_runtime.files import read_text, replace_file
from tidegate_wire.errors import ConfigError

INNER_HOSTS: Final = ("core", "bridge")
"""The names at which containers reach these two services. The public name may not lead back to them."""


class OuterPorts(NamedTuple):
    """The ports at which other machines reach a gateway in containers."""

    sites: int
    readers: int
    operators: int


@dataclass(frozen=True, slots=True)
class ServerRecord:
    """The choices that are kept when the server is installed again."""

    hosts: list[str]
    """The server's public names. The first is the main name, which new sites and readers get."""
    uses_kafka: bool
    outer_ports: OuterPorts | None = None
    """Only a gateway in containers has them."""
    backup_host: str = ""
    """The name that the backups had when the main name first changed. They keep it, and so stay one series."""

    @property
    def certified_names(self) -> list[str]:
        """The names in the certificates of the node and the bridge."""
        return list(dict.fromkeys([*self.hosts, *(INNER_HOSTS if self.outer_ports else ())]))

    def inner_host(self, component: str) -> str:
        """Return the name at which the server's own services and commands reach `core` or `bridge`."""
        return component if self.outer_ports else self.hosts[0]

    @classmethod
    def read(cls, file: Path) -> Self:
        """Raises `ConfigError` if the file is missing or damaged."""
        try:
            values = json.loads(read_text(file))
            ports = values.pop("outer_ports", None)
            return cls(**values, outer_ports=OuterPorts(**ports) if ports else None)
        except (ValueError, TypeError, AttributeError) as error:
            example = '{"hosts": ["gw.example.com"], "uses_kafka": false}'
            raise ConfigError(f"{file} is damaged", hint=f"write it again, like this: {example}") from error

    @classmethod
    def of_containers(cls, file: Path) -> Self | None:
        """Return the record if the file exists, and is that of a gateway in containers."""
        try:
            return record if (record := cls.read(file)).outer_ports else None
        except ConfigError:
            return None

    @classmethod
    def of_renamed(cls, file: Path) -> Self | None:
        """Return the record if the file exists, and the server's main name has ever changed."""
        try:
            return record if (record := cls.read(file)).backup_host else None
        except ConfigError:
            return None

    def write(self, file: Path) -> None:
        """Replace the file. Versions up to 0.4.0 refuse a key that they don't know, so an unused one is left out."""
        values: dict[str, object] = {"hosts": self.hosts, "uses_kafka": self.uses_kafka}
        if self.outer_ports:
            values["outer_ports"] = self.outer_ports._asdict()
        if self.backup_host:
            values["backup_host"] = self.backup_host
        file.parent.mkdir(parents=True, exist_ok=True)
        replace_file(file, json.dumps(values).encode(), mode=0o644)

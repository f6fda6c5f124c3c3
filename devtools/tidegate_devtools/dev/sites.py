"""Defines the sites of `tidegate dev`: its own two, or those that the user's settings files describe."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from tidegate_admin.components import ComponentName
from tidegate_devtools.dev.component_settings import checked_settings
from tidegate_devtools.dev.data_dir import EDGE, SECOND_EDGE
from tidegate_devtools.dev.state import Ports
from tidegate_devtools.local.topology import Names
from tidegate_runtime.address import Address
from tidegate_wire.errors import ConfigError


@dataclass(frozen=True, slots=True, kw_only=True)
class Site:
    """Holds what `tidegate dev` needs to start one site's edge."""

    name: str
    process: str
    """The name of the edge's process, log and directory."""
    listen: Address
    file: Path | None = None
    """The user's settings for the edge."""

    @property
    def url(self) -> str:
        """Where the site's devices connect."""
        return f"mqtt://{self.listen}"


def usual_sites(ports: Ports, names: Names) -> list[Site]:
    """Return the two sites that run if the user gives none."""
    sites = zip(names.edges, (EDGE, SECOND_EDGE), (ports.mqtt, ports.second_mqtt), strict=True)
    return [Site(name=name, process=process, listen=Address("127.0.0.1", port)) for name, process, port in sites]


def read_sites(files: Sequence[Path]) -> list[Site]:
    """Return a site for each edge's settings file.

    Raises:
        ConfigError: a file is wrong, or two files have the same id or port.
    """
    sites: list[Site] = []
    for file in files:
        # These stand for the uplink and the directory that the edge will get, which are not chosen yet.
        flags = {"uplink": "mqtt://127.0.0.1:1", "data_dir": "edge"}
        try:
            settings = checked_settings(ComponentName.EDGE, file, **flags)
        except ConfigError as error:
            if str(error).startswith(f"{file}:"):
                raise
            raise ConfigError(f"{file}: {error}", hint=error.hint or "correct that file") from error
        process = settings.id if settings.id in (EDGE, SECOND_EDGE) else f"edge-{settings.id}"
        site = Site(name=settings.id, process=process, listen=Address.parse(settings.listen), file=file)
        if not site.listen.port:
            raise ConfigError(f"{file}: listen has the port 0", hint="give the port to which your devices connect")
        for other in sites:
            if other.name == site.name or other.listen.port == site.listen.port:
                same = f"id {site.name}" if other.name == site.name else f"port {site.listen.port}"
                raise ConfigError(
                    f"{other.file} and {file} both have the {same}", hint="give each site its own id and listen"
                )
        sites.append(site)
    return sites

"""Names the services of a machine. A sink can be installed several times, each further one under a name.

`tidegate sink postgres install --name archive` installs the service `sink-postgres_archive`. Its unit, files and reader
are named after it. A hyphen can't be the separator, because the reader `sink-postgres` owns all groups that start so.
"""

import re
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Self

from tidegate_admin.components import COMPONENTS
from tidegate_runtime.hints import as_root, settings_folder, where_tidegate_runs
from tidegate_wire.errors import ConfigError

INSTANCE: Final = re.compile(r"[a-z0-9][a-z0-9_]{0,23}")


@dataclass(frozen=True, slots=True)
class ServiceName:
    """A component, and which of its services on a machine is meant."""

    component: str
    instance: str = ""

    def __str__(self) -> str:
        return f"{self.component}_{self.instance}" if self.instance else self.component

    @classmethod
    def parse(cls, text: str) -> Self:
        """The reverse of `str`."""
        return cls(*text.split("_", 1))

    @classmethod
    def from_option(cls, component: str, name: str | None) -> Self:
        """Return the service that --name selects. Raises `ConfigError` if the name is invalid."""
        if name is not None and not component.startswith("sink-"):
            raise ConfigError("--name is only for sinks", hint="a machine runs each other component once")
        if name is not None and not INSTANCE.fullmatch(name):
            raise ConfigError(
                f"--name: {name!r} can't be the name of a sink",
                hint="use up to 24 lower-case letters, digits and underscores, such as archive or plant_7",
            )
        return cls(component, name or "")

    @classmethod
    def of_config(cls, component: str, config: Path | None) -> Self:
        """Return the service that a component's settings file belongs to, if it belongs to any."""
        named = cls.parse(config.stem if config else component)
        return named if named.component == component and component.startswith("sink-") else cls(component)

    @property
    def install_command(self) -> str:
        """The command that installs the service, or changes its settings."""
        option = f" --name {self.instance}" if self.instance else ""
        return as_root(f"tidegate {self.component.replace('-', ' ')} install{option}")

    @property
    def retention_advice(self) -> str:
        """How to confirm a shorter retention of this PostgreSQL sink, wherever it was set, in whole sentences."""
        command = as_root(f"tidegate sink postgres retention --config {settings_folder()}/{self}.toml")
        return (
            f"If that is a mistake, correct the setting. {where_tidegate_runs()}, `{command}` confirms it. "
            "If you start the sink by hand, give that command the sink's options in place of --config."
        )

    @property
    def unit_line(self) -> str:
        """The line in the unit of a named sink that gives the sink its name."""
        return f"Environment=TIDEGATE_{self.component.replace('-', '_').upper()}_SERVICE_NAME={self.instance}"


def installed_services(root: Path) -> list[ServiceName]:
    """Return the services in the order in which they start. A unit that an operator has copied is not one of them."""
    units, found = root / "etc/systemd/system", []
    for component in COMPONENTS:
        if (units / f"tidegate-{component.name}.service").exists():
            found.append(ServiceName(component.name))
        for unit in sorted(units.glob(f"tidegate-{component.name}_*.service")):
            name = ServiceName.parse(unit.stem.removeprefix("tidegate-"))
            with suppress(FileNotFoundError, PermissionError):
                if name.unit_line in unit.read_text(encoding="utf-8", errors="replace").splitlines():
                    found.append(name)
    return found

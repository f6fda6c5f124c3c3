"""Finds the running service that uses a settings file, so that doctor judges that process and not itself."""

import os
import re
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from tidegate_admin.install.service_manager import is_in_containers, manager_of
from tidegate_admin.observe.doctor.machine import Limits, measure_limits
from tidegate_admin.service_names import ServiceName
from tidegate_wire.errors import RefusedError


@dataclass(frozen=True, slots=True, kw_only=True)
class Service:
    """A running service."""

    unit: str
    pid: int
    user: int
    open_files: int
    resident_bytes: int

    @property
    def is_foreign(self) -> bool:
        """Whether this process runs as neither root nor the service's user."""
        return os.geteuid() not in (0, self.user)

    def has_process(self, pid: int) -> bool:
        """Whether a process is the service's, or one that the service has started, such as a further bridge."""
        with suppress(OSError):
            return pid == self.pid or f"\nPPid:\t{self.pid}\n".encode() in Path(f"/proc/{pid}/status").read_bytes()
        return False

    def limits(self) -> Limits:
        """The resources of the service. The memory that it already uses counts as available to it."""
        free_bytes = measure_limits().memory_bytes
        memory_bytes = None if free_bytes is None else free_bytes + self.resident_bytes
        return Limits(open_files=self.open_files, memory_bytes=memory_bytes)


def installed_root(name: ServiceName, config: Path | None) -> Path | None:
    """Return the root under which `config` is the service's installed settings file, if it is."""
    if config is None or (config := config.absolute()).parts[-3:] != ("etc", "tidegate", f"{name}.toml"):
        return None
    return config.parents[2]


def running_service(component: str | None, config: Path | None) -> Service | None:
    """Return the service of a component, if `config` is its installed settings file and it is running here."""
    name = ServiceName.of_config(component or "", config)
    if (root := installed_root(name, config)) is None:
        return None
    unit = f"tidegate-{name}"
    with suppress(OSError, RefusedError, ValueError):  # it may exit meanwhile
        if (manager := manager_of(root)) and (pid := manager.state(unit).pid):
            if (
                is_in_containers(root)
                and f"\0service\0{name}\0".encode() not in Path(f"/proc/{pid}/cmdline").read_bytes()
            ):
                return None  # the process id is that of another container
            text = "".join(Path(f"/proc/{pid}/{name}").read_text(encoding="utf-8") for name in ("status", "limits"))
            user, resident_kb, files = map(int, re.findall(r"(?m)^(?:Uid:|VmRSS:|Max open files +\d+)\s+(\d+)", text))
            return Service(unit=unit, pid=pid, user=user, open_files=files, resident_bytes=resident_kb * 1024)
    return None

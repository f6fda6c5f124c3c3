"""Checks the machine itself: Python and package versions, the clock, and resource limits."""

import contextlib
import os
import platform
import re
import resource
import ssl
import time
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from importlib import metadata
from pathlib import Path
from typing import Final

from tidegate_admin.observe.doctor.findings import EXIT_SETTINGS, Finding, failed, ok, skipped, warning
from tidegate_admin.units import size
from tidegate_runtime.hints import by_platform, set_clock
from tidegate_runtime.kernel_clock import read_kernel_clock
from tidegate_wire.extras import install_command

# Python and packages.


_REQUIREMENT = re.compile(r"(?P<name>[\w.-]+)(\[(?P<extras>[\w, -]+)\])?\s*(>=(?P<version>[\d.]+))?")
_EXTRA = re.compile(r"extra\s*==\s*['\"](?P<extra>[\w-]+)['\"]")


@dataclass(frozen=True, slots=True, kw_only=True)
class Versions:
    """The installed and the required versions."""

    python: str
    openssl: str
    system: str
    needed: Mapping[str, str]
    """The minimum version of each package that the extra requires."""
    installed: Mapping[str, str]


def measure_versions(extra: str | None) -> Versions:
    """Read the versions of Python, OpenSSL and an extra's packages. With None, read only the base requirements."""
    needed = dict(needed_packages(metadata.requires("tidegate") or (), extra))
    installed = {"tidegate": metadata.version("tidegate")}
    for name in needed:
        try:
            installed[name] = metadata.version(name)
        except metadata.PackageNotFoundError:
            continue
    return Versions(
        python=platform.python_version(),
        openssl=ssl.OPENSSL_VERSION.split()[1],
        system=f"{platform.system()} {platform.release()} {platform.machine()}",
        needed=needed,
        installed=installed,
    )


def needed_packages(requirements: Iterable[str], extra: str | None) -> Iterator[tuple[str, str]]:
    """Yield the name and minimum version of each package that an extra requires, also through other extras."""
    lines = list(requirements)
    for line in lines:
        condition = _EXTRA.search(line)
        if condition is not None and condition["extra"] != extra:
            continue
        requirement = _REQUIREMENT.match(line)
        if requirement is None:
            continue
        if requirement["name"] != "tidegate":
            yield requirement["name"], requirement["version"] or "0"
            continue
        for other in (requirement["extras"] or "").split(","):
            yield from (pair for pair in needed_packages(lines, other.strip()))


def judge_versions(versions: Versions, extra: str | None) -> Finding:
    """Report whether every required package is installed and recent enough."""
    wrong = [
        f"{name} {versions.installed.get(name, 'is missing')} (needed: {version} or newer)"
        for name, version in versions.needed.items()
        if name not in versions.installed or _numbers(versions.installed[name]) < _numbers(version)
    ]
    if wrong:
        return failed("versions", ", ".join(wrong), install_command(extra), EXIT_SETTINGS)
    programs = f"tidegate {versions.installed['tidegate']}, Python {versions.python}, OpenSSL {versions.openssl}"
    return ok("versions", f"{programs}, {len(versions.needed)} packages, {versions.system}")


def _numbers(version: str) -> tuple[int, ...]:
    return tuple(int(digits) for digits in re.findall(r"\d+", version.partition("+")[0])[:4])


# Whether the kernel's clock is synchronized. Event times and retention depend on it.


_ERROR_MS_MAX: Final = 1_000
"""A clock error of more than a second puts a site's events in a visibly wrong order."""
_INSTALLED_MARGIN: Final = timedelta(days=1)
"""Allows for file times that came from another machine's clock."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClockState:
    """The state of the kernel's clock."""

    is_synchronized: bool
    error_ms_max: int
    now: datetime
    installed: datetime
    """When Tidegate was installed, by its file times. An earlier clock is wrong, as on a board without a battery."""


def measure_clock() -> ClockState | None:
    """Read the clock's state with adjtimex. Return None if the call is not available, as in some sandboxes."""
    if (clock := read_kernel_clock()) is None:
        return None
    return ClockState(
        is_synchronized=clock.is_synchronized,
        error_ms_max=clock.error_ms_max,
        now=datetime.fromtimestamp(time.time(), UTC),
        installed=datetime.fromtimestamp(Path(__file__).stat().st_mtime, UTC),
    )


def judge_clock(state: ClockState | None) -> Finding:
    """Report whether the clock is synchronized."""
    remedy = set_clock(packages="sudo timedatectl set-ntp true, or install chrony")
    if state is None:
        remedy = by_platform(packages="timedatectl status", container="check the clock of the container's host")
        return skipped("clock", f"the kernel does not report its state ({os.uname().sysname})", remedy)
    if state.now < state.installed - _INSTALLED_MARGIN:
        found = (
            f"it shows {state.now:%Y-%m-%d %H:%M} UTC, but this software was installed on {state.installed:%Y-%m-%d}"
        )
        return failed("clock", found, remedy)
    if not state.is_synchronized:
        return warning("clock", "not synchronized by NTP (in a container, check the host's clock)", remedy)
    if state.error_ms_max > _ERROR_MS_MAX:
        return warning("clock", f"it may be off by {state.error_ms_max} ms", remedy)
    return ok("clock", f"synchronized, off by at most {state.error_ms_max} ms")


# How many files may be open, and how much memory there is.


MEMORY_BYTES_BASE: Final = 256 * 1024 * 1024
"""The memory that a component needs apart from its configured buffers, with room for peaks."""
OPEN_FILES_BASE: Final = 1_024
"""Enough for a few hundred connections and the component's own files."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """The resources available to this process."""

    open_files: int
    """The hard limit, to which each component raises its own soft limit."""
    memory_bytes: int | None
    """The available memory, capped by the container's limit; None if unknown."""


def measure_limits() -> Limits:
    """Read the process's limits, /proc/meminfo and the control group's memory limit."""
    _, open_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    memory: list[int] = []
    with contextlib.suppress(OSError):
        memory += available_bytes(Path("/proc/meminfo").read_text(encoding="ascii"))
    with contextlib.suppress(OSError, ValueError):
        group = Path("/sys/fs/cgroup")
        most = int((group / "memory.max").read_text(encoding="ascii"))
        memory.append(most - int((group / "memory.current").read_text(encoding="ascii")))
    return Limits(open_files=open_files, memory_bytes=min(memory) if memory else None)


def available_bytes(meminfo: str) -> list[int]:
    """MemAvailable of /proc/meminfo, if it is there."""
    return [int(kilobytes) * 1024 for kilobytes in re.findall(r"^MemAvailable:\s+(\d+) kB", meminfo, re.MULTILINE)]


def judge_open_files(limits: Limits, *, needed: int) -> Finding:
    """Report whether the limit on open files allows `needed` sockets and files."""
    words = f"{limits.open_files:,} may be open, and up to {needed:,} are needed"
    if limits.open_files >= needed:
        return ok("open files", words)
    remedy = by_platform(
        packages=f"LimitNOFILE={needed} in the systemd unit, or ulimit -n {needed} as root",
        container=f"raise the container's ulimit nofile to {needed}",
    )
    return warning("open files", words, remedy)


def judge_memory(limits: Limits, *, needed_bytes: int) -> Finding:
    """Report whether there is enough memory for a component that uses `needed_bytes` at its limits."""
    if limits.memory_bytes is None:
        return skipped("memory", "the kernel does not report the available memory")
    words = f"{size(limits.memory_bytes)} free, up to {size(needed_bytes)} needed"
    if limits.memory_bytes >= needed_bytes:
        return ok("memory", words)
    return warning(
        "memory", words, "stop other programs, or lower the component's limits (tidegate config explain COMPONENT)"
    )

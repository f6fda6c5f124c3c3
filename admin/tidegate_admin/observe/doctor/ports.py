"""Checks that the ports to listen on are free, and finds the processes that hold them."""

import contextlib
import errno
import re
import socket
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tidegate_admin.observe.doctor.findings import EXIT_SETTINGS, Finding, failed, ok, warning
from tidegate_admin.observe.doctor.service import Service
from tidegate_runtime.address import Address
from tidegate_runtime.container import is_container
from tidegate_runtime.hints import by_platform

_LISTEN: Final = "0A"
"""The LISTEN state in /proc/net/tcp."""
_COMMAND_LENGTH_MAX: Final = 80


@dataclass(frozen=True, slots=True, kw_only=True)
class PortState:
    """The outcome of an attempt to listen on a port."""

    setting: str
    address: Address
    error: int
    """An errno, or 0 if the port is free."""
    reason: str
    holders: tuple[str, ...]
    """`PID COMMAND` of each process that listens on the port, as far as this user can see them."""
    users: frozenset[int] = frozenset()
    """The owners of the sockets that listen on the port, which every user can see."""


def measure_port(setting: str, address: Address) -> PortState:
    """Try to listen the way asyncio's servers do, and release the port immediately."""
    error, reason = 0, ""
    try:
        family, kind, protocol, _, socket_address = socket.getaddrinfo(
            address.host, address.port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        )[0]
        with socket.socket(family, kind, protocol) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind(socket_address)
            probe.listen(1)
    except OSError as raised:
        error, reason = raised.errno or errno.EADDRNOTAVAIL, raised.strerror or str(raised)
    if error == errno.EACCES and _sockets_on(address.port):  # a service may hold a port that this user may not bind
        error = errno.EADDRINUSE
    holders = tuple(find_holders(address.port)) if error == errno.EADDRINUSE else ()
    users = frozenset(_sockets_on(address.port).values() if error == errno.EADDRINUSE else ())
    return PortState(setting=setting, address=address, error=error, reason=reason, holders=holders, users=users)


def _sockets_on(port: int) -> dict[str, int]:
    sockets: dict[str, int] = {}
    for table in ("/proc/net/tcp", "/proc/net/tcp6"):
        with contextlib.suppress(OSError):
            sockets |= listening_sockets(Path(table).read_text(encoding="ascii"), port)
    return sockets


def find_holders(port: int) -> Iterator[str]:
    """`PID COMMAND` of each process that listens on a port, on whatever address."""
    if not (sockets := set(_sockets_on(port))):
        return
    for process in Path("/proc").iterdir():
        if process.name.isdecimal() and _has_one_of(process, sockets):
            with contextlib.suppress(OSError):
                command = (process / "cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace").strip()
                command = re.sub(
                    r"^\S*python\S* (\S*/|-m )(?=tidegate )", "", command
                )  # otherwise long paths would fill the line
                yield f"{process.name} {command[:_COMMAND_LENGTH_MAX]}"


def listening_sockets(table: str, port: int) -> dict[str, int]:
    """The user ids of the sockets that listen on a port, by inode, from /proc/net/tcp."""
    found = {}
    for line in table.splitlines()[1:]:
        fields = line.split()
        if len(fields) > 9 and fields[3] == _LISTEN and int(fields[1].rpartition(":")[2], 16) == port:
            found[fields[9]] = int(fields[7])
    return found


def _has_one_of(process: Path, sockets: set[str]) -> bool:
    with contextlib.suppress(OSError):  # the process has exited, or belongs to another user
        for file in (process / "fd").iterdir():
            with contextlib.suppress(OSError):
                if str(file.readlink()).removeprefix("socket:[").removesuffix("]") in sockets:
                    return True
    return False


def judge_port(state: PortState, *, component: str, service: Service | None = None) -> Finding:
    """Report whether the component could listen on the port, or its running `service` does."""
    check = f"port {state.address}"
    flag = state.setting if "[" in state.setting else "--" + state.setting.replace("_", "-")
    elsewhere = f"{flag} HOST:PORT"
    if state.setting.startswith("further_ports["):
        elsewhere = "another port in further_ports"
    elif state.setting.startswith("metrics_listen["):  # a further bridge's port derives from the first one's
        elsewhere = "--metrics-listen HOST:PORT"
    if not state.error:
        only = "; IPv6 only (use 0.0.0.0 for IPv4)" if state.address.host == "::" else ""
        return ok(check, ("any free one" if state.address.port == 0 else "free") + only)
    if state.error == errno.EADDRINUSE:
        pids = {int(holder.split()[0]) for holder in state.holders}
        if service is not None and (all(map(service.has_process, pids)) if pids else state.users == {service.user}):
            return ok(check, f"{service.unit} listens on it")
        how = by_platform(packages="(sudo ss -ltnp)", container="on the host")
        who = ", ".join(state.holders) or f"a process that only root can see {how}"
        if any(re.search(rf"\btidegate {component.replace('-', ' ')}", holder) for holder in state.holders):
            if is_container():  # only its own processes are visible
                return ok(check, f"this container's {component} listens on it")
            return warning(
                check,
                f"taken by {who}",
                f"this is expected if that process is this {component}; otherwise use {elsewhere}",
            )
        return failed(check, f"taken by {who}", f"stop that process, or listen elsewhere with {elsewhere}")
    if state.error == errno.EACCES:
        return failed(
            check,
            state.reason,
            f"choose a port of 1024 or above with {flag}, or grant the capability CAP_NET_BIND_SERVICE",
        )
    return failed(
        check,
        f"{state.reason}: this machine has no such address",
        f"list this machine's addresses with `ip address`, and give one with {flag} HOST:PORT",
        EXIT_SETTINGS,
    )

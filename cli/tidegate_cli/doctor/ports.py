"""Whether the ports to listen on are free, and who has them."""

from __future__ import annotations

import contextlib
import errno
import re
import socket
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tidegate_cli.doctor.findings import EXIT_SETTINGS, Finding, failed, ok, warning
from tidegate_runtime.address import Address

_LISTEN: Final = "0A"
"""The state of a socket in /proc/net/tcp."""
_COMMAND_LENGTH_MAX: Final = 80


@dataclass(frozen=True, slots=True, kw_only=True)
class PortState:
    """What came of an attempt to listen."""

    setting: str
    address: Address
    error: int
    """An errno; 0: it is free."""
    reason: str
    holders: tuple[str, ...]
    """`PID COMMAND` of who listens there, as far as one may see them."""


def measure_port(setting: str, address: Address) -> PortState:
    """Try to listen, as asyncio's servers do, and let go at once."""
    error, reason = 0, ""
    try:
        family, kind, protocol, _, place = socket.getaddrinfo(
            address.host, address.port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        )[0]
        with socket.socket(family, kind, protocol) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind(place)
            probe.listen(1)
    except OSError as raised:
        error, reason = raised.errno or errno.EADDRNOTAVAIL, raised.strerror or str(raised)
    holders = tuple(find_holders(address.port)) if error == errno.EADDRINUSE else ()
    return PortState(setting=setting, address=address, error=error, reason=reason, holders=holders)


def find_holders(port: int) -> Iterator[str]:
    """`PID COMMAND` of each process that listens on a port, on whatever address."""
    sockets: set[str] = set()
    for table in ("/proc/net/tcp", "/proc/net/tcp6"):
        with contextlib.suppress(OSError):
            sockets |= listening_sockets(Path(table).read_text(encoding="ascii"), port)
    if not sockets:
        return
    for process in Path("/proc").iterdir():
        if process.name.isdecimal() and _has_one_of(process, sockets):
            with contextlib.suppress(OSError):
                command = (process / "cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace").strip()
                command = re.sub(
                    r"^\S*python\S* (\S*/|-m )(?=tidegate )", "", command
                )  # or long paths are all that is shown
                yield f"{process.name} {command[:_COMMAND_LENGTH_MAX]}"


def listening_sockets(table: str, port: int) -> set[str]:
    """The inodes of the sockets that listen on a port, from /proc/net/tcp."""
    found = set()
    for line in table.splitlines()[1:]:
        fields = line.split()
        if len(fields) > 9 and fields[3] == _LISTEN and int(fields[1].rpartition(":")[2], 16) == port:
            found.add(fields[9])
    return found


def _has_one_of(process: Path, sockets: set[str]) -> bool:
    with contextlib.suppress(OSError):  # it ended meanwhile, or is somebody else's
        for file in (process / "fd").iterdir():
            with contextlib.suppress(OSError):
                if str(file.readlink()).removeprefix("socket:[").removesuffix("]") in sockets:
                    return True
    return False


def judge_port(state: PortState, *, part: str) -> Finding:
    """Whether the part could listen."""
    check = f"port {state.address}"
    flag = state.setting if "[" in state.setting else "--" + state.setting.replace("_", "-")
    if not state.error:
        only = "; for IPv6 alone, 0.0.0.0 is for IPv4" if state.address.host == "::" else ""
        return ok(check, ("any free one" if state.address.port == 0 else "free") + only)
    if state.error == errno.EADDRINUSE:
        who = ", ".join(state.holders) or "somebody whom only root can see (sudo ss -ltnp)"
        if any(re.search(rf"\btidegate {part.replace('-', ' ')}", holder) for holder in state.holders):
            return warning(check, f"taken by {who}", f"all is well if that is this {part}; else {flag} HOST:PORT")
        return failed(check, f"taken by {who}", f"end it, or listen elsewhere with {flag} HOST:PORT")
    if state.error == errno.EACCES:
        return failed(
            check, state.reason, f"take a port from 1024 on with {flag}, or give the right: CAP_NET_BIND_SERVICE"
        )
    return failed(
        check,
        f"{state.reason}: this machine has no such address",
        f"see `ip address`; then {flag} HOST:PORT",
        EXIT_SETTINGS,
    )

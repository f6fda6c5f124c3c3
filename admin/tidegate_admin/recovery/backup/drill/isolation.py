"""Keeps a drill from the network and from changing the backup. It makes namespaces, or else checks its container."""

import fcntl
import os
import shutil
import socket
import struct
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from tidegate_admin.observe.doctor.ports import measure_port
from tidegate_runtime.address import Address
from tidegate_runtime.container import VARIABLE, is_container
from tidegate_wire.errors import ConfigError

PATH: Final = "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_NAMESPACES: Final = ("unshare", "--net", "--mount", "--ipc", "--pid", "--kill-child", "--mount-proc")
"""When the first process of a PID namespace exits, the kernel kills all the others."""
_SIOCGIFFLAGS: Final = 0x8913
_IFF_UP: Final = 0x1
_IFF_LOOPBACK: Final = 0x8
_IFREQ: Final = struct.Struct("16sH22x")


def isolating_command(backup: Path) -> list[str]:
    """Return the words to put before the drill's command. Raises `ConfigError` if it can't be isolated here."""
    if is_container():
        check_container(backup)
        return []
    if os.geteuid():
        raise ConfigError("a drill needs root, to read the backup and to switch off its own network", hint="use sudo")
    if not all(shutil.which(name, path=PATH) for name in ("ip", "unshare", "setpriv", "mount")):
        raise ConfigError(
            "a drill needs the programs ip and unshare", hint="run `sudo apt install iproute2 util-linux`"
        )
    return ["setpriv", "--pdeathsig=KILL", *_NAMESPACES]


def another_disk_hint() -> str:
    """Return how to give the drill more room."""
    if is_container():
        return "mount a larger disk at /var/lib/tidegate in the drill's container, or use another machine"
    return "choose a folder on another disk with `sudo TMPDIR=FOLDER tidegate ...`, or use another machine"


def check_container(backup: Path) -> None:
    """Raise `ConfigError` unless this container is as isolated as the drill's own namespaces would be."""
    if interfaces := _network_interfaces():
        problem = f"has a network ({', '.join(interfaces)})"
    elif not os.statvfs(backup).f_flag & os.ST_RDONLY:
        problem = f"has not mounted {backup.parent} read-only"
    elif not os.geteuid():
        problem = "runs as root, which PostgreSQL refuses"
    else:
        return
    hint = "run `docker compose run --rm drill`"
    if os.environ[VARIABLE] != "compose":
        hint = (
            "on a machine that has the backups, run `docker run --rm --network none --add-host core:127.0.0.1 "
            "--add-host bridge:127.0.0.1 -v FOLDER:/backups:ro IMAGE server restore /backups --drill`"
        )
    raise ConfigError(f"a drill needs an isolated container of its own, but this one {problem}", hint=hint)


def check_hosts(hosts: Iterable[str]) -> None:
    """Raise `ConfigError` unless each name leads to this container, whose /etc/hosts the drill can't change."""
    for host in hosts:
        if measure_port("host", Address(host, 0)).error:
            raise ConfigError(
                f"the backup's services connect to {host}, which does not lead to this container",
                hint=f"start the container with `--add-host {host}:127.0.0.1` (extra_hosts in Compose); "
                "an IP address needs a drill on a machine with the packages",
            )


def _network_interfaces() -> list[str]:
    """Some kernels put tunnel devices, such as sit0, into every namespace. They are down, and don't count."""
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        flags = {
            name: _IFREQ.unpack(fcntl.ioctl(probe, _SIOCGIFFLAGS, _IFREQ.pack(os.fsencode(name), 0)))[1]
            for _, name in socket.if_nameindex()
        }
    return [name for name, bits in flags.items() if bits & _IFF_UP and not bits & _IFF_LOOPBACK]

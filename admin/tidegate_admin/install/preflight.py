"""Checks host names, ports and disks before an installation changes anything."""

import errno
import ipaddress
import re
import select
import socket
import tempfile
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from tidegate_admin.install.bridges.plan import METRICS_STEP
from tidegate_admin.install.installation import Installation
from tidegate_admin.install.service_manager import is_in_containers
from tidegate_admin.observe.doctor.checks import make_plan
from tidegate_admin.observe.doctor.ports import PortState, measure_port
from tidegate_runtime.address import Address
from tidegate_runtime.enrolment.signing import host_name
from tidegate_runtime.volatile_storage import why_writes_vanish
from tidegate_wire.errors import ConfigError, RefusedError

UNCHANGED: Final = "nothing was changed"
_PROBE_TIMEOUT_S: Final = 5.0
_TEMPORARY: Final = ("/tmp", "/var/tmp", "/dev/shm")


def check_resolves(host: str) -> list[str]:
    """Return the IP addresses of a host.

    Raises:
        ConfigError: it is not a host name or an address, or it does not resolve.
    """
    host_name(host)
    try:
        found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        raise ConfigError(
            f"the host name {host} does not resolve: {getattr(error, 'strerror', error)}",
            outcome=UNCHANGED,
            hint=f"check the spelling and this machine's network, or add {host} to DNS or to /etc/hosts",
        ) from error
    addresses = list(dict.fromkeys(str(socket_address[0]) for *_, socket_address in found))
    if any(ipaddress.ip_address(address).is_unspecified for address in addresses):
        raise ConfigError(
            f"{host} is not an address that another machine can connect to",
            outcome=UNCHANGED,
            hint="give a DNS name or an IP address of the server",
        )
    return addresses


def all_interfaces(host: str) -> str:
    """Return the address to listen on, so that connections to `host` arrive. Raises like `check_resolves`."""
    return "::" if all(":" in address for address in check_resolves(host)) else "0.0.0.0"


def check_host(host: str, *ports: int) -> None:
    """Check that a host resolves, and that connections to it arrive at this machine.

    Behind NAT, the address is not one of this machine's. Then each of `ports` that is free is tried.

    Raises:
        ConfigError: the host does not resolve, or is another machine.
    """
    addresses = check_resolves(host)
    if any(not measure_port("host", Address(address, 0)).error for address in addresses):
        return
    for port in ports:
        if not _arrives_here(Address(host, port)):
            raise ConfigError(
                f"{host} resolves to {', '.join(addresses)}, but a connection to port {port} there does not arrive at "
                f"this machine",
                outcome=UNCHANGED,
                hint=f"check the name; if this machine is behind NAT, add the line `127.0.0.1 {host}` to /etc/hosts",
            )


def _arrives_here(address: Address) -> bool:
    everywhere = all_interfaces(address.host)
    try:
        family = socket.AF_INET6 if ":" in everywhere else socket.AF_INET
        listener = socket.create_server((everywhere, address.port), family=family)
    except OSError:  # `check_ports` reports a port that is in use
        return True
    with listener, suppress(OSError), socket.create_connection((address.host, address.port), _PROBE_TIMEOUT_S):
        return bool(select.select([listener], [], [], _PROBE_TIMEOUT_S)[0])
    return False


def check_durable(installation: Installation, settings_text: str) -> None:
    """Check that the settings, the unit, the key and the data outlast the next boot, unless the settings waive that.

    A root in a folder for temporary files passes, even if that folder is in RAM. No machine boots from there.

    Raises:
        RefusedError: one of them is in RAM.
    """
    settings = dict(installation.parse(settings_text))
    if settings["allow_volatile_storage"]:
        return
    temporary = (Path(one).resolve() for one in (tempfile.gettempdir(), *_TEMPORARY))
    scratch = {why_writes_vanish(one) for one in temporary if one in installation.root.resolve().parents}
    data_dir = installation.from_here(settings["data_dir"])
    state = installation.state if installation.state.exists() else installation.private_state
    places = {
        "its settings": installation.config,
        "its service": installation.unit,
        "its key and every event that it has not forwarded": state,
        "every event that it has not forwarded": state if data_dir == installation.state else data_dir,
    }
    for what, path in places.items():
        if (reason := why_writes_vanish(path)) and reason not in scratch:
            raise RefusedError(
                f"the edge would lose {what} at the next boot, because {reason}",
                outcome=UNCHANGED,
                hint="switch the overlay off (on a Raspberry Pi, in raspi-config) or mount a disk there, reboot, and"
                " join with the same token; for a read-only root, see `tidegate manual sites/read-only-root`",
            )


def listen_addresses(installation: Installation, settings_text: str) -> Mapping[str, Address]:
    """Return the addresses that a component with these settings listens on, by setting name."""
    return make_plan(installation.component, installation.parse(settings_text).model_dump(mode="json")).listens


def check_ports(
    installation: Installation, settings_text: str, *, prefix: str = "", only: str = "", outcome: str = UNCHANGED
) -> None:
    """Check that the component can listen on all its ports. Its own installed service may hold them.

    `prefix` is what the command's --set option expects before a setting's name. `only` limits the check to one
    setting, and `outcome` ends an error's text.

    Raises:
        RefusedError: a port is in use.
        ConfigError: this machine can't listen on an address.
    """
    if is_in_containers(installation.root):
        return
    for setting, address in listen_addresses(installation, settings_text).items():
        if only not in ("", setting):
            continue
        state = measure_port(setting, address)
        option = f"--set {prefix}{setting}={Address(address.host, 0)}".removesuffix("0") + "PORT"
        if setting.startswith("listeners["):
            option = f"the setting {prefix}listeners"
        elif setting.startswith("further_ports["):
            option = f"--set {prefix}further_ports=PORT,PORT,..., which has one port for each bridge after the first"
        elif setting.startswith("metrics_listen["):
            option = f"--set {prefix}metrics_listen=HOST:PORT; each further bridge adds {METRICS_STEP} to that port"
        if state.error == errno.EADDRINUSE and not _is_held_by(installation, state):
            holder = f"process {', '.join(state.holders)}" if state.holders else "another process"
            raise RefusedError(
                f"the {installation.component} needs port {address.port}, which is in use by {holder}",
                outcome=outcome,
                hint=f"stop that process, or choose another port with {option}",
            )
        if state.error not in (0, errno.EADDRINUSE):
            raise ConfigError(
                f"the {installation.component} can't listen on {address}: {state.reason}",
                outcome=outcome,
                hint=f"`ip address` lists this machine's addresses; change {prefix}{setting} with --set",
            )


def _is_held_by(installation: Installation, state: PortState) -> bool:
    """Whether the holder is the component that this installation replaces."""
    own = re.compile(rf"\btidegate {' '.join(installation.words)}\b")
    return installation.config.exists() and any(map(own.search, state.holders))

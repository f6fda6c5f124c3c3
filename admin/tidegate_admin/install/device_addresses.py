"""Says where the devices of a site that has joined connect, and whether they need a password."""

import fcntl
import ipaddress
import socket
import struct
from contextlib import suppress
from pathlib import Path
from typing import Final, cast

from tidegate_admin.install.container_edge.volume import ContainerEdge
from tidegate_admin.install.installation import Installation
from tidegate_edge.configuration.accounts import StoredAccounts
from tidegate_edge.configuration.desired import DesiredConfiguration
from tidegate_edge.devices.open_listeners import OpenListeners, how_to_admit, lacks_login
from tidegate_edge.listener_settings import ListenerSettings
from tidegate_edge.settings import EdgeSettings
from tidegate_runtime.address import Address
from tidegate_runtime.hints import as_root

_SIOCGIFFLAGS: Final = 0x8913
_SIOCGIFADDR: Final = 0x8915
_IFF_RUNNING: Final = 0x40
_SHOWN_MAX: Final = 4


def where_devices_connect(installation: Installation) -> list[str]:
    """Return the lines for whoever has joined the site."""
    settings = DesiredConfiguration(cast("EdgeSettings", installation.settings())).settings
    is_container = isinstance(installation, ContainerEdge)
    listeners = settings.all_listeners.values()
    reachable = [one for one in listeners if not Address.parse(one.listen).is_loopback]
    lines = [_where(one, is_container=is_container) for one in reachable]
    if not reachable:
        everywhere = Address("0.0.0.0", Address.parse(settings.listen).port)
        place, remedy = "on this machine", f"run `{as_root('tidegate edge install')} --set listen={everywhere}`"
        if is_container:
            place, remedy = "in this container", f"start it with TIDEGATE_EDGE_LISTEN={everywhere}"
        lines.append(f"only programs {place} can connect, at mqtt://{settings.listen}; to admit devices, {remedy}")
    return [*lines, *_logins(settings, reachable or list(listeners))]


def _where(listener: ListenerSettings, *, is_container: bool) -> str:
    address = Address.parse(listener.listen)
    scheme = ("ws" if listener.protocol == "websocket" else "mqtt") + ("s" if listener.tls else "")
    hosts = {"0.0.0.0": _ipv4_addresses, "::": _ipv6_addresses}.get(address.host, lambda: [address.host])()
    urls = " or ".join(f"{scheme}://{Address(host, address.port)}" for host in hosts[:_SHOWN_MAX])
    if is_container:
        return (
            f"devices connect to {scheme}://HOST:{address.port}, if the container's host publishes that port "
            f"(-p {address.port}:{address.port})" + (f"; in the container's network, it is {urls}" if urls else "")
        )
    return f"devices connect to {urls or f'port {address.port} ({scheme}), once this machine has a network address'}"


def _logins(settings: EdgeSettings, listeners: list[ListenerSettings]) -> list[str]:
    has_accounts = settings.central_accounts and StoredAccounts.read(settings.data_dir).access.requires_login
    without_login = OpenListeners(settings, has_central_passwords=has_accounts)
    add = f"`tidegate device add {settings.id}/NAME` on the server"
    if not settings.central_accounts:
        add = "`tidegate device password-file` for the edge's password_file"

    def login(listener: ListenerSettings) -> str:
        if listener.require_certificate:
            return "devices need a certificate; see `tidegate manual sites/device-certificates`"
        if (listener if listener.own_rules else settings).allow_anonymous:
            return "devices need no password, because allow_anonymous is set"
        if listener in without_login.closed:
            return f"devices need a login, and the edge has no account yet: {how_to_admit(settings, listener)}"
        if lacks_login(settings, listener, has_central_passwords=has_accounts):
            return f"devices need no password, so anyone who can connect may publish; to require passwords, run {add}"
        return f"devices need a user name and a password; to add a device, run {add}"

    return list(dict.fromkeys(map(login, listeners)))


def _ipv4_addresses() -> list[str]:
    found = []
    with suppress(OSError), socket.socket(type=socket.SOCK_DGRAM) as probe:
        for _, name in socket.if_nameindex():
            request = struct.pack("40s", name.encode(errors="replace"))  # a `struct ifreq` of netdevice(7)
            with suppress(OSError):  # the interface has no address
                if struct.unpack_from("H", fcntl.ioctl(probe, _SIOCGIFFLAGS, request), 16)[0] & _IFF_RUNNING:
                    found.append(socket.inet_ntoa(fcntl.ioctl(probe, _SIOCGIFADDR, request)[20:24]))
    return [host for host in found if not ipaddress.ip_address(host).is_loopback]


def _ipv6_addresses() -> list[str]:
    with suppress(OSError):
        rows = map(bytes.split, Path("/proc/net/if_inet6").read_bytes().splitlines())
        return [str(ipaddress.IPv6Address(int(row[0], 16))) for row in rows if row[3] == b"00"]  # the global scope
    return []

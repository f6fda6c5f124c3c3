"""Finds the addresses on this machine that a listener of mosquitto binds."""

import fcntl
import ipaddress
import os
import socket
import struct
from contextlib import suppress
from pathlib import Path
from typing import Final

from tidegate_edge.mosquitto_import.report import Report
from tidegate_edge.mosquitto_import.structure import Listener
from tidegate_runtime.address import Address

_SIOCGIFADDR: Final = 0x8915
"""Linux's request for the IPv4 address of an interface (man 7 netdevice)."""


class AddressError(Exception):
    """The listener has no address on this machine; the message says why."""


def addresses_of(listener: Listener, report: Report) -> list[Address]:
    """At least one address, IPv4 first.

    Raises:
        AddressError: an interface is missing or has no address, or `socket_domain` excludes all addresses.
    """
    host, options = listener.host, listener.options
    if listener.line is None or host == "localhost":
        hosts = ["127.0.0.1", *(["::1"] if has_ipv6() else [])]
    elif not host:
        hosts = ["0.0.0.0", *(["::"] if has_ipv6() else [])]
    elif host in _interface_names():
        hosts = _hosts_of_interface(host, listener.line, report)
    else:
        hosts = [host]
    if line := options.get("bind_interface"):
        own = _hosts_of_interface(line.words()[0], line, report)
        hosts = [one for one in own if one in hosts or ("::" if ":" in one else "0.0.0.0") in hosts]
    if line := options.get("socket_domain"):
        wants_ipv6 = line.choice("ipv4", "ipv6") == "ipv6"
        hosts = [one for one in hosts if (":" in one) == wants_ipv6]
    if not hosts:
        raise AddressError("no address of this machine fits its host, bind_interface and socket_domain")
    return [Address(one, listener.port) for one in hosts]


def has_ipv6() -> bool:
    """Whether this machine can listen in IPv6."""
    return binding_failure("::1") is None


def binding_failure(host: str) -> str | None:
    """Why nothing can listen at `host`, or None. The probe uses a free port, since mosquitto may still hold its own."""
    try:
        family, kind, _, _, address = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)[0]
        with socket.socket(family, kind) as probe:
            probe.bind(address)
    except OSError as error:
        return error.strerror or str(error)
    except UnicodeError:
        return "it is not a host name"
    return None


def _interface_names() -> list[str]:
    return [name for _, name in socket.if_nameindex()]


def _hosts_of_interface(name: str, place: object, report: Report) -> list[str]:
    if name not in _interface_names():
        raise AddressError(f"this machine has no interface {name[:60]}")
    hosts = []
    with suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        answer = fcntl.ioctl(probe, _SIOCGIFADDR, struct.pack("40s", os.fsencode(name)))
        hosts.append(socket.inet_ntoa(answer[20:24]))
    with suppress(OSError):
        rows = [row.split() for row in Path("/proc/net/if_inet6").read_text().splitlines()]
        found = [ipaddress.IPv6Address(int(row[0], 16)) for row in rows if row[-1] == name]
        hosts += [str(address) for address in found if not address.is_link_local][:1]
    if not hosts:
        raise AddressError(f"the interface {name} has no address")
    text = f"an edge binds addresses, not interfaces: {name} is now {' and '.join(hosts)}; import again if that changes"
    report.add("warning", place, text)
    return hosts

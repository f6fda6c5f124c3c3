"""Derives a site's name from its machine's host name and serial number."""

import re
import socket
from contextlib import suppress
from pathlib import Path
from typing import Final

from tidegate_wire.errors import ConfigError

_DEFAULT_HOST_NAMES: Final = frozenset(
    {
        "",
        "raspberrypi",
        "raspberry",
        "localhost",
        "debian",
        "ubuntu",
        "dietpi",
        "armbian",
        "beaglebone",
        "revpi",
        "none",
    }
)
"""Every copy of an image has one of these, unless somebody has named the machine."""
_SERIAL_FILES: Final = (
    "sys/firmware/devicetree/base/serial-number",
    "sys/class/dmi/id/product_serial",
    "sys/class/dmi/id/product_uuid",
)
_PLACEHOLDER: Final = re.compile(r"[0f]*|\D*|0?1234567890?|03000200040005000006000700080009")
"""What boards without a serial number report, such as "To be filled by O.E.M."."""
_NAME_CHARS_MAX: Final = 64


def serial_number(root: Path) -> str:
    """Return the board's serial number, or else its first permanent MAC address. It is empty if there is neither."""
    cards = (one for one in sorted(root.glob("sys/class/net/*")) if _text(one / "addr_assign_type") == "0")
    for file in (*(root / name for name in _SERIAL_FILES), *(one / "address" for one in cards)):
        if not _PLACEHOLDER.fullmatch(serial := re.sub(r"[^a-z0-9]", "", _text(file))):
            return serial.lstrip("0") if file.name == "serial-number" else serial
    return ""


def host_name(root: Path) -> str:
    """Return the host name without its domain, in the characters that a site's name may have."""
    host = (socket.gethostname().lower() if root == Path("/") else _text(root / "etc/hostname")).partition(".")[0]
    return "-".join(re.findall(r"[a-z0-9_]+", host)).lstrip("_-")


def site_name(root: Path, *, by_serial: bool) -> str:
    """Return the host name. The serial number is appended on request, and to an image's default host name.

    Raises:
        ConfigError: the machine has no serial number that could tell it from the other copies of its image.
    """
    host = host_name(root)
    if not by_serial and host not in _DEFAULT_HOST_NAMES:
        return host[:_NAME_CHARS_MAX]
    serial = serial_number(root) or _text(root / "etc/machine-id")[:12]
    if not re.fullmatch(r"[a-z0-9]+", serial) or serial.startswith("uninit"):
        raise ConfigError(
            f"this machine has no serial number, and its host name {host!r} does not identify it",
            hint="set a host name with `hostnamectl set-hostname`, and use a token that names sites by host name",
        )
    return f"{(host or 'site')[:31]}-{serial[-32:]}"


def _text(file: Path) -> str:
    with suppress(OSError):
        return file.read_text(encoding="ascii", errors="ignore").strip("\0 \r\n").lower()
    return ""

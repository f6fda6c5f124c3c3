"""What certificates and revocation lists say (RFC 5280), and whom this process refuses in spite of a good signature.

OpenSSL checks signatures. The few fields that are needed beside it are read here from DER, because Python's ssl tells
them of accepted peers alone, and `cryptography` would cost every edge a fifth of its memory.
"""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Iterator, Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, NamedTuple

from tidegate_runtime.files import replace_file
from tidegate_wire.errors import ConfigError

DEVICE_OF: Final = "tidegate device of "
"""Begins the organizational unit of a certificate that opens one edge, whose name follows, and nothing else."""

ROLE: Final = "tidegate role "
"""Begins the organizational unit of a certificate that says what its owner is; one of `ROLES` follows."""
ROLES: Final = ("node", "bridge", "admin", "edge")

SUCCESSOR: Final = "TIDEGATE SEALED SUCCESSOR"
"""The label of the blocks behind a certificate that renews itself; TLS libraries pass over them."""

REVOKED_FILE: Final = "revoked.json"
"""In a part's data directory."""

_INTEGER, _UTC_TIME, _BMP_STRING, _SEQUENCE, _VERSION = 0x02, 0x17, 0x1E, 0x30, 0xA0
_COMMON_NAME, _UNIT = bytes.fromhex("550403"), bytes.fromhex("55040b")


class Serial(NamedTuple):
    """What a revocation list knows a certificate by; both as they stand in DER."""

    issuer: bytes
    number: bytes


class Certificate(NamedTuple):
    """What a certificate says, whether that is to be believed or not."""

    name: str | None
    device_of: str | None
    """The one edge that it opens; None: it is held to none."""
    role: str | None
    serial: Serial
    starts: datetime
    ends: datetime

    @property
    def full_name(self) -> str | None:
        """By which it is revoked: `SITE/NAME` for a device, since every site may have its `boiler`."""
        return self.name if self.device_of is None else f"{self.device_of}/{self.name}"

    @classmethod
    def decode(cls, der: bytes) -> Certificate:
        """Read one from DER.

        Raises:
            ValueError: it is none.
        """
        number, _, issuer, validity, subject, *_ = (field for tag, field in _signed_fields(der) if tag != _VERSION)
        starts, ends = (_time(*element) for element in _elements(validity))
        names = dict(_names(subject))  # of several the last one counts, as in `peer_name`
        unit = names.get(_UNIT, "")
        device_of = unit.removeprefix(DEVICE_OF) if unit.startswith(DEVICE_OF) else None
        role = unit.removeprefix(ROLE) if unit.startswith(ROLE) else None
        return cls(names.get(_COMMON_NAME), device_of, role, Serial(issuer, number), starts, ends)


def pem_blocks(content: bytes, label: str = "CERTIFICATE") -> list[bytes]:
    """The DER of each block with this label.

    Raises:
        ValueError: one is cut off, or no base64.
    """
    begin = f"-----BEGIN {label}-----".encode()
    blocks = re.findall(begin + f"([^-]*)-----END {label}-----".encode(), content)
    if len(blocks) != content.count(begin):
        raise ValueError(f"a {label} has no end")
    return [base64.b64decode(block) for block in blocks]


def pem_block(content: bytes, label: str) -> bytes:
    """What `pem_blocks` reads."""
    lines = (base64.b64encode(content[at : at + 48]).decode() for at in range(0, len(content), 48))
    return "\n".join([f"-----BEGIN {label}-----", *lines, f"-----END {label}-----\n"]).encode()


def revoked_serials(content: bytes) -> frozenset[Serial]:
    """Whom the revocation lists in a PEM file name. Lists count as the file's authorities do: because they are there.

    Raises:
        ValueError: a list is damaged.
    """
    revoked = set()
    for der in pem_blocks(content, "X509 CRL"):
        _, issuer, *entries = (field for tag, field in _signed_fields(der) if tag == _SEQUENCE)
        for _, entry in _elements(b"".join(entries)):
            (number,) = (field for tag, field in _elements(entry) if tag == _INTEGER)
            revoked.add(Serial(issuer, number))
    return frozenset(revoked)


class Revocations:
    """Names whose certificates are void if they began at a certain time or before. It only grows."""

    def __init__(self) -> None:
        self.until_s: dict[str, int] = {}
        self.version = 0
        """Rises with every change."""

    def has(self, name: str | None, starts_s: float) -> bool:
        """Whether a certificate of this name that begins then is void; `SITE/` stands for all devices of a site."""
        names = () if name is None else (name, "".join(name.partition("/")[:2]))
        return any(one in self.until_s and starts_s <= self.until_s[one] for one in names)

    def add(self, until_s: Mapping[str, int]) -> bool:
        """Take more in; whether any of it was news."""
        news = {name: time_s for name, time_s in until_s.items() if time_s > self.until_s.get(name, -1)}
        self.until_s |= news
        self.version += bool(news)
        return bool(news)

    def load(self, data_dir: Path) -> None:
        """Take in what `save` wrote, if it did.

        Raises:
            ConfigError: the file can't be read.
        """
        path = data_dir / REVOKED_FILE
        try:
            self.add({name: int(time_s) for name, time_s in json.loads(path.read_bytes()).items()})
        except (FileNotFoundError, NotADirectoryError):
            return
        except (OSError, ValueError, TypeError, AttributeError) as error:
            raise ConfigError(f"{path} can't be read: {error}", hint="remove it: the list is fetched anew") from error

    def save(self, data_dir: Path) -> None:
        """Write it down for the next start.

        Raises:
            OSError: the disk.
        """
        replace_file(data_dir / REVOKED_FILE, json.dumps(self.until_s.copy()).encode(), mode=0o644)


REVOKED: Final = Revocations()
"""One for the process: every listener in it asks here, so that none can be forgotten."""


def _signed_fields(der: bytes) -> Iterator[tuple[int, bytes]]:
    ((_, whole),) = _elements(der)
    (_, signed), _algorithm, _signature = _elements(whole)
    return _elements(signed)


def _elements(der: bytes) -> Iterator[tuple[int, bytes]]:
    """Tag and content of elements that follow each other."""
    at = 0
    while at < len(der):
        tag, length = der[at : at + 2]
        start = at + 2
        if length & 0x80:
            start += length & 0x7F
            length = int.from_bytes(der[at + 2 : start], "big")
        at = start + length
        if at > len(der):
            raise ValueError("an element is cut off")
        yield tag, der[start:at]


def _names(subject: bytes) -> Iterator[tuple[bytes, str]]:
    for _, part in _elements(subject):
        for _, attribute in _elements(part):
            (_, kind), (tag, text) = _elements(attribute)
            yield kind, text.decode("utf-16-be" if tag == _BMP_STRING else "utf-8", "replace")


def _time(tag: int, content: bytes) -> datetime:
    if tag == _UTC_TIME:
        content = (b"19" if content >= b"50" else b"20") + content
    month, day, hour, minute, second = (int(content[at : at + 2]) for at in range(4, 14, 2))
    return datetime(int(content[:4]), month, day, hour, minute, second, tzinfo=UTC)

"""Parses certificates and revocation lists (RFC 5280), and tracks which names this process treats as revoked.

OpenSSL checks the signatures. The few other fields are read from DER here, because Python's ssl exposes them only for
accepted peers, and `cryptography` would add a fifth to every edge's memory.
"""

import base64
import json
import math
import re
from collections.abc import Iterator, Mapping
from datetime import UTC, datetime
from functools import lru_cache
from pathlib import Path
from typing import Final, NamedTuple

from tidegate_runtime.files import replace_file
from tidegate_wire.errors import ConfigError

DEVICE_OF: Final = "tidegate device of "
"""The prefix of the organizational unit in a device's certificate. The name of the only edge it may use follows."""

ROLE: Final = "tidegate role "
"""The prefix of the organizational unit in a certificate with a role. One of `ROLES` follows."""
ROLES: Final = ("node", "bridge", "admin", "edge", "reader")

CA_NAME: Final = "Tidegate authority"
"""How the name of a gateway's CA begins."""

SUCCESSOR: Final = "TIDEGATE SEALED SUCCESSOR"
"""The PEM label of the encrypted renewals that follow a self-renewing certificate. TLS libraries ignore them."""

ROTATION_STEP: Final = "TIDEGATE ROTATION STEP"
SERVER_CERTIFICATE: Final = "TIDEGATE SERVER FILE"
"""The PEM labels of what a CA rotation adds to the site CA's file."""

REVOKED_FILE: Final = "revoked.json"
"""The file of revoked names in a component's data directory."""

_INTEGER, _UTC_TIME, _BMP_STRING, _SEQUENCE, _VERSION = 0x02, 0x17, 0x1E, 0x30, 0xA0
_COMMON_NAME, _UNIT = bytes.fromhex("550403"), bytes.fromhex("55040b")


class Serial(NamedTuple):
    """How a revocation list identifies a certificate. Both fields are raw DER."""

    issuer: bytes
    number: bytes


class Certificate(NamedTuple):
    """The fields of a certificate, which has not necessarily been verified."""

    name: str | None
    device_of: str | None
    """The only edge that this device certificate is valid at; None if it has no such restriction."""
    role: str | None
    serial: Serial
    starts: datetime
    ends: datetime
    der: bytes = b""

    @property
    def full_name(self) -> str | None:
        """The name used for revocation. For a device it is `SITE/NAME`, because sites may reuse device names."""
        return self.name if self.device_of is None else f"{self.device_of}/{self.name}"

    @property
    def issuer_name(self) -> str:
        """The common name of the CA that signed it. Raises `ValueError` if that is malformed."""
        return dict(_names(self.serial.issuer)).get(_COMMON_NAME, "")

    @classmethod
    @lru_cache(maxsize=32)  # the steps of one TLS handshake share the result
    def decode(cls, der: bytes) -> Certificate:
        """Parse a certificate from DER.

        Raises:
            ValueError: the bytes are not a certificate.
        """
        number, _, issuer, validity, subject, *_ = (field for tag, field in _signed_fields(der) if tag != _VERSION)
        starts, ends = (_time(*element) for element in _elements(validity))
        names = dict(_names(subject))  # of several the last one counts, as in `peer_name`
        unit = names.get(_UNIT, "")
        device_of = unit.removeprefix(DEVICE_OF) if unit.startswith(DEVICE_OF) else None
        role = unit.removeprefix(ROLE) if unit.startswith(ROLE) else None
        return cls(names.get(_COMMON_NAME), device_of, role, Serial(issuer, number), starts, ends, der)


def subject_and_key(der: bytes) -> tuple[bytes, bytes]:
    """Return a certificate's subject and public key as raw DER. Raises `ValueError` if it is not a certificate."""
    _, _, _, _, subject, key, *_ = (field for tag, field in _signed_fields(der) if tag != _VERSION)
    return subject, key


def pem_blocks(content: bytes, label: str = "CERTIFICATE") -> list[bytes]:
    """Return the DER content of each PEM block with this label.

    Raises:
        ValueError: a block is truncated, or is not base64.
    """
    begin = f"-----BEGIN {label}-----".encode()
    blocks = re.findall(begin + f"([^-]*)-----END {label}-----".encode(), content)
    if len(blocks) != content.count(begin):
        raise ValueError(f"a {label} has no end")
    return [base64.b64decode(block) for block in blocks]


def pem_block(content: bytes, label: str) -> bytes:
    """Encode content as a PEM block."""
    lines = (base64.b64encode(content[at : at + 48]).decode() for at in range(0, len(content), 48))
    return "\n".join([f"-----BEGIN {label}-----", *lines, f"-----END {label}-----\n"]).encode()


def revoked_serials(content: bytes) -> frozenset[Serial]:
    """Return the certificates named by the revocation lists in a PEM file.

    The lists' signatures are not checked: like the CAs in the same file, they are trusted because they are there.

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
    """Revoked names, each with a time: its certificates that start at or before then are invalid. It only grows."""

    def __init__(self) -> None:
        self.until_s: dict[str, int] = {}
        self.version = 0
        """Increases with every change."""

    def has(self, name: str | None, starts_s: float) -> bool:
        """Whether a certificate with this name and start time is revoked. An entry `SITE/` covers a site's devices."""
        return name is not None and starts_s <= self.latest_s(name)

    def latest_s(self, name: str) -> float:
        """Return the latest start time that is revoked for this name, or minus infinity."""
        return max(self.until_s.get(one, -math.inf) for one in (name, "".join(name.partition("/")[:2])))

    def add(self, until_s: Mapping[str, int]) -> bool:
        """Merge in revocations, and return whether anything changed."""
        news = {name: time_s for name, time_s in until_s.items() if time_s > self.until_s.get(name, -1)}
        self.until_s |= news
        self.version += bool(news)
        return bool(news)

    def load(self, data_dir: Path) -> None:
        """Merge in the revocations that `save` wrote, if the file exists.

        Raises:
            ConfigError: the file can't be read.
        """
        path = data_dir / REVOKED_FILE
        try:
            self.add({name: int(time_s) for name, time_s in json.loads(path.read_bytes()).items()})
        except FileNotFoundError, NotADirectoryError:
            return
        except (OSError, ValueError, TypeError, AttributeError) as error:
            raise ConfigError(
                f"{path} can't be read: {error}", hint="remove it: the list will be fetched again"
            ) from error

    def save(self, data_dir: Path) -> None:
        """Save the revocations for the next start.

        Raises:
            OSError: the file can't be written.
        """
        replace_file(data_dir / REVOKED_FILE, json.dumps(self.until_s.copy()).encode(), mode=0o644)


REVOKED: Final = Revocations()
"""The process-wide revocations. Every listener checks this one object, so that none can miss an update."""


def _signed_fields(der: bytes) -> Iterator[tuple[int, bytes]]:
    ((_, whole),) = _elements(der)
    (_, signed), _algorithm, _signature = _elements(whole)
    return _elements(signed)


def _elements(der: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the tag and content of each DER element in a sequence."""
    at = 0
    while at < len(der):
        tag, length = der[at : at + 2]
        start = at + 2
        if length & 0x80:
            start += length & 0x7F
            length = int.from_bytes(der[at + 2 : start], "big")
        at = start + length
        if at > len(der):
            raise ValueError("a DER element is truncated")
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

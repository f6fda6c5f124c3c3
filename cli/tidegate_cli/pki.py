"""An authority for a gateway's own certificates, in a directory: `authority.crt`, which everyone may have, and
`authority.key`, which stays where it is. Every part, device and reader gets a certificate of it.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from tidegate_runtime.enrolment.signing import Signer, hosts_of, new_key, pem, read_pem
from tidegate_runtime.files import replace_file
from tidegate_runtime.tls.certificates import ROLES, SUCCESSOR, Certificate, pem_block, pem_blocks
from tidegate_wire.errors import ConfigError

AUTHORITY: Final = "authority"
AUTHORITY_DAYS: Final = 3_650
"""An authority's successor has to reach every machine: once in ten years is often enough."""
CLOCK_SLACK: Final = timedelta(hours=1)
"""Certificates begin so much earlier, for machines whose clock is slow."""
SUCCESSORS_MAX: Final = 120
"""Of a node or bridge: enough for ten years of certificates that last three months."""

_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")
"""As edges are named; X.509 has room for 64 characters."""


@dataclass(frozen=True, slots=True, kw_only=True)
class IssuedCertificate:
    """A certificate and its key, as files."""

    certificate: Path
    key: Path


@dataclass(frozen=True, slots=True, kw_only=True)
class CertificateFacts:
    """What a certificate says."""

    name: str
    role: str | None
    issuer: str
    hosts: tuple[str, ...]
    """The DNS names and addresses that it may listen on."""
    starts: datetime
    ends: datetime
    is_authority: bool


def make_authority(directory: Path, *, name: str = "Tidegate authority", days: float = AUTHORITY_DAYS) -> Path:
    """Make an authority in a directory, which may be new; returns its certificate's file.

    Raises:
        ConfigError: there is one.
        OSError: the directory can't be written to.
    """
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    now = datetime.now(UTC)
    made = Signer.new(name, starts=now - CLOCK_SLACK, ends=now + timedelta(days=days))
    return _write(directory, AUTHORITY, pem(made.certificate), made.key, renew=False).certificate


def site_authority(directory: Path) -> Path:
    """The file of the authority that bridges hold, made unless it is there.

    Raises:
        ConfigError, OSError: as `issue`.
    """
    file = directory / f"site-{AUTHORITY}.pem"
    if not file.exists():
        own = read_authority(directory).certificate
        made = Signer.new("Tidegate sites", starts=own.not_valid_before_utc, ends=own.not_valid_after_utc)
        replace_file(file.with_suffix(".crt"), pem(made.certificate), mode=0o644)
        replace_file(file, pem(made.certificate) + pem(made.key), mode=0o600)
    return file


def issue(
    directory: Path,
    name: str,
    *,
    hosts: Sequence[str] = (),
    days: float,
    starts: datetime | None = None,
    renew: bool = False,
    role: str | None = None,
) -> IssuedCertificate:
    """Write `NAME.crt` and `NAME.key` beside the authority, and return where they are.

    Args:
        directory: Where the authority is.
        name: Whose it is: an edge's has to be its id.
        hosts: DNS names and addresses under which others connect to it; none for who only connects.
        days: For how long it is valid, unless the authority ends before.
        starts: From when on; now by default.
        renew: Write over the files that are there; without `hosts` or `role`, for those of before.
        role: What it is to the core. A node's or bridge's comes with its successors.

    Raises:
        ConfigError: there is no authority, the name can't be one, or there are files and nothing is to be renewed, or
            the other way round.
        OSError: the directory can't be written to.
    """
    check_name(name)
    if role not in (None, *ROLES):
        raise ConfigError(f"--role: {role!r} is none of {', '.join(ROLES)}", hint="devices and readers have none")
    authority = read_authority(directory)
    if renew:
        before = read_certificates(directory / f"{name}.crt")[0]
        hosts, role = hosts or before.hosts, role or before.role
    if role == "node" and not hosts:
        raise ConfigError("nobody can connect to a node whose certificate names no host", hint="give --host")
    key, starts, lifetime = new_key(), starts or datetime.now(UTC), timedelta(days=days)
    ends = [starts + lifetime]
    if role in ("node", "bridge"):
        while len(ends) <= SUCCESSORS_MAX and ends[-1] < authority.certificate.not_valid_after_utc:
            ends.append(ends[-1] + lifetime / 3)
    series = [  # all begin at once, so that one revocation voids them all
        authority.certify(name, key.public_key(), starts=starts - CLOCK_SLACK, ends=end, hosts=hosts, role=role)
        for end in ends
    ]
    successors = _sealed(series, lifetime, site_authority(directory)) if series[1:] else ()
    return _write(directory, name, pem(series[0]) + b"".join(successors), key, renew=renew)


def _sealed(series: Sequence[x509.Certificate], lifetime: timedelta, keeper_file: Path) -> Iterator[bytes]:
    keeper = Signer.read(keeper_file, keeper_file)
    for before, successor in pairwise(series):
        due = before.not_valid_after_utc - lifetime * 2 / 3
        yield pem_block(keeper.seal(successor, of=before, due_s=int(due.timestamp())), SUCCESSOR)


def has_node(directory: Path) -> bool:
    """Whether a certificate with that role was made here."""
    for file in directory.glob("*.crt"):
        with suppress(ConfigError):
            if read_certificates(file)[0].role == "node":
                return True
    return False


def read_certificates(file: Path) -> list[CertificateFacts]:
    """What the certificates in a PEM file say.

    Raises:
        ConfigError: the file can't be read, or holds none.
    """
    return [_facts(certificate) for certificate in read_pem(file)]


def _facts(certificate: x509.Certificate) -> CertificateFacts:
    is_authority = any(isinstance(one.value, x509.BasicConstraints) and one.value.ca for one in certificate.extensions)
    return CertificateFacts(
        name=_common_name(certificate.subject),
        role=Certificate.decode(pem_blocks(pem(certificate))[0]).role,
        issuer=_common_name(certificate.issuer),
        hosts=hosts_of(certificate),
        starts=certificate.not_valid_before_utc,
        ends=certificate.not_valid_after_utc,
        is_authority=is_authority,
    )


def _common_name(name: x509.Name) -> str:
    attributes = name.get_attributes_for_oid(NameOID.COMMON_NAME)
    return str(attributes[-1].value) if attributes else name.rfc4514_string()


def check_name(name: str) -> None:
    """Raise `ConfigError` for what can't name a certificate and its files."""
    if _NAME.fullmatch(name) is None or name in (AUTHORITY, f"site-{AUTHORITY}"):
        raise ConfigError(
            f"{name!r} can't be in a certificate: a letter or digit, then letters, digits, `.`, `_`, `-`; at most 64"
        )


def read_authority(directory: Path) -> Signer:
    """The authority of a directory.

    Raises:
        ConfigError: there is none, or it can't be read.
    """
    files = directory / f"{AUTHORITY}.crt", directory / f"{AUTHORITY}.key"
    for file in files:
        if not file.exists():
            raise ConfigError(
                f"there is no authority in {directory}: {file} is missing",
                hint=f"`tidegate pki init {directory}` makes one",
            )
    return Signer.read(*files)


def _write(
    directory: Path, name: str, certificate: bytes, key: ec.EllipticCurvePrivateKey, *, renew: bool
) -> IssuedCertificate:
    issued = IssuedCertificate(certificate=directory / f"{name}.crt", key=directory / f"{name}.key")
    for file in (issued.certificate, issued.key):
        if file.exists() and not renew:
            raise ConfigError(f"{file} is there already, and is not written over")
    replace_file(issued.key, pem(key), mode=0o600)
    replace_file(issued.certificate, certificate, mode=0o644)
    return issued

"""Creates a certificate authority (CA) in a folder, and issues certificates for components, devices and readers."""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from pathlib import Path
from typing import Final, cast

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from tidegate_admin.trust.ca.folder import CaFolder, KeyPair, is_ca_name, lost_ca_hint
from tidegate_runtime.enrolment.cross_signing import for_clients
from tidegate_runtime.enrolment.signing import SITE_CA_NAME, PublicKey, Signer, hosts_of, new_key, pem, read_pem, to_der
from tidegate_runtime.enrolment.site_list import StoredSiteList
from tidegate_runtime.files import replace_file
from tidegate_runtime.tls.certificates import CA_NAME, ROLES, SUCCESSOR, Certificate, Revocations, pem_block, pem_blocks
from tidegate_runtime.tls.rotations import Step, read_steps
from tidegate_wire.errors import ConfigError

AUTHORITY_DAYS: Final = 3_650
"""A new CA has to be distributed to every machine, so it should be needed rarely."""
CLOCK_SLACK: Final = timedelta(hours=1)
"""Certificates are backdated by this much, for machines whose clock is slow."""
RENEWAL_DAYS: Final = 365
SUCCESSORS_MAX: Final = 120
"""The most renewals to pre-issue for a node or bridge: ten years of certificates that last three months."""

_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")
"""The same pattern as for edge ids. X.509 allows 64 characters."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CertificateFacts:
    """The details of a certificate."""

    name: str
    role: str | None
    issuer: str
    hosts: tuple[str, ...]
    """The DNS names and IP addresses that it is valid for as a server."""
    starts: datetime
    ends: datetime
    is_authority: bool


def make_authority(directory: Path, *, name: str = CA_NAME, days: float = AUTHORITY_DAYS) -> Path:
    """Create a CA in a directory, creating that too if needed, and return the path of the CA's certificate.

    Raises:
        ConfigError: the directory already has a CA.
        OSError: the directory can't be written to.
    """
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    now = datetime.now(UTC)
    made = Signer.new(name, starts=now - CLOCK_SLACK, ends=now + timedelta(days=days))
    return _write(CaFolder(directory).ca, pem(made.certificate), made.key, renew=False).certificate


def site_authority(directory: Path) -> Path:
    """Return the file of the site CA, with which bridges sign the certificates of sites. Create it if it is missing.

    Raises:
        ConfigError, OSError: as `issue`.
    """
    public, file = CaFolder(directory).site_ca
    if not file.exists():
        own = read_authority(directory).certificate
        made = Signer.new(SITE_CA_NAME, starts=own.not_valid_before_utc, ends=own.not_valid_after_utc)
        replace_file(public, pem(for_clients(made)), mode=0o644)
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
) -> KeyPair:
    """Issue a certificate: write `NAME.crt` and `NAME.key` into the CA's folder, and return their paths.

    Args:
        directory: The CA's folder.
        name: The certificate's name. For an edge, it must be the edge's id.
        hosts: The DNS names and IP addresses that clients connect to; none for a client certificate.
        days: How long it is valid, unless the CA expires first.
        starts: The start of its validity. By default that is now, or `earliest_start` if sites may verify it.
        renew: Replace the existing files. `hosts` and `role` default to those of the old certificate.
        role: Its role on the core. A node's or bridge's file also holds its future renewals, encrypted.

    Raises:
        ConfigError: there is no CA, the name is invalid, or the files exist without `renew` or are missing with it.
        OSError: the directory can't be written to.
    """
    check_name(name)
    if role not in (None, *ROLES):
        raise ConfigError(
            f"--role: {role!r} is not one of {', '.join(ROLES)}", hint="leave out --role for devices and consumers"
        )
    if role not in (None, "edge") and not renew and CaFolder(directory).has_site(name):
        raise ConfigError(f"the name {name} belongs to a site", hint="choose another name")
    authority, files = read_authority(directory), CaFolder(directory).issued(name)
    if renew:
        before = read_certificates(files.certificate)[0]
        hosts, role = hosts or before.hosts, role or before.role
    if role == "node" and not hosts:
        raise ConfigError("a node's certificate needs a host, or clients can't verify the node", hint="give --host")
    if not is_server(hosts, role):
        authority = _for_clients(authority, directory)
    key, counted_from = new_key(), starts or datetime.now(UTC)
    if starts is None and hosts and role in (None, "bridge"):
        starts = earliest_start(authority, StoredSiteList(CaFolder(directory).site_list).revoked, name) + CLOCK_SLACK
    content = certify(
        authority,
        directory,
        name,
        key.public_key(),
        hosts=hosts,
        days=days,
        starts=starts or counted_from,
        role=role,
        counted_from=counted_from,
    )
    return _write(files, content, key, renew=renew)


def earliest_start(authority: Signer, revoked: Revocations, name: str) -> datetime:
    """Return the start time for a certificate that a site verifies, because a site's clock may be months slow.

    That is the start of the CA. A revocation covers the earlier start times, so the certificate starts after it.
    """
    starts_s = max(authority.certificate.not_valid_before_utc.timestamp(), revoked.latest_s(name) + 1)
    return min(datetime.fromtimestamp(starts_s, UTC), datetime.now(UTC) - CLOCK_SLACK)


def is_server(hosts: Sequence[str], role: str | None) -> bool:
    """Whether clients verify such a certificate, so that it stays with the old CA until that is retired."""
    return bool(hosts) or role in ("node", "bridge")


def _for_clients(authority: Signer, directory: Path) -> Signer:
    """During a rotation, a client's certificate comes from the new CA, so that it survives the retirement."""
    folder = CaFolder(directory)
    steps = read_steps(folder.rotations)
    return read_next_authorities(folder, steps[-1])[0] if steps and steps[-1].introduces else authority


def read_next_authorities(folder: CaFolder, step: Step) -> list[Signer]:
    """Load the new CA and site CA of a rotation. Raises `ConfigError` if their file is missing, damaged or another."""
    try:
        signers = Signer.read_all(folder.next_ca)
        if [to_der(one.certificate) for one in signers] != list(step.new[:2]):
            raise ConfigError(f"{folder.next_ca} is not from this rotation")  # noqa: TRY301 # for the same hint
    except ConfigError as error:
        hint = "mount its drive, or copy the file back"
        if step.introduces:
            hint += "; if it is lost, run `tidegate pki rotate --abandon`"
        raise ConfigError(f"the new CA's key is needed, but {error}", hint=hint) from error
    return signers


def renewal_days(before: CertificateFacts) -> int:
    """Return the lifetime of a certificate's replacement. The one of a server's operator lasts as long as the CA."""
    is_lasting = before.role == "admin" and before.ends - before.starts > timedelta(days=2 * RENEWAL_DAYS)
    return AUTHORITY_DAYS if is_lasting else RENEWAL_DAYS


def renew_if_expired(directory: Path, name: str) -> bool:
    """If `NAME.crt` in the CA's folder has expired, sign it again, and return whether it had. Errors: as `issue`."""
    if read_pem(CaFolder(directory).issued(name).certificate)[0].not_valid_after_utc > datetime.now(UTC):
        return False
    sign_again(read_authority(directory), directory, name)
    return True


def sign_again(authority: Signer, directory: Path, name: str, more_hosts: Sequence[str] = ()) -> None:
    """Replace `NAME.crt` with a certificate for the same key, role and hosts, plus `more_hosts`. Errors: as `issue`.

    The start time is kept too, so a revocation of the old certificate also covers the new one.
    """
    file, now = CaFolder(directory).issued(name).certificate, datetime.now(UTC)
    if authority.certificate.not_valid_after_utc <= now:
        raise ConfigError(f"the CA in {directory} has expired", hint="replace it with `tidegate pki rotate`")
    key, before = cast("PublicKey", read_pem(file)[0].public_key()), read_certificates(file)[0]
    content = certify(
        authority,
        directory,
        name,
        key,
        hosts=list(dict.fromkeys([*before.hosts, *more_hosts])),
        days=renewal_days(before),
        starts=before.starts + CLOCK_SLACK,
        role=before.role,
        counted_from=now,
    )
    replace_file(file, content, mode=0o644)


def certify(
    authority: Signer,
    directory: Path,
    name: str,
    key: PublicKey,
    *,
    hosts: Sequence[str],
    days: float,
    starts: datetime,
    role: str | None,
    counted_from: datetime | None = None,
) -> bytes:
    """Return the content of the certificate file for a public key. The arguments and errors are those of `issue`.

    `days` are counted from `counted_from`, or else from `starts`.
    """
    lifetime = timedelta(days=days)
    ends = [(counted_from or starts) + lifetime]
    if role in ("node", "bridge"):
        while len(ends) <= SUCCESSORS_MAX and ends[-1] < authority.certificate.not_valid_after_utc:
            ends.append(ends[-1] + lifetime / 3)
    series = [  # all have the same start time, so that one revocation covers them all
        authority.certify(name, key, starts=starts - CLOCK_SLACK, ends=end, hosts=hosts, role=role) for end in ends
    ]
    successors = _sealed(series, lifetime, site_authority(directory)) if series[1:] else ()
    return pem(series[0]) + b"".join(successors)


def _sealed(series: Sequence[x509.Certificate], lifetime: timedelta, site_ca_file: Path) -> Iterator[bytes]:
    site_ca = Signer.read(site_ca_file, site_ca_file)
    for before, successor in pairwise(series):
        due = before.not_valid_after_utc - lifetime * 2 / 3
        yield pem_block(site_ca.seal(successor, of=before, due_s=int(due.timestamp())), SUCCESSOR)


def has_node(directory: Path) -> bool:
    """Whether this CA has issued a certificate with the role `node`."""
    folder = CaFolder(directory)
    return "node" in map(folder.role_of, folder.issued_names())


def issue_for_device(
    authority: Signer, directory: Path, site: str, device: str, *, days: float, revoked: Revocations | None = None
) -> None:
    """Write a new key and certificate for a site's device. Raises `OSError` if the folder can't be written.

    `revoked` are the revocations in the folder, which a caller with many devices reads once.
    """
    folder, key = CaFolder(directory), new_key()
    starts = earliest_start(authority, revoked or StoredSiteList(folder.site_list).revoked, f"{site}/{device}")
    ends = datetime.now(UTC) + timedelta(days=days)
    signer = _for_clients(authority, directory)
    certificate = signer.certify(device, key.public_key(), starts=starts, ends=ends, device_of=site)
    folder.add_site(site)
    _write(folder.device(site, device), pem(certificate), key, renew=True)


def read_certificates(file: Path) -> list[CertificateFacts]:
    """Return the details of each certificate in a PEM file.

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
    """Raise `ConfigError` if the name can't be used for a certificate and its files."""
    if _NAME.fullmatch(name) is None or is_ca_name(name):
        raise ConfigError(
            f"{name!r} can't be in a certificate: use at most 64 letters, digits, `.`, `_` and `-`, starting with a"
            " letter or digit"
        )


def read_authority(directory: Path) -> Signer:
    """Load the CA in a directory.

    Raises:
        ConfigError: there is none, or it can't be read.
    """
    files = CaFolder(directory).ca
    if not files.certificate.exists():
        hint = f"if the CA's folder is elsewhere, name it with --dir; `tidegate pki init {directory}` makes a new CA"
        raise ConfigError(
            f"there is no CA in {directory}: {files.certificate} is missing",
            hint=lost_ca_hint() if directory.is_symlink() else hint,
        )
    if not files.key.exists():
        raise ConfigError(
            f"this command needs the CA's key, and {files.key} is not there",
            hint="if you moved the key off this machine, mount its drive or copy it back for this command",
        )
    return Signer.read(*files)


def _write(issued: KeyPair, certificate: bytes, key: ec.EllipticCurvePrivateKey, *, renew: bool) -> KeyPair:
    for file in issued:
        if file.exists() and not renew:
            raise ConfigError(f"{file} already exists, and was not overwritten")
    replace_file(issued.key, pem(key), mode=0o600)
    replace_file(issued.certificate, certificate, mode=0o644)
    return issued

"""Signs and verifies what a CA issues: certificates, and statements such as join tokens and revocations.

A statement is `BODY.SIGNATURE` in URL-safe base64, with a JSON body. Because it is signed, it can travel through
untrusted hands and streams.
"""

import base64
import hashlib
import ipaddress
import json
import os
import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from datetime import datetime
from functools import lru_cache
from pathlib import Path
from typing import Final, Literal, Self, cast

from cryptography import x509
from cryptography.exceptions import InvalidSignature, InvalidTag, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from tidegate_runtime.tls.certificates import DEVICE_OF, ROLE, pem_blocks
from tidegate_runtime.tls.rotations import Step, trusted_after
from tidegate_wire.errors import ConfigError, RefusedError

PublicKey = ec.EllipticCurvePublicKey | rsa.RSAPublicKey
type Kind = (
    Literal["join", "enrol", "revoke", "remove", "list", "sync", "version", "node", "bridge", "rotate"]
    | Literal["reusable", "approve", "reserve", "replace"]  # `site_list` explains these
)

SITE_CA_NAME: Final = "Tidegate sites"
DEVICE_CA_NAME: Final = "Tidegate devices"
"""After a rotation, the number of the generation follows these names."""

_PURPOSE: Final = b"tidegate statement 1\0"
"""A prefix for domain separation, so that a certificate's signature can't pass for a statement's, or the reverse."""
_ECDSA: Final = ec.ECDSA(hashes.SHA256())
_REMEMBERED_MAX: Final = 64
"""The record of each site that joins with a reusable token holds that token. It is parsed and verified only once."""
_NONCE_BYTES: Final = 12
_TIME_S_MAX: Final = 2**37
"""The latest time that is accepted. It is in the year 6325, which `datetime` can still represent."""
_DNS_NAME: Final = re.compile(r"(\*\.)?[\w-]{1,63}(\.[\w-]{1,63})*\.?", re.ASCII)


@dataclass(frozen=True, slots=True, kw_only=True)
class Statement:
    """A token, revocation or request that the CA signs. Times are Unix time by the CA's clock."""

    kind: Kind
    expires_s: int
    """A bridge accepts the statement until this time. A revocation that was accepted is permanent."""
    name: str = ""
    starts_s: int = 0
    """For `join`, the start time of the site's certificates, including renewals.

    For `revoke`, certificates that start at or before this time are revoked. For `version`, a time when the cluster had
    every record of the CA's folder.
    """
    hosts: Sequence[str] = ()
    join: str = ""
    uplink: str = ""
    authority: str = ""
    """The `fingerprint` of the CA's certificate."""
    nonce: str = ""
    step: int = 0
    old: Sequence[str] = ()
    new: Sequence[str] = ()
    """For `rotate`, the fields of a `Step`, with the certificates in base64."""
    uses: int = 0
    labels: Sequence[str] = ()
    approve: bool = False
    by_serial: bool = False
    """For `reusable`, the options of `tidegate site token`."""

    @property
    def restored_from_s(self) -> int | None:
        """For a `version` that a restored server has signed, the time of the last version in its backup."""
        return int(self.nonce) if self.kind == "version" and self.nonce.isdecimal() else None

    def as_restored_from(self, version_s: int) -> Self:
        """Set `restored_from_s`. It travels in the field `nonce`, because earlier releases reject a new field."""
        return replace(self, nonce=str(version_s))

    @classmethod
    @lru_cache(maxsize=_REMEMBERED_MAX)
    def unverified(cls, text: str) -> Self:
        """Parse a statement without verifying its signature.

        Raises:
            RefusedError: the text is not a statement.
        """
        try:
            return cls(**json.loads(_split(text)[0]))._checked()
        except (ValueError, TypeError, RecursionError) as error:
            raise RefusedError("this is not a token from `tidegate site add`", hint="copy the whole line") from error

    def _checked(self) -> Self:
        texts: list[object] = [self.kind, self.name, self.join, self.uplink, self.authority, self.nonce, *self.hosts]
        times_s: list[object] = [self.expires_s, self.starts_s, self.uses]
        if not all(isinstance(text, str) and text.isprintable() for text in texts):
            raise TypeError("a field is not a string")
        if not all(isinstance(time_s, int) and 0 <= time_s <= _TIME_S_MAX for time_s in times_s):
            raise TypeError("a field is not a time")
        return self

    @classmethod
    def verified(cls, text: str, authorities: Sequence[x509.Certificate]) -> Self:
        """Parse a statement and verify that one of the CAs signed it.

        Raises:
            RefusedError: none of them signed it.
        """
        if any(_has_stated(authority, text) for authority in authorities):
            return cls.unverified(text)
        raise RefusedError("this is not signed by a CA in tls_authorities", hint="copy the whole line")


@lru_cache(maxsize=_REMEMBERED_MAX)
def _has_stated(authority: x509.Certificate, text: str) -> bool:
    if isinstance(key := authority.public_key(), ec.EllipticCurvePublicKey):
        with suppress(ValueError, InvalidSignature):
            body, signature = _split(text)
            key.verify(signature, _PURPOSE + body, _ECDSA)
            return True
    return False


@dataclass(frozen=True, slots=True)
class Signer:
    """A CA certificate with its private key."""

    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey

    @classmethod
    def new(cls, name: str, *, starts: datetime, ends: datetime) -> Self:
        """Create a self-signed CA that can't sign other CAs."""
        key, subject = new_key(), _subject(name, None)
        builder = _builder(subject, key.public_key(), starts, ends, is_authority=True)
        return cls(_signed(builder, subject, key), key)

    @classmethod
    def read(cls, certificate_file: Path, key_file: Path) -> Self:
        """Load a CA from two PEM files, or from one file that has both.

        Raises:
            ConfigError: the files can't be read, or the key does not match the certificate.
        """
        certificate, key = read_pem(certificate_file)[0], read_key(key_file)
        if certificate.public_key() != key.public_key():
            raise ConfigError(f"{key_file} is not the key of {certificate_file}")
        return cls(certificate, key)

    @classmethod
    def read_all(cls, file: Path) -> list[Self]:
        """Load the CAs of a file in which each certificate is followed by its key. Errors: as `read`."""
        first = cls.read(file, file)
        try:
            blocks = pem_blocks(file.read_bytes(), "PRIVATE KEY")[1:]
            keys = [cast("ec.EllipticCurvePrivateKey", serialization.load_der_private_key(one, None)) for one in blocks]
        except ValueError as error:
            raise ConfigError(f"{file} holds a damaged key") from error
        return [first, *map(cls, read_pem(file)[1:], keys, strict=False)]

    def for_devices(self) -> Signer:
        """Derive a site CA's device CA. It has the same key, but trusting one does not imply trusting the other."""
        own = self.certificate
        generation = own.subject.rfc4514_string().partition(SITE_CA_NAME)[2]
        subject = _subject(DEVICE_CA_NAME + generation, None)
        times = own.not_valid_before_utc, own.not_valid_after_utc
        builder = _builder(subject, self.key.public_key(), *times, is_authority=True)
        return Signer(_signed(builder, subject, self.key), self.key)

    def certify(
        self,
        name: str,
        key: PublicKey,
        *,
        starts: datetime,
        ends: datetime,
        hosts: Sequence[str] = (),
        device_of: str | None = None,
        role: str | None = None,
    ) -> x509.Certificate:
        """Issue a certificate, which expires no later than the CA.

        Raises:
            ConfigError: one of the hosts is neither a DNS name nor an IP address.
        """
        ends = min(ends, self.certificate.not_valid_after_utc)
        unit = DEVICE_OF + device_of if device_of else role and ROLE + role
        builder = _builder(_subject(name, unit), key, starts, ends, is_authority=False)
        if hosts:
            names = [host_name(host) for host in hosts]
            # mbedTLS 2, as on an ESP32, compares the host only with DNS names, even if the host is an address.
            names += [x509.DNSName(str(name.value)) for name in names if isinstance(name, x509.IPAddress)]
            builder = builder.add_extension(x509.SubjectAlternativeName(dict.fromkeys(names)), critical=False)
        uses = [*([] if device_of else [ExtendedKeyUsageOID.SERVER_AUTH]), ExtendedKeyUsageOID.CLIENT_AUTH]
        builder = builder.add_extension(x509.ExtendedKeyUsage(uses), critical=False)
        return _signed(builder, self.certificate.subject, self.key)

    def certify_ca(self, ca: x509.Certificate, *, subject: x509.Name, issuer: x509.Name) -> x509.Certificate:
        """Sign a CA's key and validity under other names, without a limit on the path length."""
        key, times = cast("PublicKey", ca.public_key()), (ca.not_valid_before_utc, ca.not_valid_after_utc)
        return _signed(_builder(subject, key, *times, is_authority=True, path_length=None), issuer, self.key)

    def has_issued(self, certificate: x509.Certificate) -> bool:
        """Whether this CA signed the certificate."""
        return has_issued(self.certificate, certificate)

    def state(self, statement: Statement) -> str:
        """Sign a statement and return its text form."""
        body = json.dumps({key: value for key, value in asdict(statement).items() if value}, separators=(",", ":"))
        return f"{_text(body.encode())}.{_text(self.key.sign(_PURPOSE + body.encode(), _ECDSA))}"

    def seal(self, successor: x509.Certificate, *, of: x509.Certificate, due_s: int) -> bytes:
        """Encrypt a renewal. Only the holder of this key can release it, to the owner of `of`, from `due_s` on."""
        nonce = os.urandom(_NONCE_BYTES)
        return nonce + self._cipher().encrypt(nonce, due_s.to_bytes(8) + to_der(successor), pem(of))

    def unseal(self, sealed_hex: str, *, of: x509.Certificate) -> tuple[x509.Certificate, int]:
        """Decrypt a renewal, and return it with the time when it is due.

        Raises:
            RefusedError: it was sealed with another key or for another certificate, or is damaged.
        """
        try:
            sealed = bytes.fromhex(sealed_hex)
            content = self._cipher().decrypt(sealed[:_NONCE_BYTES], sealed[_NONCE_BYTES:], pem(of))
        except (ValueError, InvalidTag) as error:
            raise RefusedError(
                "the certificate's successor is damaged, or was sealed for another site_authority",
                hint="issue new files with `tidegate pki issue NAME --renew`",
            ) from error
        return x509.load_der_x509_certificate(content[8:]), int.from_bytes(content[:8])

    def _cipher(self) -> AESGCM:
        secret = self.key.private_numbers().private_value.to_bytes((self.key.key_size + 7) // 8)
        return AESGCM(HKDF(hashes.SHA256(), 32, salt=None, info=b"tidegate successors 1").derive(secret))


def has_issued(authority: x509.Certificate, certificate: x509.Certificate) -> bool:
    """Whether the CA signed the certificate."""
    try:
        certificate.verify_directly_issued_by(authority)
    except ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm:
        return False
    return True


def has_signed(authority: x509.Certificate, certificate: x509.Certificate) -> bool:
    """Whether the CA's key signed the certificate, under any name. A cross-signed CA has two."""
    key = authority.public_key()
    if isinstance(key, ec.EllipticCurvePublicKey):
        with suppress(InvalidSignature):
            key.verify(certificate.signature, certificate.tbs_certificate_bytes, _ECDSA)
            return True
    return False


def new_key() -> ec.EllipticCurvePrivateKey:
    """Generate a key on the curve P-256, which even the smallest devices support."""
    return ec.generate_private_key(ec.SECP256R1())


def pem(item: x509.Certificate | ec.EllipticCurvePrivateKey | PublicKey) -> bytes:
    """Encode a certificate or key as PEM."""
    encoding = serialization.Encoding.PEM
    if isinstance(item, x509.Certificate):
        return item.public_bytes(encoding)
    if isinstance(item, PublicKey):
        return item.public_bytes(encoding, serialization.PublicFormat.SubjectPublicKeyInfo)
    return item.private_bytes(encoding, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())


def fingerprint(item: x509.Certificate | PublicKey) -> str:
    """Return the SHA-256 of the item's PEM encoding."""
    return _text(hashlib.sha256(pem(item)).digest())


def read_pem(file: Path) -> list[x509.Certificate]:
    """The certificates of a file.

    Raises:
        ConfigError: it can't be read, or holds none.
    """
    try:
        return x509.load_pem_x509_certificates(file.read_bytes())
    except OSError as error:
        raise ConfigError(f"{file} can't be read: {error.strerror}") from error
    except ValueError as error:
        raise ConfigError(f"{file} holds no certificate in PEM (text that begins with -----BEGIN)") from error


def read_trusted(authorities: Path, steps: Sequence[Step]) -> list[x509.Certificate]:
    """Return a file's CAs after the steps of rotations. Errors: as `read_pem`."""
    configured = map(to_der, read_pem(authorities))
    return [x509.load_der_x509_certificate(one) for one in trusted_after(configured, steps)]


def to_der(certificate: x509.Certificate) -> bytes:
    """Encode a certificate as DER."""
    return certificate.public_bytes(serialization.Encoding.DER)


def read_key(file: Path) -> ec.EllipticCurvePrivateKey:
    """Load a private key from a PEM file.

    Raises:
        ConfigError: the file can't be read, or has no unencrypted elliptic-curve key.
    """
    try:
        with suppress(ValueError, TypeError):
            key = serialization.load_pem_private_key(file.read_bytes(), password=None)
            if isinstance(key, ec.EllipticCurvePrivateKey):
                return key
    except OSError as error:
        raise ConfigError(f"{file} can't be read: {error.strerror}") from error
    raise ConfigError(f"{file} holds no key that Tidegate made")


def hosts_of(certificate: x509.Certificate) -> tuple[str, ...]:
    """Return the DNS names and IP addresses that a certificate is valid for."""
    lists = (one.value for one in certificate.extensions if isinstance(one.value, x509.SubjectAlternativeName))
    return tuple(dict.fromkeys(str(name.value) for names in lists for name in names))


def host_name(text: str) -> x509.GeneralName:
    """Convert an IP address or a DNS name to a subject alternative name.

    Raises:
        ConfigError: it is neither.
    """
    with suppress(ValueError):
        return x509.IPAddress(ipaddress.ip_address(text))
    if _DNS_NAME.fullmatch(text) is None:
        raise ConfigError(f"{text!r} is not a host: give a DNS name or an address, without a port")
    return x509.DNSName(text)


def _subject(name: str, unit: str | None) -> x509.Name:
    units = [x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, unit)] if unit else []
    return x509.Name([*units, x509.NameAttribute(NameOID.COMMON_NAME, name)])


def _builder(
    subject: x509.Name,
    key: PublicKey,
    starts: datetime,
    ends: datetime,
    *,
    is_authority: bool,
    path_length: int | None = 0,
) -> x509.CertificateBuilder:
    usage = x509.KeyUsage(
        digital_signature=not is_authority,
        key_cert_sign=is_authority,
        crl_sign=is_authority,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(starts)
        .not_valid_after(ends)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
        .add_extension(x509.BasicConstraints(is_authority, path_length if is_authority else None), critical=True)
        .add_extension(usage, critical=True)
    )


def _signed(builder: x509.CertificateBuilder, issuer: x509.Name, key: ec.EllipticCurvePrivateKey) -> x509.Certificate:
    issuer_id = x509.AuthorityKeyIdentifier.from_issuer_public_key(key.public_key())
    return builder.issuer_name(issuer).add_extension(issuer_id, critical=False).sign(key, hashes.SHA256())


def _text(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def _split(text: str) -> tuple[bytes, bytes]:
    body, signature = (base64.urlsafe_b64decode(part + "==") for part in text.split("."))
    return body, signature

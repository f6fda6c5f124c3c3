"""Who a part is in TLS: its certificate and key, and the authorities whose certificates it believes.

Both sides of a connection show a certificate, so TLS is also how a part knows whom it talks to. Files that change are
taken up by new connections, without a restart: certificates are renewed. Where a password says who the client is, the
listener alone shows one: `TlsCertificate` is that listener, `TlsTrust` its client.

A certificate that is out of date, or not valid yet, is no reason not to start: a machine without a clock of its own
wakes up in the past, and an edge has to take events meanwhile. The other side refuses it until the time is right;
`TlsIdentity.validity` says so beforehand.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeAlias, TypeVar

import structlog

from tidegate_wire.errors import ConfigError
from tidegate_wire.files import file_stamp

_PEM_CERTIFICATE: Final = b"-----BEGIN CERTIFICATE-----"
_PEM_KEY: Final = b"PRIVATE KEY-----"
_PEM_ENCRYPTED: Final = b"ENCRYPTED"

_DER_UTC_TIME: Final = 0x17
_DER_VERSION: Final = 0xA0
_DER_BMP_STRING: Final = 0x1E
_DER_COMMON_NAME: Final = bytes.fromhex("550403")

_UNKNOWN_ISSUER: Final = frozenset({18, 19, 20, 21})
"""OpenSSL's codes for a certificate that leads to no authority that we believe."""

_NO_TLS: Final = "it does not speak TLS"
_FAILURES: Final = {
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": "it shows no certificate",
    "HTTP_REQUEST": _NO_TLS,
    "PACKET_LENGTH_TOO_LONG": _NO_TLS,
    "WRONG_VERSION_NUMBER": _NO_TLS,
    "UNSUPPORTED_PROTOCOL": "it speaks no TLS of version 1.2 or later",
    "TLSV13_ALERT_CERTIFICATE_REQUIRED": "it wants a certificate: set tls_certificate, tls_key and tls_authorities",
    "TLSV1_ALERT_UNKNOWN_CA": "it does not believe the authority of our certificate",
    "SSLV3_ALERT_CERTIFICATE_EXPIRED": "it says that our certificate is out of date",
    "SSLV3_ALERT_BAD_CERTIFICATE": "it does not accept our certificate",
    "SSLV3_ALERT_CERTIFICATE_UNKNOWN": "it does not accept our certificate",
}
"""By OpenSSL's names; what is not here is said in its words."""

R = TypeVar("R")

_log = structlog.get_logger()


class IncompleteIdentityError(ConfigError, ValueError):
    """Some of the three files are named, and some are not; a ValueError too, as validators of settings want it."""


class Validity(NamedTuple):
    """The time in which a certificate is valid."""

    starts: datetime
    ends: datetime


@dataclass(frozen=True, slots=True)
class TlsIdentity:
    """The three PEM files of a part: its certificate (and those between it and the authority), the certificate's key,
    and the authorities that it believes.
    """

    certificate: Path
    key: Path
    authorities: Path

    @classmethod
    def of(cls, certificate: Path | None, key: Path | None, authorities: Path | None) -> TlsIdentity | None:
        """The identity that the settings `tls_certificate`, `tls_key` and `tls_authorities` name; None without any.

        Raises:
            IncompleteIdentityError: some are set, and some are not.
        """
        if certificate is None and key is None and authorities is None:
            return None
        if certificate is None or key is None or authorities is None:
            raise IncompleteIdentityError("tls_certificate, tls_key and tls_authorities go together: set all or none")
        return cls(certificate, key, authorities)

    def server_context(self) -> ssl.SSLContext:
        """For a listener: whoever connects has to show a certificate of the authorities. Each handshake looks whether
        the files have changed; files that are wrong by then are logged once, and those before them stay in use.

        Raises:
            ConfigError: a file can't be used; the message says which, and why.
        """
        return _renewing_context(self.certificate, self.key, self.authorities)

    def client_context(self) -> ssl.SSLContext:
        """For one connection to a listener, which has to show a certificate of the authorities for the host name or
        address that is connected to. Ask for a new one for each connection, so that files that changed are used.

        Raises:
            ConfigError: a file can't be used; the message says which, and why.
        """
        context = _context(ssl.PROTOCOL_TLS_CLIENT)
        _show(context, self.certificate, self.key)
        _believe(context, self.authorities)
        return context

    def validity(self) -> Validity:
        """From when until when the certificate is valid.

        Raises:
            ConfigError: it can't be read.
        """
        return self._read_certificate(_validity)

    def name(self) -> str | None:
        """The common name in the certificate, by which `peer_name` knows this part.

        Raises:
            ConfigError: it can't be read.
        """
        return self._read_certificate(_common_name)

    def _read_certificate(self, read: Callable[[bytes], R]) -> R:
        pem = _read("tls_certificate", self.certificate, _PEM_CERTIFICATE).decode("ascii", "replace")
        first = pem[pem.index(ssl.PEM_HEADER) :].partition(ssl.PEM_FOOTER)[0]
        try:
            return read(ssl.PEM_cert_to_DER_cert(first + ssl.PEM_FOOTER))
        except (ValueError, IndexError) as error:
            raise ConfigError(f"tls_certificate: {self.certificate} holds a damaged certificate") from error


@dataclass(frozen=True, slots=True)
class TlsTrust:
    """A client without a certificate of its own. It believes `authorities`; without them, those of the system."""

    authorities: Path | None = None

    def client_context(self) -> ssl.SSLContext:
        """As `TlsIdentity.client_context`."""
        context = _context(ssl.PROTOCOL_TLS_CLIENT)
        if self.authorities is None:
            context.load_default_certs()
        else:
            _believe(context, self.authorities)
        return context


@dataclass(frozen=True, slots=True)
class TlsCertificate:
    """A listener that shows a certificate and asks for none; `peer_name` is None for its connections."""

    certificate: Path
    key: Path

    def server_context(self) -> ssl.SSLContext:
        """As `TlsIdentity.server_context`, but anybody may connect."""
        return _renewing_context(self.certificate, self.key, None)


ClientTls: TypeAlias = TlsIdentity | TlsTrust
ServerTls: TypeAlias = TlsIdentity | TlsCertificate


def client_tls(certificate: Path | None, key: Path | None, authorities: Path | None) -> ClientTls:
    """What the three settings make of a client that is to speak TLS: all of them, the authorities alone, or none.

    Raises:
        IncompleteIdentityError: a certificate or a key is set, and not all the rest.
    """
    identity = TlsIdentity.of(certificate, key, authorities) if certificate or key else None
    return identity or TlsTrust(authorities)


def _renewing_context(certificate: Path, key: Path, authorities: Path | None) -> ssl.SSLContext:
    files = [path for path in (certificate, key, authorities) if path is not None]

    def make() -> ssl.SSLContext:
        context = _context(ssl.PROTOCOL_TLS_SERVER)
        context.num_tickets = 0
        _show(context, certificate, key)
        if authorities is not None:
            _believe(context, authorities)
        return context

    stamps = [file_stamp(path) for path in files]
    first = current = make()

    def renew(connection: ssl.SSLSocket | ssl.SSLObject, _name: str | None, _context: ssl.SSLContext) -> None:
        nonlocal stamps, current
        stamps_now = [file_stamp(path) for path in files]
        if stamps_now != stamps:
            stamps = stamps_now
            try:
                current = make()
            except ConfigError as error:
                _log.warning("tls_files_not_taken", reason=str(error))
            else:
                _log.info("tls_files_taken", certificate=str(certificate))
        connection.context = current

    first.sni_callback = renew  # OpenSSL calls it for every handshake, whether a name was sent or not
    return first


def _context(protocol: ssl._SSLMethod) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    # Every connection shows its certificate; none goes on from what an earlier one had shown.
    context.options |= ssl.OP_NO_TICKET | ssl.OP_NO_RENEGOTIATION
    return context


def _show(context: ssl.SSLContext, certificate: Path, key: Path) -> None:
    _read("tls_certificate", certificate, _PEM_CERTIFICATE)
    if _PEM_ENCRYPTED in _read("tls_key", key, _PEM_KEY):
        raise ConfigError(f"tls_key: {key} has a passphrase, and nobody is there to type it; write it without")
    try:
        context.load_cert_chain(certificate, key)
    except ssl.SSLError as error:
        if error.reason == "KEY_VALUES_MISMATCH":
            raise ConfigError(f"tls_key: {key} is not the key of {certificate}") from error
        raise ConfigError(f"tls_certificate, tls_key: {certificate} and {key}: {error.reason}") from error


def _believe(context: ssl.SSLContext, authorities: Path) -> None:
    _read("tls_authorities", authorities, _PEM_CERTIFICATE)
    context.verify_mode = ssl.CERT_REQUIRED
    try:
        context.load_verify_locations(authorities)
    except ssl.SSLError as error:
        raise ConfigError(f"tls_authorities: {authorities} can't be read: {error.reason}") from error


def peer_name(transport: asyncio.BaseTransport) -> str | None:
    """The common name in the certificate that the other side of a connection has shown, empty where it has none; None
    without TLS, and where none was asked for.
    """
    certificate: dict[str, Any] | None = transport.get_extra_info("peercert")
    if certificate is None:
        return None
    names = [value for part in certificate.get("subject", ()) for key, value in part if key == "commonName"]
    return names[-1] if names else ""


def tls_failure(error: ssl.SSLError) -> str:
    """Why there is no TLS connection to the other side ("it"), in words for people."""
    if isinstance(error, ssl.SSLCertVerificationError):
        if error.verify_code in _UNKNOWN_ISSUER:
            return "its certificate is not of an authority in tls_authorities"
        return f"its certificate is not accepted: {error.verify_message.rstrip('.')}"
    return _FAILURES.get(error.reason or "", f"TLS: {error.reason or error}")


def _read(setting: str, path: Path, marker: bytes) -> bytes:
    try:
        content = path.read_bytes()
    except OSError as error:
        raise ConfigError(f"{setting}: {path} can't be read: {error.strerror}") from error
    if marker not in content:
        what = "key" if marker is _PEM_KEY else "certificate"
        raise ConfigError(f"{setting}: {path} holds no {what} in PEM (text that begins with -----BEGIN)")
    return content


# What a certificate in DER says; Python's ssl says it of the other side's certificates alone.


def _validity(der: bytes) -> Validity:
    _, at, _ = _der_element(der, _validity_begin(der))
    tag, start, end = _der_element(der, at)
    starts = _der_time(tag, der[start:end])
    tag, start, end = _der_element(der, end)
    return Validity(starts, _der_time(tag, der[start:end]))


def _common_name(der: bytes) -> str | None:
    _, _, at = _der_element(der, _validity_begin(der))
    _, at, subject_end = _der_element(der, at)
    name = None
    while at < subject_end:  # the last one counts, as in `peer_name`
        _, part, at = _der_element(der, at)
        while part < at:
            _, start, part = _der_element(der, part)
            _, start, end = _der_element(der, start)
            if der[start:end] == _DER_COMMON_NAME:
                tag, start, end = _der_element(der, end)
                name = der[start:end].decode("utf-16-be" if tag == _DER_BMP_STRING else "utf-8", "replace")
    return name


def _validity_begin(der: bytes) -> int:
    _, at, _ = _der_element(der, 0)  # Certificate
    _, at, _ = _der_element(der, at)  # TBSCertificate
    tag, _, end = _der_element(der, at)
    if tag == _DER_VERSION:
        at = end
    for _field in ("serialNumber", "signature", "issuer"):
        _, _, at = _der_element(der, at)
    return at


def _der_element(der: bytes, at: int) -> tuple[int, int, int]:
    """An element's tag, and where its content begins and ends."""
    length, start = der[at + 1], at + 2
    if length & 0x80:
        start += length & 0x7F
        length = int.from_bytes(der[at + 2 : start], "big")
    return der[at], start, start + length


def _der_time(tag: int, content: bytes) -> datetime:
    form = "%y%m%d%H%M%SZ" if tag == _DER_UTC_TIME else "%Y%m%d%H%M%SZ"
    return datetime.strptime(content.decode("ascii"), form).replace(tzinfo=UTC)

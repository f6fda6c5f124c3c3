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
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeAlias

import structlog

from tidegate_runtime.address import Address
from tidegate_runtime.files import file_stamp
from tidegate_runtime.tls.certificates import REVOKED, Certificate, Serial, pem_blocks, revoked_serials
from tidegate_wire.errors import ConfigError

_PEM_CERTIFICATE: Final = b"-----BEGIN CERTIFICATE-----"
_PEM_KEY: Final = b"PRIVATE KEY-----"
_PEM_ENCRYPTED: Final = b"ENCRYPTED"

_HANDSHAKE_RECORD: Final = 22
_CERTIFICATE_MESSAGE: Final = 11
_NO_CHECK_TIME: Final = 0x200000
"""OpenSSL's X509_V_FLAG_NO_CHECK_TIME, for which ssl has no name."""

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

_files_in_use: Final[dict[Path, bool]] = {}
"""Files of certificates that this process has shown (True), or believes as authorities (False)."""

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
    site_authority: Path | None = None
    """One more, believed of those who connect to this part, and never of those to whom it connects."""
    edge: str | None = field(default=None, compare=False)
    """At a listener for devices, the id of its edge."""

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
        authorities = [*filter(None, (self.authorities, self.site_authority))]
        return ListenerContext.of(self.certificate, self.key, authorities, edge=self.edge)

    def client_context(self) -> ssl.SSLContext:
        """For one connection to a listener, which has to show a certificate of the authorities for the host name or
        address that is connected to. Ask for a new one for each connection, so that files that changed are used.

        Raises:
            ConfigError: a file can't be used; the message says which, and why.
        """
        context = _harden(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
        _show(context, self.certificate, self.key)
        _believe(context, self.authorities)
        return context

    def validity(self) -> Validity:
        """From when until when the certificate is valid.

        Raises:
            ConfigError: it can't be read.
        """
        certificate = read_certificate(self.certificate)
        return Validity(certificate.starts, certificate.ends)

    def name(self) -> str | None:
        """The common name in the certificate, by which `peer_name` knows this part.

        Raises:
            ConfigError: it can't be read.
        """
        return read_certificate(self.certificate).name


@dataclass(frozen=True, slots=True)
class TlsTrust:
    """A client without a certificate of its own. It believes `authorities`; without them, those of the system."""

    authorities: Path | None = None

    def client_context(self) -> ssl.SSLContext:
        """As `TlsIdentity.client_context`."""
        context = _harden(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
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
        return ListenerContext.of(self.certificate, self.key, ())


ClientTls: TypeAlias = TlsIdentity | TlsTrust
ServerTls: TypeAlias = TlsIdentity | TlsCertificate


def client_tls(certificate: Path | None, key: Path | None, authorities: Path | None) -> ClientTls:
    """What the three settings make of a client that is to speak TLS: all of them, the authorities alone, or none.

    Raises:
        IncompleteIdentityError: a certificate or a key is set, and not all the rest.
    """
    identity = TlsIdentity.of(certificate, key, authorities) if certificate or key else None
    return identity or TlsTrust(authorities)


class ListenerContext(ssl.SSLContext):
    """A listener's context: it follows its files, and knows whom to refuse although OpenSSL has nothing against it."""

    _certificate: Path
    _key: Path
    _authorities: Sequence[Path]
    _further: str
    _edge: str | None
    _is_lenient: bool
    _stamps: list[object]
    _current: ssl.SSLContext
    _own: Certificate
    _listed: frozenset[Serial]

    @classmethod
    def of(
        cls,
        certificate: Path,
        key: Path,
        authorities: Sequence[Path],
        *,
        lenient: bool = False,
        further: str = "",
        edge: str | None = None,
    ) -> ListenerContext:
        """Without `authorities` no certificate is asked for. A `lenient` listener lets in who shows none, or one that
        is out of date or revoked: what is behind it has to ask for the `objection` itself. `further` is an
        authority in PEM that stands in no file. `edge` is the id of the edge whose devices connect here.

        Raises:
            ConfigError: a file can't be used.
        """
        self = cls(ssl.PROTOCOL_TLS_SERVER)
        self._certificate, self._key, self._authorities, self._is_lenient = certificate, key, authorities, lenient
        self._further, self._edge, self._stamps = further, edge, self._stamps_now()
        self._fill(self)
        self._take_files()
        self.sni_callback = self._begin_handshake  # OpenSSL calls it whether a name was sent or not
        return self

    @property
    def is_lenient(self) -> bool:
        """See `of`."""
        return self._is_lenient

    def refresh(self) -> object:
        """Take up files that changed; returns what differs whenever `objection` may."""
        stamps = self._stamps_now()
        if stamps != self._stamps:
            self._stamps = stamps
            try:
                self._take_files()
            except ConfigError as error:
                _log.warning("tls_files_not_taken", reason=str(error))
            else:
                _log.info("tls_files_taken", certificate=str(self._certificate))
        return stamps, REVOKED.version

    def is_revoked(self, shown: Certificate) -> bool:
        """By a list in the authorities' files, or by its name."""
        return shown.serial in self._listed or REVOKED.has(shown.full_name, shown.starts.timestamp())

    def objection(self, shown: Certificate) -> str | None:
        """Why a certificate of the authorities does not open this listener; None: it does."""
        if self.is_revoked(shown):
            return "its certificate is revoked"
        own = self._own
        edge_names = (own.name, self._edge) if self._edge is not None or own.role in (None, "edge") else ()
        if shown.device_of is not None and shown.device_of not in edge_names:
            return f"its certificate is that of a device, and opens {shown.device_of} alone"
        if self._edge is not None or own.role == "edge":
            if shown.role == "edge" and shown.name not in edge_names:
                return "its certificate is that of an edge, and opens no other edge"
            if shown.role in ("node", "bridge"):
                return f"its certificate is that of a {shown.role}, and opens no edge"
        return None

    def _stamps_now(self) -> list[object]:
        return [file_stamp(path) for path in (self._certificate, self._key, *self._authorities)]

    def _take_files(self) -> None:
        listed: frozenset[Serial] = frozenset()
        for path in self._authorities:
            try:
                listed |= revoked_serials(_read("tls_authorities", path, _PEM_CERTIFICATE))
            except ValueError as error:
                raise ConfigError(f"tls_authorities: {path} holds a damaged revocation list: {error}") from error
        self._listed = listed
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._fill(context)
        # ssl forgets a certificate that it refuses. Should this hook of its go away, refusals only lack the name.
        context._msg_callback = _note_certificate  # type: ignore[attr-defined]
        self._current, self._own = context, read_certificate(self._certificate)

    def _fill(self, context: ssl.SSLContext) -> None:
        _harden(context).num_tickets = 0
        _show(context, self._certificate, self._key)
        for path in self._authorities:
            _believe(context, path)
        if self._further:
            context.load_verify_locations(cadata=self._further)
        if self._is_lenient:
            context.verify_mode = ssl.CERT_OPTIONAL
            context.verify_flags |= _NO_CHECK_TIME

    def _begin_handshake(self, connection: ssl.SSLSocket | ssl.SSLObject, _name: str | None, _: ssl.SSLContext) -> None:
        self.refresh()
        connection.context = self._current


def _note_certificate(connection: Any, *told: Any) -> None:
    direction, version, record, kind, message = told
    if (direction, record, kind) == ("read", _HANDSHAKE_RECORD, _CERTIFICATE_MESSAGE):
        at = 8 if version == ssl.TLSVersion.TLSv1_3 else 7  # behind the headers of message and list (RFC 8446, 4.4.2)
        with suppress(ValueError):
            length = int.from_bytes(message[at : at + 3], "big")
            connection.claimed_name = Certificate.decode(message[at + 3 : at + 3 + length]).name


def _harden(context: ssl.SSLContext) -> ssl.SSLContext:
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
    _files_in_use[certificate] = True


def _believe(context: ssl.SSLContext, authorities: Path) -> None:
    _read("tls_authorities", authorities, _PEM_CERTIFICATE)
    context.verify_mode = ssl.CERT_REQUIRED
    try:
        context.load_verify_locations(authorities)
    except ssl.SSLError as error:
        raise ConfigError(f"tls_authorities: {authorities} can't be read: {error.reason}") from error
    _files_in_use.setdefault(authorities, False)


def read_certificate(path: Path) -> Certificate:
    """The first certificate of a file.

    Raises:
        ConfigError: it can't be read.
    """
    try:
        return Certificate.decode(pem_blocks(_read("tls_certificate", path, _PEM_CERTIFICATE))[0])
    except ValueError as error:
        raise ConfigError(f"tls_certificate: {path} holds a damaged certificate") from error


def certificates_in_use() -> Iterator[tuple[Path, Certificate]]:
    """For each file that this process shows or believes, as it is now, the certificate with whose end it is of no use:
    the first of a chain to end, the last of several authorities.
    """
    for path, is_shown in list(_files_in_use.items()):
        with suppress(OSError, ValueError):  # whoever connects next says what is wrong with it
            by_end = sorted(map(Certificate.decode, pem_blocks(path.read_bytes())), key=lambda one: one.ends)
            yield from ((path, one) for one in (by_end[:1] if is_shown else by_end[-1:]))


async def watch_certificates() -> None:
    """Log each certificate in use once a day from its last week on, until cancelled."""
    said: dict[Path, int] = {}
    pause_s = 1.0
    while True:
        await asyncio.sleep(pause_s)
        pause_s = min(2 * pause_s, 3_600)  # often at first: files come into use as the part starts
        for path, one in certificates_in_use():
            days = (one.ends - datetime.now(UTC)) // timedelta(days=1)
            if days < 7 and said.get(path) != days:
                said[path] = days
                event = "certificate_ends_soon" if days >= 0 else "certificate_has_ended"
                _log.warning(event, file=str(path), name=one.name, ends=one.ends.isoformat(), hint="renew it")


def peer_name(transport: asyncio.BaseTransport) -> str | None:
    """The common name in the certificate that the other side of a connection has shown, empty where it has none; None
    without TLS, and where none was asked for.
    """
    certificate: dict[str, Any] | None = transport.get_extra_info("peercert")
    if certificate is None:
        return None
    names = [value for part in certificate.get("subject", ()) for key, value in part if key == "commonName"]
    return names[-1] if names else ""


def peer_certificate(transport: asyncio.BaseTransport) -> Certificate | None:
    """That certificate, of a connection that a listener has admitted."""
    tls = transport.get_extra_info("ssl_object")
    der = tls and tls.getpeercert(binary_form=True)
    return Certificate.decode(der) if der else None


def peer_role(transport: asyncio.BaseTransport) -> str | None:
    """The role in that certificate."""
    certificate = peer_certificate(transport)
    return None if certificate is None else certificate.role


async def speaks_tls(address: Address, timeout_s: float = 10.0) -> bool | None:
    """Whether a handshake is answered in TLS, be it with a refusal; None: nothing answers. Nobody is believed, so that
    none is completed.
    """
    loop, plain = asyncio.get_running_loop(), None
    try:
        async with asyncio.timeout(timeout_s):
            plain, protocol = await loop.create_connection(asyncio.Protocol, address.host, address.port)
            await loop.start_tls(plain, protocol, ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), server_hostname=address.host)
    except (OSError, UnicodeError) as error:
        if plain is None or isinstance(error, TimeoutError):
            return None
        return isinstance(error, ssl.SSLCertVerificationError) or "_ALERT_" in str(error)
    finally:
        if plain is not None:
            plain.abort()
    return True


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

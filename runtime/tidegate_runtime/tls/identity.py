"""Defines a component's TLS identity: its certificate, its key, and the CAs that it trusts.

Both sides of a connection present a certificate (mutual TLS), which is how a component knows who its peer is. New
connections pick up changed files, so certificates can be renewed without a restart. If clients authenticate with
passwords, only the listener presents a certificate: `TlsCertificate` is such a listener, and `TlsTrust` its client.

A certificate that has expired or is not yet valid does not prevent start-up. A machine without a real-time clock boots
with a time in the past, and an edge must accept events meanwhile. The peer rejects the certificate until the time is
right; `TlsIdentity.validity` shows this in advance. An edge itself accepts its gateway's servers however slow its clock
is, as `slow_clock` explains.
"""

import asyncio
import ssl
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from enum import Enum, auto
from pathlib import Path
from typing import Any, Final, NamedTuple

import structlog

from tidegate_runtime.address import Address
from tidegate_runtime.backoff import Backoff
from tidegate_runtime.files import file_stamp
from tidegate_runtime.tls.certificates import REVOKED, Certificate, Serial, pem_blocks, revoked_serials, subject_and_key
from tidegate_runtime.tls.rotations import Step, read_steps, retired_issuers, steps_file, trusted_after
from tidegate_runtime.tls.slow_clock import NO_CHECK_TIME, ignore_start_times
from tidegate_wire.errors import ConfigError
from tidegate_wire.uplink.certificate_expiry import CertificateExpiry

_PEM_CERTIFICATE: Final = b"-----BEGIN CERTIFICATE-----"
_PEM_KEY: Final = b"PRIVATE KEY-----"
_PEM_ENCRYPTED: Final = b"ENCRYPTED"

_HANDSHAKE_RECORD: Final = 22
_CERTIFICATE_MESSAGE: Final = 11

CA_NOT_TRUSTED: Final = "its certificate is not signed by a CA that this listener trusts"
CA_RETIRED: Final = "the CA of its certificate is retired"
"""A listener sends these as the reason string of a CONNACK. Edges compare them, so they can't be reworded."""

_FAILURES: Final = {
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": "it presented no certificate",
    "UNSUPPORTED_PROTOCOL": "it does not support TLS 1.2 or later",
    "TLSV13_ALERT_CERTIFICATE_REQUIRED": "it requires a certificate: set tls_certificate, tls_key and tls_authorities",
    "TLSV1_ALERT_UNKNOWN_CA": "it does not trust the CA that signed our certificate",
    "SSLV3_ALERT_CERTIFICATE_EXPIRED": "it says that our certificate has expired",
    "SSLV3_ALERT_BAD_CERTIFICATE": "it does not accept our certificate",
    "SSLV3_ALERT_CERTIFICATE_UNKNOWN": "it does not accept our certificate",
}
"""Descriptions by OpenSSL's reason name. Other reasons are reported in OpenSSL's own words."""

_files_in_use: Final[dict[Path, bool]] = {}
"""The certificate files that this process presents (True) or trusts as CAs (False)."""
_rotations_in_use: Final[dict[Path, Sequence[Step]]] = {}
"""The rotation steps that apply to each of those files of CAs."""

_log = structlog.get_logger()


class IncompleteIdentityError(ConfigError, ValueError):
    """Only some of the three TLS files are set. It is also a ValueError, which pydantic's validators expect."""


class Validity(NamedTuple):
    """The time in which a certificate is valid."""

    starts: datetime
    ends: datetime


@dataclass(frozen=True, slots=True)
class TlsIdentity:
    """A component's three PEM files: its certificate (with any intermediates), the key, and the trusted CAs."""

    certificate: Path
    key: Path
    authorities: Path
    site_authority: Path | None = None
    """A further CA that is trusted for incoming connections, but never for outgoing ones."""
    edge: str | None = field(default=None, compare=False)
    """For a device listener, the id of its edge."""
    rotations: Path | None = field(default=None, compare=False)
    """For a listener with a certificate of its own, its component's `steps_file`."""

    @classmethod
    def of(cls, certificate: Path | None, key: Path | None, authorities: Path | None) -> TlsIdentity | None:
        """Build the identity from the settings `tls_certificate`, `tls_key` and `tls_authorities`; None if all are
        unset.

        Raises:
            IncompleteIdentityError: some are set, and some are not.
        """
        if certificate is None and key is None and authorities is None:
            return None
        if certificate is None or key is None or authorities is None:
            raise IncompleteIdentityError("tls_certificate, tls_key and tls_authorities go together: set all or none")
        return cls(certificate, key, authorities)

    def server_context(self) -> ssl.SSLContext:
        """Build a listener's context, which requires a client certificate from one of the CAs.

        Each handshake checks whether the files have changed. Invalid new files are logged once, and the previous ones
        stay in use.

        Raises:
            ConfigError: a file can't be used; the message says which, and why.
        """
        authorities = [*filter(None, (self.authorities, self.site_authority))]
        return ListenerContext.of(self.certificate, self.key, authorities, edge=self.edge, rotations=self.rotations)

    def client_context(self) -> ssl.SSLContext:
        """Build the context for one outgoing connection, which verifies the server's certificate and host name.

        Build a new one for each connection, so that changed files take effect.

        Raises:
            ConfigError: a file can't be used; the message says which, and why.
        """
        context = _harden(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
        _present(context, self.certificate, self.key)
        _trust(context, self.authorities, self.steps())
        with suppress(ConfigError):  # OpenSSL reads more forms than this code does
            if read_certificate(self.certificate).role == "edge":
                ignore_start_times(context)
        return context

    def steps(self) -> Sequence[Step]:
        """Return the steps of CA rotations that this component has learned. Raises `ConfigError` if unreadable."""
        return read_steps(self.rotations or steps_file(self.certificate))

    def trusted(self) -> list[bytes]:
        """Return the CAs of `authorities` after those steps, as DER. Raises `ConfigError` if they can't be read."""
        return trusted_in(self.authorities, self.steps())

    def validity(self) -> Validity:
        """Return the certificate's validity period.

        Raises:
            ConfigError: it can't be read.
        """
        certificate = read_certificate(self.certificate)
        return Validity(certificate.starts, certificate.ends)

    def name(self) -> str | None:
        """Return the certificate's common name, which is what `peer_name` returns at the other end.

        Raises:
            ConfigError: it can't be read.
        """
        return read_certificate(self.certificate).name


@dataclass(frozen=True, slots=True)
class TlsTrust:
    """A client without a certificate of its own. It trusts `authorities`, or by default the system's CAs."""

    authorities: Path | None = None
    steps: Sequence[Step] = ()
    """The steps of a component that fetches its certificate from a new CA. Its clock may be slow."""

    def client_context(self) -> ssl.SSLContext:
        """As `TlsIdentity.client_context`."""
        context = _harden(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
        if self.authorities is None:
            context.load_default_certs()
        else:
            _trust(context, self.authorities, self.steps)
            if self.steps:
                ignore_start_times(context)
        return context


@dataclass(frozen=True, slots=True)
class TlsCertificate:
    """A listener that presents a certificate and requests none. `peer_name` is None for its connections."""

    certificate: Path
    key: Path

    def server_context(self) -> ssl.SSLContext:
        """As `TlsIdentity.server_context`, but anybody may connect."""
        return ListenerContext.of(self.certificate, self.key, ())


type ClientTls = TlsIdentity | TlsTrust
type ServerTls = TlsIdentity | TlsCertificate


def client_tls(certificate: Path | None, key: Path | None, authorities: Path | None) -> ClientTls:
    """Build a TLS client from the three settings: all of them, only the CAs, or none.

    Raises:
        IncompleteIdentityError: a certificate or a key is set, and not all the rest.
    """
    identity = TlsIdentity.of(certificate, key, authorities) if certificate or key else None
    return identity or TlsTrust(authorities)


class ListenerContext(ssl.SSLContext):
    """A listener's context that reloads changed files, and rejects revoked or misused certificates that OpenSSL
    accepts.
    """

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
    _rotations: Path
    _retired: frozenset[bytes]
    _issuers: Sequence[tuple[bytes, Certificate]]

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
        rotations: Path | None = None,
    ) -> ListenerContext:
        """Build a context. Without `authorities`, no client certificate is requested.

        A `lenient` listener also admits clients with no certificate, or with an expired or revoked one, so the code
        behind it must call `objection` itself. `further` is an additional CA as PEM text. `edge` is the id of the edge
        whose devices connect here.

        Raises:
            ConfigError: a file can't be used.
        """
        self = cls(ssl.PROTOCOL_TLS_SERVER)
        self._certificate, self._key, self._authorities, self._is_lenient = certificate, key, authorities, lenient
        self._rotations = rotations or steps_file(certificate)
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
        """Reload changed files. The result changes whenever the result of `objection` may have changed."""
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
        """Whether the certificate is revoked, by a revocation list in the CA files or by its name."""
        return shown.serial in self._listed or REVOKED.has(shown.full_name, shown.starts.timestamp())

    def unverified_because(self, shown: Certificate) -> str | None:
        """Return why this context's own handshake would fail for a certificate that a lenient one has verified.

        The lenient context ignores dates, and may trust more CAs. Certificates of intermediate CAs are rejected.
        """
        self.refresh()
        now = datetime.now(UTC)
        if not shown.starts <= now <= shown.ends:
            return "its certificate has expired" if now > shown.ends else "its certificate is not yet valid"
        if not any(name == shown.serial.issuer and ca.starts <= now <= ca.ends for name, ca in self._issuers):
            return CA_NOT_TRUSTED
        return None

    def objection(self, shown: Certificate) -> str | None:
        """Return why this listener rejects a certificate from a trusted CA, or None if it accepts it."""
        if self.is_revoked(shown):
            return "its certificate is revoked"
        if shown.serial.issuer in self._retired:
            return CA_RETIRED
        own = self._own
        edge_names = (own.name, self._edge) if self._edge is not None or own.role in (None, "edge") else ()
        if shown.device_of is not None and shown.device_of not in edge_names:
            return f"its certificate is that of a device, and is valid only at {shown.device_of}"
        if self._edge is not None or own.role == "edge":
            if shown.role == "edge" and shown.name not in edge_names:
                return "its certificate is that of an edge, and is not valid at another edge"
            if shown.role in ("node", "bridge", "reader"):
                return f"its certificate is that of a {shown.role}, and is not valid at an edge"
        return None

    def _stamps_now(self) -> list[object]:
        return [file_stamp(path) for path in (self._certificate, self._key, self._rotations, *self._authorities)]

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
        # ssl discards a certificate that it rejects, so this private hook notes its name. Without the hook, rejections
        # would only lack the name. The base class's hook passes plain numbers, which costs half as much.
        super(ssl.SSLContext, ssl.SSLContext)._msg_callback.__set__(context, _note_certificate)  # type: ignore[misc]
        self._current, self._own = context, read_certificate(self._certificate)
        steps = read_steps(self._rotations)
        issuers = []
        for path in self._authorities:
            with suppress(ConfigError, ValueError):  # OpenSSL reads more forms than this code does
                issuers += [(subject_and_key(der)[0], Certificate.decode(der)) for der in trusted_in(path, steps)]
        self._issuers, self._retired = issuers, retired_issuers(steps) - {name for name, _ in issuers}

    def _fill(self, context: ssl.SSLContext) -> None:
        _harden(context).num_tickets = 0
        _present(context, self._certificate, self._key)
        for path in self._authorities:
            _trust(context, path, read_steps(self._rotations))
        if self._further:
            context.load_verify_locations(cadata=self._further)
        if self._is_lenient:
            context.verify_mode = ssl.CERT_OPTIONAL
            context.verify_flags |= NO_CHECK_TIME

    def _begin_handshake(self, connection: ssl.SSLSocket | ssl.SSLObject, _name: str | None, _: ssl.SSLContext) -> None:
        self.refresh()
        connection.context = self._current


def _note_certificate(connection: Any, *told: Any) -> None:
    direction, version, record, kind, message = told
    if (direction, record, kind) == ("read", _HANDSHAKE_RECORD, _CERTIFICATE_MESSAGE):
        at = 8 if version == ssl.TLSVersion.TLSv1_3 else 7  # after the message and list headers (RFC 8446, 4.4.2)
        with suppress(ValueError):
            length = int.from_bytes(message[at : at + 3], "big")
            connection.claimed_name = Certificate.decode(message[at + 3 : at + 3 + length]).name


def unverified_context() -> ssl.SSLContext:
    """Build a client's context that accepts any server. Use it only for public data that is verified otherwise."""
    context = _harden(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context


def _harden(context: ssl.SSLContext) -> ssl.SSLContext:
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    # Session resumption is off, so that every connection has to present its certificate.
    context.options |= ssl.OP_NO_TICKET | ssl.OP_NO_RENEGOTIATION
    return context


def _present(context: ssl.SSLContext, certificate: Path, key: Path) -> None:
    _read("tls_certificate", certificate, _PEM_CERTIFICATE)
    if _PEM_ENCRYPTED in _read("tls_key", key, _PEM_KEY):
        raise ConfigError(f"tls_key: {key} has a passphrase, which a service can't enter; save the key without one")
    try:
        context.load_cert_chain(certificate, key)
    except ssl.SSLError as error:
        if error.reason == "KEY_VALUES_MISMATCH":
            raise ConfigError(f"tls_key: {key} is not the key of {certificate}") from error
        raise ConfigError(f"tls_certificate, tls_key: {certificate} and {key}: {error.reason}") from error
    _files_in_use[certificate] = True


def trusted_in(authorities: Path, steps: Sequence[Step]) -> list[bytes]:
    """Return a file's CAs after the steps of rotations, as DER. Raises `ConfigError` if it can't be read."""
    try:
        return trusted_after(pem_blocks(_read("tls_authorities", authorities, _PEM_CERTIFICATE)), steps)
    except ValueError as error:
        raise ConfigError(f"tls_authorities: {authorities} holds a damaged certificate") from error


def expiring_ca(authorities: Path, steps: Sequence[Step]) -> Certificate:
    """Return the CA whose expiry makes a file of CAs useless: the last to expire, or during a rotation the old one.

    Raises:
        ConfigError, ValueError: the file can't be read.
    """
    trusted = trusted_in(authorities, steps)
    old = [der for der in trusted if steps and not steps[-1].retires and der in steps[-1].signing]
    return max(map(Certificate.decode, old or trusted), key=lambda one: one.ends)


def _trust(context: ssl.SSLContext, authorities: Path, steps: Sequence[Step]) -> None:
    _read("tls_authorities", authorities, _PEM_CERTIFICATE)
    context.verify_mode = ssl.CERT_REQUIRED
    try:
        if steps:
            context.load_verify_locations(cadata=b"".join(trusted_in(authorities, steps)))
            _rotations_in_use[authorities] = steps
        else:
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
    """Yield each certificate file in use, with the certificate whose expiry makes the file useless.

    For a chain that is the first to expire, and for a file of CAs it is `expiring_ca`.
    """
    for path, is_shown in list(_files_in_use.items()):
        with suppress(OSError, ValueError, ConfigError):  # the next connection reports the problem
            if is_shown:
                yield path, min(map(Certificate.decode, pem_blocks(path.read_bytes())), key=lambda one: one.ends)
            else:
                yield path, expiring_ca(path, _rotations_in_use.get(path, ()))


def certificate_expiries() -> tuple[CertificateExpiry, ...]:
    """Return the certificates in use, for a status report."""
    found = (
        CertificateExpiry(one.name or path.name, round(1000 * one.ends.timestamp()), is_ca=not _files_in_use[path])
        for path, one in certificates_in_use()
    )
    return tuple(dict.fromkeys(found))


async def watch_certificates() -> None:
    """Log a daily warning for each certificate that expires within a week or has expired, until cancelled."""
    said: dict[Path, int] = {}
    backoff_s = Backoff(first=1.0, longest=3_600.0)
    pause_s = backoff_s.first
    while True:
        await asyncio.sleep(pause_s)
        pause_s = backoff_s.after(pause_s)  # often at first, while start-up loads more files
        for path, one in certificates_in_use():
            days = (one.ends - datetime.now(UTC)) // timedelta(days=1)
            if days < 7 and said.get(path) != days:
                said[path] = days
                event = "certificate_ends_soon" if days >= 0 else "certificate_has_ended"
                _log.warning(event, file=str(path), name=one.name, ends=one.ends.isoformat(), hint="renew it")


def peer_name(transport: asyncio.BaseTransport) -> str | None:
    """Return the common name in the peer's certificate, empty if it has none; None if there is no such certificate."""
    certificate: dict[str, Any] | None = transport.get_extra_info("peercert")
    if certificate is None:
        return None
    names = [value for part in certificate.get("subject", ()) for key, value in part if key == "commonName"]
    return names[-1] if names else ""


def peer_certificate(transport: asyncio.BaseTransport) -> Certificate | None:
    """Return the peer's certificate on a connection that a listener has admitted."""
    tls = transport.get_extra_info("ssl_object")
    der = tls and tls.getpeercert(binary_form=True)
    return Certificate.decode(der) if der else None


def peer_role(transport: asyncio.BaseTransport) -> str | None:
    """Return the role in the peer's certificate."""
    certificate = peer_certificate(transport)
    return None if certificate is None else certificate.role


async def speaks_tls(address: Address, timeout_s: float = 10.0) -> bool | None:
    """Probe whether a server speaks TLS, even if only to refuse. Return None if nothing answers.

    No CA is trusted, so the handshake is never completed.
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


class TlsFault(Enum):
    """The failures of a TLS handshake for which callers have a remedy of their own."""

    UNKNOWN_CA = auto()
    """We don't trust the CA of the peer's certificate."""
    OUR_CA_UNKNOWN = auto()
    """The peer does not trust the CA of our certificate."""
    WRONG_HOST = auto()
    EXPIRED = auto()
    NOT_YET_VALID = auto()
    OURS_EXPIRED = auto()
    ONE_SIDED = auto()
    """Only one end speaks TLS."""


_FAULTS: Final[dict[int | str, TlsFault]] = {
    **dict.fromkeys((18, 19, 20, 21), TlsFault.UNKNOWN_CA),
    **dict.fromkeys((62, 64), TlsFault.WRONG_HOST),
    **dict.fromkeys((10, 12), TlsFault.EXPIRED),
    **dict.fromkeys((9, 11), TlsFault.NOT_YET_VALID),
    **dict.fromkeys(("HTTP_REQUEST", "PACKET_LENGTH_TOO_LONG", "WRONG_VERSION_NUMBER"), TlsFault.ONE_SIDED),
    "TLSV1_ALERT_UNKNOWN_CA": TlsFault.OUR_CA_UNKNOWN,
    "SSLV3_ALERT_CERTIFICATE_EXPIRED": TlsFault.OURS_EXPIRED,
}
"""By OpenSSL's `X509_V_ERR` code if a certificate has failed verification, and otherwise by its reason name."""


def tls_fault(error: Exception) -> TlsFault | None:
    """Classify an error. Return None if it is no TLS failure, or one of another kind."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return _FAULTS.get(error.verify_code)
    return _FAULTS.get(error.reason or "") if isinstance(error, ssl.SSLError) else None


def tls_failure(error: ssl.SSLError) -> str:
    """Describe a TLS failure for people. In the text, "it" is the peer."""
    if (fault := tls_fault(error)) is TlsFault.UNKNOWN_CA:
        return "its certificate is not signed by a CA in tls_authorities"
    if fault is TlsFault.ONE_SIDED:
        return "it does not speak TLS"
    if isinstance(error, ssl.SSLCertVerificationError):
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

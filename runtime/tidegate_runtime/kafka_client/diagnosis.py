"""Finds out why a client can't connect to a Kafka cluster, and describes the cause and the fix.

A failed connection rarely says why it failed: librdkafka reports a "transport failure", and a listener that expects
something else just closes the socket. `diagnose` therefore makes a connection of its own, one step at a time. It sends
no password and no token, and it needs only the standard library, because the SDK's extra has no Kafka codec.
"""

import re
import shlex
import socket
import ssl
import struct
from collections.abc import Iterable
from contextlib import suppress
from datetime import UTC, datetime
from typing import Final, NamedTuple

from tidegate_runtime.address import Address
from tidegate_runtime.kafka_client.login import Login
from tidegate_runtime.tls.certificates import Certificate
from tidegate_wire.errors import ConfigError

STEP_TIMEOUT_S: Final = 2.0
ADDRESSES_MAX: Final = 5
"""Nodes of one cluster are set up alike, so a few of them show the cause."""

_ANSWER_BYTES_MAX: Final = 64 * 1024
_API_VERSIONS: Final = 18, 0, b""
_SASL_HANDSHAKE: Final = 17, 1, b"\x00\x05PLAIN"
"""API key, version and body of a request."""
_UNKNOWN_VERSION: Final = 18, 0x7FFF, b"\x00"
"""A request that even an isolated node answers, with an error code."""

# OpenSSL's X509_V_ERR_* codes.
_UNKNOWN_CA: Final = frozenset({7, 18, 19, 20, 21})
_OUT_OF_DATE: Final = frozenset({9, 10})
_WRONG_HOST: Final = frozenset({62, 64})

_GIVE_CERTIFICATE: Final = "give tls_certificate, tls_key and tls_authorities (options: --tls-certificate etc.)"
_GIVE_LOGIN: Final = "give sasl_username and sasl_password_file (options: --sasl-username etc.)"


class Diagnosis(NamedTuple):
    """A mistake in the address or the login of a client. Trying again does not help."""

    message: str
    hint: str


class _Finding(Exception):  # noqa: N818 # not an error of this module: it ends a probe with its result
    """The arguments are the cause and the hint."""


def diagnose(addresses: Iterable[Address], login: Login, *, at_all_nodes: bool = False) -> Diagnosis | None:
    """Find the mistake that keeps this login from connecting. The call blocks.

    The result is None if a node accepts the connection, or if no node responds. With `at_all_nodes` it is also None if
    any node does not respond, since that node may accept the client later.
    """
    found = None
    for address in list(addresses)[:ADDRESSES_MAX]:
        try:
            _probe(address, login)
        except _Finding as finding:
            cause, hint = finding.args
            found = found or Diagnosis(f"can't connect to the core at {address}: {cause}", hint)
        except OSError, UnicodeError, ConfigError:
            if at_all_nodes:
                return None
        else:
            return None
    return found


def _probe(address: Address, login: Login) -> None:
    """Return if the node is ready to talk to such a client.

    Raises:
        _Finding: the node and the client do not fit together.
        OSError: the node does not respond, or the reason for the failure is not known.
    """
    context = login.tls_context()
    with _connect(address) as plain:
        if context is None:
            _probe_plain(plain, address, login)
            return
        try:
            tls = context.wrap_socket(plain, server_hostname=address.host, suppress_ragged_eofs=False)
        except OSError as error:
            _explain_tls_error(error, address, login)
            if _speaks_plain_kafka(address):
                hint = "use the port of a TLS listener, or leave out the tls_* settings"
                if login.mechanism:
                    hint = "use the port of a TLS listener, or set security_protocol to SASL_PLAINTEXT"
                raise _Finding("it does not speak TLS on this port", hint) from error
            raise
    with tls:
        try:
            _check_login(tls, _ask(tls, *_API_VERSIONS), login)
        except _ClosedError as error:
            if error.is_first_request and login.shown is not None and not _is_admitted(address, context):
                raise _rejected_after_handshake(login) from error
            raise
        except ssl.SSLError as error:  # in TLS 1.3 the server checks the client's certificate after the handshake
            _explain_tls_error(error, address, login)
            raise


def _is_admitted(address: Address, context: ssl.SSLContext) -> bool:
    """Whether the node accepts the certificate, and closed the connection only because it is isolated (ADR 0010)."""
    with _connect(address) as plain, context.wrap_socket(plain, server_hostname=address.host) as tls:
        try:
            _ask(tls, *_UNKNOWN_VERSION)
        except _ClosedError:
            return False
    return True


def _probe_plain(connection: socket.socket, address: Address, login: Login) -> None:
    try:
        versions = _ask(connection, *_API_VERSIONS)
    except ConnectionError as error:
        if not _speaks_tls(address):
            raise
        hint = f"{_GIVE_CERTIFICATE}, or a login if this is the port for passwords"
        if login.mechanism:
            hint = "set security_protocol to SASL_SSL, and tls_authorities to the certificate of the cluster's CA"
        raise _Finding("plain text is not accepted, since it speaks TLS", hint) from error
    _check_login(connection, versions, login)


def _check_login(connection: socket.socket, versions: bytes, login: Login) -> None:
    """Compare the SASL mechanisms that the listener offers with the one that the client uses."""
    api_keys = {int.from_bytes(versions[at : at + 2]) for at in range(6, len(versions), 6)}
    offered = _strings(_ask(connection, *_SASL_HANDSHAKE)[6:]) if _SASL_HANDSHAKE[0] in api_keys else []
    if offered and not login.mechanism:
        plain = "" if login.is_tls else ", with security_protocol SASL_PLAINTEXT"
        raise _Finding(
            f"this port requires a login with a password or token ({', '.join(offered)})",
            f"{_GIVE_LOGIN}{plain}, or use the port of another listener",
        )
    if login.mechanism and not offered:
        raise _Finding("this port has no login by password", "leave out sasl_username, or use a SASL listener's port")
    if login.mechanism and login.mechanism not in offered:
        raise _Finding(f"it does not offer {login.mechanism}", f"set sasl_mechanism to {' or '.join(offered)}")


def _explain_tls_error(error: OSError, address: Address, login: Login) -> None:
    """Raise the finding that a TLS error stands for, if there is one."""
    if isinstance(error, ssl.SSLCertVerificationError):
        raise _server_certificate_rejected(error, address, login)
    alert = str(getattr(error, "reason", "")).partition("_ALERT_")[2]
    if login.shown is None and alert in ("CERTIFICATE_REQUIRED", "BAD_CERTIFICATE"):
        if login.mechanism:
            raise _Finding(
                "this port requires a client certificate, and accepts no password",
                f"use the port of a sasl_ssl listener, or leave out sasl_username and {_GIVE_CERTIFICATE}",
            )
        raise _Finding("it requires a client certificate, and the client has none", _GIVE_CERTIFICATE)
    ours = f"the client certificate {login.certificate_name()!r}"
    if alert == "CERTIFICATE_EXPIRED" or (alert and (certificate := login.certificate()) and _has_expired(certificate)):
        raise _Finding(f"{ours} has expired", f"{_renewal(login)}; if it has not expired, check the node's clock")
    if alert == "CERTIFICATE_REVOKED":
        raise _Finding(f"{ours} is revoked", _renewal(login))
    if alert in ("UNKNOWN_CA", "DECRYPT_ERROR"):  # the second if two CAs have the same name
        raise _Finding(
            f"it does not trust the CA that signed {ours}",
            "get one from the cluster's CA (`tidegate pki issue`), or add your CA to the nodes' tls_authorities",
        )
    if alert in ("BAD_CERTIFICATE", "CERTIFICATE_UNKNOWN", "UNSUPPORTED_CERTIFICATE", "ACCESS_DENIED"):
        raise _Finding(f"it rejects {ours}", "check the clocks, and the certificate's CA; the node logs the reason")


def _server_certificate_rejected(error: ssl.SSLCertVerificationError, address: Address, login: Login) -> _Finding:
    if error.verify_code in _UNKNOWN_CA:
        trusted = "this system trusts" if login.believed is None else "is in tls_authorities"
        return _Finding(
            f"its certificate is not signed by a CA that {trusted}",
            "set tls_authorities to the cluster's authority.crt; on a bridge with a login, set core_authorities; "
            "if the CA was replaced, a reader needs the new NAME-ca.crt from the server's pki/handout",
        )
    if error.verify_code in _WRONG_HOST:
        return _Finding(
            f"its certificate is not valid for the host name {address.host}",
            "use a name that its certificate has, or give the node a new certificate: "
            + shlex.join(["tidegate", "pki", "issue", "NODE", "--renew", "--host", address.host]),
        )
    hint = "check the certificate of the node"
    if error.verify_code in _OUT_OF_DATE:
        hint = "check this machine's clock, or renew the node's certificate (`tidegate manual operate/certificates`)"
    return _Finding(f"its certificate is not accepted: {error.verify_message}", hint)


def _rejected_after_handshake(login: Login) -> _Finding:
    """Diagnose a clean close after the TLS handshake.

    The built-in core closes in this way if it rejects a revoked certificate or a role.
    """
    certificate = login.certificate()
    if certificate is not None and certificate.device_of is not None:
        return _Finding(
            f"the client certificate is that of the device {certificate.full_name}, and is valid only at its edge",
            "use a certificate of your own: `tidegate pki issue` makes one",
        )
    return _Finding(
        f"it closes the connection after the TLS handshake, as it does when the client certificate "
        f"{login.certificate_name()!r} is revoked",
        f"`tidegate site list` shows what is revoked; {_renewal(login)}",
    )


def _has_expired(certificate: Certificate) -> bool:
    return certificate.ends < datetime.now(UTC)


def _renewal(login: Login) -> str:
    return f"get a new certificate: {shlex.join(['tidegate', 'pki', 'issue', login.certificate_name(), '--renew'])}"


def _speaks_plain_kafka(address: Address) -> bool:
    with suppress(OSError), _connect(address) as connection:
        return bool(_ask(connection, *_API_VERSIONS))
    return False


def _speaks_tls(address: Address) -> bool:
    """Whether the node speaks TLS. No CA is trusted, so the handshake is never completed."""
    with _connect(address) as connection:
        try:
            ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_socket(connection, server_hostname=address.host).close()
        except OSError as error:
            return isinstance(error, ssl.SSLCertVerificationError) or "_ALERT_" in str(error)
    return True


def _connect(address: Address) -> socket.socket:
    return socket.create_connection((address.host, address.port), STEP_TIMEOUT_S)


class _ClosedError(ConnectionError):
    """The node closed the connection in an orderly way instead of answering."""

    def __init__(self, *, is_first_request: bool) -> None:
        super().__init__()
        self.is_first_request = is_first_request


def _ask(connection: socket.socket, api_key: int, version: int, body: bytes) -> bytes:
    """The body of the response to one Kafka request."""
    request = struct.pack(">hhih", api_key, version, api_key, -1) + body
    with suppress(ConnectionError, ssl.SSLEOFError):  # what the node sent before it closed may explain why
        connection.sendall(len(request).to_bytes(4) + request)
    answer = b""
    while len(answer) < 4 + int.from_bytes(answer[:4]):
        if not (more := connection.recv(_ANSWER_BYTES_MAX)):
            raise _ClosedError(is_first_request=api_key == _API_VERSIONS[0])
        answer += more
        if int.from_bytes(answer[:4].ljust(4, b"\0")) > _ANSWER_BYTES_MAX:
            raise ConnectionError("the response is not Kafka protocol")
    if answer[4:8] != api_key.to_bytes(4):
        raise ConnectionError("the response is not Kafka protocol")
    return answer[8:]


def _strings(data: bytes) -> list[str]:
    """The names of SASL mechanisms (RFC 4422, 3.1) in the elements of a Kafka array of strings."""
    names = []
    while len(data) > 2:
        end = 2 + int.from_bytes(data[:2])
        names.append(data[2:end].decode("ascii", "replace"))
        data = data[end:]
    return sorted(name for name in names if re.fullmatch(r"[A-Z0-9_-]{1,20}", name))

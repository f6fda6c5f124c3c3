"""Implements device enrolment with EST (RFC 7030): `cacerts`, `simpleenroll` and `simplereenroll`. No I/O.

Each HTTP request at `join_listen` is translated into a request of `tidegate_runtime.enrolment`. The token is sent as
the password or as a bearer token. A client that sends PEM receives PEM, because small devices can't read PKCS #7.
"""

import base64
from collections.abc import Mapping
from contextlib import suppress
from http import HTTPStatus
from typing import Any, Final, NamedTuple

import h11
from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, pkcs7

from tidegate_runtime.enrolment import EST_PATH
from tidegate_wire.errors import RefusedError

_FURTHER_HEADERS: Final = {
    HTTPStatus.UNAUTHORIZED: 'WWW-Authenticate: Basic realm="tidegate"\r\n',
    HTTPStatus.SERVICE_UNAVAILABLE: "Retry-After: 5\r\n",
}


class BadRequestError(RefusedError):
    """The HTTP request is not a valid EST request."""

    def __init__(self, status: HTTPStatus, reason: str) -> None:
        super().__init__(reason)
        self.response = _response(status, f"{reason}\n".encode())


class EstRequest(NamedTuple):
    """A complete HTTP request."""

    question: dict[str, str]
    wants_pem: bool

    def response(self, answer: Mapping[str, Any]) -> bytes:
        """Encode an answer as an HTTP response."""
        if "error" in answer:
            status = HTTPStatus.SERVICE_UNAVAILABLE if answer["passes"] else HTTPStatus.FORBIDDEN
            return _response(status, "\nhint: ".join(filter(None, (answer["error"], answer["hint"]))).encode() + b"\n")
        in_pem = answer["certificate"].encode()
        if self.wants_pem:
            return _response(HTTPStatus.OK, in_pem, "application/x-pem-file")
        der = pkcs7.serialize_certificates(x509.load_pem_x509_certificates(in_pem), Encoding.DER)
        kind = "application/pkcs7-mime; smime-type=certs-only\r\nContent-Transfer-Encoding: base64"
        return _response(HTTPStatus.OK, base64.encodebytes(der), kind)


def read_request(received: bytes, *, bytes_max: int) -> EstRequest | None:
    """Parse a request, or return None if it is incomplete.

    Raises:
        BadRequestError: it can't be answered.
    """
    if len(received) >= bytes_max:
        raise BadRequestError(HTTPStatus.BAD_REQUEST, f"a request must be smaller than {bytes_max:,} bytes")
    http, body = h11.Connection(h11.SERVER), b""
    http.receive_data(received)
    try:
        head = http.next_event()
        while isinstance(event := http.next_event(), h11.Data):
            body += event.data
    except h11.RemoteProtocolError as error:  # its text may quote the token
        raise BadRequestError(HTTPStatus.BAD_REQUEST, "the request is not valid HTTP/1.1") from error
    if not isinstance(head, h11.Request) or not isinstance(event, h11.EndOfMessage):
        return None
    route = head.method, head.target.removeprefix(EST_PATH.encode())
    if route == (b"GET", b"cacerts"):
        return EstRequest({"ask": "cacerts"}, wants_pem=False)
    if route == (b"POST", b"simplereenroll"):
        return EstRequest({"ask": "reenrol", "key": _key(body)}, wants_pem=b"-----" in body)
    if route != (b"POST", b"simpleenroll"):
        raise BadRequestError(HTTPStatus.NOT_FOUND, f"{EST_PATH} has GET cacerts, POST simpleenroll and simplereenroll")
    token = _token(dict(head.headers).get(b"authorization", b""))
    return EstRequest({"ask": "enrol", "statement": token, "key": _key(body)}, wants_pem=b"-----" in body)


def _token(authorization: bytes) -> str:
    scheme, _, secret = authorization.partition(b" ")
    with suppress(ValueError):
        if scheme.lower() == b"basic":
            return base64.b64decode(secret).partition(b":")[2].decode()
        if scheme.lower() == b"bearer":
            return secret.strip().decode()
    raise BadRequestError(HTTPStatus.UNAUTHORIZED, "the password is the token of `tidegate device enrol SITE/DEVICE`")


def _key(body: bytes) -> str:
    """Return the public key of a certificate request.

    Its other fields are ignored, because the token or the client certificate identifies the device.
    """
    with suppress(ValueError, IndexError, UnsupportedAlgorithm, x509.InvalidVersion):
        request = x509.load_der_x509_csr(base64.b64decode(body.split(b"-----")[2] if b"-----" in body else body))
        if request.is_signature_valid:
            return request.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()
    raise BadRequestError(HTTPStatus.BAD_REQUEST, "the body is not a signed certificate request in PEM or base64")


def _response(status: HTTPStatus, body: bytes, kind: str = "text/plain; charset=utf-8") -> bytes:
    headers = f"Content-Type: {kind}\r\nContent-Length: {len(body)}\r\n{_FURTHER_HEADERS.get(status, '')}"
    return f"HTTP/1.1 {status.value} {status.phrase}\r\n{headers}Connection: close\r\n\r\n".encode() + body

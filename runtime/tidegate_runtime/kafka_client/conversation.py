"""Implements the client's side of one Kafka connection, without I/O.

`Conversation` splits bytes into frames and matches each to its request. `log_in` is the SASL exchange, which runs
first if the cluster requires a login, and again before a session expires (KIP-43, KIP-152, KIP-368).

TidegateError
+-- CoreUnreachable (UnreachableError)   no connection, or no answer in time; trying again may help
+-- LoginRefused (RefusedError)          the cluster or its token server rejects this client
+-- RequestRefused (RefusedError)        the cluster answered with an error code
+-- ApiMissing (RefusedError)            the cluster does not have an API in the version that is needed
"""

import struct
from collections.abc import Generator
from typing import Any, Final, NamedTuple

from kio.schema.sasl_authenticate.v0.request import SaslAuthenticateRequest as SaslAuthenticateRequestV0
from kio.schema.sasl_authenticate.v1.request import SaslAuthenticateRequest
from kio.schema.sasl_handshake.v1.request import SaslHandshakeRequest

from tidegate_runtime.kafka_client.login import Login
from tidegate_runtime.kafka_client.rights import Right
from tidegate_wire.errors import RefusedError, UnreachableError
from tidegate_wire.kafka.messages import ErrorCode, MessageError
from tidegate_wire.kafka.scram import Scram, ScramClient, ScramError

RESPONSE_BYTES_MAX: Final = 64 * 1024 * 1024
"""Far more than a fetch asks for, so that one oversized batch still gets through."""

LANDING_BYTES: Final = 64 * 1024
"""The size of a read while the response's length is unknown. The rest of a longer response gets its own buffer."""

_INT32: Final = struct.Struct(">i")
_CORRELATION_ID_MAX: Final = 2**31 - 1
_TLS_ALERT: Final = 0x1503
_OTHER_LISTENER: Final = "see the cluster's listeners (`tidegate manual install/by-hand-logins`)"
_NO_LOGIN: Final = "it accepts no login at this address: leave out sasl_username, or use the port of a SASL listener"


class CoreUnreachable(UnreachableError):  # noqa: N818  # says what happened
    """No core node accepts a connection, or one did not answer in time.

    `is_down` means that the node's kernel refused or closed the connection, so the process is gone. `tls_failure` is
    the reason if TLS failed. `is_diagnosed` means that the node is running, and that the message names a mistake in the
    client's address or login. `has_hung_up` means that the node accepted the connection, and closed it without a reset.
    """

    def __init__(
        self,
        message: str,
        *,
        hint: str = "",
        is_down: bool = False,
        tls_failure: str = "",
        is_diagnosed: bool = False,
        has_hung_up: bool = False,
    ) -> None:
        super().__init__(message, hint=hint)
        self.is_down = is_down
        self.tls_failure = tls_failure
        self.is_diagnosed = is_diagnosed
        self.has_hung_up = has_hung_up


class LoginRefused(RefusedError):  # noqa: N818  # says what happened
    """The login was rejected. The message says why, and what to change."""


class RequestRefused(RefusedError):  # noqa: N818  # says what happened
    """The cluster answered with an error code. If the cause is a missing ACL, `missing` is that right."""

    def __init__(self, message: str, code: ErrorCode, *, hint: str = "", missing: Right | None = None) -> None:
        super().__init__(message, hint=hint)
        self.code = code
        self.missing = missing


class ApiMissing(RefusedError):  # noqa: N818  # says what happened
    """The cluster does not have an API, or not in a version known here; `api` is Kafka's name for it."""

    def __init__(self, api: str) -> None:
        super().__init__(
            f"this cluster does not have {api}", hint="it is too old for that, or its provider has disabled the API"
        )
        self.api = api


class VersionRange(NamedTuple):
    """The inclusive range of an API's versions that a node supports."""

    lowest: int
    highest: int


class Conversation[T]:
    """Matches response frames to pending requests, each of which carries a `T` from its sender.

    With `in_order`, responses must arrive in the order of their requests, as Kafka guarantees. Without it, they are
    matched by correlation id, and a response that nobody waits for is ignored.
    """

    def __init__(self, *, in_order: bool = True) -> None:
        self.versions: dict[int, VersionRange] = {}
        """The versions that the node supports, by API key."""
        self.waiting: dict[int, T] = {}
        """The pending requests by correlation id, in the order of sending."""
        self._in_order = in_order
        self._correlation_id = 0
        self._landing = memoryview(bytearray(LANDING_BYTES))
        self._rest = b""
        self._frame: memoryview | None = None
        self._filled = 0

    def speaks(self, api_key: int, version: int) -> bool:
        """Whether the node has an API in a version."""
        spoken = self.versions.get(api_key)
        return spoken is not None and spoken.lowest <= version <= spoken.highest

    def next_correlation_id(self) -> int:
        """The number for the next request."""
        self._correlation_id = (self._correlation_id + 1) & _CORRELATION_ID_MAX
        return self._correlation_id

    def buffer(self) -> memoryview:
        """Return the buffer to receive into."""
        return self._landing if self._frame is None else self._frame[self._filled :]

    def received(self, size_bytes: int) -> Generator[tuple[T, memoryview]]:
        """Process `size_bytes` new bytes in `buffer()`, and yield each answered request with its frame.

        A request stays in `waiting` until the caller asks for the next one.

        Raises:
            MessageError: the bytes are not responses to the pending requests.
        """
        for frame in self._frames(size_bytes):
            (correlation_id,) = _INT32.unpack_from(frame)
            if self._in_order and correlation_id != (first := next(iter(self.waiting), None)):
                raise MessageError(f"got response {correlation_id}, but expected {first or 'none'}")
            if correlation_id in self.waiting:
                yield self.waiting[correlation_id], frame
                del self.waiting[correlation_id]

    def _frames(self, size_bytes: int) -> list[memoryview]:
        if self._frame is not None:
            self._filled += size_bytes
            if self._filled < len(self._frame):
                return []
            frame, self._frame = self._frame, None
            return [frame.toreadonly()]
        data = memoryview(self._rest + self._landing[:size_bytes])
        frames, at, end = [], 0, len(data)
        while end - at >= _INT32.size:
            (length,) = _INT32.unpack_from(data, at)
            if length >> 16 == _TLS_ALERT:
                raise MessageError("it speaks TLS: set security_protocol to SSL or SASL_SSL")
            if not _INT32.size <= length <= RESPONSE_BYTES_MAX:
                raise MessageError(f"a response of {length} bytes")
            start, at = at + _INT32.size, at + _INT32.size + length
            if at <= end:
                frames.append(data[start:at])
            else:
                self._frame, self._filled = memoryview(bytearray(length)), end - start
                self._frame[: self._filled] = data[start:]
        self._rest = bytes(data[at:])
        return frames

    def log_in(self, login: Login, secret: str, nonce: bytes) -> Generator[Any, Any, float]:
        """Run the SASL exchange: yield each request, and receive its response through `send`.

        `secret` is the password or the token. The result is the session's lifetime in seconds, or 0 if it is unlimited.

        Raises:
            LoginRefused: the node rejected the login. In the message, "it" is the node.
        """
        if not self.speaks(SaslHandshakeRequest.__api_key__, SaslHandshakeRequest.__version__):
            raise LoginRefused(_NO_LOGIN, hint=_OTHER_LISTENER)
        offer = yield SaslHandshakeRequest(mechanism=login.mechanism)
        if offer.error_code is not ErrorCode.none:
            offered = " or ".join(sorted(offer.mechanisms))
            reason = f"set sasl_mechanism to {offered}, which the server offers" if offered else _NO_LOGIN
            raise LoginRefused(reason, hint=_OTHER_LISTENER)
        if login.mechanism == "PLAIN":  # RFC 4616
            answer = yield from self._say(f"\0{login.username}\0{secret}".encode())
        elif login.mechanism == "OAUTHBEARER":  # RFC 7628
            pairs = "".join(f"{name}={value}\x01" for name, value in (("auth", f"Bearer {secret}"), *login.extensions))
            answer = yield from self._say(f"n,,\x01{pairs}\x01".encode())
            if answer.auth_bytes:
                said = bytes(answer.auth_bytes[:200]).decode(errors="replace")
                raise LoginRefused(f"it rejects the token ({said}): check oauth_token_url and oauth_scope")
        else:
            scram = ScramClient(Scram.named(login.mechanism), login.username, secret, nonce)
            try:
                answer = yield from self._say(scram.first)
                answer = yield from self._say(scram.final(bytes(answer.auth_bytes)))
                scram.check(bytes(answer.auth_bytes))
            except ScramError as error:
                raise LoginRefused(str(error)) from error
        return answer.session_lifetime.total_seconds() if answer.__version__ else 0.0

    def _say(self, message: bytes) -> Generator[Any, Any, Any]:
        has_sessions = self.speaks(SaslAuthenticateRequest.__api_key__, SaslAuthenticateRequest.__version__)
        answer = yield (SaslAuthenticateRequest if has_sessions else SaslAuthenticateRequestV0)(auth_bytes=message)
        if answer.error_code is not ErrorCode.none:
            raise LoginRefused(f"{answer.error_message or answer.error_code.name}: check the name and its secret")
        return answer

"""Runs one client's SASL login with PLAIN or SCRAM, without I/O.

Both mechanisms are checked against the SCRAM credentials in the metadata, so no node stores a password. An unknown user
goes through the same steps with a decoy credential, so the response does not reveal which users exist.

Sources: KIP-43, KIP-84, KIP-152, RFC 4616.
"""

import hmac
from collections.abc import Mapping
from typing import Any, Final

from tidegate_core.protocol.translate import Fields, lower
from tidegate_core.protocol.versions import Api, is_served
from tidegate_wire.kafka.messages import ErrorCode, MessageError, decode_request, decode_request_header, encode_response
from tidegate_wire.kafka.scram import ITERATIONS_MIN, SALT_BYTES, Credential, Scram, ScramError, ScramServer

MECHANISMS: Final = ("PLAIN", *(scram.mechanism for scram in Scram))


class LoginExchange:
    """Handles a connection's frames until `user` or `refusal` is set.

    `users` holds each user's credentials. `nonce` must be fresh. `decoy_key` is a stable secret from which the salts of
    unknown users are derived.
    """

    def __init__(self, users: Mapping[str, Mapping[Scram, Credential]], *, nonce: bytes, decoy_key: bytes) -> None:
        self.mechanism = ""
        """Empty before the handshake."""
        self.user: str | None = None
        self.refusal = ""
        """Why the login failed, for the log. The connection is closed after the response."""
        self._users, self._nonce, self._decoy_key = users, nonce, decoy_key
        self._is_bare = False
        """After a handshake of version 0, frames hold SASL's messages and nothing else."""
        self._scram: ScramServer | None = None
        self._name = ""

    def answer(self, frame: memoryview) -> bytes:
        """Return the response frame, if any. Checking a PLAIN password takes milliseconds.

        Raises MessageError if the frame is not the request that must come next.
        """
        if self._is_bare:
            said = self._step(bytes(frame))
            return b"" if self.refusal else len(said).to_bytes(4) + said
        header = decode_request_header(frame)
        expected = Api.SASL_AUTHENTICATE if self.mechanism else Api.SASL_HANDSHAKE
        if header.api_key != expected or not is_served(expected, header.api_version):
            raise MessageError(
                f"the client sent API {header.api_key} before logging in, but this listener requires a SASL login"
            )
        request: Any = decode_request(header, frame.toreadonly())
        if self.mechanism:
            fields = self._authenticate(bytes(request.auth_bytes))
        else:
            fields, self._is_bare = self._handshake(request.mechanism), header.api_version == 0
        return encode_response(lower(expected, header.api_version, fields), header.correlation_id)

    def _handshake(self, mechanism: str) -> Fields:
        if mechanism not in MECHANISMS:
            self.refusal = (
                f"the client asked for SASL mechanism {mechanism[:40]!r}; supported are {', '.join(MECHANISMS)}"
            )
            return {"error_code": ErrorCode.unsupported_sasl_mechanism, "mechanisms": MECHANISMS}
        self.mechanism = mechanism
        return {"error_code": ErrorCode.none, "mechanisms": MECHANISMS}

    def _authenticate(self, message: bytes) -> Fields:
        said = self._step(message)
        if self.refusal:
            return {"error_code": ErrorCode.sasl_authentication_failed, "error_message": "wrong name or password"}
        return {"error_code": ErrorCode.none, "auth_bytes": said}

    def _step(self, message: bytes) -> bytes:
        try:
            if self.mechanism == "PLAIN":
                said = self._plain(message)
            elif self._scram is None:
                self._scram = ScramServer(message, self._nonce)
                self._name, scram = self._scram.username, Scram.named(self.mechanism)
                return self._scram.first(self._users.get(self._name, {}).get(scram) or self._decoy(scram))
            else:
                said = self._scram.final(message)
        except ScramError as error:
            why = "no such user" if self._name and self._name not in self._users else error
            self.refusal = f"the login of {self._name[:100]!r} with {self.mechanism} failed: {why}"
            return b""
        self.user = self._name
        return said

    def _plain(self, message: bytes) -> bytes:
        parts = message.split(b"\0")
        if len(parts) != 3 or parts[0] not in (b"", parts[1]):
            raise ScramError("the PLAIN message is malformed, or asks to act as another user")
        self._name = parts[1].decode(errors="replace")
        known = self._users.get(self._name, {})
        if not any((known.get(scram) or self._decoy(scram)).is_of(parts[2]) for scram in Scram):
            raise ScramError("another password")
        return b""

    def _decoy(self, scram: Scram) -> Credential:
        """Return a credential for an unknown user. No password matches its empty stored key."""
        salt = hmac.digest(self._decoy_key, self._name.encode(), scram.digest)[:SALT_BYTES]
        return Credential(scram, salt, ITERATIONS_MIN, b"", b"")

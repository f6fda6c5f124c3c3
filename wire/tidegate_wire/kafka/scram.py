"""Implements SCRAM (RFC 5802) for clients and servers as Kafka does: without channel binding or SASLprep.

    client   n,,n=NAME,r=NONCE
    server   r=NONCE+ITS OWN,s=SALT,i=ITERATIONS
    client   c=biws,r=BOTH NONCES,p=PROOF that it knows the password
    server   v=PROOF that it has the credential

The password never travels, and what the server stores is not enough to log in with.
"""

import hashlib
import hmac
import re
from base64 import b64decode, b64encode
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Final

ITERATIONS_MIN: Final = 4096
ITERATIONS_MAX: Final = 16384
"""The most iterations that Kafka stores."""

SALT_BYTES: Final = 24

_ITERATIONS_TAKEN_MAX: Final = 1_000_000
"""The most iterations that a client accepts, which take it about a second."""

_BASE64: Final = rb"((?:[A-Za-z0-9+/]{4})*(?:[A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?)"
_CLIENT_FIRST: Final = re.compile(rb"([ny],(?:a=([^,]+))?,)(n=([^,]+),r=([!-+\--~]+)(?:,.*)?)")
_SERVER_FIRST: Final = re.compile(rb"r=([^,]+),s=" + _BASE64 + rb",i=([0-9]{1,9})(?:,.*)?")
_CLIENT_FINAL: Final = re.compile(rb"(c=([^,]+),r=([^,]+)(?:,[^,]*)*),p=" + _BASE64)


class ScramError(ValueError):
    """A SCRAM message is unexpected, or its proof is wrong."""


class Scram(IntEnum):
    """The two mechanisms, by their numbers in KIP-554."""

    SHA_256 = 1
    SHA_512 = 2

    @classmethod
    def named(cls, mechanism: str) -> Scram:
        """Look up a mechanism by its SASL name."""
        return cls[mechanism.removeprefix("SCRAM-").replace("-", "_")]

    @property
    def mechanism(self) -> str:
        """Its name in SASL."""
        return "SCRAM-" + self.name.replace("_", "-")

    @property
    def digest(self) -> str:
        """Its hash, as hashlib calls it."""
        return self.name.replace("_", "").lower()

    def salted(self, password: bytes, salt: bytes, iterations: int) -> bytes:
        """The salted password; takes milliseconds."""
        return hashlib.pbkdf2_hmac(self.digest, password, salt, iterations)


@dataclass(frozen=True, slots=True)
class Credential:
    """What a server stores instead of a password."""

    scram: Scram
    salt: bytes
    iterations: int
    stored_key: bytes = field(repr=False)
    server_key: bytes = field(repr=False)

    @classmethod
    def of(cls, scram: Scram, salted_password: bytes, salt: bytes, iterations: int) -> Credential:
        """Derive the credential from a salted password."""
        stored_key = hashlib.new(scram.digest, _client_key(scram, salted_password)).digest()
        return cls(scram, salt, iterations, stored_key, hmac.digest(salted_password, b"Server Key", scram.digest))

    def is_of(self, password: bytes) -> bool:
        """Whether it was made from this password; takes milliseconds."""
        other = self.of(self.scram, self.scram.salted(password, self.salt, self.iterations), self.salt, self.iterations)
        return hmac.compare_digest(self.stored_key, other.stored_key)


class ScramClient:
    """One login: send `first`, then `final(answer)`, then `check(answer)`. Each raises `ScramError`."""

    def __init__(self, scram: Scram, username: str, password: str, nonce: bytes) -> None:
        self._scram, self._password, self._nonce = scram, password.encode(), nonce
        self._bare = b"n=%b,r=%b" % (username.encode().replace(b"=", b"=3D").replace(b",", b"=2C"), nonce)
        self._server_final = b""
        self.first = b"n,," + self._bare

    def final(self, server_first: bytes) -> bytes:
        """Return the client's final message, which has its proof."""
        match = _SERVER_FIRST.fullmatch(server_first)
        if match is None or not match[1].startswith(self._nonce):
            raise ScramError("its SCRAM challenge does not match the client's nonce")
        salt, iterations = b64decode(match[2]), int(match[3])
        if not ITERATIONS_MIN <= iterations <= _ITERATIONS_TAKEN_MAX:
            raise ScramError(f"it asks for {iterations} iterations, not {ITERATIONS_MIN} to {_ITERATIONS_TAKEN_MAX}")
        salted = self._scram.salted(self._password, salt, iterations)
        credential = Credential.of(self._scram, salted, salt, iterations)
        unproved = b"c=biws,r=" + match[1]
        said = b",".join((self._bare, server_first, unproved))
        self._server_final = _server_final(credential, said)
        return unproved + b",p=" + b64encode(_masked(_client_key(self._scram, salted), credential, said))

    def check(self, server_final: bytes) -> None:
        """Check the server's proof that it has the credential."""
        if not hmac.compare_digest(server_final.partition(b",")[0], self._server_final):
            raise ScramError("its SCRAM signature does not prove that it knows this user's password")


class ScramServer:
    """The server's side of one login, created from the client's first message.

    Call `first` with the credential of `username`, and then `final`. Each raises `ScramError`.
    """

    _credential: Credential

    def __init__(self, client_first: bytes, nonce: bytes) -> None:
        match = _CLIENT_FIRST.fullmatch(client_first)
        if match is None or match[2] not in (None, match[4]):
            raise ScramError("the first SCRAM message is malformed, or asks to act as another user")
        self._header, self._said, self._client_nonce = match[1], match[3], match[5]
        self._nonce = self._client_nonce + nonce
        self.username = match[4].replace(b"=2C", b",").replace(b"=3D", b"=").decode(errors="replace")

    def first(self, credential: Credential) -> bytes:
        """Return the server's challenge."""
        self._credential = credential
        challenge = b"r=%b,s=%b,i=%d" % (self._nonce, b64encode(credential.salt), credential.iterations)
        self._said += b"," + challenge
        return challenge

    def final(self, client_final: bytes) -> bytes:
        """Check the client's proof, and return the server's."""
        match = _CLIENT_FINAL.fullmatch(client_final)
        nonces = (self._nonce, self._client_nonce + self._nonce)  # librdkafka before 2.6.1 repeats its own nonce
        if match is None or match[2] != b64encode(self._header) or match[3] not in nonces:
            raise ScramError("the SCRAM response does not match the challenge")
        credential, said, proof = self._credential, self._said + b"," + match[1], b64decode(match[4])
        stored_key = hashlib.new(credential.scram.digest, _masked(proof, credential, said)).digest()
        if len(proof) != len(stored_key) or not hmac.compare_digest(stored_key, credential.stored_key):
            raise ScramError("another password")
        return _server_final(credential, said)


def _client_key(scram: Scram, salted_password: bytes) -> bytes:
    return hmac.digest(salted_password, b"Client Key", scram.digest)


def _masked(value: bytes, credential: Credential, said: bytes) -> bytes:
    """Compute the proof from the client's key, or the key from the proof. The operation is the same."""
    signature = hmac.digest(credential.stored_key, said, credential.scram.digest)
    return bytes(a ^ b for a, b in zip(value, signature, strict=False))


def _server_final(credential: Credential, said: bytes) -> bytes:
    return b"v=" + b64encode(hmac.digest(credential.server_key, said, credential.scram.digest))

"""Defines the token with which a core node or a bridge joins, and authenticates the messages that it causes. No I/O.

A token is `STATEMENT.SECRET`. The CA signs the statement, which is all that a bridge gets to see. The secret is known
only to the signer and to the new machine, so a bridge that relays their messages can't change them.
"""

import hashlib
import hmac
import json
import secrets
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Literal, Self

from tidegate_runtime.enrolment.signing import Signer, Statement
from tidegate_runtime.enrolment.site_list import SERVERS
from tidegate_wire.errors import RefusedError

Purpose = Literal["application", "reply"]


@dataclass(frozen=True, slots=True)
class ServerToken:
    """A token. Its statement's `kind` is the machine's role, and its nonce is a hash of the secret."""

    statement: Statement
    signed: str
    secret: str = field(repr=False)

    @classmethod
    def make(cls, authority: Signer, statement: Statement) -> Self:
        """Choose a secret, and sign the statement with its nonce."""
        secret = secrets.token_hex(16)
        statement = replace(statement, nonce=_nonce(secret))
        return cls(statement, authority.state(statement), secret)

    @classmethod
    def parse(cls, text: str) -> Self:
        """Read a token without verifying the CA's signature.

        Raises:
            RefusedError: it is not a whole token of a server.
        """
        parts = text.strip().split(".")
        signed, secret = ".".join(parts[:2]), ".".join(parts[2:])
        try:
            statement = Statement.unverified(signed)
        except RefusedError as error:
            raise RefusedError("this is not a token from `tidegate server add`", hint="copy the whole line") from error
        if statement.kind not in SERVERS:
            raise RefusedError(
                "this is not the token of a core node or a bridge",
                hint="a site joins with `tidegate edge join`; `tidegate server add` prints a token for this command",
            )
        if not secret.isascii() or _nonce(secret) != statement.nonce or not statement.hosts:
            raise RefusedError("the token is incomplete or was changed", hint="copy the whole line again")
        return cls(statement, signed, secret)

    @property
    def text(self) -> str:
        """The token as an operator copies it."""
        return f"{self.signed}.{self.secret}"

    def seal(self, purpose: Purpose, fields: Mapping[str, object]) -> str:
        """Return a message with an authentication code in front."""
        body = json.dumps(fields)
        return f"{self._code(purpose, body)} {body}"

    def unseal(self, purpose: Purpose, message: str) -> dict[str, Any] | None:
        """Return the fields of a message, or None unless it was sealed with this token for this purpose."""
        code, _, body = message.partition(" ")
        if not message.isascii() or not hmac.compare_digest(code, self._code(purpose, body)):
            return None
        return dict(json.loads(body))

    def _code(self, purpose: Purpose, body: str) -> str:
        return hmac.new(self.secret.encode(), f"{purpose}\0{body}".encode(), "sha256").hexdigest()


def _nonce(secret: str) -> str:
    return hashlib.sha256(secret.encode()).hexdigest()[:32]

"""Defines the tokens with which sites join. No I/O.

A one-time token is a signed statement. A reusable token is `STATEMENT.SECRET`, and the statement's nonce is the hash of
the secret. So the site list can hold the statement, and reading that list does not reveal the token.
"""

import base64
import hashlib
import json
import re
from typing import Final, NamedTuple, Self

from tidegate_runtime.enrolment.signing import Signer, Statement
from tidegate_wire.errors import RefusedError

GATEWAY_NAME: Final = re.compile(r"admin|anonymous|(core|bridge)-[0-9]+", re.IGNORECASE)
"""The names that the gateway's certificates have or may get, and the one that clients without a login have in ACLs."""

REVOKED_TOKEN: Final = "token:"
"""A reusable token is revoked under this prefix and its id. No certificate has such a name."""
REPLACES: Final = "-replaces"
"""In a nonce, it means that the join may bring the old edge's settings."""
REQUIRES_LOGIN: Final = "-login"
"""Ends the nonce of a token for a site that has device passwords. Earlier versions would reject a new field."""
_REVOKES: Final = "~"
"""Encloses, in a token's nonce, the signature of the revocation of the site's earlier certificates."""

_CLAIMABLE: Final = re.compile(r"(?!(site-)?authority$)[a-z0-9][a-z0-9._-]{0,63}")


class SiteToken(NamedTuple):
    """A token whose signature has not been verified."""

    statement: Statement
    signed: str
    secret: str
    """Empty for a one-time token."""

    @classmethod
    def parse(cls, text: str) -> Self:
        """Read a token.

        Raises:
            RefusedError: it is damaged, or is not a site's.
        """
        body, signature, secret = (*text.split(".", 2), "", "")[:3]
        statement = Statement.unverified(signed := f"{body}.{signature}")
        if statement.kind not in ("join", "reusable"):
            raise RefusedError("this is not the token of a site", hint="`tidegate site add SITE` prints one")
        if nonce_of(secret) != statement.nonce if statement.kind == "reusable" else secret:
            raise RefusedError("the token is incomplete or was changed", hint="copy the whole line again")
        return cls(statement, signed, secret)


def nonce_of(secret: str) -> str:
    """Return the nonce of the reusable token that has this secret."""
    return hashlib.sha256(secret.encode(errors="replace")).hexdigest()[:32]


def revoking_part(signer: Signer, site: str, starts_s: int) -> str:
    """Return the part of a nonce with which a bridge can revoke what was issued for the site before the token."""
    signed = signer.state(Statement(kind="revoke", expires_s=1, name=site, starts_s=starts_s - 1))
    return f"{_REVOKES}{signed.partition('.')[2]}{_REVOKES}"


def revocation_in(token: Statement) -> str | None:
    """Return the signed revocation of `revoking_part`. The nonce lacks its body, because it has to fit a file name."""
    if _REVOKES not in token.nonce:
        return None
    fields = {"kind": "revoke", "expires_s": 1, "name": token.name, "starts_s": token.starts_s - 1}
    body = base64.urlsafe_b64encode(json.dumps(fields, separators=(",", ":")).encode()).decode().rstrip("=")
    return f"{body}.{token.nonce.split(_REVOKES)[1]}"


def token_id(token: Statement) -> str:
    """Return the short id by which an operator knows a reusable token."""
    return token.nonce[:8]


def is_claimable(name: str) -> bool:
    """Whether a machine may choose this name for its site."""
    return _CLAIMABLE.fullmatch(name) is not None and GATEWAY_NAME.fullmatch(name) is None

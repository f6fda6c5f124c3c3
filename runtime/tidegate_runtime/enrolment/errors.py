"""Defines the errors of the join protocol, and how a bridge's refusal is sent and read.

RefusedError
+-- UnknownRequestError    the bridge does not serve this request with this statement
+-- NameRefusedError       the machine can't join under its name
+-- TokenUnusableError     the token has expired, is revoked or is used up, so only another token can help
    +-- TokenTakenError    another machine has joined with the token
UnreachableError
+-- NoConnectionError      no TCP connection could be made, or it failed
+-- StrangePeerError       the peer has a certificate of an unknown CA, or does not speak the protocol
"""

from collections.abc import Mapping
from typing import Any, Final

from tidegate_wire.errors import RefusedError, TidegateError, UnreachableError

RENAME_HINT: Final = "give this machine another host name"
"""Part of the hint of `NameRefusedError`. A bridge of 0.6.0 sends no code with it, so it must not be reworded yet."""


class UnknownRequestError(RefusedError):
    """The bridge does not serve this request with this statement."""


class NameRefusedError(RefusedError):
    """The machine can't join under its name."""


class TokenUnusableError(RefusedError):
    """The token has expired, is revoked or is used up."""


class TokenTakenError(TokenUnusableError):
    """Another machine has joined with the token."""


class NoConnectionError(UnreachableError):
    """The TCP connection to the bridge could not be made, or has failed."""


class StrangePeerError(UnreachableError):
    """Something other than the bridge may have answered, such as a proxy that inspects TLS."""


_BY_CODE: Final = {
    "unknown request": UnknownRequestError,
    "name refused": NameRefusedError,
    "token taken": TokenTakenError,
    "token unusable": TokenUnusableError,
}


def encode_refusal(error: TidegateError) -> dict[str, Any]:
    """Return the answer with which a bridge reports an error. A client repeats its request if the error `passes`."""
    code = next((code for code, kind in _BY_CODE.items() if isinstance(error, kind)), "")
    passes = not code and type(error) is not RefusedError
    return {"error": str(error), "hint": error.hint, "passes": passes, "code": code}


def decode_refusal(answer: Mapping[str, Any], sender: str) -> RefusedError | UnreachableError:
    """Return the error that an answer reports. Its message begins with `sender`."""
    text, hint = str(answer["error"]), str(answer.get("hint", ""))
    code = answer.get("code") or ("name refused" if RENAME_HINT in hint else "")
    kind = UnreachableError if answer.get("passes") else _BY_CODE.get(str(code), RefusedError)
    return kind(f"{sender}: {text}", hint=hint)

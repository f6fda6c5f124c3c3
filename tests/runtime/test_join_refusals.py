"""A bridge's refusal reaches its client as a type, also from a released bridge that sends only text."""

import pytest

from tidegate_runtime.enrolment.errors import (
    TokenTakenError,
    TokenUnusableError,
    UnknownRequestError,
    decode_refusal,
    encode_refusal,
)
from tidegate_wire.errors import RefusedError, UnreachableError


@pytest.mark.parametrize(
    "kind", [RefusedError, UnreachableError, UnknownRequestError, TokenUnusableError, TokenTakenError]
)
def test_the_type_arrives_whatever_the_text_is(kind):
    answer = encode_refusal(kind("another machine has joined", hint="ask"))
    error = decode_refusal(answer, "the bridge")
    assert (type(error), str(error), error.hint) == (kind, "the bridge: another machine has joined", "ask")
    assert answer["passes"] == (kind is UnreachableError)  # a released client reads only this


@pytest.mark.parametrize(
    ("text", "kind"),
    [
        ("the token is for something else", UnknownRequestError),
        ("another machine has joined as mill with this token", TokenTakenError),
        ("the token expired at 2026-01-01 00:00 UTC", TokenUnusableError),
        ("the token 1a2b is revoked", TokenUnusableError),
        ("the token 1a2b is used up: 3 machines have used it", TokenUnusableError),
        ("mill was revoked after this token was made", TokenUnusableError),
        ("this machine was revoked as mill", TokenUnusableError),
        ("mill is refused: its certificate is revoked", RefusedError),
    ],
)
def test_the_text_of_a_released_bridge_gives_the_type(text, kind):
    assert type(decode_refusal({"error": text, "hint": "", "passes": False}, "the bridge")) is kind

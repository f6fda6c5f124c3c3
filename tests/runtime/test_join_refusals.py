"""A bridge's refusal reaches its client as a type."""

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

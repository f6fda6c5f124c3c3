"""A bridge's refusal reaches its client as a type."""

import pytest

from tidegate_admin.fleet.sites.bridge_client import LostRotationError, NeedsOperatorError, decode_closed
from tidegate_bridge.uplink.admission import UplinkGate
from tidegate_runtime.enrolment import NEEDS_SYNC, ClosedCode
from tidegate_runtime.enrolment.errors import (
    RENAME_HINT,
    NameRefusedError,
    TokenTakenError,
    TokenUnusableError,
    UnknownRequestError,
    decode_refusal,
    encode_refusal,
)
from tidegate_wire.errors import RefusedError, UnreachableError


@pytest.mark.parametrize(
    "kind", [RefusedError, UnreachableError, UnknownRequestError, NameRefusedError, TokenUnusableError, TokenTakenError]
)
def test_the_type_arrives_whatever_the_text_is(kind):
    answer = encode_refusal(kind("another machine has joined", hint="ask"))
    error = decode_refusal(answer, "the bridge")
    assert (type(error), str(error), error.hint) == (kind, "the bridge: another machine has joined", "ask")
    assert answer["passes"] == (kind is UnreachableError)


def test_a_bridge_of_0_6_0_shows_a_refused_name_only_in_its_hint():
    answer = {"error": "the name is taken", "hint": f"otherwise {RENAME_HINT}", "passes": False, "code": ""}
    assert type(decode_refusal(answer, "the bridge")) is NameRefusedError
    assert type(decode_refusal(answer | {"hint": ""}, "the bridge")) is RefusedError


def test_a_closed_bridge_is_understood_by_its_code_or_by_the_text_of_0_6_0():
    gate = UplinkGate()
    assert decode_closed(gate.status()) is None
    gate.close("in other words", ClosedCode.LOST_ROTATION)
    assert type(decode_closed(gate.status())) is LostRotationError
    assert type(decode_closed({"closed": NEEDS_SYNC})) is NeedsOperatorError
    assert type(decode_closed({"closed": "it is starting"})) is RefusedError

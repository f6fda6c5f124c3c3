"""Tests the token of a new core node or bridge, and the messages that it authenticates."""

from datetime import UTC, datetime, timedelta

import pytest

from tidegate_admin.trust.server.token import ServerToken
from tidegate_runtime.enrolment.signing import Signer, Statement
from tidegate_wire.errors import RefusedError

AUTHORITY = Signer.new("test", starts=datetime.now(UTC), ends=datetime.now(UTC) + timedelta(days=1))
STATEMENT = Statement(kind="node", name="core-2", hosts=["core-2.example"], expires_s=1)


def test_a_token_is_read_back_and_its_statement_does_not_reveal_the_secret():
    token = ServerToken.make(AUTHORITY, STATEMENT)
    assert ServerToken.parse(f" {token.text}\n") == token
    assert token.secret not in repr(token)


def test_every_truncated_token_is_refused():
    text = ServerToken.make(AUTHORITY, STATEMENT).text
    for length in range(len(text)):
        with pytest.raises(RefusedError) as caught:
            ServerToken.parse(text[:length])
        assert "copy the whole line" in caught.value.hint


def test_a_sites_token_is_named_as_such():
    with pytest.raises(RefusedError) as caught:
        ServerToken.parse(AUTHORITY.state(Statement(kind="join", name="plant-1", expires_s=1)))
    assert "tidegate edge join" in caught.value.hint


def test_a_message_is_accepted_only_unchanged_for_its_token_and_its_purpose():
    token, other = ServerToken.make(AUTHORITY, STATEMENT), ServerToken.make(AUTHORITY, STATEMENT)
    message = token.seal("application", {"key": "mine"})
    assert token.unseal("application", message) == {"key": "mine"}
    assert token.unseal("reply", message) is None
    assert other.unseal("application", message) is None
    for changed in (message.replace("mine", "ours"), "", "\u00e9 {}"):
        assert token.unseal("application", changed) is None

"""Handles SCRAM credentials on the controller (KIP-554), and refuses SASL requests where no login is expected."""

import hashlib
from collections import Counter
from typing import Any, Final

lazy from kio.schema.alter_user_scram_credentials.v0.request import AlterUserScramCredentialsRequest
lazy from kio.schema.describe_user_scram_credentials.v0.request import DescribeUserScramCredentialsRequest

from tidegate_core.front.node import Client, Node
from tidegate_core.protocol.error_codes import ACCEPTED, KafkaError, refusal_of
from tidegate_core.protocol.translate import Fields
from tidegate_wire.kafka.acls import NAME_CHARS_MAX
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.kafka.scram import ITERATIONS_MAX, ITERATIONS_MIN, Credential, Scram

SALT_BYTES_MAX: Final = 256


async def sasl_handshake(_node: Node, _request: Any, _client: Client) -> Fields:
    """Refuse a handshake on a listener without login, or after the login, by offering no mechanism."""
    return {"error_code": ErrorCode.unsupported_sasl_mechanism, "mechanisms": ()}


async def sasl_authenticate(_node: Node, _request: Any, _client: Client) -> Fields:
    """Refuse an unexpected SaslAuthenticate request."""
    return {"error_code": ErrorCode.illegal_sasl_state, "error_message": "no login is expected on this connection"}


async def describe_client_quotas(_node: Node, _request: Any, client: Client) -> Fields:
    """Report that there are no quotas. `kafka-configs` asks for them before it describes users."""
    try:
        client.check_cluster()
    except KafkaError as error:
        return {"error_code": error.code, "error_message": str(error), "entries": None}
    return {"error_code": ErrorCode.none, "entries": []}


async def describe_credentials(node: Node, request: DescribeUserScramCredentialsRequest, client: Client) -> Fields:
    """The mechanisms of some users, or of all."""
    try:
        client.check_cluster()
        client.check_controller()
    except KafkaError as error:
        return {"error_code": error.code, "error_message": str(error), "results": []}
    users, results = node.image.users, []
    for name, count in Counter([user.name for user in request.users or ()] or sorted(users)).items():
        result: dict[str, Any] = {"user": name, "error_code": ErrorCode.none}
        if count > 1:
            result |= {"error_code": ErrorCode.duplicate_resource, "error_message": "the user is named twice"}
        elif name not in users:
            result |= {"error_code": ErrorCode.resource_not_found, "error_message": "there is no such user"}
        else:
            result["credential_infos"] = [
                {"mechanism": scram, "iterations": credential.iterations} for scram, credential in users[name].items()
            ]
        results.append(result)
    return {"error_code": ErrorCode.none, "results": results}


async def alter_credentials(node: Node, request: AlterUserScramCredentialsRequest, client: Client) -> Fields:
    """Set and delete credentials. The changes for one user are atomic."""
    by_user: dict[str, list[Any]] = {}
    change: Any
    for change in (*request.deletions, *request.upsertions):
        by_user.setdefault(change.name, []).append(change)
    results = []
    for name, changes in by_user.items():
        refusal = ACCEPTED
        try:
            client.check_cluster()
            client.check_controller()
            await node.controller.change_user(name, _checked(node, client, name, changes))
        except Exception as error:  # becomes this user's answer
            refusal = refusal_of(error)
        results.append({"user": name, "error_code": refusal.code, "error_message": refusal.message})
    return {"results": results}


def _checked(node: Node, client: Client, name: str, changes: list[Any]) -> dict[Scram, Credential | None]:
    if not 0 < len(name) <= NAME_CHARS_MAX or not name.isprintable() or name in ("*", "ANONYMOUS"):
        raise _unacceptable(f"a name must have 1 to {NAME_CHARS_MAX} printable characters, and can't be * or ANONYMOUS")
    if name in node.settings.superusers and client.rights is not None:
        raise KafkaError(ErrorCode.cluster_authorization_failed, "only a superuser may change a superuser's password")
    checked: dict[Scram, Credential | None] = {}
    for change in changes:
        if change.mechanism not in list(Scram):
            raise KafkaError(
                ErrorCode.unsupported_sasl_mechanism, "the mechanism must be SCRAM-SHA-256 or SCRAM-SHA-512"
            )
        scram = Scram(change.mechanism)
        if scram in checked:
            raise KafkaError(ErrorCode.duplicate_resource, f"{scram.mechanism} is changed twice")
        checked[scram] = _credential(scram, change) if hasattr(change, "salt") else None
    return checked


def _credential(scram: Scram, wanted: Any) -> Credential:
    if not ITERATIONS_MIN <= wanted.iterations <= ITERATIONS_MAX:
        raise _unacceptable(f"iterations must be from {ITERATIONS_MIN} to {ITERATIONS_MAX}")
    if not 0 < len(wanted.salt) <= SALT_BYTES_MAX:
        raise _unacceptable(f"a salt must have 1 to {SALT_BYTES_MAX} bytes")
    if len(wanted.salted_password) != hashlib.new(scram.digest).digest_size:
        raise _unacceptable(f"the salted password has the wrong length for {scram.mechanism}")
    return Credential.of(scram, bytes(wanted.salted_password), bytes(wanted.salt), wanted.iterations)


def _unacceptable(message: str) -> KafkaError:
    return KafkaError(ErrorCode.unacceptable_credential, message)

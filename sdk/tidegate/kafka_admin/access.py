"""Manages a cluster's users (KIP-554) and ACLs (KIP-140).

Each function raises `CoreUnreachable` if there is no answer, `RequestRefused` if the cluster refuses, and `ApiMissing`
if the cluster manages users or ACLs elsewhere, as hosted clusters do.
"""

import asyncio
import contextlib
import os
from collections.abc import Iterable
from typing import Any

from kio.schema.alter_user_scram_credentials.v0.request import (
    AlterUserScramCredentialsRequest,
    ScramCredentialDeletion,
    ScramCredentialUpsertion,
)
from kio.schema.create_acls.v1.request import AclCreation, CreateAclsRequest
from kio.schema.delete_acls.v1.request import DeleteAclsFilter, DeleteAclsRequest
from kio.schema.describe_acls.v1.request import DescribeAclsRequest
from kio.schema.describe_user_scram_credentials.v0.request import DescribeUserScramCredentialsRequest
from kio.static.primitive import i8, i32

from tidegate.kafka_admin.client import KafkaAdmin
from tidegate.kafka_admin.errors import CoreUnreachable, RequestRefused
from tidegate.kafka_admin.requests import check
from tidegate_runtime.kafka_client.rights import ALTER_CLUSTER
from tidegate_wire.kafka.acls import Acl, AclFilter, Operation, PatternType, Permission, ResourceType
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.kafka.scram import ITERATIONS_MIN, SALT_BYTES, Scram


async def list_users(admin: KafkaAdmin) -> dict[str, list[Scram]]:
    """Return the SCRAM mechanisms of each user."""
    answer = await admin.call_any(DescribeUserScramCredentialsRequest(users=None))
    check(answer.error_code, "the users", answer.error_message)
    return {one.user: sorted(Scram(info.mechanism) for info in one.credential_infos) for one in answer.results}


async def set_password(admin: KafkaAdmin, name: str, password: str) -> None:
    """Add a user, or change the password, for both SCRAM mechanisms. The password itself is not sent."""
    await _check_all_nodes_know_users(admin)
    for scram in Scram:  # Apache Kafka accepts only one change of a user per request
        salt = os.urandom(SALT_BYTES)
        upsertion = ScramCredentialUpsertion(
            name=name,
            mechanism=i8(scram),
            iterations=i32(ITERATIONS_MIN),
            salt=salt,
            salted_password=scram.salted(password.encode(), salt, ITERATIONS_MIN),
        )
        await _change(admin, AlterUserScramCredentialsRequest(deletions=(), upsertions=(upsertion,)), f"user {name}")


async def _check_all_nodes_know_users(admin: KafkaAdmin) -> None:
    """Refuse if a node does not support users, because it would drop them from its metadata snapshot."""

    async def ask(node: int) -> None:
        with contextlib.suppress(CoreUnreachable):
            if not await admin.speaks(node, AlterUserScramCredentialsRequest):
                hint = "upgrade all nodes first; for a hosted cluster, manage users in its provider's console"
                raise RequestRefused(f"node {node} does not support users", ErrorCode.unsupported_version, hint=hint)

    await asyncio.gather(*map(ask, (await admin.known_cluster()).nodes))


async def remove_user(admin: KafkaAdmin, name: str) -> None:
    """Delete all of a user's credentials; its ACLs stay."""
    mechanisms = (await list_users(admin)).get(name)
    if not mechanisms:
        raise RequestRefused(f"there is no user {name!r}", ErrorCode.resource_not_found, hint="tidegate user list")
    for scram in mechanisms:
        deletion = ScramCredentialDeletion(name=name, mechanism=i8(scram))
        await _change(admin, AlterUserScramCredentialsRequest(deletions=(deletion,), upsertions=()), f"user {name}")


async def add_acls(admin: KafkaAdmin, acls: Iterable[Acl]) -> None:
    """Create ACLs. Existing ones are kept."""
    creations = tuple(
        AclCreation(
            resource_type=i8(acl.resource),
            resource_name=acl.name,
            resource_pattern_type=i8(acl.pattern),
            principal=acl.principal,
            host=acl.host,
            operation=i8(acl.operation),
            permission_type=i8(acl.permission),
        )
        for acl in acls
    )
    await _change(admin, CreateAclsRequest(creations=creations), "the ACLs")


async def list_acls(admin: KafkaAdmin, wanted: AclFilter) -> list[Acl]:
    """Return the ACLs on topics, groups and the cluster that match a filter."""
    answer = await admin.call_any(DescribeAclsRequest(**_filter_fields(wanted)))
    check(answer.error_code, "the ACLs", answer.error_message)
    return _read_acls((resource, entry) for resource in answer.resources for entry in resource.acls)


async def remove_acls(admin: KafkaAdmin, filters: Iterable[AclFilter]) -> list[Acl]:
    """Delete the ACLs that match the filters, and return them."""
    request = DeleteAclsRequest(filters=tuple(DeleteAclsFilter(**_filter_fields(wanted)) for wanted in filters))
    results = (await admin.call_any(request)).filter_results
    matches = [match for result in results for match in result.matching_acls]
    for result in (*results, *matches):
        check(result.error_code, "the ACLs", result.error_message, needs=ALTER_CLUSTER)
    return _read_acls((match, match) for match in matches)


async def _change(admin: KafkaAdmin, request: Any, what: str) -> None:
    for result in (await admin.call_any(request)).results:
        check(result.error_code, what, result.error_message, needs=ALTER_CLUSTER)


def _filter_fields(wanted: AclFilter) -> dict[str, Any]:
    return {
        "resource_type_filter": wanted.resource,
        "resource_name_filter": wanted.name,
        "pattern_type_filter": wanted.pattern,
        "principal_filter": wanted.principal,
        "host_filter": wanted.host,
        "operation": wanted.operation,
        "permission_type": wanted.permission,
    }


def _read_acls(pairs: Iterable[tuple[Any, Any]]) -> list[Acl]:
    return [
        Acl(
            ResourceType(resource.resource_type),
            PatternType(resource.pattern_type),
            resource.resource_name,
            entry.principal,
            entry.host,
            Operation(entry.operation),
            Permission(entry.permission_type),
        )
        for resource, entry in pairs
        if resource.resource_type in list(ResourceType) and entry.operation in list(Operation)
    ]

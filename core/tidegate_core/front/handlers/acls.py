"""Handles DescribeAcls, CreateAcls and DeleteAcls on the controller (KIP-140, KIP-290)."""

from ipaddress import ip_address
from itertools import groupby
from typing import Any, Final

lazy from kio.schema.create_acls.v3.request import AclCreation, CreateAclsRequest
lazy from kio.schema.delete_acls.v3.request import DeleteAclsFilter, DeleteAclsRequest
lazy from kio.schema.describe_acls.v3.request import DescribeAclsRequest

from tidegate_core.front.node import Client, Node
from tidegate_core.protocol.error_codes import ACCEPTED, KafkaError, Refusal, refusal_of
from tidegate_core.protocol.translate import Fields
from tidegate_wire.kafka.acls import (
    ANY_HOST,
    CLUSTER,
    NAME_CHARS_MAX,
    OPERATIONS,
    Acl,
    AclFilter,
    Operation,
    PatternType,
    Permission,
    ResourceType,
)
from tidegate_wire.kafka.messages import ErrorCode

_USER: Final = "User:"


async def describe_acls(node: Node, request: DescribeAclsRequest, client: Client) -> Fields:
    """Return the ACLs that match a filter, grouped by resource."""
    try:
        _check(node, client)
    except KafkaError as error:
        return {"error_code": error.code, "error_message": str(error), "resources": []}
    wanted = _filter(request)
    found = sorted(acl for acl in node.image.acls if wanted.takes(acl))
    return {
        "error_code": ErrorCode.none,
        "error_message": None,
        "resources": [
            {
                "resource_type": resource,
                "pattern_type": pattern,
                "resource_name": name,
                "acls": [_entry(acl) for acl in acls],
            }
            for (resource, pattern, name), acls in groupby(found, key=lambda acl: acl[:3])
        ],
    }


async def create_acls(node: Node, request: CreateAclsRequest, client: Client) -> Fields:
    """Create ACLs. An invalid one does not prevent the others."""
    results: list[Refusal] = []
    acls: list[Acl] = []
    for creation in request.creations:
        try:
            _check(node, client)
            acls.append(acl_of(creation))
            results.append(ACCEPTED)
        except KafkaError as error:
            results.append(refusal_of(error))
    try:
        if acls:
            await node.controller.add_acls(acls)
    except Exception as error:  # becomes the answer for all of them
        refusal = refusal_of(error)
        results = [refusal if result is ACCEPTED else result for result in results]
    return {"results": [{"error_code": result.code, "error_message": result.message} for result in results]}


async def delete_acls(node: Node, request: DeleteAclsRequest, client: Client) -> Fields:
    """Delete the ACLs that match each filter."""
    results = []
    for wanted in request.filters:
        refusal, removed = ACCEPTED, list[Acl]()
        try:
            _check(node, client)
            removed = await node.controller.remove_acls(_filter(wanted))
        except Exception as error:  # becomes this filter's answer
            refusal = refusal_of(error)
        results.append(
            {
                "error_code": refusal.code,
                "error_message": refusal.message,
                "matching_acls": [
                    {
                        "error_code": ErrorCode.none,
                        "error_message": None,
                        "resource_type": acl.resource,
                        "pattern_type": acl.pattern,
                        "resource_name": acl.name,
                        **_entry(acl),
                    }
                    for acl in removed
                ],
            }
        )
    return {"filter_results": results}


def _check(node: Node, client: Client) -> None:
    client.check_cluster()
    client.check_controller()
    if not node.settings.is_closed:
        raise KafkaError(
            ErrorCode.security_disabled, "this cluster is open to every client; set superusers to enable ACLs"
        )


def _entry(acl: Acl) -> Fields:
    return {
        "principal": acl.principal,
        "host": acl.host,
        "operation": acl.operation,
        "permission_type": acl.permission,
    }


def _filter(asked: DescribeAclsRequest | DeleteAclsFilter) -> AclFilter:
    return AclFilter(
        asked.resource_type_filter,
        asked.pattern_type_filter,
        asked.resource_name_filter,
        asked.principal_filter,
        asked.host_filter,
        asked.operation,
        asked.permission_type,
    )


def acl_of(creation: AclCreation) -> Acl:
    """Return the requested ACL. Raise KafkaError (INVALID_REQUEST) if it is invalid."""
    resource = _member(ResourceType, creation.resource_type, "ACLs are for topics, groups and the cluster")
    pattern = _member(PatternType, creation.resource_pattern_type, "a pattern must be literal or prefixed")
    operation = _member(Operation, creation.operation, "there is no such operation")
    permission = _member(Permission, creation.permission_type, "an ACL's permission must be allow or deny")
    name, principal, host = creation.resource_name, creation.principal, creation.host
    if operation is Operation.CLUSTER_ACTION:
        raise _invalid("ClusterAction is for core nodes, and those are named in superusers")
    if operation not in (Operation.ALL, *OPERATIONS[resource]):
        raise _invalid(f"operation {operation.name} does not apply to a {resource.name.lower()}")
    if resource is ResourceType.CLUSTER and name != CLUSTER:
        raise _invalid(f"the cluster is called {CLUSTER}, not {name!r}")
    if not 0 < len(name) <= NAME_CHARS_MAX:
        raise _invalid(f"a name must have 1 to {NAME_CHARS_MAX} characters; use a prefixed pattern for longer names")
    if not principal.startswith(_USER) or not 0 < len(principal) - len(_USER) <= NAME_CHARS_MAX:
        raise _invalid(
            f"{principal[:100]!r} is not a valid principal: write User:NAME, with the name of a user or "
            "certificate, or User:*"
        )
    if host != ANY_HOST:
        try:
            host = str(ip_address(host))
        except ValueError:
            raise _invalid(f"the host must be an IP address or *, not {host[:100]!r}") from None
    return Acl(resource, pattern, name, principal, host, operation, permission)


def _member(kind: Any, number: int, otherwise: str) -> Any:
    try:
        return kind(number)
    except ValueError:
        raise _invalid(f"{otherwise}; the request says {number}") from None


def _invalid(message: str) -> KafkaError:
    return KafkaError(ErrorCode.invalid_request, message)

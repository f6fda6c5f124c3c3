"""Runs a core node that requires logins and ACLs, and has a request of each kind for it."""

import json
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any
from uuid import UUID

from tests.core.server.group_requests import JOIN
from tests.core.server.harness import RawClient, batch_of, fetch_fields, produce_fields, running_core, seconds
from tests.support.certificates import Authority
from tidegate.kafka_admin import KafkaAdmin
from tidegate_core.protocol.versions import Api
from tidegate_runtime.address import Address
from tidegate_runtime.tls.identity import TlsIdentity
from tidegate_wire.kafka.acls import Operation, PatternType, Permission, ResourceType
from tidegate_wire.kafka.messages import ErrorCode

OFFICE = ("office=sasl_plaintext://127.0.0.1:0",)

TOPIC, GROUP = "secret", "readers"
MEMBER = {"group_id": GROUP, "generation_id": 1, "member_id": "m"}
PARTITIONS = [{"partition_index": 0}]
AN_ACL = {
    "resource_type": ResourceType.TOPIC,
    "resource_name": TOPIC,
    "principal": "User:mallory",
    "host": "*",
    "operation": Operation.ALL,
    "permission_type": Permission.ALLOW,
}
ALL_ACLS = {"resource_type_filter": 1, "pattern_type_filter": 1, "operation": 1, "permission_type": 1}
NO_ACLS = ALL_ACLS | {"resource_name_filter": "nothing"}
REQUESTS: dict[Api, dict[str, Any]] = {
    Api.PRODUCE: produce_fields(TOPIC, batch_of(b"forged")),
    Api.FETCH: fetch_fields(TOPIC, 0),
    Api.LIST_OFFSETS: {"topics": [{"name": TOPIC, "partitions": [{"partition_index": 0, "timestamp": -1}]}]},
    Api.METADATA: {"topics": [{"name": TOPIC}]},
    Api.OFFSET_COMMIT: {
        "group_id": GROUP,
        "generation_id_or_member_epoch": -1,
        "topics": [{"name": TOPIC, "partitions": PARTITIONS}],
    },
    Api.OFFSET_FETCH: {"groups": [{"group_id": GROUP, "topics": [{"name": TOPIC, "partition_indexes": [0]}]}]},
    Api.FIND_COORDINATOR: {"coordinator_keys": (GROUP,)},
    Api.JOIN_GROUP: {"group_id": GROUP} | JOIN,
    Api.HEARTBEAT: MEMBER,
    Api.LEAVE_GROUP: {"group_id": GROUP, "members": [{"member_id": "m"}]},
    Api.SYNC_GROUP: MEMBER,
    Api.DESCRIBE_GROUPS: {"groups": (GROUP,)},
    Api.CONSUMER_GROUP_HEARTBEAT: {"group_id": GROUP, "member_id": "m", "subscribed_topic_names": (TOPIC,)},
    Api.CONSUMER_GROUP_DESCRIBE: {"group_ids": (GROUP,)},
    Api.LIST_GROUPS: {},
    Api.API_VERSIONS: {"client_software_name": "raw", "client_software_version": "1"},
    Api.CREATE_TOPICS: {"topics": [{"name": TOPIC, "num_partitions": 1, "replication_factor": 1}]},
    Api.DELETE_TOPICS: {"topics": [{"name": TOPIC}]},
    Api.DELETE_RECORDS: {"topics": [{"name": TOPIC, "partitions": [{"partition_index": 0, "offset": -1}]}]},
    Api.INIT_PRODUCER_ID: {},
    Api.OFFSET_FOR_LEADER_EPOCH: {"topics": [{"topic": TOPIC, "partitions": [{"partition": 0, "leader_epoch": 1}]}]},
    Api.DESCRIBE_ACLS: ALL_ACLS,
    Api.CREATE_ACLS: {"creations": [AN_ACL]},
    Api.DELETE_ACLS: {"filters": [NO_ACLS]},
    Api.DESCRIBE_CONFIGS: {"resources": [{"resource_type": 2, "resource_name": TOPIC}]},
    Api.ALTER_CONFIGS: {"resources": [{"resource_type": 2, "resource_name": TOPIC}]},
    Api.DESCRIBE_LOG_DIRS: {"topics": None},
    Api.CREATE_PARTITIONS: {"topics": [{"name": TOPIC, "count": 2, "assignments": None}]},
    Api.DELETE_GROUPS: {"groups_names": ("another",)},
    Api.ELECT_LEADERS: {"topic_partitions": None, "timeout": seconds(5)},
    Api.INCREMENTAL_ALTER_CONFIGS: {"resources": [{"resource_type": 2, "resource_name": TOPIC}]},
    Api.ALTER_PARTITION_REASSIGNMENTS: {"topics": [{"name": TOPIC, "partitions": PARTITIONS}]},
    Api.LIST_PARTITION_REASSIGNMENTS: {"topics": None},
    Api.OFFSET_DELETE: {"group_id": GROUP, "topics": [{"name": TOPIC, "partitions": PARTITIONS}]},
    Api.DESCRIBE_QUORUM: {"topics": [{"topic_name": TOPIC, "partitions": PARTITIONS}]},
    Api.DESCRIBE_CLUSTER: {"include_cluster_authorized_operations": True, "endpoint_type": 1},
    Api.SASL_HANDSHAKE: {"mechanism": "PLAIN"},
    Api.SASL_AUTHENTICATE: {},
    Api.DESCRIBE_CLIENT_QUOTAS: {},
    Api.DESCRIBE_USER_SCRAM_CREDENTIALS: {},
    Api.ALTER_USER_SCRAM_CREDENTIALS: {"deletions": [{"name": "anna", "mechanism": 1}]},
    Api.UNREGISTER_BROKER: {"broker_id": 7},
    Api.DESCRIBE_TOPIC_PARTITIONS: {"topics": [{"name": TOPIC}], "response_partition_limit": 5},
    Api.ADD_RAFT_VOTER: {"cluster_id": "another", "voter_id": 7, "voter_directory_id": UUID(int=7)},
    Api.REMOVE_RAFT_VOTER: {"cluster_id": "another", "voter_id": 7, "voter_directory_id": UUID(int=7)},
}
"""One of each that clients may send, about the topic and the group."""


def identity_of(authority: Authority, name: str) -> TlsIdentity:
    """The identity of this name, made if it is not there yet."""
    certificate = authority.directory / f"{name}.crt"
    if certificate.exists():
        return TlsIdentity(certificate, certificate.with_suffix(".key"), authority.certificate)
    return authority.identity(name)


class Core:
    """A node whose administrator is `admin`."""

    def __init__(self, address: Address, authority: Authority, stack: AsyncExitStack) -> None:
        self.address = address
        self._authority = authority
        self._stack = stack

    async def client(self, name: str) -> RawClient:
        """A connection with a certificate for this name."""
        identity = identity_of(self._authority, name)
        return await self._stack.enter_async_context(RawClient.connect(self.address, identity))


def tls_settings(node: TlsIdentity, *superusers: str) -> dict[str, Any]:
    return {
        "tls_certificate": node.certificate,
        "tls_key": node.key,
        "tls_authorities": node.authorities,
        "superusers": superusers,
    }


@asynccontextmanager
async def guarded_core(directory: Path, authority: Authority, name: str = "core-1") -> AsyncIterator[Core]:
    settings = tls_settings(identity_of(authority, name), "core-1", "admin") | {"group_initial_delay_ms": 0}
    async with running_core(directory, **settings) as address, AsyncExitStack() as stack:
        yield Core(address, authority, stack)


def acl(
    resource: ResourceType,
    name: str,
    operation: Operation,
    *,
    user: str = "reader",
    pattern: PatternType = PatternType.LITERAL,
    permission: Permission = Permission.ALLOW,
) -> dict[str, Any]:
    return {
        "resource_type": resource,
        "resource_name": name,
        "resource_pattern_type": pattern,
        "principal": f"User:{user}",
        "host": "*",
        "operation": operation,
        "permission_type": permission,
    }


async def grant(admin: RawClient, *acls: dict[str, Any]) -> None:
    created = await admin.ask(Api.CREATE_ACLS, creations=acls)
    assert {result.error_code for result in created.results} <= {ErrorCode.none}, created


async def revoke(admin: RawClient, **wanted: Any) -> int:
    deleted = await admin.ask(Api.DELETE_ACLS, filters=[ALL_ACLS | wanted])
    (result,) = deleted.filter_results
    assert result.error_code is ErrorCode.none
    return len(result.matching_acls)


def listener(directory, name="office"):
    return Address.parse(json.loads((directory / "ready.json").read_text())["listeners"][name])


def admin_at(address, login=None):
    return KafkaAdmin(str(address), login=login, request_timeout_ms=20_000)


async def cluster_at(address, login=None):
    async with admin_at(address, login) as admin:
        return await admin.describe_cluster()

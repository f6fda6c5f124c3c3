"""Tests that each API refuses a client without ACLs, and serves one with the rights that the table lists."""

import asyncio
import dataclasses
import struct
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from pydantic import ValidationError

from tests.core.server.group_requests import coordinated
from tests.core.server.guarded import (
    ALL_ACLS,
    GROUP,
    REQUESTS,
    TOPIC,
    Core,
    acl,
    grant,
    guarded_core,
    revoke,
    tls_settings,
)
from tests.core.server.harness import (
    REPLY_TIMEOUT_S,
    RawClient,
    batch_of,
    fetch_fields,
    running_cluster,
    running_core,
    seconds,
    values_of,
)
from tests.support.certificates import Authority
from tests.support.waiting import until
from tidegate_core.cluster.metadata import controller
from tidegate_core.cluster.replication.transport.codec import decode, encode
from tidegate_core.cluster.replication.transport.messages import PEER_API, Forward, Refused
from tidegate_core.front import connection
from tidegate_core.front.access.rights import NEEDS
from tidegate_core.front.handlers import metadata
from tidegate_core.front.handlers.acls import acl_of
from tidegate_core.protocol.error_codes import KafkaError
from tidegate_core.protocol.translate import compose
from tidegate_core.protocol.versions import VERSIONS, Api
from tidegate_core.settings import CoreSettings
from tidegate_runtime.address import Address
from tidegate_wire.errors import ConfigError
from tidegate_wire.kafka.acls import CLUSTER, OPERATIONS, Operation, PatternType, Permission, ResourceType
from tidegate_wire.kafka.messages import ErrorCode, request_type

REFUSALS = {
    ErrorCode.topic_authorization_failed,
    ErrorCode.group_authorization_failed,
    ErrorCode.cluster_authorization_failed,
}


OPEN = {Api.API_VERSIONS, Api.DESCRIBE_CLUSTER, Api.LIST_GROUPS, Api.SASL_HANDSHAKE, Api.SASL_AUTHENTICATE}
"""What a stranger is answered too; of groups and rights it hears nothing."""


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path / "pki")


@pytest.fixture
async def core(tmp_path: Path, authority: Authority) -> AsyncIterator[Core]:
    async with guarded_core(tmp_path, authority) as running:
        yield running


def codes(answer: Any) -> Iterator[ErrorCode]:
    """All error codes in a response."""
    if isinstance(answer, ErrorCode):
        yield answer
    elif isinstance(answer, tuple):
        for item in answer:
            yield from codes(item)
    elif dataclasses.is_dataclass(answer):
        for field in dataclasses.fields(answer):
            yield from codes(getattr(answer, field.name))


def needed_for(api: Api) -> list[dict[str, Any]]:
    """ACLs for what the table says, and nothing more."""
    needs = NEEDS[api]
    asked = (
        (ResourceType.TOPIC, TOPIC, needs.topic),
        (ResourceType.GROUP, GROUP if api is not Api.DELETE_GROUPS else "another", needs.group),
        (ResourceType.CLUSTER, CLUSTER, needs.cluster),
    )
    return [acl(resource, name, operation) for resource, name, operation in asked if operation is not None]


def test_each_api_has_a_rule_and_an_example_here() -> None:
    assert NEEDS.keys() == set(Api)
    assert REQUESTS.keys() == set(VERSIONS)


async def test_each_api_refuses_a_stranger_and_serves_who_is_allowed_what_the_table_says(core: Core) -> None:
    admin, reader = await core.client("admin"), await core.client("reader")
    await admin.create_topic(TOPIC)
    await coordinated(admin, GROUP)
    for api, fields in REQUESTS.items():
        refused = await reader.ask(api, **fields)
        assert bool(REFUSALS & set(codes(refused))) == (api not in OPEN), (api, refused)
    assert not (await reader.ask(Api.LIST_GROUPS)).groups
    assert not (await reader.ask(Api.ELECT_LEADERS, **REQUESTS[Api.ELECT_LEADERS])).replica_election_results
    assert (await reader.ask(Api.DESCRIBE_CLUSTER, **REQUESTS[Api.DESCRIBE_CLUSTER])).cluster_authorized_operations == 0
    for api, fields in REQUESTS.items():
        if api is not Api.DELETE_TOPICS:
            await grant(admin, *needed_for(api))
            served = await reader.ask(api, **fields)
            assert not REFUSALS & set(codes(served)), (api, served)
            await revoke(admin, principal_filter="User:reader")


READ_SECRET = acl(ResourceType.TOPIC, TOPIC, Operation.READ)


async def test_a_revoked_right_ends_with_the_next_look_also_of_a_fetch_that_waits(core: Core) -> None:
    admin, reader = await core.client("admin"), await core.client("reader")
    await admin.create_topic(TOPIC)
    await admin.produce(TOPIC, batch_of(b"first"))
    await grant(admin, READ_SECRET)
    assert values_of((await reader.fetch(TOPIC, 0)).records) == [b"first"]
    for min_bytes, produced in ((1, b"second"), (10_000, b"third")):
        await grant(admin, READ_SECRET)
        end = (await reader.fetch(TOPIC, 0)).high_watermark
        waiting = reader.send(Api.FETCH, **fetch_fields(TOPIC, end) | {"min_bytes": min_bytes, "max_wait": seconds(2)})
        await reader.writer.drain()
        if min_bytes > 1:  # it has some, and waits for more
            await admin.produce(TOPIC, batch_of(produced))
        assert await revoke(admin, resource_name_filter=TOPIC) == 1
        if min_bytes == 1:
            await admin.produce(TOPIC, batch_of(produced))
        part = (await reader.receive(waiting)).responses[0].partitions[0]
        assert (part.error_code, part.records or b"") == (ErrorCode.topic_authorization_failed, b"")
    refused = await reader.produce(TOPIC, batch_of(b"forged"))
    assert refused.error_code is ErrorCode.topic_authorization_failed
    assert "User:reader may not write topic 'secret'" in refused.error_message
    assert b"forged" not in values_of((await admin.fetch(TOPIC, 0)).records)


async def names_seen(client: RawClient, **fields: Any) -> dict[str | None, ErrorCode]:
    answer = await client.ask(Api.METADATA, **fields)
    return {topic.name: topic.error_code for topic in answer.topics}


async def test_metadata_shows_each_client_its_own_topics_whoever_asked_before(core: Core) -> None:
    admin, reader = await core.client("admin"), await core.client("reader")
    for name in (TOPIC, "plant-1", "plant-2"):
        await admin.create_topic(name)
    await grant(
        admin,
        acl(ResourceType.TOPIC, "plant-", Operation.READ, pattern=PatternType.PREFIXED),
        acl(ResourceType.TOPIC, "plant-2", Operation.DESCRIBE, permission=Permission.DENY, user="*"),
    )
    none, refused = ErrorCode.none, ErrorCode.topic_authorization_failed
    named = [{"name": name} for name in (TOPIC, "plant-1", "plant-2")]
    for _ in range(2):
        assert await names_seen(admin, topics=None) == {TOPIC: none, "plant-1": none, "plant-2": none}
        assert await names_seen(admin, topics=named) == {TOPIC: none, "plant-1": none, "plant-2": none}
        assert await names_seen(reader, topics=None) == {"plant-1": none}
        assert await names_seen(reader, topics=named) == {TOPIC: refused, "plant-1": none, "plant-2": refused}
    asked: dict[str, Any] = {"topics": [{"name": "plant-1"}], "include_topic_authorized_operations": True}
    for client, operations in ((reader, {3, 8}), (admin, {*OPERATIONS[ResourceType.TOPIC]})):
        (topic,) = (await client.ask(Api.METADATA, **asked)).topics
        assert topic.topic_authorized_operations == sum(1 << operation for operation in operations)
    (by_id,) = (await admin.ask(Api.METADATA, topics=[{"name": TOPIC}])).topics
    assert await names_seen(reader, topics=[{"name": None, "topic_id": by_id.topic_id}]) == {None: refused}


async def test_who_asks_for_a_topic_that_is_missing_needs_create(core: Core) -> None:
    admin, reader = await core.client("admin"), await core.client("reader")
    wanted = {"topics": [{"name": "new"}], "allow_auto_topic_creation": True}
    await grant(admin, acl(ResourceType.TOPIC, "new", Operation.WRITE))
    assert await names_seen(reader, **wanted) == {"new": ErrorCode.topic_authorization_failed}
    assert await names_seen(admin, topics=None) == {}
    await grant(admin, acl(ResourceType.CLUSTER, CLUSTER, Operation.CREATE))
    assert await names_seen(reader, **wanted) == {"new": ErrorCode.none}


async def test_an_acl_for_another_address_lets_nobody_in(core: Core) -> None:
    admin, reader = await core.client("admin"), await core.client("reader")
    await admin.create_topic(TOPIC)
    await grant(admin, READ_SECRET | {"host": "10.0.0.9"})
    assert (await reader.fetch(TOPIC, 0)).error_code is ErrorCode.topic_authorization_failed
    await grant(admin, READ_SECRET | {"host": "127.0.0.1"})
    assert (await reader.fetch(TOPIC, 0)).error_code is ErrorCode.none


async def test_what_nodes_say_to_each_other_is_for_superusers(core: Core) -> None:
    reader = await core.client("reader")
    header = struct.pack(">hhih", PEER_API, 0, 5, 4) + b"evil"
    body = b"".join(encode(Forward(b"\0\x14", "")))
    reader.writer.write(struct.pack(">i", len(header) + len(body)) + header + body)
    answer = decode(memoryview(await reader.receive_frame())[4:])
    assert isinstance(answer, Refused)
    assert answer.error is ErrorCode.cluster_authorization_failed
    assert "User:reader is not among the superusers" in answer.reason
    assert (await reader.ask(Api.API_VERSIONS)).error_code is ErrorCode.none


async def test_a_request_that_is_passed_on_is_decided_by_who_asked(tmp_path: Path, authority: Authority) -> None:
    node, reader = authority.identity("core"), authority.identity("reader")
    async with running_cluster(tmp_path, **tls_settings(node, "core", "admin")) as nodes, AsyncExitStack() as stack:
        connect = [RawClient.connect(address, reader) for address in nodes.addresses.values()]
        readers = [await stack.enter_async_context(one) for one in connect]
        admin = await stack.enter_async_context(RawClient.connect(nodes.addresses[1], authority.identity("admin")))

        async def made_through_each(name: str) -> list[ErrorCode]:
            asked = [
                await client.ask(Api.CREATE_TOPICS, topics=[wanted | {"name": f"{name}-{number}"}], timeout=seconds(5))
                for number, client in enumerate(readers)
            ]
            return [answer.topics[0].error_code for answer in asked]

        wanted = {"num_partitions": 1, "replication_factor": 3}
        assert await made_through_each("plant") == [ErrorCode.topic_authorization_failed] * 3
        await grant(admin, acl(ResourceType.TOPIC, "plant", Operation.CREATE, pattern=PatternType.PREFIXED))
        assert await made_through_each("plant") == [ErrorCode.none] * 3
        assert await made_through_each("other") == [ErrorCode.topic_authorization_failed] * 3


async def test_who_may_only_write_finds_a_topic_that_is_made_just_now_on_every_node(
    tmp_path: Path, authority: Authority, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(metadata, "ELECTION_WAIT_S", REPLY_TIMEOUT_S)
    node, writer = authority.identity("core"), authority.identity("reader")
    async with running_cluster(tmp_path, **tls_settings(node, "core", "admin")) as nodes, AsyncExitStack() as stack:
        connect = [RawClient.connect(address, writer) for address in nodes.addresses.values()]
        writers = [await stack.enter_async_context(one) for one in connect]
        admin = await stack.enter_async_context(RawClient.connect(nodes.addresses[1], authority.identity("admin")))
        await grant(admin, acl(ResourceType.TOPIC, "*", Operation.WRITE))
        missing = {"topics": [{"name": "missing"}], "allow_auto_topic_creation": False}
        for client in writers:  # each node hears of the ACL
            await until(
                partial(names_seen, client, **missing),
                "the node knows the permissions",
                REPLY_TIMEOUT_S,
                every_s=0.01,
                holds=lambda seen: ErrorCode.topic_authorization_failed not in seen.values(),
            )
        for number in range(5):
            name = f"plant-{number}"
            wanted = {"topics": [{"name": name}], "allow_auto_topic_creation": True}
            _, *seen = await asyncio.gather(
                admin.create_topic(name), *(names_seen(client, **wanted) for client in writers)
            )
            assert seen == [{name: ErrorCode.none}] * 3


async def test_a_node_that_comes_back_refuses_nothing_that_was_allowed_meanwhile(
    tmp_path: Path, authority: Authority
) -> None:
    node, reader = authority.identity("core"), authority.identity("reader")
    async with running_cluster(tmp_path, **tls_settings(node, "core", "admin")) as nodes:
        await nodes.stop(3)
        async with RawClient.connect(nodes.addresses[1], authority.identity("admin")) as admin:
            await grant(admin, acl(ResourceType.TOPIC, "*", Operation.DESCRIBE))
        starting = asyncio.create_task(nodes.start(3))
        answers: list[dict[str | None, ErrorCode]] = []
        asked: dict[str, Any] = {"topics": [{"name": "t"}], "allow_auto_topic_creation": False}
        while len(answers) < 5 or not starting.done():
            try:
                async with RawClient.connect(nodes.addresses[3], reader) as client:
                    answers.append(await names_seen(client, **asked))
            except OSError, asyncio.IncompleteReadError:  # it does not listen yet, or is cut off
                await asyncio.sleep(0.01)
        await starting
        assert {code for answer in answers for code in answer.values()} == {ErrorCode.unknown_topic_or_partition}


async def test_a_node_that_does_not_hear_of_the_acls_turns_clients_away(
    tmp_path: Path, authority: Authority, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection, "METADATA_WAIT_S", 0.2)
    node, reader = authority.identity("core"), authority.identity("reader")
    async with running_cluster(tmp_path, **tls_settings(node, "core", "admin")) as nodes:
        for node_id in nodes.addresses:
            await nodes.stop(node_id)
        starting = asyncio.create_task(nodes.start(3))
        await until(lambda: accepts(nodes.addresses[3]), "node 3 listens", 300, every_s=0.01)
        async with RawClient.connect(nodes.addresses[3], reader) as client:
            client.send(Api.METADATA, topics=None)
            async with asyncio.timeout(REPLY_TIMEOUT_S / 2):  # then the node itself is given up, with all connections
                assert await client.closed_by_peer()
        starting.cancel()
        await asyncio.gather(starting, return_exceptions=True)


async def accepts(address: Address) -> bool:
    try:
        _, writer = await asyncio.open_connection(address.host, address.port)
    except OSError:
        return False
    writer.close()
    return True


async def test_acls_are_there_after_a_restart(tmp_path: Path, authority: Authority) -> None:
    async with guarded_core(tmp_path, authority) as core:
        admin = await core.client("admin")
        await admin.create_topic(TOPIC)
        await grant(admin, READ_SECRET, acl(ResourceType.GROUP, "*", Operation.ALL, user="*"))
    async with guarded_core(tmp_path, authority) as core:
        admin, reader = await core.client("admin"), await core.client("reader")
        assert (await reader.fetch(TOPIC, 0)).error_code is ErrorCode.none
        described = await admin.ask(Api.DESCRIBE_ACLS, **ALL_ACLS)
        assert [(one.resource_type, one.resource_name, one.acls[0].principal) for one in described.resources] == [
            (ResourceType.TOPIC, TOPIC, "User:reader"),
            (ResourceType.GROUP, "*", "User:*"),
        ]
        assert await revoke(admin) == 2
        assert not (await admin.ask(Api.DESCRIBE_ACLS, **ALL_ACLS)).resources


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"resource_type": 5}, "topics, groups and the cluster"),
        ({"resource_pattern_type": 2}, "literal or prefixed"),
        ({"resource_name": ""}, "1 to 249 characters"),
        ({"operation": 13}, "no such operation"),
        ({"operation": Operation.IDEMPOTENT_WRITE}, "does not apply to a topic"),
        ({"operation": Operation.CLUSTER_ACTION}, "named in superusers"),
        ({"permission_type": 1}, "allow or deny"),
        ({"principal": "reader"}, "write User:NAME"),
        ({"host": "reader.example"}, "must be an IP address"),
        ({"resource_type": ResourceType.CLUSTER, "operation": Operation.ALTER}, "the cluster is called kafka-cluster"),
    ],
)
def test_what_can_be_no_acl_is_refused_with_the_reason(change: dict[str, Any], reason: str) -> None:
    wanted = compose(request_type(Api.CREATE_ACLS, 3), {"creations": [READ_SECRET | change]}).creations[0]
    with pytest.raises(KafkaError, match=reason) as raised:
        acl_of(wanted)
    assert raised.value.code is ErrorCode.invalid_request


async def test_one_acl_that_is_refused_keeps_no_other_out_and_there_is_a_limit(
    core: Core, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(controller, "ACLS_MAX", 2)
    admin = await core.client("admin")
    write = acl(ResourceType.TOPIC, TOPIC, Operation.WRITE)
    made = await admin.ask(Api.CREATE_ACLS, creations=[READ_SECRET, write | {"host": "?"}, READ_SECRET, write])
    assert [bool(result.error_code) for result in made.results] == [False, True, False, False]
    more = await admin.ask(Api.CREATE_ACLS, creations=[acl(ResourceType.GROUP, GROUP, Operation.READ)])
    assert more.results[0].error_code is ErrorCode.policy_violation


async def test_without_superusers_everybody_may_do_everything_and_there_are_no_acls(tmp_path: Path) -> None:
    async with running_core(tmp_path) as address, RawClient.connect(address) as anybody:
        made = await anybody.ask(Api.CREATE_ACLS, creations=[READ_SECRET])
        assert made.results[0].error_code is ErrorCode.security_disabled
        assert "superusers" in made.results[0].error_message
        described = await anybody.ask(Api.DESCRIBE_ACLS, **ALL_ACLS)
        assert described.error_code is ErrorCode.security_disabled


async def test_a_node_that_is_no_superuser_itself_does_not_start(tmp_path: Path, authority: Authority) -> None:
    with pytest.raises(ConfigError, match="superusers lacks 'core-2', as this node's certificate names it"):
        async with guarded_core(tmp_path, authority, "core-2"):
            pass


def test_superusers_without_tls_are_a_mistake(tmp_path: Path) -> None:
    with pytest.raises(ValidationError, match="superusers needs TLS"):
        CoreSettings(data_dir=tmp_path, superusers=("admin",))
    with pytest.raises(ValidationError, match="not a valid name"):
        CoreSettings(data_dir=tmp_path, superusers=("User:admin",))

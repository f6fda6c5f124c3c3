"""The requests of the consumer group protocol (KIP-848) over a socket, with regular expressions and ACLs."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest

from tests.core.server.group_requests import commit, coordinated, join_and_sync
from tests.core.server.guarded import acl, grant, guarded_core, revoke
from tests.core.server.harness import RawClient, running_core, seconds
from tests.support.certificates import Authority
from tidegate.kafka_admin.requests import decode_assignment
from tidegate_core.cluster.groups.topic_patterns import PATTERN_CHARS_MAX, TopicPatterns
from tidegate_core.cluster.metadata.image import MetadataImage, Topic
from tidegate_core.protocol.versions import Api
from tidegate_wire.kafka.acls import Operation, ResourceType
from tidegate_wire.kafka.messages import ErrorCode


@pytest.fixture
async def client(tmp_path: Path) -> AsyncIterator[RawClient]:
    settings = {"group_initial_delay_ms": 0, "offsets_partitions": 1}
    async with running_core(tmp_path, **settings) as address, RawClient.connect(address) as connected:
        await connected.create_topic("t", 2)
        await coordinated(connected)
        yield connected


async def beat(client: RawClient, epoch: int, version: int = 1, **fields: Any) -> Any:
    defaults = {"group_id": "g", "member_id": "m", "member_epoch": epoch, "topic_partitions": None}
    if epoch == 0:
        defaults |= {"rebalance_timeout": seconds(30), "topic_partitions": []}
    return await client.ask(Api.CONSUMER_GROUP_HEARTBEAT, version, **defaults | fields)


async def assigned_topics(client: RawClient) -> list[str]:
    (group,) = (await client.ask(Api.CONSUMER_GROUP_DESCRIBE, group_ids=("g",))).groups
    return sorted(topic.topic_name for topic in group.members[0].target_assignment.topic_partitions)


@pytest.mark.parametrize("version", [0, 1])
async def test_a_member_joins_commits_and_is_described(client: RawClient, version: int) -> None:
    joined = await beat(client, 0, version, member_id="m" * version, subscribed_topic_names=("t",), rack_id="r")
    (topic,) = joined.assignment.topic_partitions
    assert (joined.member_epoch, topic.partitions, joined.heartbeat_interval) == (1, (0, 1), seconds(3))
    member = {"member_id": joined.member_id}
    for epoch, error in ((1, ErrorCode.none), (2, ErrorCode.stale_member_epoch)):
        assert await commit(client, 7, 9, generation_id_or_member_epoch=epoch, **member) is error
        asked = {"group_id": "g", "member_epoch": epoch, "topics": None} | member
        assert (await client.ask(Api.OFFSET_FETCH, 9, groups=[asked])).groups[0].error_code is error

    await join_and_sync(client, "old")
    group, *others = (await client.ask(Api.CONSUMER_GROUP_DESCRIBE, version, group_ids=("g", "old", "none"))).groups
    assert [other.error_code for other in others] == [ErrorCode.group_id_not_found] * 2
    assert (group.group_state, group.group_epoch, group.assignor_name) == ("Stable", 1, "uniform")
    (described,) = group.members
    assert (described.member_id, described.rack_id, described.client_id) == (joined.member_id, "r", "raw")
    (owned,) = described.assignment.topic_partitions
    assert (owned.topic_id, owned.topic_name, owned.partitions) == (topic.topic_id, "t", (0, 1))
    (for_old_tools,) = (await client.ask(Api.DESCRIBE_GROUPS, groups=("g",))).groups
    assert decode_assignment(for_old_tools.members[0].member_assignment) == (("t", 0), ("t", 1))
    for kind, name in (("Consumer", "g"), ("classic", "old")):
        listed = await client.ask(Api.LIST_GROUPS, types_filter=(kind,))
        assert [(one.group_id, one.group_type) for one in listed.groups] == [(name, kind.lower())]


async def test_a_consumer_that_has_not_joined_commits_with_its_id_to_an_empty_group(
    client: RawClient,
) -> None:
    """It has assigned its partitions by itself."""
    assert await commit(client, 1, 9, member_id="outsider") is ErrorCode.none
    await beat(client, 0, subscribed_topic_names=("t",))
    assert await commit(client, 2, 9, member_id="outsider") is ErrorCode.unknown_member_id
    await beat(client, -1)
    assert await commit(client, 3, 9, member_id="outsider", group_instance_id="i") is ErrorCode.none


async def test_a_regular_expression_matches_whole_names_and_follows_new_topics(client: RawClient) -> None:
    await client.create_topic("plant-1")
    await client.create_topic("plant-1-old")
    await beat(client, 0, subscribed_topic_regex=r"(^plant-\d+)|(^_.*)", subscribed_topic_names=("t",))
    assert await assigned_topics(client) == ["plant-1", "t"]
    await client.create_topic("plant-2")
    assert (await beat(client, 1)).member_epoch == 2
    assert await assigned_topics(client) == ["plant-1", "plant-2", "t"]
    await beat(client, 2, subscribed_topic_regex="")
    assert await assigned_topics(client) == ["t"]


async def test_a_bad_subscription_is_explained_and_does_not_affect_the_member(client: RawClient) -> None:
    await beat(client, 0, subscribed_topic_regex="t")
    for pattern in (
        "(",
        r"(t)\1",
        "(?=t)t",
        r"(?i)\PL",
        "(.{1000}){1000}",
        "t{0,600}t{600,}",
        "t" * (PATTERN_CHARS_MAX + 1),
    ):
        refused = await beat(client, 1, subscribed_topic_regex=pattern)
        assert refused.error_code is ErrorCode.invalid_regular_expression, pattern
        assert "regular expression" in refused.error_message
    assert (await beat(client, 1, subscribed_topic_names=("t",) * 10_001)).error_code is ErrorCode.invalid_request
    assert (await beat(client, 0, member_id="", subscribed_topic_regex="t")).error_code is ErrorCode.invalid_request
    assert await assigned_topics(client) == ["t"]


async def test_the_event_loop_runs_while_a_costly_expression_is_matched_and_each_name_is_matched_once() -> None:
    image = MetadataImage(1)
    for number in range(1, 21):
        image.apply(*Topic(name="a" * 240 + str(number), topic_id=UUID(int=number), replicas=((1,),)).to_record())
    patterns, turns = TopicPatterns(image), []
    for _ in range(2):
        matching = asyncio.create_task(patterns.matching("(a+)+b|(a*){500}1"))  # a backtracking engine never finishes
        turns.append(0)
        while not matching.done():
            turns[-1] += 1
            await asyncio.sleep(0)
        assert matching.result() == {"a" * 240 + "1"}
    assert turns[0] >= 10
    assert turns[1] == 1


async def test_a_member_gets_and_sees_only_topics_that_it_may_describe(tmp_path: Path) -> None:
    async with guarded_core(tmp_path, Authority(tmp_path / "pki")) as core:
        admin, reader = await core.client("admin"), await core.client("reader")
        await admin.create_topic("open")
        await admin.create_topic("secret")
        await coordinated(admin)
        await grant(
            admin, acl(ResourceType.GROUP, "g", Operation.READ), acl(ResourceType.TOPIC, "open", Operation.READ)
        )
        refused = await beat(reader, 0, subscribed_topic_names=("open", "secret"))
        assert refused.error_code is ErrorCode.topic_authorization_failed
        await beat(reader, 0, subscribed_topic_regex=".*")
        assert await assigned_topics(reader) == ["open"]
        await grant(admin, acl(ResourceType.TOPIC, "secret", Operation.READ))
        await beat(reader, 1)
        assert await assigned_topics(reader) == ["open", "secret"]
        await revoke(admin, resource_name_filter="secret")
        (group,) = (await reader.ask(Api.CONSUMER_GROUP_DESCRIBE, group_ids=("g",))).groups
        assert (group.error_code, group.members) == (ErrorCode.topic_authorization_failed, ())
        await beat(reader, 2)
        assert await assigned_topics(admin) == ["open"]

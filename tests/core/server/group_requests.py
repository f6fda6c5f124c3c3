"""Joins consumer groups and commits offsets over a socket."""

from functools import partial
from typing import Any

from tests.core.groups.driver import subscription
from tests.core.server.harness import REPLY_TIMEOUT_S, RawClient, seconds
from tests.support.waiting import until
from tidegate_core.protocol.versions import Api
from tidegate_wire.kafka.messages import ErrorCode

JOIN: dict[str, Any] = {
    "session_timeout": seconds(10),
    "rebalance_timeout": seconds(20),
    "protocol_type": "consumer",
    "protocols": [{"name": "range", "metadata": subscription("t")}],
}


async def coordinated(client: RawClient, *group_ids: str) -> None:
    """Do what clients do first: ask who keeps the groups, until there is somebody who has read their records."""

    async def is_loaded(group_id):
        found = await client.ask(Api.FIND_COORDINATOR, 4, key_type=0, coordinator_keys=(group_id,))
        described = await client.ask(Api.DESCRIBE_GROUPS, 5, groups=(group_id,))
        return not (found.coordinators[0].error_code or described.groups[0].error_code)

    for group_id in group_ids or ("g",):
        await until(partial(is_loaded, group_id), f"the group {group_id} is loaded", REPLY_TIMEOUT_S, every_s=0.01)


async def join(client: RawClient, group_id: str = "g", version: int = 9, **fields: Any) -> Any:
    fields = {"group_id": group_id} | JOIN | fields
    response = await client.ask(Api.JOIN_GROUP, version, **fields)
    if response.error_code is ErrorCode.member_id_required:
        response = await client.ask(Api.JOIN_GROUP, version, **fields | {"member_id": response.member_id})
    return response


async def join_and_sync(client: RawClient, group_id: str = "g", version: int = 9, **fields: Any) -> Any:
    joined = await join(client, group_id, version, **fields)
    assert joined.error_code is ErrorCode.none, joined
    synced = await client.ask(
        Api.SYNC_GROUP,
        min(version, 5),
        group_id=group_id,
        generation_id=joined.generation_id,
        member_id=joined.member_id,
        group_instance_id=fields.get("group_instance_id"),
        assignments=[{"member_id": joined.member_id, "assignment": b"plan"}],
    )
    assert (synced.error_code, synced.assignment) == (ErrorCode.none, b"plan")
    return joined


async def commit(client: RawClient, offset: int, version: int = 8, topic: str = "t", **fields: Any) -> ErrorCode:
    part: dict[str, Any] = {"partition_index": 0, "committed_offset": offset, "committed_metadata": "note"}
    defaults: dict[str, Any] = {"group_id": "g", "generation_id_or_member_epoch": -1, "member_id": ""}
    fields = defaults | fields
    response = await client.ask(
        Api.OFFSET_COMMIT, version, topics=[{"name": topic, "partitions": [part | fields.pop("part", {})]}], **fields
    )
    code: ErrorCode = response.topics[0].partitions[0].error_code
    return code

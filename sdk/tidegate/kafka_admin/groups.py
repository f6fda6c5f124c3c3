"""Describes consumer groups with their lag, and deletes them.

All functions raise `CoreUnreachable` if the cluster does not answer, and `RequestRefused` if it refuses.
"""

import asyncio
import difflib
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from kio.schema.delete_groups.v1.request import DeleteGroupsRequest
from kio.schema.leave_group.v1.request import LeaveGroupRequest
from kio.schema.types import GroupId

from tidegate.kafka_admin.client import KafkaAdmin, try_again
from tidegate.kafka_admin.errors import RequestRefused
from tidegate.kafka_admin.jumps import read_spans
from tidegate.kafka_admin.requests import check, commit_request, read_commit
from tidegate.kafka_admin.streams import total
from tidegate.kafka_admin.values import GroupInfo, MemberInfo
from tidegate_runtime.kafka_client.retries import retrying
from tidegate_runtime.kafka_client.rights import Right
from tidegate_values.event import StreamPartition
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.kafka.offset_jumps import OffsetJump, count_offsets

UNKNOWN: Final = "Unknown"
"""The state of a group whose coordinator did not describe it."""
_DEAD: Final = "Dead"
_STOP_THEM: Final = "stop the consumers of the group, then try again"
_ELECTION_S: Final = 10.0
_NO_COORDINATOR: Final = frozenset(
    {ErrorCode.not_coordinator, ErrorCode.coordinator_not_available, ErrorCode.coordinator_load_in_progress}
)
_NOT_EMPTY: Final = frozenset(
    {
        ErrorCode.unknown_member_id,
        ErrorCode.non_empty_group,
        ErrorCode.illegal_generation,
        ErrorCode.rebalance_in_progress,
    }
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Position:
    """A group's position in one partition. None means that there is no such offset, or that it is not known."""

    stream: str
    partition: int
    committed_offset: int | None
    start_offset: int | None
    end_offset: int | None
    member: str | None
    jumps: tuple[OffsetJump, ...] = ()

    @property
    def lag(self) -> int | None:
        """How many of the partition's events the group has yet to read."""
        if self.committed_offset is None or self.start_offset is None or self.end_offset is None:
            return None
        return count_offsets(self.jumps, max(self.committed_offset, self.start_offset), self.end_offset)

    @property
    def expired(self) -> int:
        """How many events were deleted before the group read them."""
        if self.committed_offset is None:
            return 0
        return count_offsets(self.jumps, self.committed_offset, self.start_offset or 0)


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupReport:
    """A consumer group, with its position in each partition that it has committed or is assigned."""

    name: str
    state: str
    coordinator: int
    members: tuple[MemberInfo, ...]
    positions: tuple[Position, ...]
    protocol: str | None = None
    """classic or consumer (KIP-848), or None if the coordinator did not describe the group."""

    @property
    def exists(self) -> bool:
        """Whether the cluster knows the group."""
        return self.state != _DEAD or bool(self.positions)

    @property
    def streams(self) -> list[str]:
        """The streams that it reads."""
        return sorted({position.stream for position in self.positions})

    @property
    def lag(self) -> int | None:
        """The lag in all partitions that it has committed. It is None if there are none, or one has no leader."""
        lags = [position.lag for position in self.positions if position.committed_offset is not None]
        return total(lags) if lags else None


async def describe_all_groups(admin: KafkaAdmin) -> list[GroupReport]:
    """Describe the groups that this client may see, in the order of their names."""
    return await _describe(admin, {one.name: one.coordinator for one in await try_again(admin.list_groups)})


async def describe_group(admin: KafkaAdmin, name: str) -> GroupReport:
    """Describe a group, which need not exist."""

    async def describe() -> GroupReport:
        (report,) = await _describe(admin, {name: await admin.find_coordinator(name)})
        if report.state == UNKNOWN:
            check(ErrorCode.coordinator_not_available, f"group {name}", hint="try again in a few seconds")
        return report

    return await try_again(describe)


async def find_group(admin: KafkaAdmin, name: str) -> GroupReport:
    """Describe a group. If it does not exist, raise `RequestRefused` with the nearest name."""
    report = await describe_group(admin, name)
    if not report.exists:
        kinds = {one.name: one.protocol_type for one in await admin.list_groups()}
        if kinds.get(name) in ("share", "streams"):  # Apache Kafka describes these only through requests of their own
            text = f"{name!r} is a {kinds[name]} group, and Tidegate manages only consumer groups"
            raise RequestRefused(text, ErrorCode.group_id_not_found, hint=f"use Kafka's kafka-{kinds[name]}-groups")
        near = difflib.get_close_matches(name, list(kinds), 1)
        hint = f"did you mean {near[0]!r}?" if near else "`tidegate group list` shows the groups"
        raise RequestRefused(f"the cluster has no group {name!r}", ErrorCode.group_id_not_found, hint=hint)
    return report


async def _describe(admin: KafkaAdmin, coordinators: Mapping[str, int]) -> list[GroupReport]:
    infos, committed = await asyncio.gather(admin.describe_groups(coordinators), admin.committed_offsets(coordinators))
    owners = {name: _owners(infos.get(name)) for name in coordinators}
    partitions = {name: sorted({*owners[name], *committed.get(name, ())}) for name in coordinators}
    starts, ends, jumps = await read_spans(admin, list({one for some in partitions.values() for one in some}))
    return [
        GroupReport(
            name=name,
            state=infos[name].state if name in infos and name in committed else UNKNOWN,
            coordinator=coordinator,
            members=infos[name].members if name in infos else (),
            protocol=infos[name].protocol if name in infos else None,
            positions=tuple(
                Position(
                    stream=partition.stream,
                    partition=partition.partition,
                    committed_offset=committed.get(name, {}).get(partition),
                    start_offset=starts.get(partition),
                    end_offset=ends.get(partition),
                    member=owners[name].get(partition),
                    jumps=jumps.get(partition, ()),
                )
                for partition in partitions[name]
            ),
        )
        for name, coordinator in sorted(coordinators.items())
    ]


def _owners(info: GroupInfo | None) -> dict[StreamPartition, str]:
    return {partition: member.name for member in (info.members if info else ()) for partition in member.partitions}


def require_no_members(group: GroupReport, consequence: str) -> None:
    """Refuse if the group has members. The coordinator would refuse too, but without saying how many there are."""
    if members := len(group.members):
        raise RequestRefused(
            f"group {group.name} has {members} member{'s' if members > 1 else ''}, so {consequence}",
            ErrorCode.non_empty_group,
            hint=_STOP_THEM,
        )


async def commit_offsets(
    admin: KafkaAdmin, name: str, offsets: Mapping[StreamPartition, int], metadata: str = ""
) -> None:
    """Set offsets of a group that has no members. This creates the group if it does not exist."""

    async def commit() -> None:
        code = read_commit(await admin.call_coordinator(name, commit_request(name, offsets, metadata)))
        needs = Right("read", tuple(sorted({partition.stream for partition in offsets})), name)
        check(code, f"the offsets of group {name}", hint=_STOP_THEM if code in _NOT_EMPTY else "", needs=needs)

    await try_again(commit)


async def remove_member(admin: KafkaAdmin, name: str, member_id: str) -> None:
    """End a member's session, unless it has ended already."""

    async def remove() -> None:
        request = LeaveGroupRequest(group_id=GroupId(name), member_id=member_id)
        if (code := (await admin.call_coordinator(name, request)).error_code) is not ErrorCode.unknown_member_id:
            check(code, f"a member of group {name} can't be removed", needs=Right("read", group=name))

    await retrying(remove, _NO_COORDINATOR, for_s=_ELECTION_S)


async def delete_group(admin: KafkaAdmin, name: str) -> None:
    """Delete a group that has no members, with its committed offsets."""

    async def delete() -> None:
        (result,) = (await admin.call_coordinator(name, DeleteGroupsRequest(groups_names=(GroupId(name),)))).results
        if result.error_code is not ErrorCode.group_id_not_found:  # an earlier attempt may have deleted it
            hint = _STOP_THEM if result.error_code in _NOT_EMPTY else ""
            check(result.error_code, f"group {name} can't be deleted", hint=hint, needs=Right("delete", group=name))

    await try_again(delete)

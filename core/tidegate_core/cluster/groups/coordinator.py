"""Holds the groups and committed offsets of one partition of `__consumer_offsets`, without I/O.

Membership changes go through `Group` (the classic protocol) or `ConsumerGroup` (KIP-848), and come out as effects. An
offset change is validated first, then written by the owner (`begin_write`), and applied here only when it is committed
(`end_write`), in log order. So memory never holds an offset that the next coordinator would not find in the log.

A coordinator serves one leader epoch of its partition. The next leader starts with an empty one and replays the log.
"""

import heapq
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Final

from tidegate_core.cluster.groups.consumer import heartbeats, migration
from tidegate_core.cluster.groups.consumer.classic_members import ClassicMembers
from tidegate_core.cluster.groups.consumer.group import ConsumerGroup
from tidegate_core.cluster.groups.consumer.member import JOIN_EPOCH
from tidegate_core.cluster.groups.consumer.records import member_tombstone, read_group
from tidegate_core.cluster.groups.group import Group
from tidegate_core.cluster.groups.messages import (
    CONSUMER_PROTOCOL_TYPE,
    NO_MEMBER,
    ConsumerHeartbeat,
    Effect,
    HeartbeatReply,
    HeartbeatResult,
    JoinReply,
    JoinRequest,
    JoinResult,
    LeavingMember,
    StoreRecords,
    SyncReply,
    SyncRequest,
    SyncResult,
)
from tidegate_core.cluster.groups.records import (
    CommittedOffset,
    MemberKey,
    OffsetKey,
    decode_group,
    decode_key,
    decode_offset,
    encode_group,
    encode_group_key,
    encode_offset,
    encode_offset_key,
)
from tidegate_core.cluster.groups.rules import GroupRules, GroupState
from tidegate_core.protocol.error_codes import KafkaError
from tidegate_runtime.sink_holds import Commit, hold_of
from tidegate_wire.kafka.messages import ErrorCode

OFFSET_METADATA_BYTES_MAX: Final = 4096
"""Kafka's default (offset.metadata.max.bytes). The client's metadata stays in memory as long as the offset does."""

TopicPartition = tuple[str, int]
AnyGroup = Group | ConsumerGroup


@dataclass(frozen=True, slots=True, kw_only=True)
class CoordinatorLimits:
    """Limits on what a coordinator accepts and how long it keeps it."""

    groups_max: int
    """The most groups in one coordinator. Each takes memory, and any client can create one."""
    session_timeout_ms_min: int
    session_timeout_ms_max: int
    offsets_retention_ms: int
    """A group without members is kept for at least this long."""


@dataclass(frozen=True, slots=True)
class OffsetChange:
    """Sets a committed offset, or deletes it if `committed` is None."""

    key: OffsetKey
    committed: CommittedOffset | None

    def to_record(self) -> tuple[bytes, bytes | None]:
        """Return the key and value to write to the log."""
        return encode_offset_key(self.key), None if self.committed is None else encode_offset(self.committed)


@dataclass(frozen=True, slots=True)
class GroupRemoval:
    """Removes a group, unless it has members again."""

    group_id: str

    def to_record(self) -> tuple[bytes, bytes | None]:
        """Return the key and value to write to the log."""
        return encode_group_key(self.group_id), None


Change = OffsetChange | GroupRemoval


class Coordinator:
    """Holds groups by id, and offsets by group and partition. The owner empties `effects` after each call."""

    def __init__(self, rules: GroupRules, limits: CoordinatorLimits) -> None:
        self.groups: dict[str, AnyGroup] = {}
        self.offsets: dict[str, dict[TopicPartition, CommittedOffset]] = {}
        self.effects: list[tuple[AnyGroup | None, Effect]] = []
        self._rules = rules
        self._limits = limits
        self._replayed: dict[str, bytes] = {}
        """The newest record of each group. These are decoded only at the end of the replay."""
        self._replayed_members: dict[str, dict[str, bytes]] = {}
        """The newest record of each member of a KIP-848 group, by group and member id."""
        self._in_flight: dict[OffsetKey, int] = {}
        """Offset commits that are appended but not yet committed. Their entries in `offsets` may be about to change."""
        self._due: list[tuple[int, str]] = []
        """A heap of the groups' next tick times.

        An entry may be early (heartbeats postpone deadlines), but never late.
        """
        self._due_ms: dict[str, int] = {}

    # Replaying the log.

    def replay(self, key: bytes, value: bytes | None) -> None:
        """Apply the next record of the log. All records are replayed before any request is served.

        Raises GroupRecordError if the record can't be decoded.
        """
        named = decode_key(key)
        if isinstance(named, OffsetKey):
            if value is None:
                self._forget_offset(named)
            else:
                self._set_offset(named, decode_offset(value))
        elif isinstance(named, MemberKey):
            members = self._replayed_members.setdefault(named.group_id, {})
            if value is None:
                members.pop(named.member_id, None)
            else:
                members[named.member_id] = value
        elif value is None:
            self._replayed.pop(named.group_id, None)
        else:
            self._replayed[named.group_id] = value

    def end_replay(self, now_ms: Callable[[], int]) -> Iterator[None]:
        """Restore the groups after the replay, one group per iteration.

        Each member gets a full session timeout, because it may have been without a coordinator for a long time. Raises
        GroupRecordError if a group can't be decoded.
        """
        for group_id, value in self._replayed.items():
            group = self.groups[group_id] = self._restore(group_id, value, now_ms())
            self._after(group)
            yield
        self._replayed.clear()
        for group_id, obsolete in self._replayed_members.items():
            if obsolete:  # left by a failed write, or by an earlier version that coordinated the group in between
                tombstones = tuple(member_tombstone(group_id, member_id) for member_id in obsolete)
                self.effects.append((None, StoreRecords(records=tombstones)))
        self._replayed_members.clear()
        for group_id in self.offsets:
            if group_id not in self.groups:
                self.groups[group_id] = Group(group_id, self._rules)
                yield

    def _restore(self, group_id: str, value: bytes, now_ms: int) -> AnyGroup:
        stored = decode_group(group_id, value)
        if not stored.extension:
            return Group.restore(stored, self._rules, now_ms)
        values = self._replayed_members.get(group_id, {})
        header, members = read_group(stored, values)
        for member in members:
            del values[member.member_id]
        return ConsumerGroup(header, members, self._rules, now_ms)

    # Writing.

    def begin_write(self, changes: Iterable[Change]) -> None:
        """Note that the records for these changes have been appended to the log."""
        for change in changes:
            if isinstance(change, OffsetChange):
                self._in_flight[change.key] = self._in_flight.get(change.key, 0) + 1

    def end_write(self, changes: Iterable[Change], *, is_committed: bool) -> None:
        """Apply these changes if their records were committed, and otherwise drop them."""
        for change in changes:
            if isinstance(change, OffsetChange):
                count = self._in_flight.pop(change.key) - 1
                if count:
                    self._in_flight[change.key] = count
            if is_committed:
                self._apply(change)

    def _apply(self, change: Change) -> None:
        if isinstance(change, GroupRemoval):
            self._remove(change.group_id)
        elif change.committed is None:
            self._forget_offset(change.key)
        else:
            self._set_offset(change.key, change.committed)
            if change.key.group_id not in self.groups:
                self.groups[change.key.group_id] = Group(change.key.group_id, self._rules)

    def _set_offset(self, key: OffsetKey, committed: CommittedOffset) -> None:
        of_group = self.offsets.get(key.group_id)
        if of_group is None:
            of_group = self.offsets[key.group_id] = {}
        of_group[key.topic, key.partition] = committed

    def _forget_offset(self, key: OffsetKey) -> None:
        of_group = self.offsets.get(key.group_id, {})
        of_group.pop((key.topic, key.partition), None)
        if not of_group:
            self.offsets.pop(key.group_id, None)

    def _remove(self, group_id: str) -> None:
        group = self.groups.get(group_id)
        if group is not None and group.is_idle and group_id not in self.offsets:
            del self.groups[group_id]
            self._due_ms.pop(group_id, None)

    # Members of the classic protocol.

    def join(self, request: JoinRequest, token: object, now_ms: int) -> None:
        """Handle JoinGroup. The response comes through `effects`."""
        error = self._check_join(request)
        if error is not ErrorCode.none:
            result = JoinResult(error=error, member_id=request.member_id)
            self.effects.append((None, JoinReply(token=token, result=result)))
            return
        group = self.groups.get(request.group_id)
        if group is None:
            group = self.groups[request.group_id] = Group(request.group_id, self._rules)
        group = self._classic_if_possible(group, now_ms)
        _classic_requests(group).join(request, token, now_ms)
        self._after(group)
        if group.generation == 0:
            self._remove(request.group_id)  # in case the group was created only for this request, which was refused

    def _check_join(self, request: JoinRequest) -> ErrorCode:
        limits = self._limits
        if not limits.session_timeout_ms_min <= request.session_timeout_ms <= limits.session_timeout_ms_max:
            return ErrorCode.invalid_session_timeout
        if request.group_id not in self.groups:
            if request.member_id != NO_MEMBER:
                return ErrorCode.unknown_member_id
            if len(self.groups) >= limits.groups_max:
                return ErrorCode.policy_violation
        return ErrorCode.none

    def sync(self, request: SyncRequest, token: object, now_ms: int) -> None:
        """Handle SyncGroup. The response comes through `effects`."""
        group = self.groups.get(request.group_id)
        if group is None:
            result = SyncResult(error=ErrorCode.unknown_member_id)
            self.effects.append((None, SyncReply(token=token, result=result)))
            return
        _classic_requests(group).sync(request, token, now_ms)
        self._after(group)

    def heartbeat(
        self, group_id: str, member_id: str, instance_id: str | None, generation: int, now_ms: int
    ) -> ErrorCode:
        """Heartbeat."""
        group = self.groups.get(group_id)
        if group is None:
            return ErrorCode.unknown_member_id
        if group.members:
            group = self._classic_if_possible(group, now_ms)
        error = _classic_requests(group).heartbeat(member_id, instance_id, generation, now_ms)
        if isinstance(group, ConsumerGroup):  # in a classic group, a heartbeat has no effects
            self._after(group)
        return error

    def leave(self, group_id: str, leaving: list[LeavingMember], now_ms: int) -> list[ErrorCode]:
        """Handle LeaveGroup, and return an error code for each member."""
        group = self.groups.get(group_id)
        if group is None:
            return [ErrorCode.unknown_member_id] * len(leaving)
        errors = _classic_requests(group).leave(leaving, now_ms)
        self._after(group)
        return errors

    def _classic_if_possible(self, group: AnyGroup, now_ms: int) -> AnyGroup:
        """Convert a KIP-848 group to the classic protocol if none of its members needs the new one."""
        if isinstance(group, Group) or not migration.can_become_classic(group):
            return group
        stored = migration.to_classic(group)
        # Nothing waits for this write. Until it or the next generation is committed, the old records are still true.
        tombstones = [member_tombstone(group.group_id, member_id) for member_id in group.members]
        record = encode_group_key(group.group_id), encode_group(stored)
        self.effects.append((None, StoreRecords(records=(*tombstones, record))))
        classic = self.groups[group.group_id] = Group.restore(stored, self._rules, now_ms)
        self._after(classic)
        return classic

    # Members of the consumer protocol (KIP-848).

    def consumer_heartbeat(self, request: ConsumerHeartbeat, token: object, now_ms: int) -> None:
        """Handle ConsumerGroupHeartbeat. The response comes through `effects`."""
        try:
            heartbeats.check_request(request)
            group = self._consumer_group(request, now_ms)
            result = heartbeats.heartbeat(group, request, now_ms)
        except KafkaError as error:
            result = HeartbeatResult(error=error.code, message=str(error))
            self.effects.append((None, HeartbeatReply(token=token, result=result)))
            return
        self.groups[request.group_id] = group
        group.reply(HeartbeatReply(token=token, result=result))
        self._after(group)

    def _consumer_group(self, request: ConsumerHeartbeat, now_ms: int) -> ConsumerGroup:
        """Return the request's group. A new or converted one is kept only if the member is admitted."""
        group = self.groups.get(request.group_id)
        if isinstance(group, ConsumerGroup):
            return group
        if request.epoch != JOIN_EPOCH:
            raise heartbeats.unknown_member(request)
        if group is None and len(self.groups) >= self._limits.groups_max:
            reason = "the coordinator has no room for another group; delete unused groups, or raise groups_max"
            raise KafkaError(ErrorCode.policy_violation, reason)
        return migration.from_classic(group or Group(request.group_id, self._rules), self._rules, now_ms)

    def outdated_pattern(self, group_id: str, member_id: str) -> str | None:
        """Return a member's regular expression if it has one, and the metadata has changed since it was matched."""
        group = self.groups.get(group_id)
        member = group.members.get(member_id) if isinstance(group, ConsumerGroup) else None
        if member is None or member.matched_version == self._rules.image.version:
            return None
        return member.profile.pattern or None

    def stored(self, group: AnyGroup, number: int, error: ErrorCode, now_ms: int) -> None:
        """Tell the group that its write has finished, or has failed with `error`."""
        group.stored(number, error, now_ms)
        self._after(group)

    # Offsets.

    def check_commit(
        self, group_id: str, generation: int, member_id: str, instance_id: str | None, now_ms: int
    ) -> ErrorCode:
        """Check whether an offset commit is allowed. A commit to an unknown group creates it without members."""
        group = self.groups.get(group_id)
        if group is None:
            if generation >= 0:
                return ErrorCode.illegal_generation
            if member_id != NO_MEMBER or instance_id is not None:
                return ErrorCode.unknown_member_id
            return ErrorCode.policy_violation if len(self.groups) >= self._limits.groups_max else ErrorCode.none
        return group.check_commit(generation, member_id, instance_id, now_ms)

    def check_fetch(self, group_id: str, member_id: str | None, epoch: int) -> ErrorCode:
        """Check whether an OffsetFetch is allowed. Only one from a member of a KIP-848 group can be refused."""
        group = self.groups.get(group_id)
        if not member_id or epoch < 0 or not isinstance(group, ConsumerGroup):
            return ErrorCode.none
        return group.check_epoch(epoch, member_id, None)

    def committed(self, group_id: str) -> Mapping[TopicPartition, CommittedOffset]:
        """Everything the group committed."""
        return self.offsets.get(group_id, {})

    def delete_group(self, group_id: str) -> ErrorCode | list[Change]:
        """Handle DeleteGroups: return the changes to write, or an error code."""
        group = self.groups.get(group_id)
        if group is None:
            return ErrorCode.group_id_not_found
        if group.state is not GroupState.EMPTY:
            return ErrorCode.non_empty_group
        return [*self._all_offsets_gone(group_id), GroupRemoval(group_id)]

    def delete_offsets(
        self, group_id: str, partitions: Iterable[TopicPartition]
    ) -> ErrorCode | tuple[list[Change], dict[TopicPartition, ErrorCode]]:
        """Handle OffsetDelete (KIP-496): return the changes and each partition's result, or one error code."""
        group = self.groups.get(group_id)
        if group is None:
            return ErrorCode.group_id_not_found
        if group.state is not GroupState.EMPTY and group.protocol_type != CONSUMER_PROTOCOL_TYPE:
            return ErrorCode.non_empty_group
        changes: list[Change] = []
        answers: dict[TopicPartition, ErrorCode] = {}
        for topic, partition in partitions:
            if group.subscribes_to(topic):
                answers[topic, partition] = ErrorCode.group_subscribed_to_topic
                continue
            answers[topic, partition] = ErrorCode.none
            if (topic, partition) in self.offsets.get(group_id, {}):
                changes.append(OffsetChange(OffsetKey(group_id, topic, partition), None))
        return changes, answers

    def _all_offsets_gone(self, group_id: str) -> list[Change]:
        return [
            OffsetChange(OffsetKey(group_id, topic, partition), None)
            for topic, partition in self.offsets.get(group_id, {})
        ]

    # Time.

    def next_deadline_ms(self) -> int | None:
        """Return the latest time at which `tick` must be called."""
        return self._due[0][0] if self._due else None

    def tick(self, now_ms: int) -> None:
        """Tick the groups that are due."""
        while self._due and self._due[0][0] <= now_ms:
            due_ms, group_id = heapq.heappop(self._due)
            group = self.groups.get(group_id)
            if group is None or self._due_ms.get(group_id) != due_ms:
                continue
            del self._due_ms[group_id]
            group.tick(now_ms)
            self._after(group)
            if group.generation == 0:
                self._remove(group_id)  # no member ever joined, so nothing was written

    # Expiry. It covers a few offsets per call, since there may be very many.

    def offsets_gone(
        self, group_id: str, partitions: Iterable[TopicPartition], is_gone: Callable[[str, CommittedOffset], bool]
    ) -> list[Change]:
        """Return the changes that delete the offsets for which `is_gone(topic, committed)` is true."""
        offsets = self.offsets.get(group_id, {})
        in_flight = self._in_flight  # skip offsets with a newer commit in flight
        return [
            OffsetChange(key, None)
            for topic, partition in partitions
            if (committed := offsets.get((topic, partition))) is not None
            and is_gone(topic, committed)
            and (key := OffsetKey(group_id, topic, partition)) not in in_flight
        ]

    def surplus_groups(self) -> list[str]:
        """Return the least recently used groups to delete, so that half of `groups_max` is free for new ones.

        Unlike in Kafka (KIP-211), age alone never expires a group's offsets: its next member would start elsewhere and
        miss events that are still stored. So a clock jump expires nothing either.
        """
        surplus = len(self.groups) - self._limits.groups_max // 2
        if surplus <= 0:
            return []
        unused = (name for name in self.offsets if self._is_abandoned(name) and not self._holds_events(name))
        return heapq.nsmallest(surplus, unused, key=self._last_used_ms)

    def _holds_events(self, group_id: str) -> bool:
        """Whether retention may be waiting for the group's sink. Deleting the group would end that wait."""
        commits = {key: Commit(one.offset, one.metadata) for key, one in self.offsets[group_id].items()}
        return hold_of(group_id, commits, is_running=False, since_ms=0) is not None

    def offsets_expired(self, group_id: str, partitions: Iterable[TopicPartition]) -> list[Change]:
        """Return the changes that delete a surplus group's offsets, unless the group is in use again."""
        return self.offsets_gone(group_id, partitions, lambda *_: True) if self._is_abandoned(group_id) else []

    def _is_abandoned(self, group_id: str) -> bool:
        return (
            group_id in self.offsets
            and self.groups[group_id].is_idle
            and self._last_used_ms(group_id) <= self._oldest_ms()
        )

    def _last_used_ms(self, group_id: str) -> int:
        """Return when the group last committed or lost its last member."""
        group = self.groups[group_id]
        committed_ms = max(committed.commit_time_ms for committed in self.offsets[group_id].values())
        return committed_ms if group.protocol_type is None else max(committed_ms, group.state_since_ms)

    def groups_expired(self, group_ids: Iterable[str]) -> list[Change]:
        """Return the changes that remove groups which have had no members or offsets for the retention time."""
        oldest_ms = self._oldest_ms()
        return [
            GroupRemoval(group_id)
            for group_id in group_ids
            if (group := self.groups.get(group_id)) is not None
            and group.is_idle
            and group.state_since_ms <= oldest_ms
            and group_id not in self.offsets
        ]

    def _oldest_ms(self) -> int:
        return self._rules.wall_clock_ms() - self._limits.offsets_retention_ms

    def _after(self, group: AnyGroup) -> None:
        self.effects += [(group, effect) for effect in group.effects]
        group.effects.clear()
        deadline_ms = group.next_deadline_ms()
        if deadline_ms is None:
            return
        due_ms = self._due_ms.get(group.group_id)
        if due_ms is None or deadline_ms < due_ms:
            self._due_ms[group.group_id] = deadline_ms
            heapq.heappush(self._due, (deadline_ms, group.group_id))


def _classic_requests(group: AnyGroup) -> Group | ClassicMembers:
    """Return what serves JoinGroup, SyncGroup, Heartbeat and LeaveGroup for a group."""
    return ClassicMembers(group) if isinstance(group, ConsumerGroup) else group

"""Holds the members and partitions of one KIP-848 group, as a state machine without I/O.

The group epoch rises when members, subscriptions or topics change. The assignor then computes a target assignment for
that epoch. Each member moves to its target by itself, with its own heartbeats:

    revoke what it lost --confirmed--> take the new epoch --> take each partition once no other member holds it

A partition is held from when it is assigned until its member confirms the revocation or is removed. A response is sent
only when every earlier change is committed. So no partition has two owners, also after a change of coordinator.

`heartbeats` and `classic_members` translate the requests of the two protocols into calls of this class.
"""

from collections import Counter
from collections.abc import Iterable
from dataclasses import replace
from typing import Final

from tidegate_core.cluster.groups.consumer.assignors import ASSIGNORS, DEFAULT_ASSIGNOR, Subscriber, TopicShape
from tidegate_core.cluster.groups.consumer.member import JOIN_EPOCH, STATIC_LEAVE_EPOCH, ConsumerMember, Profile
from tidegate_core.cluster.groups.consumer.partitions import PartitionId, Partitions
from tidegate_core.cluster.groups.consumer.records import GroupHeader, header_record, member_record, member_tombstone
from tidegate_core.cluster.groups.messages import (
    CONSUMER_PROTOCOL_TYPE,
    NO_MEMBER,
    Effect,
    PatternMatches,
    Reply,
    StoreRecords,
)
from tidegate_core.cluster.groups.rules import GroupRules, GroupState
from tidegate_core.protocol.error_codes import KafkaError
from tidegate_wire.kafka.messages import ErrorCode

PROFILES_BYTES_MAX: Final = 8 * 1024 * 1024
"""The most bytes of ids and subscribed topic names in one group: 1,000 members with 200 topics each.

One batch may have to hold the records of all members, and a batch of `__consumer_offsets` is limited to 16 MiB.
"""


class ConsumerGroup:
    """One group. Each request ends with `reply` or `flush`, and the owner empties `effects` after it."""

    protocol_type: Final = CONSUMER_PROTOCOL_TYPE

    def __init__(self, header: GroupHeader, members: Iterable[ConsumerMember], rules: GroupRules, now_ms: int) -> None:
        """Each member gets full timeouts, because it may have been without a coordinator for a long time."""
        self.group_id = header.group_id
        self.generation = header.epoch
        """The group epoch. It continues the generation of a classic group, and the other way round."""
        self.assignment_epoch = header.assignment_epoch
        self.state_since_ms = header.state_since_ms
        """Unix time of the last change of members or subscriptions."""
        self.members: dict[str, ConsumerMember] = {}
        self.rules = rules
        self.effects: list[Effect] = []
        self._first_epoch = header.first_epoch
        self._static: dict[str, ConsumerMember] = {}
        self._holders: Counter[PartitionId] = Counter()
        """How many members hold each partition. Only a faulty classic assignor can have made that more than one."""
        self._subscriptions: dict[frozenset[str], frozenset[TopicShape]] = {}
        """The topics that the target assignment was computed for, by subscription."""
        self._image_version = -1
        self._due_ms: int | None = None
        self._unwritten: set[str] = set()
        """The ids of the members whose records are out of date."""
        self._is_changed = False
        self._writing: set[str] | None = None
        """The members in the write that is in flight. There is one at a time, so that a failed one can be repeated."""
        self._after_this_write: list[Reply] = []
        self._after_next_write: list[Reply] = []
        for member in members:
            self._insert(member, now_ms)
            if member.revoking:
                self.start_rebalance_timeout(member, now_ms)

    # Queries.

    @property
    def state(self) -> GroupState:
        """The state, as ConsumerGroupDescribe reports it."""
        if not self.members:
            return GroupState.EMPTY
        if self.assignment_epoch < self.generation:
            return GroupState.ASSIGNING
        is_stable = all(member.has_reached(self.assignment_epoch) for member in self.members.values())
        return GroupState.STABLE if is_stable else GroupState.RECONCILING

    @property
    def is_stored(self) -> bool:
        """Whether every change is committed."""
        return not self._is_changed and self._writing is None

    @property
    def is_idle(self) -> bool:
        """Whether the group has no members or pending writes."""
        return not self.members and self.is_stored

    @property
    def assignor(self) -> str:
        """The assignor that most members ask for."""
        votes = Counter(member.profile.assignor for member in self.members.values())
        return max(ASSIGNORS, key=lambda name: (votes[name], name == DEFAULT_ASSIGNOR))

    def subscribes_to(self, topic: str) -> bool:
        """Return whether a member subscribes to `topic`."""
        return any(topic in member.profile.topics for member in self.members.values())

    def with_instance_id(self, instance_id: str | None) -> ConsumerMember | None:
        """Return the static member that has this instance id."""
        return None if instance_id is None else self._static.get(instance_id)

    def check_member(self, member_id: str, instance_id: str | None) -> ErrorCode:
        """Check that a request comes from a current member that has not been replaced."""
        if instance_id is None:
            return ErrorCode.none if member_id in self.members else ErrorCode.unknown_member_id
        static = self._static.get(instance_id)
        if static is None:
            return ErrorCode.unknown_member_id
        return ErrorCode.none if static.member_id == member_id else ErrorCode.fenced_instance_id

    def check_commit(self, epoch: int, member_id: str, instance_id: str | None, _now_ms: int) -> ErrorCode:
        """Check whether an offset commit is allowed. Only an empty group accepts one without a member epoch."""
        if epoch < 0 and member_id == NO_MEMBER and instance_id is None:
            return ErrorCode.unknown_member_id if self.members else ErrorCode.none
        return self.check_epoch(epoch, member_id, instance_id)

    def check_epoch(self, epoch: int, member_id: str, instance_id: str | None) -> ErrorCode:
        """Check that a request comes from a current member, and carries that member's epoch."""
        error = self.check_member(member_id, instance_id)
        if error is not ErrorCode.none:
            return error
        member = self.members[member_id]
        if epoch == member.epoch != STATIC_LEAVE_EPOCH:
            return ErrorCode.none
        if not member.is_classic:
            return ErrorCode.stale_member_epoch
        # As in a classic group, a request that was queued after the member's own JoinGroup costs it no partitions.
        has_crossed = epoch == member.previous_epoch and not member.knows_epoch
        return ErrorCode.rebalance_in_progress if has_crossed else ErrorCode.illegal_generation

    def can_advance(self, member: ConsumerMember) -> bool:
        """Return whether the member has partitions to revoke, an epoch to take, or free partitions to take."""
        if member.epoch != self.assignment_epoch or member.revoking:
            return True
        return any(partition not in self._holders for partition in member.target - member.assigned)

    # Members. `admit` and `update` raise KafkaError, and change nothing, if the group has no room.

    def admit(self, member_id: str, profile: Profile, now_ms: int) -> ConsumerMember:
        """Add a member. A static one takes over the partitions of its predecessor, without a new group epoch."""
        predecessor = self.with_instance_id(profile.instance_id)
        if predecessor is None and len(self.members) >= self.rules.members_max:
            reason = f"group {self.group_id!r} already has {len(self.members)} members; raise group_members_max"
            raise KafkaError(ErrorCode.group_max_size_reached, reason)
        self._check_size(profile, predecessor)
        member = ConsumerMember(member_id=member_id, profile=profile)
        if predecessor is not None:
            self._take_out(predecessor)
            member.target, member.assigned = predecessor.target, predecessor.assigned
        self._insert(member, now_ms)
        self.mark_changed(member)
        if predecessor is None or not profile.subscribes_like(predecessor.profile):
            self._next_epoch()
        return member

    def update(self, member: ConsumerMember, profile: Profile, now_ms: int) -> None:
        """Change a member's profile, and renew its session."""
        if profile != member.profile:
            assert profile.instance_id == member.profile.instance_id
            self._check_size(profile, member)
            if not profile.subscribes_like(member.profile):
                self._next_epoch()
            member.profile = profile
            self.mark_changed(member)
        self.renew_session(member, now_ms)

    def share_matches(self, matches: PatternMatches, before: frozenset[str]) -> None:
        """Add one member's new matches to the members that had the same ones, so that a new topic is assigned once.

        This is only a guess, since their ACLs may differ. Each member's own next heartbeat corrects it before that
        member is given any partition.
        """
        added = matches.names - before
        others = [
            member
            for member in (self.members.values() if added else ())
            if (member.profile.pattern, member.profile.matched_names) == (matches.pattern, before)
            and member.matched_version < matches.image_version
        ]
        if not others:
            return
        names = before | added
        profiles = [replace(member.profile, matched_names=names) for member in others]
        growth_bytes = (profiles[0].size_bytes - others[0].profile.size_bytes) * len(others)
        if sum(member.profile.size_bytes for member in self.members.values()) + growth_bytes > PROFILES_BYTES_MAX:
            return
        for member, profile in zip(others, profiles, strict=True):
            member.profile = profile
            self.mark_changed(member)
        if self.assignment_epoch == self.generation:
            self._next_epoch()

    def remove(self, member: ConsumerMember) -> None:
        """Remove a member, and release its partitions."""
        self._take_out(member)
        self._next_epoch()

    def suspend(self, member: ConsumerMember) -> None:
        """Keep the partitions of a static member that has stopped reading and will return."""
        self._set_partitions(member, member.assigned, frozenset())
        member.epoch = member.previous_epoch = STATIC_LEAVE_EPOCH
        self.mark_changed(member)

    def _check_size(self, profile: Profile, replaced: ConsumerMember | None) -> None:
        others = sum(member.profile.size_bytes for member in self.members.values() if member is not replaced)
        if others + profile.size_bytes > PROFILES_BYTES_MAX:
            raise KafkaError(
                ErrorCode.group_max_size_reached,
                f"the subscriptions of group {self.group_id!r} would take more than {PROFILES_BYTES_MAX:,} bytes; "
                "subscribe to fewer topics, or split the group",
            )

    def _insert(self, member: ConsumerMember, now_ms: int) -> None:
        self.members[member.member_id] = member
        if member.profile.instance_id is not None:
            self._static[member.profile.instance_id] = member
        self._holders.update(member.assigned | member.revoking)
        self.renew_session(member, now_ms)

    def _take_out(self, member: ConsumerMember) -> None:
        del self.members[member.member_id]
        if member.profile.instance_id is not None:
            del self._static[member.profile.instance_id]
        self._release(member.assigned | member.revoking)
        self.mark_changed(member)

    def _next_epoch(self) -> None:
        self.generation += 1
        self.state_since_ms = self.rules.wall_clock_ms()
        self._is_changed = True
        if not self.members:
            self.assignment_epoch = self.generation
            self._subscriptions = {}

    # Partitions.

    def update_target(self) -> None:
        """Run the assignor if members, subscriptions or topics have changed.

        It does not run while a write is in flight. So a burst of joins costs a few runs, and not one for each member.
        """
        if self._writing is not None:
            return
        is_current = self.assignment_epoch == self.generation
        if is_current and self._image_version == self.rules.image.version:
            return
        self._image_version = self.rules.image.version
        before, self._subscriptions = self._subscriptions, self._find_topics()
        if is_current and before == self._subscriptions:
            return
        # A static member keeps its place in this order when it restarts, and with that its ranges.
        members = sorted(self.members.values(), key=lambda one: (one.profile.instance_id or "", one.member_id))
        subscribers = [Subscriber(self._subscriptions[member.profile.topics], member.target) for member in members]
        targets = zip(members, ASSIGNORS[self.assignor](subscribers), strict=True)
        changes = [(member, target) for member, target in targets if target != member.target]
        if is_current and not changes:
            return
        if is_current:
            self._next_epoch()
        self.assignment_epoch = self.generation
        self._is_changed = True
        for member, target in changes:
            member.target = target
            self.mark_changed(member)

    def _find_topics(self) -> dict[frozenset[str], frozenset[TopicShape]]:
        topics = self.rules.image.topics
        subscriptions = {member.profile.topics for member in self.members.values()}
        shapes = {
            name: TopicShape(str(topics[name].topic_id), topics[name].partition_count)
            for name in topics.keys() & frozenset().union(*subscriptions)
        }
        return {names: frozenset(shapes[name] for name in names if name in shapes) for names in subscriptions}

    def reconcile(self, member: ConsumerMember, owned: Partitions | None, now_ms: int) -> None:
        """Move a member towards its target. `owned` is what it reports to be reading, or None if it reports nothing."""

        def may_own(partitions: Partitions) -> bool:
            return bool(partitions) and (owned is None or not owned.isdisjoint(partitions))

        self.update_target()
        if member.has_reached(self.assignment_epoch) or may_own(member.revoking):
            return
        kept, lost = member.assigned & member.target, member.assigned - member.target
        if may_own(lost):
            self._set_partitions(member, kept, lost)
            self.start_rebalance_timeout(member, now_ms)
            return
        self._set_partitions(member, kept, frozenset())
        free = {partition for partition in member.target - kept if partition not in self._holders}
        self._set_partitions(member, kept | free, frozenset())
        if member.epoch != self.assignment_epoch:
            member.previous_epoch, member.epoch = max(member.epoch, JOIN_EPOCH), self.assignment_epoch
            member.knows_epoch = False
            self.mark_changed(member)

    def _set_partitions(self, member: ConsumerMember, assigned: Partitions, revoking: Partitions) -> None:
        if (assigned, revoking) == (member.assigned, member.revoking):
            return
        before, after = member.assigned | member.revoking, assigned | revoking
        self._release(before - after)
        self._holders.update(after - before)
        if assigned != member.assigned:
            member.knows_assignment = False
        member.assigned, member.revoking = assigned, revoking
        member.rebalance_deadline_ms = None
        self.mark_changed(member)

    def _release(self, partitions: Partitions) -> None:
        for partition in partitions:
            self._holders[partition] -= 1
            if not self._holders[partition]:
                del self._holders[partition]

    # Time.

    def renew_session(self, member: ConsumerMember, now_ms: int) -> None:
        """Restart the member's session timeout."""
        timeout_ms = member.profile.classic_session_timeout_ms or self.rules.session_timeout_ms
        member.session_deadline_ms = now_ms + timeout_ms
        self._watch(member)

    def start_rebalance_timeout(self, member: ConsumerMember, now_ms: int) -> None:
        """Start the member's rebalance timeout, unless it is running."""
        if member.rebalance_deadline_ms is None:
            member.rebalance_deadline_ms = now_ms + member.profile.rebalance_timeout_ms
            self._watch(member)

    def _watch(self, member: ConsumerMember) -> None:
        if self._due_ms is None or member.deadline_ms < self._due_ms:
            self._due_ms = member.deadline_ms

    def next_deadline_ms(self) -> int | None:
        """Return the latest time at which `tick` must be called, or None if nothing can time out."""
        return self._due_ms

    def tick(self, now_ms: int) -> None:
        """Remove the members whose session or rebalance timeout has expired."""
        for member in [member for member in self.members.values() if member.deadline_ms <= now_ms]:
            self.remove(member)
        self._due_ms = min((member.deadline_ms for member in self.members.values()), default=None)
        self.flush()

    # Writing.

    def mark_changed(self, member: ConsumerMember) -> None:
        """Include the member's record in the next write."""
        self._unwritten.add(member.member_id)
        self._is_changed = True

    def reply(self, reply: Reply) -> None:
        """Send a response as soon as all changes so far are committed."""
        if self._is_changed:
            self._after_next_write.append(reply)
        elif self._writing is not None:
            self._after_this_write.append(reply)
        else:
            self.effects.append(reply)
        self.flush()

    def flush(self) -> None:
        """Write all changes as one batch, unless a write is in flight."""
        if not self._is_changed or self._writing is not None:
            return
        header = GroupHeader(
            group_id=self.group_id,
            epoch=self.generation,
            assignment_epoch=self.assignment_epoch,
            first_epoch=self._first_epoch,
            state_since_ms=self.state_since_ms,
        )
        records = [
            member_record(header, self.members[member_id])
            if member_id in self.members
            else member_tombstone(self.group_id, member_id)
            for member_id in sorted(self._unwritten)
        ]
        self.effects.append(StoreRecords(records=(*records, header_record(header))))
        self._writing, self._unwritten, self._is_changed = self._unwritten, set(), False
        self._after_this_write, self._after_next_write = self._after_next_write, []

    def stored(self, _number: int, error: ErrorCode, _now_ms: int) -> None:
        """Continue after the write has finished. If it failed, the next request or timeout repeats it."""
        assert self._writing is not None
        written, self._writing = self._writing, None
        replies, self._after_this_write = self._after_this_write, []
        if error is ErrorCode.none:
            self.effects += replies
            self.flush()
            return
        self._unwritten |= written
        self._is_changed = True
        replies += self._after_next_write
        self._after_next_write = []
        self.effects += [reply.failed(error) for reply in replies]

"""Serves the members of a KIP-848 group that use the classic protocol, so that a group can migrate while it runs.

Such a member rebalances by itself, and is never the leader. Its Heartbeat tells it to rejoin when it has partitions to
revoke or to take. Its JoinGroup reports what it owns and returns its member epoch as the generation. Its SyncGroup
returns its partitions.
"""

from collections.abc import Iterable

from tidegate_core.cluster.groups.consumer.classic_format import Subscription, encode_assignment, read_subscription
from tidegate_core.cluster.groups.consumer.group import ConsumerGroup
from tidegate_core.cluster.groups.consumer.member import ConsumerMember, Profile
from tidegate_core.cluster.groups.consumer.partitions import by_topic_name, from_topic_names, is_image_behind
from tidegate_core.cluster.groups.messages import (
    CONSUMER_PROTOCOL_TYPE,
    NO_MEMBER,
    JoinReply,
    JoinRequest,
    JoinResult,
    LeavingMember,
    SyncReply,
    SyncRequest,
    SyncResult,
)
from tidegate_core.protocol.error_codes import KafkaError
from tidegate_wire.kafka.messages import ErrorCode, MessageError


class ClassicMembers:
    """Gives a `ConsumerGroup` the request methods of a classic `Group`. It has no state of its own."""

    def __init__(self, group: ConsumerGroup) -> None:
        self._group = group

    def join(self, request: JoinRequest, token: object, now_ms: int) -> None:
        """Handle JoinGroup. The response comes through the group's `effects`."""
        try:
            result = self._join(request, now_ms)
        except KafkaError as error:
            result = JoinResult(error=error.code, member_id=request.member_id)
        self._group.reply(JoinReply(token=token, result=result))

    def _join(self, request: JoinRequest, now_ms: int) -> JoinResult:
        group = self._group
        protocol_name, subscription = self._choose_protocol(request)
        member_id = request.member_id or group.rules.new_member_id(request.instance_id or request.client_id)
        if request.member_id == NO_MEMBER and request.instance_id is None and request.knows_member_id:
            return JoinResult(error=ErrorCode.member_id_required, member_id=member_id)
        member = group.members.get(member_id)
        # An unknown id may come from MEMBER_ID_REQUIRED. If its client owns partitions, the member was removed.
        is_new = request.member_id == NO_MEMBER or not (member or request.instance_id or subscription.owned)
        error = ErrorCode.none if is_new else self._check_member(member_id, request.instance_id)
        if error is not ErrorCode.none:
            return JoinResult(error=error, member_id=member_id)
        if member is not None and is_image_behind(member.assigned | member.revoking, group.rules.image):
            return JoinResult(error=ErrorCode.coordinator_load_in_progress, member_id=member_id)
        profile = Profile(
            instance_id=request.instance_id if member is None else member.profile.instance_id,
            client_id=request.client_id,
            client_host=request.client_host,
            rebalance_timeout_ms=request.rebalance_timeout_ms,
            topic_names=subscription.topics,
            classic_protocols=frozenset(name for name, _ in request.protocols),
            classic_session_timeout_ms=request.session_timeout_ms,
        )
        if member is None:
            member = group.admit(member_id, profile, now_ms)
        else:
            group.update(member, profile, now_ms)
        if not member.revoking:
            member.rebalance_deadline_ms = None
        group.reconcile(member, from_topic_names(subscription.owned, group.rules.image), now_ms)
        member.knows_assignment = False
        return JoinResult(
            generation=member.epoch,
            protocol_type=CONSUMER_PROTOCOL_TYPE,
            protocol_name=protocol_name,
            member_id=member_id,
        )

    def _choose_protocol(self, request: JoinRequest) -> tuple[str, Subscription]:
        """Return the first protocol that all classic members support, so that the group can become classic again."""
        others = {member.profile.classic_protocols for member in self._group.members.values() if member.is_classic}
        shared = [one for one in request.protocols if all(one[0] in protocols for protocols in others)]
        if request.protocol_type != CONSUMER_PROTOCOL_TYPE or not shared:
            raise KafkaError(ErrorCode.inconsistent_group_protocol, "the group does not support the member's protocols")
        name, metadata = shared[0]
        try:
            return name, read_subscription(metadata)
        except MessageError as error:
            raise KafkaError(ErrorCode.inconsistent_group_protocol, str(error)) from error

    def sync(self, request: SyncRequest, token: object, now_ms: int) -> None:
        """Handle SyncGroup. The response comes through the group's `effects`."""
        self._group.reply(SyncReply(token=token, result=self._sync(request, now_ms)))

    def _sync(self, request: SyncRequest, now_ms: int) -> SyncResult:
        group = self._group
        error = self._check_generation(request.member_id, request.instance_id, request.generation)
        if error is not ErrorCode.none:
            return SyncResult(error=error)
        member = group.members[request.member_id]
        protocols = member.profile.classic_protocols
        if request.protocol_type not in (None, CONSUMER_PROTOCOL_TYPE) or request.protocol_name not in (
            None,
            *protocols,
        ):
            return SyncResult(error=ErrorCode.inconsistent_group_protocol)
        if is_image_behind(member.assigned, group.rules.image):
            return SyncResult(error=ErrorCode.rebalance_in_progress)
        self._confirm(member, now_ms)
        return SyncResult(
            protocol_type=CONSUMER_PROTOCOL_TYPE,
            protocol_name=request.protocol_name,
            assignment=encode_assignment(by_topic_name(member.assigned, group.rules.image)),
        )

    def heartbeat(self, member_id: str, instance_id: str | None, generation: int, now_ms: int) -> ErrorCode:
        """Handle Heartbeat. REBALANCE_IN_PROGRESS tells the member to rejoin."""
        group = self._group
        error = self._check_generation(member_id, instance_id, generation)
        if error is not ErrorCode.none:
            return error
        member = group.members[member_id]
        self._confirm(member, now_ms)
        group.update_target()
        group.flush()
        if not group.can_advance(member):
            return ErrorCode.none
        group.start_rebalance_timeout(member, now_ms)
        return ErrorCode.rebalance_in_progress

    def leave(self, leaving: Iterable[LeavingMember], _now_ms: int) -> list[ErrorCode]:
        """Handle LeaveGroup, with which an administrator can also remove a member of the new protocol."""
        errors = [self._leave(one) for one in leaving]
        self._group.flush()
        return errors

    def _leave(self, leaving: LeavingMember) -> ErrorCode:
        group = self._group
        static = group.with_instance_id(leaving.instance_id)
        member_id = leaving.member_id or (NO_MEMBER if static is None else static.member_id)
        error = group.check_member(member_id, leaving.instance_id)
        if error is ErrorCode.none:
            group.remove(group.members[member_id])
        return error

    def _check_member(self, member_id: str, instance_id: str | None) -> ErrorCode:
        error = self._group.check_member(member_id, instance_id)
        if error is ErrorCode.none and not self._group.members[member_id].is_classic:
            return ErrorCode.unknown_member_id
        return error

    def _check_generation(self, member_id: str, instance_id: str | None, generation: int) -> ErrorCode:
        return self._check_member(member_id, instance_id) or self._group.check_epoch(generation, member_id, instance_id)

    def _confirm(self, member: ConsumerMember, now_ms: int) -> None:
        member.knows_epoch = member.knows_assignment = True
        self._group.renew_session(member, now_ms)

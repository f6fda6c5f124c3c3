"""Serves ConsumerGroupHeartbeat, with which a member joins a group, learns its partitions, and leaves."""

from dataclasses import replace
from typing import Any, Final

from tidegate_core.cluster.groups.consumer.assignors import ASSIGNORS
from tidegate_core.cluster.groups.consumer.group import ConsumerGroup
from tidegate_core.cluster.groups.consumer.member import (
    JOIN_EPOCH,
    LEAVE_EPOCH,
    STATIC_LEAVE_EPOCH,
    ConsumerMember,
    Profile,
)
from tidegate_core.cluster.groups.messages import ConsumerHeartbeat, HeartbeatResult
from tidegate_core.protocol.error_codes import KafkaError
from tidegate_wire.kafka.messages import ErrorCode

ID_CHARS_MAX: Final = 1024
"""The longest member id, instance id or rack id. Clients use a UUID or a host name."""

WAITING_INTERVAL_MS: Final = 1000
"""The heartbeat interval of a member that waits for partitions. It is not shorter, because librdkafka also uses the
interval as the request's timeout."""


def check_request(request: ConsumerHeartbeat) -> None:
    """Raise KafkaError if the request is invalid, whatever the state of its group."""
    fault = _fault_of(request)
    if fault is not None:
        raise KafkaError(ErrorCode.invalid_request, fault)
    if request.assignor is not None and request.assignor not in ASSIGNORS:
        raise KafkaError(
            ErrorCode.unsupported_assignor,
            f"there is no assignor {request.assignor[:100]!r}; set group.remote.assignor to {' or '.join(ASSIGNORS)}",
        )


def _fault_of(request: ConsumerHeartbeat) -> str | None:
    ids = {"member id": request.member_id, "instance id": request.instance_id, "rack id": request.rack_id}
    for name, value in ids.items():
        if value is not None and not (value.strip() and len(value) <= ID_CHARS_MAX):
            return f"the {name} must have 1 to {ID_CHARS_MAX} characters"
    if request.epoch < STATIC_LEAVE_EPOCH:
        return f"{request.epoch} is not a member epoch"
    if request.epoch == STATIC_LEAVE_EPOCH and request.instance_id is None:
        return "only a static member can leave with epoch -2, and it must send its instance id"
    if request.epoch != JOIN_EPOCH:
        return None
    if request.rebalance_timeout_ms is None:
        return "a member that joins must send its rebalance timeout"
    if request.topic_names is None and request.matches is None:
        return "a member that joins must subscribe to topics or to a regular expression"
    return "a member that joins must not own partitions" if request.owned else None


def heartbeat(group: ConsumerGroup, request: ConsumerHeartbeat, now_ms: int) -> HeartbeatResult:
    """Apply a valid request, and return its response. Raise KafkaError, and change nothing, if it is refused."""
    if request.epoch == JOIN_EPOCH:
        member = _join(group, request, now_ms)
        group.reconcile(member, frozenset(), now_ms)
        return _result(group, member, request)
    member = _find(group, request)
    if request.epoch in (LEAVE_EPOCH, STATIC_LEAVE_EPOCH):
        if request.epoch == LEAVE_EPOCH:
            group.remove(member)
        else:
            group.suspend(member)
        return HeartbeatResult(member_id=member.member_id, epoch=request.epoch)
    if request.epoch != member.epoch and not _has_missed_response(member, request):
        reason = f"the member's epoch is {member.epoch}, not {request.epoch}; give up all partitions and join again"
        raise KafkaError(ErrorCode.fenced_member_epoch, reason)
    before = member.profile
    group.update(member, _updated(before, request), now_ms)
    if request.matches is not None:
        group.share_matches(request.matches, before.matched_names)
    if request.epoch == member.epoch:
        member.knows_epoch = True
        if request.owned is not None:
            member.knows_assignment = request.owned == member.assigned
        group.reconcile(member, request.owned, now_ms)
    return _result(group, member, request)


def _join(group: ConsumerGroup, request: ConsumerHeartbeat, now_ms: int) -> ConsumerMember:
    profile = _updated(Profile(instance_id=request.instance_id), request)
    member = group.members.get(request.member_id)
    if member is not None:  # it was fenced, or the response to its first request was lost
        if member.is_classic or member.profile.instance_id != request.instance_id:
            raise KafkaError(ErrorCode.invalid_request, "another member of the group has this member id")
        group.update(member, profile, now_ms)
        return member
    predecessor = group.with_instance_id(request.instance_id)
    # A classic static member does not announce that it stops, so it is replaced as in a classic group.
    if predecessor is not None and predecessor.epoch != STATIC_LEAVE_EPOCH and not predecessor.is_classic:
        raise KafkaError(
            ErrorCode.unreleased_instance_id,
            f"the member at {predecessor.profile.client_host} has the instance id {request.instance_id!r}; stop it, "
            "or wait until its session has expired",
        )
    return group.admit(request.member_id, profile, now_ms)


def _find(group: ConsumerGroup, request: ConsumerHeartbeat) -> ConsumerMember:
    error = group.check_member(request.member_id, request.instance_id)
    if error is ErrorCode.fenced_instance_id:
        raise KafkaError(error, f"another member has taken over the instance id {request.instance_id!r}")
    if error is not ErrorCode.none or group.members[request.member_id].is_classic:
        raise unknown_member(request)
    return group.members[request.member_id]


def unknown_member(request: ConsumerHeartbeat) -> KafkaError:
    """Return the error that makes a client give up its partitions and join again."""
    return KafkaError(ErrorCode.unknown_member_id, f"{request.member_id!r} is not a member of the group; join again")


def _has_missed_response(member: ConsumerMember, request: ConsumerHeartbeat) -> bool:
    """Return whether the request's epoch is old only because the response with the new one was lost."""
    if request.epoch != member.previous_epoch:
        return False
    return not member.knows_epoch if request.owned is None else request.owned <= member.assigned


def _updated(profile: Profile, request: ConsumerHeartbeat) -> Profile:
    """Return the profile with the fields that the request has. It leaves out those that have not changed."""
    sent: dict[str, Any] = {
        "client_id": request.client_id,
        "client_host": request.client_host,
        "rack_id": request.rack_id,
        "rebalance_timeout_ms": request.rebalance_timeout_ms,
        "topic_names": request.topic_names,
        "assignor": request.assignor,
    }
    if request.matches is not None:
        sent |= {"pattern": request.matches.pattern, "matched_names": request.matches.names}
    changes = {name: value for name, value in sent.items() if value is not None and value != getattr(profile, name)}
    return replace(profile, **changes) if changes else profile


def _result(group: ConsumerGroup, member: ConsumerMember, request: ConsumerHeartbeat) -> HeartbeatResult:
    if request.matches is not None:
        member.matched_version = request.matches.image_version
    is_full = request.rebalance_timeout_ms is not None  # a client sends all fields when it joins, and after an error
    interval_ms = group.rules.heartbeat_interval_ms
    is_waiting = member.assigned != member.target or group.assignment_epoch < group.generation
    return HeartbeatResult(
        member_id=member.member_id,
        epoch=member.epoch,
        interval_ms=min(interval_ms, WAITING_INTERVAL_MS) if is_waiting else interval_ms,
        assignment=member.assigned if is_full or not member.knows_assignment else None,
    )

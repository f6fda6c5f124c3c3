"""Bugs planted on purpose, each one that somebody's Raft once had: a simulator that does not find them proves nothing.

They are put into the real classes for the time of a test, and nowhere else.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

from tests.simulator.invariants import ONE_OWNER, ZOMBIES_ARE_FENCED
from tidegate_core.cluster.groups.consumer import records
from tidegate_core.cluster.groups.consumer.group import ConsumerGroup
from tidegate_core.cluster.replication.rollback.marker import RollbackMarker
from tidegate_core.log.flusher import SyncJob
from tidegate_core.log.producers import ProducerStates
from tidegate_core.raft.messages import Role, VoteRequest, VoteResponse
from tidegate_core.raft.replica import Replica, majority_offset
from tidegate_wire.identifiers import Offset
from tidegate_wire.kafka.messages import ErrorCode


@contextmanager
def leader_counts_its_own_records_before_they_are_synced() -> Iterator[None]:
    real = Replica._move_high_watermark

    def move(self: Replica) -> None:
        log = self._log
        ends = [
            log.log_end_offset if voter == self.node_id else self._progress_of(voter).end_offset for voter in log.voters
        ]
        offset = Offset(majority_offset(ends))
        if offset > self.high_watermark and (offset > self.epoch_start or self.epoch_start == 0):
            self.high_watermark = offset
        real(self)

    with patch.object(Replica, "_move_high_watermark", move):
        yield


@contextmanager
def votes_are_not_saved() -> Iterator[None]:
    real = Replica.on_vote_request

    def on_vote_request(self: Replica, request: VoteRequest, now_ms: int, **known: Any) -> VoteResponse:
        response = real(self, request, now_ms, **known)
        if response.is_granted and not request.is_pre_vote:
            self.unsaved = None
        return response

    with patch.object(Replica, "on_vote_request", on_vote_request):
        yield


@contextmanager
def records_of_older_epochs_commit() -> Iterator[None]:
    real = Replica._move_high_watermark

    def move(self: Replica) -> None:
        epoch_start, self.epoch_start = self.epoch_start, Offset(-1)
        try:
            real(self)
        finally:
            self.epoch_start = epoch_start

    with patch.object(Replica, "_move_high_watermark", move):
        yield


@contextmanager
def candidates_do_not_ask_before_they_stand() -> Iterator[None]:
    with patch.object(Replica, "_ask", Replica._stand):
        yield


@contextmanager
def pre_votes_are_granted_although_the_leader_is_heard() -> Iterator[None]:
    real = Replica.on_vote_request

    def on_vote_request(self: Replica, request: VoteRequest, now_ms: int, *, hears_leader: bool) -> VoteResponse:
        if not request.is_pre_vote or self.role is Role.HALTED:
            return real(self, request, now_ms, hears_leader=hears_leader)
        is_granted = request.epoch > self.epoch and self._is_up_to_date(request)
        return VoteResponse(self.epoch, self.leader, is_granted=is_granted, is_pre_vote=True)

    with patch.object(Replica, "on_vote_request", on_vote_request):
        yield


@contextmanager
def votes_go_to_shorter_logs() -> Iterator[None]:
    with patch.object(Replica, "_is_up_to_date", lambda _self, _request: True):
        yield


@contextmanager
def replicas_that_lost_their_disk_vote_as_before() -> Iterator[None]:
    real = Replica.on_vote_request

    def on_vote_request(self: Replica, request: VoteRequest, now_ms: int, **known: Any) -> VoteResponse:
        response = real(self, request, now_ms, **known)
        return VoteResponse(
            response.epoch, response.leader, is_granted=response.is_granted, is_pre_vote=response.is_pre_vote
        )

    with patch.object(Replica, "on_vote_request", on_vote_request):
        yield


RAFT_MUTANTS = (
    leader_counts_its_own_records_before_they_are_synced,
    votes_are_not_saved,
    records_of_older_epochs_commit,
    candidates_do_not_ask_before_they_stand,
    pre_votes_are_granted_although_the_leader_is_heard,
    votes_go_to_shorter_logs,
    replicas_that_lost_their_disk_vote_as_before,
)
"""Found by the Raft level."""


@contextmanager
def logs_are_not_synced() -> Iterator[None]:
    with patch.object(SyncJob, "run", SyncJob.abandon):
        yield


@contextmanager
def producers_are_not_recognised() -> Iterator[None]:
    with patch.object(ProducerStates, "check", lambda *_arguments, **_options: None):
        yield


@contextmanager
def copies_are_not_noticed() -> Iterator[None]:
    """As with a snapshot of a whole machine."""
    with patch.object(
        RollbackMarker, "is_broken", property(lambda _self: False, lambda _self, _value: None), create=True
    ):
        yield


CLUSTER_MUTANTS = (
    leader_counts_its_own_records_before_they_are_synced,
    records_of_older_epochs_commit,
    logs_are_not_synced,
    producers_are_not_recognised,
)
"""Found by whole nodes."""


@contextmanager
def partitions_are_free_before_their_revocation_is_confirmed() -> Iterator[None]:
    real = ConsumerGroup._set_partitions

    def set_partitions(self: ConsumerGroup, member: Any, assigned: Any, _revoking: Any) -> None:
        real(self, member, assigned, frozenset())

    with patch.object(ConsumerGroup, "_set_partitions", set_partitions):
        yield


@contextmanager
def the_next_coordinator_forgets_pending_revocations() -> Iterator[None]:
    real = records._read_member
    with patch.object(records, "_read_member", lambda name, fields: real(name, fields | {"revoking": {}})):
        yield


@contextmanager
def commits_are_not_fenced() -> Iterator[None]:
    with patch.object(ConsumerGroup, "check_commit", lambda *_arguments: ErrorCode.none):
        yield


GROUP_MUTANTS = {
    partitions_are_free_before_their_revocation_is_confirmed: ONE_OWNER,
    the_next_coordinator_forgets_pending_revocations: ONE_OWNER,
    commits_are_not_fenced: ZOMBIES_ARE_FENCED,
}
"""Found by the members of a consumer group, each through this invariant."""

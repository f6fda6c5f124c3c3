"""Implements Raft for one replica of one partition: elections, voting and commitment. It has no I/O and no clock.

The owner passes in messages and the time, and ends each step with `ready`, which returns everything to be done.

A follower of a live leader has no timer of its own. The owner tracks liveness once per node, and calls `leader_lost`
when the leader's node goes silent. Likewise, a leader resigns when `check_quorum` shows that too few voters are alive.

Sources: KIP-595 (pull-based Raft), KIP-996 (pre-vote), KIP-853 (changing voters), Ongaro's thesis (single-server
changes, leader stickiness).
"""

from collections.abc import Callable, Sequence
from typing import Final

from tidegate_core.raft.messages import (
    BeginEpoch,
    EndEpoch,
    FetchVerdict,
    FollowerProgress,
    Log,
    Randomness,
    Ready,
    Role,
    Timing,
    VoteRequest,
    VoteResponse,
    VoterRequest,
    VoteState,
    is_unsure,
)
from tidegate_wire.identifiers import LeaderEpoch, NodeId, Offset
from tidegate_wire.kafka.messages import ErrorCode

SLOW_DISK_FACTOR: Final = 3
"""A candidate waits for votes this many times as long as saving its own vote took."""

NO_EPOCH: Final = LeaderEpoch(-1)


_ACCEPTED: Final = FetchVerdict()


def majority_offset(offsets: Sequence[int]) -> int:
    """Return the highest offset that a majority of these end offsets has reached."""
    return sorted(offsets)[(len(offsets) - 1) // 2]


class Replica:
    """The Raft state machine of one replica. It has the same owner as its log."""

    __slots__ = (
        "_epoch_min",
        "_granted",
        "_is_partial",
        "_log",
        "_misses_leader",
        "_random",
        "_requests",
        "_stood_ms",
        "_timing",
        "deadline_ms",
        "epoch",
        "epoch_start",
        "high_watermark",
        "is_doubted",
        "leader",
        "leader_high_watermark",
        "may_vote",
        "node_id",
        "progress",
        "role",
        "unsaved",
        "voted_for",
    )

    def __init__(
        self,
        node_id: NodeId,
        log: Log,
        vote: VoteState,
        *,
        random: Randomness,
        timing: Timing,
        high_watermark: Offset,
        is_partial: bool = False,
        epoch_min: Callable[[bool], int] = lambda _: 0,
    ) -> None:
        """With `is_partial`, the log is a new copy that is not yet known to have all committed records.

        `epoch_min` returns the lowest epoch to stand in, given whether the election `is_doubted`.
        """
        self._epoch_min = epoch_min
        self.is_doubted = False
        """Whether a majority of the voters that elected this leader may have lost records, and so may the leader."""
        self.node_id = node_id
        self._log = log
        self._is_partial = is_partial
        self._random = random
        self._timing = timing
        self.epoch = LeaderEpoch(max(vote.epoch, log.last_epoch, 0))
        self.voted_for = vote.voted_for if vote.epoch == self.epoch else None
        self.may_vote = vote.may_vote
        self.role = Role.UNATTACHED
        self.leader: NodeId | None = None
        self.deadline_ms: int | None = None
        self.unsaved: VoteState | None = None
        self.high_watermark = high_watermark
        """The highest known high watermark. It never decreases."""
        self.leader_high_watermark = Offset(-1)
        """The leader's last high watermark, which may be beyond this log's end. -1 until the leader has committed."""
        self.epoch_start = Offset(-1)
        """Where the log ended when this replica was elected."""
        self.progress: dict[NodeId, FollowerProgress] = {}
        self._granted: dict[NodeId, bool] = {}
        """The voters that granted a vote, and whether each vote is unconditional."""
        self._requests: list[VoterRequest] = []
        self._misses_leader = False
        """Whether it has lost its leader and is waiting for its turn to stand for election."""
        self._stood_ms = 0
        """When its current candidacy began."""

    # --- what the owner asks

    @property
    def is_leader(self) -> bool:
        """Whether it leads in `epoch`."""
        return self.role is Role.LEADER

    @property
    def is_voter(self) -> bool:
        """Whether it belongs to the newest voters in its log."""
        return self.node_id in self._log.voters

    @property
    def _may_stand(self) -> bool:
        """Whether this replica may stand for election.

        An incomplete copy may not: it may list outdated voters, who could elect a second leader. A removed voter may,
        until its removal is committed, because it may be the only replica left that knows of the change.
        """
        log = self._log
        if not self.is_voter and (log.voters_offset < self.high_watermark or self.node_id not in log.former_voters):
            return False
        return self.may_vote or not self._is_partial

    @property
    def _is_unsure(self) -> bool:
        return self._log.voters_offset >= self.high_watermark and is_unsure(self._log)

    @property
    def is_settled(self) -> bool:
        """Whether it leads and knows the high watermark: its epoch has a committed record, or the log is empty."""
        return self.role is Role.LEADER and (self.high_watermark > self.epoch_start or self.epoch_start == 0)

    @property
    def can_change_voters(self) -> bool:
        """Whether the next change may be appended: the one before, and a record of this epoch, are committed."""
        return self.is_settled and self._log.voters_offset < self.high_watermark

    def ready(self) -> Ready:
        """End a step, and return what the owner must do."""
        requests: Sequence[VoterRequest] = ()
        if self._requests and self.unsaved is None:
            requests, self._requests = self._requests, []
        standing = self.role is Role.LEADER, self.epoch, self.leader
        return Ready(standing, self.high_watermark, self.is_settled, self.unsaved, requests, self.deadline_ms)

    def vote_state(self) -> VoteState:
        """The state that must survive a restart."""
        return VoteState(self.epoch, self.voted_for, self.may_vote)

    # --- time

    def start(self, now_ms: int, *, is_new: bool) -> None:
        """Start the replica. The preferred leader of a new partition stands for election at once."""
        voters = self._log.voters
        if voters == (self.node_id,) and self._may_stand:
            self._stand(now_ms)
        elif is_new and self.is_voter and voters[0] == self.node_id:
            self._ask(now_ms)
        else:
            self._wait_for_leader(now_ms)

    def lead_alone(self) -> None:
        """Keep leading without an election, which is safe because the partition never had another voter."""
        assert self._log.voters == (self.node_id,)
        self.epoch = LeaderEpoch(max(self.epoch, self._epoch_min(self.is_doubted)))
        self.role = Role.LEADER
        self.leader = self.node_id
        self.epoch_start = Offset(0)
        self._move_high_watermark()

    def tick(self, now_ms: int) -> None:
        """Handle the expiry of `deadline_ms`."""
        if self.deadline_ms is None or now_ms < self.deadline_ms:
            return
        self.deadline_ms = None
        if self.role in (Role.LEADER, Role.HALTED, Role.FOLLOWER) or not self._may_stand:
            return
        if self._log.voters == (self.node_id,):
            self._stand(now_ms)
        else:
            self._ask(now_ms)

    def leader_lost(self, now_ms: int) -> None:
        """Handle the loss of the leader, whose node is silent or reports that it does not lead."""
        if self.role is not Role.FOLLOWER:
            return
        lost = self.leader
        self._detach()
        if self._may_stand:
            self._misses_leader = True
            self.deadline_ms = now_ms + self._turn(lost)

    def check_quorum(self, is_heard: Callable[[NodeId], bool], now_ms: int) -> None:
        """Resign if too few voters are alive, since nothing can commit and another leader may have been elected."""
        if self.role is not Role.LEADER:
            return
        voters = self._log.voters
        heard = sum(1 for voter in voters if voter == self.node_id or is_heard(voter))
        if heard <= len(voters) // 2:
            self.resign(now_ms)

    def resign(self, now_ms: int) -> EndEpoch | None:
        """Resign, and return the message for the voters, most up-to-date first.

        Return None if it was not the leader.
        """
        if self.role is not Role.LEADER:
            return None
        others = [voter for voter in self._log.voters if voter != self.node_id]
        others.sort(key=lambda voter: -self._progress_of(voter).end_offset)
        self._detach()
        self._wait_for_leader(now_ms)
        return EndEpoch(self.node_id, self.epoch, tuple(others))

    def halt(self) -> None:
        """Stop leading and voting, because the disk has failed and its content is unknown."""
        self._detach()
        self.role = Role.HALTED
        self.deadline_ms = None
        self.unsaved = None
        self._requests.clear()

    def forget_log(self) -> None:
        """Restrict this replica's vote, because its log was damaged, lost or rolled back."""
        if self.may_vote:
            self.may_vote = False
            self.unsaved = self.vote_state()

    def _wait_for_leader(self, now_ms: int) -> None:
        if self._may_stand:
            self.deadline_ms = now_ms + self._timing.election_timeout_ms + self._turn(None)

    def _turn(self, lost: NodeId | None) -> int:
        """Return this voter's turn. Voters stand in the order of the voter set, to avoid split votes."""
        voters = [voter for voter in self._log.voters if voter != lost]
        rank = voters.index(self.node_id) if self.node_id in voters else len(voters)
        stagger_ms = self._timing.stagger_ms
        return rank * stagger_ms + self._random.randrange(stagger_ms // 4 + 1)

    def _retry_at(self, now_ms: int) -> int:
        return now_ms + self._timing.retry_ms + self._random.randrange(self._timing.retry_ms)

    # --- standing for election

    def _ask(self, now_ms: int) -> None:
        """Start a pre-vote."""
        self._detach()
        self.role = Role.PROSPECTIVE
        self.deadline_ms = self._retry_at(now_ms)
        self._granted = {self.node_id: self.may_vote}
        self._send_requests(is_pre_vote=True)

    def _stand(self, now_ms: int) -> None:
        """Start a new epoch and vote for this replica. The other voters are asked once that vote is saved."""
        epoch_min = self._epoch_min(self._is_majority_conditional())
        self._detach()
        self.role = Role.CANDIDATE
        self.epoch = LeaderEpoch(max(self.epoch + 1, epoch_min))
        self.voted_for = self.node_id
        self._stood_ms = now_ms
        self.unsaved = self.vote_state()

    def saved(self, state: VoteState, now_ms: int) -> None:
        """Continue after `state` has been synced to disk."""
        if self.unsaved is state:
            self.unsaved = None
        if self.role is Role.CANDIDATE and state.epoch == self.epoch and not self._granted:
            self._granted = {self.node_id: self.may_vote}
            self._send_requests(is_pre_vote=False)
            # Voters have to save too: if this disk is slow, theirs may be.
            self.deadline_ms = self._retry_at(now_ms) + SLOW_DISK_FACTOR * (now_ms - self._stood_ms)
            self._count(now_ms)

    def _send_requests(self, *, is_pre_vote: bool) -> None:
        request = VoteRequest(
            candidate=self.node_id,
            epoch=LeaderEpoch(self.epoch + is_pre_vote),
            last_epoch=self._log.last_epoch,
            end_offset=self._log.log_end_offset,
            is_pre_vote=is_pre_vote,
        )
        self._requests += [VoterRequest(voter, request) for voter in self._asked() if voter != self.node_id]

    def on_vote_response(self, voter: NodeId, response: VoteResponse, now_ms: int) -> None:
        """A voter answered."""
        if self._observe(response.epoch, response.leader, now_ms):
            return
        asks = Role.PROSPECTIVE if response.is_pre_vote else Role.CANDIDATE
        if self.role is not asks or response.epoch != self.epoch or not self._granted:
            return
        if response.is_granted:
            self._granted[voter] = not response.is_conditional
            self._count(now_ms)

    def on_unknown_here(self, now_ms: int) -> None:
        """Retry soon, because a voter has not yet created its replica of this new partition."""
        if self.role is Role.PROSPECTIVE and self.deadline_ms is not None:
            self.deadline_ms = min(self.deadline_ms, now_ms + self._timing.stagger_ms // 2)

    def _asked(self) -> tuple[NodeId, ...]:
        """The voters that must all agree if too few can vote unconditionally."""
        voters = self._log.voters
        return tuple(dict.fromkeys((*voters, *self._log.former_voters))) if self._is_unsure else voters

    def _count(self, now_ms: int) -> None:
        voters = self._log.voters
        unconditional = [voter for voter in voters if self._granted.get(voter)]
        if len(unconditional) <= len(voters) // 2 and not self._granted.keys() >= set(self._asked()):
            return
        if self.role is Role.PROSPECTIVE:
            self._stand(now_ms)
        else:
            self._lead(now_ms)

    def _is_majority_conditional(self) -> bool:
        """Whether the voters that may have lost records could have committed some without the others."""
        granted, voters = self._granted or {self.node_id: self.may_vote}, self._log.voters
        return sum(granted.get(voter) is False for voter in voters) > len(voters) // 2

    def _lead(self, now_ms: int) -> None:
        self.is_doubted = self._is_majority_conditional()
        self.role = Role.LEADER
        self.leader = self.node_id
        self.deadline_ms = None
        self.epoch_start = self._log.log_end_offset
        self.leader_high_watermark = Offset(-1)
        self.progress = {}
        for voter in self._log.voters:
            if voter != self.node_id:
                self._progress_of(voter).last_fetch_ms = now_ms
        self._move_high_watermark()

    # --- voting

    def on_vote_request(self, request: VoteRequest, now_ms: int, *, hears_leader: bool) -> VoteResponse:
        """Answer a candidate. `hears_leader` says whether this replica's leader is alive."""
        if self.role is Role.HALTED:
            return VoteResponse(self.epoch, None, is_granted=False, is_pre_vote=request.is_pre_vote)
        if request.is_pre_vote:
            # The candidate is in the epoch before the requested one (KIP-996). A replica that missed that epoch must
            # move to it, even a leader, because the candidate would never fetch from it or count its response.
            self._observe(LeaderEpoch(request.epoch - 1), None, now_ms)
            is_led = self.role is Role.LEADER or (self.role is Role.FOLLOWER and hears_leader)
            is_granted = request.epoch > self.epoch and not is_led and self._is_up_to_date(request)
            if self._misses_leader and not self._is_up_to_date(request):
                self.deadline_ms = now_ms  # the candidate whose turn it is can't win
        else:
            if request.epoch > self.epoch:
                self._observe(request.epoch, None, now_ms)
            is_free = self.voted_for in (None, request.candidate) and self.leader is None
            is_granted = request.epoch == self.epoch and is_free and self._is_up_to_date(request)
            if is_granted and self.voted_for is None:
                self._detach()
                self.voted_for = request.candidate
                self.unsaved = self.vote_state()
                self._wait_for_leader(now_ms)
        return VoteResponse(
            self.epoch,
            self.leader,
            is_granted=is_granted,
            is_conditional=is_granted and not self.may_vote,
            is_pre_vote=request.is_pre_vote,
        )

    def _is_up_to_date(self, request: VoteRequest) -> bool:
        return (request.last_epoch, request.end_offset) >= (self._log.last_epoch, self._log.log_end_offset)

    # --- epochs and leaders

    def on_begin_epoch(self, message: BeginEpoch, now_ms: int) -> None:
        """Handle the announcement of a leader, from the leader itself or from another node."""
        self._observe(message.epoch, message.leader, now_ms)

    def on_end_epoch(self, message: EndEpoch, now_ms: int) -> None:
        """Handle a leader's resignation. Its first successor stands at once, without a pre-vote."""
        if self._observe(message.epoch, None, now_ms) is False and message.epoch < self.epoch:
            return
        if self.role is Role.HALTED or self.leader not in (None, message.leader) or self.role is Role.CANDIDATE:
            return
        self._detach()
        if not self._may_stand:
            return
        if message.successors[:1] == (self.node_id,):
            self._stand(now_ms)
        else:
            self.deadline_ms = now_ms + self._timing.stagger_ms + self._turn(message.leader)

    def _observe(self, epoch: LeaderEpoch, leader: NodeId | None, now_ms: int) -> bool:
        """Handle evidence of `epoch` and, if known, its `leader`. Return whether this replica's state changed."""
        if self.role is Role.HALTED or epoch < self.epoch:
            return False
        if epoch > self.epoch:
            self._detach()
            self.epoch = epoch
            self.voted_for = None
            self._wait_for_leader(now_ms)
            if leader is None or leader == self.node_id:
                return True
        elif leader is None or leader == self.node_id or self.leader is not None:
            return False
        self._detach()
        self.role = Role.FOLLOWER
        self.leader = leader
        self.deadline_ms = None
        self.leader_high_watermark = Offset(-1)
        return True

    def _detach(self) -> None:
        self.role = Role.UNATTACHED
        self.leader = None
        self.deadline_ms = None
        self._misses_leader = False
        self._granted = {}
        self._requests = [request for request in self._requests if request.message.epoch > self.epoch]

    # --- replicating: the leader's side

    def on_fetch(
        self, follower: NodeId, epoch: LeaderEpoch, offset: Offset, last_epoch: LeaderEpoch, now_ms: int
    ) -> FetchVerdict:
        """Handle a fetch, which acknowledges everything before `offset`, ending in `last_epoch`, as synced."""
        if epoch < self.epoch:
            return FetchVerdict(ErrorCode.fenced_leader_epoch)
        if epoch > self.epoch:
            self._observe(epoch, None, now_ms)
            return FetchVerdict(ErrorCode.unknown_leader_epoch)
        if self.role is not Role.LEADER:
            return FetchVerdict(ErrorCode.not_leader_or_follower)
        progress = self._progress_of(follower)
        progress.last_fetch_ms = now_ms
        diverging = self._diverging(offset, last_epoch)
        if diverging is not None:
            progress.end_offset = Offset(-1)
            return FetchVerdict(diverging=diverging)
        if offset >= self._log.log_end_offset or 0 <= progress.leader_end_at_fetch <= offset:
            progress.last_caught_up_ms = now_ms
        progress.leader_end_at_fetch = self._log.log_end_offset
        is_voter = follower in self._log.voters
        progress.confirmed_offset = max(progress.confirmed_offset, offset) if is_voter else Offset(-1)
        if progress.end_offset != offset:
            progress.end_offset = offset
            self._move_high_watermark()
        return _ACCEPTED

    def on_session(self, follower: NodeId) -> None:
        """Reset a follower's progress at a new fetch session, because it may now have another disk."""
        known = self.progress.get(follower)
        if known is not None:
            self.progress[follower] = FollowerProgress(
                last_fetch_ms=known.last_fetch_ms, confirmed_offset=known.confirmed_offset
            )

    def has_forgotten(self, follower: NodeId, offset: Offset) -> bool:
        """Whether a voter whose log ends at `offset` lacks committed records that it had confirmed to this leader."""
        progress = self.progress.get(follower)
        if progress is None or follower not in self._log.voters:
            return False
        return offset < min(progress.confirmed_offset, self.high_watermark)

    def _diverging(self, offset: Offset, last_epoch: LeaderEpoch) -> tuple[LeaderEpoch, Offset] | None:
        if last_epoch == NO_EPOCH:
            return None
        log = self._log
        epoch, end_offset = log.end_offset_for_epoch(last_epoch)
        if epoch == NO_EPOCH:
            return log.last_epoch, log.log_end_offset
        return None if epoch == last_epoch and end_offset >= offset else (epoch, end_offset)

    def on_synced(self) -> None:
        """The log's `synced_offset` moved."""
        if self.role is Role.LEADER:
            self._move_high_watermark()
        else:
            self._follow_high_watermark()

    def _move_high_watermark(self) -> None:
        """Advance the high watermark. Earlier records commit only together with one of this epoch (Raft 5.4.2)."""
        log = self._log
        ends = [
            log.synced_offset if voter == self.node_id else self._progress_of(voter).end_offset for voter in log.voters
        ]
        offset = Offset(majority_offset(ends))
        if self._is_unsure and len(log.former_voters) < len(log.voters):
            both = min(
                log.synced_offset if voter == self.node_id else self._progress_of(voter).end_offset
                for voter in log.former_voters
            )
            offset = offset if both > log.voters_offset else min(offset, both)
        if offset > self.high_watermark and (offset > self.epoch_start or self.epoch_start == 0):
            self.high_watermark = offset
        if self.is_settled and not self.may_vote:
            self.may_vote = True
            self.unsaved = self.vote_state()

    def _progress_of(self, follower: NodeId) -> FollowerProgress:
        return self.progress.get(follower) or self.progress.setdefault(follower, FollowerProgress())

    # --- replicating: the follower's side

    def truncation_point(self, diverging: tuple[LeaderEpoch, Offset]) -> Offset:
        """Return where to truncate this log so that the rest may match the leader's. The next fetch checks again."""
        epoch, leader_end = diverging
        own_epoch, own_end = self._log.end_offset_for_epoch(epoch)
        if own_epoch == NO_EPOCH:
            own_end = self._log.log_end_offset if epoch >= self._log.last_epoch else Offset(0)
        return Offset(min(leader_end, own_end))

    def on_fetched(self, leader: NodeId, epoch: LeaderEpoch, high_watermark: Offset) -> bool:
        """Handle a fetch response whose records are appended. Return whether its sender is still the leader."""
        if self.role is not Role.FOLLOWER or leader != self.leader or epoch != self.epoch:
            return False
        self.leader_high_watermark = Offset(max(self.leader_high_watermark, high_watermark))
        self._follow_high_watermark()
        return True

    def on_fetch_error(
        self, leader: NodeId, error: ErrorCode, epoch: LeaderEpoch, true_leader: NodeId | None, now_ms: int
    ) -> None:
        """Handle a refused fetch, whose response may name the current leader."""
        if self.role is not Role.FOLLOWER or leader != self.leader:
            return
        if self._observe(epoch, true_leader, now_ms):
            return
        if epoch >= self.epoch and error is ErrorCode.not_leader_or_follower:
            self.leader_lost(now_ms)

    def _follow_high_watermark(self) -> None:
        known = self.leader_high_watermark
        self.high_watermark = Offset(max(self.high_watermark, min(known, self._log.synced_offset)))
        if self.role is Role.FOLLOWER and not self.may_vote and 0 <= known <= self._log.synced_offset:
            self.may_vote = True
            self.unsaved = self.vote_state()

"""Defines the messages that Raft replicas exchange, and a replica's interfaces to its owner and its log.

Sources: KIP-595 (Vote, BeginQuorumEpoch, EndQuorumEpoch, Fetch), KIP-996 (pre-vote), Ongaro's Raft thesis.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final, NamedTuple, Protocol
from uuid import UUID

from tidegate_wire.identifiers import LeaderEpoch, NodeId, Offset
from tidegate_wire.kafka.messages import ErrorCode


class ReplicaKey(NamedTuple):
    """Identifies a partition by topic id, so that a recreated topic is distinct from the deleted one."""

    topic_id: UUID
    partition: int


@dataclass(frozen=True, slots=True)
class VoteState:
    """A replica's persistent election state. It is synced to disk before any message reveals it."""

    epoch: LeaderEpoch
    """The newest epoch in which this replica voted or was a candidate."""
    voted_for: NodeId | None = None
    """Its vote in `epoch`."""
    may_vote: bool = True
    """False while the replica may lack records that it acknowledged, because its disk was wiped or damaged.

    Until it has caught up with a leader, its vote counts only in a unanimous election.
    """


@dataclass(frozen=True, slots=True)
class VoteRequest:
    """A candidate asks for a vote; with `is_pre_vote`, whether it would get one."""

    candidate: NodeId
    epoch: LeaderEpoch
    """The epoch of the election. In a pre-vote, it is the epoch that the election would have."""
    last_epoch: LeaderEpoch
    """The epoch of the last batch in its log, or -1 if the log is empty."""
    end_offset: Offset
    is_pre_vote: bool


@dataclass(frozen=True, slots=True)
class VoteResponse:
    """The response to a vote request. An epoch higher than the request's ends the candidacy."""

    epoch: LeaderEpoch
    leader: NodeId | None
    """The leader that the voter follows in `epoch`, if it knows one."""
    is_granted: bool
    is_conditional: bool = False
    """Whether the vote counts only in a unanimous election. See `VoteState.may_vote`."""
    is_pre_vote: bool = False
    """Whether this answers a pre-vote."""


@dataclass(frozen=True, slots=True)
class BeginEpoch:
    """A leader announces that it has won an election."""

    leader: NodeId
    epoch: LeaderEpoch


@dataclass(frozen=True, slots=True)
class EndEpoch:
    """A leader resigns. The first of `successors` stands for election at once."""

    leader: NodeId
    epoch: LeaderEpoch
    successors: tuple[NodeId, ...]


class Log(Protocol):
    """A replica's view of its log. Any of these values may change between calls."""

    @property
    def log_end_offset(self) -> Offset:
        """One after the last record, synced or not."""

    @property
    def synced_offset(self) -> Offset:
        """One after the last record that is on disk."""

    @property
    def last_epoch(self) -> LeaderEpoch:
        """The epoch of the last batch, or -1 if there never was one."""

    @property
    def voters(self) -> tuple[NodeId, ...]:
        """The newest set in the log, committed or not; the first is the preferred leader."""

    @property
    def voters_offset(self) -> Offset:
        """The offset of the record that set those voters, or -1 for the initial ones."""

    @property
    def former_voters(self) -> tuple[NodeId, ...]:
        """The set before the newest, if the log still has it."""

    def end_offset_for_epoch(self, epoch: LeaderEpoch) -> tuple[LeaderEpoch, Offset]:
        """The largest epoch at or below `epoch`, and where it ends; (-1, -1) if none is known or `epoch` is newer."""


_PAIR: Final = 2


def is_unsure(log: Log) -> bool:
    """Return whether the voters have changed from two to more, or from more to two, without confirmation yet.

    One of two voters can elect itself if the other has lost its disk and grants any request. That is unsafe if there is
    a third voter that joined without its knowledge, or that it removed without anyone else's. So a third voter counts
    only once both others know of it, and must be asked until its removal is known to be committed. The leader confirms
    a committed change by writing the set again, after which no later leader needs to ask the former voters.
    """
    sizes = len(log.former_voters), len(log.voters)
    return min(sizes) == _PAIR < max(sizes)


# The interface between a replica and its owner.


class Randomness(Protocol):
    """`random.Random`, or something more predictable."""

    def randrange(self, stop: int, /) -> int:
        """A number from 0 on, below `stop`."""


class Role(Enum):
    """A replica's current Raft role."""

    UNATTACHED = auto()
    """The replica knows no leader."""
    FOLLOWER = auto()
    PROSPECTIVE = auto()
    """The replica is asking for pre-votes (KIP-996)."""
    CANDIDATE = auto()
    LEADER = auto()
    HALTED = auto()
    """The replica's disk failed, so it neither leads nor votes until the process restarts."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Timing:
    """Election timing, in milliseconds."""

    election_timeout_ms: int = 1000
    """How long a replica without a leader waits before it stands for election."""
    stagger_ms: int = 160
    """The delay between two voters that have lost the same leader.

    It avoids split votes by letting the first win hundreds of elections, which takes two syncs, before the second
    stands.
    """
    retry_ms: int = 250
    """The pause before asking for votes again. A random time of up to the same length is added."""


@dataclass(slots=True)
class FollowerProgress:
    """What a leader knows of one follower in its epoch."""

    end_offset: Offset = Offset(-1)  # noqa: RUF009  # a NewType is an int
    """The end of the follower's synced log, or -1 until it has fetched."""
    last_fetch_ms: int = -1
    last_caught_up_ms: int = -1
    """When it last had everything that the leader had at the time of its previous fetch."""
    leader_end_at_fetch: Offset = Offset(-1)  # noqa: RUF009
    """The leader's log end at the follower's last fetch, or -1 before the first."""
    confirmed_offset: Offset = Offset(-1)  # noqa: RUF009
    """The highest offset that it has acknowledged as a voter, in any session. Only a rolled-back disk has less."""


@dataclass(frozen=True, slots=True)
class FetchVerdict:
    """The leader's assessment of a follower's fetch position."""

    error: ErrorCode = ErrorCode.none
    diverging: tuple[LeaderEpoch, Offset] | None = None


@dataclass(frozen=True, slots=True)
class VoterRequest:
    """A message to send to `voter`."""

    voter: NodeId
    message: VoteRequest


Standing = tuple[bool, LeaderEpoch, NodeId | None]
"""Whether a replica leads, its epoch, and the leader that it knows."""


class Ready(NamedTuple):
    """What the owner has to do after a step, in this order."""

    standing: Standing
    """The role to apply to the log and the fetchers."""
    high_watermark: Offset
    """The offset before which everything is committed."""
    is_settled: bool
    """Whether the replica leads and has established its high watermark."""
    vote: VoteState | None
    """The state to sync to disk before calling `saved`. No response from this step may be sent before that."""
    requests: Sequence[VoterRequest]
    """The requests to send. Each is returned once, and only after the vote that it depends on is saved."""
    deadline_ms: int | None
    """When to call `tick`."""

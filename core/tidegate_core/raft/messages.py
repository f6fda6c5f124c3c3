"""What replicas of one partition say to each other and to their owner, and what each has to know of its log.

Source: KIP-595 (Vote, BeginQuorumEpoch, EndQuorumEpoch, Fetch), KIP-996 (pre-vote), Ongaro's Raft thesis.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final, NamedTuple, Protocol
from uuid import UUID

from tidegate_wire.identifiers import LeaderEpoch, NodeId, Offset
from tidegate_wire.kafka.messages import ErrorCode


class ReplicaKey(NamedTuple):
    """A partition by the id of its topic: a topic that is deleted and made again is another one."""

    topic_id: UUID
    partition: int


@dataclass(frozen=True, slots=True)
class VoteState:
    """What a replica may never forget: on disk before anybody hears of it."""

    epoch: LeaderEpoch
    """The newest epoch in which this replica voted or stood."""
    voted_for: NodeId | None = None
    """Its vote in `epoch`."""
    may_vote: bool = True
    """False while the replica lacks records that it had once acknowledged: its disk was wiped or damaged. It then
    votes only on the condition that every voter agrees, until it has caught up with a leader."""


@dataclass(frozen=True, slots=True)
class VoteRequest:
    """A candidate asks for a vote; with `is_pre_vote`, whether it would get one."""

    candidate: NodeId
    epoch: LeaderEpoch
    """The epoch the candidate stands in; in a pre-vote the one it would stand in."""
    last_epoch: LeaderEpoch
    """Of the last batch in its log; -1 if that is empty."""
    end_offset: Offset
    is_pre_vote: bool


@dataclass(frozen=True, slots=True)
class VoteResponse:
    """The answer; a higher epoch than the request's ends the candidacy."""

    epoch: LeaderEpoch
    leader: NodeId | None
    """Whom the voter follows in `epoch`, if it knows."""
    is_granted: bool
    is_conditional: bool = False
    """Granted only if every voter grants: see `VoteState.may_vote`."""
    is_pre_vote: bool = False
    """Which of the two questions this answers."""


@dataclass(frozen=True, slots=True)
class BeginEpoch:
    """A leader says that it won."""

    leader: NodeId
    epoch: LeaderEpoch


@dataclass(frozen=True, slots=True)
class EndEpoch:
    """A leader steps down; the first of `successors` that hears it stands at once."""

    leader: NodeId
    epoch: LeaderEpoch
    successors: tuple[NodeId, ...]


class Log(Protocol):
    """What a replica has to know of its log; all of it may change between two calls."""

    @property
    def log_end_offset(self) -> Offset:
        """One after the last record, synced or not."""

    @property
    def synced_offset(self) -> Offset:
        """One after the last record that is on disk."""

    @property
    def last_epoch(self) -> LeaderEpoch:
        """Of the last batch; -1 if there never was one."""

    @property
    def voters(self) -> tuple[NodeId, ...]:
        """The newest set in the log, committed or not; the first is the preferred leader."""

    @property
    def voters_offset(self) -> Offset:
        """Where that set stands in the log; -1 for the one that the partition was made with."""

    @property
    def former_voters(self) -> tuple[NodeId, ...]:
        """The set before the newest, if the log still has it."""

    def end_offset_for_epoch(self, epoch: LeaderEpoch) -> tuple[LeaderEpoch, Offset]:
        """The largest epoch at or below `epoch`, and where it ends; (-1, -1) if none is known or `epoch` is newer."""


_PAIR: Final = 2


def is_unsure(log: Log) -> bool:
    """Whether the newest voters came after two, or are two that came after more, and nobody confirmed them yet.

    Of two voters one alone can elect itself, if the other lost its disk and grants whatever it is asked. It must not do
    so beside a third one, which has joined without its knowledge, or which it took out without anybody else's. So a
    third voter counts only when both of the two know of it, and has to be asked as long as it is not known to be out.
    The leader writes the set once more when it is committed: nobody after it has to ask the former ones again.
    """
    sizes = len(log.former_voters), len(log.voters)
    return min(sizes) == _PAIR < max(sizes)


# Between a replica and its owner.


class Randomness(Protocol):
    """`random.Random`, or something more predictable."""

    def randrange(self, stop: int, /) -> int:
        """A number from 0 on, below `stop`."""


class Role(Enum):
    """What a replica does just now."""

    UNATTACHED = auto()
    """Knows no leader."""
    FOLLOWER = auto()
    PROSPECTIVE = auto()
    """Asks whether it would get votes (KIP-996)."""
    CANDIDATE = auto()
    LEADER = auto()
    HALTED = auto()
    """Its disk failed: it neither leads nor votes until the process starts again."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Timing:
    """How long things take, in milliseconds."""

    election_timeout_ms: int = 1000
    """How long a replica that knows no leader waits to hear of one, before it stands."""
    stagger_ms: int = 160
    """Between two voters that miss the same leader: long enough for the first to win hundreds of elections at once,
    with two syncs, before the second stands, so that they do not split the votes."""
    retry_ms: int = 250
    """Before asking for votes again; a random time of up to the same is added."""


@dataclass(slots=True)
class Progress:
    """What a leader knows of one follower in its epoch."""

    end_offset: Offset = Offset(-1)  # noqa: RUF009  # a NewType is an int
    """On the follower's disk; -1 until it has fetched."""
    last_fetch_ms: int = -1
    last_caught_up_ms: int = -1
    """When it last had everything that the leader had at its fetch before."""
    leader_end_at_fetch: Offset = Offset(-1)  # noqa: RUF009
    """-1 until it has fetched: a first fetch alone shows nothing of how fast it is."""
    confirmed_offset: Offset = Offset(-1)  # noqa: RUF009
    """The most that it had as a voter, in any session: a disk that keeps its word never has less."""


@dataclass(frozen=True, slots=True)
class FetchVerdict:
    """What a leader thinks of a follower's position."""

    error: ErrorCode = ErrorCode.none
    diverging: tuple[LeaderEpoch, Offset] | None = None


@dataclass(frozen=True, slots=True)
class Request:
    """To be sent to `voter`."""

    voter: NodeId
    message: VoteRequest


Standing = tuple[bool, LeaderEpoch, NodeId | None]
"""Whether a replica leads, in which epoch, and who does as far as it knows."""


class Ready(NamedTuple):
    """What the owner has to do after a step, in this order."""

    standing: Standing
    """Bring the log and the fetches in line with it."""
    high_watermark: Offset
    """Everything before is committed."""
    is_settled: bool
    """Whether it leads, and may tell clients what is committed."""
    vote: VoteState | None
    """Put it on disk, then call `saved`. No answer that the step returned may go out before."""
    requests: Sequence[Request]
    """Send them. Each is handed out once, and only when the vote that it depends on is saved."""
    deadline_ms: int | None
    """Call `tick` then."""

"""Defines the requests and responses that core nodes exchange.

They use the clients' port, in Kafka frames with the private API key `PEER_API`. `codec` encodes them.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Final
from uuid import UUID

from tidegate_core.raft.messages import BeginEpoch, EndEpoch, ReplicaKey, VoteRequest, VoteResponse
from tidegate_runtime.address import Address
from tidegate_wire.identifiers import LeaderEpoch, NodeId, Offset
from tidegate_wire.kafka.messages import ErrorCode

PEER_API: Final = 32_000
"""Far above Kafka's own API keys, and not advertised to clients."""

METADATA_KEY: Final = ReplicaKey(UUID(int=1), 0)
"""The partition of `__cluster_metadata`, whose topic id is fixed, as in Kafka."""

HIDES_CONTROL_RECORDS: Final = 2
"""From this feature level on, a node leaves control records out of the offsets that clients see."""

FEATURE_LEVEL: Final = 2
"""This version's feature level. The first release has level 1. A feature is used once all affected nodes have it."""


class Channel(IntEnum):
    """A kind of request. Each kind has its own connections, so that it never queues after another kind."""

    CONTROL = 0
    """Votes and announcements, which are answered at once."""
    FETCH = 1
    """Replication: an answer may wait for records."""
    FORWARD = 2
    """Clients' requests, passed on to the controller."""


NO_OFFSET: Final = Offset(-1)

# Bootstrap.


@dataclass(frozen=True, slots=True, kw_only=True)
class Hello:
    """Introduces a starting node. It has no cluster id if its data directory is empty."""

    cluster_id: str | None
    node_id: NodeId
    directory_id: UUID
    """Created with the data directory, so a wiped disk has a new one."""
    incarnation: UUID
    """A random id that is created at each start of the process."""
    voters: Sequence[NodeId]
    """The node's configured voters, where it looks for its cluster."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Welcome:
    """The response to a Hello, which identifies the responding node."""

    cluster_id: str | None
    node_id: NodeId
    directory_id: UUID
    incarnation: UUID
    founders: Sequence[tuple[NodeId, UUID]]
    """The metadata voters that the cluster was created with, and their directory ids.

    It is empty until the cluster exists.
    """
    voters: Sequence[NodeId] = ()
    """The current voters. Empty until this node has caught up with the metadata."""


# Elections: for many partitions at once.


@dataclass(frozen=True, slots=True)
class Votes:
    """Asks for votes."""

    requests: Sequence[tuple[ReplicaKey, VoteRequest]]


@dataclass(frozen=True, slots=True)
class VoteAnswers:
    """The responses in request order. None stands for a replica that the node does not host (yet)."""

    answers: Sequence[tuple[ReplicaKey, VoteResponse | None]]


@dataclass(frozen=True, slots=True)
class BeginEpochs:
    """A leader announces itself to its followers."""

    epochs: Sequence[tuple[ReplicaKey, BeginEpoch]]


@dataclass(frozen=True, slots=True)
class EndEpochs:
    """A leader steps down."""

    epochs: Sequence[tuple[ReplicaKey, EndEpoch]]


@dataclass(frozen=True, slots=True)
class Leadership:
    """A partition's leader and in-sync replicas. The leader announces it to all nodes, and the newest epoch wins."""

    key: ReplicaKey
    epoch: LeaderEpoch
    leader: NodeId
    voters: Sequence[NodeId]
    in_sync: Sequence[NodeId]


@dataclass(frozen=True, slots=True)
class Leaderships:
    """Announces changes in the partitions that the sender leads.

    A node that lacks the full list, because it has restarted or considered the sender dead, refuses this with
    `fetch_session_id_not_found`. The sender then sends the full list.
    """

    leaderships: Sequence[Leadership]
    begins: bool = False
    """Whether this message starts the sender's full list, which may continue in later messages."""
    address: Address | None = None
    """The sender's address. A node without metadata has no other way to learn it."""
    feature_level: int = FEATURE_LEVEL
    """The sender's feature level. It is sent only with `begins`."""


@dataclass(frozen=True, slots=True)
class Done:
    """An empty acknowledgement."""


# Replication. A session holds one follower's incremental fetches from one leader, as in KIP-227. These four classes are
# not frozen, because they are created for every record and frozen ones take three times as long.


@dataclass(slots=True)
class FollowerPosition:
    """A follower's position in one partition. Everything before `offset` is on its disk."""

    key: ReplicaKey
    epoch: LeaderEpoch
    """The epoch in which it follows."""
    offset: Offset
    last_epoch: LeaderEpoch
    """The epoch of the batch before `offset`, or -1 if there is none."""
    log_start_offset: Offset


@dataclass(slots=True)
class ReplicaFetch:
    """A follower's fetch, with the positions that changed. The first request of a session has all positions."""

    session: int
    number: int
    """The request's sequence number. 0 starts the session."""
    wait_ms: int
    bytes_max: int
    is_short: bool
    """Whether the follower has too little disk space to lead."""
    positions: Sequence[FollowerPosition]
    forgotten: Sequence[ReplicaKey] = ()
    """Partitions whose session state the leader must drop. One that also has a position is followed afresh."""


@dataclass(slots=True)
class FetchedReplica:
    """The changes of one partition. With an error, `epoch` and `leader` name the leader to follow, if known.

    `offset_out_of_range` means that the follower has less than it acknowledged earlier, and must resend its position.
    """

    key: ReplicaKey
    error: ErrorCode
    epoch: LeaderEpoch
    leader: NodeId | None
    high_watermark: Offset
    """-1 while the leader has not committed a record of its epoch."""
    log_start_offset: Offset
    diverging: tuple[LeaderEpoch, Offset] | None = None
    """Where the two logs diverge: the largest common epoch, and its end offset in the leader's log."""
    snapshot_offset: Offset = NO_OFFSET
    """Unless -1, the leader has deleted the requested records. Fetch its snapshot and continue from this offset."""
    buffers: Sequence[bytes | memoryview] = field(default=())
    """Whole record batches, back to back."""


@dataclass(slots=True)
class ReplicaFetched:
    """The answer to a ReplicaFetch. `fetch_session_id_not_found`: begin a new session."""

    error: ErrorCode
    replicas: Sequence[FetchedReplica]


@dataclass(frozen=True, slots=True)
class SnapshotFetch:
    """Asks for a piece of a partition's snapshot; `offset` is the `snapshot_offset` that the leader named."""

    key: ReplicaKey
    epoch: LeaderEpoch
    offset: Offset
    position: int
    bytes_max: int


@dataclass(frozen=True, slots=True)
class SnapshotFetched:
    """One chunk of a snapshot."""

    error: ErrorCode
    size_bytes: int
    """The size of the whole snapshot."""
    piece: bytes | memoryview


@dataclass(frozen=True, slots=True)
class ElectPreferred:
    """Asks the leader of a partition to give it back to its preferred replica."""

    key: ReplicaKey


# To the controller.


@dataclass(frozen=True, slots=True)
class Register:
    """Registers a node and its addresses with the controller."""

    node_id: NodeId
    directory_id: UUID
    host: str
    port: int
    peer_host: str
    peer_port: int


@dataclass(frozen=True, slots=True)
class Moved:
    """A partition's leader reports that its voters now match a reassignment's target."""

    key: ReplicaKey
    epoch: LeaderEpoch
    voters: Sequence[NodeId]


@dataclass(frozen=True, slots=True)
class CatchUp:
    """A restored node gives the controller a snapshot of the metadata from after the backup."""

    snapshot: bytes | memoryview


@dataclass(frozen=True, slots=True)
class CatchUpRecords:
    """A restored node gives a stream's leader the operators' records from after the backup."""

    copy: bytes | memoryview


@dataclass(frozen=True, slots=True)
class Forward:
    """A client's request frame, without its length, passed on to the controller or to a group's coordinator."""

    frame: bytes | memoryview
    host: str
    """The client's host."""
    principal: str = ""
    """The client's principal. Empty for a client that may do everything."""


@dataclass(frozen=True, slots=True)
class Forwarded:
    """The response frame, with its length, under the client's correlation id."""

    frame: bytes | memoryview


@dataclass(frozen=True, slots=True)
class Refused:
    """The error response to any request, with the reason."""

    error: ErrorCode
    reason: str


PeerRequest = (
    Hello
    | Votes
    | BeginEpochs
    | EndEpochs
    | Leaderships
    | ReplicaFetch
    | SnapshotFetch
    | ElectPreferred
    | Register
    | Moved
    | CatchUp
    | CatchUpRecords
    | Forward
)
PeerResponse = Welcome | VoteAnswers | Done | ReplicaFetched | SnapshotFetched | Forwarded | Refused

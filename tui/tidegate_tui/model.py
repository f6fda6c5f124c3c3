"""What the monitor shows, as plain values: the feed makes a `Picture`, the screens draw it.

Times are ms since the Unix epoch by the monitor's clock unless a field says whose clock it is. None means that it is
not known (not that it is zero).
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final, NamedTuple, Protocol

from tidegate.damage import Damage
from tidegate.event import Event
from tidegate_wire.uplink.commands import Status


class Health(StrEnum):
    """How something is; drawn as word and sign, never by colour alone."""

    OK = "ok"
    WARNING = "warning"
    DOWN = "down"
    UNKNOWN = "unknown"


SEVERITY: Final = {Health.OK: 0, Health.UNKNOWN: 1, Health.WARNING: 2, Health.DOWN: 3}


class LinkState(StrEnum):
    """The monitor's own connection to the core."""

    CONNECTING = "connecting"
    CONNECTED = "connected"
    LOST = "lost"


@dataclass(frozen=True, slots=True, kw_only=True)
class Link:
    """How the monitor reaches the core."""

    core: str
    """The bootstrap addresses as given."""
    state: LinkState = LinkState.CONNECTING
    since_ms: int = 0
    reason: str = ""
    """Why it is not connected, in words."""
    cluster_id: str = ""
    missing_streams: tuple[str, ...] = ()
    """`tidegate.*` streams that this cluster does not have (any Kafka cluster can be looked at)."""
    cannot_ask: str = ""
    """Why edges can't be asked for fresh figures, if they can't."""


class Source(StrEnum):
    """One of the things the feed reads on its own, with its own freshness."""

    CLUSTER = "cluster"
    STREAMS = "streams"
    GROUPS = "groups"
    DISKS = "disks"
    EDGES = "edges"
    BRIDGES = "bridges"
    LOSSES = "losses"
    AUDIT = "audit"
    COMMANDS = "commands"


@dataclass(frozen=True, slots=True, kw_only=True)
class Freshness:
    """When a source was read last, and why it was not read since."""

    read_at_ms: int | None = None
    error: str = ""
    stale_after_ms: int = 10_000

    def is_stale(self, now_ms: int) -> bool:
        """Whether what is shown may no longer be so."""
        return self.read_at_ms is None or now_ms - self.read_at_ms > self.stale_after_ms


@dataclass(frozen=True, slots=True, kw_only=True)
class DeviceView:
    """A device, as its edge reported it."""

    name: str
    edge: str
    connected: bool
    events: int
    """Stored since the edge started."""
    rate_per_s: float
    last_event_time_ms: int | None = None
    """By the edge's clock."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EdgeStreamView:
    """One stream at one edge."""

    stream: str
    stored: int
    """The last sequence that was stored; sequences are numbered from 1."""
    freed: int
    """The last sequence up to which everything is with the core, or written down as lost."""

    @property
    def backlog_events(self) -> int:
        """Stored, and not yet with the core."""
        return max(0, self.stored - self.freed)


class Trouble(NamedTuple):
    """Something in an edge's report that needs a person."""

    kind: str
    """A word or two, for a table."""
    text: str
    health: Health = Health.WARNING


@dataclass(frozen=True, slots=True, kw_only=True)
class EdgeView:
    """An edge, from its last report."""

    name: str
    online: bool
    reported_at_ms: int
    silent: bool = False
    """Its report is overdue, and it is not known to be offline: so a cut uplink shows first."""
    quiet: bool = False
    """It does not know that somebody looks, and reports only what is news."""
    troubles: tuple[Trouble, ...] = ()
    """The worst first."""
    offline_since_ms: int | None = None
    started_at_ms: int | None = None
    software: str = ""
    backlog_events: int = 0
    backlog_bytes: int = 0
    backlog_bytes_max: int | None = None
    oldest_event_time_ms: int | None = None
    """By the edge's clock."""
    rate_in_per_s: float = 0.0
    rate_out_per_s: float = 0.0
    history_in: tuple[float, ...] = ()
    """`rate_in_per_s` of the last reports, oldest first."""
    drain_estimate_s: float | None = None
    """Until the backlog is gone at the present rates; None: it does not shrink."""
    stored_events: int = 0
    acknowledged_events: int = 0
    committed_events: int = 0
    """With the core, since the event log was made."""
    repeats: int = 0
    """PUBLISHes recognised as sent again, since the edge started."""
    lost_events: int = 0
    disk_free_bytes: int | None = None
    disk_total_bytes: int | None = None
    log_bytes: int | None = None
    disk_written_bytes_day: int | None = None
    disk_write_budget_bytes_day: int | None = None
    link_sent_bytes_day: int | None = None
    link_received_bytes_day: int | None = None
    metered: bool = False
    certificate_ends_ms: int | None = None
    devices_connected: int = 0
    devices_known: int = 0
    devices: tuple[DeviceView, ...] = ()
    """At most those that the edge reports (the most recently heard)."""
    streams: tuple[EdgeStreamView, ...] = ()
    bridge: str = ""
    health: Health = Health.UNKNOWN
    estimated_backlog_events: int | None = None
    """About how many it holds by now, while nobody hears it: its last backlog, and its last rate since. None: as
    reported."""
    estimated_oldest_event_time_ms: int | None = None
    estimated_full_ms: int | None = None
    """About when its disk or its backlog's limit is full, while nobody hears it."""

    @property
    def state(self) -> str:
        """`online`, `silent` or `offline`."""
        return "offline" if not self.online else "silent" if self.silent else "online"

    @property
    def held_events(self) -> int:
        """The backlog, estimated where it can't be known."""
        return self.backlog_events if self.estimated_backlog_events is None else self.estimated_backlog_events

    @property
    def held_since_ms(self) -> int | None:
        """The time of the oldest of these, by the edge's clock."""
        return (
            self.oldest_event_time_ms if self.estimated_backlog_events is None else self.estimated_oldest_event_time_ms
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class BridgeView:
    """A bridge, from its last report."""

    name: str
    reported_at_ms: int
    edges_online: int = 0
    rate_per_s: float = 0.0
    events: int = 0
    batches: int = 0
    batches_in_flight: int = 0
    refused_batches: int = 0
    produce_p50_ms: float | None = None
    software: str = ""
    health: Health = Health.UNKNOWN


@dataclass(frozen=True, slots=True, kw_only=True)
class PartitionView:
    """A partition of a stream."""

    stream: str
    partition: int
    leader: int | None
    leader_epoch: int
    replicas: tuple[int, ...]
    in_step: tuple[int, ...]
    log_start: int
    high_watermark: int
    size_bytes: int | None = None
    rate_per_s: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class StreamView:
    """A stream (a Kafka topic)."""

    name: str
    partitions: tuple[PartitionView, ...]
    internal: bool = False
    events: int = 0
    """Records that are there: high watermarks less log starts."""
    size_bytes: int | None = None
    rate_per_s: float = 0.0
    history: tuple[float, ...] = ()
    health: Health = Health.OK


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupPartitionView:
    """How far a group is in one partition."""

    stream: str
    partition: int
    committed: int | None
    high_watermark: int
    member: str = ""

    @property
    def lag_events(self) -> int | None:
        """Events between the committed offset and the end."""
        return None if self.committed is None else max(0, self.high_watermark - self.committed)


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberView:
    """A member of a group."""

    name: str
    client_id: str
    host: str
    partitions: tuple[tuple[str, int], ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupView:
    """A consumer group."""

    name: str
    state: str
    """Kafka's word: Stable, Empty, PreparingRebalance, CompletingRebalance, Dead."""
    coordinator: int | None
    members: tuple[MemberView, ...] = ()
    partitions: tuple[GroupPartitionView, ...] = ()
    lag_events: int | None = None
    lag_s: float | None = None
    """How long ago the event that it reads next was written; 0 at the end."""
    rate_per_s: float = 0.0
    history: tuple[float, ...] = ()
    health: Health = Health.UNKNOWN


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeView:
    """A node of the cluster."""

    node_id: int
    address: str
    reachable: bool
    is_controller: bool = False
    leads: int = 0
    """Partitions that it leads."""
    replicas: int = 0
    behind: int = 0
    """Replicas that are not in step."""
    disk_used_bytes: int | None = None
    disk_free_bytes: int | None = None
    disk_total_bytes: int | None = None
    answer_ms: float | None = None
    """How long its last answer took."""
    damage: tuple[Damage, ...] = ()
    health: Health = Health.UNKNOWN


@dataclass(frozen=True, slots=True, kw_only=True)
class Election:
    """A partition got another leader while the monitor looked."""

    at_ms: int
    stream: str
    partition: int
    epoch: int
    leader: int | None
    before: int | None


@dataclass(frozen=True, slots=True, kw_only=True)
class Hop:
    """One station of an event's way: `devices`, `edges`, `bridges`, `core`, `groups`."""

    name: str
    health: Health
    count: int
    """Devices, edges, bridges, nodes, groups."""
    count_ok: int
    rate_per_s: float
    history: tuple[float, ...] = ()
    """The rate over the last two minutes, oldest first, one value a second."""
    buffered_events: int = 0
    """What waits here to go on."""
    note: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Alert:
    """Something that a person should know, in words."""

    health: Health
    text: str
    subject: str
    """What it is about: `edge:oslo-3`, `node:2`, `group:dashboards`, `stream:events`."""
    since_ms: int
    kind: str = ""
    """Tells the alerts of one subject apart."""


@dataclass(frozen=True, slots=True, kw_only=True)
class IntegrityRow:
    """One edge's events in one stream: acknowledged, committed, read, and what is missing."""

    edge: str
    stream: str
    acknowledged: int
    """The last sequence that the edge stored (and so acknowledged)."""
    committed: int
    """The last sequence up to which everything is with the core, or written down as lost."""
    buffered: int
    read: int
    """Different events that the monitor itself read back from the core, since `read_from`."""
    read_from: int | None
    """The first sequence that the monitor read; None: none yet."""
    read_to: int | None
    gaps: int
    """Sequences between `read_from` and `read_to` that did not come, and that no loss record explains."""
    doubles: int
    out_of_order: int
    lost: int
    """Accounted for by loss records."""
    health: Health
    compared: bool = True
    """False while something is open: the edge has not reported, reading is behind, or a gap may yet be filled."""
    restored: bool = False
    """The edge numbered new events from an earlier sequence: an older copy of its log was put back."""
    resent: int = 0
    """Events of that copy's backlog, which the core had already."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LossView:
    """A loss record."""

    edge: str
    stream: str
    first_sequence: int
    last_sequence: int
    count: int
    reason: str
    at_ms: int


@dataclass(frozen=True, slots=True, kw_only=True)
class CommandView:
    """A command, as far as it or its outcomes were read."""

    edge: str
    id: str
    device: str
    """Empty: the edge itself."""
    sender: str
    since_ms: int
    """When it was sent, or ended."""
    expires_ms: int | None = None
    payload: str = ""
    status: Status | None = None
    """None: it waits in the core."""
    ended: bool = False
    result: str = ""
    """The answer, or why there is none."""

    @property
    def key(self) -> tuple[str, str, str]:
        """What it is known by."""
        return self.edge, self.id, self.device


@dataclass(frozen=True, slots=True, kw_only=True)
class Picture:
    """Everything at one moment; immutable, so that a screen may keep one (freeze) or compare two."""

    now_ms: int
    link: Link
    freshness: Mapping[Source, Freshness] = field(default_factory=dict)
    hops: tuple[Hop, ...] = ()
    alerts: tuple[Alert, ...] = ()
    edges: tuple[EdgeView, ...] = ()
    bridges: tuple[BridgeView, ...] = ()
    streams: tuple[StreamView, ...] = ()
    groups: tuple[GroupView, ...] = ()
    nodes: tuple[NodeView, ...] = ()
    controller: int | None = None
    elections: tuple[Election, ...] = ()
    integrity: tuple[IntegrityRow, ...] = ()
    losses: tuple[LossView, ...] = ()
    commands: tuple[CommandView, ...] = ()
    commands_on_their_way: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class TraceStep:
    """One station of one event's way."""

    hop: str
    """`device`, `edge`, `uplink`, `bridge`, `core`, `group <name>`."""
    what: str
    at_ms: int | None
    """None: it is known to have happened or to be outstanding, not when."""
    clock: str
    """Whose clock it is: `device`, `edge`, `bridge`, `core`, `monitor`."""
    done: bool
    detail: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Trace:
    """An event's way through every hop."""

    event: Event
    steps: tuple[TraceStep, ...]


class TailFrom(StrEnum):
    """Where a tail begins."""

    EARLIEST = "earliest"
    LATEST = "latest"


class Feed(Protocol):
    """Where the monitor gets everything from. One event loop owns it; `run` works until it is cancelled."""

    @property
    def picture(self) -> Picture:
        """The newest picture; there is one from the start on (`LinkState.CONNECTING`)."""

    def subscribe(self, changed: Callable[[Picture], None]) -> Callable[[], None]:
        """Have each new picture given to `changed`, on the event loop; the result ends that. A few a second."""

    async def run(self) -> None:
        """Read the cluster until cancelled; errors are states of the picture, never raised."""

    def tail(self, stream: str, start: TailFrom) -> AsyncIterator[Sequence[Event]]:
        """Events of a stream as they come, in lists; reconnects by itself. Bounded: it waits for whoever reads it."""

    async def trace(self, event: Event) -> Trace:
        """What is known of an event's way, read anew."""

    def follow_commands(self) -> None:
        """Have commands in the pictures from now on; that reads all that the core has of them."""

    async def send_command(self, edge: str, device: str, payload: str, expires_s: float) -> str:
        """Give a command to the core; returns what was done, in words.

        Raises:
            TidegateError: it was refused, with the reason.
        """

    async def reset_offsets(self, group: str, stream: str, to: TailFrom) -> str:
        """Move an empty group to the start or the end of a stream; returns what was done, in words.

        Raises:
            TidegateError: it was refused, with the reason.
        """

    async def move_leader(self, stream: str, partition: int, node_id: int) -> str:
        """Have another node lead a partition; returns what was done, in words.

        Raises:
            TidegateError: it was refused, with the reason.
        """

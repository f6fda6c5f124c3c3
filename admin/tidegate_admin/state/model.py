"""Defines the immutable values that the monitor shows. The feed builds a `Snapshot`, and the screens draw it.

Times are in ms since the Unix epoch, by the monitor's clock unless a field names another clock. None means unknown,
not zero.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from operator import attrgetter
from typing import Final, NamedTuple

from tidegate.damage import Damage
from tidegate.sink_report import SinkReport
from tidegate.site_state import SiteState
from tidegate.watermarks.lost_periods import LostPeriod, UnknownPeriod
from tidegate_admin.ca.revocations import Membership
from tidegate_admin.state.open_alarms import AlarmsView
from tidegate_runtime.causes import BACKLOG_EVENTS_MIN, Cause, Severity
from tidegate_runtime.desired.account_history import AccountHistory
from tidegate_runtime.desired.progress import State
from tidegate_runtime.desired.records import Subject
from tidegate_wire.kafka.offset_jumps import OffsetJump, count_offsets
from tidegate_wire.uplink.bridge_report import Refusal
from tidegate_wire.uplink.certificate_expiry import CertificateExpiry
from tidegate_wire.uplink.commands import Status
from tidegate_wire.uplink.event import LOSS_STREAM
from tidegate_wire.uplink.receipts import Resend
from tidegate_wire.uplink.upgrade import UpgradeReport


class Health(StrEnum):
    """Rates the state of a component. It is always drawn as a symbol and a word, never by colour alone."""

    OK = "ok"
    WARNING = "warning"
    DOWN = "down"
    UNKNOWN = "unknown"


SEVERITY: Final = {Health.OK: 0, Health.UNKNOWN: 1, Health.WARNING: 2, Health.DOWN: 3}

WORST_EDGES: Final = 10
"""How many edges the overview lists."""


def health_of(cause: Cause) -> Health:
    """Return how a cause's severity is shown."""
    return Health.WARNING if cause.severity is Severity.WARNING else Health.DOWN


class LinkState(StrEnum):
    """Names the states of the monitor's connection to the core."""

    CONNECTING = "connecting"
    CONNECTED = "connected"
    LOST = "unreachable"


@dataclass(frozen=True, slots=True, kw_only=True)
class Link:
    """Describes the monitor's connection to the core."""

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
    """Names the kinds of data that the feed reads separately. Each has its own age."""

    CLUSTER = "cluster"
    STREAMS = "streams"
    GROUPS = "groups"
    DISKS = "disks"
    EDGES = "edges"
    BRIDGES = "bridges"
    LOSSES = "losses"
    AUDIT = "audit"
    COMMANDS = "commands"
    ALARMS = "alarms"


@dataclass(frozen=True, slots=True, kw_only=True)
class Freshness:
    """Records when a source was last read, and the error since then, if any."""

    read_at_ms: int | None = None
    error: str = ""
    stale_after_ms: int = 10_000

    def is_stale(self, now_ms: int) -> bool:
        """Whether what is shown may no longer be so."""
        return self.read_at_ms is None or now_ms - self.read_at_ms > self.stale_after_ms


@dataclass(frozen=True, slots=True, kw_only=True)
class DeviceView:
    """Describes a device as its edge reported it."""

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
    """Holds an edge's counters for one stream."""

    stream: str
    stored: int
    """The last sequence that was stored; sequences are numbered from 1."""
    freed: int
    """The last sequence up to which everything is with the core, or written down as lost."""

    @property
    def backlog_events(self) -> int:
        """Stored, and not yet with the core."""
        return max(0, self.stored - self.freed)


class EdgeProblem(NamedTuple):
    """Describes a problem in an edge's status report that needs an operator."""

    cause: Cause
    text: str
    hint: str = ""
    """The command that helps, if it is not the site's doctor."""
    word: str = ""
    """The kind, if it is more exact than the cause's."""

    @property
    def kind(self) -> str:
        """A word or two, for a table."""
        return self.word or self.cause.kind

    @property
    def health(self) -> Health:
        """The cause's severity."""
        return health_of(self.cause)


@dataclass(frozen=True, slots=True, kw_only=True)
class EdgeView:
    """Describes an edge as of its last status report."""

    name: str
    offline: bool
    """Whether it is known to be disconnected. A silent edge is neither offline nor online."""
    reported_at_ms: int
    silent: bool = False
    """Whether its report is overdue although it is not known to be offline. An uplink outage first shows like this."""
    quiet: bool = False
    """Whether it reports only changes, because it does not know that a monitor is watching."""
    troubles: tuple[EdgeProblem, ...] = ()
    """Its problems, the worst first."""
    last_online_ms: int | None = None
    """When it last reported that it was online. A bridge may record much later that it is offline."""
    offline_since_ms: int | None = None
    reason: str = ""
    """Why it is not online, unless it has reported that itself."""
    started_at_ms: int | None = None
    software: str = ""
    upgrade: UpgradeReport | None = None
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
    """The time until the backlog has drained at the current rates, or None if it does not shrink."""
    stored_events: int = 0
    acknowledged_events: int = 0
    committed_events: int = 0
    """The events that the core has acknowledged since the event log was created."""
    repeats: int = 0
    """The retransmitted PUBLISH packets that were recognised since the edge started."""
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
    devices: Iterable[DeviceView] = ()
    """The devices that the edge reports, which are the most recently seen ones."""
    streams: tuple[EdgeStreamView, ...] = ()
    resends: tuple[Resend, ...] = ()
    """The streams in which the core has lost its events lately."""
    has_receipts: bool = False
    """Whether the edge and its bridge are new enough to notice a loss in the core."""
    checks: Mapping[str, str] = field(default_factory=dict)
    """The streams of which it does not know whether the core still has its events, each with its `Check`."""
    check_trouble: str = ""
    checking_since_ms: int = 0
    has_accounts: bool = False
    """Whether it has central device accounts, or requires a login after the last one was removed."""
    accounts_digest: str = ""
    note: str = ""
    """Information that needs no attention: the stream settings for rare events that have not matched yet."""
    bridge: str = ""
    health: Health = Health.UNKNOWN
    estimated_backlog_events: int | None = None
    """The estimated backlog of an unreachable edge, from its last backlog and its last rate.

    None means that the reported backlog applies.
    """
    estimated_oldest_event_time_ms: int | None = None
    estimated_full_ms: int | None = None
    """When an unreachable edge's disk or backlog limit is estimated to be full."""

    @property
    def state(self) -> SiteState:
        """`online`, `silent` or `offline`."""
        return SiteState.OFFLINE if self.offline else SiteState.SILENT if self.silent else SiteState.ONLINE

    @property
    def online(self) -> bool:
        """Whether it is connected, and its reports arrive on time."""
        return self.state is SiteState.ONLINE

    @property
    def status_word(self) -> str:
        """The state, or the upgrade step or the worst problem of an edge that is online."""
        if self.upgrade and self.upgrade.is_running and self.online and self.health is not Health.DOWN:
            return self.upgrade.state
        if self.online and not self.troubles and any(one.waiting for one in self.resends):
            return "resending"
        return self.troubles[0].kind if self.troubles and self.online else self.state

    def has_trouble(self, *kinds: str) -> bool:
        """Return whether the edge has a problem of one of these kinds."""
        return any(trouble.kind in kinds for trouble in self.troubles)

    @property
    def held_events(self) -> int:
        """The backlog, estimated where it can't be known."""
        return self.backlog_events if self.estimated_backlog_events is None else self.estimated_backlog_events

    @property
    def urgency(self) -> int:
        """Orders edges by health, and then by backlog. A few events that are merely in flight don't count.

        An edge that is down although it is online, as with a failed disk, comes before those that are only offline.
        """
        held, severity = self.held_events, SEVERITY[self.health] + (not self.offline and self.health is Health.DOWN)
        return (severity << 64) + (held if held >= BACKLOG_EVENTS_MIN else 0)

    @property
    def held_since_ms(self) -> int | None:
        """The time of the backlog's oldest event, by the edge's clock."""
        return (
            self.oldest_event_time_ms if self.estimated_backlog_events is None else self.estimated_oldest_event_time_ms
        )


def worst_edges(edges: Iterable[EdgeView], count: int = WORST_EDGES) -> list[EdgeView]:
    """Return the edges that need attention most, the worst first. Equal edges keep their order."""
    return heapq.nlargest(count, edges, key=attrgetter("urgency"))


@dataclass(frozen=True, slots=True, kw_only=True)
class BridgeView:
    """Describes a bridge as of its last status report."""

    name: str
    reported_at_ms: int
    edges_online: int = 0
    rate_per_s: float = 0.0
    events: int = 0
    batches: int = 0
    batches_in_flight: int = 0
    refused_batches: int = 0
    produce_p50_ms: float | None = None
    site_key_streams: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    """The problems that the bridge reports, each with its remedy."""
    closed_because: str = ""
    """Why it admits no edge, or empty if it does."""
    is_admission_unknown: bool = False
    """Whether it is too old to report that."""
    refused_edges: int = 0
    refusals: tuple[Refusal, ...] = ()
    certificates: tuple[CertificateExpiry, ...] = ()
    software: str = ""
    health: Health = Health.UNKNOWN


@dataclass(frozen=True, slots=True, kw_only=True)
class PartitionView:
    """Describes a partition of a stream."""

    stream: str
    partition: int
    leader: int | None
    leader_epoch: int
    replicas: tuple[int, ...]
    in_sync: tuple[int, ...]
    log_start: int
    high_watermark: int
    size_bytes: int | None = None
    rate_per_s: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class StreamView:
    """Describes a stream, which is a Kafka topic."""

    name: str
    partitions: tuple[PartitionView, ...]
    internal: bool = False
    events: int = 0
    """The number of stored records, which is the high watermarks minus the log starts."""
    size_bytes: int | None = None
    rate_per_s: float = 0.0
    history: tuple[float, ...] = ()
    health: Health = Health.OK


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupPartitionView:
    """Holds a consumer group's position in one partition."""

    stream: str
    partition: int
    committed: int | None
    high_watermark: int
    member: str = ""
    log_start: int = 0
    expiring_below: int | None = None
    """The offset below which retention will soon delete events. It is only looked up where a group lags."""
    jumps: tuple[OffsetJump, ...] = ()

    @property
    def expired_events(self) -> int:
        """Events that retention has deleted before the group read them."""
        if self.committed is None or self.committed >= self.log_start:
            return 0
        return count_offsets(self.jumps, self.committed, self.log_start)

    @property
    def expiring_events(self) -> int:
        """Unread events that retention will soon delete."""
        if self.committed is None or not self.expiring_below:
            return 0
        return count_offsets(self.jumps, max(self.committed, self.log_start), self.expiring_below)

    @property
    def lag_events(self) -> int | None:
        """Events between the committed offset and the end."""
        return None if self.committed is None else count_offsets(self.jumps, self.committed, self.high_watermark)


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberView:
    """Describes a member of a consumer group."""

    name: str
    client_id: str
    host: str
    partitions: tuple[tuple[str, int], ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupView:
    """Describes a consumer group."""

    name: str
    state: str
    """Kafka's name of the state: Stable, Empty, PreparingRebalance, CompletingRebalance or Dead."""
    coordinator: int | None
    members: tuple[MemberView, ...] = ()
    partitions: tuple[GroupPartitionView, ...] = ()
    lag_events: int | None = None
    lag_s: float | None = None
    """How long ago the event that it reads next was written; 0 at the end."""
    sink_reports: tuple[SinkReport, ...] = ()
    """If the group is a sink, the last reports of its processes, the newest first."""
    rate_per_s: float = 0.0
    history: tuple[float, ...] = ()
    health: Health = Health.UNKNOWN


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeView:
    """Describes a node of the core."""

    node_id: int
    address: str
    reachable: bool
    is_controller: bool = False
    leads: int = 0
    """Partitions that it leads."""
    replicas: int = 0
    behind: int = 0
    """The number of its replicas that are not in sync."""
    disk_used_bytes: int | None = None
    disk_free_bytes: int | None = None
    disk_total_bytes: int | None = None
    answer_ms: float | None = None
    """How long its last answer took."""
    damage: tuple[Damage, ...] = ()
    certificates: tuple[CertificateExpiry, ...] = ()
    health: Health = Health.UNKNOWN


@dataclass(frozen=True, slots=True, kw_only=True)
class Election:
    """Records a change of a partition's leader that happened while the monitor was running."""

    at_ms: int
    stream: str
    partition: int
    epoch: int
    leader: int | None
    before: int | None


@dataclass(frozen=True, slots=True, kw_only=True)
class Hop:
    """Sums up one stage of the pipeline: `devices`, `edges`, `bridges`, `core` or `groups`."""

    name: str
    health: Health
    count: int
    """Devices, edges, bridges, nodes, groups."""
    count_ok: int
    rate_per_s: float
    history: tuple[float, ...] = ()
    """The rate over the last two minutes, oldest first, one value a second."""
    buffered_events: int = 0
    """The events that wait at this hop."""
    note: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Alert:
    """Holds a message about a problem, and names the component that has it."""

    health: Health
    text: str
    subject: str
    """What it is about: `edge:oslo-3`, `node:2`, `group:dashboards`, `stream:events`."""
    since_ms: int
    kind: str = ""
    """Tells the alerts of one subject apart."""
    hint: str = ""
    """The command that helps, in a sentence. It is empty if `text` has the command."""
    cause: Cause | None = None

    @property
    def line(self) -> str:
        """The text, followed by the hint."""
        return f"{self.text.removesuffix('.')}. {self.hint}" if self.hint else self.text


@dataclass(frozen=True, slots=True, kw_only=True)
class IntegrityRow:
    """Compares what one edge acknowledged in one stream with what the monitor read back."""

    edge: str
    stream: str
    acknowledged: int
    """The last sequence that the edge stored (and so acknowledged)."""
    committed: int
    """The last sequence up to which everything is with the core, or written down as lost."""
    buffered: int
    read: int
    """The distinct events that the monitor read back, from `read_from` up to what the edge's last report covers."""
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
    read_after_report: int = 0
    """Newer events that were read back too. They are kept apart so that the other counts describe one moment."""
    restored: bool = False
    """Whether the edge numbered new events from an earlier sequence, because its log was restored from a backup."""
    resent: int = 0
    """The events of that backup's backlog that the core already had."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LossView:
    """Describes a loss record: a range of events that an edge dropped, or that the core lost."""

    edge: str
    stream: str
    first_sequence: int
    last_sequence: int
    count: int
    reason: str
    at_ms: int
    cause: str = ""
    """The `Shortfall`, if the core lost the events. The range may then be wider than `count`."""
    from_ms: int | None = None
    to_ms: int | None = None
    """The period in which the edge received them, as far as it is known."""
    kept: int = 0
    """How many of them the edge still has, and withholds."""
    recovered: int = 0
    """If this is not 0, the record reports no loss. That many events of the same range have been resent."""

    @property
    def key(self) -> tuple[str, str, int, int]:
        """What a record with `recovered` has in common with the loss."""
        return self.edge, self.stream, self.first_sequence, self.last_sequence


@dataclass(frozen=True, slots=True, kw_only=True)
class RepairView:
    """Describes a loss in the core, and how far the sites have repaired it."""

    restore: LostPeriod | None
    """The times of the backup and of its restore. It is None if only the sites have noticed the loss."""
    sites: int
    checked: int
    """How many sites have compared their receipts with the core."""
    unheard: tuple[str, ...] = ()
    """The sites that have not reported since the restore."""
    unchecked: tuple[UnknownPeriod, ...] = ()
    """The sites that can't tell what the restore has lost."""
    unproven: tuple[str, ...] = ()
    """For a loss that no restore explains, the sites that could not check, or that have been offline since."""
    resends: tuple[tuple[str, Resend], ...] = ()
    """Each with its site."""
    missing: tuple[LossView, ...] = ()
    """The loss records of the events that are lost or withheld."""

    @property
    def returned(self) -> int:
        """The events that the core has again."""
        return sum(one.returned for _, one in self.resends if one.stream != LOSS_STREAM)

    @property
    def waiting(self) -> int:
        """The events that the sites will resend by themselves."""
        return sum(one.waiting for _, one in self.resends)

    @property
    def withheld(self) -> int:
        """The events that the sites resend at the operator's command."""
        return sum(one.withheld for _, one in self.resends)

    @property
    def lost(self) -> int:
        """The events that no site has any more."""
        recorded = sum(max(0, one.count - one.kept) for one in self.missing)
        return max(recorded, sum(one.lost for _, one in self.resends))

    @property
    def unknown(self) -> list[str]:
        """The sites of which nobody can say what is missing."""
        return [*(one.edge for one in self.unchecked), *self.unproven]

    @property
    def is_whole(self) -> bool:
        """Whether the core is known to have every event again."""
        return self.checked == self.sites and not (self.missing or self.waiting or self.withheld or self.lost)


@dataclass(frozen=True, slots=True, kw_only=True)
class CommandView:
    """Describes a command, as far as its record and its outcomes have been read."""

    edge: str
    id: str
    device: str
    """The device, or an empty string for the edge itself."""
    sender: str
    since_ms: int
    """When it was sent, or ended."""
    expires_ms: int | None = None
    payload: str = ""
    status: Status | None = None
    """The status, or None while the command waits in the core."""
    ended: bool = False
    result: str = ""
    """The answer, or why there is none."""

    @property
    def key(self) -> tuple[str, str, str]:
        """The key that identifies the command."""
        return self.edge, self.id, self.device


@dataclass(frozen=True, slots=True, kw_only=True)
class CaFolderView:
    """Describes the sites as the CA's folder knows them. It is empty on a machine without that folder."""

    accounts: Mapping[str, AccountHistory] = field(default_factory=dict)
    revoked_ms: Mapping[str, int] = field(default_factory=dict)
    """When each name was last revoked. The site may have joined again since."""
    memberships: Mapping[str, Membership] = field(default_factory=dict)
    """When each site joined and was revoked."""
    joins_in_doubt: frozenset[str] = frozenset()
    """The sites that may have joined between a backup and its restore."""
    is_retiring: bool = False
    """Whether the retirement of an old CA has begun and not finished."""
    error: str = ""
    """Why a part of the folder could not be read."""


class Difference(NamedTuple):
    """Describes a subject in which a site is not in its desired state."""

    site: str
    subject: Subject
    state: State
    reason: str
    target: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Snapshot:
    """Holds everything that the monitor knows at one moment. It is immutable, so a frozen screen can keep it."""

    now_ms: int
    link: Link
    freshness: Mapping[Source, Freshness] = field(default_factory=dict)
    hops: tuple[Hop, ...] = ()
    alerts: tuple[Alert, ...] = ()
    edges: tuple[EdgeView, ...] = ()
    complete_up_to_ms: Mapping[str, int | None] = field(default_factory=dict)
    """For each edge, the time before which every event that it received is in the core or reported as lost."""
    unreported_sites: tuple[str, ...] = ()
    """The sites that have joined, and have never reported. They are not among `edges`."""
    waiting_sites: tuple[str, ...] = ()
    """The sites that wait for approval."""
    contested_names: tuple[str, ...] = ()
    """The names of sites that a new machine keeps asking for."""
    spent_tokens: tuple[Refusal, ...] = ()
    """The machines that keep asking to join with a token that is used up or has expired."""
    lacks_bridge: bool = False
    """Whether it is known that no bridge has reported, although the cluster needs one."""
    left_out: Mapping[Source, int] = field(default_factory=dict)
    """How many edges or groups, at least, are beyond the limit of what is tracked."""
    ca_folder: CaFolderView = field(default_factory=CaFolderView)
    differences: tuple[Difference, ...] = ()
    bridges: tuple[BridgeView, ...] = ()
    streams: tuple[StreamView, ...] = ()
    user_streams: frozenset[str] = frozenset()
    """On the built-in core, the streams that a sink of all streams copies. Elsewhere only the edges' reports tell."""
    groups: tuple[GroupView, ...] = ()
    nodes: tuple[NodeView, ...] = ()
    controller: int | None = None
    elections: tuple[Election, ...] = ()
    integrity: tuple[IntegrityRow, ...] = ()
    losses: tuple[LossView, ...] = ()
    """The loss records, less the events that were resent later."""
    repair: RepairView | None = None
    commands: tuple[CommandView, ...] = ()
    commands_on_their_way: int = 0
    alarms: AlarmsView = field(default_factory=AlarmsView)
    """Only the monitor reads them."""
    skipped_records: Mapping[str, int] = field(default_factory=dict)
    """For each internal stream, how many unreadable records the monitor has skipped."""

"""Describes the sites, with their edges, devices and commands, and the bridges that serve them."""

import heapq
from collections.abc import Iterable, Mapping, Set
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Final, NamedTuple

from tidegate.site_state import SiteState
from tidegate_admin.observe.state.model.health import SEVERITY, Health, health_of
from tidegate_admin.trust.ca.revocations import Membership
from tidegate_runtime.causes import BACKLOG_EVENTS_MIN, Cause
from tidegate_runtime.desired.account_history import AccountHistory
from tidegate_runtime.desired.progress import State
from tidegate_runtime.desired.records import Subject
from tidegate_wire.uplink.bridge_report import BridgeLoad, Refusal
from tidegate_wire.uplink.certificate_expiry import CertificateExpiry
from tidegate_wire.uplink.commands import Status
from tidegate_wire.uplink.receipts import Resend
from tidegate_wire.uplink.upgrade import UpgradeReport

WORST_EDGES: Final = 10
"""How many edges the overview lists."""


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
    reported_drain_ms: int | None = None
    """The same by the edge's own rates, which one report is enough for."""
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
    started_at_ms: int | None = None
    edges_online: int = 0
    rate_per_s: float = 0.0
    events: int = 0
    batches: int = 0
    batches_in_flight: int = 0
    refused_batches: int = 0
    produce_p50_ms: float | None = None
    load: BridgeLoad | None = None
    """None if the bridge is gone."""
    site_key_streams: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    """The problems that the bridge reports, each with its remedy."""
    closed_because: str = ""
    """Why it admits no edge, or empty if it does."""
    closed_code: str = ""
    """The `ClosedCode` of that reason, if it has one."""
    refused_edges: int = 0
    refusals: tuple[Refusal, ...] = ()
    certificates: tuple[CertificateExpiry, ...] = ()
    software: str = ""
    health: Health = Health.UNKNOWN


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
    joins_in_doubt: Set[str] = frozenset()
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

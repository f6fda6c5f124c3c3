"""Describes the whole gateway at one moment."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from tidegate_admin.observe.state.model.cluster import BackupsView, Election, GroupView, NodeView, StreamView
from tidegate_admin.observe.state.model.health import Alert, Health
from tidegate_admin.observe.state.model.integrity import IntegrityRow, LossView, RepairView
from tidegate_admin.observe.state.model.sites import BridgeView, CaFolderView, CommandView, Difference, EdgeView
from tidegate_admin.observe.state.model.sources import Freshness, Link, Source
from tidegate_admin.observe.state.open_alarms import AlarmsView
from tidegate_wire.uplink.bridge_report import Refusal


@dataclass(frozen=True, slots=True)
class WideLogin:
    """A login that can read about other customers, or can read secrets."""

    name: str
    text: str
    hint: str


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
    wide_logins: tuple[WideLogin, ...] = ()
    bridges: tuple[BridgeView, ...] = ()
    streams: tuple[StreamView, ...] = ()
    user_streams: frozenset[str] = frozenset()
    """On the built-in core, the streams that a sink of all streams copies. Elsewhere only the edges' reports tell."""
    groups: tuple[GroupView, ...] = ()
    nodes: tuple[NodeView, ...] = ()
    backups: BackupsView | None = None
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

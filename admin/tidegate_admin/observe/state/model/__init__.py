"""Defines the immutable values that the monitor shows. The feed builds a `Snapshot`, and the screens draw it.

Times are in ms since the Unix epoch, by the monitor's clock unless a field names another clock. None means unknown,
not zero.
"""

from tidegate_admin.observe.state.model.cluster import (
    BackupsView,
    Election,
    GroupPartitionView,
    GroupView,
    MemberView,
    NodeView,
    PartitionView,
    StreamView,
)
from tidegate_admin.observe.state.model.health import SEVERITY, Alert, Health, health_of
from tidegate_admin.observe.state.model.integrity import IntegrityRow, LossView, RepairView
from tidegate_admin.observe.state.model.sites import (
    WORST_EDGES,
    BridgeView,
    CaFolderView,
    CommandView,
    DeviceView,
    Difference,
    EdgeProblem,
    EdgeStreamView,
    EdgeView,
    worst_edges,
)
from tidegate_admin.observe.state.model.snapshot import Hop, Snapshot
from tidegate_admin.observe.state.model.sources import Freshness, Link, LinkState, Source

__all__ = [
    "SEVERITY",
    "WORST_EDGES",
    "Alert",
    "BackupsView",
    "BridgeView",
    "CaFolderView",
    "CommandView",
    "DeviceView",
    "Difference",
    "EdgeProblem",
    "EdgeStreamView",
    "EdgeView",
    "Election",
    "Freshness",
    "GroupPartitionView",
    "GroupView",
    "Health",
    "Hop",
    "IntegrityRow",
    "Link",
    "LinkState",
    "LossView",
    "MemberView",
    "NodeView",
    "PartitionView",
    "RepairView",
    "Snapshot",
    "Source",
    "StreamView",
    "health_of",
    "worst_edges",
]

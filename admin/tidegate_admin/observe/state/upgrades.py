"""Sums up the upgrades that edges report, for `status` and the monitor. It does no I/O."""

from collections import Counter
from collections.abc import Iterable
from typing import Final

from tidegate_admin.observe.state.model import EdgeView
from tidegate_wire.uplink.upgrade import UpgradeState

_VERSIONS_MAX: Final = 2


def upgrade_progress(edges: Iterable[EdgeView]) -> str:
    """Return a text such as `0.3.1: 12 upgraded, 8 on trial`. It is empty unless an upgrade runs or has failed."""
    reports = [edge.upgrade for edge in edges if edge.upgrade and edge.upgrade.state != UpgradeState.CANCELLED]
    versions = Counter(one.version for one in reports if one.is_running or one.has_failed)
    texts = []
    for version, _ in versions.most_common(_VERSIONS_MAX):
        states = Counter(one.state for one in reports if one.version == version)
        texts.append(f"{version}: " + ", ".join(f"{count:,} {state}" for state, count in states.most_common()))
    return "; ".join(texts)

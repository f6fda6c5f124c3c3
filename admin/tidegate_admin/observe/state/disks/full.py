"""Reports the nodes whose disks are full, and decides which other findings such a disk explains."""

from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from tidegate_admin.observe.state.finding import Finding
from tidegate_admin.observe.state.model import NodeView, Snapshot
from tidegate_admin.observe.state.sink_holds import held_text, release_hint
from tidegate_admin.units import size
from tidegate_runtime import causes
from tidegate_wire.errors import TidegateError
from tidegate_wire.kafka.disk_state import DISK_STATE_SETTING, FULL_BELOW_BYTES, FULL_DISK_REMEDY, DiskState
from tidegate_wire.uplink.event import BRIDGES_STREAM, EDGES_STREAM
lazy from tidegate.kafka_admin import KafkaAdmin

DISK_FULL: Final = "disk full"
"""The kind of the finding."""


async def read_disk_state(admin: KafkaAdmin, node: int) -> DiskState:
    """Ask a node whether its disk is full. Apache Kafka and nodes of earlier versions report only their free space."""
    with suppress(TidegateError, KeyError, ValueError):
        return DiskState((await admin.describe_settings(node, DISK_STATE_SETTING))[DISK_STATE_SETTING])
    with suppress(TidegateError):
        free_bytes = (await admin.describe_disk(node)).free_bytes
        if free_bytes is not None and free_bytes < FULL_BELOW_BYTES:
            return DiskState.EXHAUSTED
    return DiskState.OK


def are_reports_refused(snapshot: Snapshot) -> bool:
    """Return whether full disks keep the status reports of bridges or sites from being committed."""
    exhausted = {node.node_id for node in snapshot.nodes if node.reachable and node.disk_state is DiskState.EXHAUSTED}
    if not exhausted:
        return False
    working = {node.node_id for node in snapshot.nodes if node.reachable} - exhausted
    return not working or any(
        part.leader in exhausted or 2 * len(working.intersection(part.replicas)) <= len(part.replicas)
        for stream in snapshot.streams
        if stream.name in (BRIDGES_STREAM, EDGES_STREAM)
        for part in stream.partitions
    )


def full_disks(snapshot: Snapshot) -> Iterator[Finding]:
    """Report the nodes that refuse events for lack of space."""
    for node in snapshot.nodes:
        if node.reachable and node.disk_state is not DiskState.OK:
            text = f"Node {node.node_id}: its disk is full, so it refuses events. Sites keep what they can't deliver."
            if are_reports_refused(snapshot):
                text += " Status reports can't be stored either, so the state of bridges and sites is not known."
            hint = f"{FULL_DISK_REMEDY[0].upper()}{FULL_DISK_REMEDY[1:]}."
            if (sql_bytes := _sql_bytes(snapshot, node)) > (node.disk_used_bytes or 0):
                hint += f" PostgreSQL takes {size(sql_bytes)} there; see `tidegate manual data/retention`."
            for group in (one for one in snapshot.groups if held_text(one)):
                hint += f" The sink of group {group.name} lags.{held_text(group)}{release_hint(group)}"
            yield Finding(causes.DISK_NEARLY_FULL, f"node:{node.node_id}", text, hint, word=DISK_FULL)


def _sql_bytes(snapshot: Snapshot, node: NodeView) -> int:
    """The size of the sinks' tables on a node's disk."""
    usages = (one.usage for group in snapshot.groups for one in group.sink_reports[:1] if one.sink == "postgres")
    beside = (usage for usage in usages if usage and node.usage and usage.disk.key == node.usage.disk.key)
    return sum(store.size_bytes for usage in beside for store in usage.stores if store.name != "wal")

"""Builds feed states with hundreds of edges, streams and groups, from realistic responses and reports."""

import json
from collections.abc import Mapping
from typing import Any

from tidegate.kafka_admin import ClusterInfo, DiskUsage, GroupInfo, GroupListing, MemberInfo, PartitionInfo, TopicInfo
from tidegate_admin.observe.state.tracker import FeedState
from tidegate_runtime.address import Address
from tidegate_values.event import StreamPartition
from tidegate_wire.uplink.event import EDGES_STREAM

NOW_MS = 1_777_886_280_000
NOW_S = 1_000.0
STREAM = "events"


def topic(name: str, partitions: int, in_sync=(1, 2, 3), **changes: Any) -> TopicInfo:
    fields: dict[str, Any] = {"leader": 1, "leader_epoch": 3, "replicas": (1, 2, 3), "in_sync": in_sync} | changes
    infos = tuple(PartitionInfo(partition=index, **fields) for index in range(partitions))
    return TopicInfo(name=name, internal=False, partitions=infos)


def cluster(*topics: TopicInfo, nodes: int = 3) -> ClusterInfo:
    return ClusterInfo(
        cluster_id="c",
        controller=1,
        nodes={node: Address("10.0.0.1", 9091 + node) for node in range(1, nodes + 1)},
        topics={info.name: info for info in topics},
    )


def status_report(
    name: str,
    *,
    time_ms: int = NOW_MS,
    online: bool = True,
    devices: int = 0,
    stored: int = 0,
    freed: int = 0,
    **more: Any,
) -> bytes:
    """A full report of an edge, as it writes it."""
    fields: Mapping[str, Any] = {
        "edge": name,
        "online": online,
        "session": "s",
        "time_ms": time_ms,
        "backlog_events": max(0, stored - freed),
        "backlog_bytes": 100 * max(0, stored - freed),
        "oldest_event_time_ms": time_ms - 60_000 if stored > freed else None,
        "lost_events": 0,
        "started_ms": NOW_MS - 3_600_000,
        "interval_ms": 5_000,
        "software": "tidegate 0.1.0",
        "devices_connected": devices,
        "devices_known": devices,
        "streams": [{"name": STREAM, "stored": stored, "freed": freed, "lost": 0}],
        "devices": [
            {"name": f"{name}-d{i}", "connected": True, "events": stored // 10, "last_event_time_ms": time_ms}
            for i in range(devices)
        ],
    }
    return json.dumps({**fields, **more}).encode()


def last_will(name: str) -> bytes:
    """What the broker says for an edge that is gone."""
    return json.dumps({"edge": name, "online": False, "session": "s", "time_ms": 0}).encode()


def report(world: FeedState, payload: bytes, written_ms: int) -> None:
    name = json.loads(payload)["edge"]
    world.take_report(EDGES_STREAM, name, payload, written_ms, offset=written_ms)  # offsets rise like a right clock


def busy_world(*, edges: int = 500, devices: int = 20, partitions: int = 200, groups: int = 10) -> FeedState:
    """One that has been watched for a while."""
    world = FeedState("core:9092", NOW_MS)
    topics = [topic(f"stream-{i}", 20) for i in range(partitions // 20)]
    for step in range(3):
        now_ms, now_s = NOW_MS + 1000 * step, NOW_S + step
        tick(world, topics, edges=edges, devices=devices, groups=groups, now_ms=now_ms, now_s=now_s)
    return world


def tick(
    world: FeedState, topics: list[TopicInfo], *, edges: int, devices: int, groups: int, now_ms: int, now_s: float
) -> None:
    """A second in which every part of the world has news."""
    described = cluster(*topics)
    world.connected("c", (), now_ms)
    world.streams.describe(described, now_ms)
    world.nodes.describe(described)
    partitions = [StreamPartition(info.name, part.partition) for info in topics for part in info.partitions]
    ends = dict.fromkeys(partitions, int(100 * (now_s - NOW_S)) + 1000)
    world.streams.read(ends, dict.fromkeys(partitions, 0), now_s, now_ms)
    for node in described.nodes:
        world.nodes.probed(node, 0.5)
        world.nodes.measured(
            node, DiskUsage(sizes=dict.fromkeys(partitions, 1000), total_bytes=10**9, free_bytes=5 * 10**8)
        )
    world.streams.measure({1: DiskUsage(sizes=dict.fromkeys(partitions, 1000), total_bytes=10**9, free_bytes=10**8)})
    count = 1000 + int(10 * (now_s - NOW_S))
    for index in range(edges):
        report(
            world,
            status_report(f"edge-{index}", time_ms=now_ms, devices=devices, stored=count, freed=count - 5),
            now_ms,
        )
    listings = [
        GroupListing(name=f"group-{i}", protocol_type="consumer", state="Stable", coordinator=1) for i in range(groups)
    ]
    world.groups.take_list(listings)
    member = MemberInfo(name="m", client_id="c", host="h", partitions=tuple(partitions))
    world.groups.describe(
        {group.name: GroupInfo(name=group.name, state="Stable", members=(member,)) for group in listings}
    )
    world.groups.commit(
        {group.name: {partition: end - 10 for partition, end in ends.items()} for group in listings}, now_s
    )

"""Reports a core node's Prometheus metrics and readiness (docs/reference/metrics.md).

The values are read from the node's components when they are scraped.
"""

import asyncio
import shutil
import time
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from tidegate_core.cluster.groups.shard import ShardState
from tidegate_core.cluster.replication.hosted_replica import HostedReplica
from tidegate_core.front.node import Node
from tidegate_core.front.server import KafkaServer
from tidegate_core.log.history import expiring_offset
from tidegate_core.partition.upkeep import held_offset
from tidegate_core.protocol.versions import Api
from tidegate_core.raft.messages import Role
from tidegate_runtime.observability.metric import Metric, Readiness, Reading, Sample, counter, gauge, histogram
from tidegate_runtime.sink_holds import is_released
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.kafka.offset_jumps import OffsetJump

GROUP_OFFSETS_MAX: Final = 2_000
"""The most committed offsets to export, one time series each.

Any client can create groups, and Prometheus keeps every series for days. The limit fits a hundred groups that read
twenty partitions.
"""

PARTITIONS_PER_TURN: Final = 200
"""How many partitions are read before yielding to the event loop, which takes about 2 ms."""

_PARTITION: Final = ("topic", "partition")

PARTITION_LOG_START: Final = gauge(
    "tidegate_core_partition_log_start_offset", "First readable offset of each replica on this node.", *_PARTITION
)
PARTITION_LOG_END: Final = gauge(
    "tidegate_core_partition_log_end_offset",
    "Offset after the last record written to each replica on this node.",
    *_PARTITION,
)
PARTITION_HIGH_WATERMARK: Final = gauge(
    "tidegate_core_partition_high_watermark", "Offset after the last record that a majority has on disk.", *_PARTITION
)
PARTITION_EXPIRING: Final = gauge(
    "tidegate_core_partition_expiring_offset",
    "Offset below which records have used 80 % of their retention time or size.",
    *_PARTITION,
)
PARTITION_SIZE: Final = gauge(
    "tidegate_core_partition_size_bytes", "Size on disk of each replica on this node.", *_PARTITION
)
PARTITION_IS_LEADER: Final = gauge(
    "tidegate_core_partition_is_leader", "1 on the node that leads the partition, 0 on those that follow.", *_PARTITION
)
PARTITION_LEADER_EPOCH: Final = gauge(
    "tidegate_core_partition_leader_epoch", "Leader epoch, which increases with each election.", *_PARTITION
)
PARTITION_JUMP_FROM: Final = gauge(
    "tidegate_core_partition_jump_from_offset",
    "First offset that the partition's newest restore skipped. Absent until a record follows the jump.",
    *_PARTITION,
)
PARTITION_JUMP_TO: Final = gauge(
    "tidegate_core_partition_jump_to_offset",
    "First offset after that jump. Leave the offsets between the two out of a lag or a count.",
    *_PARTITION,
)
PARTITION_REPLICAS_BEHIND: Final = gauge(
    "tidegate_core_partition_replicas_behind",
    "Replicas that have not been fully caught up for 10 s. Reported by the leader.",
    *_PARTITION,
)
PARTITION_LOST_RECORDS: Final = gauge(
    "tidegate_core_partition_lost_records",
    "Records of an unreplicated partition that were lost to damage. Resets when the .damaged file is removed.",
    *_PARTITION,
)
LEADERLESS_PARTITIONS: Final = gauge(
    "tidegate_core_leaderless_partitions", "Partitions in the cluster for which this node knows no leader."
)
FAILED_PARTITIONS: Final = gauge(
    "tidegate_core_failed_partitions", "Replicas on this node that refuse writes after a disk failure or damage."
)
REPLICAS: Final = gauge("tidegate_core_replicas", "Replicas on this node, by Raft role.", "role")
ELECTIONS_WON: Final = counter(
    "tidegate_core_elections_won_total", "Partition elections that this node has won since it started."
)
DISK_FROM_THE_PAST: Final = counter(
    "tidegate_core_disk_from_the_past_total",
    "Times that this node's disk was found to be rolled back: a restored copy, or missing acknowledged records.",
)
RECORDS_DIVERGED: Final = counter(
    "tidegate_core_records_diverged_total",
    "Records that were committed on this node but missing at a later leader. They are saved in .diverged files.",
)
IS_CONTROLLER: Final = gauge("tidegate_core_is_controller", "1 on the node that leads the cluster's metadata.")
HEARS_CONTROLLER: Final = gauge(
    "tidegate_core_hears_controller", "1 while this node is the controller or is in contact with it."
)
IS_CUT_OFF: Final = gauge(
    "tidegate_core_is_cut_off", "1 while this node is isolated from the controller and disconnects clients."
)
NODES: Final = gauge("tidegate_core_registered_nodes", "Nodes that are registered in the cluster's metadata.")
REQUEST_SECONDS: Final = histogram(
    "tidegate_core_request_seconds",
    "Time from receiving a client's request to its response, including a Fetch's wait for records.",
    "api",
)
REQUEST_ERRORS: Final = counter(
    "tidegate_core_request_errors_total", "Responses with an error, by Kafka error name.", "api", "error"
)
REQUEST_BYTES: Final = counter(
    "tidegate_core_request_bytes_total", "Bytes of client requests. For Produce, this is the write traffic.", "api"
)
RESPONSE_BYTES: Final = counter(
    "tidegate_core_response_bytes_total",
    "Bytes of responses, except to Produce. For Fetch, this is the read traffic.",
    "api",
)
REQUEST_MEMORY: Final = gauge("tidegate_core_request_memory_bytes", "Memory held by unanswered requests.")
RESPONSE_MEMORY: Final = gauge("tidegate_core_response_memory_bytes", "Memory held by unsent responses.")
CONNECTIONS: Final = gauge(
    "tidegate_core_connections",
    "Open connections from clients, from other nodes, and from peers that have sent no request yet.",
    "kind",
)
CONNECTIONS_REFUSED: Final = counter(
    "tidegate_core_connections_refused_total", "Connections closed because of invalid input or the connection limit."
)
SYNC_SECONDS: Final = histogram("tidegate_core_sync_seconds", "Time to sync a partition's writes to disk.")
SCRUBBED: Final = counter(
    "tidegate_core_scrubbed_bytes_total", "Bytes of logs that the background scrub has verified against their CRCs."
)
SCRUB_PASSES: Final = counter("tidegate_core_scrub_passes_total", "Completed scrub passes over all logs on this node.")
SCRUB_DAMAGE: Final = counter(
    "tidegate_core_scrub_damage_total",
    "Damaged segments found by the scrub or by a read. They are fetched again or repaired.",
)
DISK_FREE: Final = gauge("tidegate_core_disk_free_bytes", "Free space on the file system of the data directory.")
DISK_SIZE: Final = gauge("tidegate_core_disk_size_bytes", "Size of the file system of the data directory.")
GROUPS: Final = gauge("tidegate_core_groups", "Consumer groups that this node coordinates, by their state.", "state")
GROUP_MEMBERS: Final = gauge("tidegate_core_group_members", "Members of all groups that this node coordinates.")
GROUP_OFFSET: Final = gauge(
    "tidegate_core_group_committed_offset",
    "Next offset that a group will read, as committed. Reported by the group's coordinator.",
    "group",
    *_PARTITION,
)
GROUP_OFFSETS_LEFT_OUT: Final = gauge(
    "tidegate_core_group_committed_offsets_left_out",
    f"Committed offsets beyond the {GROUP_OFFSETS_MAX} that are shown.",
)

METRICS: Final = (
    PARTITION_LOG_START,
    PARTITION_LOG_END,
    PARTITION_HIGH_WATERMARK,
    PARTITION_EXPIRING,
    PARTITION_SIZE,
    PARTITION_IS_LEADER,
    PARTITION_LEADER_EPOCH,
    PARTITION_JUMP_FROM,
    PARTITION_JUMP_TO,
    PARTITION_REPLICAS_BEHIND,
    PARTITION_LOST_RECORDS,
    LEADERLESS_PARTITIONS,
    FAILED_PARTITIONS,
    REPLICAS,
    ELECTIONS_WON,
    DISK_FROM_THE_PAST,
    RECORDS_DIVERGED,
    IS_CONTROLLER,
    HEARS_CONTROLLER,
    IS_CUT_OFF,
    NODES,
    REQUEST_SECONDS,
    REQUEST_ERRORS,
    REQUEST_BYTES,
    RESPONSE_BYTES,
    REQUEST_MEMORY,
    RESPONSE_MEMORY,
    CONNECTIONS,
    CONNECTIONS_REFUSED,
    SYNC_SECONDS,
    SCRUBBED,
    SCRUB_PASSES,
    SCRUB_DAMAGE,
    DISK_FREE,
    DISK_SIZE,
    GROUPS,
    GROUP_MEMBERS,
    GROUP_OFFSET,
    GROUP_OFFSETS_LEFT_OUT,
)
"""All metrics of a core node."""


class CoreMetrics:
    """Reads one node's metrics and readiness. It also works during startup, before `server.node` exists."""

    part: Final = "core"

    def __init__(self, server: KafkaServer, data_dir: Path) -> None:
        self._server = server
        self._data_dir = data_dir

    async def read(self) -> list[Reading]:
        """Return all metrics. Those of partitions, requests and groups appear once the node has joined its cluster."""
        disk = await asyncio.to_thread(shutil.disk_usage, self._data_dir)
        context = self._server.context
        readings = [
            DISK_FREE.of(disk.free),
            DISK_SIZE.of(disk.total),
            CONNECTIONS.by(context.connections_open),
            CONNECTIONS_REFUSED.of(context.connections_refused),
            REQUEST_MEMORY.of(context.requests.used_bytes + context.half_read.used_bytes),
            RESPONSE_MEMORY.of(context.answers.used_bytes),
        ]
        node = context.node
        if node is None:
            return readings
        readings += _of_cluster(node)
        readings += _of_requests(node)
        readings += _of_groups(node)
        readings += await _of_partitions(node)
        return readings

    async def readiness(self) -> Readiness:
        """Report whether the node can serve clients, which requires membership and contact with the controller."""
        node = self._server.node
        if node is None:
            return Readiness(missing=("the node has not found its cluster yet: is a majority of the voters up?",))
        missing = []
        if not node.replicas.hears_controller:
            missing.append("no contact with a controller: the metadata has no leader, or this node can't reach it")
        if node.node_id not in node.image.nodes:
            missing.append("the cluster's metadata does not know this node yet")
        failed = [hosted.partition for hosted in node.replicas.hosted_replicas if hosted.partition.failure is not None]
        details = {
            "node_id": node.node_id,
            "is_controller": node.controller.is_active,
            "is_cut_off": node.replicas.is_cut_off,
            "failed_partitions": len(failed),
        }
        return Readiness(missing=tuple(missing), details=details)


def _of_cluster(node: Node) -> list[Reading]:
    replicas = node.replicas
    leaderless = sum(
        (led := replicas.leaders.get(topic.key(index))) is None or not replicas.is_alive(led.leader)
        for topic in node.image.topics.values()
        for index in range(topic.partition_count)
    )
    return [
        LEADERLESS_PARTITIONS.of(leaderless),
        ELECTIONS_WON.of(replicas.elections_won),
        DISK_FROM_THE_PAST.of(replicas.past.times_found),
        RECORDS_DIVERGED.of(replicas.past.records_diverged),
        IS_CONTROLLER.of(node.controller.is_active),
        HEARS_CONTROLLER.of(replicas.hears_controller),
        IS_CUT_OFF.of(replicas.is_cut_off),
        NODES.of(len(node.image.nodes)),
        SYNC_SECONDS.of(node.logs.sync_seconds),
        SCRUBBED.of(node.scrub.bytes_checked),
        SCRUB_PASSES.of(node.scrub.passes),
        SCRUB_DAMAGE.of(node.scrub.damage_found + node.logs.damage_read),
    ]


def _of_requests(node: Node) -> list[Reading]:
    stats = node.stats
    by_name = {_api_name(api_key): api for api_key, api in stats.by_api.items()}
    return [
        REQUEST_SECONDS.by({name: api.seconds.distribution() for name, api in by_name.items()}),
        REQUEST_BYTES.by({name: api.request_bytes for name, api in by_name.items()}),
        RESPONSE_BYTES.by({name: api.response_bytes for name, api in by_name.items() if name != "Produce"}),
        REQUEST_ERRORS.each(
            ((_api_name(api_key), ErrorCode(code).name), count) for (api_key, code), count in stats.errors.items()
        ),
    ]


def _api_name(api_key: int) -> str:
    """Return Kafka's name for an API, such as `ListOffsets`."""
    return "".join(word.capitalize() for word in Api(api_key).name.split("_"))


def _of_groups(node: Node) -> list[Reading]:
    states: Counter[str] = Counter()
    members = left_out = 0
    offsets: list[Sample] = []
    for shard in node.groups.shards:
        if shard.state is not ShardState.ACTIVE:
            continue
        coordinator = shard.coordinator
        for group in coordinator.groups.values():
            states[group.state.value] += 1
            members += len(group.members)
        for group_id, committed in coordinator.offsets.items():
            room = GROUP_OFFSETS_MAX - len(offsets)
            positions = [(key, one) for key, one in committed.items() if one.offset >= 0]
            if any(is_released(one.metadata) for _, one in positions):  # nobody expects an uninstalled sink to read on
                continue
            shown = positions[:room]
            left_out += len(positions) - len(shown)
            offsets += [((group_id, topic, str(index)), offset.offset) for (topic, index), offset in shown]
    return [
        GROUPS.by(states),
        GROUP_MEMBERS.of(members),
        GROUP_OFFSET.each(offsets),
        GROUP_OFFSETS_LEFT_OUT.of(left_out),
    ]


async def _of_partitions(node: Node) -> list[Reading]:
    replicas = node.replicas
    values: dict[Metric, list[Sample]] = {
        metric: []
        for metric in (
            PARTITION_LOG_START,
            PARTITION_LOG_END,
            PARTITION_HIGH_WATERMARK,
            PARTITION_EXPIRING,
            PARTITION_SIZE,
            PARTITION_IS_LEADER,
            PARTITION_LEADER_EPOCH,
            PARTITION_LOST_RECORDS,
        )
    }
    columns, now_ms = list(values.values()), time.time_ns() // 1_000_000
    behind: list[Sample] = []
    jumps: dict[tuple[str, str], OffsetJump] = {}
    roles = dict.fromkeys((role.name.lower() for role in Role), 0)
    failed = 0
    for number, hosted in enumerate(list(replicas.hosted_replicas)):
        if number % PARTITIONS_PER_TURN == PARTITIONS_PER_TURN - 1:
            await asyncio.sleep(0)
        partition, replica = hosted.partition, hosted.replica
        labels = (partition.topic, str(partition.index))
        start, end = partition.client_span
        held = held_offset(partition, node.logs.last_holds)
        row: Iterable[float] = (
            start,
            partition.client_offsets.end_at(partition.log_end_offset),
            end,
            min(end, partition.client_offsets.end_at(expiring_offset(partition.log, now_ms, held))),
            partition.size_bytes,
            replica.is_leader,
            replica.epoch,
            sum(one.lost_records for one in partition.set_aside),
        )
        for column, value in zip(columns, row, strict=True):
            column.append((labels, float(value)))
        if passed := [jump for jump in partition.client_offsets.jumps if jump.to_offset < end]:
            jumps[labels] = passed[-1]
        if replica.is_leader:
            behind.append((labels, _replicas_behind(node, hosted)))
        roles[replica.role.name.lower()] += 1
        failed += partition.failure is not None
    return [
        *(metric.each(samples) for metric, samples in values.items()),
        PARTITION_JUMP_FROM.each((labels, jump.from_offset) for labels, jump in jumps.items()),
        PARTITION_JUMP_TO.each((labels, jump.to_offset) for labels, jump in jumps.items()),
        PARTITION_REPLICAS_BEHIND.each(behind),
        REPLICAS.by(roles),
        FAILED_PARTITIONS.of(failed),
    ]


def _replicas_behind(node: Node, hosted: HostedReplica) -> int:
    replicas = node.replicas
    return sum(
        voter != node.node_id and not replicas.followers.is_in_sync(hosted, voter) for voter in hosted.partition.voters
    )

"""Measures where the partitions of some streams end, with all that would reveal a rollback of the core."""

from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

from tidegate.kafka_admin import EARLIEST, LATEST, KafkaAdmin
from tidegate.kafka_admin.jumps import read_jumps
from tidegate_values.event import Event, StreamPartition
from tidegate_wire.kafka.offset_jumps import OffsetJump, is_in_jump
from tidegate_wire.uplink.event import EDGES_STREAM

RESTORES_PARTITION: Final = StreamPartition(EDGES_STREAM, 0)
"""A partition that is as old as the gateway, so that it has an offset jump for each restore."""


class PartitionEnd(NamedTuple):
    """One partition at one moment."""

    topic_id: str
    leader_epoch: int
    jumps: tuple[OffsetJump, ...]
    first: int
    end: int


class PartitionEnds(NamedTuple):
    """Some partitions of one cluster."""

    cluster_id: str
    partitions: Mapping[StreamPartition, PartitionEnd]

    def continues(self, earlier: PartitionEnds) -> bool:
        """Whether the partitions have certainly only grown. A rolled-back disk looks like any other new leader."""
        return self.cluster_id == earlier.cluster_id and all(
            (now := self.partitions.get(partition)) is not None
            and (now.topic_id, now.leader_epoch, now.jumps) == (then.topic_id, then.leader_epoch, then.jumps)
            and now.end >= then.end
            for partition, then in earlier.partitions.items()
        )

    def with_events(self, streams: Collection[str]) -> dict[StreamPartition, int]:
        """Return the end offsets of these streams' partitions, without the empty ones."""
        return {key: one.end for key, one in self.partitions.items() if key.stream in streams and one.end > one.first}

    def contains(self, offsets: Mapping[StreamPartition, int]) -> bool:
        """Whether a reader can have got these next offsets from these partitions."""
        return all(
            (offset := offsets.get(partition, 0)) <= one.end
            or is_in_jump(one.jumps, offset)
            or any(offset == jump.to_offset for jump in one.jumps)
            for partition, one in self.partitions.items()
        )


def report_offset(event: Event) -> int | None:
    """Return the offset of a record, if it can be compared with the jumps of `RESTORES_PARTITION`."""
    return event.offset if (event.stream, event.partition) == RESTORES_PARTITION else None


async def measure_ends(admin: KafkaAdmin, streams: Collection[str]) -> PartitionEnds | None:
    """Measure the streams that exist. Return None if a partition has no leader now.

    Raises:
        TidegateError: the core does not answer.
    """
    topics = (await admin.describe_cluster()).topics
    names = [name for name in streams if name in topics]
    wanted = [StreamPartition(name, part.partition) for name in names for part in topics[name].partitions]
    firsts, ends = await admin.list_offsets(wanted, EARLIEST), await admin.list_offsets(wanted, LATEST)
    # The rest is read after the offsets, so that it shows a rollback that came before them.
    jumps, topic_ids = await read_jumps(admin, wanted), await admin.topic_ids(names) if names else {}
    cluster = await admin.describe_cluster()
    epochs = {
        StreamPartition(name, part.partition): part.leader_epoch
        for name in topic_ids.keys() & cluster.topics.keys()
        for part in cluster.topics[name].partitions
    }
    partitions = {}
    for one in wanted:
        first, end = firsts.get(one), ends.get(one)
        if first is None or end is None or first.error_code or end.error_code or one not in jumps or one not in epochs:
            return None
        partitions[one] = PartitionEnd(topic_ids[one.stream], epochs[one], jumps[one], first.offset, end.offset)
    return PartitionEnds(cluster.cluster_id, partitions)

"""A leader's log and a follower's, which a test keeps in sync."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from tests.core.log.support import NODE, NOW_MS, append, make_batch, open_or_create, records_in, synced, values
from tidegate_core.log import files
from tidegate_core.log.config import LogConfig
from tidegate_core.log.control import leader_change
from tidegate_core.log.files import OpenFiles
from tidegate_core.log.flusher import Flusher
from tidegate_core.partition.partition import Partition
from tidegate_core.partition.readers import read_for_client
from tidegate_wire.identifiers import LeaderEpoch, NodeId, Offset
from tidegate_wire.records import BatchHeader, iter_batches, stamp

VOTERS = (NodeId(1), NodeId(2), NodeId(3))
SMALL = LogConfig(segment_bytes=1000)


async def write(partition, log):
    """Returns the offsets that producers were told."""
    partition.lead(partition.leader_epoch)
    told = []
    for kind in log:
        if kind == "r":
            told.append(append(partition, make_batch(values(1))))
        else:
            partition.lead(partition.leader_epoch + 1)
            partition.append_control(leader_change(NODE, VOTERS), NOW_MS + 1000, may_hide=kind == "H")
    await synced(partition, partition.log_end_offset)
    partition.set_high_watermark(partition.log_end_offset)
    return told


def read(partition, offset=0, bytes_max=2**20):
    partition.set_high_watermark(partition.log_end_offset)
    return [record.offset for record in records_in(read_for_client(partition, offset, bytes_max).buffers)]


@asynccontextmanager
async def replica(
    directory: Path, config: LogConfig = SMALL, *, epoch: int = 1, voters: tuple[NodeId, ...] = VOTERS
) -> AsyncIterator[Partition]:
    """A replica of three that follows in `epoch`; closed at the end as a crash leaves it."""
    files._unsafe_directories.clear()  # as in a new process
    flusher = Flusher()
    partition = open_or_create(directory, config, OpenFiles(8), flusher, voters=voters)
    partition.follow(LeaderEpoch(epoch))
    try:
        yield partition
    finally:
        await flusher.close()
        partition.close()


def stamped(batch: bytes | bytearray, offset: int, epoch: int = 1) -> bytes:
    data = bytearray(batch)
    stamp(data, Offset(offset), LeaderEpoch(epoch))
    return bytes(data)


def take(partition: Partition, *batches: bytes) -> None:
    partition.append_as_follower(memoryview(b"".join(batches)))


def begun(offset: int, epoch: int) -> bytes:
    """The record with which a leader begins its epoch."""
    return stamped(leader_change(NodeId(2), VOTERS).to_batch(NOW_MS), offset, epoch)


async def sync(partition: Partition) -> None:
    async with asyncio.timeout(20):
        await synced(partition, partition.log_end_offset)


def batches_of(partition: Partition) -> list[bytes]:
    """All from the log's start to its end."""
    found: list[bytes] = []
    offset = partition.log_start_offset
    while offset < partition.log_end_offset:
        for buffer in partition.read_for_replica(offset, 1 << 20):
            found += [bytes(batch) for batch in iter_batches(buffer)]
        offset = Offset(BatchHeader.parse(found[-1]).last_offset + 1)
    return found

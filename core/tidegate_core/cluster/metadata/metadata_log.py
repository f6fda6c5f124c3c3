"""Applies the committed records of `__cluster_metadata` to this node's image, in order.

At intervals the image is saved as a snapshot, and the log before it is deleted. A new or restarted node begins from
that snapshot.
"""

import asyncio
import itertools
import json
from collections.abc import Callable, Sequence
from heapq import heappop, heappush
from typing import Final

import structlog

from tidegate_core.cluster.metadata.image import Changes, MetadataImage, MetadataRecord, NodeInfo, is_about_node
from tidegate_core.errors import PartitionDamaged, PartitionError
from tidegate_core.log.identity import METADATA_TOPIC
from tidegate_core.log.snapshots import load_app_state, write_app_state
from tidegate_core.partition.log_manager import LogManager
from tidegate_core.partition.partition import Partition
from tidegate_runtime.failures import detached
from tidegate_wire.identifiers import NodeId, Offset
from tidegate_wire.records import BatchError, BatchHeader, iter_batches, read_records

_FORMAT: Final = 1


def encode_snapshot(image: MetadataImage) -> bytes:
    """Encode the whole image as a snapshot."""
    records = image.to_records()
    lines = [json.dumps({"format": _FORMAT, "records": len(records)})]
    for key, value in records:
        assert value is not None
        lines.append(json.dumps([key.decode(), json.loads(value)], separators=(",", ":"), sort_keys=True))
    return "\n".join(lines).encode() + b"\n"


def decode_snapshot(data: bytes | memoryview) -> list[MetadataRecord]:
    """Return a snapshot's records. Raise PartitionDamaged if it is malformed or incomplete."""
    try:
        head, *lines = bytes(data).decode().splitlines()
        fields = json.loads(head)
        if fields["format"] != _FORMAT:
            raise PartitionDamaged(
                f"a snapshot of the metadata has format {fields['format']}, but this version reads format {_FORMAT}",
                hint="run the version that wrote it",
            )
        records: list[MetadataRecord] = []
        for line in lines:
            key, value = json.loads(line)
            records.append((str(key).encode(), json.dumps(value, separators=(",", ":"), sort_keys=True).encode()))
        if len(records) != fields["records"]:
            raise PartitionDamaged(f"a snapshot of the metadata has {len(records)} of {fields['records']} records")
    except (ValueError, KeyError, TypeError) as error:
        raise PartitionDamaged(f"a snapshot of the metadata can't be read: {error!r}") from error
    return records


SNAPSHOT_INTERVAL_RECORDS: Final = 5000
"""The number of records between snapshots.

Startup replays this many in a fraction of a second, while snapshots, which block the event loop for one sync, stay
rare.
"""

READ_BYTES: Final = 1024 * 1024

_log = structlog.get_logger()


class MetadataLog:
    """Keeps the image up to date. Call `load` once, then `on_high_watermark` whenever more is committed."""

    def __init__(self, logs: LogManager, *, snapshot_interval_records: int = SNAPSHOT_INTERVAL_RECORDS) -> None:
        self._logs = logs
        self.image = MetadataImage(self.partition.identity.voters[0])
        self.applied_offset = Offset(0)
        """Records before this one are in the image."""
        self._snapshot_interval = snapshot_interval_records
        self._snapshot_offset = Offset(0)
        """The offset of the newest snapshot on disk."""
        self._next_snapshot = Offset(snapshot_interval_records)
        self._waits: list[tuple[Offset, int, asyncio.Future[None]]] = []
        self._wait_numbers = itertools.count()

    @property
    def partition(self) -> Partition:
        """The metadata partition. The object is replaced if a damaged log is fetched again."""
        return self._logs.partitions[METADATA_TOPIC, 0]

    def load(self) -> None:
        """Apply the newest snapshot and the records known to be committed, which on a sole voter is all of them.

        If other nodes have the metadata too, an unreadable log is marked as damaged and fetched from them. Otherwise
        this raises PartitionError, or BatchError for a malformed batch.
        """
        partition = self.partition
        try:
            if partition.failure is not None:
                raise detached(partition.failure)
            self._load_snapshot()
            if partition.had_one_voter_only:
                self._apply(lambda offset: partition.read_for_replica(offset, READ_BYTES), partition.log_end_offset)
        except PartitionDamaged as error:
            if len(partition.voters) == 1:
                raise
            _log.error("metadata_damaged", error=str(error))
            partition.log.damage = partition.failure = error
        self.image.take_changes()

    def nodes_on_disk(self) -> dict[NodeId, NodeInfo]:
        """Return the node addresses in the local log, committed or not. They are good enough to request votes."""
        seen = MetadataImage(self.partition.identity.voters[0])
        seen.nodes |= self.image.nodes
        partition, offset = self.partition, self.applied_offset
        try:
            while offset < partition.log_end_offset and (buffers := partition.read_for_replica(offset, READ_BYTES)):
                for batch in (batch for buffer in buffers for batch in iter_batches(buffer)):
                    header = BatchHeader.parse(batch)
                    offset = Offset(header.last_offset + 1)
                    for record in () if header.is_control else read_records(batch):
                        if is_about_node(record.key):
                            seen.apply(record.key, record.value)
        except (PartitionError, BatchError, OSError) as error:
            _log.warning("nodes_not_read", offset=offset, error=str(error))
        return seen.nodes

    def on_high_watermark(self) -> Changes:
        """Apply newly committed records or the leader's snapshot, and return what changed.

        An unreadable record is reported, and the image does not advance past it.
        """
        try:
            if self.partition.log_start_offset > self.applied_offset:
                self._load_snapshot()
            partition = self.partition
            self._apply(lambda offset: partition.read(offset, READ_BYTES).buffers, partition.high_watermark)
        except (PartitionError, BatchError, OSError) as error:
            _log.error("metadata_not_applied", offset=self.applied_offset, error=str(error))
        while self._waits and self._waits[0][0] <= self.applied_offset:
            future = heappop(self._waits)[2]
            if not future.done():
                future.set_result(None)
        self._keep_short()
        return self.image.take_changes()

    async def applied(self, offset: Offset) -> None:
        """Return when all records before `offset` are in the image."""
        if self.applied_offset >= offset:
            return
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        heappush(self._waits, (offset, next(self._wait_numbers), future))
        await future

    def _load_snapshot(self) -> None:
        partition = self.partition
        state = load_app_state(partition.log.directory)
        offset = Offset(0) if state is None else state[0]
        if offset < partition.log_start_offset:
            raise PartitionDamaged(
                f"{partition.log.directory} begins at offset {partition.log_start_offset}, and there is no snapshot of "
                "what was before",
                hint="if other nodes have the metadata, remove the directory, and this node fetches it from them",
            )
        if state is not None and offset > self.applied_offset:
            self.image.begin_anew(decode_snapshot(state[1]))
            self.applied_offset = offset
        self._snapshot_offset = offset
        self._next_snapshot = Offset(offset + self._snapshot_interval)

    def _apply(self, read: Callable[[Offset], Sequence[bytes]], end: Offset) -> None:
        while self.applied_offset < end:
            buffers = read(self.applied_offset)
            if not buffers:
                self.applied_offset = end  # compaction has removed the last records of an old log
            for buffer in buffers:
                for batch in iter_batches(buffer):
                    self._apply_batch(batch)

    def _apply_batch(self, batch: memoryview) -> None:
        header = BatchHeader.parse(batch)
        if header.last_offset < self.applied_offset:
            return
        if not header.is_control:
            for record in read_records(batch):
                self.image.apply(record.key, record.value, record.timestamp_ms)
        self.applied_offset = Offset(header.last_offset + 1)

    def _keep_short(self) -> None:
        """Write a snapshot if one is due, and delete the log before the newest snapshot.

        Both happen in one step, so that a follower never finds the log's start deleted without a snapshot. This also
        finishes the work of a step that a crash interrupted.
        """
        partition, offset = self.partition, self.applied_offset
        try:
            if offset >= self._next_snapshot:
                # If this snapshot fails, the next attempt is due at that offset.
                self._next_snapshot = Offset(offset + self._snapshot_interval)
                write_app_state(partition.log.directory, offset, encode_snapshot(self.image))
                self._snapshot_offset = offset
                _log.info("metadata_snapshot_written", offset=offset, topics=len(self.image.topics))
            if partition.log_start_offset < self._snapshot_offset <= partition.high_watermark:
                partition.delete_before(self._snapshot_offset)
        except (OSError, PartitionError) as error:
            _log.warning("metadata_not_shortened", offset=offset, error=str(error))

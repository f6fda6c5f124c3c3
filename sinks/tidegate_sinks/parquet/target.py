"""Writes each event into exactly one Parquet file.

Each partition has a small progress file. Before the sink writes a data file, it records there the file's path and the
offset that follows the file. After a crash, the sink reads the data file back. Whether it is there and whole decides
where the partition continues. Afterwards the sink records the new offset alone, so users may move or delete data files.

With the column `values`, a second file has what the partition's fields have sent, so that a probe stays failed across a
restart. It is written after the data file, so a repeated attempt judges alike, and a crash leaves it one file behind.
"""

import asyncio
import hashlib
import json
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import structlog
from pydantic import TypeAdapter

from tidegate import Event, StreamPartition
from tidegate.checkpoint import Checkpoint, Fingerprint
from tidegate.errors import ConfigError, IntegrityError, RefusedError
from tidegate.sink_report import SinkNotice
from tidegate_runtime.daemon_threads import on_daemon_thread
from tidegate_runtime.disks.usage import StoreUsage
from tidegate_sinks.parquet.files import encode_file, row_count
from tidegate_sinks.parquet.settings import ParquetSettings
from tidegate_sinks.parquet.stores import Folder, Store, open_store
from tidegate_sinks.parquet.values import ValueColumn
from tidegate_sinks.target import Batch, Counts, OffsetsRewoundError, Source, StartOffset
from tidegate_values.sensors.pasts import Pasts, SensorPasts

_ALL_STREAMS: Final = "_tidegate/all+streams"
"""No stream can have this name."""
_SAVED_PASTS: Final = TypeAdapter(list[SensorPasts])

_log = structlog.get_logger()


def _digest(cluster_id: str, stream_id: str) -> str:
    return hashlib.sha256(f"{cluster_id} {stream_id}".encode()).hexdigest()[:12]


class PartitionFiles:
    """The data files and the progress file of one partition. All calls block."""

    def __init__(self, store: Store, source: Source, partition: int, values: ValueColumn | None) -> None:
        self._values = values
        self._store = store
        self._stream = source.stream
        self._name = f"{_digest(source.cluster_id, source.stream_id)}-{partition}"
        self._unshared_name = f"{_digest(source.cluster_id, source.stream_id or source.stream)}-{partition}"
        """Without topic ids, `Plant` and `plant` have the same `_name`, and some disks give them one folder."""
        self._lock = f"{self._state}.lock"
        self._last_id = ""  # these three come from the progress file
        self._evidence = Checkpoint(0)
        self._rewinds = 0

    @property
    def _state(self) -> str:
        return f"_tidegate/{self._stream}/{self._name}"

    def next_offset(self) -> int:
        """The offset after the last event that is in a file."""
        with self._store.lock(self._lock):
            return self._read_progress()

    def checkpoint(self, offset: int) -> Checkpoint:
        """Return an offset with its evidence. A progress file without the field `evidence` has at most the last id."""
        is_last = self.next_offset() == offset and self._last_id
        return self._evidence.at(offset, [Fingerprint.of(offset - 1, self._last_id)] if is_last else [])

    def rewind(self, offset: int) -> None:
        """Continue at an earlier offset, in files whose names differ from those of all earlier files."""
        with self._store.lock(self._lock):
            offset = min(offset, self._read_progress())
            self._last_id, self._rewinds, self._evidence = "", self._rewinds + 1, self._evidence.at(offset)
            self._write_progress(next_offset=offset)

    def append(self, events: Sequence[Event], known_offset: int, checkpoint: str | None = None) -> int:
        """Write those of the events that no file has yet, and return their number."""
        with self._store.lock(self._lock):
            offset = self._read_progress()
            if offset < known_offset:
                raise OffsetsRewoundError(f"{self._state}.json went back from offset {known_offset} to {offset}")
            events = [event for event in events if event.offset >= offset]
            if events:
                first, last = events[0].offset, events[-1].offset
                # Folders go by the day of writing. By event time, each late event would leave a tiny file.
                folder = f"{self._stream}/written={datetime.now(UTC):%Y-%m-%d}"
                rewound = f".r{self._rewinds}" if self._rewinds else ""
                path = f"{folder}/{self._name}-{first:012}-{last:012}{rewound}.parquet"
                if self._values:
                    self._values.sensors.pasts = self._read_pasts()
                content = encode_file(events, self._values)
                self._evidence = self._evidence if checkpoint is None else Checkpoint.decode(checkpoint)
                self._write_progress(
                    next_offset=offset, pending_file=path, pending_next_offset=last + 1, pending_last_id=events[-1].id
                )
                self._store.write(path, content, scratch=f"{self._state}.partial")
                if self._values:
                    saved = json.dumps([*self._values.sensors.pasts.by_sensor.items()]).encode()
                    self._store.write(f"{self._state}.pasts", saved, scratch=f"{self._state}.partial")
                self._last_id = events[-1].id
                self._write_progress(next_offset=last + 1)
            return len(events)

    def pass_over(self, event: Event, known_offset: int) -> None:
        """Continue after an event that no topic filter selects, so that its later expiry does not count as a loss."""
        with self._store.lock(self._lock):
            if (offset := self._read_progress()) < known_offset:
                raise OffsetsRewoundError(f"{self._state}.json went back from offset {known_offset} to {offset}")
            if offset <= event.offset:
                self._last_id = event.id
                self._write_progress(next_offset=event.offset + 1)

    def _read_progress(self) -> int:
        content = self._store.read(f"{self._state}.json")
        if content is None:
            return 0
        try:
            progress = json.loads(content)
            if progress.get("stream", self._stream) != self._stream and self._name != self._unshared_name:
                self._name = self._unshared_name
                return self._read_progress()
            self._last_id, self._rewinds = str(progress.get("last_id", "")), int(progress.get("rewinds", 0))
            self._evidence = Checkpoint.decode(progress.get("evidence", "0;;"))
            if "pending_file" in progress and self._was_written(progress["pending_file"]):
                self._last_id = str(progress.get("pending_last_id", ""))
                self._write_progress(next_offset=int(progress["pending_next_offset"]))
                return int(progress["pending_next_offset"])
            return int(progress["next_offset"])
        except (ValueError, KeyError, TypeError, AttributeError, ConfigError) as error:
            raise IntegrityError(
                f"the progress file {self._state}.json in {self._store.name} is damaged",
                hint=f'write {{"next_offset": N}} into it, where N is 1 more than the last number in the name of the '
                f"newest file {self._name}-*.parquet",
            ) from error

    def _read_pasts(self) -> Pasts:
        content = self._store.read(f"{self._state}.pasts")
        try:
            return Pasts(_SAVED_PASTS.validate_python(json.loads(content or "[]")))
        except ValueError:
            _log.warning("sink_pasts_damaged", file=f"{self._state}.pasts", action="it is written anew")
            return Pasts()

    def _was_written(self, path: str) -> bool:
        content = self._store.read(path)
        rows = 0 if content is None else row_count(content)
        if rows is not None:
            return rows > 0
        # One truncated file fails every query over the folder, and the sink may lack the permission to delete it.
        _log.warning("sink_file_truncated", file=path, action="it is emptied, and its events are written again")
        self._store.write(path, encode_file((), self._values), scratch=f"{self._state}.partial")
        return False

    def _write_progress(self, **progress: int | str) -> None:
        progress["stream"] = self._stream
        progress |= {"last_id": self._last_id, "rewinds": self._rewinds, "evidence": self._evidence.encode()}
        self._store.write(f"{self._state}.json", json.dumps(progress).encode(), scratch=f"{self._state}.partial")


class ParquetTarget:
    """A `Target` and a `Storage` for one folder or S3 prefix."""

    def __init__(self, settings: ParquetSettings) -> None:
        self.counts = Counts()
        self._store = open_store(settings)
        self._values = ValueColumn() if settings.values else None
        self._offsets: dict[StreamPartition, int] = {}  # the next offsets, as last seen
        self.name = self._store.name
        self.identity = self._store.identity

    def _files(self, source: Source, partition: int) -> PartitionFiles:
        return PartitionFiles(self._store, source, partition, self._values)

    async def check(self) -> str:
        """See `Target`."""
        await self.open()
        return "files can be written"

    async def open(self) -> None:
        """See `Target`."""
        await on_daemon_thread(self._store.check, "store-check")

    async def copies_all_streams(self) -> bool:
        """Whether no sink has used this place, or one without the setting `stream` was first. The answer is stored."""
        return await asyncio.to_thread(self._copies_all_streams)

    def _copies_all_streams(self) -> bool:
        is_used = True
        with suppress(RefusedError):  # without the right to list, the place may be in use
            is_used = self._store.has_subfolder("_tidegate")
        if self._store.read(_ALL_STREAMS) is not None:  # read second: another sink may be starting too
            return True
        if not is_used:
            with self._store.lock(f"{_ALL_STREAMS}.lock"):
                content = b"A sink without the setting `stream` copies all streams to this place.\n"
                self._store.write(_ALL_STREAMS, content, scratch=f"{_ALL_STREAMS}.partial")
        return not is_used

    async def locate(self) -> Path | None:
        """See `Storage`."""
        return await asyncio.to_thread(self._store.nearest) if isinstance(self._store, Folder) else None

    async def measure(self) -> Sequence[StoreUsage]:
        """See `Storage`. Files have no retention, so only their growth matters, and earlier ones are not listed."""
        return [StoreUsage("files", self._store.data_bytes)] if isinstance(self._store, Folder) else []

    def notices(self) -> Sequence[SinkNotice]:
        """See `Target`."""
        return self._values.notices() if self._values else ()

    async def close(self) -> None:
        """See `Target`."""

    async def start_offsets(
        self, partitions: Sequence[StreamPartition], sources: Mapping[str, Source]
    ) -> Mapping[StreamPartition, StartOffset]:
        """The offsets of the progress files."""
        for partition in partitions:
            files = self._files(sources[partition.stream], partition.partition)
            self._offsets[partition] = await asyncio.to_thread(files.next_offset)
        return {partition: self._offsets[partition] or "earliest" for partition in partitions}

    async def checkpoint(self, partition: StreamPartition, source: Source, offset: int) -> Checkpoint:
        """See `Target`."""
        return await asyncio.to_thread(self._files(source, partition.partition).checkpoint, offset)

    async def rewind(self, offsets: Mapping[StreamPartition, int], sources: Mapping[str, Source]) -> None:
        """See `Target`. The events that are read again are then in two files."""
        for (stream, partition), offset in offsets.items():
            await asyncio.to_thread(self._files(sources[stream], partition).rewind, offset)
        self._offsets |= offsets

    async def write(self, batch: Batch) -> None:
        """Write one file for each partition that has events in the batch."""
        by_partition: dict[StreamPartition, list[Event]] = defaultdict(list)
        for event in batch.events:
            by_partition[StreamPartition(event.stream, event.partition)].append(event)
        for partition, events in by_partition.items():
            known_offset = self._offsets.get(partition, 0)
            if events[-1].offset >= known_offset:  # otherwise an earlier attempt at this batch wrote the file
                files = self._files(batch.sources[partition.stream], partition.partition)
                written = await asyncio.to_thread(files.append, events, known_offset, batch.checkpoints.get(partition))
                self._offsets[partition] = events[-1].offset + 1
                self.counts.written += written
                self.counts.duplicates += len(events) - written
        for partition, last in {StreamPartition(one.stream, one.partition): one for one in batch.filtered}.items():
            if last.offset >= (known_offset := self._offsets.get(partition, 0)):
                files = self._files(batch.sources[partition.stream], partition.partition)
                await asyncio.to_thread(files.pass_over, last, known_offset)
                self._offsets[partition] = last.offset + 1

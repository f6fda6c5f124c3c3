"""Measures how fast a node's streams and its disk grow, for the forecast in `tidegate status`."""

import asyncio
import itertools
import json
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from tidegate_core.log.log import Log
from tidegate_core.partition.log_manager import LogManager
from tidegate_core.partition.room import FREE_SHARE_MAX
from tidegate_runtime.disks.rates import WINDOWS, SustainedRates
from tidegate_runtime.disks.room import disk_of
from tidegate_runtime.disks.usage import NodeUsage, StreamUsage
from tidegate_runtime.files import replace_file
from tidegate_runtime.tasks import spawn

FILE_NAME: Final = "growth.json"
_SAVE_EVERY: Final = 30
"""In samples. A crash loses up to five minutes of the history."""
_STREAMS_MAX: Final = 100
_REPORT_BYTES_MAX: Final = 30_000
"""A setting's value has a 16-bit length."""
_OTHER: Final = "other"


class GrowthMeter:
    """Samples the logs from its creation until `close`, and keeps the rates over a restart."""

    def __init__(self, logs: LogManager, data_dir: Path, free_bytes_min: int) -> None:
        self._logs = logs
        self._file = data_dir / FILE_NAME
        self._free_bytes_min = free_bytes_min
        self._rates = SustainedRates()
        with suppress(OSError):
            self._rates = SustainedRates.decode(self._file.read_bytes())
        self._other_bytes: int | None = None
        self._task = spawn(self._keep_sampling(), name="growth of the disk")

    async def close(self) -> None:
        """Stop, and save the rates."""
        self._task.cancel()
        if self._other_bytes is not None:
            await self._save()

    async def _keep_sampling(self) -> None:
        period_ms, now_s = WINDOWS[0].period_ms, asyncio.get_running_loop().time
        sampled_s = now_s()
        for sample in itertools.count(1):
            await asyncio.sleep(period_ms / 1000)
            before_s, sampled_s = sampled_s, now_s()
            self._rates.add(max(period_ms, round(1000 * (sampled_s - before_s))), self._take_amounts())
            if sample % _SAVE_EVERY == WINDOWS[0].periods:  # first as soon as there is a rate
                await self._save()

    async def _save(self) -> None:
        with suppress(OSError):  # on a full disk, the earlier file stays
            await asyncio.to_thread(replace_file, self._file, self._rates.encode(), mode=0o600)

    def _take_amounts(self) -> Counter[str]:
        amounts: Counter[str] = Counter()
        for (stream, _), partition in self._logs.partitions.items():
            if (log := partition.log).new_bytes:
                amounts.update({f"bytes {stream}": log.new_bytes, f"events {stream}": log.new_records})
                log.new_bytes = log.new_records = 0
        if disk := disk_of(self._file.parent):
            before, self._other_bytes = self._other_bytes, disk.total_bytes - disk.free_bytes - self._logs_bytes()
            amounts[_OTHER] = 0 if before is None else self._other_bytes - before
        return amounts

    def _logs_bytes(self) -> int:
        return sum(partition.size_bytes for partition in self._logs.partitions.values())

    def report(self, partition_counts: Mapping[str, int]) -> str:
        """Return the node's `NodeUsage` as JSON, with the busiest streams."""
        if (disk := disk_of(self._file.parent)) is None:
            return "null"
        by_stream: defaultdict[str, list[Log]] = defaultdict(list)
        for (stream, _), partition in self._logs.partitions.items():
            by_stream[stream].append(partition.log)
        streams = [self._usage(name, logs, n) for name, logs in by_stream.items() if (n := partition_counts.get(name))]
        streams.sort(key=lambda one: (sum(one.bytes_per_day), one.size_bytes), reverse=True)
        busiest = tuple(streams[:_STREAMS_MAX])
        free_bytes_min = min(self._free_bytes_min, int(disk.total_bytes * FREE_SHARE_MAX))
        usage = NodeUsage(disk, free_bytes_min, self._logs_bytes(), busiest, self._rates.per_day(_OTHER))
        while len(text := json.dumps(usage, separators=(",", ":"))) > _REPORT_BYTES_MAX:
            usage = usage._replace(streams=usage.streams[:-1])
        return text

    def _usage(self, name: str, logs: Sequence[Log], partition_count: int) -> StreamUsage:
        config, now_ms = logs[0].config, self._logs.clock.now_ms()
        oldest_ms = min((log.segments[0].last_append_ms for log in logs if log.size_bytes), default=now_ms)
        retention_bytes = config.retention_bytes if config.deletes else -1
        return StreamUsage(
            name=name,
            size_bytes=sum(log.size_bytes for log in logs),
            segment_bytes=sum(max(one.size_bytes for one in log.segments) for log in logs),
            age_ms=max(0, now_ms - oldest_ms),
            retention_ms=config.retention_ms if config.deletes else -1,
            retention_bytes=max(-1, min(retention_bytes * len(logs), 2**62)),
            # A compacted stream grows with its keys, and not with what is appended.
            bytes_per_day=() if config.compacts else self._rates.per_day(f"bytes {name}"),
            events_per_day=tuple(n * partition_count // len(logs) for n in self._rates.per_day(f"events {name}")),
        )

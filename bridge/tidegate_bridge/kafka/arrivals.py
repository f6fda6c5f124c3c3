"""Remembers when a stream's offsets arrived, and works out which of them are past their retention. No I/O.

Each record of `tidegate.arrivals` is a checkpoint: the end offsets of one topic, read before the record was written.
The cluster gives the record its timestamp. So every checkpoint is true on its own, whichever bridge wrote it and
whatever that bridge's clock says. If a checkpoint is lost or overwritten, records are only kept for longer.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from itertools import pairwise
from typing import Final

from tidegate_wire.records import Record
from tidegate_wire.uplink.json_fields import UplinkMessageError, from_json, get, to_json

CHECKPOINTS_PER_RETENTION: Final = 50
"""A stream that is written to gets this many checkpoints in one retention period, so it keeps 2% more than it must."""

INTERVAL_MS_MIN: Final = 1_000
SLOTS: Final = 64
"""The most checkpoints of one stream. A checkpoint's key is `STREAM/SLOT`, so compaction bounds their number."""

CLOCK_KEY: Final = "clock"
"""The key of the records that a bridge writes only to learn the cluster's time."""


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """Every record below `ends` arrived in the topic with this id before `time_ms`."""

    topic_id: str
    ends: tuple[int, ...]
    time_ms: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Retained:
    """A stream whose retention follows arrival."""

    name: str
    topic_id: str
    retention_ms: int
    partitions: int


class Arrivals:
    """The checkpoints that were read from `tidegate.arrivals`."""

    def __init__(self) -> None:
        self._slots: dict[str, dict[int, Checkpoint]] = {}

    @property
    def streams(self) -> set[str]:
        """The streams that have checkpoints."""
        return {name for name, slots in self._slots.items() if slots}

    def keys(self, stream: str) -> list[str]:
        """Return the keys of a stream's checkpoints."""
        return [f"{stream}/{slot}" for slot in self._slots.get(stream, ())]

    def learn(self, record: Record) -> None:
        """Apply a record.

        Raises:
            UplinkMessageError: it is not a checkpoint.
        """
        key = (record.key or b"").decode(errors="replace")
        if key == CLOCK_KEY:
            return
        stream, _, slot = key.rpartition("/")
        if slot not in map(str, range(SLOTS)):
            raise UplinkMessageError("the key is not STREAM/SLOT")
        slots = self._slots.setdefault(stream, {})
        slots.pop(int(slot), None)
        if record.value is None or record.timestamp_ms <= 0:  # a bridge writes 0, and the cluster must replace it
            return
        fields = from_json(record.value, "checkpoint")
        ends = tuple(get(fields, "end_offsets", list))
        if not all(type(end) is int and 0 <= end < 2**63 for end in ends):
            raise UplinkMessageError("end_offsets is not a list of offsets")
        slots[int(slot)] = Checkpoint(get(fields, "topic_id", str), ends, record.timestamp_ms)

    def is_due(self, stream: Retained, now_ms: int) -> bool:
        """Whether the stream's newest checkpoint is old enough to take another."""
        interval_ms = max(INTERVAL_MS_MIN, stream.retention_ms // CHECKPOINTS_PER_RETENTION)
        return all(abs(now_ms - one.time_ms) >= interval_ms for one in self._of(stream).values())

    def checkpoint(self, stream: Retained, ends: Mapping[int, int], now_ms: int) -> dict[str, bytes | None]:
        """Return the records that note these end offsets. A partition without a leader may be missing from `ends`."""
        known = self._of(stream)
        # After a truncation, such as a restore, new records get offsets that old checkpoints cover.
        truncated = [
            slot
            for slot, one in known.items()
            if any(ends.get(partition, end) < end for partition, end in enumerate(one.ends))
        ]
        records: dict[str, bytes | None] = {f"{stream.name}/{slot}": None for slot in truncated}
        ordered = sorted((one.time_ms, slot) for slot, one in known.items() if slot not in truncated)
        newest = dict(enumerate(known[ordered[-1][1]].ends)) if ordered else {}
        offsets = [ends.get(partition, newest.get(partition, 0)) for partition in range(stream.partitions)]
        if any(offset > newest.get(partition, 0) for partition, offset in enumerate(offsets)):
            slot = _free_slot(ordered, now_ms - stream.retention_ms)
            records[f"{stream.name}/{slot}"] = to_json({"topic_id": stream.topic_id, "end_offsets": offsets})
        return records

    def expired(self, stream: Retained, now_ms: int) -> dict[int, int]:
        """Return for each partition the offset below which all records are past their retention, unless that is 0."""
        offsets: dict[int, int] = {}
        for one in self._of(stream).values():
            if one.time_ms + stream.retention_ms <= now_ms:
                for partition, end in enumerate(one.ends[: stream.partitions]):
                    if end > offsets.get(partition, 0):
                        offsets[partition] = end
        return offsets

    def _of(self, stream: Retained) -> dict[int, Checkpoint]:
        """A checkpoint of an earlier topic with this name, or one that was mirrored from another cluster, is void."""
        return {slot: one for slot, one in self._slots.get(stream.name, {}).items() if one.topic_id == stream.topic_id}


def _free_slot(ordered: list[tuple[int, int]], expired_ms: int) -> int:
    """Choose a slot, given the time and the slot of each checkpoint, oldest first."""
    if len(ordered) > 1 and ordered[1][0] <= expired_ms:  # the second has expired too, and covers the first
        return ordered[0][1]
    if unused := set(range(SLOTS)) - {slot for _, slot in ordered}:
        return min(unused)
    # The retention was raised. Give up the checkpoint whose records the next one covers soonest.
    return min((later_ms - time_ms, slot) for (time_ms, slot), (later_ms, _) in pairwise(ordered))[1]

"""Remembers when a stream's offsets arrived, and works out which of them are past their retention. No I/O.

Each record of `tidegate.arrivals` is a checkpoint: the end offsets of one topic, read before the record was written.
A checkpoint has the times of two independent clocks, and it expires only when both agree:

- The cluster's wall clock, which gives the record its timestamp.
- The running time of the bridges. They count it with their monotonic clocks, and pass it on in the same stream. A
  bridge's wall clock would not be independent, because a bridge may share a machine or a time server with the cluster.

For example, a partition with a retention of 60 minutes has the end offset 500 at 12:00, when the running time is 10
minutes. The records below 500 go once it is 13:00 and the running time is 70 minutes. If the cluster's clock jumps a
year ahead at 12:05, they still stay for 55 minutes.

A default retention also keeps what a sink has yet to copy, until the checkpoint is `KAFKA_WAIT_MS_MAX` past it.

If a checkpoint is lost or overwritten, records are only kept for longer.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from tidegate_runtime.kafka_client import topic_settings
from tidegate_runtime.kafka_client.metadata import TopicInfo
from tidegate_runtime.kafka_client.retention import RetentionRecords
from tidegate_runtime.sink_holds import KAFKA_WAIT_MS_MAX
from tidegate_wire.records import Record
from tidegate_wire.uplink.json_fields import UplinkMessageError, from_json, get, to_json

CHECKPOINTS_PER_RETENTION: Final = 50
"""A stream that is written to gets this many checkpoints in one retention period, so it keeps 2% more than it must."""

INTERVAL_MS_MIN: Final = 1_000
SLOTS: Final = 64
"""The most checkpoints of one stream. A checkpoint's key is `STREAM/SLOT`, so compaction bounds their number."""

CLOCK_KEY: Final = "clock"
"""The key of the records with which a bridge passes the running time on, and learns the cluster's time."""

STEP_MS_MAX: Final = 120_000
"""The most running time that one step counts. A bridge that was disconnected must not get ahead of the others."""

SKEW_MS_MIN: Final = 5_000
"""The nodes' clocks differ a little, so a step back of less than this, or than a checkpoint interval, is tolerated."""


class Moment(NamedTuple):
    """A point in time by both clocks."""

    cluster_ms: int
    running_ms: int


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """Every record below `ends` arrived in the topic with this id before `time`."""

    topic_id: str
    ends: tuple[int, ...]
    time: Moment


@dataclass(frozen=True, slots=True, kw_only=True)
class Retained:
    """A stream whose retention follows arrival."""

    name: str
    topic_id: str
    retention_ms: int
    partitions: int
    held: Mapping[int, int] = field(default_factory=dict)
    """By partition, the first offset that a sink has yet to copy, if the retention waits for that."""

    def interval_ms(self) -> int:
        """Return the time between two checkpoints."""
        return max(INTERVAL_MS_MIN, self.retention_ms // CHECKPOINTS_PER_RETENTION)


def retained_streams(
    topics: Mapping[str, TopicInfo], settings: Mapping[str, Mapping[str, str]], records: RetentionRecords
) -> list[Retained]:
    """Return the streams with a limited retention by arrival."""
    found = []
    for name, values in settings.items():
        topic = topics[name]
        retention_ms = records.retention_ms(name, topic.topic_id, values)
        if retention_ms is not None and retention_ms >= 0 and topic_settings.deletes(values):
            count = len(topic.leaders)
            found.append(Retained(name=name, topic_id=topic.topic_id, retention_ms=retention_ms, partitions=count))
    return found


class Arrivals:
    """The checkpoints and the running time that were read from `tidegate.arrivals`."""

    def __init__(self) -> None:
        self._slots: dict[str, dict[int, Checkpoint | None]] = {}
        """None stands for a checkpoint that is not trusted, and is still to be deleted."""
        self._running_ms = 0
        self._monotonic_ms: int | None = None

    @property
    def streams(self) -> set[str]:
        """The streams that have checkpoints."""
        return {name for name, slots in self._slots.items() if slots}

    def keys(self, stream: str) -> list[str]:
        """Return the keys of a stream's checkpoints."""
        return [f"{stream}/{slot}" for slot in self._slots.get(stream, ())]

    def running_ms(self, monotonic_ms: int) -> int:
        """Advance the running time to now, and return it."""
        if self._monotonic_ms is not None:
            self._running_ms += min(monotonic_ms - self._monotonic_ms, STEP_MS_MAX)
        self._monotonic_ms = monotonic_ms
        return self._running_ms

    def clock_record(self, monotonic_ms: int) -> bytes:
        """Return the value for `CLOCK_KEY`."""
        return to_json({"running_ms": self.running_ms(monotonic_ms)})

    def learn(self, record: Record, monotonic_ms: int) -> None:
        """Apply a record.

        Raises:
            UplinkMessageError: it is not a checkpoint.
        """
        key = (record.key or b"").decode(errors="replace")
        if key == CLOCK_KEY:
            self._learn_time(from_json(record.value or b"{}", "clock"), monotonic_ms)
            return
        stream, _, slot = key.rpartition("/")
        if slot not in map(str, range(SLOTS)):
            raise UplinkMessageError("the key is not STREAM/SLOT")
        slots = self._slots.setdefault(stream, {})
        if record.value is None:
            slots.pop(int(slot), None)
            return
        slots[int(slot)] = None
        fields = from_json(record.value, "checkpoint")
        # Format 1 has the time of only one clock. A bridge writes the timestamp 0, and the cluster must replace it.
        if "running_ms" not in fields or record.timestamp_ms <= 0:
            return
        ends = tuple(get(fields, "ends", list))
        if not all(type(end) is int and 0 <= end < 2**63 for end in ends):
            raise UplinkMessageError("ends is not a list of offsets")
        time = Moment(record.timestamp_ms, self._learn_time(fields, monotonic_ms))
        slots[int(slot)] = Checkpoint(get(fields, "topic_id", str), ends, time)

    def _learn_time(self, fields: dict[str, Any], monotonic_ms: int) -> int:
        running_ms: int = get(fields, "running_ms", int, 0)
        if not 0 <= running_ms < 2**53:
            raise UplinkMessageError("running_ms is not a duration")
        self._running_ms = max(self.running_ms(monotonic_ms), running_ms)
        return running_ms

    def distrust(self, stream: Retained, ends: Mapping[int, int], now: Moment) -> str:
        """Drop all checkpoints of a stream if time or an offset has gone backwards. Return which, or an empty string.

        `ends` must have been read after the checkpoints. A partition without a leader may be missing from it.
        """
        known = self._of(stream).values()
        back_ms = max((one.time.cluster_ms - now.cluster_ms for one in known), default=0)
        if back_ms > max(SKEW_MS_MIN, stream.interval_ms()):
            reason = f"the cluster's clock has gone back by at least {back_ms // 1000} s"
        elif any(ends.get(partition, end) < end for one in known for partition, end in enumerate(one.ends)):
            reason = "the end offset of a partition has gone back"  # so new records get offsets that are covered
        else:
            return ""
        self._slots[stream.name] = dict.fromkeys(self._slots[stream.name])
        return reason

    def checkpoint(self, stream: Retained, ends: Mapping[int, int], now: Moment) -> dict[str, bytes | None]:
        """Return the records that note these end offsets if that is due, and that delete untrusted checkpoints."""
        known = self._of(stream)
        records: dict[str, bytes | None] = {
            f"{stream.name}/{slot}": None for slot in self._slots.get(stream.name, ()) if slot not in known
        }
        ordered = sorted((one.time.running_ms, slot) for slot, one in known.items())
        if ordered and now.running_ms - ordered[-1][0] < stream.interval_ms():
            return records
        newest = dict(enumerate(known[ordered[-1][1]].ends)) if ordered else {}
        offsets = [ends.get(partition, newest.get(partition, 0)) for partition in range(stream.partitions)]
        if any(offset > newest.get(partition, 0) for partition, offset in enumerate(offsets)):
            is_covered = len(ordered) > 1 and _is_spent(known[ordered[1][1]], stream, now)
            slot = ordered[0][1] if is_covered else _free_slot(ordered)
            value = {"topic_id": stream.topic_id, "ends": offsets, "running_ms": now.running_ms}
            records[f"{stream.name}/{slot}"] = to_json(value)
        return records

    def expired(self, stream: Retained, now: Moment) -> dict[int, int]:
        """Return for each partition the offset below which all records may be deleted, unless that is 0."""
        offsets: dict[int, int] = {}
        for one in self._of(stream).values():
            for partition, end in enumerate(_deletable(one, stream, now)):
                if end > offsets.get(partition, 0):
                    offsets[partition] = end
        return offsets

    def to_delete(
        self, stream: Retained, now: Moment, ends: Mapping[int, int], deleted: Mapping[str, Mapping[int, int]]
    ) -> dict[int, int]:
        """Return the offsets for DeleteRecords, except those that are `deleted` already for this topic id.

        A partition that is missing from `ends` is left alone, because it may have been truncated.
        """
        done, expired = deleted.get(stream.topic_id, {}), self.expired(stream, now)
        return {index: end for index, end in expired.items() if index in ends and end != done.get(index)}

    def _of(self, stream: Retained) -> dict[int, Checkpoint]:
        """A checkpoint of an earlier topic with this name, or one that was mirrored from another cluster, is void."""
        slots = self._slots.get(stream.name, {})
        return {slot: one for slot, one in slots.items() if one is not None and one.topic_id == stream.topic_id}


def _deletable(checkpoint: Checkpoint, stream: Retained, now: Moment) -> tuple[int, ...]:
    """Return the offset of each partition up to which a checkpoint lets records go. It has none until it expires."""
    then, ends = checkpoint.time, checkpoint.ends[: stream.partitions]
    overdue_ms = min(now.cluster_ms - then.cluster_ms, now.running_ms - then.running_ms) - stream.retention_ms
    if overdue_ms >= KAFKA_WAIT_MS_MAX:
        return ends
    return tuple(min(end, stream.held.get(index, end)) for index, end in enumerate(ends)) if overdue_ms >= 0 else ()


def _is_spent(checkpoint: Checkpoint, stream: Retained, now: Moment) -> bool:
    """Whether all records of a checkpoint may go, so that no earlier one is needed."""
    return _deletable(checkpoint, stream, now) == checkpoint.ends[: stream.partitions]


def _free_slot(ordered: list[tuple[int, int]]) -> int:
    """Choose a slot, given the time and the slot of each checkpoint, oldest first."""
    if unused := set(range(SLOTS)) - {slot for _, slot in ordered}:
        return min(unused)
    # The retention was raised, or waits for a sink. Give up the checkpoint whose neighbours are closest to each other.
    # The checkpoints then stay evenly spread, and the oldest one reaches the bound of the wait.
    return min((ordered[at + 1][0] - ordered[at - 1][0], ordered[at][1]) for at in range(1, len(ordered) - 1))[1]

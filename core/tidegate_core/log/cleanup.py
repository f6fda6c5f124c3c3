"""Decides which segments and records a log loses to retention, compaction and erasure. It does no I/O.

Retention deletes whole segments from the start of the log. A segment's age counts from its last append, because record
timestamps may be weeks old after an edge's outage, or wrong if a device's clock is.

Compaction keeps the last record of each key. A tombstone (null value) can't go together with the values that it
deletes, because a reader that has seen one of those values would keep it forever. So each round records how far it has
compacted and when, and a tombstone goes `delete.retention.ms` after the round that first kept it. For example, with
the records 0: a=1, 1: b=1, 2: a=null and 3: b=2, a round at noon removes 0 and 1 and records the offset 4. With a
`delete.retention.ms` of one hour, a round at 12:30 keeps the tombstone 2, and a round at 13:00 removes it.

Nothing that is uncommitted causes a deletion, because a new leader may truncate it.
"""

import hashlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass
from itertools import takewhile
from typing import Final, NamedTuple

from tidegate_core.log.config import UNLIMITED, LogConfig
from tidegate_core.log.segment import OFFSET_DELTA_MAX, OFFSET_ZERO, Segment
from tidegate_runtime.enrolment.erasure import Erasure, site_of
from tidegate_wire.identifiers import Offset, ProducerId
from tidegate_wire.records import BatchHeader, Record

KEY_BYTES_MAX: Final = 32
"""Longer keys are mapped by their hash."""

_ROUNDS_KEPT: Final = 64
"""Roughly how many rounds are remembered per `delete.retention.ms`.

A tombstone outlives its time by at most that fraction.
"""

# --- retention


def retention_start(
    segments: Sequence[Segment], config: LogConfig, committed: Offset, now_ms: int, held: Offset | None = None
) -> Offset:
    """Return the offset below which retention deletes, or 0. The last segment is the active one.

    From `held` on, age deletes nothing, because a sink has yet to copy the records. A limit on size still applies.
    """
    start, newer_bytes = OFFSET_ZERO, sum(segment.size_bytes for segment in segments)
    for segment in segments if config.deletes else ():
        newer_bytes -= segment.size_bytes
        is_old = 0 <= config.retention_ms < now_ms - segment.last_append_ms
        is_old = is_old and (held is None or segment.end_offset <= held)
        if segment is segments[-1]:
            has_expired = is_old and segment.size_bytes > 0
        else:
            has_expired = is_old or 0 <= config.retention_bytes <= newer_bytes
        if segment.end_offset > committed or not has_expired:
            break
        start = segment.end_offset
    return start


def bytes_from(segments: Iterable[Segment], offset: Offset) -> int:
    """Estimate the size of the records from an offset on, as if all records of a segment were equally large."""
    return sum(
        one.size_bytes * (one.end_offset - max(offset, one.base_offset)) // (one.end_offset - one.base_offset)
        for one in segments
        if one.end_offset > max(offset, one.base_offset)
    )


def removable_segments(
    segments: Sequence[Segment], *, log_start: Offset, recovery_offset: Offset, snapshot_offset: Offset
) -> list[Segment]:
    """Return the closed segments that neither a reader, nor recovery, nor rebuilding the producers needs."""
    end = min(log_start, recovery_offset, snapshot_offset)
    return [segment for segment in segments[:-1] if segment.end_offset <= end]


# --- compaction


@dataclass(frozen=True, slots=True)
class CompactionState:
    """How far a log was compacted, and when; the file `compaction`."""

    cleaned_to: Offset = OFFSET_ZERO
    rounds: tuple[tuple[Offset, int], ...] = ()
    """For each round, the offset up to which it compacted and when it ended (by the node's `RunningClock`), oldest
    first.
    """
    tombstones_removed_to: Offset = Offset(-1)  # noqa: RUF009  # a NewType is an int
    """The highest offset of a tombstone that a round removed, or was about to; -1 for none."""

    def tombstones_end(self, delete_retention_ms: int, now_ms: int) -> Offset:
        """Tombstones below this offset were kept for long enough."""
        return max(
            (offset for offset, time_ms in self.rounds if time_ms + delete_retention_ms <= now_ms), default=OFFSET_ZERO
        )

    def after_round(self, cleaned_to: Offset, delete_retention_ms: int, now_ms: int) -> CompactionState:
        """Return the state after a round that compacted up to `cleaned_to`, without redundant older rounds."""
        settled = self.tombstones_end(delete_retention_ms, now_ms)
        rounds = [item for item in self.rounds if item[0] >= settled]
        if len(rounds) > 1 and rounds[-1][1] - rounds[-2][1] < delete_retention_ms // _ROUNDS_KEPT:
            rounds.pop()  # this delays the removal of its tombstones, and never hastens it
        return CompactionState(cleaned_to, (*rounds, (cleaned_to, now_ms)), self.tombstones_removed_to)

    def dirty(self, segments: Iterable[Segment]) -> list[Segment]:
        """Return the segments with records that no round has compacted."""
        return [segment for segment in segments if segment.end_offset > self.cleaned_to]


def segments_to_compact(
    settled: Sequence[Segment], config: LogConfig, state: CompactionState, committed: Offset, now_ms: int
) -> list[Segment]:
    """Return the segments of the next round, or none unless enough of them is dirty or a dirty one is overdue."""

    def is_ready(segment: Segment) -> bool:
        is_young = config.min_compaction_lag_ms and now_ms - segment.last_append_ms < config.min_compaction_lag_ms
        return not is_young and segment.end_offset <= committed

    segments = list(takewhile(is_ready, settled))
    dirty = state.dirty(segments)
    dirty_bytes = sum(segment.size_bytes for segment in dirty)
    is_enough = dirty_bytes >= config.min_cleanable_dirty_ratio * sum(segment.size_bytes for segment in segments)
    is_overdue = any(now_ms - segment.last_append_ms >= config.compaction_due_ms for segment in dirty)
    return segments if dirty_bytes and (is_enough or is_overdue) else []


def merged_groups(segments: Iterable[Segment], config: LogConfig, cleaned_to: Offset) -> Iterator[list[Segment]]:
    """Yield the runs of segments that each become one segment, up to the one that contains `cleaned_to`.

    A merged segment takes the age of its newest part. So with retention by age, a run stays within one `roll_ms`.
    """
    period_ms = config.deletes and config.retention_ms != UNLIMITED and config.roll_ms
    group: list[Segment] = []
    for segment in takewhile(lambda segment: segment.base_offset < cleaned_to, segments):
        if group and (
            sum(member.size_bytes for member in group) + segment.size_bytes > config.roll_bytes
            or segment.end_offset - group[0].base_offset > OFFSET_DELTA_MAX
            or (period_ms and segment.last_append_ms // period_ms != group[0].last_append_ms // period_ms)
        ):
            yield group
            group = []
        group.append(segment)
    if group:
        yield group


class StoredRecord(NamedTuple):
    """A record as its batch holds it."""

    offset: Offset
    timestamp_ms: int
    key: bytes | None
    is_tombstone: bool
    encoded: bytes
    """The whole encoded record, including its length."""


class OffsetMap:
    """The last offset of each key in the dirty segments, from which one round of compaction decides what it keeps."""

    def __init__(
        self, state: CompactionState, tombstones_end: Offset, last_offsets: Mapping[ProducerId, Offset]
    ) -> None:
        """`last_offsets` has the last offset of each producer's last batch."""
        self._tombstones_end = tombstones_end
        self._last_offsets = last_offsets
        self._latest: dict[bytes, Offset] = {}
        self.cleaned_to = state.cleaned_to
        """The offset up to which keys were mapped. Later records are kept."""
        self.tombstones_removed_to = state.tombstones_removed_to
        """The highest offset of a tombstone that this round or an earlier one removed."""

    def fill(self, batches: Iterable[tuple[BatchHeader, Iterable[StoredRecord]]], end: Offset, keys_max: int) -> None:
        """Map the keys of the batches before `end`, but of no further batch once there are `keys_max` keys."""
        for header, records in batches:
            if len(self._latest) >= keys_max:
                end = header.base_offset
                break
            if not header.is_control and header.last_offset >= self.cleaned_to:
                self._latest |= {_mapped(record.key): record.offset for record in records if record.key is not None}
        self.cleaned_to = end

    def may_change(self, header: BatchHeader) -> bool:
        """Whether the round may remove records of a batch."""
        return not header.is_control and header.base_offset < self.cleaned_to

    def keeps(self, record: StoredRecord) -> bool:
        """Whether a record stays. One without a key is from before the topic was compacted."""
        if record.key is None or record.offset >= self.cleaned_to:
            return True
        if self._latest.get(_mapped(record.key), record.offset) > record.offset:
            return False
        if record.is_tombstone and record.offset < self._tombstones_end:
            self.tombstones_removed_to = max(self.tombstones_removed_to, record.offset)
            return False
        return True

    def keeps_batch(self, compacted: BatchHeader) -> bool:
        """Whether a compacted batch stays. A producer's last one stays even if empty, for its sequence number."""
        return compacted.record_count > 0 or self._last_offsets.get(compacted.producer_id) == compacted.last_offset


def _mapped(key: bytes) -> bytes:
    """A hash gets a further byte, so that it equals no key that is mapped as it is."""
    return key if len(key) <= KEY_BYTES_MAX else b"#" + hashlib.blake2b(key, digest_size=KEY_BYTES_MAX).digest()


# --- erasure


def due_erasures(erasures: Iterable[Erasure], partition: int, committed: int) -> set[Erasure]:
    """Return the erasures whose events are all committed. Like their ends, `committed` is a client offset."""
    return {erasure for erasure in erasures if erasure.end_in(partition) <= committed}


class ErasurePlan(NamedTuple):
    """The erasures that a partition has yet to carry out."""

    sites: list[str]
    ends: dict[bytes, Offset]
    """For each site, the log offset before which its events go."""

    def segments(self, segments: Iterable[Segment]) -> list[Segment]:
        """Return the segments that may have such events."""
        end = max(self.ends.values(), default=OFFSET_ZERO)
        return [segment for segment in segments if segment.size_bytes and segment.base_offset < end]

    def erases(self, record: Record) -> bool:
        """Whether a record goes."""
        return record.offset < self.ends.get(site_of(record.headers), OFFSET_ZERO)


def plan_erasure(due: Set[Erasure], done: Set[Erasure], partition: int, to_log: Callable[[int], Offset]) -> ErasurePlan:
    """If a site was removed twice, its later end counts. `to_log` turns a client offset into a log offset."""
    new = sorted((erasure.end_in(partition), erasure.site) for erasure in due - done)
    return ErasurePlan([site for _, site in new], {site.encode(): to_log(end) for end, site in new if end})

"""Defines the event log's in-memory state, statistics and limits."""

import json
import sqlite3
from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from operator import attrgetter
from typing import Any, Final, Literal, NamedTuple, get_args

from crc32c import crc32c

from tidegate_edge.event_log.batches import BATCH_FIELDS, BatchSetPlan, RecordedBatch
from tidegate_edge.event_log.event import NO_ROWS, Damage, Rows
from tidegate_edge.event_log.resend.receipts import NO_RECEIPTS, Receipts
from tidegate_edge.event_log.resend.repair_state import NO_REPAIR, Repair
from tidegate_edge.stream_policy import DEFAULT_POLICY, StreamPolicy, WhenFull
from tidegate_runtime.observability.metric import COUNT_BOUNDS, Histogram
from tidegate_wire.identifiers import EventSequence, ProducerEpoch, ProducerId
from tidegate_wire.uplink.resumption import Epoch

LossReason = Literal["backlog_full", "refused", "too_large", "damaged", "expired", "rate_limit", "crash", "core"]

_MIB = 1024 * 1024
_FIRST: Final = EventSequence(1)


@dataclass(frozen=True, slots=True, kw_only=True)
class LogLimits:
    """The event log's limits. One group of events may exceed a limit."""

    backlog_bytes_max: int = 8 * 1024 * _MIB
    """The bytes of the database pages that events use, without the broker's tables. 8 GiB holds weeks of a busy site,
    and fits the smallest common SD card (16 GB).
    """
    backlog_events_max: int | None = None
    when_full: WhenFull = "refuse"
    """With `refuse`, appends wait, so devices get no acknowledgement.

    With `drop_oldest`, the oldest events that are not in flight are dropped, with a loss record.
    """
    policies: Mapping[str, StreamPolicy] = field(default_factory=dict)
    """The policies by stream."""
    disk_free_bytes_min: int = 128 * _MIB
    """Appends wait while the file system has less free space than this.

    It leaves room for the write-ahead log and for other programs.
    """
    reserve_bytes: int = 16 * _MIB
    """The size of a file that is deleted when the disk fills up anyway, so that acknowledged events can still be freed.

    It exceeds the usual size of the write-ahead log (`CHECKPOINT_BYTES`).
    """
    refused_bytes_max: int = 16 * _MIB
    """The most bytes of refused batches that are kept for the operator. The oldest are deleted first."""
    write_bytes_per_day: int = 0
    """The operator's write budget (see `wear`), or 0 for none."""
    commit_interval_ms_max: int = 200
    """The longest that a commit may be delayed for the write budget."""
    wal_bytes_max: int = 64 * _MIB
    """Beyond this size of the write-ahead log, the writer waits for readers, so that it can restart the write-ahead
    log.
    """

    def policy(self, stream: str) -> StreamPolicy:
        """The policy of any stream."""
        return self.policies.get(stream, DEFAULT_POLICY)

    def drops(self, stream: str) -> bool:
        """Whether the stream gives up its oldest events at a limit."""
        return (self.policy(stream).when_full or self.when_full) == "drop_oldest"


@dataclass(slots=True)
class StreamState:
    """The state of one stream. A transaction copies it before changing it, so that snapshots stay unchanged."""

    queue: int
    name: str
    next_sequence: EventSequence = _FIRST
    first_unbatched: EventSequence = _FIRST
    """The first unbatched event. All batched events precede it."""
    events: int = 0
    """The number of events in the stream's backlog."""
    batches: tuple[RecordedBatch, ...] = ()
    """The unsettled batches, in the order in which they were built."""
    plan: BatchSetPlan | None = None
    is_batch_set_implied: bool = False
    """Whether the stored plan covers exactly the events that are unbatched now."""
    last_batch_sets: tuple[int, ...] = ()
    """The numbers of the last `BATCH_SETS_RECOGNISED - 1` batch sets, settled or not."""
    head: Rows = field(default_factory=lambda: NO_ROWS)
    """The newest events, up to `next_sequence`, that are not in a table of runs yet. The oldest may be kept ones."""
    planned: Rows = field(default_factory=lambda: NO_ROWS)
    """The events appended under the plan, while they are few, so that batching need not read them from the file."""
    settled: tuple[tuple[int, int], ...] = ()
    """The ranges that were settled since the last transaction. The next one removes those above `first_kept`."""
    swept: int = 0
    stored_last: int = 0
    """The tables have rows that end above `swept`, up to here."""
    stored_bytes: int | None = None
    """The size of the rows that end at `weighed_from` or later. It is only counted where a limit depends on it."""
    weighed_from: int = 0
    """`first_kept` as of the last transaction."""
    event_bytes: int = 0
    """The mean size of the backlog's events."""
    delivered_last: int = 0
    """The highest sequence that the core has ever acknowledged. Events up to here never change, even after a rewind."""
    kept_events: int = 0
    """The number of delivered events that are kept (see `kept`). They are not part of `events`."""
    kept_from: int = 0
    """`first_delivered`, while there are kept events."""
    aside_last: int = 0
    """The highest sequence in `runs_N_aside`, or 0."""
    receipts: Receipts = NO_RECEIPTS
    repair: Repair = NO_REPAIR
    loaded_marks: list[list[int]] | None = None
    """`Receipts.fresh_marks` as the stored state had them, for `acknowledged.load`."""
    confirmed_ms: int = 0
    """The steady time of the core's confirmation that was saved with `delivery_marks`."""
    delivery_marks: tuple[tuple[int, int], ...] = ()
    """Pairs of a steady time and a sequence, oldest first. The events before that sequence were delivered by then."""

    @classmethod
    def of(cls, queue: int, name: str, text: str, crc: int) -> StreamState:
        """Decode what `row` returned.

        Raises:
            Damage: the row is corrupted.
        """
        if crc != crc32c(f"{name}{text}".encode()):
            raise Damage(f"the checksum of the state of {name} is wrong")
        stored = json.loads(text)
        batches = tuple(RecordedBatch.of(name, values) for values in stored.get("batches", ()))
        self = cls(queue, name, stored["next"], stored.get("uncut", stored["kept"]), stored["events"], batches)
        self.stored_bytes, self.weighed_from = stored.get("bytes", stored.get("size")), self.first_kept
        # A version that keeps no delivered events leaves this out whenever it changes the stream.
        delivered = stored.get("delivered", (self.first_kept - 1, 0, 0, 0))
        self.delivered_last, self.kept_events, self.kept_from, self.event_bytes = delivered
        self.loaded_marks = stored.get("marks")
        if "plan" in stored:
            producer_id, epoch, device_partitions, partition, *bases = stored["plan"]
            self.plan = BatchSetPlan(producer_id, epoch, device_partitions, partition, dict(bases))
            self.is_batch_set_implied = True
        return self

    def row(self) -> tuple[int, str, str, int]:
        """Return the row for the tables: queue, name, state and checksum."""
        text = f'{{"next":{self.next_sequence},"events":{self.events},"kept":{self.first_kept}'
        if self.batches:
            text += f',"uncut":{self.first_unbatched},"batches":{_numbers([*map(_batch_values, self.batches)])}'
        if self.plan is not None and self.is_batch_set_implied:
            text += f',"plan":{_numbers([*self.plan[:4], *self.plan.base_sequences.items()])}'
        if self.delivered_last or self.first_kept > _FIRST:
            text += f',"delivered":[{self.delivered_last},{self.kept_events},{self.kept_from},{self.event_bytes}]'
        if self.receipts.is_stored:
            text += f',"marks":{_numbers([*self.receipts.fresh_marks])}'
        if self.stored_bytes is not None:
            key = "size" if self.kept_events else "bytes"  # 0.3.0 would subtract the kept runs from `bytes`
            text += f',"{key}":{self.stored_bytes:13}'  # a fixed width, because it changes while the head is fitted
        text += "}"
        return self.queue, self.name, text, crc32c(f"{self.name}{text}".encode())

    def copy(self) -> StreamState:
        """Return a copy that can be changed."""
        return StreamState(*_stream_values(self))

    @property
    def unbatched(self) -> int:
        """The number of events from `first_unbatched` on."""
        return self.events - sum([batch.record_count for batch in self.batches]) if self.batches else self.events

    @property
    def size_bytes(self) -> int:
        """What counts against the stream's own `backlog_bytes_max`."""
        size_bytes = (self.stored_bytes or 0) + self.backlog_head.size_bytes
        return size_bytes * self.new_events // self.events if self.repair.noticed_ms and self.events else size_bytes

    @property
    def new_events(self) -> int:
        """The backlog without the events that a rewind has added. Those had fitted before, so no limit counts them."""
        repair = self.repair
        rewound = repair.rewinding.events if repair.rewinding else 0
        return max(0, self.events - rewound - (repair.waiting if self.first_kept <= repair.last else 0))

    @property
    def current_repair(self) -> Repair:
        """The repair, in which events that have left the log without being resent count as lost."""
        return self.repair.as_of(self.first_delivered, self.first_kept)

    @property
    def backlog_head(self) -> Rows:
        """The events in the head that are not delivered."""
        return self.head.between(self.first_kept, self.next_sequence)

    @property
    def first_delivered(self) -> int:
        """The lowest sequence that may still be kept. Every row from here to below `first_kept` was acknowledged."""
        return self.kept_from if self.kept_events else self.first_kept

    @property
    def first_kept(self) -> int:
        """The lowest sequence that may still be in the backlog."""
        return min(self.batches[0].first_sequence, self.first_unbatched) if self.batches else self.first_unbatched

    @property
    def first_in_head(self) -> int:
        """Events from here on are read from memory."""
        return self.next_sequence - len(self.head.bodies)

    def may_imply_batch_set(self) -> bool:
        """Whether a restart could treat the unbatched events as the next batch set."""
        if self.plan is None or not self.plan.is_open or not self.unbatched:
            return False
        return not self.batches or self.batches[0].cut in self.last_batch_sets


@dataclass(frozen=True, slots=True)
class CommitStats:
    """Transactions since the log was opened; owned by the event loop's thread."""

    seconds: Histogram = field(default_factory=Histogram)
    """The duration of each transaction, including its syncs."""
    events: Histogram = field(default_factory=lambda: Histogram(COUNT_BOUNDS))
    """The number of events in each transaction that stored any."""


class HeldProducer(NamedTuple):
    """A producer id that the edge took."""

    producer_id: ProducerId
    producer_epoch: ProducerEpoch
    cluster: str
    """The id of the cluster in which the producer id is valid. It is empty if the bridge named none."""


class ClockSpan(NamedTuple):
    """A period in which the wall clock did not jump; see `backlog_clock`."""

    start_ms: int
    """When the span began, by the steady clock."""
    wall_ahead_ms: int
    """Wall clock minus steady clock."""
    first_sequences: Mapping[str, int]
    """The first sequence that each stream stored in it. Streams that were empty at its start are left out."""
    boot_id: str = ""
    correction_ms: int | None = None
    """What has to be added to its wall-clock times (`clock_repair`); None while the true time is unknown."""

    def is_same(self, other: ClockSpan) -> bool:
        """Whether both describe the same period, whatever has been learned about it since."""
        return (self.start_ms, self.wall_ahead_ms, self.boot_id) == (other.start_ms, other.wall_ahead_ms, other.boot_id)


@dataclass(slots=True)
class LogStats:
    """An immutable snapshot of the log's state, for other components."""

    streams: dict[str, StreamState] = field(default_factory=dict)
    file_bytes: int = 0
    """The bytes of the database pages that are in use."""
    host_bytes: int = 0
    """The part of `file_bytes` that the broker's tables use. They have limits of their own."""
    lost_events: int = 0
    """The events in all loss records since the log was created."""
    unstored_events: int = 0
    """The part of `lost_events` that did not leave the backlog as lost: it was never stored, or was delivered."""
    losses: Mapping[LossReason, int] = field(default_factory=lambda: dict.fromkeys(get_args(LossReason), 0))
    """The events that were lost since the log was opened, by cause."""
    lost_through: Mapping[str, int] = field(default_factory=dict)
    """The highest sequence that each stream has lost since the log was opened."""
    producer: HeldProducer | None = None
    """The producer id that was taken last."""
    epochs: Mapping[str, tuple[Epoch, ...]] = field(default_factory=dict)
    """Each stream's epochs, oldest first (see `epochs`)."""
    clock_spans: tuple[ClockSpan, ...] = ()
    """The clock spans, oldest first."""

    @property
    def log_bytes(self) -> int:
        """The bytes of the pages that the backlog and the kept events use together."""
        return max(0, self.file_bytes - self.host_bytes)

    @property
    def used_bytes(self) -> int:
        """The backlog's size, which counts against `backlog_bytes_max`.

        Kept events share pages with the backlog, so it is an estimate while there are any. No limit applies then.
        """
        if not self.kept_events:
            return self.log_bytes
        return min(self.log_bytes, sum([stream.events * stream.event_bytes for stream in self.streams.values()]))

    @property
    def kept_bytes(self) -> int:
        """The bytes that the kept events use."""
        return self.log_bytes - self.used_bytes

    @property
    def kept_events(self) -> int:
        """Delivered events that are kept."""
        return sum([stream.kept_events for stream in self.streams.values()])

    @property
    def events(self) -> int:
        """Events in the backlog."""
        return sum(stream.events for stream in self.streams.values())

    @property
    def all_lost_events(self) -> int:
        """`lost_events`, and the events that were deleted while their resend was withheld."""
        return self.lost_events + sum(stream.current_repair.given_up for stream in self.streams.values())

    @property
    def new_events(self) -> int:
        """What counts against `backlog_events_max`."""
        return sum(stream.new_events for stream in self.streams.values())


@dataclass(slots=True)
class LogState(LogStats):
    """Everything that the writer knows without reading the file."""

    page_bytes: int = 0
    free_bytes: int = 0
    """The bytes of the free pages in the database."""
    next_batch: int = 1
    implies_batch_sets: bool = False
    """Whether batch sets may be implied.

    It is true from taking a producer id until one of its batches is not stored, or the log is closed.
    """
    head: Mapping[str, tuple[int, str, str, int]] = field(default_factory=dict)
    """The rows of the streams that are in the table `head`."""
    notes: bytes = b""
    """The notes in the head, each preceded by its length."""
    unwritten: frozenset[str] = frozenset()
    """Streams that have changed since the last transaction."""
    unwritten_meta: Mapping[str, str] = field(default_factory=dict)
    """Rows of `meta` that are written with the next change of a stream."""
    clock_saved_ms: int | None = None
    """When the steady clock was last saved; None if the spans have changed since."""

    @classmethod
    def of(cls, meta: Mapping[str, Any], page_bytes: int) -> LogState:
        """Build the state from the table `meta`, without any streams yet."""
        self = cls(page_bytes=page_bytes, host_bytes=meta.get("host_bytes", 0))
        self.lost_events, self.unstored_events = meta.get("lost_events", 0), meta.get("unstored_events", 0)
        if "producer_id" in meta:
            self.producer = HeldProducer(
                meta["producer_id"], meta.get("producer_epoch", 0), str(meta.get("producer_cluster", ""))
            )
        return self

    def copy(self) -> LogState:
        """Return a copy that can be changed. It shares its streams with the original until they are copied too."""
        state = LogState(*_log_values(self))
        state.streams = self.streams.copy()
        return state

    def store_meta(self, key: str, value: object) -> None:
        """Have a value written to `meta` together with the next change of a stream."""
        self.unwritten_meta = {**self.unwritten_meta, key: meta_text(value)}

    @property
    def batches(self) -> list[RecordedBatch]:
        """Return the unsettled batches of all streams."""
        return [batch for stream in self.streams.values() for batch in stream.batches]


def meta_text(value: object) -> str:
    """A value for the table `meta`: JSON after its checksum."""
    text = json.dumps(value, separators=(",", ":"))
    return f"{crc32c(text.encode())} {text}"


def stored_meta(connection: sqlite3.Connection, key: str) -> list[Any]:
    """The list that was stored as `meta_text`; empty if it is missing or damaged."""
    row = connection.execute("SELECT CAST(value AS BLOB) FROM meta WHERE key = ?", (key,)).fetchone()
    crc, _, text = ((row and row[0]) or b"").partition(b" ")
    return list(json.loads(text)) if text and crc == b"%d" % crc32c(text) else []


def _numbers(values: list[object]) -> str:
    """Integers and tuples of several, as JSON, without making an encoder for each commit."""
    return str(values).replace("(", "[").replace(")", "]").replace(" ", "")


_batch_values: Final = attrgetter(*BATCH_FIELDS)
_stream_values: Final = attrgetter(*(one.name for one in fields(StreamState)))
_log_values: Final = attrgetter(*(one.name for one in fields(LogState)))

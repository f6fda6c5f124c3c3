"""Tracks how far each producer has written, so that an edge restored from a backup can resume (ADR 0030). No I/O.

The progress is part of the producer's record in `tidegate.producers`, which is rewritten periodically. If the record
lags, an event may be duplicated. If it were ahead, events would be lost. So the bridge checks that the core still has a
producer's last batch before an edge drops anything.

The records also show which producer ids an edge has finished with. In a large fleet those are deleted (ADR 0004).
"""

import sys
import zlib
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice
from typing import Final, Self

from tidegate_bridge.uplink.batch_checks import CheckedBatch
from tidegate_runtime.backoff import Backoff
from tidegate_wire.uplink.json_fields import UplinkMessageError, from_json, get, to_json
from tidegate_wire.uplink.resumption import OPEN_END, Mark, Reach, read_epochs, read_row

RECORDS_OF_EDGE_MAX: Final = 400
"""How many of an edge's newest producers are remembered, in a fleet of any size. Older ids are retired."""

TABLE_BYTES_MAX: Final = 64 * 1024 * 1024
TABLE_BYTES_PER_EDGE: Final = 4 * 1024
"""The limit for all records, of about 350 bytes each, is the first number, plus the second for each edge.

At the limit, a new record replaces its edge's oldest.
"""

EDGE_BYTES_MAX: Final = 512 * 1024
"""One edge's share of the table. Beyond it, each new record of that edge replaces its oldest."""

FLEET_RECORDS: Final = 50_000
SUCCESSORS_MIN: Final = 5
"""A producer id is retired once the edge has used its share of `FLEET_RECORDS` later ids, and at least this many.

Two later ids show that the edge has no batch of it left. The others serve an edge that is restored from a backup.
"""

WRITE_INTERVAL_S: Final = Backoff(first=1.0, longest=3_600.0)
"""The interval between writes of a producer's record, which doubles each time."""


@dataclass(slots=True)
class ProducerRecord:
    """The value of a record of `tidegate.producers`."""

    edge: str
    issued_ms: int
    cluster: str = ""
    streams: dict[str, Reach] = field(default_factory=dict)
    """Empty for an edge that names no epochs."""

    def encode(self) -> bytes:
        """As JSON."""
        streams = {
            name: [*reach[:2], [[partition, *mark] for partition, mark in reach.marks.items()], reach.topic_id]
            + ([reach.floors] if reach.floors else [])
            for name, reach in self.streams.items()
        }
        progress = {"cluster": self.cluster, "streams": streams} if streams else {}
        return to_json({"edge": self.edge, "issued_ms": self.issued_ms, **progress})

    @classmethod
    def decode(cls, value: bytes) -> Self:
        """Read a value.

        Raises:
            UplinkMessageError: it is not a producer record.
        """
        fields = from_json(value, "producer")
        self = cls(get(fields, "edge", str), get(fields, "issued_ms", int), get(fields, "cluster", str, ""))
        for name, row in get(fields, "streams", dict, {}).items():
            epochs, partitions, rows = read_row(row, list, int, list)
            marks = {partition: Mark(*mark) for partition, *mark in (read_row(one, int, int, int) for one in rows)}
            (topic_id,) = read_row(row[3:] or [""], str)
            (offsets,) = read_row(row[4:] or [[]], list)
            floors = tuple(read_row(offsets, *[int] * len(offsets)))
            self.streams[name] = Reach(read_epochs(epochs), partitions, marks, topic_id, floors)
        return self

    def succeeds(self, other: ProducerRecord) -> bool:
        """Whether this id was issued after the other one, and for all of its streams."""
        return self.issued_ms > other.issued_ms and self.streams.keys() >= other.streams.keys()

    def advance(self, stream: str, partition: int, mark: Mark) -> None:
        """The core has acknowledged that event."""
        reach = self.streams.get(stream)
        if reach is not None and mark.sequence > reach.marks.get(partition, Mark(0, None)).sequence:
            self.streams[stream] = reach._replace(marks={**reach.marks, partition: mark})


@dataclass(slots=True)
class _Writing:
    """An edge's producer, whose batches pass this bridge."""

    producer_id: int
    write_after_s: float = WRITE_INTERVAL_S.first
    due_s: float | None = None
    """When the producer's record is due to be written, or None if it is up to date."""
    marks: dict[tuple[str, int], Mark] = field(default_factory=dict)
    """By stream and partition, the progress that is not in its record yet."""


class _Packer:
    """Deflates records to a quarter. They differ little, so the first one serves as the dictionary."""

    _WINDOW_BITS = -10

    def __init__(self) -> None:
        self._first = b""

    def pack(self, value: bytes) -> bytes:
        self._first = self._first or value
        deflater = zlib.compressobj(wbits=self._WINDOW_BITS, memLevel=2, strategy=zlib.Z_FIXED, zdict=self._first)
        return deflater.compress(value) + deflater.flush()

    def unpack(self, packed: bytes) -> bytes:
        return zlib.decompressobj(self._WINDOW_BITS, self._first).decompress(packed)


class ProgressTracker:
    """Collects progress from records and stored batches, and passes updated records to `write(key, value)`."""

    def __init__(self, write: Callable[[str, bytes], object]) -> None:
        self._write = write
        self._records: dict[str, dict[int, bytes]] = {}
        """Packed, because any site can fail over to this bridge, and most never do."""
        self._packer = _Packer()
        self._records_bytes = 0
        self._writing: dict[str, _Writing] = {}
        self._edge_bytes: dict[str, int] = {}
        self._unwritten: dict[str, None] = {}
        """The edges whose record is due to be written."""

    def learn(self, producer_id: int, value: bytes) -> None:
        """Merge a record that was read or written. Several bridges may each know part of one producer's progress."""
        with suppress(UplinkMessageError):
            fields = from_json(value, "producer")
            if not fields.get("streams"):
                return
            if producer_id not in self._records.get(edge := get(fields, "edge", str), ()):
                self._keep(edge, producer_id, value)  # A starting bridge reads many, so they are decoded when needed.
            elif value != self._value(edge, producer_id):
                self._merge(producer_id, ProducerRecord.decode(value), value)

    def _merge(self, producer_id: int, record: ProducerRecord, value: bytes) -> None:
        known = self._record(record.edge, producer_id)
        if known is not None and known.issued_ms > record.issued_ms:  # a restored core may reissue an id
            return
        if known is not None and known.issued_ms == record.issued_ms:
            read = dict(record.streams)
            for stream, reach in known.streams.items():
                for partition, mark in reach.marks.items():
                    record.advance(stream, partition, mark)
            if record.streams != read:
                value = record.encode()
        elif known is not None:
            self._apply_marks(record.edge)
        self._keep(record.edge, producer_id, value)

    def forget(self, edge: str, producer_id: int) -> None:
        """Drop the record of a retired producer id."""
        if (value := self._value(edge, producer_id)) is not None:
            del self._records[edge][producer_id]
            self._count_bytes(edge, -len(value))

    def edges(self) -> list[str]:
        """Return the edges that have had a record."""
        return list(self._records)

    def topics(self, edges: Iterable[str]) -> set[tuple[str, str]]:
        """Return the name and id of each topic in these edges' newest records."""
        newest = (self._record(edge, next(reversed(ids))) for edge in edges if (ids := self._records.get(edge)))
        return {(name, reach.topic_id) for record in newest if record for name, reach in record.streams.items()}

    def forget_records(self) -> None:
        """Drop all records, because the topic is read again."""
        self._records, self._edge_bytes, self._records_bytes = {}, {}, 0

    def forget_unwritten(self) -> None:
        """Drop the progress that is in no record yet, because the core may have lost its batches."""
        self._writing, self._unwritten = {}, {}

    def finished(self, edge: str, cluster: str) -> list[int]:
        """Return the producer ids that are beyond the edge's share, and that it will not use again.

        An edge asks for a new id only when it has no unacknowledged batch, except in streams that the bridge refuses.
        So a later id counts only if it was issued for all streams of the earlier one. It must also have stored a batch,
        which shows that the edge received it.
        """
        values, share = self._records.get(edge, {}), max(SUCCESSORS_MIN, FLEET_RECORDS // max(1, len(self._records)))
        if len(values) <= share:
            return []
        finished: list[int] = []
        successors: list[ProducerRecord] = []
        for producer_id in reversed(values):  # the most recently written first
            if (record := self._record(edge, producer_id)) is None or record.cluster != cluster:
                continue
            if len(successors) >= share and sum(one.succeeds(record) for one in successors) >= share:
                finished.append(producer_id)
            elif any(reach.marks for reach in record.streams.values()):
                successors.append(record)
        return finished

    def stored(self, batch: CheckedBatch, offset: int | None, now_s: float) -> None:
        """Record that the core has acknowledged a batch. It has no offset if it duplicates an old batch."""
        if offset is None or offset < 0:
            return
        producer_id = batch.header.producer_id
        writing = self._writing.get(batch.edge)
        if writing is None or writing.producer_id != producer_id:
            if producer_id not in self._records.get(batch.edge, ()):
                return
            self._write_down(batch.edge)
            writing = self._writing[batch.edge] = _Writing(producer_id)
        key = batch.stream, batch.partition
        known = writing.marks.get(key, Mark(0, None))
        if known.sequence < batch.last_sequence < OPEN_END // 2:  # a retransmission must not hide a later batch
            writing.marks[key] = Mark(batch.last_sequence, offset)
        if writing.due_s is None:
            writing.due_s = now_s + writing.write_after_s
            self._unwritten[batch.edge] = None

    def write_due(self, now_s: float, is_away: Callable[[str], bool], count_max: int | None = None) -> None:
        """Write the records that are due, and those whose edge has disconnected. Those that waited longest go first."""
        due = (edge for edge in self._unwritten if now_s >= (self._writing[edge].due_s or 0.0) or is_away(edge))
        for edge in list(islice(due, count_max)):
            self._write_down(edge)

    def reaches(self, edge: str, cluster: str) -> dict[str, dict[int, Reach]]:
        """How far the edge has got in that cluster, by stream and producer id."""
        self._write_down(edge)
        found: dict[str, dict[int, Reach]] = {}
        for producer_id in self._records.get(edge, ()):
            record = self._record(edge, producer_id)
            for stream, reach in record.streams.items() if record and record.cluster == cluster else ():
                found.setdefault(stream, {})[producer_id] = reach
        return found

    def reach(self, edge: str, producer_id: int, stream: str, cluster: str) -> Reach | None:
        """How far a producer has got in a stream, if that is known."""
        self._apply_marks(edge)
        record = self._record(edge, producer_id)
        return record.streams.get(stream) if record and record.cluster == cluster else None

    def _write_down(self, edge: str) -> None:
        writing = self._writing.get(edge)
        if writing is not None and writing.due_s is not None:
            self._apply_marks(edge)
            self._unwritten.pop(edge, None)
            writing.due_s, writing.write_after_s = None, WRITE_INTERVAL_S.after(writing.write_after_s)
            if (value := self._value(edge, writing.producer_id)) is not None:
                self._write(str(writing.producer_id), value)

    def _apply_marks(self, edge: str) -> None:
        writing = self._writing.get(edge)
        if writing is None or not writing.marks:
            return
        marks, writing.marks = writing.marks, {}
        if (record := self._record(edge, writing.producer_id)) is not None:
            for (stream, partition), mark in marks.items():
                record.advance(stream, partition, mark)
            self._keep(edge, writing.producer_id, record.encode())

    def _value(self, edge: str, producer_id: int) -> bytes | None:
        packed = self._records.get(edge, {}).get(producer_id)
        return None if packed is None else self._packer.unpack(packed)

    def _record(self, edge: str, producer_id: int) -> ProducerRecord | None:
        """Return None if there is no record, or it is unreadable."""
        value = self._value(edge, producer_id)
        try:
            return None if value is None else ProducerRecord.decode(value)
        except UplinkMessageError:
            return None

    def _keep(self, edge: str, producer_id: int, value: bytes) -> None:
        records = self._records.setdefault(edge := sys.intern(edge), {})
        self.forget(edge, producer_id)
        self._count_bytes(edge, len(value))
        records[producer_id] = self._packer.pack(value)
        is_full = self._records_bytes > TABLE_BYTES_MAX + TABLE_BYTES_PER_EDGE * len(self._records)
        if len(records) > (2 if is_full else RECORDS_OF_EDGE_MAX):
            self._drop_oldest(edge)
        while len(records) > 2 and self._edge_bytes[edge] > EDGE_BYTES_MAX:
            self._drop_oldest(edge)

    def _drop_oldest(self, edge: str) -> None:
        self.forget(edge, next(iter(self._records[edge])))

    def _count_bytes(self, edge: str, size_bytes: int) -> None:
        self._records_bytes += size_bytes
        self._edge_bytes[edge] = self._edge_bytes.get(edge, 0) + size_bytes

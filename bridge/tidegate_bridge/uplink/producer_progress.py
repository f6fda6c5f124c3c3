"""How far each producer of an edge has got: what an edge is told whose log is an older copy (ADR 0030). No I/O.

It stands in the producer's record of `tidegate.producers`, which is written again now and then. A record that lags
says less than is true, so that an event may come twice; nor may it say more, so the core is asked whether it
still has a producer's last batch before an edge drops anything.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, Self

from tidegate_bridge.uplink.batch_checks import CheckedBatch
from tidegate_wire.records import HEADER_BYTES, BatchError
from tidegate_wire.records.compression import decompress
from tidegate_wire.records.reader import RECORDS_BYTES_MAX
from tidegate_wire.records.varint import VARLONG_BYTES_MAX, decode_varint
from tidegate_wire.uplink.event import HEADER_SEQUENCE
from tidegate_wire.uplink.json_fields import UplinkMessageError, from_json, get, to_json
from tidegate_wire.uplink.resumption import OPEN_END, Mark, Reach, read_epochs, read_row

RECORDS_OF_EDGE_MAX: Final = 400
"""The newest producers of an edge that are remembered: two starts a day, for as long as the topic keeps them."""

TABLE_BYTES_MAX: Final = 64 * 1024 * 1024
"""Of all records, some 250 bytes each; beyond it each new one takes the place of its edge's oldest."""

UNREAD_BYTES_MAX: Final = 8 * 1024 * 1024
"""Of the last batches of all partitions. Most are followed by another before anybody asks, and are never unpacked."""

WRITE_AFTER_S_MIN: Final = 1.0
WRITE_AFTER_S_MAX: Final = 3_600.0
"""The time between two writes of a producer's record doubles from the one to the other."""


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
            for name, reach in self.streams.items()
        }
        progress = {"cluster": self.cluster, "streams": streams} if streams else {}
        return to_json({"edge": self.edge, "issued_ms": self.issued_ms, **progress})

    @classmethod
    def decode(cls, value: bytes) -> Self:
        """Read a value.

        Raises:
            UplinkMessageError: it is none of ours.
        """
        fields = from_json(value, "producer")
        self = cls(get(fields, "edge", str), get(fields, "issued_ms", int), get(fields, "cluster", str, ""))
        for name, row in get(fields, "streams", dict, {}).items():
            epochs, partitions, rows = read_row(row, list, int, list)
            marks = {partition: Mark(*mark) for partition, *mark in (read_row(one, int, int, int) for one in rows)}
            (topic_id,) = read_row(row[3:] or [""], str)
            self.streams[name] = Reach(read_epochs(epochs), partitions, marks, topic_id)
        return self

    def advance(self, stream: str, partition: int, mark: Mark) -> None:
        """The core has acknowledged that event."""
        reach = self.streams.get(stream)
        if reach is not None and mark.sequence > reach.marks.get(partition, Mark(0, None)).sequence:
            self.streams[stream] = reach._replace(marks={**reach.marks, partition: mark})


@dataclass(slots=True)
class _Writing:
    """An edge's producer, whose batches pass this bridge."""

    producer_id: int
    write_after_s: float = WRITE_AFTER_S_MIN
    due_s: float | None = None
    """None: its record is written."""
    unread: dict[tuple[str, int], tuple[CheckedBatch, int]] = field(default_factory=dict)
    """By stream and partition, each with its offset."""


class Progress:
    """Told of records and of stored batches; `write(key, value)` is given the records that are to be written."""

    def __init__(self, write: Callable[[str, bytes], object]) -> None:
        self._write = write
        self._records: dict[str, dict[int, bytes]] = {}
        self._records_bytes = 0
        self._writing: dict[str, _Writing] = {}
        self._unread_bytes = 0

    def learn(self, producer_id: int, value: bytes) -> None:
        """A record was read or written. Several bridges may each know a part of one producer's way."""
        try:
            record = ProducerRecord.decode(value)
        except UplinkMessageError:
            return
        if not record.streams:
            return
        known = self._record(record.edge, producer_id)
        if known is not None and known.issued_ms > record.issued_ms:  # a core that was put back gives an id again
            return
        if known is not None and known.issued_ms == record.issued_ms:
            for stream, reach in known.streams.items():
                for partition, mark in reach.marks.items():
                    record.advance(stream, partition, mark)
        elif known is not None:
            self._read_batches(record.edge)
        self._keep(producer_id, record)

    def stored(self, batch: CheckedBatch, offset: int | None, now_s: float) -> None:
        """The core has acknowledged a batch; without an offset, one that it has had for long."""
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
        before, before_offset = writing.unread.get(key, (None, -1))
        if before_offset >= offset:
            self._read_batches(batch.edge)  # one that was sent again must not hide a later one
        elif before is not None:
            self._unread_bytes -= len(before.record_batch)
        writing.unread[key] = batch, offset
        self._unread_bytes += len(batch.record_batch)
        if writing.due_s is None:
            writing.due_s = now_s + writing.write_after_s
        if self._unread_bytes > UNREAD_BYTES_MAX:
            for edge in self._writing:
                self._read_batches(edge)

    def write_due(self, now_s: float, is_away: Callable[[str], bool]) -> None:
        """Have the records written whose time has come, or whose edge has gone."""
        for edge, writing in self._writing.items():
            if writing.due_s is not None and (now_s >= writing.due_s or is_away(edge)):
                self._write_down(edge)

    def reaches(self, edge: str, cluster: str) -> dict[str, dict[int, Reach]]:
        """How far the edge has got in that cluster, by stream and producer id."""
        self._write_down(edge)
        found: dict[str, dict[int, Reach]] = {}
        for producer_id, value in self._records.get(edge, {}).items():
            record = ProducerRecord.decode(value)
            for stream, reach in record.streams.items() if record.cluster == cluster else ():
                found.setdefault(stream, {})[producer_id] = reach
        return found

    def _write_down(self, edge: str) -> None:
        writing = self._writing.get(edge)
        if writing is not None and writing.due_s is not None:
            self._read_batches(edge)
            writing.due_s, writing.write_after_s = None, min(WRITE_AFTER_S_MAX, 2 * writing.write_after_s)
            if (value := self._records[edge].get(writing.producer_id)) is not None:
                self._write(str(writing.producer_id), value)

    def _read_batches(self, edge: str) -> None:
        writing = self._writing.get(edge)
        if writing is None or not writing.unread:
            return
        batches, writing.unread = writing.unread.values(), {}
        self._unread_bytes -= sum(len(batch.record_batch) for batch, _ in batches)
        if (record := self._record(edge, writing.producer_id)) is not None:
            for batch, offset in batches:
                with suppress(BatchError, ValueError):  # not laid out as an edge does it
                    record.advance(batch.stream, batch.partition, Mark(_last_sequence(batch), offset))
            self._keep(writing.producer_id, record)

    def _record(self, edge: str, producer_id: int) -> ProducerRecord | None:
        value = self._records.get(edge, {}).get(producer_id)
        return None if value is None else ProducerRecord.decode(value)

    def _keep(self, producer_id: int, record: ProducerRecord) -> None:
        records, value = self._records.setdefault(record.edge, {}), record.encode()
        self._records_bytes += len(value) - len(records.pop(producer_id, b""))
        records[producer_id] = value
        if len(records) > (RECORDS_OF_EDGE_MAX if self._records_bytes <= TABLE_BYTES_MAX else 2):
            self._records_bytes -= len(records.pop(next(iter(records))))


def _last_sequence(batch: CheckedBatch) -> int:
    """That of the last record, 0 if it has none; the others are stepped over, ten times as fast as they are read."""
    data = bytes(decompress(batch.header.compression, memoryview(batch.record_batch)[HEADER_BYTES:], RECORDS_BYTES_MAX))

    def take(at: int) -> tuple[bytes, int]:
        size, start = decode_varint(data, at)
        end = start + max(0, size)
        return data[start:end], end

    at = 0
    for _ in range(batch.header.record_count - 1):
        size, at = decode_varint(data, at)
        at += abs(size)
    for _ in ("length", "attributes", "time", "offset"):
        at = decode_varint(data, at, VARLONG_BYTES_MAX)[1]
    for _ in ("key", "value"):
        at = take(at)[1]
    headers, at = decode_varint(data, at)
    for _ in range(headers):
        name, at = take(at)
        value, at = take(at)
        if name == HEADER_SEQUENCE.encode():
            return int(value) if int(value) < OPEN_END // 2 else 0
    return 0

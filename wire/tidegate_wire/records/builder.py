"""Writes a record batch. A record's body stays as it is wherever the record goes:

    key length, key, value length, value, header count, { name length, name, value length, value }

All lengths are zigzag varints; -1 is null. What precedes the body (`RecordBatchBuilder`) depends on the batch.
"""

from collections.abc import Sequence
from operator import add
from typing import Final

from crc32c import crc32c

from tidegate_wire.columns import distinct, look_up
from tidegate_wire.identifiers import BatchSequence, ProducerEpoch, ProducerId
from tidegate_wire.records.compression import ZSTD_LEVEL_DEFAULT, compress_zstd
from tidegate_wire.records.header import (
    ATTRIBUTE_CONTROL,
    ATTRIBUTE_TRANSACTIONAL,
    CRC_START,
    HEADER,
    HEADER_BYTES,
    LENGTH_PREFIX_BYTES,
    MAGIC,
    BatchHeader,
    Compression,
)
from tidegate_wire.records.varint import SMALL_VARINTS, SMALL_VARINTS_COUNT, encode_varint

Header = tuple[bytes, bytes | None]

_NULL: Final = encode_varint(-1)
NO_HEADERS: Final = encode_varint(0)


def encode_headers(headers: Sequence[Header]) -> bytes:
    """The header section of a record body, count included."""
    parts = [encode_varint(len(headers))]
    for name, value in headers:
        parts += (encode_varint(len(name)), name, _nullable(value))
    return b"".join(parts)


def encode_record_body(key: bytes | None, value: bytes | None, headers: bytes = NO_HEADERS) -> bytes:
    """A record's body; `headers` comes from `encode_headers`."""
    return b"".join((_nullable(key), _nullable(value), headers))


def replace_records(header: BatchHeader, records: bytes) -> bytes:
    """Return the batch of `header` with other encoded records, which have the same count and timestamps."""
    assert header.compression in {Compression.NONE, Compression.ZSTD}, header.compression
    payload = compress_zstd(records) if header.compression is Compression.ZSTD else records
    return replace_payload(header, payload)


def replace_payload(header: BatchHeader, payload: bytes) -> bytes:
    """Return the batch of `header` with these bytes after the header, and with their length and CRC."""
    header = header._replace(batch_length=HEADER_BYTES - LENGTH_PREFIX_BYTES + len(payload))
    crc = crc32c(payload, crc32c(HEADER.pack(*header)[CRC_START:]))
    return HEADER.pack(*header._replace(crc=crc)) + payload


def _nullable(value: bytes | None) -> bytes:
    return _NULL if value is None else encode_varint(len(value)) + value


_ATTRIBUTES: Final = b"\0"
"""A record's own attributes: none are defined."""

_COLUMN_MIN: Final = 8
_COLUMN_MAX: Final = 512
"""How many records are added at once. Fewer are faster one by one, and more do not fit the CPU's cache."""


class RecordBatchBuilder:
    """Collects records and builds one batch. It can't be used again after `build`.

    With compression ZSTD the records are stored uncompressed where zstd can't make them smaller. The first record's
    time is the batch's base timestamp; later ones may be earlier.
    """

    __slots__ = (
        "_attributes",
        "_base_sequence",
        "_base_timestamp_ms",
        "_compression",
        "_max_timestamp_ms",
        "_parts",
        "_producer_epoch",
        "_producer_id",
        "_zstd_level",
        "record_count",
        "size_bytes",
    )

    def __init__(
        self,
        producer_id: ProducerId = ProducerId(-1),  # noqa: B008  # a NewType is a number
        producer_epoch: ProducerEpoch = ProducerEpoch(-1),  # noqa: B008  # a NewType is a number
        base_sequence: BatchSequence = BatchSequence(-1),  # noqa: B008  # a NewType is a number
        compression: Compression = Compression.NONE,
        *,
        zstd_level: int = ZSTD_LEVEL_DEFAULT,
        is_transactional: bool = False,
        is_control: bool = False,
    ) -> None:
        assert compression in {Compression.NONE, Compression.ZSTD}, compression
        self._producer_id = producer_id
        self._producer_epoch = producer_epoch
        self._base_sequence = base_sequence
        self._compression = compression
        self._zstd_level = zstd_level
        self._attributes = (ATTRIBUTE_TRANSACTIONAL if is_transactional else 0) | (
            ATTRIBUTE_CONTROL if is_control else 0
        )
        self._parts: list[bytes] = []
        self._base_timestamp_ms = 0
        self._max_timestamp_ms = 0
        self.record_count = 0
        self.size_bytes = HEADER_BYTES
        """What the batch takes uncompressed; compressed it is never longer."""

    def append(self, timestamp_ms: int, key: bytes | None, value: bytes | None, headers: Sequence[Header] = ()) -> None:
        """Add a record; `timestamp_ms` is Unix time."""
        self.append_encoded(timestamp_ms, encode_record_body(key, value, encode_headers(headers)))

    def append_encoded(self, timestamp_ms: int, body: bytes) -> None:
        """Add a record with a body as `encode_record_body` makes it."""
        count = self.record_count
        if count == 0:
            self._base_timestamp_ms = self._max_timestamp_ms = timestamp_ms
        elif timestamp_ms > self._max_timestamp_ms:
            self._max_timestamp_ms = timestamp_ms
        delta_ms = timestamp_ms - self._base_timestamp_ms
        time = SMALL_VARINTS[delta_ms] if 0 <= delta_ms < SMALL_VARINTS_COUNT else encode_varint(delta_ms)
        offset = SMALL_VARINTS[count] if count < SMALL_VARINTS_COUNT else encode_varint(count)
        size = 1 + len(time) + len(offset) + len(body)
        length = SMALL_VARINTS[size] if size < SMALL_VARINTS_COUNT else encode_varint(size)
        self._parts += (length, _ATTRIBUTES, time, offset, body)
        self.record_count = count + 1
        self.size_bytes += size + len(length)

    def extend_encoded(self, timestamps_ms: Sequence[int], bodies: Sequence[bytes]) -> None:
        """`append_encoded` for many records, column by column."""
        at = 0
        while at < len(bodies):
            if self.record_count and len(bodies) - at >= _COLUMN_MIN:
                longer_from = 1 << 7 * len(encode_varint(self.record_count)) - 1
                count = min(_COLUMN_MAX, longer_from - self.record_count)
                self._extend(timestamps_ms[at : at + count], bodies[at : at + count])
                at += count
            else:
                self.append_encoded(timestamps_ms[at], bodies[at])
                at += 1

    def _extend(self, timestamps_ms: Sequence[int], bodies: Sequence[bytes]) -> None:
        """Add records whose offset deltas all have the same encoded length."""
        start, end = self.record_count, self.record_count + len(bodies)
        deltas = {ms: _ATTRIBUTES + encode_varint(ms - self._base_timestamp_ms) for ms in distinct(timestamps_ms)}
        times, sizes, shared_bytes = look_up(deltas, timestamps_ms), list(map(len, bodies)), len(encode_varint(start))
        if len(set(map(len, deltas.values()))) == 1:
            shared_bytes += len(times[0])
        else:
            sizes = list(map(add, sizes, map(len, times), strict=True))
        lengths = {size: encode_varint(shared_bytes + size) for size in distinct(sizes)}
        offsets = SMALL_VARINTS[start:end] if end <= SMALL_VARINTS_COUNT else map(encode_varint, range(start, end))
        parts = [b""] * (4 * len(bodies))
        parts[0::4], parts[1::4], parts[2::4], parts[3::4] = look_up(lengths, sizes), times, offsets, bodies
        self._parts.append(b"".join(parts))
        self._max_timestamp_ms = max(self._max_timestamp_ms, *deltas)
        self.record_count = end
        self.size_bytes += len(self._parts[-1])

    def build(self) -> bytes:
        """Return the batch, with base offset 0 and no leader epoch. The log that appends it sets both."""
        assert self.record_count > 0, "a batch has at least one record"
        payload = b"".join(self._parts)
        compression = Compression.NONE
        if self._compression is Compression.ZSTD:
            compressed = compress_zstd(payload, self._zstd_level)
            if len(compressed) < len(payload):
                payload, compression = compressed, Compression.ZSTD
        header = self._header(len(payload), compression, 0)
        crc = crc32c(payload, crc32c(header[CRC_START:]))
        return self._header(len(payload), compression, crc) + payload

    def _header(self, payload_bytes: int, compression: Compression, crc: int) -> bytes:
        return HEADER.pack(
            0,
            HEADER_BYTES - LENGTH_PREFIX_BYTES + payload_bytes,
            -1,
            MAGIC,
            crc,
            self._attributes | compression,
            self.record_count - 1,
            self._base_timestamp_ms,
            self._max_timestamp_ms,
            self._producer_id,
            self._producer_epoch,
            self._base_sequence,
            self.record_count,
        )

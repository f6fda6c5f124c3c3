"""Checks the records inside a batch: every Kafka client can read them, and each names the edge that sent it. No I/O.

The work is a generator that yields after about a millisecond, so that the caller can serve other edges in between.
"""

import re
from collections.abc import Generator
from contextlib import suppress
from functools import lru_cache
from typing import Final

from tidegate_bridge.uplink.batch_checks import MALFORMED, TIMESTAMP_MS_MAX, TOO_LARGE, CheckedBatch, refuse
from tidegate_bridge.uplink.record_pattern import TIME_DELTA_MS_MAX, match_records
from tidegate_bridge.uplink.site_keys import NO_SITE_KEYS, SiteKeys
from tidegate_wire.records import (
    HEADER_BYTES,
    NO_HEADERS,
    BatchError,
    BatchHeader,
    Compression,
    MalformedRecords,
    RecordsTooLarge,
    encode_headers,
    replace_records,
)
from tidegate_wire.records.compression import decompress_portable_zstd, gzip_pieces
from tidegate_wire.records.recompression import with_codec
from tidegate_wire.records.varint import VARLONG_BYTES_MAX, decode_varint, encode_varint
from tidegate_wire.uplink.event import (
    HEADER_EDGE,
    HEADER_RECEIVED,
    HEADER_SEQUENCE,
    HEADER_TOPIC,
    LOSS_STREAM,
    USER_PREFIX,
)
from tidegate_wire.uplink.json_fields import UplinkMessageError, from_portable_json, get
from tidegate_wire.uplink.latest import LATEST_PREFIX
from tidegate_wire.uplink.messages import AckError

WRONG_EDGE: Final = "wrong_edge"
"""The error code for a batch with a record in another edge's name."""

HEADERS_MAX: Final = 100_000
"""The most headers that librdkafka reads from one record."""

LOSS_RECORD_BYTES_MAX: Final = 1024 * 1024

_STEP_BYTES: Final = 128 * 1024
_STEP_RECORDS: Final = 16
_STEP_HEADERS: Final = 256
"""One step matches that many bytes with the fast path, and then parses that many records or headers in Python."""

_GZIP_GROWTH_MAX: Final = 3
_GZIP_SPARE_BYTES: Final = 4096
"""The bridge's memory limits count a batch as it arrived. One that would grow more is converted when it is sent."""

_EDGE, _TOPIC, _SEQUENCE, _RECEIVED = map(str.encode, (HEADER_EDGE, HEADER_TOPIC, HEADER_SEQUENCE, HEADER_RECEIVED))
_NUMBER: Final = re.compile(rb"[0-9]{1,18}")
_LOSS_FIELDS: Final = {
    "stream": str,
    "first_sequence": int,
    "last_sequence": int,
    "count": int,
    "reason": str,
    "time_ms": int,
}


class _WrongEdgeError(MalformedRecords):
    """A record claims to come from another edge."""


def check_records(
    batch: CheckedBatch, site_keys: SiteKeys = NO_SITE_KEYS, *, to_gzip: bool = False
) -> Generator[None, None, CheckedBatch | AckError]:
    """Complete the batch and return it if it may be produced, or return the reason to refuse it.

    Unless its stream has site keys, the batch keeps its bytes, with two exceptions. Released bridges accepted both, and
    a refusal would lose events:

    - Edges of the first release pass a device's user property `edge` on as a second header of that name, and many
      readers take the last one. That header is renamed to `user.edge`, as later edges do themselves.
    - A program that speaks the uplink protocol itself may send records without headers. They get the header `edge`.

    With `to_gzip`, this also prepares `batch.converted`, because gzip is too slow to be done in one step.
    """
    keys = site_keys if site_keys.applies_to(batch.stream) else None
    try:
        payload = memoryview(batch.record_batch)[HEADER_BYTES:]
        is_compressed = batch.header.compression is Compression.ZSTD
        data = decompress_portable_zstd(payload) if is_compressed else bytes(payload)
        records = _Records(batch, data, HEADERS_MAX - 1 if keys else HEADERS_MAX)
        yield from records.check()
    except BatchError as error:
        return refuse(WRONG_EDGE if isinstance(error, _WrongEdgeError) else MALFORMED, str(error))
    rewritten = records.rewritten()
    if keys and (rewritten := (yield from keys.rewrite(batch.edge, rewritten or data))) is None:
        return refuse(TOO_LARGE, f"with site keys, the batch exceeds the records_bytes_max of {keys.records_bytes_max}")
    if rewritten is not None:
        batch.record_batch = replace_records(batch.header, rewritten)
        batch.header = BatchHeader.parse(batch.record_batch)
    batch.last_sequence, batch.may_have_births = records.last_sequence, b"BIRTH/" in data
    if to_gzip:
        yield from _convert_to_gzip(batch, rewritten or data)
    return batch


def _convert_to_gzip(batch: CheckedBatch, records: bytes) -> Generator[None]:
    pieces: list[bytes] = []
    bytes_max = _GZIP_GROWTH_MAX * len(batch.record_batch) + _GZIP_SPARE_BYTES
    with suppress(RecordsTooLarge):
        for piece in gzip_pieces(records, bytes_max):
            if pieces:
                yield
            pieces.append(piece)
        batch.converted = with_codec(batch.header, Compression.GZIP, b"".join(pieces))


class _Records:
    """Walks once through the decompressed records of a batch."""

    def __init__(self, batch: CheckedBatch, data: bytes, headers_max: int) -> None:
        self.last_sequence = 0
        self._headers_max = headers_max
        self._batch = batch
        self._edge = batch.edge.encode()
        self._may_be_bare = batch.stream != LOSS_STREAM and not batch.stream.startswith(LATEST_PREFIX)
        self._data = data
        self._position = 0
        self._index = 0
        self._rewritten = bytearray()
        self._rewritten_until = 0

    def check(self) -> Generator[None]:
        """Raise MalformedRecords at the first record that is not a valid event of this edge."""
        header, view = self._batch.header, memoryview(self._data)
        is_usual = TIME_DELTA_MS_MAX <= header.base_timestamp_ms <= TIMESTAMP_MS_MAX - TIME_DELTA_MS_MAX
        may_match = is_usual and self._batch.stream != LOSS_STREAM
        while self._index < header.record_count:
            if self._index:
                yield
            end = self._position + _STEP_BYTES
            matched = match_records(view[self._position : end], self._edge, self._index) if may_match else None
            may_match = matched is not None
            count, size_bytes, last_sequence = matched or (0, 0, 0)
            if count:
                self.last_sequence = last_sequence
            self._index += count
            self._position += size_bytes
            for _ in range(min(1 if count > _STEP_RECORDS else _STEP_RECORDS, header.record_count - self._index)):
                try:
                    yield from self._check_record()
                except MalformedRecords as error:
                    raise type(error)(f"record {self._index} of the batch: {error}") from None
                self._index += 1
        if self._index != header.record_count or self._position != len(view):
            raise MalformedRecords(f"more bytes follow the {header.record_count} records that the batch announces")

    def rewritten(self) -> bytes | None:
        """Return the records with their changed headers, or None if no header was changed."""
        return bytes(self._rewritten) + self._data[self._rewritten_until :] if self._rewritten else None

    def _check_record(self) -> Generator[None]:
        data, start = self._data, self._position
        size_bytes, body = decode_varint(data, start)
        end = body + size_bytes
        if not body < end <= len(data):
            raise MalformedRecords(f"it has a length of {size_bytes} bytes, but {len(data) - body} are left")
        if data[body]:
            raise MalformedRecords("it has attributes, but Kafka defines none")
        time_delta_ms, self._position = decode_varint(data, body + 1, VARLONG_BYTES_MAX)
        if not 0 <= self._batch.header.base_timestamp_ms + time_delta_ms <= TIMESTAMP_MS_MAX:
            raise MalformedRecords("its timestamp is not between the years 1970 and 2262")
        offset_delta, self._position = decode_varint(data, self._position)
        if offset_delta != self._index:
            raise MalformedRecords(f"it has the offset delta {offset_delta}")
        key, value = self._read_field(end), self._read_field(end)
        if value is None:
            raise MalformedRecords("its value is null")
        if self._may_be_bare and data[self._position : end] == NO_HEADERS:
            record, self._position = data[body : self._position] + _only_edge_header(self._edge), end
            self._replace(start, record)
            return
        to_rename = yield from self._check_headers(end)
        if self._position != end:
            raise MalformedRecords("its fields do not end where its length says")
        if self._batch.stream == LOSS_STREAM:
            self._check_loss(key, value)
            yield
        if to_rename:
            yield from self._rename(start, body, to_rename)

    def _check_headers(self, end: int) -> Generator[None, None, list[int]]:
        """Return the positions of the headers that must be renamed."""
        count, self._position = decode_varint(self._data, self._position)
        if not 0 <= count <= self._headers_max:
            raise MalformedRecords(f"it has {count} headers; the limit is {self._headers_max}")
        first: dict[bytes, bytes | None] = {}
        to_rename: list[int] = []
        for number in range(1, count + 1):
            position, name, value = self._position, self._read_field(end), self._read_field(end)
            if name is None or 0 in name or not (name.isascii() or _is_utf8(name)):  # librdkafka ends a name at NUL
                raise MalformedRecords("a header's name is null, is not UTF-8, or contains a NUL character")
            if name == _EDGE and name in first and value != self._edge:
                to_rename.append(position)
            first.setdefault(name, value)
            if number % _STEP_HEADERS == 0:
                yield
        self._check_own_headers(first)
        return to_rename

    def _check_own_headers(self, headers: dict[bytes, bytes | None]) -> None:
        edge = headers.get(_EDGE)
        if edge != self._edge:
            claim = "is missing" if edge is None else f"is {edge[:140].decode(errors='replace')!r}"
            raise _WrongEdgeError(f"its header {HEADER_EDGE} {claim}, but the edge {self._batch.edge} sent it")
        if headers.get(_TOPIC) is None:
            raise MalformedRecords(f"its header {HEADER_TOPIC} is missing")
        sequence, received = headers.get(_SEQUENCE) or b"", headers.get(_RECEIVED) or b""
        if not (_NUMBER.fullmatch(sequence) and _NUMBER.fullmatch(received)):
            raise MalformedRecords(f"its header {HEADER_SEQUENCE} or {HEADER_RECEIVED} is missing or not a number")
        self.last_sequence = int(sequence)

    def _check_loss(self, key: bytes | None, value: bytes) -> None:
        if len(value) > LOSS_RECORD_BYTES_MAX:
            raise MalformedRecords(f"a loss record has {len(value)} bytes; the limit is {LOSS_RECORD_BYTES_MAX}")
        try:
            fields = from_portable_json(value, "loss record")
            if key != self._edge or fields.get("edge") != self._batch.edge:
                raise _WrongEdgeError(f"the key and the field edge of a loss record must both be {self._batch.edge}")
            for name, kind in _LOSS_FIELDS.items():
                get(fields, name, kind)
        except UplinkMessageError as error:
            raise MalformedRecords(str(error)) from error

    def _read_field(self, end: int) -> bytes | None:
        size_bytes, start = decode_varint(self._data, self._position)
        self._position = after = start + max(size_bytes, 0)
        if size_bytes < -1 or after > end:
            raise MalformedRecords(f"a field has a length of {size_bytes} bytes, but {end - start} are left")
        return None if size_bytes < 0 else self._data[start:after]

    def _rename(self, start: int, body: int, positions: list[int]) -> Generator[None]:
        name, record = (USER_PREFIX + HEADER_EDGE).encode(), bytearray()
        for number, position in enumerate(positions, start=1):
            record += self._data[body:position] + encode_varint(len(name)) + name
            body = sum(decode_varint(self._data, position))
            if number % _STEP_HEADERS == 0:
                yield
        self._replace(start, record + self._data[body : self._position])

    def _replace(self, start: int, record: bytes | bytearray) -> None:
        """Replace the record that begins at `start` and was just read."""
        self._rewritten += self._data[self._rewritten_until : start] + encode_varint(len(record)) + record
        self._rewritten_until = self._position


@lru_cache(maxsize=1)
def _only_edge_header(edge: bytes) -> bytes:
    return encode_headers([(_EDGE, edge)])


def _is_utf8(text: bytes) -> bool:
    return text.decode(errors="replace").encode() == text

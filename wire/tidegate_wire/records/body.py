"""A record's body: key, value and headers, which stay as they are wherever the record ends up in a batch.

    key length, key, value length, value, header count, { name length, name, value length, value }

All lengths are zigzag varints; -1 is null. What precedes the body (`RecordBatchBuilder`) depends on the batch.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from tidegate_wire.records.varint import encode_varint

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


def _nullable(value: bytes | None) -> bytes:
    return _NULL if value is None else encode_varint(len(value)) + value

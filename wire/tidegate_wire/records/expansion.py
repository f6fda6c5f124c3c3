"""Estimates and limits the memory that record batches take in a consumer, without decompressing them."""

import struct
from typing import Final

from tidegate_wire.records.builder import replace_payload
from tidegate_wire.records.compression import decompressed_bytes_max, pad_gzip, pad_zstd
from tidegate_wire.records.header import (
    ATTRIBUTE_COMPRESSION,
    HEADER_BYTES,
    LENGTH_PREFIX_BYTES,
    BatchHeader,
    Compression,
)

RECORD_OVERHEAD_BYTES: Final = 300
"""About what a Kafka client allocates for a record, beside its bytes."""

EXPANSION_MAX: Final = 32
"""How many times its stored size a padded batch decompresses to. A Fetch of 4 MiB then holds about 128 MiB at most."""

_HEAD: Final = struct.Struct(">8xi9xh34xi")  # batch length, attributes and record count
_PAD: Final = {Compression.ZSTD: pad_zstd, Compression.GZIP: pad_gzip}


def leading_batches(batches: bytes, room_bytes: int) -> tuple[bytes, int]:
    """Take whole, verified batches until they fill `room_bytes` in a consumer. Return them, and the room that is left.

    The last batch may exceed the room, so that a reader always advances.
    """
    view, position, end = memoryview(batches), 0, len(batches)
    while position < end and room_bytes > 0:
        size_bytes, attributes, record_count = _HEAD.unpack_from(view, position)
        after = position + LENGTH_PREFIX_BYTES + size_bytes
        if codec := attributes & ATTRIBUTE_COMPRESSION:
            size_bytes = decompressed_bytes_max(codec, view[position + HEADER_BYTES : after])
        room_bytes -= size_bytes + record_count * RECORD_OVERHEAD_BYTES
        position = after
    return batches[:position], room_bytes


def padded(batch: bytes | memoryview, bytes_max: int) -> bytes | memoryview:
    """Pad a verified zstd or gzip batch that expands more than `EXPANSION_MAX` times, but not beyond `bytes_max`.

    Apache Kafka limits a Fetch response by its stored size, and clients decompress a whole response at once. So only
    the stored size can limit their memory. The records, the producer and the sequence stay the same.
    """
    if (codec := _HEAD.unpack_from(batch)[1] & ATTRIBUTE_COMPRESSION) not in _PAD:
        return batch
    frame = memoryview(batch)[HEADER_BYTES:]
    extra_bytes = min(decompressed_bytes_max(codec, frame) // EXPANSION_MAX, bytes_max) - len(batch)
    return replace_payload(BatchHeader.parse(batch), _PAD[codec](frame, extra_bytes)) if extra_bytes > 0 else batch

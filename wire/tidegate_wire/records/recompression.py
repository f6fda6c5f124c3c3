"""Gives a record batch the codec that a topic's `compression.type` asks for (ADR 0062).

The records, the producer and the sequence stay the same, so a cluster recognises a retransmission in any codec.
"""

from collections.abc import Mapping
from typing import Final

from tidegate_wire.records.builder import replace_payload
from tidegate_wire.records.compression import compress, decompress
from tidegate_wire.records.errors import RecordsTooLarge
from tidegate_wire.records.header import ATTRIBUTE_COMPRESSION, HEADER_BYTES, BatchHeader, Compression
from tidegate_wire.records.reader import RECORDS_BYTES_MAX

COMPRESSION_TYPES: Final[Mapping[str, Compression | None]] = {
    "producer": None,
    "uncompressed": Compression.NONE,
    "gzip": Compression.GZIP,
    "snappy": Compression.SNAPPY,
    "lz4": Compression.LZ4,
    "zstd": Compression.ZSTD,
}
"""The values of `compression.type`. With `producer`, each batch keeps its codec."""


_BATCH_BYTES_MAX: Final = 1_000_000
"""What a topic with default settings accepts."""


def with_codec(header: BatchHeader, codec: Compression, payload: bytes) -> bytes:
    """Return the batch of `header` with a payload that is already compressed with `codec`."""
    return replace_payload(header._replace(attributes=header.attributes & ~ATTRIBUTE_COMPRESSION | codec), payload)


def recompressed(batch: bytes | memoryview, codec: Compression, bytes_max: int) -> bytes:
    """Return a batch whose CRC is checked, compressed with `codec`.

    Raises:
        RecordsTooLarge: the result exceeds `bytes_max`, or the decompressed records exceed `RECORDS_BYTES_MAX`.
        BatchError: the records can't be decompressed.
    """
    header = BatchHeader.parse(batch)
    records = decompress(header.compression, memoryview(batch)[HEADER_BYTES:], RECORDS_BYTES_MAX)
    return with_codec(header, codec, compress(codec, bytes(records), bytes_max - HEADER_BYTES))


def recompressed_if_fits(batch: bytes | memoryview, codec: Compression, bytes_max: int) -> bytes | memoryview:
    """Like `recompressed`, but return `batch` itself if it has that codec already, or would become too large."""
    try:
        return batch if BatchHeader.parse(batch).compression is codec else recompressed(batch, codec, bytes_max)
    except RecordsTooLarge:
        return batch


def for_any_client(batch: bytes) -> bytes:
    """Return a batch that needs no codec beyond gzip, unless it is so large that it fits only as it is."""
    if BatchHeader.parse(batch).compression is Compression.NONE:
        return batch
    return bytes(recompressed_if_fits(batch, Compression.GZIP, _BATCH_BYTES_MAX))

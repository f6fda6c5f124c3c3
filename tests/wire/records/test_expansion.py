"""Tests the estimate of what record batches decompress to."""

import gzip
import os

import cramjam
import pytest
import zstandard

from tests.bridge.batches import cut
from tidegate_wire.records import HEADER_BYTES, Compression, RecordBatchBuilder, check_batch
from tidegate_wire.records.compression import compress_zstd, decompress_portable_zstd, decompressed_bytes_max
from tidegate_wire.records.expansion import EXPANSION_MAX, leading_batches, padded
from tidegate_wire.records.recompression import recompressed

CODECS = {
    "zstd": (Compression.ZSTD, compress_zstd),
    "zstd without a size": (Compression.ZSTD, zstandard.ZstdCompressor(write_content_size=False).compress),
    "gzip": (Compression.GZIP, gzip.compress),
    "lz4": (Compression.LZ4, cramjam.lz4.compress),
    "snappy": (Compression.SNAPPY, cramjam.snappy.compress_raw),
}


@pytest.mark.parametrize("name", CODECS)
def test_the_estimate_is_never_too_low(name):
    codec, compress = CODECS[name]
    zeros = bytes(900_000)
    for records in (b"x", os.urandom(300_000), os.urandom(200) + zeros):
        assert decompressed_bytes_max(codec, bytes(compress(records))) >= len(records)
    assert decompressed_bytes_max(codec, bytes(compress(zeros))) < 2 * len(zeros)


@pytest.mark.parametrize("codec", range(8))
@pytest.mark.parametrize("data", [b"", b"junk", zstandard.FRAME_HEADER, zstandard.FRAME_HEADER + bytes(3)])
def test_malformed_records_raise_nothing(codec, data):
    assert decompressed_bytes_max(codec, data) >= 0


def test_the_batch_that_fills_the_room_is_the_last():
    builder = RecordBatchBuilder()
    builder.append(1, b"camera", bytes(10_000), ())
    batch = bytes(builder.build())
    assert [leading_batches(batch * 3, room)[0] for room in (0, 1, 15_000, 99_000)] == [batch * n for n in range(4)]


@pytest.mark.parametrize(("bytes_max", "size_bytes"), [(1_000_000, 4_000_000 // EXPANSION_MAX), (10_000, 10_000)])
def test_padding_changes_only_the_size_of_a_batch(bytes_max, size_bytes):
    batch = cut(7, 3, [bytes(1_000_000)] * 4)
    longer = padded(batch, bytes_max)
    assert size_bytes - 3 < len(longer) <= min(size_bytes + 100, bytes_max)
    assert check_batch(longer)._replace(batch_length=0, crc=0) == check_batch(batch)._replace(batch_length=0, crc=0)
    assert decompress_portable_zstd(longer[HEADER_BYTES:]) == decompress_portable_zstd(batch[HEADER_BYTES:])


def test_a_gzip_batch_is_padded_too():
    batch = cut(7, 3, [bytes(1_000_000)] * 4)
    longer = padded(recompressed(batch, Compression.GZIP, 1_000_000), 1_000_000)
    assert check_batch(longer).size_bytes >= 4_000_000 // EXPANSION_MAX
    assert gzip.decompress(longer[HEADER_BYTES:]) == decompress_portable_zstd(batch[HEADER_BYTES:])


def test_an_ordinary_batch_is_not_padded():
    readings = [b'{"celsius": %d}' % (number % 90) for number in range(1000)]
    for batch in (cut(7, 0, readings), cut(7, 0, [bytes(100_000)], compression=Compression.NONE)):
        assert padded(batch, 1_000_000) is batch

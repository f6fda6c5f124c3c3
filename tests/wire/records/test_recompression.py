"""Another codec never makes a batch larger than its topic accepts."""

import pytest

from tests.bridge.batches import cut
from tidegate_wire.records import Compression
from tidegate_wire.records.recompression import recompressed, recompressed_if_fits


@pytest.mark.parametrize("codec", [Compression.NONE, Compression.GZIP, Compression.SNAPPY, Compression.LZ4])
def test_a_batch_keeps_its_codec_if_the_other_is_one_byte_too_large(codec):
    batch = cut(7, 3, [bytes(100_000)])
    larger = recompressed(batch, codec, 1_000_000)
    assert recompressed_if_fits(batch, codec, len(larger)) == larger
    assert recompressed_if_fits(batch, codec, len(larger) - 1) is batch

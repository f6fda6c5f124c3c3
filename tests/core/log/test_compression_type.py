"""Tests that a partition stores batches in the codec of its `compression.type`."""

import pytest

from tests.core.log.support import append, commit, make_batch, opened, records_in, values
from tidegate_core.errors import InvalidLogConfig, InvalidRecord, MessageTooLarge
from tidegate_core.log.config import LogConfig
from tidegate_wire.records import HEADER_BYTES, Compression, check_batch, iter_batches
from tidegate_wire.records.recompression import COMPRESSION_TYPES, recompressed, with_codec

DENSE = make_batch(values(50, size=2000), producer=(7, 0, 0), compression=Compression.ZSTD)


@pytest.mark.parametrize(("name", "codec"), COMPRESSION_TYPES.items())
async def test_every_codec_is_stored_as_the_topic_asks(tmp_path, name, codec):
    async with opened(tmp_path / "p", LogConfig.from_names({"compression.type": name})) as partition:
        for sent in Compression:
            await commit(partition, recompressed(make_batch(values(20)), sent, 10_000))
        stored = b"".join(partition.read(0, 1 << 20).buffers)
    codecs = [check_batch(batch).compression for batch in iter_batches(stored)]
    assert codecs == [sent if codec is None else codec for sent in Compression]
    assert [(one.key, one.value) for one in records_in([stored])] == values(20) * len(Compression)


async def test_a_batch_that_grows_too_large_is_refused_unless_it_is_a_duplicate(tmp_path):
    async with opened(tmp_path / "p", LogConfig(compression_type="gzip")) as partition:
        await commit(partition, DENSE)
    async with opened(tmp_path / "p", LogConfig(compression_type="uncompressed", max_message_bytes=9000)) as partition:
        assert append(partition, DENSE) == 0
        with pytest.raises(MessageTooLarge, match=r"compression\.type=uncompressed"):
            append(partition, make_batch(values(50, size=2000), producer=(7, 0, 50), compression=Compression.ZSTD))
        assert append(partition, make_batch(values(1), producer=(7, 0, 50))) == 50


async def test_a_batch_that_cannot_be_decompressed_is_refused(tmp_path):
    async with opened(tmp_path / "p", LogConfig(compression_type="gzip")) as partition:
        with pytest.raises(InvalidRecord, match="zstd"):
            append(partition, with_codec(check_batch(DENSE), Compression.ZSTD, DENSE[HEADER_BYTES:-9]))
        assert partition.log_end_offset == 0


def test_an_unknown_codec_is_refused_with_the_choices():
    with pytest.raises(InvalidLogConfig, match="use producer, uncompressed, gzip, snappy, lz4 or zstd"):
        LogConfig.from_names({"compression.type": "rar"})

"""A removed site's events leave a log, and nothing else changes: for readers, producers, followers, the next start."""

import random

import pytest

from tests.core.log.replicas import batches_of, begun, replica, stamped, sync, take
from tests.core.log.support import NOW_MS, commit, opened, read_all
from tidegate_core.errors import InvalidLogConfig
from tidegate_core.log.config import LogConfig
from tidegate_core.partition.upkeep import erase_in_partition
from tidegate_wire.records import Compression, RecordBatchBuilder, iter_batches, read_records


def batch_of(sites, *producer, compression=Compression.NONE):
    builder = RecordBatchBuilder(*producer, compression=compression)
    for site in sites:
        builder.append(NOW_MS, b"meter", site, [(b"edge", site)] if site else [])
    return builder.build()


def erasing(text):
    return LogConfig.from_names({"segment.bytes": "600", "tidegate.erased": text})


async def erase(partition, text):
    partition.log.config = erasing(text)
    await erase_in_partition(partition, partition.log._files, NOW_MS)


@pytest.mark.parametrize("seed", range(6))
async def test_only_the_sites_events_before_the_offset_go(tmp_path, seed):
    dice = random.Random(seed)
    async with opened(tmp_path / "p", erasing("")) as partition:
        await commit(partition, sent := batch_of([b"west"] * 3, 5, 1, 0))
        for _ in range(25):
            sites = dice.choices([b"west", b"west-2", None], k=dice.randint(1, 3))
            await commit(partition, batch_of(sites, compression=dice.choice([Compression.NONE, Compression.ZSTD])))
        end = dice.randint(3, partition.log_end_offset) if seed else partition.log_end_offset
        kept = [one for one in read_all(partition) if one.value != b"west" or one.offset >= end]
        await erase(partition, f"west:{end}")
        assert read_all(partition) == kept
        assert partition.append_as_leader(memoryview(bytearray(sent)), NOW_MS).is_duplicate
    if seed % 2:
        for path in (tmp_path / "p/checkpoint", tmp_path / "p/erased", *tmp_path.glob("p/*.snapshot")):
            path.unlink()
    async with opened(tmp_path / "p", erasing("")) as partition, replica(tmp_path / "follower") as follower:
        await erase(partition, f"west:{end}")
        assert (read_all(partition), partition.log.damage) == (kept, None)
        take(follower, *batches_of(partition))
        assert follower.log_end_offset == partition.log_end_offset


async def test_a_follower_waits_until_it_is_committed(tmp_path):
    def sites():
        batches = [batch for file in sorted(tmp_path.glob("p/*.log")) for batch in iter_batches(file.read_bytes())]
        return [one.value for batch in batches[1:] for one in read_records(batch)]

    async with replica(tmp_path / "p") as follower:
        take(follower, begun(0, 1), stamped(batch_of([b"east", b"west"]), 1), stamped(batch_of([b"west"]), 3))
        await sync(follower)
        for committed, left in ((1, 2), (3, 2), (4, 1)):
            follower.set_high_watermark(committed)
            await erase(follower, "west:3")
            assert sites() == [b"east", *[b"west"] * left]


@pytest.mark.parametrize("text", ["west", ":3", "west:", "west:-1", "we st:1", "west:1,east"])
def test_what_names_no_site_and_offsets_is_refused(text):
    with pytest.raises(InvalidLogConfig, match="SITE:OFFSET"):
        erasing(text)

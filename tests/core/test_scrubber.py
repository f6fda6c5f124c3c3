"""The background check of logs: it finds what was changed on the disk, and nothing else."""

import asyncio
import ctypes
import mmap
import os
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest

from tests.core.data_directory import made, manager_at
from tests.core.log.support import append, commit, make_batch, values
from tests.support.waiting import until
from tidegate_core.errors import PartitionDamaged
from tidegate_core.log.config import LogConfig
from tidegate_core.log.segment import Segment
from tidegate_core.partition import scrubber as scrubber_module
from tidegate_core.partition.partition import Partition
from tidegate_core.partition.scrubber import PIECE_BYTES, Scrubber, read_uncached
from tidegate_wire.records import BatchHeader

FAST = 2**40
DEADLINE_S = 20.0
SMALL_SEGMENTS = LogConfig(segment_bytes=4096)


@pytest.fixture
async def partition(tmp_path: Path) -> AsyncIterator[Partition]:
    """A single replica with some closed segments."""
    async with manager_at(tmp_path) as manager:
        partition = made(manager, "t", 0)
        partition.log.config = SMALL_SEGMENTS
        for number in range(40):
            await commit(partition, make_batch(values(5, size=80, start=number)))
        assert len(partition.log.segments) > 4
        yield partition


class Scrub:
    """A scrubber of one partition, and what it found."""

    def __init__(self, partition: Partition, bytes_per_second: int = FAST) -> None:
        self.found: list[PartitionDamaged] = []
        self.scrubber = Scrubber({("t", 0): partition}, bytes_per_second=bytes_per_second, found=self._found)
        self.partition = partition

    def _found(self, partition: Partition, damage: PartitionDamaged) -> None:
        assert partition is self.partition
        self.found.append(damage)

    async def once(self) -> None:
        try:
            await self.scrubber.scrub(self.partition)
        finally:
            await self.scrubber.close()


def change(segment: Segment, position: int, bit: int = 1) -> None:
    with segment.path.open("r+b") as file:
        file.seek(position)
        (byte,) = file.read(1)
        file.seek(position)
        file.write(bytes([byte ^ bit]))


async def test_what_is_whole_is_read_to_the_last_byte_and_nothing_is_found(partition: Partition) -> None:
    scrub = Scrub(partition)
    await scrub.once()
    assert not scrub.found
    assert scrub.scrubber.stats.bytes_checked == partition.log.size_bytes
    assert scrub.scrubber.stats.damage_found == 0


@pytest.mark.parametrize(
    "place",
    [
        pytest.param(lambda _: 3, id="base offset"),
        pytest.param(lambda _: 9, id="length"),
        pytest.param(lambda _: 14, id="leader epoch"),
        pytest.param(lambda _: 16, id="magic"),
        pytest.param(lambda _: 18, id="CRC"),
        pytest.param(lambda size: size // 2, id="middle"),
        pytest.param(lambda size: size - 1, id="end"),
    ],
)
async def test_a_changed_bit_in_an_old_segment_that_nobody_reads_is_found(
    partition: Partition, place: Callable[[int], int]
) -> None:
    segment = partition.log.segments[2]
    change(segment, place(segment.size_bytes))
    scrub = Scrub(partition)
    await scrub.once()
    assert [str(segment.path) in str(damage) for damage in scrub.found] == [True]
    assert scrub.scrubber.stats.damage_found == 1


async def test_a_changed_bit_in_the_segment_that_is_appended_to_is_found(partition: Partition) -> None:
    segment = partition.log.segments[-1]
    assert segment.size_bytes > 0
    change(segment, segment.size_bytes - 1)
    scrub = Scrub(partition)
    await scrub.once()
    assert len(scrub.found) == 1
    await commit(partition, make_batch(values(5)))


async def test_appends_and_cuts_while_it_reads_are_no_damage(partition: Partition) -> None:
    scrub = Scrub(partition, bytes_per_second=500_000)
    scrubbing = asyncio.create_task(scrub.once())
    while not scrubbing.done():
        end = partition.log_end_offset
        append(partition, make_batch(values(5, size=80)))
        partition.follow(partition.leader_epoch)
        partition.log.truncate_to(end)
        partition.lead(partition.leader_epoch)
        await asyncio.sleep(0.001)
    await scrubbing
    assert not scrub.found


async def test_whoever_reads_damage_that_was_found_is_refused_although_this_process_wrote_it(
    partition: Partition,
) -> None:
    segment = partition.log.segments[1]
    change(segment, BatchHeader.parse(segment.path.read_bytes(), 0).size_bytes - 1)
    await Scrub(partition).once()
    with pytest.raises(PartitionDamaged):
        partition.read(segment.base_offset, 1)
    assert partition.read(partition.log.segments[2].base_offset, 1).size_bytes > 0


async def test_a_segment_that_ends_too_early_is_found(partition: Partition) -> None:
    segment = partition.log.segments[0]
    data = segment.path.read_bytes()
    segment.path.write_bytes(data[: BatchHeader.parse(data, 0).size_bytes])
    scrub = Scrub(partition)
    await scrub.once()
    assert len(scrub.found) == 1


async def test_segments_that_go_while_they_are_read_are_no_damage(partition: Partition) -> None:
    """The partition deletes, and is closed, between any two pieces."""
    scrub = Scrub(partition, bytes_per_second=200_000)
    scrubbing = asyncio.create_task(scrub.once())
    await until(lambda: scrub.scrubber.stats.bytes_checked, "the scrubber reads", DEADLINE_S, every_s=0.001)
    partition.delete_before(partition.log.segments[3].base_offset)
    partition.remove_deleted()
    await asyncio.sleep(0.01)
    partition.close()
    await scrubbing
    assert not scrub.found


async def test_batches_larger_than_a_piece_are_checked_whole(tmp_path: Path) -> None:
    async with manager_at(tmp_path) as manager:
        partition = made(manager, "t", 0)
        partition.log.config = LogConfig(segment_bytes=2 * PIECE_BYTES)
        for number in range(4):
            await commit(partition, make_batch(values(2, size=PIECE_BYTES, start=number)))
        assert len(partition.log.segments) > 2
        clean = Scrub(partition)
        await clean.once()
        assert not clean.found
        change(partition.log.segments[1], partition.log.segments[1].size_bytes - 1)
        scrub = Scrub(partition)
        await scrub.once()
        assert len(scrub.found) == 1


async def test_the_rate_is_kept(partition: Partition) -> None:
    scrub = Scrub(partition, bytes_per_second=1_000_000)
    began_s = asyncio.get_running_loop().time()
    await scrub.once()
    assert asyncio.get_running_loop().time() - began_s > scrub.scrubber.stats.bytes_checked / 1_000_000


async def test_a_rate_of_zero_reads_nothing(partition: Partition) -> None:
    scrub = Scrub(partition, bytes_per_second=0)
    scrub.scrubber.start()
    await asyncio.sleep(0.05)
    await scrub.scrubber.close()
    assert scrub.scrubber.stats.bytes_checked == 0


async def test_it_waits_while_the_node_is_busy(partition: Partition, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scrubber_module, "LATE_S", -1.0)  # every moment counts as late
    monkeypatch.setattr(scrubber_module, "BUSY_PAUSES_MAX", 1_000_000)
    scrub = Scrub(partition)
    scrub.scrubber.start()
    await until(lambda: scrub.scrubber.stats.pauses >= 2, "the scrubber pauses twice", DEADLINE_S)
    read = scrub.scrubber.stats.bytes_checked
    assert read == partition.log.segments[0].size_bytes
    await scrub.scrubber.close()


async def test_it_gets_to_an_end_on_a_node_that_is_always_busy(
    partition: Partition, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scrubber_module, "LATE_S", -1.0)
    monkeypatch.setattr(scrubber_module, "BUSY_PAUSE_S_MIN", 0.001)
    scrub = Scrub(partition)
    await scrub.once()
    assert scrub.scrubber.stats.bytes_checked == partition.log.size_bytes


def test_what_was_not_cached_is_not_cached_after_it_was_read(tmp_path: Path) -> None:
    path = tmp_path / "file"
    path.write_bytes(os.urandom(PIECE_BYTES))
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
        try:
            scrubber_module.read_cached(descriptor, 1, 0)
        except OSError:
            pytest.skip("this file system does not say what it caches")
        assert read_uncached(descriptor, PIECE_BYTES, 0) == path.read_bytes()
        assert is_cached(descriptor), "what was cached stays"
        os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
        if is_cached(descriptor):
            pytest.skip("this file system keeps what it is told to let go")
        stays_cached = []
        for _ in range(5):  # the scrubber's probe starts a read, which can finish before the probe returns
            os.pread(descriptor, PIECE_BYTES, 0)
            os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
            assert len(read_uncached(descriptor, PIECE_BYTES, 0)) == PIECE_BYTES
            stays_cached.append(is_cached(descriptor))
        assert not all(stays_cached)
    finally:
        os.close(descriptor)


def is_cached(descriptor: int) -> bool:
    """Ask with mincore, because even a read with RWF_NOWAIT fills the page cache."""
    pages = (ctypes.c_ubyte * (PIECE_BYTES // mmap.PAGESIZE))()
    with mmap.mmap(descriptor, PIECE_BYTES, access=mmap.ACCESS_COPY) as mapped:
        address = ctypes.c_void_p(ctypes.addressof(ctypes.c_char.from_buffer(mapped)))
        assert ctypes.CDLL(None).mincore(address, ctypes.c_size_t(PIECE_BYTES), pages) == 0
    return all(page & 1 for page in pages)

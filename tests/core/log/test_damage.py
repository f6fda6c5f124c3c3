"""Tests that damage to an unreplicated log loses only the damaged batches.

The rest can be read, and writes continue.
"""

# a test looks at its own files

import errno
import os
import shutil
from itertools import product
from random import Random

import pytest

from tests.core.log.support import NODE, NOW_MS, append, checkpoint, commit, make_batch, opened, read_all, values
from tidegate_core.errors import EarlierBatchMissing, PartitionDamaged, UnknownProducer
from tidegate_core.log import damage
from tidegate_core.log.config import LogConfig
from tidegate_core.log.control import voters_record
from tidegate_core.log.producers import GAP_PATIENCE_MS
from tidegate_core.partition.readers import offset_for_time, read_for_client
from tidegate_core.partition.upkeep import compact_partition, repair_partition

BATCHES = [
    make_batch([(b"%02d" % key, b"v" * 40) for key in (2 * n, 2 * n + 1)], producer=(5, 0, 2 * n)) for n in range(9)
]
SIZE = len(BATCHES[0])
END = 18
THREE_A_SEGMENT = LogConfig(segment_bytes=3 * SIZE)
COMPACTED = LogConfig(cleanup_policy=frozenset({"compact"}))
OUTSIDE_CRC = range(17)


@pytest.fixture(autouse=True)
def _without_waiting_for_the_disk(monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda _: None)
    monkeypatch.setattr(os, "fdatasync", lambda _: None)
    monkeypatch.setattr("tidegate_core.partition.upkeep.CHECKPOINT_POLL_S", 0.001)


async def fill(directory, config=None, *, stops_cleanly=False, batches=BATCHES):
    async with opened(directory, config) as partition:
        for batch in batches:
            await commit(partition, batch)
        if stops_cleanly:
            await checkpoint(partition)
    return sorted(directory.glob("*.log"))


def change(path, at, mask):
    data = bytearray(path.read_bytes())
    data[at] ^= mask
    path.write_bytes(data)


async def read_mending(partition):
    """As a client that tries again while the node mends."""
    for _ in range(5):
        try:
            return read_all(partition)
        except PartitionDamaged:
            await repair_partition(partition, partition.log._files, NOW_MS)
    raise AssertionError(partition.log.damage)


async def check(directory, config, lost):
    """Just `lost` are gone and named, no offset is given again, and the next start finds nothing new."""
    kept = [(offset, b"%02d" % offset) for offset in range(END) if offset not in lost]
    for offset in (END, END + 1):
        async with opened(directory, config) as partition:
            assert [(record.offset, record.key) for record in await read_mending(partition)] == kept
            assert partition.set_aside
            assert [first + n for first, count, _ in partition.set_aside for n in range(count)] == sorted(lost)
            assert (partition.leader_epoch, partition.is_damaged) == (0, False)
            assert await commit(partition, make_batch([(b"new", b"")])) == offset
            kept.append((offset, b"new"))


@pytest.mark.slow
@pytest.mark.parametrize("batch", [0, 4, 8])
@pytest.mark.parametrize(
    ("config", "end"),
    [(None, "kill"), (None, "power cut"), (COMPACTED, "kill"), (THREE_A_SEGMENT, "stop")],
    ids=["kill", "power cut", "compacted", "stop"],
)
async def test_a_flipped_bit_in_any_field_costs_its_batch_at_most(tmp_path, config, end, batch):
    paths = await fill(tmp_path / "p", config, stops_cleanly=end == "stop")
    if end == "power cut":
        (tmp_path / "p" / "synced").unlink()
    segment, place = divmod(batch, len(BATCHES) // len(paths))
    chance = Random(f"{end} {batch}")
    for byte in [*range(27), 30, 40, 45, 52, 55, 57, 60, 61, SIZE - 1]:
        copy = shutil.copytree(tmp_path / "p", tmp_path / f"byte-{byte}")
        change(copy / paths[segment].name, place * SIZE + byte, 1 << chance.randrange(8))
        await check(copy, config, [] if byte in OUTSIDE_CRC else [2 * batch, 2 * batch + 1])


@pytest.mark.parametrize("seed", range(30))
async def test_bytes_that_were_overwritten_cost_the_batches_they_stood_in(tmp_path, seed):
    (path,) = await fill(tmp_path / "p", stops_cleanly=seed % 3 == 0)
    chance, before = Random(seed), path.read_bytes()
    data = bytearray(before)
    at = chance.randrange(len(data) - 30)
    size = min(512, len(data) - at)
    data[at : at + size] = bytes(size) if seed % 2 else chance.randbytes(size)
    path.write_bytes(data)
    hit = {at // SIZE for at in range(len(data)) if data[at] != before[at]}
    async with opened(tmp_path / "p") as partition:
        lost = set(range(END)) - {record.offset for record in await read_mending(partition)}
        assert {offset // 2 for offset in lost} <= hit
        assert all(one.path.read_bytes() in data for one in partition.set_aside)
    await check(tmp_path / "p", None, lost)


@pytest.mark.parametrize("policy", ["delete", "compact"])
@pytest.mark.parametrize("gone", [[0], [1], [2], [0, 2], [0, 1, 2]])
async def test_files_that_are_gone_cost_their_records(tmp_path, gone, policy):
    config = LogConfig(segment_bytes=3 * SIZE, cleanup_policy=frozenset({policy}))
    paths = await fill(tmp_path / "p", config, stops_cleanly=True)
    for number in gone:
        paths[number].unlink()
    await check(tmp_path / "p", config, [offset for offset in range(END) if offset // 6 in gone])


@pytest.mark.parametrize("segment", [0, 2])
@pytest.mark.parametrize("missing_bytes", [1, SIZE - 5, SIZE])
async def test_an_acknowledged_end_that_is_missing_is_no_torn_tail(tmp_path, segment, missing_bytes):
    paths = await fill(tmp_path / "p", THREE_A_SEGMENT)
    os.truncate(paths[segment], 3 * SIZE - missing_bytes)
    await check(tmp_path / "p", THREE_A_SEGMENT, [6 * segment + 4, 6 * segment + 5])


async def test_a_torn_tail_behind_damage_is_cut_all_the_same(tmp_path):
    (path,) = await fill(tmp_path / "p")
    path.write_bytes(path.read_bytes() + BATCHES[0][:70])
    change(path, 70, 1)
    change(path, 3 * SIZE + 70, 1)
    await check(tmp_path / "p", None, [0, 1, 6, 7])


async def test_a_payload_that_looks_like_a_batch_is_not_taken_for_one(tmp_path):
    (path,) = await fill(
        tmp_path / "p",
        batches=[
            make_batch([(b"00", BATCHES[7]), (b"01", b"")]),
            *(make_batch([(b"%02d" % key, b"")]) for key in range(2, END)),
        ],
    )
    change(path, 30, 1)
    await check(tmp_path / "p", None, [0, 1])


@pytest.mark.parametrize("byte", [2, 70])
async def test_the_gaps_of_compaction_are_no_loss(tmp_path, byte):
    async with opened(tmp_path / "p", COMPACTED) as partition:
        for key in b"abbcddee":
            await commit(partition, make_batch([(bytes([key]), b"v" * 20)]))
        partition.log.roll(NOW_MS)
        await checkpoint(partition)
        await compact_partition(partition, partition.log._files, NOW_MS)
        segment = partition.log.segments[0]
    change(segment.path, segment.size_bytes // 5 + byte, 4)
    async with opened(tmp_path / "p", COMPACTED) as partition:
        offsets = [record.offset for record in await read_mending(partition)]
        assert offsets == ([0, 2, 3, 5, 7] if byte in OUTSIDE_CRC else [0, 3, 5, 7])
        assert len(partition.set_aside) == 1


@pytest.mark.parametrize(("lost", "sequence"), [(8, END), (7, 14)])
async def test_an_edge_whose_batch_was_lost_is_told_to_begin_anew(tmp_path, lost, sequence):
    (path,) = await fill(tmp_path / "p")
    change(path, lost * SIZE + 70, 1)
    async with opened(tmp_path / "p") as partition:
        batch = make_batch(values(2), producer=(5, 0, sequence))
        with pytest.raises(EarlierBatchMissing):
            append(partition, batch)
        with pytest.raises(UnknownProducer):
            append(partition, batch, NOW_MS + GAP_PATIENCE_MS)


async def test_without_room_to_mend_nothing_is_changed_and_nobody_is_told_of_an_end(tmp_path, monkeypatch):
    (path,) = await fill(tmp_path / "p")
    change(path, SIZE + 70, 1)
    before = path.read_bytes()

    def full(*_arguments, **_options):
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patched:
        patched.setattr(damage, "replace_file", full)
        async with opened(tmp_path / "p") as partition:
            with pytest.raises(PartitionDamaged):
                read_for_client(partition, 2, 1000)
            with pytest.raises(PartitionDamaged):
                append(partition, make_batch(values(1)))
    assert path.read_bytes() == before
    await check(tmp_path / "p", None, [2, 3])


@pytest.mark.parametrize("is_left_alone", [True, False])
async def test_a_log_is_mended_only_while_no_other_node_has_it(tmp_path, is_left_alone):
    (path,) = await fill(tmp_path / "p")
    async with opened(tmp_path / "p") as partition:
        for voters in [(NODE, 2), (NODE,)][: 1 + is_left_alone]:
            await partition.committed(partition.append_control(voters_record(voters), NOW_MS))
        await commit(partition, make_batch(values(1)))
    change(path, 70, 1)
    async with opened(tmp_path / "p") as partition:
        assert (partition.failure is None) == bool(partition.set_aside) == is_left_alone


@pytest.mark.parametrize("finder", ["reader", "compaction"])
@pytest.mark.parametrize(("batch", "byte", "mask"), [(1, 7, 8), (4, 7, 8), (4, 7, 1), (8, 2, 1)])
async def test_a_flipped_offset_in_a_compacted_log_lets_nobody_skip_records(tmp_path, finder, batch, byte, mask):
    async with opened(tmp_path / "p", COMPACTED) as partition:
        for one in (*BATCHES, make_batch([(b"again", b"1"), (b"again", b"2")])):
            await commit(partition, one)
        partition.log.roll(NOW_MS)
        await checkpoint(partition)
    change(partition.log.segments[0].path, batch * SIZE + byte, mask)
    async with opened(tmp_path / "p", COMPACTED) as partition:
        if finder == "reader":
            with pytest.raises(PartitionDamaged):
                read_for_client(partition, 2 * batch, 1)
        else:
            with pytest.raises(PartitionDamaged):
                await compact_partition(partition, partition.log._files, NOW_MS)
        await repair_partition(partition, partition.log._files, NOW_MS)
        assert [record.offset for record in read_all(partition)] == list(range(END + 2))


@pytest.mark.parametrize("mask", [1, 64])
async def test_a_flipped_offset_does_not_move_the_end_of_a_compacted_log_that_was_shared(tmp_path, mask):
    async with opened(tmp_path / "p", COMPACTED) as partition:
        await partition.committed(partition.append_control(voters_record((NODE,)), NOW_MS, may_hide=True))
        for batch in BATCHES:
            await commit(partition, batch)
        await checkpoint(partition)
    change(partition.log.segments[0].path, 7 - SIZE, mask)
    async with opened(tmp_path / "p", COMPACTED) as partition:
        assert (partition.client_span, len(partition.set_aside)) == ((0, END), 1)


async def test_a_flipped_epoch_of_a_change_of_voters_is_put_right(tmp_path):
    (path,) = await fill(tmp_path / "p")
    async with opened(tmp_path / "p") as partition:
        await partition.committed(partition.append_control(voters_record((NODE,)), NOW_MS, may_hide=True))
        await commit(partition, make_batch(values(1)))
    change(path, len(BATCHES) * SIZE + 13, 128)
    async with opened(tmp_path / "p") as partition:
        assert (partition.failure, partition.last_epoch, partition.client_span) == (None, 0, (0, END + 1))


@pytest.mark.slow
@pytest.mark.parametrize("config", [None, COMPACTED], ids=["dense", "compacted"])
@pytest.mark.parametrize("was_read", [False, True])
async def test_no_bit_that_flips_under_a_running_log_is_served_or_makes_a_reader_skip(tmp_path, config, was_read):
    async with opened(tmp_path / "p", config) as partition:
        for batch in BATCHES[:3]:
            await commit(partition, batch)
        (segment,) = partition.log.segments
        whole = segment.path.read_bytes()
        with segment.path.open("r+b", buffering=0) as file:
            for hit, byte, bit in product(range(3), (*range(28), SIZE - 1), range(8)):
                segment.released()
                for offset in range(6 * was_read):
                    read_for_client(partition, offset, 1)
                at = hit * SIZE + byte
                os.pwrite(file.fileno(), bytes([whole[at] ^ 1 << bit]), at)
                for offset, bytes_max in product(range(6), (1, 3 * SIZE)):
                    try:
                        served = b"".join(read_for_client(partition, offset, bytes_max).buffers)
                    except PartitionDamaged:
                        assert offset // 2 >= hit
                    else:
                        assert served
                        assert whole.startswith(served, offset // 2 * SIZE), (hit, byte, bit, offset)
                os.pwrite(file.fileno(), whole, 0)


async def test_a_look_up_by_time_passes_over_no_batch_whose_time_flipped(tmp_path):
    async with opened(tmp_path / "p") as partition:
        for batch in BATCHES[:2]:
            await commit(partition, batch)
        change(partition.log.segments[0].path, 35, 0x80)  # the sign of its largest timestamp
        with pytest.raises(PartitionDamaged):
            offset_for_time(partition, NOW_MS)
        assert partition._storage.damage_read.total() == 1

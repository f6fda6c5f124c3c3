"""After a loss, a partition's client offsets, its leader epoch and the producer ids continue beyond all used ones."""

import asyncio
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.core.log.replicas import VOTERS, read, replica, take, write
from tests.core.log.support import NODE, checkpoint
from tidegate_core.errors import OffsetOutOfRange
from tidegate_core.log.checkpoint import load_checkpoint
from tidegate_core.log.control import leader_change
from tidegate_core.log.leaps import Loss, epoch_after_loss, first_producer_id, offset_after_loss
from tidegate_core.log.snapshots import PartitionSnapshot
from tidegate_core.partition.readers import read_for_client
from tidegate_wire.kafka.offset_jumps import OffsetJump, count_offsets, offset_after, offset_before

DAY_MS = 86_400_000
BACKUP_MS = 1_800_000_000_000
RESTORE_MS = BACKUP_MS + DAY_MS
JUMPED = RESTORE_MS * 1000
JUMP = OffsetJump(3, JUMPED, RESTORE_MS, BACKUP_MS)
ANY_CLOCK = st.integers(0, 400 * 365 * DAY_MS)


@given(st.text("rj", max_size=12), st.integers(0, 12), st.integers(0, 12))
def test_counting_leaves_out_the_skipped_offsets(log, start, count):
    used = [at for at, kind in enumerate(log) if kind == "r"]
    jumps = [OffsetJump(at, at + 1, 0) for at, kind in enumerate(log) if kind == "j"]
    later = [at for at in used if at >= start]
    assert count_offsets(jumps, start, len(log)) == len(later)
    if 0 < count <= len(used):
        assert offset_before(jumps, len(log), count) == used[-count]
    if 0 < count <= len(later):
        assert offset_after(jumps, start, count) == later[count - 1] + 1


@given(st.integers(0, 10**12), st.lists(st.tuples(st.integers(2000, 400 * DAY_MS), st.integers(0, 9)), max_size=8))
def test_whichever_backup_is_restored_the_numbers_pass_all_that_were_used(end, restores):
    backups, now_ms, epoch = [(BACKUP_MS, end, 7)], BACKUP_MS, 7
    for elapsed_ms, choice in restores:
        backups.append((now_ms + 1000, end + 900_000, epoch))
        now_ms += elapsed_ms
        used, used_epoch = end + 900 * elapsed_ms, epoch + 1
        backup_ms, end, epoch = backups[choice % len(backups)]
        end, epoch = offset_after_loss(end, now_ms, backup_ms), epoch_after_loss(epoch, now_ms, backup_ms)
        assert (end > used, epoch > used_epoch) == (True, True)


@given(st.sampled_from([0, JUMPED]), ANY_CLOCK, st.none() | ANY_CLOCK, st.integers(0, 2**63 - 1))
def test_no_clock_and_no_claim_moves_a_number_back_or_beyond_its_limit(used, now_ms, backup_ms, claimed):
    assert used < offset_after_loss(used, now_ms, backup_ms, claimed=claimed) < 2**53
    assert used < first_producer_id(used, now_ms, may_have_lost=True) < 2**53
    assert 5 < epoch_after_loss(5, now_ms, backup_ms) < 2**31


@pytest.mark.parametrize("now_ms", [60_000, BACKUP_MS - DAY_MS + 60_000])
def test_two_restores_with_a_clock_before_the_backup_differ_and_a_later_right_one_passes_both(now_ms):
    end = (BACKUP_MS - 1000) * 1000  # it was restored just before that backup
    first, second = (offset_after_loss(end, at_ms, BACKUP_MS) for at_ms in (now_ms, now_ms + 60_000))
    assert end + 10**9 < first < second - 10**7 < offset_after_loss(end, RESTORE_MS, BACKUP_MS)
    first, second = (first_producer_id(end, at_ms, may_have_lost=True) for at_ms in (now_ms, now_ms + 60_000))
    assert end + 10**9 <= first < second


def test_a_second_jump_by_a_slightly_slower_clock_does_not_pass_the_next_restore():
    epoch = epoch_after_loss(epoch_after_loss(7, RESTORE_MS, BACKUP_MS), RESTORE_MS - 500, None)
    assert epoch < epoch_after_loss(7, RESTORE_MS + 5000, BACKUP_MS)
    assert JUMPED < offset_after_loss(JUMPED, RESTORE_MS - 500, None) < (RESTORE_MS + 5000) * 1000


async def restored(partition):
    """Write three records, and then the record with which a restored partition starts its epoch."""
    await write(partition, "rrHr")
    partition.lead(partition.leader_epoch + 1)
    partition.append_control(leader_change(NODE, VOTERS), RESTORE_MS, loss=Loss(RESTORE_MS, BACKUP_MS))
    await write(partition, "")


async def test_the_end_stays_until_a_record_follows_and_every_offset_in_the_jump_leads_to_that_record(tmp_path):
    async with replica(tmp_path / "a") as leader:
        await restored(leader)
        assert leader.client_span == (0, 3)
        assert [read_for_client(leader, offset, 1).high_watermark for offset in (3, 500)] == [3, 500]
        assert await write(leader, "Hrr") == read(leader, 3) == read(leader, 500) == [JUMPED, JUMPED + 1]
        assert read(leader, 2) == [2, JUMPED, JUMPED + 1]
        with pytest.raises(OffsetOutOfRange):
            read(leader, JUMPED + 3)
        leader.delete_before(leader.client_offsets.to_log(500))
        assert (leader.client_span[0], read(leader, 3)) == (JUMPED, [JUMPED, JUMPED + 1]), "no record was skipped"


@pytest.mark.parametrize("stops_cleanly", [False, True])
async def test_a_jump_outlasts_restarts_retention_and_snapshots_but_not_its_truncation(tmp_path, stops_cleanly):
    async with replica(tmp_path / "a") as leader, replica(tmp_path / "b", epoch=9) as follower:
        await restored(leader)
        await write(leader, "rHrr")
        take(follower, *leader.read_for_replica(0, 2**20))
        follower.truncate(4)
        assert (follower.client_offsets.jumps, follower.client_offsets.from_log(4)) == ((), 3)
        take(follower, *leader.read_for_replica(4, 2**20))
        if stops_cleanly:
            await checkpoint(follower)
        leader.delete_before(8)
        async with replica(tmp_path / "c", epoch=9) as new:
            new.reset(PartitionSnapshot.decode(leader.snapshot()))
            take(new, *leader.read_for_replica(8, 2**20))
    for name in "abc":
        async with replica(tmp_path / name, epoch=9) as one:
            assert (one.client_offsets.jumps, read(one, JUMPED + 2)) == ((JUMP,), [JUMPED + 2]), name
            assert [one.client_offsets.is_in_jump(at) for at in (2, 3, JUMPED - 1, JUMPED)] == [0, 1, 1, 0]


async def test_a_jump_is_found_again_in_a_checkpoint_that_version_0_3_has_rewritten(tmp_path):
    async with replica(tmp_path / "a") as leader:
        await restored(leader)
        await write(leader, "rHr")
        await checkpoint(leader)
    (tmp_path / "a" / "checkpoint").write_bytes(replace(load_checkpoint(tmp_path / "a"), jumps=()).encode())
    async with replica(tmp_path / "a", epoch=9) as leader:
        assert leader.client_offsets.jumps == (JUMP._replace(backup_ms=None),)


async def test_a_failed_receipt_causes_one_jump_and_a_false_one_moves_the_offsets_little(tmp_path):
    async with replica(tmp_path / "a") as leader:
        await restored(leader)
        assert not await leader.jump_past(500, RESTORE_MS), "the restore has passed that offset"
        await write(leader, "r")
        jumping = asyncio.create_task(leader.jump_past(2**62, RESTORE_MS + DAY_MS))
        await asyncio.sleep(0)
        assert not jumping.done(), "it is not committed yet"
        (offset,) = await write(leader, "r")
        assert await jumping
        assert JUMPED + 1000 * DAY_MS < offset < JUMPED + 1000 * 32 * DAY_MS
        assert not await leader.jump_past(offset, RESTORE_MS + DAY_MS)
        assert leader.client_offsets.jumps == (JUMP, OffsetJump(JUMPED + 1, offset, RESTORE_MS + DAY_MS))

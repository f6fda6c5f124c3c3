"""No client can tell from offsets that a leader changed."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.core.log.replicas import read, replica, take, write
from tests.core.log.support import NOW_MS, checkpoint
from tidegate_core.errors import OffsetOutOfRange
from tidegate_core.log.checkpoint import load_checkpoint
from tidegate_core.log.client_offsets import ClientOffsets
from tidegate_core.log.snapshots import PartitionSnapshot
from tidegate_core.partition.readers import offset_for_time, offset_of_latest_time, read_for_client

# A log is written as text: "r" a record, "H" an election that is hidden, "E" one that takes an offset.


@given(st.text("rrHE", max_size=30), st.integers(0, 30))
def test_a_client_reads_on_at_the_first_record_that_it_has_not_had(log, start):
    offsets, hidden, told, start = ClientOffsets(), 0, {}, min(start, len(log))
    for at, kind in enumerate(log):
        if kind == "r":
            told[at] = at - hidden
        else:
            hidden = hidden + 1 if kind == "H" else 0
            offsets.note(at, hidden)
    offsets.cut_start(start)
    end = max(told.values(), default=-1) + 1
    kept = {at: offset for at, offset in told.items() if at >= start}
    assert {at: offsets.from_log(at) for at in kept} == kept
    assert offsets.span(start, len(log)) == (min(kept.values(), default=end), end)
    for asked in range(offsets.end_at(start), offsets.from_log(len(log)) + 1):
        assert offsets.to_log(asked) == min((at for at in kept if kept[at] >= asked), default=len(log))


@pytest.mark.parametrize("stops_cleanly", [False, True])
async def test_all_replicas_tell_the_same_offsets_without_gaps_also_after_a_start(tmp_path, stops_cleanly):
    async with replica(tmp_path / "a") as leader, replica(tmp_path / "b", epoch=9) as follower:
        assert await write(leader, "rrHrHErrH") == read(leader) == [0, 1, 2, 3, 4]
        assert [read(leader, offset, 1) for offset in range(6)] == [[0], [1], [2], [3], [4], []]
        assert offset_for_time(leader, NOW_MS + 1) is None
        assert offset_of_latest_time(leader) == (0, NOW_MS)
        with pytest.raises(OffsetOutOfRange):
            read(leader, 6)
        take(follower, *leader.read_for_replica(0, 2**20))
        follower.truncate(4)
        assert follower.client_offsets.hidden == 1
        take(follower, *leader.read_for_replica(4, 2**20))
        if stops_cleanly:
            await checkpoint(follower)
    async with replica(tmp_path / "b", epoch=9) as follower:
        assert (read(follower, 2), follower.client_span) == ([2, 3, 4], (0, 5))


async def test_a_replica_that_never_saw_the_elections_tells_the_same_offsets(tmp_path):
    async with replica(tmp_path / "a") as leader, replica(tmp_path / "b", epoch=9) as follower:
        await write(leader, "rHrHrrr")
        leader.delete_before(5)
        follower.reset(PartitionSnapshot.decode(leader.snapshot()))
        take(follower, *leader.read_for_replica(5, 2**20))
        assert read(follower, 3) == read(leader, 3) == [3, 4]
    async with replica(tmp_path / "b", epoch=9) as follower:
        assert (read(follower, 3), follower.client_span) == ([3, 4], (3, 5))


async def test_a_log_of_an_earlier_version_keeps_its_offsets_and_ends_at_its_last_record(tmp_path):
    async with replica(tmp_path / "a") as leader:
        await write(leader, "rErEE")
        await checkpoint(leader)
    earlier = replace(load_checkpoint(tmp_path / "a"), controls=None, segment_times=None)
    (tmp_path / "a" / "checkpoint").write_bytes(earlier.encode())
    async with replica(tmp_path / "a", epoch=4) as leader:
        await write(leader, "H")
        assert (read(leader), leader.client_span) == ([0, 2], (0, 3))
        assert [read_for_client(leader, offset, 1).high_watermark for offset in (3, 5)] == [3, 5], "each is at the end"
        leader.delete_before(leader.high_watermark)
        assert (read(leader, 3), leader.client_span) == ([], (3, 3))
        assert await write(leader, "r") == read(leader, 3) == read(leader, 5) == [5]


async def test_a_gap_of_an_earlier_version_costs_no_reader_a_record_and_never_is_the_end(tmp_path):
    async with replica(tmp_path / "a") as leader:
        for log, last_three, new in (("rrrE", [0, 1, 2], []), ("HrH", [2, 4], [4]), ("rHr", [4, 5, 6], [4, 5, 6])):
            await write(leader, log)
            _, end = leader.client_span
            assert (read(leader, end - 3), read(leader, end - 1)) == (last_three, last_three[-1:])
            assert read(leader, 3) == read(leader, 4) == new

"""Records and producers age by the time that the node has run, whatever the date says."""

import os
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

from tests.core.log.support import (
    ALONE,
    NODE,
    NOW_MS,
    TOPIC_ID,
    checkpoint,
    commit,
    lead_alone,
    make_batch,
    opened,
    read_all,
    values,
)
from tidegate_core.log.checkpoint import load_checkpoint
from tidegate_core.log.config import LogConfig
from tidegate_core.partition.data_dir import DataDir
from tidegate_core.partition.log_manager import LogManager
from tidegate_core.partition.upkeep import compact_partition, keep_in_bounds

DAY_MS = 86_400_000
WEEK_MS = 7 * DAY_MS


@asynccontextmanager
async def node(path, date_ms):
    """Gives a partition with a week's retention, and what lets days pass and tells the records and producers left."""
    directory = DataDir.claim(path, node_id=NODE)
    async with await LogManager.open(directory, config_of=lambda _: LogConfig(), clock_ms=lambda: date_ms) as logs:
        partition = logs.partitions.get(("t", 0)) or logs.create("t", 0, LogConfig(), TOPIC_ID, ALONE)
        lead_alone(partition)

        def after_days(days):
            logs.clock._origin_ms += days * DAY_MS
            keep_in_bounds(partition, logs.clock.now_ms(), WEEK_MS)
            return partition.log_end_offset - partition.log_start_offset, len(partition.producers)

        yield partition, after_days


@pytest.mark.parametrize("off_days", [-400, 400])
@pytest.mark.parametrize("left", ["all", "no clock", "an earlier version's"])
async def test_a_date_that_is_set_right_neither_hastens_nor_stops_retention(tmp_path, off_days, left):
    wrong_ms = NOW_MS + off_days * DAY_MS
    async with node(tmp_path, wrong_ms) as (partition, after_days):
        await commit(partition, make_batch(values(1), producer=(1, 0, 0)), wrong_ms)
        await commit(partition, make_batch(values(1), producer=(2, 0, 0)), NOW_MS)
        assert after_days(0) == (2, 2)
    os.utime(partition.log.segments[0].path, (wrong_ms / 1000, wrong_ms / 1000))
    if left != "all":
        (tmp_path / "clock").unlink()
    if left == "an earlier version's":
        earlier = replace(load_checkpoint(tmp_path / "t-0"), controls=None, segment_times=None)
        (tmp_path / "t-0" / "checkpoint").write_bytes(earlier.encode())
    for days, expected in [(3, (2, 2)), (3, (2, 2)), (2, (0, 0))]:
        async with node(tmp_path, NOW_MS) as (_, after_days):
            assert after_days(days) == expected


async def test_a_slow_stream_keeps_little_more_than_its_retention(tmp_path):
    async with opened(tmp_path / "p", LogConfig(retention_ms=60 * 60_000)) as partition:
        for minute in range(90):
            await commit(partition, make_batch(values(1)), NOW_MS + minute * 60_000)
            keep_in_bounds(partition, NOW_MS + minute * 60_000, WEEK_MS)
            assert min(minute, 60) < partition.log_end_offset - partition.log_start_offset <= 66


async def test_a_small_retention_by_size_needs_no_segment_size(tmp_path):
    async with opened(tmp_path / "p", LogConfig(retention_bytes=4 * 2**20)) as partition:
        for _ in range(32):
            await commit(partition, make_batch(values(1, 2**18 - 100)))
        keep_in_bounds(partition, NOW_MS, WEEK_MS)
        assert 16 <= partition.log_end_offset - partition.log_start_offset <= 20


@pytest.mark.parametrize("off_days", [-400, 400])
async def test_a_date_that_is_set_neither_hastens_nor_keeps_a_tombstone(tmp_path, off_days):
    config = LogConfig(cleanup_policy=frozenset({"compact"}), delete_retention_ms=WEEK_MS, min_cleanable_dirty_ratio=0)
    for date_ms, days, is_kept in [(NOW_MS + off_days * DAY_MS, 0, True), (NOW_MS, 6, True), (NOW_MS, 2, False)]:
        async with node(tmp_path, date_ms) as (partition, after_days):
            partition.log.config = config
            await commit(partition, make_batch([(b"other", b"v") if days else (b"gone", None)]), date_ms)
            after_days(days)
            partition.log.roll(partition._running_ms())
            await checkpoint(partition)
            await compact_partition(partition, partition.log._files, partition._running_ms())
            assert (b"gone" in {record.key for record in read_all(partition)}) == is_kept

"""A full log, a full disk: nothing is acknowledged that is not on disk, nothing goes without a loss record."""

import asyncio
import os
import sqlite3
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
import structlog

from tests.edge.logs import cut
from tests.edge.support import event, open_log, small_disk, stored
from tests.support import tmpfs
from tests.support.waiting import until
from tidegate_edge.devices.broker_store import _Fold
from tidegate_edge.devices.broker_tables import encode_note
from tidegate_edge.errors import EventLogClosed
from tidegate_edge.event_log import Change, EventLog, SettleBatchSet
from tidegate_edge.event_log.opening import FILE_NAME
from tidegate_edge.stream_policy import StreamPolicy
from tidegate_wire.uplink.event import LOSS_STREAM

MIB = 1024 * 1024


async def test_refuse_makes_appends_wait_until_rows_are_freed(tmp_path: Path) -> None:
    async with open_log(tmp_path, limits=small_disk(backlog_events_max=100)) as log:
        await log.append([event(number) for number in range(1, 101)])
        waiting = asyncio.create_task(log.append([event(101)]))
        (batch,) = await cut(log, 1, 50)  # changes go on while appends wait
        await asyncio.sleep(0.05)
        assert not waiting.done()
        await log.change(SettleBatchSet(cut=batch.cut))
        await asyncio.wait_for(waiting, 10)
        assert [item["sequence"] for item in await stored(log)] == list(range(51, 102))
        assert log.stats.lost_events == 0


async def test_a_log_that_is_closed_while_full_says_so_to_those_who_wait(tmp_path: Path) -> None:
    async with open_log(tmp_path, limits=small_disk(backlog_events_max=10)) as log:
        await log.append([event(number) for number in range(10)])
        waiting = asyncio.create_task(log.append([event(11)]))
        await asyncio.sleep(0.01)
    with pytest.raises(EventLogClosed):
        await waiting


async def test_a_small_log_that_drops_the_oldest_makes_room_for_more_than_its_loss_records(tmp_path: Path) -> None:
    async with open_log(tmp_path, limits=small_disk(backlog_events_max=60, when_full="drop_oldest")) as log:
        for number in range(1, 501):
            await asyncio.wait_for(log.append([event(number)]), 10)
        kept = [item["sequence"] for item in await stored(log)]
        losses = await stored(log, LOSS_STREAM)
        assert kept[-1] == 500
        assert sum(loss["count"] for loss in losses) == log.stats.lost_events == 500 - len(kept)
        assert len(losses) < 30


async def test_dropped_events_are_logged_without_flooding_the_log(tmp_path):
    with structlog.testing.capture_logs() as lines:
        async with open_log(tmp_path, limits=small_disk(backlog_events_max=20, when_full="drop_oldest")) as log:
            for group in range(40):
                await log.append([event(group * 10 + number) for number in range(10)])
            lost = log.stats.lost_events
    counts = [line["events_since_start"] for line in lines if line["event"] == "event_log.events_lost"]
    assert 1 < len(counts) <= lost.bit_length()
    assert counts[-1] > lost / 2


async def test_drop_oldest_drops_uncut_rows_and_writes_it_down(tmp_path: Path) -> None:
    limits = small_disk(backlog_events_max=1000, when_full="drop_oldest")
    async with open_log(tmp_path, limits=limits) as log:
        await log.append([event(number) for number in range(1, 101)])
        await cut(log, 1, 100)
        for group in range(20):
            await log.append([event(101 + group * 100 + number) for number in range(100)])
        kept = [item["sequence"] for item in await stored(log)]
        losses = await stored(log, LOSS_STREAM)
        assert kept[:100] == list(range(1, 101)), "what is on its way is not dropped"
        assert kept[100:] == list(range(kept[100], 2101))
        assert 1000 <= log.stats.events <= 1100
        covered = [n for loss in losses for n in range(loss["first_sequence"], loss["last_sequence"] + 1)]
        assert covered == list(range(101, kept[100]))
        assert sum(loss["count"] for loss in losses) == log.stats.lost_events == len(covered)
        assert {loss["reason"] for loss in losses} == {"backlog full: oldest events dropped"}


async def test_drop_oldest_takes_from_the_stream_with_the_lowest_priority(tmp_path: Path) -> None:
    limits = small_disk(backlog_events_max=500, when_full="drop_oldest", policies={"alarms": StreamPolicy(priority=6)})
    async with open_log(tmp_path, "telemetry", "alarms", limits=limits) as log:
        await log.append([event(number, stream="alarms") for number in range(20)])
        for group in range(10):
            await log.append([event(group * 100 + number, stream="telemetry") for number in range(100)])
        assert log.stats.streams["alarms"].events == 20
        assert {loss["stream"] for loss in await stored(log, LOSS_STREAM)} == {"telemetry"}


@pytest.mark.parametrize("limit", [{"backlog_events_max": 100}, {"backlog_bytes_max": MIB}], ids=["events", "bytes"])
async def test_drop_oldest_takes_events_when_everything_is_on_its_way(tmp_path, limit):
    events = [event(number, payload=b"%11000d" % number) for number in range(1, 301)]
    async with open_log(tmp_path, limits=small_disk(**limit, when_full="drop_oldest")) as log:
        await log.append(events[:100])
        await cut(log, 1, 100)
        for start in range(100, 300, 5):
            await asyncio.wait_for(log.append(events[start : start + 5]), 10)
        kept, losses = await stored(log), await stored(log, LOSS_STREAM)
        assert kept == [*range(1, 101), *range(kept[100], 301)]
        assert len(kept) <= 130
        assert sum(loss["count"] for loss in losses) == 300 - len(kept)
        assert len(losses) <= 40, "at most one for each group"


async def test_drop_oldest_takes_events_when_a_long_outage_has_filled_the_log_with_loss_records(tmp_path):
    async with open_log(tmp_path, limits=small_disk(backlog_events_max=20, when_full="drop_oldest")) as log:
        for group in range(50):
            await asyncio.wait_for(log.append([event(20 * group + number) for number in range(20)]), 10)
        assert [item["sequence"] for item in await stored(log)] == list(range(980, 1000))
        assert sum(loss["count"] for loss in await stored(log, LOSS_STREAM)) == 980


async def test_bytes_on_disk_are_limited_too(tmp_path: Path) -> None:
    limits = small_disk(backlog_bytes_max=2 * MIB, when_full="drop_oldest")
    async with open_log(tmp_path, limits=limits) as log:
        for group in range(100):
            await log.append([event(group * 100 + number, payload=b'"%s"' % (b"x" * 500)) for number in range(100)])
        assert log.stats.used_bytes < 2.2 * MIB
        losses = await stored(log, LOSS_STREAM)
        assert (
            sum(loss["count"] for loss in losses)
            == log.stats.lost_events
            == 10_000 - log.stats.streams["events"].events
        )


async def test_what_the_host_folds_its_notes_into_takes_no_room_from_events(tmp_path: Path) -> None:
    class Fold(Change):
        def apply(self, transaction):
            transaction.connection.execute("CREATE TABLE kept (note)")
            transaction.connection.execute("INSERT INTO kept VALUES (?)", transaction.take_notes())

    limits = small_disk(backlog_bytes_max=MIB, when_full="drop_oldest")
    async with open_log(tmp_path, limits=limits) as log:
        await log.append([event(1)], bytes(3 * MIB))
        await log.change(Fold())
    async with open_log(tmp_path, limits=limits) as log:
        await log.append([event(2)])
        assert len(await stored(log)) == 2


async def test_too_little_free_space_makes_appends_wait_and_cuts_go_on(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    free = 0

    def free_bytes(_: Path) -> int:
        return free

    monkeypatch.setattr("tidegate_edge.event_log.committer.free_bytes", free_bytes)
    async with open_log(tmp_path, limits=small_disk(disk_free_bytes_min=1)) as log:
        free = 1
        await log.append([event(1)])
        free = 0
        waiting = asyncio.create_task(log.append([event(2)]))
        (batch,) = await cut(log, 1, 1)
        await log.change(SettleBatchSet(cut=batch.cut))
        assert not waiting.done()
        free = 1  # nobody tells the log: it looks by itself
        await asyncio.wait_for(waiting, 10)
        assert [item["sequence"] for item in await stored(log)] == [2]


@pytest.fixture
def small_file_system(tmp_path: Path) -> Iterator[Path]:
    if os.geteuid() != 0:
        pytest.skip("mounting a small tmpfs needs root")
    directory = tmp_path / "disk"
    directory.mkdir()
    mounted = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", "size=16m", "tmpfs", str(directory)], check=False, capture_output=True
    )
    if mounted.returncode != 0:
        pytest.skip(f"no tmpfs here: {mounted.stderr.decode()}")
    yield directory
    subprocess.run(["umount", str(directory)], check=True)


async def fill(log: EventLog) -> tuple[int, asyncio.Task[None]]:
    """Append until an append waits; how many groups of 100 were acknowledged, and the one that waits."""
    acknowledged = 0
    while True:
        numbers = range(acknowledged * 100 + 1, acknowledged * 100 + 101)
        task = asyncio.create_task(log.append([event(n, payload=b'"%d%s"' % (n, b"x" * 300)) for n in numbers]))
        await until(lambda task=task: task.done() or bool(log.blocked), "the append ends or waits")
        done, _ = await asyncio.wait({task}, timeout=1.0)
        if not done:
            return acknowledged, task
        await task
        acknowledged += 1


@pytest.mark.slow
async def test_a_full_disk_acknowledges_nothing_and_resumes_by_itself(
    small_file_system: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tidegate_edge.event_log.committer.CHECKPOINT_BYTES", MIB)  # the disk is small, too
    limits = small_disk(reserve_bytes=2 * MIB)
    async with open_log(small_file_system, limits=limits) as log:
        other = small_file_system / "somebody-elses"
        acknowledged, waiting = await fill(log)
        assert acknowledged > 5
        other.write_bytes(b"x" * max(0, os.statvfs(small_file_system).f_bavail * 4096 - 4096))
        count = log.stats.streams["events"].events
        assert count == acknowledged * 100
        for first in range(1, count + 1, 1000):  # there is no space but the reserve's
            (batch,) = await asyncio.wait_for(cut(log, first, min(first + 999, count)), 20)
            await asyncio.wait_for(log.change(SettleBatchSet(cut=batch.cut)), 20)
        other.unlink()
        await asyncio.wait_for(waiting, 20)
        assert log.stats.streams["events"].events == 100
        assert log.stats.streams["events"].next_sequence == count + 101
    async with open_log(small_file_system, limits=limits) as log:
        assert log.stats.streams["events"].events == 100


@pytest.mark.slow
async def test_a_log_can_be_closed_and_opened_while_the_disk_is_full(
    small_file_system: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tidegate_edge.event_log.committer.CHECKPOINT_BYTES", MIB)
    limits = small_disk(reserve_bytes=2 * MIB)
    async with open_log(small_file_system, limits=limits) as log:
        acknowledged, waiting = await fill(log)
    with pytest.raises(EventLogClosed):
        await waiting
    async with open_log(small_file_system, limits=limits) as log:
        assert log.stats.streams["events"].events == acknowledged * 100


async def test_a_lock_held_by_somebody_else_makes_appends_wait(tmp_path: Path) -> None:
    async with open_log(tmp_path) as log:
        await log.append([event(1)])
        shell = sqlite3.connect(tmp_path / FILE_NAME, isolation_level=None)
        shell.execute("BEGIN IMMEDIATE")
        waiting = asyncio.create_task(log.append([event(2)]))
        await asyncio.sleep(0.1)
        assert not waiting.done()
        shell.execute("ROLLBACK")
        shell.close()
        await asyncio.wait_for(waiting, 10)
        await until(lambda: log.stats.events == 2, "the event is stored")


async def test_a_drained_backlog_that_never_left_the_write_ahead_log_makes_room(tmp_path: Path) -> None:
    with tmpfs.small_disk(tmp_path, 48 * MIB) as disk:
        async with open_log(disk.path, limits=small_disk(reserve_bytes=16 * MIB)) as log:
            await log.append([event(number) for number in range(1, 10_001)])
            disk.fill()
            waiting = asyncio.create_task(log.append([event(10_001)]))
            await until(lambda: log.blocked == "disk_full", "the disk is full")
            (batch,) = await cut(log, 1, 10_000)
            await log.change(SettleBatchSet(cut=batch.cut))
            await asyncio.wait_for(waiting, 20)
            assert [item["sequence"] for item in await stored(log)] == [10_001]


@pytest.mark.slow
@pytest.mark.parametrize("free_bytes_min", [0, 16 * MIB])
async def test_drop_oldest_makes_room_on_a_disk_that_is_smaller_than_the_limit(tmp_path, free_bytes_min):
    limits = small_disk(when_full="drop_oldest", reserve_bytes=16 * MIB, disk_free_bytes_min=free_bytes_min)
    with tmpfs.small_disk(tmp_path, 56 * MIB) as disk:
        async with open_log(disk.path, limits=limits) as log:
            for number in range(300):
                await asyncio.wait_for(log.append([event(number, payload=bytes(400_000))]), 20)
            assert log.stats.streams["events"].events == 300 - log.stats.lost_events > 30
            assert disk.free_bytes >= free_bytes_min - 6 * MIB


@pytest.mark.slow
async def test_alarms_are_stored_on_a_disk_that_another_program_has_filled(tmp_path):
    limits = small_disk(reserve_bytes=16 * MIB, disk_free_bytes_min=MIB, policies={"alarms": StreamPolicy(priority=9)})
    with tmpfs.small_disk(tmp_path, 48 * MIB) as disk:
        async with open_log(disk.path, "events", "alarms", limits=limits) as log:
            await log.append([event(number) for number in range(1_000)])
            disk.fill()
            for number in range(100):
                await asyncio.wait_for(log.append([event(number, stream="alarms", payload=bytes(20_000))]), 20)
                assert (log.refusing, log.full) == ({"events"}, "disk_full")
            disk.make_room()
            await until(lambda: not log.refusing, "the log has noticed the free space")


async def test_what_the_broker_folds_into_its_tables_takes_no_room_from_the_backlog(tmp_path: Path) -> None:
    retained = [(("retained", f"t/{number}"), ("d1", 1, bytes(10_000), None, None)) for number in range(100)]
    async with open_log(tmp_path) as log:
        await log.append([], encode_note(retained))
        assert await log.change(_Fold(log))
    async with open_log(tmp_path) as log:
        assert log.stats.host_bytes > 1_000_000
        assert log.stats.used_bytes < 100_000

"""Delivered events stay in spare space: exactly those, as no backlog, and only while nothing else needs the space."""

import asyncio
import sqlite3
import time
from contextlib import closing
from dataclasses import dataclass
from random import Random

import pytest

from tests.edge.clocks import clock  # noqa: F401 # a fixture
from tests.edge.courier import Core, Courier, crashed, drained
from tests.edge.logs import MIB, cut
from tests.edge.support import burst, event, open_log, query, small_disk
from tests.support.waiting import until
from tidegate_edge.event_log import Change, Refusal, SettleBatchSet
from tidegate_edge.event_log.changes import Flush
from tidegate_edge.event_log.event import NO_ROWS
from tidegate_edge.event_log.opening import FILE_NAME, verify
from tidegate_edge.event_log.recovery.epochs import DropDelivered
from tidegate_edge.event_log.resend.kept import forget
from tidegate_edge.event_log.storage import runs
from tidegate_edge.stream_policy import StreamPolicy
from tidegate_wire.uplink.resumption import Delivered

DAY_S = 86_400
ALL = {"rows_max": 2**62, "bytes_max": 2**62}


@dataclass
class Rewind(Change[int]):
    first: int

    def apply(self, transaction):
        return transaction.rewind(transaction.stream("events"), self.first)


@dataclass
class Expire(Change[None]):
    before: int

    def apply(self, transaction):
        transaction.free(at_once=True)
        forget(transaction.connection, transaction.stream("events"), self.before, 2**62)
        transaction.free(at_once=True)


async def kept(log, stream="events"):
    return await log.read_kept(stream, 0, 2**62, lambda rows: rows, **ALL) or NO_ROWS


async def backlog(log):
    return await log.read("events", 0, 2**62, lambda rows: rows, **ALL) or NO_ROWS


async def settle_one_set(courier, chance, acknowledged):
    """Deliver a batch set, of which one batch may be refused or returned. Updates what must be kept."""
    log = courier.log
    one, *_ = await courier.cut(target_bytes=chance.choice([400, 5_000, 90_000]), sends=False)
    rows = (await backlog(log)).between(one.first_sequence, one.last_sequence)
    own, roll = one.own(rows).sequences, chance.random()
    if roll < 0.1:
        refused = {one.number: Refusal(reason="no", record_batch=b"")}
        await log.change(SettleBatchSet(cut=one.cut, refused=refused))
        acknowledged.update(set(rows.sequences) - set(own))
    elif roll < 0.2:
        await log.change(SettleBatchSet(cut=one.cut, returned={one.number}, stored_records={one.number: 1}))
        acknowledged.update(set(rows.sequences) - set(own[1:]))
    else:
        await log.change(SettleBatchSet(cut=one.cut))
        acknowledged.update(rows.sequences)


@pytest.mark.parametrize(("partitions", "backlog_bytes_max"), [(1, None), (3, 20_000)])
async def test_exactly_the_acknowledged_events_are_kept_through_crashes_drops_and_rewinds(
    tmp_path, monkeypatch, partitions, backlog_bytes_max
):
    monkeypatch.setattr("tidegate_edge.event_log.writer.FLUSH_AFTER_S", 1000)  # nothing writes while files are copied
    monkeypatch.setattr("tidegate_edge.event_log.writer.KEPT_CHECK_S_MIN", 1000)
    chance, directory, acknowledged = Random(partitions), tmp_path / "first", set()
    policy = StreamPolicy(backlog_bytes_max=backlog_bytes_max)
    limits = small_disk(backlog_events_max=200, when_full="drop_oldest", policies={"events": policy})
    for life in range(4):
        async with open_log(directory, limits=limits) as log:
            assert not list(directory.glob("damaged*"))
            for batch in log.batches:
                acknowledged.update(batch.own(await backlog(log)).between(0, batch.last_sequence).sequences)
            courier = await Courier(log, lambda *_: None, partitions).start()
            for _ in range(60):
                stream, roll = log.stats.streams["events"], chance.random()
                if roll < 0.45:
                    numbers = range(chance.choice([1, 1, 1, 2, 5, 20, 150]))
                    events = [event(number, device=f"d{number % 7}") for number in numbers]
                    await log.append([burst(numbers)] if roll < 0.1 else events)
                elif roll < 0.93 and stream.unbatched:
                    await settle_one_set(courier, chance, acknowledged)
                elif roll >= 0.93:
                    first = stream.first_kept - chance.randrange(100)
                    returning = (await kept(log)).between(first, 2**62).sequences
                    assert await log.change(Rewind(first)) == len(returning)
                    assert set(returning) <= set((await backlog(log)).sequences)
                    held = Delivered(first + 3, first + chance.choice([0, 9]))
                    await log.change(DropDelivered(stream="events", delivered=(held,), first=0, keeps=True))
                    acknowledged -= set(returning)
                    acknowledged.update((await kept(log)).between(held.first, held.last).sequences)
                    await courier.take_producer()
                assert (await kept(log)).sequences == sorted(acknowledged)
                assert log.stats.streams["events"].kept_events == len(acknowledged)
            await log.change(Flush())
            assert query(directory, "SELECT count(*) FROM all_events") == [(log.stats.events,)]
            with closing(sqlite3.connect(directory / FILE_NAME)) as connection:
                assert verify(connection) == log.stats.events
                stream = log.stats.streams["events"]
                assert stream.stored_bytes in {None, runs.stored_bytes(connection, stream, stream.first_kept)}
            directory = crashed(directory, tmp_path / str(life))
    assert acknowledged


async def test_rewound_events_are_sent_again_unchanged(tmp_path):
    async with open_log(tmp_path) as log:
        await log.append([event(1), burst(range(2, 40)), event(40)])
        first = await drained(log)
        assert (log.stats.used_bytes, log.stats.streams["events"].delivered_last) == (0, 40)
    async with open_log(tmp_path) as log:
        assert await log.change(Rewind(0)) == 40
        again = await drained(log, Core())
    assert again.records == first.records


async def test_a_drop_does_not_give_a_rewound_sparkplug_birth_the_sequence_of_another_event(tmp_path, clock):  # noqa: F811
    async with open_log(tmp_path, limits=small_disk(policies={"events": StreamPolicy(age_ms_max=30_000)})) as log:
        now_ms = time.time_ns() // 1_000_000
        await log.append([event(1, topic="spBv1.0/plant/NBIRTH/plc", receive_time_ms=now_ms)])
        await log.append([event(2, receive_time_ms=now_ms)])
        await drained(log)
        assert await log.change(Rewind(0)) == 2
        clock(60)
        await log.drop_expired("events")
        assert (await backlog(log)).sequences == []


@pytest.fixture
def quick_checks(monkeypatch):
    monkeypatch.setattr("tidegate_edge.event_log.writer.KEPT_CHECK_S_MIN", 0.01)
    monkeypatch.setattr("tidegate_edge.event_log.resend.kept_limits.KEPT_CHECK_S_MAX", 0.01)
    monkeypatch.setattr("tidegate_edge.event_log.writer.MAINTENANCE_PAUSE_S", 0.001)


async def store(log, count, size_bytes=10_000, *, delivers=True):
    first = log.stats.streams["events"].next_sequence
    await asyncio.wait_for(log.append([event(0, payload=bytes(size_bytes))] * count), 20)
    if delivers:
        (batch,) = await cut(log, first, first + count - 1)
        await log.change(SettleBatchSet(cut=batch.cut))


async def confirm(log):
    before_ms = log.stats.streams["events"].confirmed_ms
    log.kept_limits.confirm("events")
    await until(lambda: log.stats.streams["events"].confirmed_ms > before_ms)


async def store_and_mark(log):
    await store(log, 30)
    end = log.stats.streams["events"].next_sequence
    await until(lambda: end in dict(log.stats.streams["events"].delivery_marks).values())


@pytest.mark.usefixtures("quick_checks")
async def test_kept_events_expire_from_their_delivery_by_the_steady_clock_on_an_idle_edge(tmp_path, clock):  # noqa: F811
    limits = small_disk(policies={"events": StreamPolicy(keep_delivered_ms=1_000_000)})
    async with open_log(tmp_path, limits=limits) as log:
        for _ in range(2):
            await store_and_mark(log)
            clock(300, wall_s=10**7)
            await confirm(log)
    async with open_log(tmp_path, limits=limits) as log:
        for first in (1, 31, 61):
            clock(300)
            await confirm(log)
            assert list((await kept(log)).sequences) == list(range(first, 61))
        assert query(tmp_path, "SELECT count(*) FROM runs_1") == [(0,)]


@pytest.mark.usefixtures("quick_checks")
async def test_kept_events_stay_for_all_of_their_time(tmp_path, clock):  # noqa: F811
    limits = small_disk(policies={"events": StreamPolicy(keep_delivered_ms=100_000_000)})
    async with open_log(tmp_path, limits=limits) as log:
        await store_and_mark(log)
        for _ in range(3):
            clock(33_000)
            await confirm(log)
        await store_and_mark(log)
        assert (await kept(log)).sequences == list(range(1, 61))
        clock(1_000)
        log.kept_limits.confirm("events")
        await until(lambda: log.stats.kept_events == 30)


@pytest.mark.usefixtures("quick_checks")
async def test_kept_events_outlast_an_outage_with_a_restart_and_expire_with_daily_confirmations(tmp_path, clock):  # noqa: F811
    async with open_log(tmp_path) as log:
        await store_and_mark(log)
        clock(10 * DAY_S)
        await until(lambda: log.stats.clock_saved_ms >= 10_000 * DAY_S)
    async with open_log(tmp_path) as log:
        for count in (30, 30, 0):
            clock(DAY_S)
            await confirm(log)
            assert log.stats.kept_events == count


@pytest.mark.usefixtures("quick_checks")
async def test_a_loss_in_the_core_starts_the_keeping_time_again_for_a_second_restore(tmp_path, clock):  # noqa: F811
    async with open_log(tmp_path) as log:
        await store_and_mark(log)
        for day, count in enumerate((30, 30, 20, 20, 0)):
            if day == 2:
                await log.change(Rewind(21))
                await until(lambda: log.stats.streams["events"].delivery_marks)
            clock(DAY_S)
            await confirm(log)
            assert log.stats.kept_events == count


@pytest.mark.parametrize("when_full", ["refuse", "drop_oldest"])
async def test_kept_events_give_way_to_the_backlog(tmp_path, when_full):
    async with open_log(tmp_path, limits=small_disk(backlog_bytes_max=MIB, when_full=when_full)) as log:
        for _ in range(40):
            await store(log, 5)
            assert log.stats.log_bytes < 1.06 * MIB
        assert (log.stats.used_bytes, log.stats.kept_events > 70) == (0, True)
        for _ in range(18):
            await store(log, 5, delivers=False)
        assert (log.stats.events, log.stats.lost_events, log.full) == (90, 0, "")
        assert log.stats.log_bytes < 1.06 * MIB


@pytest.mark.usefixtures("quick_checks")
async def test_kept_events_return_their_space_when_another_program_fills_the_disk(tmp_path, monkeypatch):
    path = tmp_path / FILE_NAME
    async with open_log(tmp_path, limits=small_disk(disk_free_bytes_min=MIB)) as log:
        for _ in range(8):
            await store(log, 250)
        await log.change(Flush())
        full_bytes = log.stats.file_bytes
        monkeypatch.setattr("tidegate_edge.event_log.committer.free_bytes", lambda _: 0)
        await store(log, 1, delivers=False)
        assert not log.full
        await until(lambda: not log.stats.kept_events and path.stat().st_size < full_bytes / 2)
        assert (log.stats.events, log.stats.lost_events) == (1, 0)


@pytest.mark.usefixtures("quick_checks")
async def test_no_time_deletes_what_was_kept(tmp_path):
    async with open_log(tmp_path) as log:
        await store(log, 300)
        assert log.stats.kept_events
    async with open_log(tmp_path, limits=small_disk(policies={"events": StreamPolicy(keep_delivered_ms=0)})) as log:
        await until(lambda: not log.stats.kept_events)
        await store(log, 3)
        assert not await kept(log)


async def deliver_the_middle_first(log):
    """Deliver the events 4 to 6, which are then put aside, and afterwards 1 to 3 and 7 to 9."""
    await log.append([event(number) for number in range(1, 10)])
    await log.change(DropDelivered(stream="events", delivered=(Delivered(4, 6),), first=0, keeps=True))
    for last in (3, 9):
        (batch,) = await cut(log, last - 2, last)
        await log.change(SettleBatchSet(cut=batch.cut))


@pytest.mark.parametrize("first", [4, 5, 6])
async def test_a_rewind_returns_the_events_that_were_delivered_from_the_middle_of_the_backlog(tmp_path, first):
    async with open_log(tmp_path) as log:
        await deliver_the_middle_first(log)
        assert await log.change(Rewind(first)) == 10 - first
        assert (await drained(log)).sequences() == list(range(first, 10))


async def test_an_expiry_keeps_every_later_event_that_was_delivered_from_the_middle_of_the_backlog(tmp_path):
    async with open_log(tmp_path) as log:
        await deliver_the_middle_first(log)
        for before in range(1, 11):
            await log.change(Expire(before))
            assert list((await kept(log)).sequences) == list(range(before, 10))
            assert log.stats.kept_events == 10 - before

"""Stream policies in the event log: what is dropped at a limit or by age, and that loss records account for it."""

# ruff: noqa: F811 # a test's argument has the name of an imported fixture

import asyncio
import json
import sqlite3
import time
from contextlib import closing
from random import Random

import pytest

from tests.edge.clocks import clock  # noqa: F401 # a fixture
from tests.edge.logs import MIB, cut
from tests.edge.support import burst, event, open_log, small_disk, stored
from tests.support.waiting import until
from tidegate_edge.event_log import SettleBatchSet
from tidegate_edge.event_log.event import decode_body
from tidegate_edge.event_log.opening import FILE_NAME, verify
from tidegate_edge.event_log.storage import runs
from tidegate_edge.stream_policy import StreamPolicy
from tidegate_wire.uplink.event import LOSS_STREAM


async def put(log, stream, count=1, size_bytes=20, topic="t"):
    now_ms = time.time_ns() // 1_000_000
    one = event(0, stream=stream, topic=topic, payload=b"%*d" % (size_bytes, 0), receive_time_ms=now_ms)
    await asyncio.wait_for(log.append([one] * count), 20)


def kept(log):
    return {name: stream.events for name, stream in log.stats.streams.items() if name != LOSS_STREAM}


async def rows_of(log, stream):
    return await log.read(stream, 1, 2**62, lambda rows: rows, rows_max=10**6, bytes_max=2**40) or []


async def test_a_full_log_drops_the_oldest_pictures_and_no_more_than_it_must(tmp_path, clock):
    limits = small_disk(backlog_bytes_max=2 * MIB, when_full="drop_oldest")
    async with open_log(tmp_path, "alarms", "pictures", limits=limits) as log:
        for stream, times, count, size_bytes in (
            ("pictures", 30, 1, 50_000),
            ("alarms", 1, 300, 20),
            ("pictures", 15, 1, 50_000),
        ):
            clock(5)
            for _ in range(times):
                await put(log, stream, count, size_bytes)
        assert kept(log)["alarms"] == 300
        assert 38 <= kept(log)["pictures"] <= 42


@pytest.mark.parametrize("limit", [{"backlog_bytes_max": MIB}, {"backlog_events_max": 100}], ids=["bytes", "events"])
async def test_a_stream_never_pushes_out_one_with_a_higher_priority(tmp_path, limit):
    policies = {"alarms": StreamPolicy(priority=9), "pictures": StreamPolicy(priority=1)}
    limits = small_disk(**limit, when_full="drop_oldest", policies=policies)
    async with open_log(tmp_path, "alarms", "pictures", limits=limits) as log:
        await put(log, "alarms", 110, 10_000)
        for _ in range(60):
            await put(log, "pictures", 1, 10_000)
        assert kept(log)["alarms"] == 110
        assert kept(log)["pictures"] <= 26
        await put(log, "alarms", 1, 10_000)
        assert kept(log)["pictures"] == 0


async def test_a_stream_that_refuses_keeps_its_events_and_takes_room_from_one_that_drops(tmp_path):
    limits = small_disk(backlog_events_max=200, policies={"pictures": StreamPolicy(when_full="drop_oldest")})
    async with open_log(tmp_path, "bills", "pictures", limits=limits) as log:
        await put(log, "bills", 50)
        await put(log, "pictures", 150)
        await put(log, "bills", 200)
        assert (kept(log)["bills"], log.refusing, log.full) == (250, {"bills"}, "backlog_full")
        await put(log, "pictures")


@pytest.mark.parametrize("limit", [{"backlog_bytes_max": MIB}, {"backlog_events_max": 100}], ids=["bytes", "events"])
async def test_each_higher_priority_has_room_of_its_own_however_full_the_log_is(tmp_path, limit):
    limits = small_disk(**limit, policies={"alarms": StreamPolicy(priority=9), "bulk": StreamPolicy(priority=1)})
    async with open_log(tmp_path, "alarms", "events", "bulk", limits=limits) as log:
        await put(log, "bulk", 200, 10_000)
    for refusing, name in ({"bulk"}, "events"), ({"bulk", "events"}, "alarms"):
        async with open_log(tmp_path, "alarms", "events", "bulk", limits=limits) as log:
            for _ in range(7):
                assert log.refusing == refusing
                await put(log, name, 1, 10_000)
            assert log.refusing == {*refusing, name}


@pytest.mark.parametrize("limit", [{"backlog_bytes_max": MIB}, {"backlog_events_max": 100}], ids=["bytes", "events"])
@pytest.mark.parametrize("when_full", ["refuse", "drop_oldest"])
async def test_alarms_that_drop_are_not_dropped_for_a_lower_priority_and_stay_limited(tmp_path, limit, when_full):
    policies = {"alarms": StreamPolicy(priority=9, when_full="drop_oldest"), "bulk": StreamPolicy(priority=1)}
    limits = small_disk(**limit, when_full=when_full, policies=policies)
    async with open_log(tmp_path, "alarms", "events", "bulk", limits=limits) as log:
        await put(log, "events", 5, 10_000)
        await put(log, "bulk", 200, 10_000)
        for _ in range(7):
            await put(log, "alarms", 1, 10_000)
        assert (kept(log)["alarms"], kept(log)["events"]) == (7, 5)
        for _ in range(15):
            await put(log, "alarms", 20, 10_000)
        assert kept(log)["alarms"] < 140


async def test_a_stream_stays_within_its_own_limit_also_one_that_is_set_later(tmp_path):
    async with open_log(tmp_path, "events", "pictures") as log:
        await put(log, "events", 500)
        await put(log, "pictures", 50, 10_000)
    policy = StreamPolicy(backlog_bytes_max=200_000, when_full="drop_oldest")
    for _ in range(2):
        async with open_log(tmp_path, "events", "pictures", limits=small_disk(policies={"pictures": policy})) as log:
            for _ in range(5):
                await put(log, "pictures", 1, 10_000)
                assert kept(log) in ({"events": 500, "pictures": count} for count in (19, 20, 21))


async def test_a_stream_that_refuses_at_its_own_limit_says_so_until_it_has_room(tmp_path):
    limits = small_disk(policies={"events": StreamPolicy(backlog_bytes_max=50_000)})
    async with open_log(tmp_path, limits=limits) as log:
        await put(log, "events", 4, 10_000)
        assert not log.refusing
        await put(log, "events", 1, 10_000)
    async with open_log(tmp_path, limits=limits) as log:
        assert (log.refusing, log.blocked) == ({"events"}, "")
        (batch,) = await cut(log, 1, 4)
        await log.change(SettleBatchSet(cut=batch.cut))
        await until(lambda: not log.refusing, "the stream has room")


async def test_events_expire_by_the_time_that_passed_and_not_by_the_wall_clock(tmp_path, clock):
    limits = small_disk(policies={"events": StreamPolicy(age_ms_max=600_000)})
    async with open_log(tmp_path, limits=limits) as log:
        await put(log, "events", 10)
        await cut(log, 1, 3)
        clock(400, wall_s=-(10**7))
        await put(log, "events", 5)
        clock(0, wall_s=10**8)
        assert await log.drop_expired("events")
        assert kept(log) == {"events": 15}
    async with open_log(tmp_path, limits=limits) as log:
        clock(400)
        assert await log.drop_expired("events")
        assert (await rows_of(log, "events")).sequences == [1, 2, 3, *range(11, 16)]
        (loss,) = await stored(log, LOSS_STREAM)
        assert (loss["first_sequence"], loss["last_sequence"], loss["count"]) == (4, 10, 7)
        assert loss["reason"].startswith("expired")


async def test_expired_events_make_room_before_any_others(tmp_path, clock):
    policies = {"alarms": StreamPolicy(priority=9, age_ms_max=60_000)}
    limits = small_disk(backlog_events_max=100, when_full="drop_oldest", policies=policies)
    async with open_log(tmp_path, "alarms", "events", limits=limits) as log:
        await put(log, "events", 50)
        await put(log, "alarms", 50)
        clock(100)
        await put(log, "events")
        assert kept(log) == {"alarms": 0, "events": 51}


@pytest.mark.parametrize("policy", [{"age_ms_max": 5_000}, {"backlog_bytes_max": 20_000}], ids=["age", "bytes"])
async def test_the_newest_sparkplug_births_outlive_the_events_around_them(tmp_path, clock, policy):
    node, device, data = "spBv1.0/plant/NBIRTH/plc", "spBv1.0/plant/DBIRTH/plc/pump", "spBv1.0/plant/DDATA/plc/pump"
    limits = small_disk(when_full="drop_oldest", policies={"events": StreamPolicy(**policy)})
    async with open_log(tmp_path, limits=limits) as log:
        for topic, count, size_bytes in (node, 1, 1), (device, 1, 1), (data, 9, 9), (node, 1, 2), (device, 1, 2):
            await put(log, "events", count, size_bytes, topic)
        for _ in range(20):
            clock(2)
            await put(log, "events", 20, 100, data)
            await log.drop_expired("events")
        rows = await rows_of(log, "events")
        fields = [decode_body(body) for body in rows.bodies]
        assert [(one[3].decode(), len(one[1])) for one in fields[:3]] == [(node, 2), (device, 2), (data, 100)]
        assert [int(one[4]) for one in fields] == rows.sequences == list(range(rows.sequences[0], 414))
        assert sum(loss["count"] for loss in await stored(log, LOSS_STREAM)) == rows.sequences[0] - 1 > 200


async def test_births_alone_can_not_fill_the_log(tmp_path):
    async with open_log(tmp_path, limits=small_disk(backlog_events_max=100, when_full="drop_oldest")) as log:
        for start in range(0, 400, 20):
            await log.append([event(n, topic=f"spBv1.0/plant/NBIRTH/{n}") for n in range(start, start + 20)])
        assert kept(log)["events"] <= 120


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
async def test_each_event_is_kept_delivered_or_in_one_loss_record(tmp_path, clock, seed):
    chance, delivered = Random(seed), []
    policies = {
        "events": StreamPolicy(backlog_bytes_max=100_000, age_ms_max=20_000),
        "other": StreamPolicy(priority=chance.choice([1, 5, 9]), backlog_bytes_max=2 * MIB),
    }
    limits = small_disk(backlog_bytes_max=MIB, backlog_events_max=1_500, when_full="drop_oldest", policies=policies)
    for _ in range(3):
        async with open_log(tmp_path, *policies, limits=limits) as log:
            for _ in range(25):
                name, state = chance.choice(list(policies)), log.stats.streams["events"]
                clock(chance.randrange(3))
                if state.unbatched and chance.random() < 0.3:
                    await cut(log, state.first_unbatched, min(state.first_unbatched + 20, state.next_sequence - 1))
                if state.batches and chance.random() < 0.3:
                    batch = chance.choice(state.batches)
                    await log.change(SettleBatchSet(cut=batch.cut))
                    delivered += range(batch.first_sequence, batch.last_sequence + 1)
                await log.append([burst(range(chance.randint(1, 99)), stream=name)])
                topic = chance.choice(["t", "t", f"spBv1.0/g/NBIRTH/{chance.randrange(3)}"])
                await put(log, name, chance.randint(1, 9), chance.choice([10, 500, 20_000]), topic)
                await log.drop_expired("events")
    async with open_log(tmp_path, *policies, limits=limits) as log:
        losses = [json.loads(payload) for payload in (await rows_of(log, LOSS_STREAM)).payloads]
        with closing(sqlite3.connect(tmp_path / FILE_NAME)) as connection:
            verify(connection)
            for name in policies:
                state = log.stats.streams[name]
                found = [*(await rows_of(log, name)).sequences, *(delivered if name == "events" else [])]
                for loss in losses:
                    if loss["stream"] == name:
                        found += range(loss["first_sequence"], loss["first_sequence"] + loss["count"])
                assert sorted(found) == list(range(1, state.next_sequence))
                assert state.stored_bytes == runs.stored_bytes(connection, state, state.first_kept)

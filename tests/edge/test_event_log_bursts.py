"""Tests that a burst is stored in half the space, and is read back as the same records as single events."""

import os
import subprocess
import sys

import pytest

from tests.edge.courier import Core, drained
from tests.edge.logs import flip
from tests.edge.support import EDGE, burst, event, open_log, query, small_disk
from tests.support.commits import EVENT_LOG_2
from tests.support.seeds import seeded
from tidegate_edge.event_log.event import RUN_BYTES, EventBurst, EventEncoder, count_events
from tidegate_edge.event_log.opening import FILE_NAME
from tidegate_edge.event_log.recovery.epochs import Renumber
from tidegate_edge.event_log.storage.packing import pack_again, pack_burst, unpack_runs
from tidegate_wire.uplink.resumption import Behind

STORED_BYTES = "SELECT sum(length(run)) FROM runs_1"


def odd_burst(chance):
    count = chance.choice([15, 16, 17, 100, 1_100])
    topics = chance.sample(["a", "b/\u00b0", '"\\\n', "7", "t" * 70, "\U0001f30a" * 300], chance.choice([1, 1, 3]))
    sizes = chance.sample([0, 1, 63, 64, 100, *([3_000, 70_000] if count < 100 else [])], chance.choice([1, 1, 4]))
    return EventBurst(
        "events",
        chance.choice(["d", "1", "\u00e9" * 40]),
        chance.choices(topics, k=count),
        chance.choice([0, 2**41]),
        [chance.randbytes(size) for size in chance.choices(sizes, k=count)],
        chance.choices([0, 1, 256, 65_535], k=count),
    )


def unpacked(runs):
    return unpack_runs("events", b"".join(run.data for run in runs))


@pytest.mark.slow
@pytest.mark.parametrize("first", [1, 95, 990, 1_999, 9_990, 10**12 - 5])
def test_it_gives_the_same_records(first):
    chance = seeded()
    for one in (odd_burst(chance) for _ in range(60)):
        rows = EventEncoder(EDGE).encode(range(first, first + len(one.payloads)), one.one_by_one())
        runs = pack_burst(EDGE, first, one)
        assert (unpacked(runs), unpacked(runs).size_bytes) == (rows, rows.size_bytes)
        assert all(run.events == 1 or len(run.data) < 1.2 * RUN_BYTES for run in runs)


@pytest.mark.slow
def test_rows_that_are_put_back_are_the_same_whatever_lies_among_them():
    chance = seeded()
    for _ in range(60):
        events = [one for _ in range(3) for one in odd_burst(chance).one_by_one()]
        for change in ({"headers": (("unit", "K"),)}, {"receive_time_ms": 5}):
            at = chance.randrange(len(events))
            events[at] = events[at]._replace(**change)
        sequences = sorted(chance.sample(range(1, len(events) + 3), len(events)))
        rows = EventEncoder(EDGE).encode(sequences, events)
        assert unpacked(pack_again("events", rows)) == rows


@pytest.mark.slow
async def test_the_view_shows_every_field_of_bursts_and_of_what_came_between(tmp_path):
    chance = seeded()
    groups = [[chance.choice([odd_burst(chance), event(1)]) for _ in range(3)] for _ in range(8)]
    async with open_log(tmp_path) as log:
        for group in groups:
            await log.append(group)
        assert log.stats.events == sum(map(count_events, groups))
    incoming = [one for group in groups for one in group]
    events = [each for one in incoming for each in (one.one_by_one() if isinstance(one, EventBurst) else [one])]
    rows = query(tmp_path, "SELECT * FROM stream_events ORDER BY sequence")
    assert rows == [(sequence, *one[1:8]) for sequence, one in enumerate(events, 1)]


async def test_it_stays_small_through_salvage_and_renumbering(tmp_path):
    bursts = [burst(range(first, first + 100)) for first in range(1, 2_000, 100)]
    async with open_log(tmp_path) as log:
        await log.append(bursts)
    before = query(tmp_path, STORED_BYTES)
    assert before[0][0] < sum(len(payload) + 8 for one in bursts for payload in one.payloads)
    flip(tmp_path / FILE_NAME, 301)
    async with open_log(tmp_path) as log:
        assert log.stats.losses["damaged"] == 100
        while await log.change(Renumber(stream="events", behind=Behind(shared=0, reached=9_000, delivered=()))):
            pass
        queue = log.stats.streams["events"].queue
        assert query(tmp_path, STORED_BYTES.replace("_1", f"_{queue}")) < before
        core = await drained(log)
    kept = [*range(1, 301), *range(401, 2_001)]
    assert core.sequences() == [9_000 + number for number in kept]
    assert [record.value for record in core.records["events"]] == [event(number).payload for number in kept]


async def test_a_read_is_bounded_by_what_the_records_take_and_not_by_the_runs(tmp_path):
    async with open_log(tmp_path) as log:
        await log.append([EventBurst("events", "d", ["t" * 1_000] * 5_000, 0, [b""] * 5_000, [0] * 5_000)])
        size_bytes = await log.read("events", 1, 2**62, lambda rows: rows.size_bytes, rows_max=5_000, bytes_max=100_000)
    assert 100_000 <= size_bytes < 100_000 + 3 * RUN_BYTES


@pytest.mark.slow
@pytest.mark.parametrize("limit_bytes", [200_000, 6_000_000])
async def test_the_backlogs_limit_holds_though_sizes_are_estimated_far_from_it(tmp_path, limit_bytes):
    one = burst(range(1, 601))
    in_use = "SELECT (page_count - freelist_count) * 2048 FROM pragma_page_count, pragma_freelist_count"
    async with open_log(tmp_path, limits=small_disk(backlog_bytes_max=limit_bytes, when_full="drop_oldest")) as log:
        for _ in range(300):
            await log.append([one])
            ((size_bytes,),) = query(tmp_path, in_use)
            assert size_bytes < limit_bytes + RUN_BYTES
            assert log.stats.file_bytes == pytest.approx(size_bytes, rel=0.1)
        assert 0 < log.stats.lost_events == 300 * 600 - log.stats.streams["events"].events


WRITE_FORMAT_2 = """
import asyncio, os, pathlib
from tests.edge.courier import Courier
from tests.edge.support import event, open_log

async def main():
    async with open_log(pathlib.Path("log")) as log:
        await log.append([event(number) for number in range(1, 1_000)])
        await log.append([event(1_000)])
        courier = await Courier(log, lambda _, __, batch: pathlib.Path("sent").write_bytes(batch)).start()
        await courier.cut()
        os._exit(0)

asyncio.run(main())
"""


@pytest.fixture
def format_2(tmp_path):
    """A log that was killed with a batch on its way, and that batch."""
    source = f"{EVENT_LOG_2.tree()}{os.pathsep}{EVENT_LOG_2.python_path()}"  # the script uses its test helpers
    subprocess.run(
        [sys.executable, "-c", WRITE_FORMAT_2], cwd=tmp_path, env=os.environ | {"PYTHONPATH": source}, check=True
    )
    return tmp_path / "log", (tmp_path / "sent").read_bytes()


@pytest.mark.slow
async def test_format_2_opens_whole_and_its_batch_in_flight_is_the_same(format_2):
    (directory, sent), core = format_2, Core()
    core.produce("events", query(directory, "SELECT partition FROM batches")[0][0], sent)
    events = query(directory, "SELECT * FROM all_events")
    assert query(directory, "PRAGMA user_version") == [(2,)]
    async with open_log(directory) as log:
        assert query(directory, "SELECT * FROM all_events") == events
        await log.append([burst(range(1_001, 1_101))])
        assert (await drained(log, core)).sequences() == list(range(1, 1_101))
    assert query(directory, "PRAGMA user_version") == [(4,)]

"""Tests the conversion of event logs of format 1: on a full disk, at limits, interrupted, and beside release 0.6.0.

`test_event_log_crash.py` also kills a conversion at its writes, and `tests/e2e/test_released_uplink.py` converts a log
that release 0.1.0 has written.
"""

import json
import os
import re
import subprocess
import sys

import pytest

from tests.edge.courier import Core, drained
from tests.edge.format1 import migrate_only, write_format1
from tests.edge.support import EDGE, event, open_log, query, small_disk
from tests.support import tmpfs
from tests.support.commits import V0_6_0
from tidegate_edge.errors import EventLogFailed, EventLogNeedsRoom
from tidegate_edge.event_log.opening import FILE_NAME
from tidegate_edge.event_log.recovery.read_only import ReadOnlyLog
from tidegate_edge.event_log.storage import format1
from tidegate_edge.stream_policy import StreamPolicy

MIB = 1024 * 1024
TABLES = "SELECT name FROM sqlite_master WHERE sql LIKE '%format1%'"

AS_RELEASED = """
import asyncio, json, sys
from pathlib import Path
from tests.edge.courier import Courier
from tests.edge.support import event, open_log, small_disk
from tidegate_edge.stream_policy import StreamPolicy

async def main():
    sent, limits = [], small_disk(policies={"events": StreamPolicy(backlog_bytes_max=2**30)})
    async with open_log(Path(sys.argv[1]), limits=limits) as log:
        await log.append([event(int(sys.argv[2]))])
        courier = Courier(log, lambda _stream, _partition, batch: sent.append(bytes(batch).hex()))
        for batch in log.batches:
            await courier.send(batch)
        rows = await log.read("events", 0, 2**62, lambda rows: rows, rows_max=2**62, bytes_max=2**62)
    print(json.dumps([sent, rows.sequences]))

asyncio.run(main())
"""


def run_0_6_0(directory, number):
    """Let that release append an event. Return the batches in flight as it sends them, and the backlog's sequences."""
    environment = os.environ | {"PYTHONPATH": f"{V0_6_0.tree()}{os.pathsep}{V0_6_0.python_path()}"}
    command = [sys.executable, "-c", AS_RELEASED, directory, str(number)]
    printed = subprocess.check_output(command, cwd=directory, env=environment)
    sent, sequences = json.loads(printed.splitlines()[-1])
    return [bytes.fromhex(one) for one in sent], sequences


def asked_bytes(error, words):
    return int(re.search(rf"{words} (\d+)MiB", error.value.hint)[1]) * MIB


async def test_a_log_keeps_its_batches_in_flight_and_nothing_of_its_format(tmp_path):
    write_format1(tmp_path, [event(n) for n in range(101, 201)], first=101, cuts=[(101, 110), (111, 150)])
    batches, events = (query(tmp_path, f"SELECT * FROM {name}") for name in ("batches", "all_events"))
    async with open_log(tmp_path) as log:
        assert query(tmp_path, TABLES) == []
        assert [query(tmp_path, f"SELECT * FROM {name}") for name in ("batches", "all_events")] == [batches, events]
        await log.append([event(201)])
        assert (await drained(log)).sequences() == list(range(101, 202))
    assert query(tmp_path, "SELECT * FROM pragma_page_size, pragma_user_version") == [(2048, 4)]


@pytest.mark.slow
async def test_release_0_6_0_reads_a_half_converted_log_and_the_conversion_continues_after_it(tmp_path, monkeypatch):
    def step_until_the_power_fails(*arguments):
        is_done = step(*arguments)
        if len(taken) == 2:
            raise KeyError
        taken.append(is_done)
        return is_done

    write_format1(tmp_path, [event(n) for n in range(1, 1_001)], cuts=[(1, 10), (11, 900)])
    step, taken, core = format1._step, [], Core()
    before, _ = run_0_6_0(tmp_path, 1_001)
    with monkeypatch.context() as patch:
        patch.setattr(format1, "_STEP_BYTES_MAX", 20_000)
        patch.setattr(format1, "_step", step_until_the_power_fails)
        with pytest.raises(KeyError):
            await open_log(tmp_path).__aenter__()
    assert 10 < query(tmp_path, "SELECT count(*) FROM format1_1")[0][0] < 900
    assert run_0_6_0(tmp_path, 1_002) == (before, list(range(1, 1_003)))

    for batch in before:
        core.produce("events", 0, batch)
    limits = small_disk(policies={"events": StreamPolicy(backlog_bytes_max=2**30)})
    async with open_log(tmp_path, limits=limits) as log:
        assert [(log.stats.streams["events"].stored_bytes,)] == query(tmp_path, "SELECT sum(length(run)) FROM runs_1")
    assert run_0_6_0(tmp_path, 1_003) == (before, list(range(1, 1_004)))
    async with open_log(tmp_path) as log:
        assert (await drained(log, core)).sequences() == list(range(1, 1_004))


@pytest.mark.slow
@pytest.mark.parametrize(("count", "payload_bytes"), [(2_500, 3_000), (5_000, 20)])
async def test_a_log_is_converted_on_a_disk_with_no_room_but_its_reserve(tmp_path, count, payload_bytes):
    with tmpfs.small_disk(tmp_path, 24 * MIB) as disk:
        write_format1(disk.path, [event(n, payload=bytes(payload_bytes)) for n in range(count)], cuts=[(1, 10)])
        (disk.path / f"{FILE_NAME}-reserve").write_bytes(bytes(MIB))
        disk.fill()
        async with open_log(disk.path, limits=small_disk(reserve_bytes=MIB)) as log:
            assert (await drained(log)).sequences() == list(range(1, count + 1))


@pytest.mark.slow
async def test_a_log_that_would_outgrow_its_disk_waits_for_the_space_that_it_names(tmp_path):
    with tmpfs.small_disk(tmp_path, 24 * MIB) as disk:
        write_format1(disk.path, [event(n, payload=bytes(20)) for n in range(50_000)])
        (disk.path / f"{FILE_NAME}-reserve").write_bytes(bytes(MIB))
        (other := disk.path / "other").write_bytes(bytes(8 * MIB))
        disk.fill()
        with pytest.raises(EventLogNeedsRoom, match="no event is lost") as error:
            await open_log(disk.path, limits=small_disk(reserve_bytes=MIB)).__aenter__()
        os.truncate(other, 8 * MIB - asked_bytes(error, "free"))
        async with open_log(disk.path, limits=small_disk(reserve_bytes=MIB)) as log:
            assert (await drained(log)).sequences() == list(range(1, 50_001))


@pytest.mark.slow
@pytest.mark.parametrize("is_of_stream", [False, True])
async def test_the_growth_never_makes_the_edge_drop_events(tmp_path, is_of_stream):
    def limits(size_bytes):
        if is_of_stream:
            return small_disk(policies={"events": StreamPolicy(when_full="drop_oldest", backlog_bytes_max=size_bytes)})
        return small_disk(when_full="drop_oldest", backlog_bytes_max=size_bytes)

    write_format1(tmp_path, [event(n, payload=bytes(20)) for n in range(40_000)])
    with pytest.raises(EventLogNeedsRoom) as error:
        await open_log(tmp_path, limits=limits((tmp_path / FILE_NAME).stat().st_size * 9 // 8)).__aenter__()
    assert ("of the stream events" in error.value.hint) == is_of_stream
    async with open_log(tmp_path, limits=limits(asked_bytes(error, "to"))) as log:
        await log.append([event(0)])
        assert (log.stats.events, log.stats.lost_events) == (40_001, 0)


async def test_a_failed_disk_forwards_nothing_ahead_of_unconverted_events(tmp_path):
    write_format1(tmp_path, [event(1)])
    migrate_only(tmp_path)
    log = await ReadOnlyLog.open_after(EventLogFailed("a test"), tmp_path, edge=EDGE, streams=["events"])
    await log.close()
    assert not log.is_readable

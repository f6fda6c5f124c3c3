"""While events keep the log's writer busy, the uplink waits for no commit of its own."""

import asyncio
import copy
import itertools
from contextlib import asynccontextmanager

import pytest

from tests.edge.courier import Core, Courier, crashed, drained
from tests.edge.support import event, open_log
from tidegate_edge.event_log import AddBatchSet, SettleBatchSet
from tidegate_edge.event_log.committer import Committer


@asynccontextmanager
async def never_idle(log):
    async def append():
        for number in itertools.count(1):
            await log.append([event(number, device=f"d{number % 7}", payload=b"%d" % number * (number % 5 * 300))])

    appending = asyncio.create_task(append())
    try:
        yield
    finally:
        appending.cancel()
        await asyncio.wait([appending])


@pytest.mark.slow
@pytest.mark.parametrize("partitions", [1, 3])
async def test_cuts_between_busy_commits_are_implied_and_a_crash_repeats_none(tmp_path, monkeypatch, partitions):
    monkeypatch.setattr("tidegate_edge.event_log.writer.FLUSH_AFTER_S", 3_600)  # a cut behind a flush rides with it
    core, changed = Core(), asyncio.Event()
    written, crashes, commit = set(), [], Committer.commit

    def watched(self, groups, changes, *draft):
        written.update(map(type, changes))
        return commit(self, groups, changes, *draft)

    async with open_log(tmp_path / "live") as log:
        courier = await Courier(log, core.produce, partitions).start()
        await log.append([event(0)])
        await log.change(SettleBatchSet(cut=(await courier.cut())[0].cut))
        log.on_commit(lambda _: changed.set())
        monkeypatch.setattr(Committer, "commit", watched)
        async with never_idle(log):
            for number in range(60):
                while not log.stats.streams["events"].unbatched:
                    changed.clear()
                    await changed.wait()
                if number % 10 == 9:
                    async with log.cutting("events"):
                        files = crashed(tmp_path / "live", tmp_path / str(number))
                        crashes.append((files, copy.deepcopy(core), log.stats.streams["events"].next_sequence))
                await log.change(SettleBatchSet(cut=(await courier.cut())[0].cut))
    assert AddBatchSet not in written
    for files, then, end in crashes:
        async with open_log(files) as log:
            assert sorted((await drained(log, then)).sequences()) == list(range(1, end))

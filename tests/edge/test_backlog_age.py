"""The backlog's age follows neither the devices' clocks nor the edge's wall clock, also across restarts and reboots."""

# ruff: noqa: F811 # a test's argument has the name of an imported fixture

import shutil
import sqlite3
from contextlib import closing

from tests.edge.clocks import (
    DAY_MS,
    HOUR_MS,
    machine,  # noqa: F401 # a fixture
)
from tests.edge.support import open_log
from tests.support.seeds import seeded
from tests.support.waiting import until
from tidegate_edge.event_log import writer


async def test_the_age_is_right_through_jumps_restarts_and_reboots(tmp_path, machine):
    chance, waited_ms = seeded(), None
    for _ in range(12):
        async with open_log(tmp_path, "events", "alarms") as log:
            for _ in range(12):
                step = chance.choice(["receive", "jump", "wait"])
                if step == "receive":
                    await machine.receive(log, chance.choice(["events", "alarms"]))
                    waited_ms = waited_ms or 0
                elif step == "jump":
                    machine.wall_ms = chance.randrange(4_000_000_000_000)
                else:
                    machine.wait(HOUR_MS)
                    waited_ms = None if waited_ms is None else waited_ms + HOUR_MS
                assert await log.backlog_age_ms() == waited_ms
        if chance.random() < 0.5:
            machine.reboot(chance.choice([0, machine.wall_ms, machine.wall_ms + 900 * DAY_MS]))
        else:
            machine.wait(HOUR_MS)
            waited_ms = None if waited_ms is None else waited_ms + HOUR_MS


async def test_an_event_that_came_after_a_jump_has_its_own_age(tmp_path, machine):
    async with open_log(tmp_path) as log:
        await machine.receive(log)
        machine.wait(HOUR_MS)
        machine.wall_ms -= 900 * DAY_MS
        await machine.receive(log)
        machine.wait(HOUR_MS)
        await machine.receive(log)
        third_ms = machine.wall_ms
        machine.wait(60_000)
        machine.wall_ms = 0
        assert log._age_ms("events", 3, third_ms) == 60_000


async def test_a_power_cut_keeps_the_age_of_an_idle_backlog(tmp_path, machine, monkeypatch):
    monkeypatch.setattr(writer, "SAVE_INTERVAL_MS", 10)
    async with open_log(tmp_path / "running") as log:
        await machine.receive(log)
        machine.wait(3 * DAY_MS)
        await until(lambda: log.stats.clock_saved_ms >= 3 * DAY_MS, "the clock is saved", 300)
        shutil.copytree(tmp_path / "running", tmp_path / "cut", ignore=shutil.ignore_patterns("*-reserve", "*-shm"))
    machine.reboot(wall_ms=0)
    async with open_log(tmp_path / "cut") as log:
        assert await log.backlog_age_ms() == 3 * DAY_MS


async def test_events_of_a_version_without_the_clock_age_from_their_receive_time(tmp_path, machine):
    async with open_log(tmp_path) as log:
        await machine.receive(log)
    with closing(sqlite3.connect(tmp_path / "event-log.db")) as connection, connection:
        assert connection.execute("DELETE FROM meta WHERE key = 'backlog_clock'").rowcount == 1
    machine.wait(DAY_MS)
    async with open_log(tmp_path) as log:
        machine.wall_ms = 0
        assert await log.backlog_age_ms() == DAY_MS

"""Clocks that a test of the event log sets."""

import time

import pytest

from tests.edge.support import event
from tidegate_edge.event_log.clock import backlog_clock
from tidegate_runtime import boot_clock

DAY_MS = 86_400_000
HOUR_MS = 3_600_000


class Machine:
    """Stands in for the boot clock and the wall clock."""

    def __init__(self):
        self.boot_id, self.uptime_ms, self.wall_ms = "first", 5_000, 1_800_000_000_000

    def now_ms(self):
        return self.uptime_ms

    def wait(self, duration_ms):
        self.uptime_ms += duration_ms
        self.wall_ms += duration_ms

    def reboot(self, wall_ms):
        self.boot_id, self.uptime_ms, self.wall_ms = self.boot_id + "+", 5_000, wall_ms

    async def receive(self, log, stream="events"):
        await log.append([event(1, stream=stream, event_time_ms=4_000_000_000_000, receive_time_ms=self.wall_ms)])


@pytest.fixture
def machine(monkeypatch):
    machine = Machine()
    monkeypatch.setattr(backlog_clock, "BootClock", lambda: machine)
    monkeypatch.setattr(time, "time_ns", lambda: machine.wall_ms * 1_000_000)
    return machine


@pytest.fixture
def clock(monkeypatch):
    """Moves the boot clock and the wall clock; `clock(0, wall_s=...)` sets the wall clock alone."""
    ahead_s, ticks_ms, wall_ns = [0, 0], boot_clock._ticks_ms, time.time_ns
    monkeypatch.setattr(boot_clock, "_ticks_ms", lambda: ticks_ms() + 1000 * ahead_s[0])
    monkeypatch.setattr(time, "time_ns", lambda: wall_ns() + 10**9 * ahead_s[1])

    def move(seconds, wall_s=0):
        ahead_s[:] = ahead_s[0] + seconds, ahead_s[1] + seconds + wall_s

    return move

"""Tests when a node counts as hung, and what happens to its sockets."""

import asyncio
import contextlib
import socket

import pytest

from tidegate_core.front.watchdog import Watchdog
from tidegate_core.front.watchdog_process import HangDetector


@pytest.mark.parametrize(
    ("state", "ticks_per_look", "looks"),
    [("T", 0, 1), ("D", 0, 21), ("S", 0, 21), ("R", 0, 400), ("D", 1, 400)],
    ids=["stopped", "in-the-disk", "at-a-lock", "without-a-processor", "slow-but-working"],
)
def test_a_busy_node_has_far_longer_than_a_blocked_one(state, ticks_per_look, looks):
    detector = HangDetector(1.0)
    assert next(look for look in range(1, 1000) if detector.hangs(state, look * ticks_per_look)) == looks


@contextlib.asynccontextmanager
async def watching(timeout_s):
    watchdog = Watchdog(timeout_s)
    watchdog.start(lambda: True)
    await asyncio.sleep(0)
    try:
        yield watchdog
    finally:
        await watchdog.close()


async def test_a_loop_that_is_blocked_loses_its_connections():
    ours, theirs = socket.socketpair()
    with ours, theirs:
        async with watching(0.1) as watchdog:
            watchdog.hold(ours, ours)
            theirs.settimeout(60)
            assert theirs.recv(1) == b""


async def test_more_connections_than_the_channel_takes_at_once_all_end_when_the_node_closes_them():
    with contextlib.ExitStack() as stack:
        pairs = [tuple(map(stack.enter_context, socket.socketpair())) for _ in range(300)]
        async with watching(600) as watchdog, asyncio.timeout(60):
            for ours, _ in pairs:
                watchdog.hold(ours, ours)
            for ours, _ in pairs:
                watchdog.release(ours)
                ours.close()
            for _, theirs in pairs:
                theirs.setblocking(False)
                assert await asyncio.get_running_loop().sock_recv(theirs, 1) == b""

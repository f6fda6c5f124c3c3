"""Runs a feed, and waits for its snapshots."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from tidegate_tui.feed import KafkaFeed
from tidegate_tui.model import Alert, Snapshot, TailFrom

TIMEOUT_S = 40.0


@asynccontextmanager
async def watching(core: str, *, audit_from: TailFrom = TailFrom.LATEST) -> AsyncIterator[KafkaFeed]:
    """A feed of `core` while the block runs."""
    feed = KafkaFeed(core, audit_from=audit_from)
    running = asyncio.create_task(feed.run())
    try:
        yield feed
    finally:
        running.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await running


def gateway_alerts(picture: Snapshot) -> list[Alert]:
    """Return the alerts except those about a nearly full disk, which depend on the machine that runs the tests."""
    return [alert for alert in picture.alerts if alert.kind != "disk"]


async def see(feed: KafkaFeed, what: Callable[[Snapshot], bool], timeout_s: float = TIMEOUT_S) -> Snapshot:
    """The first picture of which `what` is true."""
    found: asyncio.Future[Snapshot] = asyncio.get_running_loop().create_future()

    def look(picture: Snapshot) -> None:
        if not found.done() and what(picture):
            found.set_result(picture)

    end = feed.subscribe(look)
    try:
        look(feed.snapshot)
        async with asyncio.timeout(timeout_s):
            return await found
    except TimeoutError:
        alerts = [alert.text for alert in feed.snapshot.alerts]
        raise AssertionError(f"never seen; the last alerts: {alerts}; the last picture: {feed.snapshot}") from None
    finally:
        end()

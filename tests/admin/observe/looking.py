"""Runs a feed, and waits for its snapshots."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from tests.support.machine_disk import is_machine_disk_nearly_full
from tidegate_admin.observe.state.feed import TailFrom
from tidegate_admin.observe.state.kafka_feed import KafkaFeed
from tidegate_admin.observe.state.model import Alert, Health, NodeView, Snapshot
from tidegate_runtime.kafka_client.login import Login

TIMEOUT_S = 40.0


@asynccontextmanager
async def watching(
    core: str, *, audit_from: TailFrom = TailFrom.LATEST, login: Login | None = None
) -> AsyncIterator[KafkaFeed]:
    """A feed of `core` while the block runs."""
    feed = KafkaFeed(core, audit_from=audit_from, login=login)
    running = asyncio.create_task(feed.run())
    try:
        yield feed
    finally:
        running.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await running


def gateway_alerts(picture: Snapshot) -> list[Alert]:
    """Return the alerts, without those about the disk if this machine's disk really is nearly full."""
    return [alert for alert in picture.alerts if not (alert.kind == "disk" and is_machine_disk_nearly_full())]


def is_healthy(node: NodeView) -> bool:
    """Whether a node is healthy, or has a warning only because this machine's disk is nearly full."""
    has_no_other_cause = node.health is Health.WARNING and not node.behind and not node.damage
    return node.health is Health.OK or (has_no_other_cause and is_machine_disk_nearly_full())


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

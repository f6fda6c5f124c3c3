"""A bridge stops while it works for an edge."""

import asyncio

from tests.bridge.conftest import stop
from tests.bridge.real_site import site  # noqa: F401 # a fixture
from tidegate_bridge.kafka.stream_catalog import StreamCatalog


async def test_a_handshake_that_waits_for_the_core_ends_without_an_error(site, monkeypatch):  # noqa: F811
    is_waiting = asyncio.Event()

    async def hang(*_):
        is_waiting.set()
        await asyncio.Event().wait()

    monkeypatch.setattr(StreamCatalog, "_update", hang)
    bridge = await site.bridge()
    async with site.edge():
        await is_waiting.wait()
        await stop(bridge)
    assert site.said("bridge_stopped")
    assert site.said("client_task_failed") == []

"""Sends a stopped edge's backlog while no device can add to it, so that the site can give up its name."""

import asyncio
import math
import time
from typing import Final

from tidegate_edge.agent import Agent, Running
from tidegate_edge.configuration.desired import DesiredConfiguration
from tidegate_edge.devices.open_listeners import OpenListeners
from tidegate_edge.settings import EdgeSettings
from tidegate_runtime.tasks import supervised
from tidegate_wire.errors import UnreachableError

STALL_S: Final = 60.0
"""Devices have no broker meanwhile, so the attempt ends if the backlog does not shrink for this long."""

_NO_DEVICES: Final = {
    "listen": "127.0.0.1:0",
    "tls_listen": None,
    "listen_ws": None,
    "listen_wss": None,
    "listeners": (),
}
_AT_ONCE: Final = {"uplink_linger_ms": 0}


async def send_backlog(own: EdgeSettings) -> None:
    """Return once the core has acknowledged every stored event.

    Raises:
        TidegateError: the edge is running, its log can't be used, or its backlog does not shrink.
    """
    configuration = DesiredConfiguration(own)
    streams = tuple(stream.model_copy(update=_AT_ONCE) for stream in configuration.settings.streams)
    settings = configuration.settings.model_copy(update={**_NO_DEVICES, **_AT_ONCE, "streams": streams})
    while True:  # an edge stores its held events when it stops
        configuration.introduce(agent := Agent(settings))
        agent.open_listeners = OpenListeners(configuration.settings, has_central_passwords=False)  # the site's own
        try:
            async with supervised():
                await agent.start()
                assert agent.running is not None
                await _until_empty(agent.running)
                agent.running.status.is_retired = True
        finally:
            await agent.close()
        if not agent.running.log.stats.events:
            return


async def _until_empty(running: Running) -> None:
    least, deadline_s = math.inf, math.inf
    while (events := running.log.stats.events) or not running.uplink.is_up or running.log.failure:
        if events < least:
            least, deadline_s = events, time.monotonic() + STALL_S
        if time.monotonic() > deadline_s:
            reason = running.log.failure or running.uplink.condition.trouble or "the bridge does not take them"
            raise UnreachableError(
                f"the backlog of {events:,} events can't be sent, so the site keeps its name: {reason}",
                hint="run this command again when `tidegate status` shows the site online, and without a backlog",
            )
        await asyncio.sleep(0.1)

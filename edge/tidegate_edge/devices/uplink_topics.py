"""Publishes the uplink's state and the backlog as retained local topics, for a display or a PLC at the site.

The broker keeps its host's retained messages in memory only, so these cause no writes to the SD card.
"""

import asyncio
import math
from typing import Final, NoReturn

from tidegate_broker import MqttEndpoint
from tidegate_edge.event_log import EventLog
from tidegate_edge.uplink import Uplink

PREFIX: Final = "$SYS/tidegate/"
_STATE_INTERVAL_S: Final = 1.0


async def publish_uplink_topics(endpoint: MqttEndpoint, uplink: Uplink, log: EventLog, interval_s: float) -> NoReturn:
    """Publish each value that has changed: the state within a second, and the backlog once in `interval_s`.

    Raises:
        EventLogFailed: the log can't be read.
    """
    loop = asyncio.get_running_loop()
    published: dict[str, str] = {}
    backlog_due_s = loop.time()
    while True:
        values: dict[str, object] = {"uplink/connected": int(uplink.is_up), "uplink/state": _state_of(uplink)}
        if loop.time() >= backlog_due_s:
            backlog_due_s = loop.time() + interval_s
            values |= await _backlog_of(uplink, log)
        for name, value in values.items():
            if published.get(name) != str(value):
                published[name] = str(value)
                endpoint.publish(PREFIX + name, str(value).encode(), retain=True)
        await asyncio.sleep(min(_STATE_INTERVAL_S, backlog_due_s - loop.time()))


def _state_of(uplink: Uplink) -> str:
    if uplink.is_up:
        return "online"
    return "no_bridge" if uplink.hears_no_bridge else "offline"


async def _backlog_of(uplink: Uplink, log: EventLog) -> dict[str, object]:
    age_ms = await log.backlog_age_ms()
    stats, drain_s = log.stats, uplink.forwarder.drain_s
    return {
        "backlog/events": stats.events,
        "backlog/bytes": stats.used_bytes,
        "backlog/age_s": (age_ms or 0) // 1000,
        "backlog/drain_s": -1 if drain_s is None or math.isinf(drain_s) else math.ceil(drain_s),
        "backlog/full": int(bool(log.blocked or log.refusing)),
        "backlog/lost_events": stats.all_lost_events,
        **{f"streams/{name}/backlog/events": stream.events for name, stream in stats.streams.items()},
    }

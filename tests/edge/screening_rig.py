"""Sends messages through an edge's filters and rate limits."""

import json
from contextlib import asynccontextmanager

from tidegate_edge.commands.downlink import Downlink
from tidegate_edge.devices.broker_store import BrokerStore
from tidegate_edge.devices.router import Router
from tidegate_edge.devices.screening import Screening
from tidegate_edge.devices.table import DeviceTable
from tidegate_edge.event_log import EventLog
from tidegate_edge.settings import EdgeSettings
from tidegate_edge.stream_settings import StreamSettings
from tidegate_wire.mqtt import ReceivedMessage

NOW_MS = 1_800_000_000_000


def stream(**settings):
    return StreamSettings(**{"name": "events", "topics": ("#",), **settings})


def message(payload, topic="t", client="c", **fields):
    return ReceivedMessage(
        client, topic, payload if isinstance(payload, bytes) else json.dumps(payload).encode(), **fields
    )


class Rig:
    def __init__(self, **settings):
        self.screening = Screening({"events": stream(**settings).intake_policy})

    def screen(self, *arrivals, at_s=0, **options):
        return self.screening.apply(Router([], "events").events(arrivals, NOW_MS + int(1000 * at_s)), at_s, **options)

    def event(self, payload, **fields):
        (event,) = self.screen(message(payload, **fields)).passed
        return event

    def passes(self, payload, at_s=0, **fields):
        return bool(self.screen(message(payload, **fields), at_s=at_s).passed)


@asynccontextmanager
async def opened(directory, **policy):
    """Leaving it writes nothing more of the store, as in a crash."""
    settings = EdgeSettings(
        id="e",
        uplink="mqtt://127.0.0.1:1",
        data_dir=directory,
        disk_free_bytes_min=0,
        streams=(stream(**policy),),
        default_stream="others" if "topics" in policy else "events",
    )
    log = await EventLog.open(directory, edge="e", streams=["events"], limits=settings.log_limits)
    try:
        store = BrokerStore(settings, log, DeviceTable(), lambda: None, Downlink(settings, log, {}))
        await store.load()
        yield store, log
    finally:
        await log.close()

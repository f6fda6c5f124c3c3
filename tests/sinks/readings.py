"""Feeds readings and gaps to the PostgreSQL sink, for the tests of its summaries."""

import json
from dataclasses import replace
from typing import NamedTuple

from tests.sinks.rig import batch_of, event
from tests.support.postgres import query
from tidegate_wire.sparkplug.codec import encode, read_definitions
from tidegate_wire.sparkplug.message import Context, Metric

BIRTH = Context(read_definitions(encode([Metric("level", "Double", 0, unit="cm")])))


class Reading(NamedTuple):
    time_s: float
    number: float | None
    """None is a value of bad quality, or for a tank a death."""
    device: str = "freezer"
    unit: str = "cm"
    kind: str = "DDATA"
    received_s: float | None = None


def event_of(offset, reading):
    time_ms = round(reading.time_s * 1000)
    if not reading.device.startswith("tank"):
        quality = "good" if reading.number is not None else ("bad", "uncertain", "stale")[offset % 3]
        payload = json.dumps({"value": reading.number or 0, "unit": reading.unit, "quality": quality}).encode()
        one = event(offset, payload, device=reading.device, time_ms=time_ms)
    elif reading.number is None:
        one = event(offset, encode([]), device=reading.device, topic="spBv1.0/g/NDEATH/n", time_ms=time_ms)
        one = replace(one, sparkplug_context=Context(stale={"t": ("level",)}))
    else:
        payload = encode([Metric("level", "Double", reading.number, time_ms, unit="cm")])
        one = event(offset, payload, device=reading.device, topic=f"spBv1.0/g/{reading.kind}/n/t", time_ms=time_ms)
        one = replace(one, sparkplug_context=BIRTH)
    received_ms = round(1000 * (reading.received_s or reading.time_s))
    return replace(one, headers=[*one.headers[:3], ("received", b"%d" % received_ms)])


class Feed:
    """Writes readings with increasing offsets."""

    def __init__(self, target):
        self.target, self.events = target, []

    async def write(self, *readings):
        events = [event_of(len(self.events) + index, reading) for index, reading in enumerate(readings)]
        self.events += events
        await self.target.write(batch_of(events))


def add_gap(dsn, from_s, to_s, edge="plant-7", stream="events"):
    insert = "INSERT INTO readings_losses (id, edge, stream, from_time, to_time, cause, reason) VALUES "
    values = "(gen_random_uuid(), %s, %s, to_timestamp(%s), to_timestamp(%s), 'dropped', '')"
    query(dsn, insert + values, edge, stream, from_s, to_s)

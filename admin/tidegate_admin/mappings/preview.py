"""Shows how events are read under some mappings. It does no I/O."""

import re
import time
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from tidegate_values.counters import counter_of, steps_of
from tidegate_values.event import Event
from tidegate_values.mappings import TopicMappings
from tidegate_values.payloads import PayloadValues, Value, read_values
from tidegate_values.payloads.meanings import InvalidValue
from tidegate_values.sensors import Sensor, Sensors
from tidegate_values.sensors.sender import Sender, field_prefixes
from tidegate_wire.errors import ConfigError
from tidegate_wire.uplink.event import HEADER_EDGE, HEADER_TOPIC

_ACROSS_RECORDS: Final = re.compile(r".*(?:\*\]?|\.)\.(.+)")


@dataclass(slots=True)
class Row:
    """One value of an event."""

    sensor: Sensor
    value: Value
    field: str
    """The value's name. If the previewed events of a topic come from several sensors, it begins with the source."""
    increase: float | None = None
    """How much a counter has risen since its reading before, if that is known."""

    @property
    def reason(self) -> str | None:
        """Why the value has no number, or None if it has one."""
        value = self.value
        if isinstance(value, InvalidValue):
            return value.reason
        if value.quality != "good":
            return f"Its quality is {value.quality}."
        if value.number is not None or (value.kind == "state" and value.word is not None):
            return None
        if value.raw is None:
            return "It is null."
        return "It is a text." if isinstance(value.raw, str) else "It is not finite."


class Preview(NamedTuple):
    """How one event is read."""

    event: Event
    found: PayloadValues
    rows: list[Row]
    topic_doubts: list[str]
    """What the previewed events of its topic leave in doubt."""


def preview(events: Sequence[Event], mappings: TopicMappings) -> list[Preview]:
    """Read events with the given mappings, in place of their own."""
    mapped = [replace(event, mappings=mappings) for event in events]
    sensors = Sensors()
    read = [(event, found := read_values(event), sensors.by_sensor(event, found)) for event in mapped]
    prefixes = field_prefixes({sensor for _, _, runs in read for sensor, _ in runs}, mappings)
    doubts = defaultdict(list)
    for edge, topic, doubt in sensors.doubts():
        doubts[edge, topic].append(doubt.about(edge, topic))
    previews = []
    for event, found, runs in read:
        rows = [Row(sensor, value, prefixes[sensor] + value.name) for sensor, values in runs for value in values]
        previews.append(Preview(event, found, rows, doubts[event.edge, event.topic]))
    for rows in counter_rows(previews):
        steps = steps_of((row.value.time_ms, row.value.number or 0, counter_of(row.value.meaning)) for row in rows)
        for row, step in zip(rows, steps, strict=True):
            row.increase = step.increase
    return previews


def sent_values(event: Event, mappings: TopicMappings) -> list[tuple[Sender, Value]]:
    """Return an event's values under the given mappings, each with its sender. No other event changes them."""
    found = read_values(event := replace(event, mappings=mappings))
    return [(Sender.of(event, found, value.device), value) for value in found.values]


def counter_rows(previews: Sequence[Preview]) -> list[list[Row]]:
    """Return the readings of each counter, sorted by time."""
    counters = defaultdict(list)
    for row in (row for one in previews for row in one.rows):
        if row.value.kind == "counter" and row.value.number is not None:
            counters[row.sensor.key, row.value.name, row.value.unit].append(row)
    return [sorted(rows, key=lambda row: row.value.time_ms) for rows in counters.values()]


def warnings_about(previews: Sequence[Preview]) -> list[str]:
    """Describe the doubts about sensors, and a `device` that probably doesn't do what the operator meant."""
    warnings = [doubt for one in previews for doubt in one.topic_doubts]
    for one in previews:
        texts = one.event.mapping.device if one.event.mapping else ()
        if any((value.device or "").count("/") >= len(texts) for value in one.found.values):
            warnings += [
                f"{text} joins all that it selects; for a device per record, use --device {across[1]}"
                for text in texts
                if (across := _ACROSS_RECORDS.fullmatch(text))
            ]
    return list(dict.fromkeys(warnings))


def event_of(payload: bytes, topic: str, site: str = "") -> Event:
    """Make an event of a payload, as if a device had published it now.

    Raises:
        ConfigError: the topic is a filter.
    """
    if "+" in topic or "#" in topic:
        raise ConfigError(
            f"--topic: {topic!r} is a filter, and a payload has one topic", hint="replace + and # with real levels"
        )
    return Event(
        stream="",
        partition=0,
        offset=0,
        device="",
        event_time_ms=time.time_ns() // 1_000_000,
        payload=payload,
        headers=[
            (key, text.encode(errors="surrogateescape")) for key, text in ((HEADER_TOPIC, topic), (HEADER_EDGE, site))
        ],
    )

"""Keeps the last values of every sensor that appears in the events.

A sensor is one field of the payloads that one device at one site publishes on one topic. The site belongs to the
identity because device names repeat across sites. The topic belongs to it because one MQTT client, such as
zigbee2mqtt, often publishes for many sensors.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable
from typing import Final, NamedTuple

from tidegate.event import Event
from tidegate.latest import Arrival, original_of
from tidegate.values import WHOLE_PAYLOAD, Value
from tidegate_tui.events import sparkplug
from tidegate_tui.events.fields import TEXT_CHARS_MAX, Scalar, measurements, payload_fields, shown
from tidegate_wire.uplink.latest import LATEST_PREFIX

SENSORS_MAX: Final = 50_000
"""About 70 MB with full histories. Beyond it, a new sensor replaces the one that was updated longest ago."""
HISTORY_VALUES: Final = 24
"""The values that a sparkline shows."""
NAME_CHARS_MAX: Final = 1_024
"""The limit on a sensor's site, device, topic and field together. It keeps the memory of a sensor bounded."""


class SensorKey(NamedTuple):
    """Identifies a sensor."""

    edge: str
    device: str
    topic: str
    field: str

    @property
    def field_label(self) -> str:
        """The field, after the part of the topic that follows the device's name: `kitchen/temperature`."""
        _, has_name, rest = f"/{self.topic}/".partition(f"/{self.device}/")
        rest = rest[:-1] if has_name else self.topic
        levels = [rest] if rest else []
        if self.field != WHOLE_PAYLOAD:
            levels.append(self.field)
        return "/".join(levels) or "value"

    @property
    def label(self) -> str:
        """Site, device and field, for the legend of a plot."""
        return " ".join(filter(None, (self.edge, self.device, self.field_label)))


class Sensor(NamedTuple):
    """Holds the latest reading of a sensor, and the numeric values that led up to it."""

    key: SensorKey
    stream: str
    value: Scalar
    unit: str
    time_ms: int
    history: tuple[float, ...]
    """Oldest first, ending with `value` if that is a number."""
    arrival: Arrival | None = None


def reading_time_ms(event: Event) -> int:
    """Return when the edge received an event, corrected by the known offset of the edge's clock.

    Device clocks are often wrong by years, so the event's own time is used only for records that no edge wrote.
    """
    return Arrival.of(event).time_ms


class SensorIndex:
    """Collects the latest reading of each sensor, in bounded memory."""

    def __init__(self, sensors_max: int = SENSORS_MAX) -> None:
        self._sensors_max = sensors_max
        self._sensors: OrderedDict[SensorKey, Sensor] = OrderedDict()
        self.events = 0
        """How many events were added."""
        self.is_incomplete = False
        """Whether a limit has kept a sensor out of the index."""

    def sensors(self) -> list[Sensor]:
        """Return the sensors as they are now."""
        return list(self._sensors.values())

    def add(self, events: Iterable[Event]) -> None:
        """Record the readings in these events. A copy of a latest value outranks the backlog that it has overtaken."""
        for event in events:
            self.events += 1
            if fields := payload_fields(event):
                self._add(original_of(event) if event.stream.startswith(LATEST_PREFIX) else event, fields)

    def _add(self, event: Event, fields: dict[str, Value]) -> None:
        edge, device, topic, arrival = event.edge, event.device, sparkplug.sensor_topic(event), Arrival.of(event)
        field_chars_max = NAME_CHARS_MAX - len(edge) - len(device) - len(topic)
        for path, value in (measurements(fields) if event.sparkplug_context is None else fields).items():
            if len(path) > field_chars_max:
                self.is_incomplete = True
                continue
            key = SensorKey(edge, device, topic, path)
            before = self._sensors.get(key)
            if before is not None and before.arrival is not None and not arrival.replaces(before.arrival):
                continue
            self._sensors.pop(key, None)
            history = () if before is None else before.history
            if value.number is not None:
                history = (*history[1 - HISTORY_VALUES :], value.number)
            kept = text[:TEXT_CHARS_MAX] if isinstance(text := shown(value), str) else text
            self._sensors[key] = Sensor(key, event.stream, kept, value.unit or "", arrival.time_ms, history, arrival)
        while len(self._sensors) > self._sensors_max:
            self._sensors.popitem(last=False)
            self.is_incomplete = True

"""Keeps the last values of every sensor that appears in the events.

A row is one field, in one unit, of a sensor as `tidegate_values.sensors` identifies it.
"""

from collections import OrderedDict
from collections.abc import Iterable
from typing import Final, NamedTuple

from tidegate.latest import Arrival, original_of
from tidegate_tui.events import sparkplug
from tidegate_tui.events.fields import (
    TEXT_CHARS_MAX,
    Scalar,
    is_withheld,
    labelled,
    measurements,
    only_newest,
    read_history,
    shown,
)
from tidegate_values import sensors as sdk
from tidegate_values.event import Event
from tidegate_values.mapping_fields import Kind
from tidegate_values.payloads import WHOLE_PAYLOAD, PayloadValues, Value, why_withheld
from tidegate_values.sensors.sender import ANY_TOPIC, Sender
from tidegate_wire.uplink.latest import LATEST_PREFIX

SENSORS_MAX: Final = 50_000
"""About 70 MB with full histories. Beyond it, a new sensor replaces the one that was updated longest ago."""
HISTORY_VALUES: Final = 24
"""The values that a sparkline shows."""
NAME_CHARS_MAX: Final = 1_024
"""The limit on all names in a sensor's key together. It keeps the memory of a sensor bounded."""
FUTURE_MS_MAX: Final = 60_000
"""A reading that is dated further ahead comes from a wrong clock. It must not outrank or push out other readings."""
_NO_MAPPING: Final = "mappings unreadable"
WITHHELD_FIELD: Final = "(withheld)"
"""The field of the row that stands for a topic's missing numbers."""


class SensorKey(NamedTuple):
    """Identifies a sensor."""

    edge: str
    device: str
    topic: str
    field: str
    unit: str = ""
    source: str = ""
    """The sensor that the payload names, if it does."""

    @classmethod
    def of(cls, event: Event, found: PayloadValues, value: Value) -> SensorKey:
        """Return the key of one of an event's numbers."""
        sensor = sdk.Sensor.of(Sender.of(event, found, value.device), event.mappings, value.time_ms)
        return cls.of_field(sensor, sparkplug.sensor_topic(event), value.name, value.unit or "")

    @classmethod
    def of_field(cls, sensor: sdk.Sensor, topic: str, field: str, unit: str = "") -> SensorKey:
        """Return the key of a sensor's field."""
        device, source = sensor.parts
        return cls(sensor.edge, device, ANY_TOPIC if sensor.is_named else topic, field, unit, source)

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
    publisher: str = ""
    """The device of its last event, which may not be the sensor's."""
    sender: Sender | None = None
    since_ms: int = 0
    """The sender of the last value, and the period of its name."""
    kind: Kind = "measurement"
    """What a mapping declares the last value to be."""
    measured_ms: int | None = None
    """The last value's time in its payload, if it has one that is not in the future."""

    @property
    def can_be_plotted(self) -> bool:
        """Whether the sensor has sent numbers, or is declared a state."""
        return bool(self.history) or self.kind == "state"

    @property
    def shown_key(self) -> SensorKey:
        """The key with the field as `SOURCE/FIELD`, unless the device or the topic already shows the source."""
        key = self.key
        topic = self.sender.topic if self.sender and key.topic == ANY_TOPIC else key.topic
        is_shown = not key.source or set(key.source.split(",")) <= {key.device, *topic.split("/")}
        device = key.device or self.publisher
        return key._replace(device=device, topic=topic, field=key.field if is_shown else f"{key.source}/{key.field}")


class SensorIndex:
    """Collects the latest reading of each sensor, in bounded memory."""

    def __init__(self, sensors_max: int = SENSORS_MAX) -> None:
        self._sensors_max = sensors_max
        self._sensors: OrderedDict[SensorKey, Sensor] = OrderedDict()
        self.identities = sdk.Sensors()
        self._revision = 0
        self._units: OrderedDict[SensorKey, str] = OrderedDict()
        """The last unit of each field, by the key without a unit."""
        self.events = 0
        """How many events were added."""
        self.is_incomplete = False
        """Whether a limit has kept a sensor out of the index."""

    def sensors(self) -> list[Sensor]:
        """Return the sensors as they are now."""
        self._follow_mappings()
        return list(self._sensors.values())

    def _follow_mappings(self) -> None:
        """Give each last value to the sensor that its sender is under the latest mappings."""
        if self._revision == self.identities.revision:
            return
        self._revision, rows = self.identities.revision, list(self._sensors.values())
        self._sensors.clear()
        for row in rows:
            key = row.key
            if row.sender is not None:
                sensor = self.identities.sensor_of(row.sender, row.since_ms)
                key = SensorKey.of_field(sensor, row.shown_key.topic, key.field, key.unit)
            self._sensors[key] = row._replace(key=key)

    def add(self, events: Iterable[Event]) -> None:
        """Record the readings in these events. A copy of a latest value outranks the backlog that it has overtaken."""
        for event in events:
            self.events += 1
            found = read_history(event)
            if found.values or found.problems:
                self._add(original_of(event) if event.stream.startswith(LATEST_PREFIX) else event, found)

    def _add(self, event: Event, found: PayloadValues) -> None:
        edge, topic, arrival = event.edge, sparkplug.sensor_topic(event), Arrival.of(event)
        runs = self.identities.by_sensor(event, found)
        sensors = {id(one): sensor for sensor, run in runs for one in run}
        self._note_withheld(SensorKey(edge, event.device, topic, WITHHELD_FIELD), event, found, arrival)
        found.values = [one for _, run in runs for one in run]
        fields = labelled(only_newest(event, found))
        for value in (measurements(fields) if event.sparkplug_context is None else fields).values():
            sensor = sensors[id(value)]
            key = SensorKey.of_field(sensor, topic, value.name)
            if value.unit and sum(map(len, key)) <= NAME_CHARS_MAX:
                self._units[key] = value.unit
            if unit := value.unit or (value.number is None and self._units.get(key)):  # a failure states no unit
                key = key._replace(unit=unit)
            is_dated = value.time_ms != event.receive_time_ms and value.time_ms <= arrival.time_ms + FUTURE_MS_MAX
            measured_ms = value.time_ms if is_dated else None
            self._put(
                key, event, shown(value), value.number, arrival, sensor=sensor, kind=value.kind, measured_ms=measured_ms
            )
        while len(self._sensors) > self._sensors_max:
            self._sensors.popitem(last=False)
            self.is_incomplete = True
        while len(self._units) > self._sensors_max:
            self._units.popitem(last=False)

    def _note_withheld(self, key: SensorKey, event: Event, found: PayloadValues, arrival: Arrival) -> None:
        """Keep a row for a topic whose numbers are left out, until a mapping has changed that."""
        if why_withheld(event):
            self._put(key, event, _NO_MAPPING, None, arrival)
        elif is_withheld(found):
            is_ambiguous = any(problem.kind == "ambiguous" for problem in found.problems)
            self._put(key, event, "ambiguous" if is_ambiguous else "no fit", None, arrival)
        elif found.is_mapped or (key in self._sensors and self._sensors[key].value == _NO_MAPPING):
            self._sensors.pop(key, None)

    def _put(
        self,
        key: SensorKey,
        event: Event,
        value: Scalar,
        number: float | None,
        arrival: Arrival,
        *,
        sensor: sdk.Sensor | None = None,
        kind: Kind = "measurement",
        measured_ms: int | None = None,
    ) -> None:
        if sum(map(len, key)) > NAME_CHARS_MAX:
            self.is_incomplete = True
            return
        before = self._sensors.get(key)
        if before is not None and before.arrival is not None and not arrival.replaces(before.arrival):
            return
        if before and measured_ms is not None and measured_ms < (before.measured_ms or before.time_ms - FUTURE_MS_MAX):
            return  # a logger uploads its buffer after a newer reading
        if before and (event.is_resent or (measured_ms, value) == (before.measured_ms or before.time_ms, before.value)):
            return  # a repeat is no sign of life
        self._sensors.pop(key, None)
        history = () if before is None else before.history
        if number is not None:
            history = (*history[1 - HISTORY_VALUES :], number)
        kept = value[:TEXT_CHARS_MAX] if isinstance(value, str) else value
        publisher = event.device[:NAME_CHARS_MAX]
        sender, since_ms = (sensor.sender, sensor.since_ms) if sensor else (None, 0)
        last = (key, event.stream, kept, key.unit, arrival.time_ms, history, arrival, publisher, sender, since_ms)
        self._sensors[key] = Sensor(*last, kind, measured_ms)

"""Gives one reader the sensors of its events, and collects the advice about them."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from tidegate_values.display_names import display_name
from tidegate_values.event import Event, origin_and_position
from tidegate_values.mappings import LATEST_MS, TopicMappings, mapping_for
from tidegate_values.payloads import PayloadValues, Value
from tidegate_values.payloads.clocks import Clocks
from tidegate_values.sensors.advisor import Advisor, Report
from tidegate_values.sensors.doubts import (
    Doubt,
    Mix,
    about_joined_ids,
    about_joined_to_id,
    about_joined_words,
    verdict_on,
)
from tidegate_values.sensors.joined import Group, Joined, group_of
from tidegate_values.sensors.pasts import Pasts
from tidegate_values.sensors.sender import Sender, Sensor, path_of, runs_of
from tidegate_values.sensors.turns import VALUES_MAX, Owner, Position, put

DOUBT_MS: Final = 86_400_000
"""A doubt needs attention for this long after its last cause, unless it is that of a `Mix`."""
_DOUBTS_MAX: Final = 1_000
_MIXES_MAX: Final = 100
"""Those of one sensor. Beyond this, its id keeps being replaced, and all its values count as mixed."""
_CACHED_CHARS_MAX: Final = 2_048


@dataclass(slots=True)
class Memory:
    """What a reader saves, so that it continues with the same doubts after a restart."""

    histories: list[tuple[Group, dict[str, Any]]] = field(default_factory=list)
    only_sources: list[tuple[tuple[str, str], Sender | None]] = field(default_factory=list)
    """What version 0.5.0 has joined, as it stored that. It gave a payload without an id to its topic's only source."""
    doubts: list[tuple[tuple[str, str, str], tuple[Doubt, int]]] = field(default_factory=list)
    mixes: list[Mix] = field(default_factory=list)
    steady_ids: list[tuple[Owner, tuple[str, int]]] = field(default_factory=list)


class Sensors:
    """Says which sensor each value belongs to, and tells failed probes from measurements.

    The sensor depends only on the event and its mappings.

    ```python
    for sensor, values in sensors.by_sensor(event, read_values(event)):
        for value in values:
            newest[sensor.key, value.name] = value.number
    ```
    """

    def __init__(self) -> None:
        self.revision = 0
        """It grows whenever the mappings change. `sensor_of` then gives an earlier sender its new sensor."""
        self.advisor = Advisor()
        self.pasts = Pasts()
        self._mappings: TopicMappings | None = None
        self._joined: dict[Group, tuple[Joined, dict[str, Any]]] = {}
        self._only_sources: dict[tuple[str, str], Sender] = {}
        self._doubts: dict[tuple[str, str, str], tuple[Doubt, int]] = {}
        """By edge, topic and kind, each with the receive time of its last cause."""
        self.mixes: dict[tuple[str, str, str], dict[tuple[str, int], Mix]] = {}
        """By the key of a sensor: those that no mapping has settled."""
        self._cached: dict[object, Sensor] = {}
        self._clocks = Clocks()

    def identify(
        self, event: Event, found: PayloadValues, device: str | None = None, time_ms: int | None = None
    ) -> Sensor:
        """Return the sensor of a value with this `device` and time. The default time is that of the last value."""
        if time_ms is None:
            time_ms = found.values[-1].time_ms if found.values else LATEST_MS
        mapping = event.mapping
        return self._identify(event, found, device, mapping.names_start_ms(event.edge, time_ms) if mapping else 0)

    def by_sensor(self, event: Event, found: PayloadValues) -> list[tuple[Sensor, Sequence[Value]]]:
        """Return an event's values in their order, in runs that each have one sensor.

        A failed probe has no number here, and the quality `uncertain`. That depends on the events before this one.
        """
        return [
            (sensor := self._identify(event, found, device, time_ms), self.pasts.judged(sensor, values))
            for device, time_ms, values in runs_of(event, found.values)
            if values
        ]

    def _identify(self, event: Event, found: PayloadValues, device: str | None, time_ms: int) -> Sensor:
        origin, at = origin_and_position(event)
        key = origin, found.source_fields[0], device, time_ms
        sensor = self.cached(event, key) or self.add(key, Sender.of(event, found, device), time_ms)
        self.note(sensor, event, found, at or position_of(event))
        return sensor

    def cached(self, event: Event, key: object) -> Sensor | None:
        """Return the sensor that `add` has given a key under the event's mappings."""
        if event.mappings is not self._mappings:
            self.use(event.mappings)
        return self._cached.get(key)

    def add(self, key: object, sender: Sender, time_ms: int) -> Sensor:
        """Return a sender's sensor, and cache it. A reader may have applied settings of its own to the sender."""
        if not sender.source and (only := self._only_sources.get(sender[:2])) and only.parts[0] == sender.parts[0]:
            mapping = mapping_for(sender.topic, self._mappings)
            if not (mapping and mapping.declares_source):
                sender = sender._replace(source=only.source_id, source_id=only.source_id, is_address=only.is_address)
        sensor = self.sensor_of(sender, time_ms)
        if len(sender.topic) + len(sender.device) + len(sender.source) <= _CACHED_CHARS_MAX:
            put(self._cached, key, sensor, self.advisor.size_max)
        return sensor

    def note(self, sensor: Sensor, event: Event, found: PayloadValues, at: Position) -> Sequence[Report]:
        """Show an event to the advisor, and return its reports."""
        for one in (reports := self.advisor.note(sensor, event, found, at)):
            if isinstance(one, Doubt):
                self._report(sensor.sender, one, at[0])
            elif isinstance(one, Mix):
                self._keep(sensor, one)
        if found.lag_ms and (problem := self._clocks.note(event, found)):
            self._report(sensor.sender, Doubt("clock", problem.detail), at[0])
        if self._only_sources and sensor.sender.source and not found.source:
            self._report(sensor.sender, about_joined_to_id(sensor.sender, sensor.sender.source), at[0])
        if self._joined and (joined := self._joined.get(group_of(declared := sensor.sender.under(self._mappings)))):
            if first := joined[0].device_of(declared):
                self._report(declared, about_joined_ids(declared, first), at[0])
            if declared.has_words and joined[0].source_of(declared):
                self._report(declared, about_joined_words(declared, found.source_fields), at[0])
        return reports

    def mixes_of(self, sensor: Sensor, name: str) -> list[Mix]:
        """Return the unsettled doubts that say that a sensor's field holds several. No name stands for any field."""
        return [one for one in self.mixes.get(sensor.key, {}).values() if not name or name in one.fields]

    def sensor_of(self, sender: Sender, time_ms: int = LATEST_MS) -> Sensor:
        """Return the sensor of a sender under the latest mappings. The default time is after all dates in them."""
        sensor = Sensor.of(sender, self._mappings, time_ms)
        if self._joined and (joined := self._joined.get(group_of(declared := sender.under(self._mappings, time_ms)))):
            firsts = joined[0].device_of(declared), joined[0].source_of(declared)
            device = sensor.parts[0] if firsts[0] is None else ""
            source = sensor.parts[1] if firsts[1] is None else declared.source_id
            aliases = tuple(filter(None, (*firsts, path_of(firsts[0] or sensor.device, firsts[1] or sensor.source))))
            return sensor._replace(label=path_of(device, source), parts=(device, source), aliases=aliases)
        return sensor

    def display_name_of(self, sensor: Sensor) -> str | None:
        """Return the operator's name for a sensor, or else the mapping's, if any. None: its payloads have the name."""
        mapping = mapping_for(topic := sensor.sender.topic, self._mappings)
        if sensor.is_named or mapping is None:
            return sensor.device if sensor.is_named else ""
        return None if mapping.has_name_in_payload else display_name(mapping.name_places, topic)

    def doubts(self, now_ms: int | None = None) -> list[tuple[str, str, Doubt]]:
        """Return the edge and topic of each doubt that needs attention. With a time, only those of the day before."""
        found = {key: one for key, (one, ms) in self._doubts.copy().items() if now_ms is None or now_ms - ms < DOUBT_MS}
        found |= {(*one.sender[:2], one.doubt.kind): one.doubt for one in self.all_mixes()}
        return [(edge, topic, doubt) for (edge, topic, _), doubt in sorted(found.items())]

    def use(self, mappings: TopicMappings | None) -> None:
        """Take the gateway's mappings without an event. Mere advice ends when the mapping of its topic changes."""
        before, self._mappings = self._mappings, mappings
        if before != mappings:
            self._doubts = {
                key: one
                for key, one in self._doubts.items()
                if mapping_for(key[1], before) == mapping_for(key[1], mappings)
            }
            self.revise()

    def memory(self) -> Memory:
        """Return what `recall` takes."""
        histories = [(group, stored) for group, (_, stored) in self._joined.items()]
        steady = [*self.advisor.turns.steady.items()]
        return Memory(histories, [*self._only_sources.items()], [*self._doubts.items()], self.all_mixes(), steady)

    def recall(self, memory: Memory, senders: Iterable[Sender]) -> None:
        """Add what is not known yet. `senders` are those of the reader's own series, the newest last."""
        self._joined |= {group: (joined, one) for group, one in memory.histories if (joined := Joined.read(one))}
        self._only_sources |= {key: one for key, one in memory.only_sources if one}
        self._doubts = dict(memory.doubts) | self._doubts
        self.advisor.turns.recall(memory.steady_ids)
        self.revise(memory.mixes)
        self.advisor.recall([self.sensor_of(one) for one in senders if not self.advisor.knows(*one[:2])])

    def revise(self, more: Iterable[Mix] = ()) -> None:
        """Empty the cache, because a sender may now be another sensor. End the doubts that the mappings settle."""
        self.revision += 1
        self._cached.clear()
        mixes, self.mixes = [*more, *self.all_mixes()], {}
        for one in mixes:
            self._keep(self.sensor_of(one.sender), one)

    def all_mixes(self) -> list[Mix]:
        """Return the unsettled doubts that say that a sensor holds several."""
        return [one for own in self.mixes.copy().values() for one in own.copy().values()]

    def _keep(self, sensor: Sensor, mix: Mix) -> None:
        if verdict_on(mix.place, mix.known, mapping_for(mix.sender.topic, self._mappings)) == "open":
            put(self.mixes, sensor.key, own := self.mixes.get(sensor.key, {}), self.advisor.size_max)
            if len(own) >= _MIXES_MAX:
                mix = Mix(*mix[:5])
            earlier = own.get(key := (mix.place, mix.since_ms), mix)
            fields = tuple(dict.fromkeys(earlier.fields + mix.fields))[: 2 * VALUES_MAX]
            put(own, key, mix._replace(fields=fields), 2 * _MIXES_MAX)

    def _report(self, sender: Sender, doubt: Doubt, time_ms: int) -> None:
        key = sender.edge, sender.topic, doubt.kind
        if doubt.needs_attention:
            put(self._doubts, key, (doubt, time_ms), _DOUBTS_MAX)
        else:
            self._doubts.pop(key, None)


def position_of(event: Event) -> Position:
    """Return an event's place among those of its edge."""
    return event.receive_time_ms or event.event_time_ms, event.sequence or 0

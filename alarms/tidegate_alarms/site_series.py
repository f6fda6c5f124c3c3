"""Holds the series of one site under the keys of their sensors, which `tidegate.sensors` decides. It does no I/O.

A series remembers its last sender. If a mapping makes that sender another sensor, the series follows with its alarms.
"""

import re
from collections import Counter
from collections.abc import Container, Iterator
from dataclasses import replace
from itertools import chain, islice
from typing import Final

from tidegate import Event
from tidegate_alarms.sensor_field import CLIENT_SEPARATOR
from tidegate_alarms.series import Series
from tidegate_values.mappings import NO_PLACE
from tidegate_values.payloads import read_values
from tidegate_values.sensors import Sensor, Sensors
from tidegate_values.sensors.sender import Sender

Key = tuple[str, str, str]
"""The topic and the label of a sensor, and the name of a field."""

_BIRTH: Final = re.compile(r"^(spBv1\.0/[^/]+/[ND])BIRTH/")


def data_topic(topic: str) -> str:
    """A Sparkplug B birth has the same metrics as the data after it."""
    return _BIRTH.sub(r"\1DATA/", topic) if topic.startswith("spBv1.0/") else topic


class SiteSeries:
    """The series and the sensors of a site."""

    def __init__(self) -> None:
        self.sensors = Sensors()
        self.by_sensor: dict[tuple[str, str], dict[str, Series]] = {}
        """By the sensor's topic and label, and then by the field's name."""
        self._count = 0
        self._clients: dict[tuple[str, str], Counter[str]] = {}
        """By topic and source: how many series each device has."""
        self._with_sources: set[str] = set()
        """The topics that have had a series with a source."""
        self._source_ids: dict[str, str | None] = {}
        """By topic: the id in its payloads, or None once there have been two."""
        self.unclaimed: dict[str, list[Series]] = {}
        """By topic: the series that version 0.4.0 has saved. They have no sender until their next event."""
        self._claimers: set[Sender] = set()

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[Series]:
        return chain.from_iterable(map(dict.values, self.by_sensor.values()))

    def get(self, key: Key) -> Series | None:
        """Return the series with this key."""
        return self.by_sensor.get(key[:2], {}).get(key[2])

    def key_of(self, series: Series) -> Key:
        """Return the key that a series has under the present mappings."""
        if series.sender is None:
            return series.topic, f"\0{series.client}\0{series.device}\0{series.source}", series.name
        sensor = self.sensors.sensor_of(series.sender, series.since_ms)
        return sensor.topic, sensor.label, series.name

    def other_clients(self, sensor: Sensor) -> set[str]:
        """Return up to two other devices that have series on a sensor's topic, with its source."""
        devices = islice(self._clients.get((sensor.topic, sensor.parts[1]), ()), 3)
        return set(devices) - {sensor.parts[0]}

    def has_neighbours(self, sender: Sender) -> bool:
        """Whether the payloads of a sender's topic have had several ids."""
        return self._source_ids.get(sender.topic, sender.source_id) != sender.source_id

    def add(self, series: Series) -> None:
        """Add a series whose key is free."""
        series.key = self.key_of(series)
        self.by_sensor.setdefault(series.key[:2], {})[series.name] = series
        self._count += 1
        if series.sender is None:
            self.unclaimed.setdefault(series.topic, []).append(series)
        elif (sensor := series.sensor) is not None:
            self._clients.setdefault((sensor.topic, sensor.parts[1]), Counter())[sensor.parts[0]] += 1
            if (sender := series.sender).source:
                self._with_sources.add(sender.topic)
            if sender.source_id:
                self._source_ids[sender.topic] = None if self.has_neighbours(sender) else sender.source_id

    def remove(self, series: Series) -> None:
        """Forget a series."""
        del self.by_sensor[series.key[:2]][series.name]
        if not self.by_sensor[series.key[:2]]:
            del self.by_sensor[series.key[:2]]
        self._count -= 1
        if (sensor := series.sensor) is not None:
            counts = self._clients[key := (sensor.topic, sensor.parts[1])]
            counts[device := sensor.parts[0]] -= 1
            if not counts[device]:
                del counts[device]
            if not counts:
                del self._clients[key]
        if series in (others := self.unclaimed.get(series.key[0], [])):
            others.remove(series)
            if not others:
                del self.unclaimed[series.key[0]]

    def moved(self) -> list[Series]:
        """Return the series whose key is outdated."""
        return [one for one in self if self.key_of(one) != one.key]

    def keep_topics(self, topics: Container[str]) -> None:
        """Forget the sources of all other topics."""
        self._with_sources = {topic for topic in self._with_sources if topic in topics}
        self._source_ids = {topic: one for topic, one in self._source_ids.items() if topic in topics}

    def claim(self, sender: Sender) -> list[Series]:
        """Give a sender the series that version 0.4.0 had for it, and return those."""
        if sender in self._claimers:
            return []
        if len(self._claimers) > 2 * len(self):
            self._claimers.clear()
        self._claimers.add(sender)
        earlier, names = self.unclaimed[sender.topic], {"", *sender.device.split(CLIENT_SEPARATOR)}
        own = [
            one
            for one in earlier
            if one.device in names
            and (one.client in names or one.device == sender.device)
            and (sender.has_source(one.source) or not (one.name or one.source))
        ]
        for one in own:
            one.sender = sender._replace(source=one.source) if one.name else sender
        return own

    def undeclared(self, event: Event, sensor: Sensor, name: str) -> list[Series]:
        """Return the series that had this sensor's field before a mapping declared its device or source."""
        bare = replace(event, mappings=None)
        sender = Sender.of(bare, read_values(bare))._replace(topic=sensor.sender.topic)
        own = self.get((sender.topic, self.sensors.sensor_of(sender).label, name))
        if own is not None and own.is_declared:
            return []
        mapping, parts = event.mapping, set(sensor.sender.source.split(",")) - {""}
        if own and own.mixing and own.mixing.is_other(parts, own.episodes.values()):
            return []
        is_source_whole = mapping and mapping.source and (parts or NO_PLACE in mapping.source)
        may_have_others = sender.topic in self.unclaimed or (not parts and sender.topic in self._with_sources)
        if not is_source_whole or (own is None and not may_have_others):
            return [own] if own else []
        return [
            one
            for one in self
            if one is own
            or (
                (one.topic, one.name, one.is_declared) == (sender.topic, name, False)
                and (one.device or one.client) in ("", sensor.sender.device, sensor.parts[0])
                and parts <= set(re.split("[,=]", f"{one.source},{one.doubt}"))
            )
        ]

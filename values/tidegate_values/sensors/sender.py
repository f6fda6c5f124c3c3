"""Computes a value's sensor from its event and the mappings. Nothing here depends on any other event."""

import re
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Sequence
from itertools import groupby
from typing import Final, NamedTuple

from tidegate_values.event import Event
from tidegate_values.mapping_fields import ALWAYS_MS
from tidegate_values.mappings import LATEST_MS, TopicMapping, TopicMappings, mapping_for
from tidegate_values.payloads import PayloadValues, Value
from tidegate_values.payloads.model import Source

ANY_TOPIC: Final = "#"
"""The topic of a named sensor, whose replacement may publish on another one."""
WITHOUT_SOURCE: Final = "(no source)"
"""It stands before a field without a source, if a sensor with one already has the plain name."""

RANDOM_IDS: Final = {
    "auto-*": "auto-[0-9a-f]{16}",
    "mqttjs_*": "mqttjs_[0-9a-f]{8}",
    "nodered*": "nodered_?[0-9a-f]{16}",
    "mosq-*": "mosq[-/][0-9A-Za-z]{18}",
    "Telegraf-Output-*": "Telegraf-Output-[0-9A-Za-z]{5}",
}
"""The client ids that the broker or a library draws at random, by the device that they count as.

An id that may come from a chip never belongs here, such as `ESP32_4b1f2c`. It is all that tells a fleet apart.
"""
_RANDOM_ID: Final = re.compile("|".join(f"({pattern})" for pattern in RANDOM_IDS.values()))


def device_of(client_id: str) -> str:
    """Return the device that a client id counts as, if nothing is declared."""
    found = _RANDOM_ID.fullmatch(client_id)
    return list(RANDOM_IDS)[found.lastindex - 1] if found and found.lastindex else client_id


class Sender(NamedTuple):
    """The names under which a value was published."""

    edge: str
    topic: str
    device: str
    is_own: bool | None
    """Whether the device is a sensor of its own. None for a client id about which nothing is declared."""
    source: str = ""
    source_id: str = ""
    """The source without its words, which may be a setting, a state or an optional name."""
    is_address: bool = False
    """Whether the id is so sure that no word beside it can name another sensor."""

    @classmethod
    def of(cls, event: Event, found: PayloadValues, device: str | None = None) -> Sender:
        """Return the sender of an event's values. `device` is that of a value, if a mapping has given it one."""
        edge, topic = event.edge, event.topic
        is_client = not device and edge and topic and event.client_id == event.device
        return cls(edge, topic, device or event.device, None if is_client else True, *found.source_fields[:3])

    def under(self, mappings: TopicMappings | None, time_ms: int = LATEST_MS) -> Sender:
        """Apply the mapping's `sensors` and `per_client`. It needs no event, so it also names a sensor that is dead."""
        if (mapping := mapping_for(self.topic, mappings)) is None:
            return self
        if name := mapping.sensor_name(self.edge, self.topic, self.device, Source(*self[4:]).spellings, time_ms):
            return Sender(self.edge, ANY_TOPIC, name, is_own=True)
        return self.declared_by(mapping)

    def declared_by(self, mapping: TopicMapping) -> Sender:
        """Apply only the mapping's `per_client`."""
        return self._replace(is_own=mapping.per_client) if self.is_own is None else self

    @property
    def parts(self) -> tuple[str, str]:
        """The device and the source that tell it from the topic's other sensors. Ask this after `under`."""
        device = device_of(self.device) if self.is_own is None else self.device if self.is_own else ""
        return device, self.source_id if self.is_address else self.source

    @property
    def is_named(self) -> bool:
        """Whether `under` has given it a name."""
        return self.topic == ANY_TOPIC

    @property
    def has_words(self) -> bool:
        """Whether a part of the source may change while the sensor stays."""
        return self.source != self.source_id

    def has_source(self, stored: str) -> bool:
        """Whether a stored source is this sender's. The name and the model beside an address come and go."""
        return self.source_id in stored.split(",") if self.is_address else stored == self.source


class Prefixes(set[str]):
    """Each beginning of some names that may choose a sensor, as in `SOURCE/FIELD`. No sensor has to try them all."""

    def __init__(self, fields: Iterable[str]) -> None:
        super().__init__(one[: at + 1] for one in fields for at, letter in enumerate(one) if letter == "/")
        self.clients: defaultdict[str, set[str]] = defaultdict(set)
        """Their first levels, by the device that each counts as. SQL shows an earlier one of a library's random ids."""
        self.by_part: defaultdict[str, set[str]] = defaultdict(set)
        """The prefixes by each text in them that may be an address."""
        for prefix in self:
            client = prefix.partition("/")[0]
            self.clients[device_of(client)].add(client)
            for part in re.split("[,/]", prefix):
                self.by_part[part].add(prefix)


class Sensor(NamedTuple):
    """The sensor that a value belongs to. Two values are from the same one if their `key` is equal."""

    edge: str
    topic: str
    label: str
    """What tells the sensors of the topic apart: its `parts` as `DEVICE/SOURCE`, without an empty one."""
    device: str
    source: str
    """What the event has said, or else the sensor's name and no source."""
    sender: Sender
    aliases: tuple[str, ...] = ()
    """The sources and devices that share its given name."""
    parts: tuple[str, str] = ("", "")
    """The device and the source as they are in the label."""
    since_ms: int = ALWAYS_MS
    """The start of the period for which the names were looked up."""

    @classmethod
    def of(cls, sender: Sender, mappings: TopicMappings | None, time_ms: int = LATEST_MS) -> Sensor:
        """Return the sensor of a sender's values at a time."""
        declared, mapping = sender.under(mappings, time_ms), mapping_for(sender.topic, mappings)
        since_ms = mapping.names_start_ms(sender.edge, time_ms) if mapping else ALWAYS_MS
        aliases = (
            mappings.named_sources.get((declared.edge, declared.device), ()) if mappings and declared.is_named else ()
        )
        names = declared.edge, declared.topic, path_of(*declared.parts), declared.device, declared.source
        return cls(*names, sender, aliases, declared.parts, since_ms)

    @property
    def key(self) -> tuple[str, str, str]:
        """The site, the topic and the label."""
        return self[:3]

    @property
    def is_named(self) -> bool:
        """Whether a mapping has given it a name."""
        return self.topic == ANY_TOPIC

    @property
    def stated(self) -> tuple[str, str]:
        """The device and the source."""
        return self.device, self.source

    @property
    def field_prefix(self) -> str:
        """What stands before its fields in a frame: `SOURCE/`, unless that repeats its device or its topic's end."""
        return "" if self.source in ("", self.device, self.sender.topic.rpartition("/")[2]) else f"{self.source}/"

    def chosen_by(self, prefixes: Prefixes) -> set[str]:
        """Return those of the prefixes that choose this sensor: `SOURCE/`, `DEVICE/` or `DEVICE/SOURCE/`."""
        sender = self.sender
        sources = {"", sender.source_id, sender.source or WITHOUT_SOURCE}
        if sender.is_address:  # the name and the model beside it come and go
            given = (one[:-1].removeprefix(f"{sender.device}/") for one in prefixes.by_part.get(sender.source_id, ()))
            sources.update(one for one in given if sender.source_id in one.split(","))
        devices = {"", sender.device, self.device, *prefixes.clients.get(self.parts[0], ())}
        names = (path_of(device, source) for device in devices for source in sources)
        return {f"{one}/" for one in (*names, *self.aliases) if one and f"{one}/" in prefixes}


def runs_of(event: Event, values: Sequence[Value]) -> list[tuple[str | None, int, Sequence[Value]]]:
    """Divide an event's values into runs with one sensor each, and give each run its device and its time.

    A mapping may give the records different devices, and a logger's upload may span the start of a name.
    """
    mapping = None if event.mappings is None else event.mapping  # a shipped mapping gives no names or devices
    if mapping is None or not (mapping.name_starts_ms or mapping.device):
        return [(None, ALWAYS_MS, values)]
    site = event.edge
    runs = groupby(values, lambda value: (value.device, mapping.names_start_ms(site, value.time_ms)))
    return [(*key, list(run)) for key, run in runs] or [(None, mapping.names_start_ms(site, LATEST_MS), ())]


def path_of(*names: str) -> str:
    """Join the names that are not empty."""
    return "/".join(filter(None, names))


def node_topic(topic: str) -> str:
    """Return one topic for all messages of a Sparkplug B node, and any other topic as it is."""
    if topic.startswith("spBv1.0/") and len(levels := topic.split("/")) > 3:
        return f"spBv1.0/{levels[1]}/+/{levels[3]}"
    return topic


def field_prefixes(sensors: Collection[Sensor], mappings: TopicMappings | None) -> dict[Sensor, str]:
    """Return what stands before the fields of each of these distinct sensors, in a table that has them all.

    A program that groups by the field must never mix sources. So, as in SQL, a field is `SOURCE/FIELD` if a mapping
    declares the source, or if the table has other sources of the device's topic.
    """
    sources = Counter(sender[:3] for sender in {one.sender for one in sensors} if sender.source)

    def is_shared(sender: Sender) -> bool:
        mapping = mapping_for(sender.topic, mappings)
        return sources[sender[:3]] > 1 or bool(mapping and mapping.source)

    return {one: f"{one.source}/" if one.source and is_shared(one.sender) else "" for one in sensors}

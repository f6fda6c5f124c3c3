"""What an event and its mapping say about a sensor, whatever came before."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable
from collections.abc import Set as AbstractSet
from typing import Final, NamedTuple

from tidegate.event import Event
from tidegate.mappings import WITH_ADDRESS, TopicMapping, TopicMappings
from tidegate.values import PayloadValues

ANY_TOPIC: Final = "#"
"""The topic of a named sensor, whose replacement may publish on another one."""
WITHOUT_SOURCE: Final = "(no source)"
"""It stands before a field without a source, if a sensor with one already has the plain name."""

Group = tuple[str, str, str, str]
"""Edge, topic, declared device and source id. Only history can tell the senders of a group apart."""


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

    def under(self, mappings: TopicMappings | None) -> Sender:
        """Apply the mapping's `sensors` and `per_client`. It needs no event, so it also names a sensor that is dead."""
        mapping = None if mappings is None else mappings.find(self.topic)
        if mapping is None:
            return self
        if named := self._named(mapping):
            return named
        return self._replace(is_own=mapping.per_client) if self.is_own is None else self

    def _named(self, mapping: TopicMapping) -> Sender | None:
        address = [WITH_ADDRESS + self.source_id] if self.is_address else []
        name = mapping.sensor_name(self.edge, self.topic, self.device, (self.source, self.source_id, *address))
        return None if name is None else Sender(self.edge, ANY_TOPIC, name, is_own=True)

    @property
    def group(self) -> Group:
        """The senders that may be the same sensor. One client sends all messages of a Sparkplug B node."""
        return self.edge, node_topic(self.topic), self.device if self.is_own else "", self.source_id

    @property
    def is_named(self) -> bool:
        """Whether `under` has given it a name."""
        return self.topic == ANY_TOPIC

    @property
    def has_words(self) -> bool:
        """Whether a part of the source may change while the sensor stays."""
        return self.source != self.source_id

    def may_share_id_with(self, source: str) -> bool:
        """Judge a source that version 0.4.0 has stored, which did not tell ids from words."""
        if not (self.has_words or self.is_address):
            return source == self.source
        return not self.source_id or set(self.source_id.split(",")) <= set(source.split(","))


class Sensor(NamedTuple):
    """The sensor that a value belongs to. Two values are from the same one if their `key` is equal."""

    edge: str
    topic: str
    label: str
    """What tells the sensors of the topic apart, as `DEVICE/SOURCE`. A part that tells nothing apart is left out."""
    device: str
    source: str
    """These two are the names that SQL shows. Of client ids or words that follow one another, they are the first."""
    sender: Sender
    """`Sensors.sensor_of` takes it, and returns the verdict that later events have led to."""
    aliases: tuple[str, ...] = ()
    """The sources and devices that share its given name."""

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
        """The device and the source by the event and its mapping. No later event can make them wrong."""
        return (self.device, "") if self.is_named else (self.sender.device, self.sender.source)

    def chosen_by(self, prefixes: AbstractSet[str]) -> set[str]:
        """Return those of the prefixes that choose this sensor: `SOURCE/`, `DEVICE/` or `DEVICE/SOURCE/`."""
        sender = self.sender
        sources = {"", sender.source_id, sender.source if sender.has_words else self.source or WITHOUT_SOURCE}
        if sender.is_address:  # the name and the model beside it come and go
            written = (one[:-1].removeprefix(f"{sender.device}/") for one in prefixes)
            sources.update(one for one in written if sender.source_id in one.split(","))
        names = (path_of(device, source) for device in ("", sender.device, self.stated[0]) for source in sources)
        return {f"{one}/" for one in (*names, *self.aliases) if one and f"{one}/" in prefixes}


def prefixes_in(fields: Iterable[str]) -> set[str]:
    """Return each beginning of these names that may choose a sensor, as in `SOURCE/FIELD`."""
    return {one[: at + 1] for one in fields for at, letter in enumerate(one) if letter == "/"}


def path_of(*names: str) -> str:
    """Join the names that are not empty."""
    return "/".join(filter(None, names))


def node_topic(topic: str) -> str:
    """Return one topic for all messages of a Sparkplug B node, and any other topic as it is."""
    if topic.startswith("spBv1.0/") and len(levels := topic.split("/")) > 3:
        return f"spBv1.0/{levels[1]}/+/{levels[3]}"
    return topic


def field_prefixes(senders: Collection[Sender], sensors: Iterable[Sensor]) -> list[str]:
    """Return what stands before the fields of each of these distinct senders, in a table that has them all.

    A program that groups by the field must never mix sources. So a field is `SOURCE/FIELD` if its topic has others.
    """
    sources = Counter(one[:3] for one in senders if one.source)
    return [
        f"{sender.source}/" if sender.source and sources[sender[:3]] > 1 and not sensor.is_named else ""
        for sender, sensor in zip(senders, sensors, strict=True)
    ]

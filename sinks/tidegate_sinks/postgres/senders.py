"""The senders and series that an encoder works with, and the numbers that stand for them. It does no I/O."""

import hashlib
import time
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from tidegate import Event
from tidegate_sinks.postgres.rows import NULL, encoded
from tidegate_sinks.postgres.stored_event import StoredEvent
from tidegate_sinks.values import SEQUENCE_MAX, TIME_MS_MAX, TIME_MS_MIN
from tidegate_values.counters import counter_of
from tidegate_values.mapping_fields import Meaning
from tidegate_values.mappings import TopicMappings, mapping_for
from tidegate_values.payloads import PayloadValues
from tidegate_values.payloads.model import Source
from tidegate_values.sensors import Doubt
from tidegate_values.sensors.pasts import key_of
from tidegate_values.sensors.sender import Sender, Sensor
from tidegate_wire.fleet_size import SITES_MAX

ANY_UNIT: Final = "\0"
"""Stands for the unit of values that have neither a number nor a unit. Any series of their field may hold them."""
REPEATS_END: Final = 2**16
"""A value's id is its event's key, plus the number of earlier values that have its name. That is less than this."""
NEVER_MS: Final = 2**63 - 1

_SENDERS_MAX: Final = SITES_MAX
_SENDER_CHARS_MAX: Final = 500
_SENDERS_KEPT_S: Final = 3_600.0
_NO_MEANINGS: Final[Mapping[Meaning | None, int]] = {}
ID_MASK: Final = 2**63 - 1
GOLDEN_RATIO: Final = 0x9E37_79B9_7F4A_7C15
"""An odd multiplier that spreads neighbouring numbers over 64 bits."""

Origin = tuple[str, str, str, str]
"""Edge, stream, device and topic."""
SenderKey = tuple[tuple[object, ...], str, str | None, int, int]
"""An event's origin, its source, the device and the time of a run of its values, and the `id` of its mappings."""


@dataclass(slots=True)
class Known:
    """What a catalog remembers of a series' row."""

    id: int
    checksum: int
    device: str
    source: str
    doubts: tuple[Doubt, ...] = ()
    """The advice if the row is the series' only because version 0.5.0 has joined its sender."""
    is_declared: bool = False
    numbers_since_ms: int = NEVER_MS
    switch_since_ms: int = NEVER_MS


class Sent:
    """One sender's values in one stream."""

    __slots__ = (
        "declared_source",
        "identity",
        "is_declared",
        "is_stored",
        "key",
        "origin",
        "pasts_key",
        "sender",
        "sensor",
        "source",
    )

    def __init__(self, event: Event, sensor: Sensor, sender: Sender, source: Source) -> None:
        self.sensor = sensor
        self.sender = sender
        """After the mappings were applied to it."""
        self.source = source
        self.is_declared = sensor.is_named or bool(sensor.sender.is_own)
        """Whether the device is more than a client id, so that no other client id continues its series."""
        self.origin: Origin = sender.edge, event.stream, sender.device, sensor.sender.topic
        self.is_stored = isinstance(event, StoredEvent)
        """Only its series can then tell whether a stream has declared the device."""
        mapping = mapping_for(self.origin[3], event.mappings)
        self.declared_source = mapping.source if mapping else ()
        settings = sender.is_own, self.declared_source, sender.device if self.is_stored else ""
        self.identity = hash((sender.edge, event.stream, self.origin[3], sender.parts, settings))
        """The same for all senders whose values go into the same series. A declaration ends what 0.5.0 has joined."""
        self.key = hash((self.identity, sender))
        """It stands for the sender within this process."""
        self.pasts_key = key_of(sensor)

    def declare(self) -> None:
        """Take from its series that the device is more than a client id."""
        self.is_declared, self.sensor = True, self.sensor._replace(sender=self.sensor.sender._replace(is_own=True))


class Senders:
    """Remembers senders across transactions. Each follows from its event and the mappings alone.

    When it is full, it keeps those that it has for a while. A fleet publishes in turns, so the oldest is due next.
    """

    def __init__(self) -> None:
        self._by_key: dict[SenderKey, Sent] = {}
        self._mappings: TopicMappings | None = None
        self._cleared_s = time.monotonic()

    def of(self, key: SenderKey, event: Event, read: PayloadValues) -> Sent:
        """Return the sender of an event's values."""
        if event.mappings is not self._mappings:
            self._by_key, self._mappings = {}, event.mappings
        sent = self._by_key.get(key)
        if sent is not None and sent.source == read.source_fields and event.__class__ is Event:
            return sent
        _, _, device, since_ms, _ = key
        sensor = Sensor.of(Sender.of(event, read, device), event.mappings, since_ms)
        sender = sensor.sender.under(event.mappings, since_ms)
        sent = Sent(event, sensor, sender, read.source_fields)
        if len(self._by_key) >= _SENDERS_MAX and time.monotonic() - self._cleared_s > _SENDERS_KEPT_S:
            self._by_key, self._cleared_s = {}, time.monotonic()
        size = sum(map(len, (*sensor.sender[:3], event.client_id, event.device, read.source)))
        if len(self._by_key) < _SENDERS_MAX and size <= _SENDER_CHARS_MAX and not sent.is_stored:
            self._by_key[key] = sent
        return sent


class Series:
    """One field of one sender, in one unit."""

    __slots__ = (
        "earliest_ms",
        "event",
        "hour",
        "id",
        "is_question",
        "is_settled",
        "key",
        "known",
        "meaning",
        "meanings",
        "name",
        "numbers_since_ms",
        "origin",
        "other_units",
        "points",
        "reading",
        "repeats",
        "sender_fields",
        "sends_only_changes",
        "sent",
        "source",
        "switch_since_ms",
        "unit",
    )

    def __init__(self, sent: Sent, name: str, unit: str | None) -> None:
        self.sent = sent
        self.origin = sent.origin
        self.source = sent.sender.source
        """These two are the names of its row. `SeriesCatalog` changes them if another id of the sensor came first."""
        self.name = name
        self.unit = unit
        self.key = hash((sent.identity, name, unit))
        """It stands for the series within this process."""
        self.known: Known | None = None
        """Its row. This is only a hint until `SeriesCatalog` has admitted the series."""
        self.id = 0
        """That of its row, once it is admitted."""
        self.sender_fields = NULL, NULL
        """The columns `sent_by` and `sent_as`."""
        self.hour = -1
        """That of its last value, counted from 1970."""
        self.meaning: Meaning | None = None
        """That of its last value."""
        self.numbers_since_ms = self.switch_since_ms = NEVER_MS
        """The first receive times among its values at which its field had sent a number, and was a switch."""
        self.is_question = False
        """Whether it only looks for a row. It then gets none of its own in the table of series."""
        self.reading: object = None
        self.repeats = 0
        """How many earlier values that reading of an event has with this name. The first series of a name counts."""
        self.other_units: dict[str | None, Series] | None = None
        self.end_statement(is_settled=False)

    def end_statement(self, *, is_settled: bool) -> None:
        """Forget what the series gathers while an encoder lists it."""
        self.is_settled = is_settled
        self.event: Event | None = None
        """Its last one."""
        self.points: list[tuple[int, int, int]] = []
        """The time in ms, the id and the receive time in ms of each number."""
        self.meanings: Mapping[Meaning | None, int] = _NO_MEANINGS
        """Those of its values that a mapping has read, each with the latest of their times in ms."""
        self.earliest_ms = TIME_MS_MAX
        """The earliest time of such a value."""
        self.sends_only_changes = False

    @property
    def is_counter(self) -> bool:
        """Whether a mapping has read one of the statement's values as a counter's."""
        return any(map(counter_of, self.meanings))

    def rename(self, device: str, source: str) -> None:
        """Take the names of the sensor's row."""
        self.origin, self.source = (*self.origin[:2], device, self.origin[3]), source

    @property
    def plain_id(self) -> int:
        """The id of this field's first series without a source, whatever its unit. Tables 2 had no other."""
        return digest(*self.origin, self.name)

    @property
    def own_id(self) -> int:
        """The id of this series if it has a source, or if another one has `plain_id`."""
        return digest(*self.origin, self.name, self.source, "" if self.unit is None else f"[{self.unit}]")


def received_ms(event: Event) -> int:
    """When the edge received an event. A record that no edge wrote has only its own time."""
    receive_ms = event.receive_time_ms
    return clamped(event.event_time_ms if receive_ms is None else receive_ms)


def event_key(event: Event) -> int:
    """The number that stands for an event in the ids of its values. Another edge or stream may have the same one."""
    return key_at(event, event.edge, received_ms(event), event.sequence)


def key_at(event: Event, edge: str, receive_ms: int, sequence: int | None) -> int:
    """`event_key`, for a caller that has read the headers."""
    if sequence is not None and sequence <= SEQUENCE_MAX and edge:  # faster than a digest of the same
        return (receive_ms * GOLDEN_RATIO + sequence) * GOLDEN_RATIO & ID_MASK
    return digest(event.id)


def field_key(sent: Sent, name: str) -> int:
    """The number that stands for a sensor's field within this process, whatever its unit."""
    return hash((sent.identity, name))


def clamped(time_ms: int) -> int:
    """The nearest time that a column can hold."""
    return time_ms if TIME_MS_MIN <= time_ms <= TIME_MS_MAX else min(max(time_ms, TIME_MS_MIN), TIME_MS_MAX)


def digest(*texts: str) -> int:
    """Ids are stored, so neither this function nor the computation of an event's key may ever change."""
    return int.from_bytes(hashlib.blake2b(b"\0".join(map(encoded, texts)), digest_size=8).digest()) & ID_MASK

"""Defines `Event`, which is one Kafka record in the layout of `tidegate_wire.uplink.event`."""

import json
import zlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from functools import cache
from importlib.util import find_spec
from operator import methodcaller
from typing import Any, Final, Literal, NamedTuple, Protocol

from tidegate_wire.errors import ConfigError, PayloadError
from tidegate_wire.extras import install_command
from tidegate_wire.sparkplug.message import Context, SparkplugError
from tidegate_wire.sparkplug.message import Message as SparkplugMessage
from tidegate_wire.sparkplug.topics import parse_topic
from tidegate_wire.uplink.device_time import quality_of
from tidegate_wire.uplink.event import (
    HEADER_CLIENT,
    HEADER_CLOCK,
    HEADER_CONTENT_TYPE,
    HEADER_CORRECTED,
    HEADER_EDGE,
    HEADER_EXPIRY,
    HEADER_RECEIVED,
    HEADER_RESENT,
    HEADER_RETAIN,
    HEADER_SEQUENCE,
    HEADER_TOPIC,
    HEADER_WILL,
    MQTT_HEADERS,
    SITE_KEY_HEADER,
    property_name,
)
lazy from tidegate_values.mappings import TopicMapping, TopicMappings, mapping_for
lazy from tidegate_wire.sparkplug.codec import decode

type _TopicMappings = TopicMappings  # without these aliases, an annotation would load the lazy import
type _TopicMapping = TopicMapping

Header = tuple[str, bytes | None]

_OWN_HEADERS: Final = frozenset(
    {HEADER_EDGE, HEADER_TOPIC, HEADER_SEQUENCE, HEADER_RECEIVED, HEADER_CONTENT_TYPE, HEADER_CLOCK, HEADER_CLIENT}
    | {HEADER_CORRECTED, HEADER_RESENT, *MQTT_HEADERS}
)
_DIGITS_MAX: Final = len(str(2**63))
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


class KafkaMessage(Protocol):
    """What an event takes from a Kafka client's message, beside its `headers()`."""

    def key(self) -> Any: ...  # noqa: D102
    def value(self) -> Any: ...  # noqa: D102
    def timestamp(self) -> tuple[int, int]: ...  # noqa: D102


class StreamPartition(NamedTuple):
    """One partition of a stream."""

    stream: str
    partition: int

    @property
    def topic(self) -> str:
        """The stream, under Kafka's name for it."""
        return self.stream


class DeviceId(NamedTuple):
    """Identifies a device across all sites. A device's name alone does not, because sites are often built alike."""

    edge: str
    device: str

    def __str__(self) -> str:
        return f"{self.edge}/{self.device}" if self.edge else self.device


class _LazyHeaders:
    """Holds a record's headers. They are copied out of librdkafka's message on first use, because that copy is slow."""

    __slots__ = ("_by_name", "_source")

    _by_name: dict[str, bytes | None] | None
    """The first header of each name, once `_index_by_name` has run."""
    _source: KafkaMessage | tuple[Header, ...] | None
    """The message to copy from, or None once `_by_name` holds all headers.

    Freeing the message early saves the garbage collector much work.
    """

    def _index_by_name(self) -> dict[str, bytes | None]:
        source: Any = self._source
        if source is None:
            return self._by_name or {}
        try:
            headers: Sequence[Header] = source if source.__class__ is tuple else _headers_of(source) or ()
        except _BAD_HEADER_NAME:
            headers = ()
        by_name = dict(headers)
        if len(by_name) == len(headers):
            _set_by_name(self, by_name)
            _set_source(self, None)
        else:
            _set_source(self, tuple(headers))
            _set_by_name(self, by_name := dict(reversed(headers)))
        return by_name

    def _get_headers(self) -> Sequence[Header]:
        by_name = self._by_name or self._index_by_name()
        return _Headers(self._source if isinstance(self._source, tuple) else by_name.items())

    def _set_headers(self, headers: Sequence[Header]) -> None:
        _set_source(self, tuple(headers))
        _set_by_name(self, None)


# These write the slots although `Event` is frozen.
_set_by_name: Final = vars(_LazyHeaders)["_by_name"].__set__
_set_source: Final = vars(_LazyHeaders)["_source"].__set__


class _Headers(tuple[Header, ...]):
    """Headers, which also equal a list of the same headers."""

    __slots__ = ()

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Sequence) and tuple(self) == tuple(other)

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __hash__(self) -> int:
        return hash(tuple(self))


@dataclass(frozen=True, slots=True, kw_only=True)
class Event(_LazyHeaders):
    """One event: what a device published, which edge received it, and its position in its stream.

    Records that were not written by Tidegate are events too: `device` is then the record's key (empty if it has
    none), `edge` and `topic` are empty, `sequence` and `receive_time` are None.
    """

    stream: str
    partition: int
    offset: int
    """The event's position in its partition, from 0."""
    device: str
    """The device's name, which is the record's key, without the site if a bridge has put that into the key.

    It is the MQTT client id, or the name that `device_topic` took from the topic. Bytes that are not UTF-8 show as
    `\\xNN`.
    """
    event_time_ms: int
    """When the event happened, in ms since the Unix epoch. This is the record's timestamp."""
    payload: bytes
    """The bytes that the device published, unchanged. They are empty for a record without a value."""
    headers: Sequence[Header] = ()
    """All headers of the record: Tidegate's own, then the MQTT 5 user properties."""
    deleted: bool = False
    """Whether the record is a tombstone, which has a null value and deletes its key."""
    sparkplug_context: Context | None = field(default=None, repr=False, compare=False)
    """What `sparkplug()` needs to resolve aliases. A consumer with `sparkplug=True` sets it in Sparkplug events."""
    mappings: _TopicMappings | None = field(default=None, repr=False, compare=False)
    """The gateway's mappings when the event was read, which `values_of` applies. A consumer sets them."""

    @classmethod
    def of(
        cls,
        payload: object = b"",
        *,
        topic: str = "sensors/device-1",
        edge: str = "site-1",
        device: str = "device-1",
        time: datetime | int | None = None,
        received: datetime | int | None = None,
        stream: str = "events",
        sequence: int = 1,
        partition: int = 0,
        offset: int | None = None,
        headers: Mapping[str, str | bytes] | Sequence[tuple[str, str | bytes]] = (),
        mappings: TopicMappings | None = None,
    ) -> Event:
        """Make an event as a consumer would deliver it, for a unit test: `Event.of({"celsius": -18}, edge="shop-1")`.

        Args:
            payload: Bytes stay as they are, text is encoded as UTF-8, and anything else as JSON.
            topic: The MQTT topic.
            edge: The edge's id.
            device: The device's name.
            time: The event time, as an aware datetime or in ms since the Unix epoch. The default is `received`, or now.
            received: When the edge received the event. The default is `time`.
            stream: The stream's name.
            sequence: The edge's number for the event. Events with different numbers have different ids.
            partition: The stream's partition.
            offset: The position in the partition. The default is `sequence - 1`.
            headers: More headers, such as `content-type`, `mqtt-retain` or a user property.
            mappings: The mappings that `values_of` applies.

        Raises:
            ConfigError: an argument has a value that no event can have.
        """
        received_ms = None if received is None else _time_ms("received", received)
        if time is None:
            time = datetime.now(UTC) if received_ms is None else received_ms
        time_ms = _time_ms("time", time)
        if not _number(str(sequence).encode()):
            raise ConfigError(f"sequence: {sequence!r} is not a sequence number", hint="count from 1")
        own = {HEADER_EDGE: edge, HEADER_TOPIC: topic, HEADER_SEQUENCE: str(sequence)}
        own[HEADER_RECEIVED] = str(time_ms if received_ms is None else received_ms)
        if taken := sorted(own.keys() & dict(headers)):
            raise ConfigError(f"headers: {taken[0]} has an argument of its own", hint=f"pass {taken[0]}=...")
        return cls(
            stream=stream,
            partition=partition,
            offset=sequence - 1 if offset is None else offset,
            device=device,
            event_time_ms=time_ms,
            payload=_encoded("payload", payload),
            headers=[(name, _encoded(name, value)) for name, value in {**own, **dict(headers)}.items()],
            mappings=mappings,
        )

    @property
    def id(self) -> str:
        """Text that identifies this event on any cluster. Use it as the key that keeps duplicates out of a table.

        It includes the receive time, because an edge with a new disk starts its sequence numbers at 1 again. A record
        that no edge wrote has no such identity. Its id is made of its position, its time and a checksum, so that a
        different record at the same offset of another cluster gets a different id.
        """
        edge, sequence = self.edge, self.sequence
        if edge and sequence is not None:
            return event_id(edge, self.stream, sequence, self.receive_time_ms or 0)
        checksum = zlib.crc32(self.payload, zlib.crc32(self.device.encode(errors="backslashreplace")))
        return f"/{self.stream}/{self.partition}/{self.offset}/{self.event_time_ms}/{checksum:08x}"

    @property
    def device_id(self) -> DeviceId:
        """The edge's id and the device's name, which together identify the device across all sites."""
        return DeviceId(self.edge, self.device)

    # The properties that are read for nearly every event spell out `_own_header` to save a call.

    @property
    def edge(self) -> str:
        """The id of the edge that received the event."""
        value: bytes | None = (self._by_name or self._index_by_name()).get(HEADER_EDGE)
        return value.decode("utf-8", "backslashreplace") if value else ""

    @property
    def topic(self) -> str:
        """The MQTT topic that the event was published to."""
        value: bytes | None = (self._by_name or self._index_by_name()).get(HEADER_TOPIC)
        return value.decode("utf-8", "backslashreplace") if value else ""

    @property
    def mapping(self) -> _TopicMapping | None:
        """The settings with which the payload is read: those of all mappings that match its topic, combined."""
        return mapping_for(self.topic, self.mappings)

    @property
    def client_id(self) -> str:
        """The MQTT client that published it. This differs from `device` only in a stream with `device_topic`."""
        return self._own_header(HEADER_CLIENT).decode(errors="backslashreplace") or self.device

    @property
    def retained(self) -> bool:
        """Whether it was published with the retain flag."""
        return self._own_header(HEADER_RETAIN) == b"1"

    @property
    def is_resent(self) -> bool:
        """Whether it is a retained message that a bridged broker has sent again. It is then no new reading."""
        return self._own_header(HEADER_RESENT) == b"1"

    @property
    def is_will(self) -> bool:
        """Whether it is the will of a client whose connection was lost."""
        return self._own_header(HEADER_WILL) == b"1"

    @property
    def expiry_s(self) -> int | None:
        """The MQTT 5 Message Expiry Interval, counted from `receive_time`. Tidegate delivers the event regardless."""
        return _number(self._own_header(HEADER_EXPIRY))

    @property
    def content_type(self) -> str | None:
        """The payload's MQTT 5 content type, such as `application/json`."""
        return self._own_header(HEADER_CONTENT_TYPE).decode(errors="backslashreplace") or None

    @property
    def user_properties(self) -> list[tuple[str, str]]:
        """The device's MQTT 5 user properties in their order, under the names it gave them, `topic` included."""
        ours = set(_OWN_HEADERS)
        properties = []
        for name, value in self.headers[1 if has_site_key(self) else 0 :]:
            if name in ours:
                ours.remove(name)  # a second one is the device's: older edges did not rename it
            else:
                properties.append((property_name(name), (value or b"").decode(errors="backslashreplace")))
        return properties

    @property
    def sequence(self) -> int | None:
        """The sequence number that the edge assigned to the event. It counts from 1 in each of the edge's streams."""
        value = (self._by_name or self._index_by_name()).get(HEADER_SEQUENCE)
        return int(value) if value and value.isdigit() and len(value) <= _DIGITS_MAX else None

    @property
    def receive_time_ms(self) -> int | None:
        """When the edge received the event, in ms since the Unix epoch."""
        value = (self._by_name or self._index_by_name()).get(HEADER_RECEIVED)
        return int(value) if value and value.isdigit() and len(value) <= _DIGITS_MAX else None

    @property
    def time_quality(self) -> Literal["ok", "off", "unset", "corrected", "doubtful"]:
        """How far `event_time` can be trusted, whether it came from the edge's clock or from the device.

        `ok`: no problem was known. `off`: it is from a clock that differed from the bridge's by `clock_offset_ms`.
        `unset`: the edge's clock had not been set, and no bridge had answered yet, so nothing could check the time.
        `corrected`: the edge's clock was wrong, and the edge has added `clock_correction_ms`. `doubtful`: the device
        gave a time that is in the future, very old, off by a time zone, or from a clock as wrong as the edge's was.
        """
        offset_ms, correction_ms, received_ms = self.clock_offset_ms, self.clock_correction_ms, self.receive_time_ms
        if offset_ms is None and self._own_header(HEADER_CLOCK):
            return "unset"
        if received_ms is not None and (ahead_ms := self.event_time_ms - received_ms):
            return quality_of(ahead_ms, offset_ms=offset_ms or 0, correction_ms=correction_ms or 0)
        return "off" if offset_ms is not None else "ok" if correction_ms is None else "corrected"

    @property
    def clock_offset_ms(self) -> int | None:
        """How far the edge's clock was ahead of the bridge's (negative: behind), if the two disagreed.

        To get the bridge's time, subtract it from `receive_time`, and from `event_time` if `time_quality` is `off`.
        """
        return _signed_number(self._own_header(HEADER_CLOCK))

    @property
    def clock_correction_ms(self) -> int | None:
        """The amount that the edge has added to the times from its clock, if it has corrected them."""
        return _signed_number(self._own_header(HEADER_CORRECTED))

    @property
    def event_time(self) -> datetime:
        """When the event happened, in UTC.

        Raises:
            PayloadError: the time is outside the range of datetime; `event_time_ms` still has the number.
        """
        return self._datetime(self.event_time_ms)

    @property
    def receive_time(self) -> datetime | None:
        """When the edge received the event, in UTC.

        Raises:
            PayloadError: the time is outside the range of datetime.
        """
        time_ms = self.receive_time_ms
        return None if time_ms is None else self._datetime(time_ms)

    def json(self) -> Any:
        """Parse the payload as JSON.

        Raises:
            PayloadError: it is not JSON.
        """
        try:
            return json.loads(self.payload)
        except (ValueError, RecursionError) as error:
            raise PayloadError(f"{self._name()}: the payload is not JSON: {error}") from error

    def sparkplug(self) -> SparkplugMessage | None:
        """The payload as a Sparkplug B message, or None if the topic is not that of a Sparkplug node or device.

        Aliases are resolved only if the event comes from a consumer with `sparkplug=True`.

        Raises:
            PayloadError: the payload is malformed or too large.
            ConfigError: protobuf is not installed.
        """
        topic = parse_topic(self.topic)
        if topic is None:
            return None
        require_protobuf()
        try:
            return decode(topic, self.payload, self.sparkplug_context or Context(), self.receive_time_ms)
        except SparkplugError as error:
            raise PayloadError(f"{self._name()}: the payload is not Sparkplug B: {error}") from error

    def _own_header(self, name: str) -> bytes:
        """Return the first header with this name. The edge writes its own headers before the device's."""
        return (self._by_name or self._index_by_name()).get(name) or b""

    def _datetime(self, time_ms: int) -> datetime:
        try:
            return _EPOCH + timedelta(milliseconds=time_ms)
        except OverflowError as error:
            raise PayloadError(f"{self._name()}: {time_ms} ms since 1970 is outside the years 1 to 9999") from error

    def _name(self) -> str:
        return f"{self.stream}[{self.partition}] offset {self.offset}"


# A property can't be declared under the name of a dataclass's field.
setattr(Event, "headers", property(Event._get_headers, Event._set_headers))  # noqa: B010


def event_id(edge: str, stream: str, sequence: int, receive_time_ms: int) -> str:
    """Return the `Event.id` of an event that an edge wrote."""
    return f"{edge}/{stream}/{sequence}/{receive_time_ms}"


@cache
def has_protobuf() -> bool:
    """Whether Sparkplug B payloads can be decoded."""
    return find_spec("google") is not None and find_spec("google.protobuf") is not None


def require_protobuf() -> None:
    """Raise `ConfigError` unless Sparkplug B payloads can be decoded."""
    if not has_protobuf():
        raise ConfigError("decoding Sparkplug B needs protobuf", hint=install_command("sparkplug"))


def _time_ms(argument: str, time: object) -> int:
    if isinstance(time, datetime):
        if time.utcoffset() is None:
            raise ConfigError(f"{argument}: {time} has no time zone", hint="add one, such as tzinfo=UTC")
        if time >= _EPOCH:
            return (time - _EPOCH) // timedelta(milliseconds=1)
    elif (time_ms := _number(str(time).encode())) is not None:
        return time_ms
    raise ConfigError(
        f"{argument}: {time!r} is not a time that an event can have",
        hint="pass a datetime from 1970 on, or a whole number of ms since the Unix epoch",
    )


def _encoded(argument: str, value: object) -> bytes:
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value)
    try:
        return (value if isinstance(value, str) else json.dumps(value)).encode()
    except (TypeError, ValueError) as error:
        raise ConfigError(f"{argument}: {error}", hint="pass bytes, text, or a value that JSON can hold") from error


def _number(text: bytes) -> int | None:
    return int(text) if text.isdigit() and len(text) <= _DIGITS_MAX else None


def _signed_number(text: bytes) -> int | None:
    size = _number(text.removeprefix(b"-"))
    return -size if size is not None and text.startswith(b"-") else size


_BAD_HEADER_NAME: Final = (UnicodeDecodeError, SystemError)
"""What confluent-kafka raises if a header's name is not UTF-8. Such a record is read as one without headers."""
_headers_of: Final = methodcaller("headers")
"""Return a message's headers.

With a direct call, Python may raise `_BAD_HEADER_NAME` only in some unrelated later call.
"""


@dataclass(slots=True, init=False)
class _Draft(_LazyHeaders):
    """An event under construction. It has the same slots as `Event`, which is frozen and therefore slow to fill."""

    stream: str
    partition: int
    offset: int
    device: str
    event_time_ms: int
    payload: bytes
    headers: Sequence[Header]
    deleted: bool
    sparkplug_context: Context | None
    mappings: _TopicMappings | None


def has_site_key(event: _LazyHeaders) -> bool:
    """Return whether the key of the event's record is `EDGE/DEVICE`."""
    by_name = event._by_name or event._index_by_name()
    headers = event._source if isinstance(event._source, tuple) else by_name.items()
    return next(iter(headers), None) == SITE_KEY_HEADER


def origin_and_position(event: Event) -> tuple[tuple[object, ...], tuple[int, int] | None]:
    """Return a key for who has published an event where, and its receive time and sequence if it has both.

    Readers need these for each event, and the properties would take several times as long.
    """
    get = (event._by_name or event._index_by_name()).get
    origin = get(HEADER_EDGE), get(HEADER_TOPIC), get(HEADER_CLIENT), event.device, event.stream
    received, sequence = get(HEADER_RECEIVED), get(HEADER_SEQUENCE)
    if (
        received
        and sequence
        and len(received) <= _DIGITS_MAX >= len(sequence)
        and received.isdigit()
        and sequence.isdigit()
    ):
        return origin, (int(received), int(sequence))
    return origin, None


def has_optional_headers(event: Event) -> bool:
    """Whether an edge's event may be retained, be a will, or have a clock offset. It is faster than the properties."""
    return len(event._by_name or event._index_by_name()) != 4


def metadata_bytes(event: Event) -> int:
    """Return the size of an event's key and headers. A device can make them as large as a payload."""
    by_name = event._by_name or event._index_by_name()
    if event._source is not None:  # a name occurs twice
        return len(event.device) + sum(len(name) + len(value or b"") for name, value in event.headers)
    return len(event.device) + len("".join(by_name)) + sum(map(len, filter(None, by_name.values())))


def to_event(
    message: KafkaMessage, stream: str, partition: int, offset: int, mappings: TopicMappings | None = None
) -> Event:
    """Build the event for a Kafka message, whose stream, partition and offset the caller already has."""
    key, value = message.key(), message.value()
    draft: Any = _Draft()
    draft.stream = stream
    draft.partition = partition
    draft.offset = offset
    draft.device = key.decode("utf-8", "backslashreplace") if key else ""
    draft.event_time_ms = message.timestamp()[1]
    draft.payload = value or b""
    draft._source = message
    draft._by_name = None
    draft.deleted = value is None
    draft.sparkplug_context = None
    draft.mappings = mappings
    if "/" in draft.device and has_site_key(draft):
        draft.device = draft.device.partition("/")[2]
    draft.__class__ = Event
    event: Event = draft
    return event

"""An event as a consumer sees it: one Kafka record, laid out as `tidegate_wire.uplink.event` says."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple, overload

from tidegate.errors import PayloadError
from tidegate_wire.uplink.event import (
    HEADER_CLOCK,
    HEADER_CONTENT_TYPE,
    HEADER_EDGE,
    HEADER_RECEIVED,
    HEADER_SEQUENCE,
    HEADER_TOPIC,
    property_name,
)

if TYPE_CHECKING:
    from confluent_kafka import Message

Header = tuple[str, bytes | None]

_OWN_HEADERS: Final = frozenset(
    {HEADER_EDGE, HEADER_TOPIC, HEADER_SEQUENCE, HEADER_RECEIVED, HEADER_CONTENT_TYPE, HEADER_CLOCK}
)
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


class StreamPartition(NamedTuple):
    """One partition of a stream."""

    stream: str
    partition: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Event:
    """One event: what a device published, where it came in, and where it stands in its stream.

    Records that were not written by Tidegate are events too: `device` is then the record's key (empty if it has
    none), `edge` and `topic` are empty, `sequence` and `receive_time` are None.
    """

    stream: str
    partition: int
    offset: int
    """The event's position in its partition, from 0."""
    device: str
    """The MQTT client id of the device (the record's key; bytes that are not UTF-8 show as `\\xNN`)."""
    event_time_ms: int
    """When it happened, in ms since the Unix epoch (the record's timestamp)."""
    payload: bytes
    """What the device published, untouched; empty for a record without a value."""
    headers: Sequence[Header] = ()
    """All headers of the record: Tidegate's own, then the MQTT 5 user properties."""
    deleted: bool = False
    """The record has no value, not even an empty one: a tombstone, which deletes its key."""

    @property
    def edge(self) -> str:
        """The id of the edge that took the event in."""
        return self._own_header(HEADER_EDGE).decode(errors="backslashreplace")

    @property
    def topic(self) -> str:
        """The MQTT topic it was published to."""
        return self._own_header(HEADER_TOPIC).decode(errors="backslashreplace")

    @property
    def content_type(self) -> str | None:
        """What the device said that the payload is (MQTT 5), `application/json` say."""
        return self._own_header(HEADER_CONTENT_TYPE).decode(errors="backslashreplace") or None

    @property
    def user_properties(self) -> list[tuple[str, str]]:
        """The device's MQTT 5 user properties in their order, under the names it gave them, `topic` included."""
        ours = set(_OWN_HEADERS)
        properties = []
        for name, value in self.headers:
            if name in ours:
                ours.remove(name)  # a second one is the device's: older edges did not rename it
            else:
                properties.append((property_name(name), (value or b"").decode(errors="backslashreplace")))
        return properties

    @property
    def sequence(self) -> int | None:
        """The edge's number for it in its stream, from 1, never reused."""
        return _number(self._own_header(HEADER_SEQUENCE))

    @property
    def receive_time_ms(self) -> int | None:
        """When the edge took it in, in ms since the Unix epoch."""
        return _number(self._own_header(HEADER_RECEIVED))

    @property
    def time_quality(self) -> Literal["ok", "off", "unset"]:
        """What the edge knew of its clock, which gave `receive_time`, and `event_time` unless the device named one.

        `ok`: nothing spoke against it. `off`: it differed from the bridge's by `clock_offset_ms`. `unset`: it had not
        been set since the machine started, and no bridge had answered yet.
        """
        if not self._own_header(HEADER_CLOCK):
            return "ok"
        return "unset" if self.clock_offset_ms is None else "off"

    @property
    def clock_offset_ms(self) -> int | None:
        """How far the edge's clock was ahead (negative: behind), where `time_quality` is `off`: subtract it."""
        text = self._own_header(HEADER_CLOCK)
        size_ms = _number(text.removeprefix(b"-"))
        return -size_ms if size_ms is not None and text.startswith(b"-") else size_ms

    @property
    def event_time(self) -> datetime:
        """When it happened, in UTC.

        Raises:
            PayloadError: the device's clock names a year that datetime can't (`event_time_ms` has the number).
        """
        return self._datetime(self.event_time_ms)

    @property
    def receive_time(self) -> datetime | None:
        """When the edge took it in, in UTC.

        Raises:
            PayloadError: the header names a year that datetime can't.
        """
        time_ms = self.receive_time_ms
        return None if time_ms is None else self._datetime(time_ms)

    def json(self) -> Any:
        """The payload as JSON.

        Raises:
            PayloadError: it is not JSON.
        """
        try:
            return json.loads(self.payload)
        except (ValueError, RecursionError) as error:
            raise PayloadError(f"{self._name()}: the payload is not JSON: {error}") from error

    def _own_header(self, name: str) -> bytes:
        """The first header of that name: the edge writes its own before those that a device may choose."""
        for key, value in self.headers:
            if key == name:
                return value or b""
        return b""

    def _datetime(self, time_ms: int) -> datetime:
        try:
            return _EPOCH + timedelta(milliseconds=time_ms)
        except OverflowError as error:
            raise PayloadError(f"{self._name()}: {time_ms} ms since 1970 is outside the years 1 to 9999") from error

    def _name(self) -> str:
        return f"{self.stream}[{self.partition}] offset {self.offset}"


def _number(text: bytes) -> int | None:
    return int(text) if text.isdigit() and len(text) <= len(str(2**63)) else None


# From librdkafka's messages, at a quarter of what the plain way costs.


class LazyHeaders(Sequence[Header]):
    """A message's headers, read from librdkafka's memory when someone looks: that takes longer than all the rest."""

    __slots__ = ("_headers", "_message")

    def __init__(self, message: Message) -> None:
        self._message: Message | None = message
        self._headers: tuple[Header, ...] = ()

    def _read(self) -> tuple[Header, ...]:
        if self._message is not None:
            self._headers = tuple(self._message.headers() or ())  # type: ignore[arg-type] # the stub describes what producers give
            self._message = None
        return self._headers

    @overload
    def __getitem__(self, index: int) -> Header: ...
    @overload
    def __getitem__(self, index: slice) -> Sequence[Header]: ...
    def __getitem__(self, index: int | slice) -> Header | Sequence[Header]:
        return self._read()[index]

    def __len__(self) -> int:
        return len(self._read())

    def __iter__(self) -> Iterator[Header]:
        return iter(self._read())

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Sequence) and self._read() == tuple(other)

    def __hash__(self) -> int:
        return hash(self._read())

    def __repr__(self) -> str:
        return repr(self._read())


@dataclass(slots=True)
class _Draft:
    """An event that is still being written: the same slots as `Event`, which is frozen and therefore slow to fill."""

    stream: str
    partition: int
    offset: int
    device: str
    event_time_ms: int
    payload: bytes
    headers: Sequence[Header]
    deleted: bool


def to_event(message: Message[Any, Any], stream: str, partition: int, offset: int) -> Event:
    """The event that a message carries; its place is already known to the caller."""
    key, value = message.key(), message.value()
    draft: Any = _Draft(
        stream,
        partition,
        offset,
        key.decode(errors="backslashreplace") if key else "",
        message.timestamp()[1],
        value or b"",
        LazyHeaders(message),
        value is None,
    )
    draft.__class__ = Event
    event: Event = draft
    return event

"""Turns an event into an MQTT message that any broker accepts."""

import math
import re
import time
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Final, NamedTuple
from urllib.parse import quote

from tidegate import Event
from tidegate_sinks.mqtt.loops import MARK_PROPERTY, mark_of
from tidegate_sinks.values import sparkplug_json

_NONCHARACTERS: Final = "".join(chr(plane << 16 | last) for plane in range(17) for last in (0xFFFE, 0xFFFF))
_FORBIDDEN: Final = rf"\x00-\x1f\x7f-\x9f\ufdd0-\ufdef{_NONCHARACTERS}"
"""A broker may close the connection over these characters (MQTT 5, section 1.5.4)."""

_FORBIDDEN_IN_TEXT: Final = re.compile(f"[{_FORBIDDEN}]")
_FORBIDDEN_IN_TOPIC: Final = re.compile(rf"^\$|[+#{_FORBIDDEN}]")
_STRING_BYTES_MAX: Final = 65_535
_FRAMING_BYTES_MAX: Final = 21
_EXPIRY_S_MAX: Final = 2**32 - 1


class Message(NamedTuple):
    """The content of a PUBLISH packet. MQTT 3.1.1 carries only the topic, the payload and `retain`."""

    topic: str
    payload: bytes
    content_type: str
    user_properties: list[tuple[str, str]]
    retain: bool
    expiry_s: int | None

    def fits(self, packet_bytes_max: int) -> bool:
        """Whether MQTT can encode the message, in a packet of at most that size."""
        texts = (self.topic, self.content_type, *(text for pair in self.user_properties for text in pair))
        sizes = [len(text.encode()) for text in texts]
        packet_bytes = _FRAMING_BYTES_MAX + sum(sizes) + 3 * len(sizes) + len(self.payload)
        return max(sizes) <= _STRING_BYTES_MAX and packet_bytes <= packet_bytes_max


def message_of(
    event: Event, prefix: str | None, *, decodes_sparkplug: bool = False, retain: bool = False, sink: str = ""
) -> Message:
    """The message for EDGE/TOPIC. A record that did not come from an edge goes to STREAM/KEY.

    `sink` identifies the sink in the mark by which it recognizes the message if that comes back.
    """
    topic = _escape(_FORBIDDEN_IN_TOPIC, f"{event.edge or event.stream}/{event.topic or event.device}")
    properties = [
        ("tidegate-id", event.id),
        ("tidegate-device", event.device),
        ("tidegate-event-time-ms", str(event.event_time_ms)),
        *event.user_properties,
    ]
    decoded = sparkplug_json(event, with_transient=True) if decodes_sparkplug and not event.deleted else None
    payload = decoded or event.payload
    properties.append((MARK_PROPERTY, mark_of(sink, payload)))
    left_s = _time_left_s(event)
    return Message(
        topic=f"{prefix}/{topic}" if prefix else topic,
        payload=payload,
        content_type="application/json" if decoded else _escape(_FORBIDDEN_IN_TEXT, event.content_type or ""),
        user_properties=[
            (_escape(_FORBIDDEN_IN_TEXT, name), _escape(_FORBIDDEN_IN_TEXT, value)) for name, value in properties
        ],
        retain=retain,
        expiry_s=None if left_s is None else max(left_s, 1),
    )


def without_expired(events: Iterable[Event], retains: Callable[[Event], bool]) -> tuple[list[Event], int]:
    """Leave out the events whose Message Expiry Interval has passed, and count them.

    A retained message replaced its predecessor before it expired. So if it is its topic's last, it becomes a tombstone,
    which is published as an empty message and deletes that predecessor.
    """
    kept: list[Event] = []
    expired, replaced = 0, set()
    for event in reversed(list(events)):
        is_expired = not event.deleted and (left_s := _time_left_s(event)) is not None and left_s <= 0
        expired += is_expired
        if not is_expired:
            kept.append(event)
        if retains(event) and (topic := (event.edge, event.topic)) not in replaced:
            replaced.add(topic)
            if is_expired:
                kept.append(replace(event, payload=b"", deleted=True))
    return kept[::-1], expired


def _time_left_s(event: Event) -> int | None:
    """What is left of the Message Expiry Interval. If the edge's clock was not set, the event's age is unknown."""
    if not (expiry_s := min(event.expiry_s or 0, _EXPIRY_S_MAX)):
        return None
    if event.receive_time_ms is None or event.time_quality == "unset":
        return expiry_s
    age_s = time.time() - (event.receive_time_ms - (event.clock_offset_ms or 0)) / 1000
    return math.ceil(expiry_s - max(age_s, 0))


def _escape(forbidden: re.Pattern[str], text: str) -> str:
    return forbidden.sub(lambda match: quote(match[0]), text)

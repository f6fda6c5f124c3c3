"""Presents Sparkplug B events as the fields and sensors that the monitor shows."""

import json
import re
from typing import Final

from tidegate.errors import PayloadError
from tidegate_values.event import Event
from tidegate_values.payloads import Value
from tidegate_wire.sparkplug.message import Message, is_bd_seq
from tidegate_wire.sparkplug.topics import PREFIX, parse_topic

DECODED_BYTES_MAX: Final = 512 * 1024
"""A larger payload is shown as bytes, because decoding it would hold up the screen."""

_CONTROL: Final = re.compile("(?:[^/]*/)?(?:Node|Device) Control/")


def message_of(event: Event) -> Message | None:
    """Return the event's Sparkplug message, or None if it has none that can be shown."""
    if event.sparkplug_context is None or len(event.payload) > DECODED_BYTES_MAX:
        return None
    try:
        return event.sparkplug()
    except PayloadError:
        return None


def sensor_topic(event: Event) -> str:
    """Return the topic that identifies the event's sensors. The births, data and deaths of a node share one."""
    topic = None if event.sparkplug_context is None else parse_topic(event.topic)
    return event.topic if topic is None else f"{PREFIX}{topic.group}/{topic.node}"


def is_reading(value: Value) -> bool:
    """Whether a value of a Sparkplug message is current, and is not part of the protocol."""
    is_historical = value.metric is not None and value.metric.is_historical
    return not is_historical and not is_bd_seq(value.name) and not _CONTROL.match(value.name)


def shown_payload(event: Event) -> bytes:
    """Return a Sparkplug message as JSON, and any other payload unchanged."""
    message = message_of(event)
    return event.payload if message is None else json.dumps(message.to_json(), ensure_ascii=False).encode()

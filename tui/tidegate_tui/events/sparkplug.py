"""Presents Sparkplug B events as the fields and sensors that the monitor shows."""

from __future__ import annotations

import json
from typing import Any, Final

from tidegate.errors import PayloadError
from tidegate.event import Event
from tidegate_wire.sparkplug.message import BD_SEQ, Message
from tidegate_wire.sparkplug.topics import PREFIX, parse_topic

DECODED_BYTES_MAX: Final = 512 * 1024
"""A larger payload is shown as bytes, because decoding it would hold up the screen."""
STALE: Final = "stale"
"""The value of a sensor whose node or device is offline."""

_CONTROLS: Final = ("Node Control/", "Device Control/")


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


def readings(message: Message) -> dict[str, Any]:
    """Return the current values that a message reports, as `DEVICE/METRIC`. A command reports none."""
    by_device: dict[str, dict[str, Any]] = {}
    if message.stale is not None:
        by_device = {device: dict.fromkeys(names, STALE) for device, names in message.stale.items()}
    elif message.type.endswith(("BIRTH", "DATA")):
        by_device = {message.device: message.values}
    return {
        f"{device}/{name}" if device else name: value
        for device, values in by_device.items()
        for name, value in values.items()
        if name != BD_SEQ and not name.startswith(_CONTROLS)
    }


def units(message: Message) -> dict[str, str]:
    """Return the units of the metrics that have one, under the names that `readings` uses."""
    prefix = f"{message.device}/" if message.device else ""
    return {prefix + metric.label: metric.unit for metric in message.metrics if metric.unit}


def shown_payload(event: Event) -> bytes:
    """Return a Sparkplug message as JSON, and any other payload unchanged."""
    message = message_of(event)
    return event.payload if message is None else json.dumps(message.to_json(), ensure_ascii=False).encode()

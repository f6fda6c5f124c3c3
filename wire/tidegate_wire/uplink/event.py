"""How an event is laid out as a Kafka record. The edge writes it, the SDK reads it, everyone else moves bytes.

key        the device (its MQTT client id, or what the stream's settings find), UTF-8; see also `SITE_KEY_HEADER`
value      the MQTT payload, untouched
timestamp  event time, ms since the Unix epoch
headers    `edge` the edge's id, `topic` the MQTT topic, `sequence` the edge's number for the event in its stream,
           `received` receive time in ms since the Unix epoch (numbers as decimal ASCII, so that any Kafka tool
           shows them), the `mqtt-` headers that apply, `content-type` if the message has one, then the MQTT 5 user
           properties as they came; one that would hide a header of ours has `user.` before its name
"""

import re
import zlib
from typing import Final

lazy from tidegate_wire.mqtt import ReceivedMessage

HEADER_EDGE: Final = "edge"
HEADER_TOPIC: Final = "topic"
HEADER_SEQUENCE: Final = "sequence"
HEADER_RECEIVED: Final = "received"
HEADER_CONTENT_TYPE: Final = "content-type"
HEADER_CLOCK: Final = "edge-clock"
"""Follows `received` while the edge's clock is known to be wrong: the ms that it is ahead, or `CLOCK_UNSET`."""
CLOCK_UNSET: Final = "unset"
CLOCK_OFFSET_MS_MAX: Final = 10_000
"""A clock that differs by more than this from the true time counts as wrong."""
HEADER_CORRECTED: Final = "edge-clock-corrected"
"""Replaces `edge-clock` once the edge has corrected `received`: the ms that it added."""
HEADER_CLIENT: Final = "mqtt-client"
"""The publisher's client id, if the key was taken from the topic or the payload."""
HEADER_RETAIN: Final = "mqtt-retain"
HEADER_WILL: Final = "mqtt-will"
HEADER_EXPIRY: Final = "mqtt-expiry-s"
MQTT_HEADERS: Final = frozenset({HEADER_RETAIN, HEADER_WILL, HEADER_EXPIRY})
"""They describe the PUBLISH packet. A stream can turn them off."""
HEADER_RESENT: Final = "mqtt-resent"
"""Marks a retained message that a bridged broker has sent again. It stays in every stream, because alarms need it."""

SITE_KEY_HEADER: Final = ("key-format", b"edge/device")
"""The first header of a record whose key a bridge has changed to `EDGE/DEVICE`.

It counts only in the first place, where no user property can be.
"""

USER_PREFIX: Final = "user."
_TAKEN: Final = re.compile(
    r"(user\.)*(edge|topic|sequence|received|content-type|edge-clock(-corrected)?"
    r"|mqtt-(client|retain|resent|will|expiry-s))"
)
"""Tidegate's header names, with and without the prefix.

A user property with such a name gets the prefix once more, so that the renaming can be undone.
"""

EVENT_OVERHEAD_BYTES: Final = 170
"""The most bytes that a batch of one event takes in addition to payload, topic, device, edge and the device's
headers.
"""

_HEADER_OVERHEAD_BYTES: Final = 6

LOSS_STREAM: Final = "tidegate.losses"
"""The stream of loss records: one JSON object for each range of events that an edge dropped, and why."""

PRODUCERS_STREAM: Final = "tidegate.producers"
"""A compacted stream that maps each producer id (decimal) to {"edge": ...}.

It tells every bridge which edge owns a batch.
"""

EDGES_STREAM: Final = "tidegate.edges"
"""A compacted stream with each edge's last status report (`uplink.status_report`), keyed by edge id."""

BRIDGES_STREAM: Final = "tidegate.bridges"
"""A compacted stream with each bridge's last report, keyed by bridge id."""

BATCHES_STREAM: Final = "tidegate.batches"
"""Batch traces, kept for an hour: one JSON object for each batch, or for a sample of them."""


def partition_for(key: str, partitions: int) -> int:
    """The partition of an edge (or a device, where the stream says so): CRC-32 of its id, modulo the partitions."""
    assert partitions > 0, partitions
    return zlib.crc32(key.encode()) % partitions


def device_headers(message: ReceivedMessage) -> tuple[tuple[str, str], ...]:
    """The headers that follow the edge's own. A user property `content-type` stands in for a missing content type."""
    headers = [(HEADER_RETAIN, "1")] if message.retain else []
    if message.is_resent:
        headers.append((HEADER_RESENT, "1"))
    if message.is_will:
        headers.append((HEADER_WILL, "1"))
    if message.message_expiry_interval_s is not None:
        headers.append((HEADER_EXPIRY, str(message.message_expiry_interval_s)))
    if message.content_type is not None:
        headers.append((HEADER_CONTENT_TYPE, message.content_type))
    free = HEADER_CONTENT_TYPE if message.content_type is None else None
    for name, value in message.user_properties:
        headers.append((USER_PREFIX + name if name != free and _TAKEN.fullmatch(name) else name, value))
    return tuple(headers)


def property_name(header: str) -> str:
    """What the device called the user property that became this header."""
    return header.removeprefix(USER_PREFIX) if _TAKEN.fullmatch(header) else header


def batch_bytes(edge: str, message: ReceivedMessage) -> int:
    """The most that a record batch with this message alone can take."""
    size_bytes = EVENT_OVERHEAD_BYTES + len(message.payload) + len((edge + message.client_id + message.topic).encode())
    headers = device_headers(message)
    if message.retain and not message.is_resent:  # the broker decides that after it has checked the size
        headers += ((HEADER_RESENT, "1"),)
    return size_bytes + sum(len((name + value).encode()) + _HEADER_OVERHEAD_BYTES for name, value in headers)

"""Describes the side stream that holds copies of a stream's latest values. It does no I/O.

While a stream is behind, an edge sends unchanged copies of its newest events as a batch that names the side stream.
The bridge gives each copy a key that begins with the id of the edge that sent it. So a site can only replace its own
values when the side stream is compacted.
"""

from typing import Final

LATEST_PREFIX: Final = "tidegate.latest."
STREAM_LENGTH_MAX: Final = 249 - len(LATEST_PREFIX)
"""The longest name of a stream that can have a side stream."""

BATCH_BYTES_MAX: Final = 256 * 1024
"""The limit on the records of one batch of copies, before compression."""
EVENT_BYTES_MAX: Final = 64 * 1024
"""A larger event is not copied, because it would take the link from the backlog for too long."""


def latest_stream(stream: str) -> str:
    """Return the name of a stream's side stream."""
    return LATEST_PREFIX + stream


def latest_key(edge: str, device: bytes, topic: bytes) -> bytes:
    """Return the key of a copy: `EDGE/DEVICE/TOPIC`, with `%` and `/` percent-encoded in the device's name."""
    return b"/".join((edge.encode(), device.replace(b"%", b"%25").replace(b"/", b"%2F"), topic))


def device_of(key: str) -> str:
    """Return the device in the key of a copy."""
    return key.partition("/")[2].partition("/")[0].replace("%2F", "/").replace("%25", "%")

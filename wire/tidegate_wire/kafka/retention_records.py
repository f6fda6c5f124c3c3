"""Encodes and decodes `tidegate.retention`, which holds the retention by arrival of streams on Apache Kafka. No I/O.

A record applies to one topic id, and only while that topic's `retention.ms` is -1. A stream without a record is kept
forever. Operators and bridges write different keys, so that a bridge can never overwrite what an operator has chosen.
"""

from __future__ import annotations

from typing import Final, Literal, NamedTuple

from tidegate_wire.uplink.json_fields import UplinkMessageError, from_json, get, to_json

RETENTION_STREAM: Final = "tidegate.retention"

Author = Literal["operator", "bridge"]
AUTHORS: Final[tuple[Author, ...]] = ("operator", "bridge")
"""In the order of their precedence."""


class RetentionKey(NamedTuple):
    """The key of a record."""

    stream: str
    topic_id: str
    """In hexadecimal. It is empty on a cluster without topic ids."""
    author: str

    def encode(self) -> bytes:
        """As `STREAM/TOPIC_ID/AUTHOR`."""
        return "/".join(self).encode()

    @classmethod
    def decode(cls, key: bytes | None) -> RetentionKey:
        """Decode a record's key, or raise UplinkMessageError."""
        parts = (key or b"").decode(errors="replace").split("/")
        if len(parts) != len(cls._fields) or parts[-1] not in AUTHORS:
            raise UplinkMessageError("the key is not STREAM/TOPIC_ID/AUTHOR")
        return cls(*parts)


def encode_retention(retention_ms: int) -> bytes:
    """Return the value of a record. -1 means forever."""
    return to_json({"retention_ms": retention_ms})


def decode_retention(value: bytes) -> int:
    """Decode the value of a record, or raise UplinkMessageError."""
    retention_ms: int = get(from_json(value, "retention"), "retention_ms", int)
    return retention_ms

"""Encodes and decodes `tidegate.retention`, which holds the retention by arrival of streams on Apache Kafka. No I/O.

A record applies to one topic id, and only while that topic's `retention.ms` is -1. A stream without a record is kept
forever. Operators and bridges write different keys, so that a bridge can never overwrite what an operator has chosen.
"""

from typing import Final, Literal, NamedTuple

from tidegate_wire.uplink.json_fields import UplinkMessageError, from_json, get, to_json

RETENTION_STREAM: Final = "tidegate.retention"

ARRIVALS_STREAM: Final = "tidegate.arrivals"
HOLD_PREFIX: Final = "sink:"
"""With a group's name, the key under which the bridges remember a sink's hold in `ARRIVALS_STREAM`."""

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


def encode_retention(retention_ms: int, *, is_default: bool | None = False) -> bytes:
    """Return the value of a record. -1 means forever. `is_default` is None if it is unknown who chose the retention."""
    return to_json({"retention_ms": retention_ms} | ({} if is_default is None else {"is_default": is_default}))


def decode_retention(value: bytes) -> tuple[int, bool | None]:
    """Decode a record's value into the arguments of `encode_retention`, or raise UplinkMessageError."""
    fields = from_json(value, "retention")
    is_default = fields.get("is_default")
    return get(fields, "retention_ms", int), is_default if isinstance(is_default, bool) else None

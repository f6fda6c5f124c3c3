"""Defines a sink's status report, which is the metadata of its consumer group's committed offsets.

A sink may commit offsets anyway. So the report needs no further stream or ACL, and `tidegate group delete` removes it.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from typing import Final, Self

from tidegate_wire.uplink.certificate_expiry import CertificateExpiry, certificates_in
from tidegate_wire.uplink.json_fields import lenient_fields, number_in, text_in

CLIENT_ID: Final = "tidegate-sink"
"""The client id of every sink. The default name of a sink's group contains it too."""

INTERVAL_MS: Final = 30_000
"""How often a running sink reports while nothing changes."""

PROBLEM_LENGTH_MAX: Final = 200
"""Kafka allows 4,096 characters of metadata, and JSON may need twelve for one."""


@dataclass(frozen=True, slots=True)
class SinkNotice:
    """Something that a sink leaves out of its destination, and that an operator can fix."""

    kind: str
    """`series` for a site's series limit, or the kind of a payload's `Problem`, such as `ambiguous`."""
    edge: str
    """Empty if the notice concerns all sites."""
    topic: str
    """The MQTT topic. Empty if the notice concerns the whole site."""
    detail: str
    """A whole sentence. Like the topic, it may contain a device's text."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SinkReport:
    """The status of one sink process. Its times are by the sink's clock."""

    sink: str
    """The kind of sink, such as `postgres`."""
    time_ms: int
    until_end: bool = False
    """Whether the sink exits when it has copied the streams."""
    stuck_since_ms: int | None = None
    problem: str = ""
    """Why the sink is stuck."""
    set_aside: int = 0
    """The events that the destination has rejected, or that could not be read, since the sink started."""
    set_aside_ms: int | None = None
    """When that last happened."""
    certificates: tuple[CertificateExpiry, ...] = ()

    def encode(self) -> str:
        """Return the metadata, which is JSON without the empty fields."""
        return json.dumps({name: value for name, value in asdict(self).items() if value}, separators=(",", ":"))

    @classmethod
    def decode(cls, metadata: str) -> Self | None:
        """Read an offset's metadata, or return None if another consumer wrote it."""
        fields = lenient_fields(metadata.rstrip("\0").encode(errors="replace"))  # confluent-kafka appends a NUL
        sink, time_ms = text_in(fields, "sink"), number_in(fields, "time_ms")
        if not sink or time_ms is None:
            return None
        return cls(
            sink=sink,
            time_ms=time_ms,
            until_end=fields.get("until_end") is True,
            stuck_since_ms=number_in(fields, "stuck_since_ms"),
            problem=text_in(fields, "problem", PROBLEM_LENGTH_MAX),
            set_aside=number_in(fields, "set_aside", 0),
            set_aside_ms=number_in(fields, "set_aside_ms"),
            certificates=certificates_in(fields.get("certificates")),
        )

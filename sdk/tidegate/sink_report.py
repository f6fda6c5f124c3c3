"""Defines a sink's status report, which is the metadata of its consumer group's committed offsets.

A sink may commit offsets anyway. So the report needs no further stream or ACL, and `tidegate group delete` removes it.
"""

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from typing import Final, Self

from tidegate_runtime.disks.usage import SinkUsage, usage_in
from tidegate_wire.uplink.certificate_expiry import CertificateExpiry, certificates_in
from tidegate_wire.uplink.json_fields import lenient_fields, number_in, text_in

CLIENT_ID: Final = "tidegate-sink"
"""The client id of every sink. The default name of a sink's group contains it too."""

INTERVAL_MS: Final = 30_000
"""How often a running sink reports while nothing changes."""

PROBLEM_LENGTH_MAX: Final = 200
"""Kafka allows 4,096 characters of metadata, and JSON may need twelve for one."""

MAPPINGS_UNREAD: Final = "mappings"
"""The kind of notice that says why the sink does not have all of the gateway's mappings."""

TABLES_WAIT: Final = "tables"
"""The kind of notice that says why a sink can't use its tables, and what to do. Such a sink stores nothing."""

RETENTION_WAITS: Final = "retention_waits"
RETENTION_FAILS: Final = "retention_fails"
"""The kinds of notice about a retention in PostgreSQL. Their topic is the name of a `StoreUsage`, such as `values`."""

METADATA_LENGTH_MAX: Final = 4096
NOTICES_LENGTH_MAX: Final = 2048
"""Every commit repeats the report for each partition, so the notices get only a part of what Kafka allows."""
GAPS_REMEMBERED: Final = 32
_CERTIFICATES_MAX: Final = 4
_NAME_LENGTH_MAX: Final = 256
_DETAIL_LENGTH_MAX: Final = 1_200
_STREAMS_LENGTH_MAX: Final = 1024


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

    def shortened(self) -> SinkNotice:
        """Return a notice that fits into a report. A long topic is left out, because its beginning is another topic."""
        edge, topic = (name if len(json.dumps(name)) <= _NAME_LENGTH_MAX else "" for name in (self.edge, self.topic))
        detail = self.detail[:_DETAIL_LENGTH_MAX]
        while len(json.dumps(detail)) > _DETAIL_LENGTH_MAX:
            detail = detail[: len(detail) * 3 // 4]
        if detail != self.detail:  # a part of a command is of no use, so end before the first sentence with one
            detail = detail.partition("`")[0]
            detail = f"{detail.rpartition('. ')[0] or detail}..."
        return SinkNotice(self.kind, edge, topic, detail)


@dataclass(frozen=True, slots=True, kw_only=True)
class SinkGaps:
    """The events that a destination was last found to lack, and that the streams no longer have."""

    events: int = 0
    found_ms: int = 0
    stream: str = ""
    """Empty if there are several."""
    was_emptied: bool = False
    """Whether the destination had lost its offsets."""
    digests: tuple[int, ...] = ()
    """They identify the last gaps, so that none is reported twice."""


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
    all_streams: bool = False
    """Whether the sink copies all of the users' streams that it may read, also later ones."""
    notices: tuple[SinkNotice, ...] = ()
    """The most important first."""
    more_notices: int = 0
    """How many further notices did not fit into the metadata."""
    service_name: str = ""
    """The name that the sink's service was installed with, if any."""
    usage: SinkUsage | None = None
    """The destination's disk, if the sink can see it."""
    gaps: SinkGaps | None = None
    holds: bool = False
    """Whether a stream's default retention waits for this sink."""
    is_released: bool = False
    """Whether the sink was uninstalled or replaced."""
    streams: tuple[str, ...] = ()
    """The streams that the sink copies, also if they don't exist yet. A long list is left out of the metadata."""
    readable: tuple[str, ...] = ()
    """The names and prefixes (`acme.*`) to which ACLs limit a sink of all streams. It is empty if that is not known."""

    def encode(self) -> str:
        """Return the metadata, which is JSON without the empty fields, with as many notices as fit."""
        soonest = tuple(sorted(self.certificates, key=lambda one: one.expires_ms)[:_CERTIFICATES_MAX])
        readable = self.readable if len(json.dumps(self.readable)) <= _STREAMS_LENGTH_MAX else ()
        streams = self.streams if len(json.dumps(readable + self.streams)) <= _STREAMS_LENGTH_MAX else ()
        fields = asdict(replace(self, certificates=soonest, notices=(), streams=streams, readable=readable))
        fields["more_notices"] += len(self.notices)
        while fields["problem"] and len(_json(fields)) >= METADATA_LENGTH_MAX:
            fields["problem"] = fields["problem"][:-10]
        room = min(NOTICES_LENGTH_MAX, METADATA_LENGTH_MAX - len(_json(fields)) - len(',"notices":[]\0'))
        notices = []
        for notice in self.notices:
            shortened = asdict(notice.shortened())
            if (room := room - len(_json(shortened)) - 1) < 0:
                break
            notices.append({name: text for name, text in shortened.items() if text})
        return _json(fields | {"notices": notices, "more_notices": fields["more_notices"] - len(notices)})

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
            all_streams=fields.get("all_streams") is True,
            notices=_notices_in(fields.get("notices")),
            more_notices=number_in(fields, "more_notices", 0),
            service_name=text_in(fields, "service_name"),
            usage=usage_in(SinkUsage, fields.get("usage")),
            gaps=_gaps_in(fields.get("gaps")),
            holds=fields.get("holds") is True,
            is_released=fields.get("is_released") is True,
            streams=tuple(map(str, streams)) if isinstance(streams := fields.get("streams"), list) else (),
            readable=tuple(map(str, readable)) if isinstance(readable := fields.get("readable"), list) else (),
        )


def _json(fields: Mapping[str, object]) -> str:
    return json.dumps({name: value for name, value in fields.items() if value}, separators=(",", ":"))


def _gaps_in(fields: object) -> SinkGaps | None:
    if not isinstance(fields, dict) or not isinstance(digests := fields.get("digests"), list):
        return None
    return SinkGaps(
        events=number_in(fields, "events", 0),
        found_ms=number_in(fields, "found_ms", 0),
        stream=text_in(fields, "stream", _NAME_LENGTH_MAX),
        was_emptied=fields.get("was_emptied") is True,
        digests=tuple(one for one in digests[-GAPS_REMEMBERED:] if isinstance(one, int)),
    )


def _notices_in(listed: object) -> tuple[SinkNotice, ...]:
    return tuple(
        SinkNotice(
            text_in(one, "kind"),
            text_in(one, "edge"),
            text_in(one, "topic"),
            text_in(one, "detail", _DETAIL_LENGTH_MAX),
        )
        for one in (listed if isinstance(listed, list) else ())
        if isinstance(one, dict) and text_in(one, "kind")
    )

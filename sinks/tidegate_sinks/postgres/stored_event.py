"""Rebuilds an event from its row, so that a stored event takes the same path as one from the stream."""

import json
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import Any, Final

from tidegate import Event
from tidegate.mapping_records import CopiedMappings
from tidegate_sinks.values import TIME_MS_MAX, TIME_MS_MIN
from tidegate_values.mappings import TopicMappings
from tidegate_wire.sparkplug.message import Context, Declared, Definitions
from tidegate_wire.sparkplug.topics import parse_topic
from tidegate_wire.uplink.event import HEADER_EDGE, HEADER_RECEIVED, HEADER_SEQUENCE, HEADER_TOPIC


def in_ms(column: str) -> str:
    """The SQL for a time column in milliseconds."""
    clamped = f"least(greatest(extract(epoch FROM {column}) * 1000, {TIME_MS_MIN}), {TIME_MS_MAX})"
    return f"CASE WHEN {column} IS NOT NULL THEN {clamped}::bigint END"


STORED_COLUMNS: Final = f"""
    id, stream, device, payload, {in_ms("event_time")}, edge, topic, sequence, {in_ms("receive_time")},
    CASE WHEN topic LIKE 'spBv1.0/%' THEN json::text END
"""
"""What a statement selects for `StoredEvent.from_row`."""

_content_of: Final = attrgetter(
    "edge", "stream", "device", "topic", "sequence", "event_time_ms", "receive_time_ms", "payload"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredEvent(Event):
    """An event without its position in the stream, and without the headers that have no column."""

    stored_id: str

    @property
    def id(self) -> str:
        """The id that the event had in the stream."""
        return self.stored_id

    @classmethod
    def from_row(
        cls, row: tuple[Any, ...], mappings: TopicMappings | None = None, more_headers: Iterable[tuple[str, bytes]] = ()
    ) -> StoredEvent:
        """The event of a row that begins with `STORED_COLUMNS`. Raises `RefusedError` if it may lack a mapping."""
        stored_id, stream, device, payload, time_ms, edge, topic, sequence, receive_ms, decoded, *_ = row
        if isinstance(mappings, CopiedMappings):
            mappings.require(edge or "", topic or "")
        headers = {HEADER_EDGE: edge, HEADER_TOPIC: topic, HEADER_SEQUENCE: sequence, HEADER_RECEIVED: receive_ms}
        return cls(
            stored_id=stored_id,
            stream=stream,
            partition=0,
            offset=0,
            device=device,
            event_time_ms=time_ms,
            payload=payload,
            headers=[*((name, str(one).encode()) for name, one in headers.items() if one is not None), *more_headers],
            sparkplug_context=_context_of(decoded) if parse_topic(topic) else None,
            mappings=mappings,
        )


def as_stored(events: Sequence[Event], rows: Iterable[tuple[Any, ...]]) -> list[Event]:
    """The events of the rows, in the order of `events`. An unchanged one keeps its headers, such as a content type."""
    mappings = events[-1].mappings if events else None
    stored = {row[0]: StoredEvent.from_row(row, mappings) for row in rows}
    ordered = [
        event if _content_of(event) == _content_of(found) else found
        for event in events
        if (found := stored.pop(event.id, None)) is not None
    ]
    return [*ordered, *stored.values()]


def _context_of(decoded: str | None) -> Context:
    """Recover what the node's birth declared from the decoded message. A device can imitate that with any JSON."""
    by_name: dict[str, Declared] = {}
    by_alias: dict[int, Declared] = {}
    try:
        message = json.loads(decoded or "")
        for metric in message["metrics"]:
            if metric["name"] is not None:
                declared = by_name[metric["name"]] = Declared(metric["name"], metric["type"], metric.get("unit"))
                if "alias" in metric:
                    by_alias[metric["alias"]] = declared
        stale = {device: tuple(names) for device, names in message["stale"].items()} if "stale" in message else None
        definitions = Definitions(by_name, by_alias, None) if message["birth_known"] else None
        return Context(definitions, message["missed"], stale)
    except ValueError, LookupError, TypeError, AttributeError, RecursionError:
        return Context()

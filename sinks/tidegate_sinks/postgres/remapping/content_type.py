"""Recovers the content type of a stored event from its stored values. The table of events has no column for it.

It matters for few payloads: CBOR that is not a map of names, and SenML with labels of its own. A content type is
assumed only if it explains more of what the sink once read from the event than no content type does.
"""

from collections.abc import Collection
from dataclasses import replace
from typing import Final, NamedTuple

from tidegate import Event
from tidegate_values.payloads import values_of
from tidegate_wire.uplink.event import HEADER_CONTENT_TYPE

_CBOR: Final = b"application/cbor"
_SENML_JSON: Final = b"application/senml+json"
_SENML_CBOR: Final = b"application/senml+cbor"


class StoredValue(NamedTuple):
    """What the sink once read."""

    field: str
    number: float | None
    time_ms: int


def may_need_content_type(event: Event) -> bool:
    """Whether a content type can change how the event is read."""
    return not event.payload.startswith(b'{"') and event.sparkplug_context is None


def is_only_cbor(event: Event) -> bool:
    """Whether the event has values only if it was declared as CBOR. Many short byte strings would."""
    return may_need_content_type(event) and not _numbers(event) and bool(_numbers(_declared(event, _CBOR)))


def with_content_type(event: Event, stored: Collection[StoredValue]) -> Event:
    """The event with the content type that its stored values show."""
    numbers = {value.number for value in stored}
    declared = _declared(event, _CBOR)
    is_cbor = is_only_cbor(event) or len(_numbers(declared) & numbers) > len(_numbers(event) & numbers)
    event = declared if is_cbor else event
    senml = _declared(event, _SENML_JSON if event.payload.lstrip().startswith(b"[") else _SENML_CBOR)
    # Most lists of records have the same numbers as SenML, so only names and times tell the two apart.
    return max(event, senml, key=lambda one: len({value[:3] for value in values_of(one)}.intersection(stored)))


def _declared(event: Event, content_type: bytes) -> Event:
    headers = [header for header in event.headers if header[0] != HEADER_CONTENT_TYPE]
    return replace(event, headers=[*headers, (HEADER_CONTENT_TYPE, content_type)])


def _numbers(event: Event) -> set[float]:
    """Without a mapping, because the present one may not be the one that the stored values come from."""
    return {value.number for value in values_of(replace(event, mappings=None)) if value.number is not None}

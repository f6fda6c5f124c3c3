"""Turns an event into named values, each with its time, unit and quality. The monitor and the sinks get theirs here.

decoding, line_protocol   bytes become a document
standards                 SenML and Sparkplug B
mapped                    the operator's mapping
documents, tables         the built-in rules for objects and lists
identity, source          which sensor a record, or a whole payload, is from
descriptions              an object's time, unit and quality
collector                 limits, and plausible times and numbers
keys, scalars             the usual spellings of keys, and of single fields
"""

from __future__ import annotations

from typing import Any

from pydantic_core import from_json

from tidegate.errors import PayloadError
from tidegate.event import Event, has_protobuf
from tidegate.values import mapped
from tidegate.values.collector import Scope, new
from tidegate.values.decoding import NOTHING, cbor_document, other_document, rows_of
from tidegate.values.documents import DOCUMENT_FIELDS_MAX, Reader
from tidegate.values.model import (
    LEVELS_MAX,
    NAME_CHARS_MAX,
    PAYLOAD_BYTES_MAX,
    TEXT_CHARS_MAX,
    VALUES_MAX,
    WHOLE_PAYLOAD,
    PayloadValues,
    Problem,
    Value,
)
from tidegate.values.standards import is_senml, read_senml, read_sparkplug
from tidegate_wire.sparkplug.message import Message

__all__ = [
    "LEVELS_MAX",
    "NAME_CHARS_MAX",
    "PAYLOAD_BYTES_MAX",
    "TEXT_CHARS_MAX",
    "VALUES_MAX",
    "WHOLE_PAYLOAD",
    "PayloadValues",
    "Problem",
    "Value",
    "read_values",
    "values_of",
]


def values_of(event: Event, *, values_max: int = VALUES_MAX) -> list[Value]:
    """Return the values in an event's payload, in their order. No payload makes this function raise.

    It reads JSON, CBOR, SenML in either, Sparkplug B, InfluxDB line protocol, and a bare number or short text, by the
    rules in `tidegate manual reference/payloads` and by `event.mappings`. A name can occur more than once.
    `read_values` also tells what was left out, and why.
    """
    return read_values(event, values_max=values_max).values


def read_values(event: Event, *, values_max: int = VALUES_MAX) -> PayloadValues:
    """Return the values as `values_of` does, with the payload's problems and the sensor that it names."""
    mapping = None if event.mappings is None else event.mappings.find(event.topic)
    found = Reader(event, mapping, values_max)
    if len(event.payload) > PAYLOAD_BYTES_MAX:
        found.report("unreadable", f"The payload has more than {PAYLOAD_BYTES_MAX:,} bytes.")
        return found
    if mapping is not None and mapping.columns:
        document: Any = rows_of(event.payload, mapping.columns, mapping.separator or ",")
        if document is None:
            found.report("mapping", f"A line does not have the {len(mapping.columns)} columns of {mapping.topic}.")
            return found
    else:
        try:
            document = from_json(event.payload)
            if len(event.payload) <= 3 and (declared := cbor_document(event)) is not NOTHING:  # CBOR's -17 is JSON's 0
                document = declared
        except ValueError:
            document = _sparkplug(event) or other_document(event)
    if mapping is None and document.__class__ in (dict, float, int):
        found.read_payload(document, new(Scope, (found.time_ms, False, "good", None, (), None, None, None)))
    else:
        _read(found, document)
    return _within_limits(found, document) if found.is_full or found.deep_fields > DOCUMENT_FIELDS_MAX else found


def _read(found: Reader, document: Any) -> None:
    mapping = found.mapping
    if document is NOTHING:
        if found.event.payload:
            found.report("unreadable", "The payload is not JSON, CBOR, Sparkplug B, line protocol or a short text.")
    elif mapping is not None and not isinstance(document, Message) and mapped.has_records(mapping, document):
        mapped.read_records(found, mapping, document)
    else:
        scope = Scope(found.time_ms) if mapping is None else mapped.payload_scope(found, mapping, document)
        if isinstance(document, Message):
            read_sparkplug(found, document, scope)
        elif is_senml(document, found.event):
            read_senml(found, document, scope)
        else:
            found.read_payload(document, scope)
    if mapping is not None and document is not NOTHING:
        mapped.finish(found, mapping, document)


def _within_limits(first: Reader, document: Any) -> PayloadValues:
    """Read a large payload again, so that its bulk does not crowd out the fields beside it."""
    found, is_document = first, first.deep_fields > DOCUMENT_FIELDS_MAX and first.mapping is None
    if is_document or isinstance(document, dict):
        found = Reader(first.event, first.mapping, first.values_max)
        if is_document:
            found.levels_max = 1
            found.report(
                "document",
                "The payload looks like a description of devices, so its nested fields are not read. "
                "A mapping with ignore = '*' confirms that, and one with keep = '*' reads them.",
            )
        else:
            document = dict(
                sorted(document.items(), key=lambda one: len(one[1]) if isinstance(one[1], dict | list) else 0)
            )
        _read(found, document)
    if found.is_full:
        found.report("limit", f"The payload has more than {found.values_max:,} values.")
    return found


def _sparkplug(event: Event) -> Message | None:
    try:
        return event.sparkplug() if has_protobuf() else None
    except PayloadError:
        return None

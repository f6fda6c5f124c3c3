"""Decodes a payload, and chooses the rules that read it."""

from typing import Any, Final

from pydantic_core import from_json

from tidegate_values.event import Event, has_protobuf
from tidegate_values.mappings import TopicMapping
from tidegate_values.payloads import mapped
from tidegate_values.payloads.clashes import settle_repeated_hour, withhold_clashes
from tidegate_values.payloads.collector import Scope
from tidegate_values.payloads.decoding import NOTHING, cbor_document, other_document, rows_of, text_in
from tidegate_values.payloads.documents import DOCUMENT_FIELDS_MAX, Reader
from tidegate_values.payloads.model import PAYLOAD_BYTES_MAX
from tidegate_values.payloads.scalars import LIKE_JSON, LIKE_NUMBER
from tidegate_values.payloads.standards import is_senml, read_senml, read_sparkplug
from tidegate_wire.errors import PayloadError
from tidegate_wire.sparkplug.message import Message

SHORT_BYTES_MAX: Final = 3
"""So short a payload may be both CBOR and JSON: CBOR's -17 is JSON's 0."""


def document_of(found: Reader) -> Any:
    """Return the decoded payload, or `NOTHING` after reporting why there is none."""
    event, mapping = found.event, found.mapping
    payload = event.payload
    if (size_bytes := len(payload)) > PAYLOAD_BYTES_MAX:
        found.report("unreadable", f"The payload has more than {PAYLOAD_BYTES_MAX:,} bytes.")
        return NOTHING
    if mapping is not None and mapping.columns:
        return rows_of(found, mapping)
    if size_bytes <= SHORT_BYTES_MAX and (document := cbor_document(event)) is not NOTHING:
        return document
    try:
        document = from_json(payload, allow_inf_nan=False)
    except ValueError as error:
        if (document := _lenient_document(event)) is NOTHING and payload:
            text, is_ignored = text_in(payload), mapping is not None and "*" in mapping.ignore
            if (LIKE_JSON.match(text) or LIKE_NUMBER.fullmatch(text)) and not is_ignored:
                found.report("malformed", f"The payload looks like JSON or a number, but is neither: {error}.")
            else:
                found.report("unreadable", "The payload is not JSON, CBOR, Sparkplug B, line protocol or a short text.")
    else:
        found.is_json = True
    return document


def read_by_rules(event: Event, mapping: TopicMapping | None, values_max: int, parsed: Any = NOTHING) -> Reader:
    """Read a payload by the general rules. `parsed` is its document, if the caller has decoded it as strict JSON."""
    found = Reader(event, mapping, values_max)
    found.is_json = parsed is not NOTHING
    return read_document(found, parsed if found.is_json else document_of(found))


def read_document[R: Reader](found: R, document: Any) -> R:
    """Return a reader with the values of a decoded payload. For a large payload, it is not `found`."""
    if document is not NOTHING:
        _read(found, document)
    return _within_limits(found, document) if found.is_full or found.deep_fields > DOCUMENT_FIELDS_MAX else found


def _read(found: Reader, document: Any) -> None:
    mapping = found.mapping
    rules = mapping if found.is_mapped else None
    if rules is not None and not isinstance(document, Message) and mapped.has_records(rules, document):
        mapped.read_records(found, rules, document)
    else:
        scope = Scope(found.time_ms) if rules is None else mapped.payload_scope(found, rules, document)
        if isinstance(document, Message):
            read_sparkplug(found, document, scope)
        elif is_senml(document, found.event):
            read_senml(found, document, scope)
        else:
            found.read_payload(document, scope)
    if found.repeated_times:
        settle_repeated_hour(found)
    if found.may_clash:
        withhold_clashes(found)
    if mapping is not None:
        mapped.finish(found, mapping, document)


def _within_limits[R: Reader](first: R, document: Any) -> R:
    """Read a large payload again, so that its bulk does not crowd out the fields beside it."""
    found, has_rules = first, first.mapping is None or first.mapping.only_describes
    is_document = first.deep_fields > DOCUMENT_FIELDS_MAX and has_rules
    if is_document or isinstance(document, dict):
        found = type(first)(first.event, first.mapping, first.values_max)
        found.is_json = first.is_json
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


def _lenient_document(event: Event) -> Any:
    try:
        return from_json(event.payload)  # with NaN or Infinity
    except ValueError:
        return _sparkplug(event) or other_document(event)


def _sparkplug(event: Event) -> Message | None:
    try:
        return event.sparkplug() if has_protobuf() else None
    except PayloadError:
        return None

"""Decodes a payload that is not plain JSON: CBOR, JSON as small firmware writes it, line protocol, or other text."""

import csv
import io
import re
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, Final

import cbor2
from pydantic_core import from_json

from tidegate_values.event import Event
from tidegate_values.mappings import TopicMapping
from tidegate_values.payloads.collector import Collector
from tidegate_values.payloads.line_protocol import points_of
from tidegate_values.payloads.model import TEXT_CHARS_MAX
from tidegate_values.payloads.scalars import LIKE_JSON, number_and_unit_of, time_ms_of
from tidegate_values.payloads.standards import is_senml

_CBOR_MAGIC: Final = b"\xd9\xd9\xf7"
_CBOR_COSTLY_TAGS: Final = (2, 3, 5, 29, 30, 35, 36)
"""These are read as null, because they can take minutes to build: big numbers, references, patterns and MIME."""
_CBOR_VALUELESS_TAGS: Final = (37, 52, 54, 100, 258, 260, 261, 1004, 43000)
"""cbor2 validates these, but they give no value: UUIDs, addresses, dates without a time, sets and complex numbers."""
_CBOR_ERRORS: Final = (cbor2.CBORError, ValueError, OverflowError, RecursionError)
_EPOCH: Final = datetime.fromtimestamp(0, UTC)
_CBOR_BYTES_MAX: Final = 256 * 1024
"""CBOR allows keys whose hashes collide, so the time to decode a map can grow with the square of its size."""
_STRING_OR_NOT_A_NUMBER: Final = re.compile(
    r'"(?:[^"\\]++|\\.)*+"?|(?<=[:,\[])\s*+([-+]?(?:nan(?:\(ind\))?|inf(?:inity)?|ovf))(?=\s*+[,}\]])', re.IGNORECASE
)
"""What printf and Arduino's print make of a failed reading."""
_PAIR: Final = re.compile(r"([^\W\d][\w.]*+)[=|]([-+]?[0-9.]++,[0-9]++(?![^\s;&|])|[^\s,;&|=]++)(?:[\s,;&|]++|\Z)")
NOTHING: Final = object()


def text_in(payload: bytes) -> str:
    """Decode a payload as UTF-8, without a byte-order mark and the NUL that ends a text in C."""
    return payload.rstrip(b"\0").decode("utf-8-sig", "replace")


def other_document(event: Event) -> Any:
    """Return the decoded payload, or `NOTHING`."""
    if (document := cbor_document(event)) is not NOTHING:
        return document
    text = text_in(event.payload).strip()
    try:
        return from_json(_STRING_OR_NOT_A_NUMBER.sub(lambda found: "NaN" if found[1] else found[0], text))
    except ValueError:
        if LIKE_JSON.match(text):
            return NOTHING
        is_value = 0 < len(text) <= TEXT_CHARS_MAX and text.isprintable() and "\ufffd" not in text
        return points_of(text) or _pairs_of(text) or (text if is_value else NOTHING)


def _pairs_of(text: str) -> dict[str, str] | None:
    """Decode a text such as `t=21.5;h=40` or `t|21.5|h|40`."""
    pairs, at = {}, 0
    while at < len(text):
        if (pair := _PAIR.match(text, at)) is None or pair[1] in pairs:
            return None
        pairs[pair[1]], at = pair[2], pair.end()
    return pairs


def rows_of(found: Collector, mapping: TopicMapping) -> list[dict[str, str]]:
    """Decode lines of separated values. Report those that don't fit the mapping's columns, and leave them out."""
    columns, separator = mapping.columns, mapping.separator or ","
    rows = csv.reader(io.StringIO(text_in(found.event.payload), newline=""), delimiter=separator)
    known = {name.casefold(): name for name in columns}
    names, wanted = list(columns), set(columns)
    records: list[dict[str, str]] = []
    try:
        lines = [(rows.line_num, line) for row in rows if any(line := [cell.strip() for cell in row])]
        for number, line in lines:
            header = [cell if cell in wanted else known.get(cell.casefold(), cell) for cell in line]
            if set(header) == wanted:
                names = header
            elif not records and len(lines) > 1 and wanted.intersection(header) and not any(map(_is_number, line)):
                names = _names_under(header, columns)
            elif len(line) >= len(names) and not any(line[len(names) :]):
                records.append({name: cell for name, cell in zip(names, line, strict=False) if name})
            else:
                wish = f"the {len(names)} columns of {mapping.topic}, separated by {separator!r}"
                found.report("mapping", f"Line {number} does not have {wish}.")
    except (csv.Error, ValueError) as error:
        found.report("mapping", f"The payload does not fit the columns of {mapping.topic}: {error}.")
        return []
    return records


def _is_number(cell: str) -> bool:
    return number_and_unit_of(cell)[0] is not None


def _names_under(header: list[str], columns: tuple[str, ...]) -> list[str]:
    """A header may have more or fewer columns than the mapping, or the mapping may rename some in their places."""
    if len(cells := set(header)) == len(header) and (cells.issubset(columns) or cells.issuperset(columns)):
        return header
    if all(cell == name or cell not in columns for cell, name in zip(header, columns, strict=True)):
        return list(columns)
    raise ValueError("its header contradicts them")


def cbor_document(event: Event) -> Any:
    """Most short byte strings are valid CBOR. So without a content type, only named values count as CBOR."""
    payload = event.payload.removeprefix(_CBOR_MAGIC)
    is_declared = len(payload) < len(event.payload) or "cbor" in (event.content_type or "").lower()
    is_container = b"\x80" < payload[:1] <= b"\xbf"
    if not (is_declared or is_container) or len(payload) > _CBOR_BYTES_MAX:
        return NOTHING
    for decoders in (_CBOR_DECODERS, _LENIENT_CBOR_DECODERS):
        stream = io.BytesIO(payload)
        with suppress(*_CBOR_ERRORS):
            document = cbor2.CBORDecoder(stream, semantic_decoders=decoders).decode()
            break
    else:
        return NOTHING
    is_named = isinstance(document, dict) and all(isinstance(key, str) and key.isprintable() for key in document)
    is_whole = not stream.read(1)
    return document if is_whole and (is_declared or is_named or is_senml(document, event)) else NOTHING


def _decimal_fraction(parts: Any, _immutable: bool) -> float | None:
    match parts:
        case [int(exponent), int(mantissa)] if exponent.bit_length() <= 64 >= mantissa.bit_length():
            return float(f"{mantissa:d}e{exponent:d}")
    return None


def _lenient_time(tag: int, raw: Any, _immutable: bool) -> Any:
    """Read an invalid time as a JSON field would be read. If that fails too, return a time that is implausible."""
    if isinstance(raw, str | int | float):
        with suppress(*_CBOR_ERRORS):
            return cbor2.loads(cbor2.dumps(cbor2.CBORTag(tag, raw)))
        with suppress(OverflowError):
            return _EPOCH + timedelta(milliseconds=time_ms_of(raw) or 0)
    return _EPOCH


_CBOR_DECODERS: Final[dict[int, Any]] = {**dict.fromkeys(_CBOR_COSTLY_TAGS, lambda *_: None), 4: _decimal_fraction}
_LENIENT_CBOR_DECODERS: Final[dict[int, Any]] = {
    **_CBOR_DECODERS,
    **dict.fromkeys(_CBOR_VALUELESS_TAGS, lambda *_: object()),
    **{tag: partial(_lenient_time, tag) for tag in (0, 1)},
}
"""For a second attempt, so that one invalid tag does not cost a payload its other values. These are slower."""

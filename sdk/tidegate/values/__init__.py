"""Turns an event into named values, each with its time and quality. The monitor and the sinks get theirs here."""

from __future__ import annotations

import io
import math
import re
from typing import Any, Final, NamedTuple

import cbor2
from pydantic_core import from_json

from tidegate.errors import PayloadError
from tidegate.event import Event, has_protobuf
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
from tidegate_wire.sparkplug.message import Message, Metric, Quality, quality_named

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

_STATES: Final = {
    **dict.fromkeys(("true", "on", "yes", "open", "online"), 1.0),
    **dict.fromkeys(("false", "off", "no", "closed", "offline"), 0.0),
}
_DECIMAL: Final = re.compile(r"[-+]?(?:[0-9]++\.?[0-9]*+|\.[0-9]++)(?:[eE][-+]?[0-9]++)?")
_READING_KEYS: Final = frozenset({"value", "Value", "v"})
"""The keys that a `quality` or `unit` in the same object describes. Beside others, `quality` may be that of the air."""
_TIME_MS_END: Final = 10**15
_ITEMS_PER_VALUE: Final = 4
"""Containers count towards a limit too, so that a payload of empty ones is not searched to its end."""

_SENML_LABELS: Final = {
    -1: "bver", -2: "bn", -3: "bt", -4: "bu", -5: "bv", -6: "bs",
    0: "n", 1: "u", 2: "v", 3: "vs", 4: "vb", 5: "s", 6: "t", 7: "ut", 8: "vd",
}  # fmt: skip
"""RFC 8428, section 6."""
_SENML_KEYS: Final = frozenset({*_SENML_LABELS, *_SENML_LABELS.values()})
_SENML_RELATIVE_S_END: Final = 2**28
_CBOR_MAGIC: Final = b"\xd9\xd9\xf7"
_CBOR_COSTLY_TAGS: Final = (2, 3, 5, 29, 30, 35, 36)
"""These are read as null, because they can take minutes to build: big numbers, references, patterns and MIME."""
_CBOR_BYTES_MAX: Final = 256 * 1024
"""CBOR allows keys whose hashes collide, so the time to decode a map can grow with the square of its size."""
_NOTHING: Final = object()


_new: Final = tuple.__new__  # half the cost of `Value(...)`


def read_values(event: Event, *, values_max: int = VALUES_MAX) -> PayloadValues:
    """Return the values in an event's payload, with its problems."""
    return PayloadValues(values_of(event, values_max=values_max))


def values_of(event: Event, *, values_max: int = VALUES_MAX) -> list[Value]:
    """Return the values in an event's payload, in their order. No payload makes this function raise.

    It reads JSON, CBOR, SenML in either, Sparkplug B, and a bare number or short text. Any other payload, and one of
    over 4 MiB, has no values. It leaves out values that are nested more than 32 levels deep, or have a name of over 512
    characters. A name can occur more than once.
    """
    if len(event.payload) > PAYLOAD_BYTES_MAX:
        return []
    found = _Collector(event.event_time_ms, values_max)
    try:
        document = from_json(event.payload)
    except ValueError:
        if (message := _sparkplug(event)) is not None:
            found.add_sparkplug(message)
            return found.values
        if (document := _other_document(event)) is _NOTHING:
            return []
    else:
        if len(event.payload) <= 3 and (declared := _cbor(event)) is not _NOTHING:  # CBOR's -17 is JSON's 0
            document = declared
    if document.__class__ is dict:
        found.add_members(document, "", 1)
    elif _is_senml(document, event):
        found.add_senml(document)
    elif isinstance(document, list | tuple):
        found.add_members(dict(enumerate(document[: found.items_left])), "", 1)
    else:
        found.add(WHOLE_PAYLOAD, document, 1)
    return found.values


class _Collector:
    """Collects the values of one event. `time_ms` and `metric` apply to those that are added next."""

    __slots__ = ("_values_max", "items_left", "metric", "time_ms", "values")

    def __init__(self, time_ms: int, values_max: int) -> None:
        self.values: list[Value] = []
        self.time_ms = time_ms
        self.metric: Metric | None = None
        self.items_left = _ITEMS_PER_VALUE * values_max
        self._values_max = values_max

    def add(self, name: str, raw: Any, level: int, quality: Quality = "good", unit: str | None = None) -> None:
        """Add one value, or all values in a container."""
        if "\0" in name:
            name = name.replace("\0", "\\x00")
        if len(name) > NAME_CHARS_MAX or len(self.values) >= self._values_max:
            return
        if isinstance(raw, list | tuple):
            raw = dict(enumerate(raw[: max(self.items_left, 0)]))
        elif isinstance(raw, bytes):
            raw = raw.hex() if len(raw) <= TEXT_CHARS_MAX else f"{raw[:TEXT_CHARS_MAX].hex()}..."
        if isinstance(raw, dict):
            if level < LEVELS_MAX:
                self.add_members(raw, f"{name}.", level + 1, quality)
        elif raw is None or isinstance(raw, str | int | float):
            number = _number(raw) if quality == "good" else None
            self.values.append(_new(Value, (name, number, self.time_ms, quality, raw, unit, self.metric)))

    def add_members(self, members: dict[Any, Any], prefix: str, level: int, quality: Quality = "good") -> None:
        """Add the values in an object. This loop takes most of the time, so it handles plain numbers itself."""
        values, time_ms, metric = self.values, self.time_ms, self.metric
        for key, raw in members.items():
            self.items_left -= 1
            if self.items_left < 0 or len(values) >= self._values_max:
                return
            if key.__class__ is not str and (key.__class__ is not int or key.bit_length() > 64):
                continue
            name, kind = f"{prefix}{key}", raw.__class__
            if key in _READING_KEYS:
                self.add(name, raw, level, _quality_in(members) or quality, _unit(members.get("unit")))
            elif (
                (kind is float or kind is int)
                and -1e308 < raw < 1e308
                and quality == "good"
                and len(name) <= NAME_CHARS_MAX
                and "\0" not in name
            ):
                values.append(_new(Value, (name, float(raw), time_ms, quality, raw, None, metric)))
            else:
                self.add(name, raw, level, quality)

    def add_senml(self, records: list[dict[Any, Any]]) -> None:
        """Resolve the records as RFC 8428, section 4.6 says. A relative time counts from the event's time."""
        now_ms, base = self.time_ms, dict[str, Any]()
        for labelled in records[: self.items_left]:
            record = {_SENML_LABELS.get(key, key): value for key, value in labelled.items()}
            base |= {key: record[key] for key in ("bn", "bt", "bu", "bv", "bs") if key in record}
            parts = (base.get("bn"), record.get("n"))
            name = "".join(part[: NAME_CHARS_MAX + 1] for part in parts if isinstance(part, str)) or WHOLE_PAYLOAD
            time_s = (_number(base.get("bt")) or 0) + (_number(record.get("t")) or 0)
            time_ms = 1000 * time_s + (now_ms if time_s < _SENML_RELATIVE_S_END else 0)
            self.time_ms = round(time_ms) if 0 <= time_ms < _TIME_MS_END else now_ms
            unit = _unit(record.get("u", base.get("bu")))
            keys = [key for key in ("v", "vb", "vs", "vd", "s") if key in record]
            for key in keys:
                raw = record[key]
                if (offset := _number(base.get(f"b{key}"))) and (number := _number(raw)) is not None:
                    raw = offset + number
                self.add(f"{name}.sum" if key == "s" and len(keys) > 1 else name, raw, 1, unit=unit)

    def add_sparkplug(self, message: Message) -> None:
        """Add the metrics of a birth or of data, or those that a death makes stale. A command reports nothing."""
        event_ms = self.time_ms
        if message.stale is not None:
            self.time_ms = _time_ms(message.time_ms, event_ms)
            for device, names in message.stale.items():
                for name in names:
                    self.add(f"{device}/{name}" if device else name, None, 1, "stale")
        elif message.type.endswith(("BIRTH", "DATA")):
            prefix = f"{message.device}/" if message.device else ""
            # Arrays and data sets come last, so that they don't crowd out the other metrics.
            for metric in sorted(message.metrics, key=lambda one: isinstance(one.value, list)):
                self.metric, self.time_ms = metric, _time_ms(metric.time_ms, event_ms)
                self.add(prefix + metric.label, metric.value, 1, metric.quality, _unit(metric.unit))


def _number(raw: object) -> float | None:
    if isinstance(raw, str):
        raw = raw.strip() if len(raw) <= TEXT_CHARS_MAX else ""
        if not _DECIMAL.fullmatch(raw):
            return _STATES.get(raw.lower())
    elif not isinstance(raw, int | float):
        return None
    try:
        number = float(raw)
    except OverflowError:
        return None
    return number if math.isfinite(number) else None


def _time_ms(own_ms: int | None, event_ms: int) -> int:
    return own_ms if own_ms is not None and 0 <= own_ms < _TIME_MS_END else event_ms


def _unit(unit: object) -> str | None:
    return unit[:TEXT_CHARS_MAX].replace("\0", "\\x00") if isinstance(unit, str) else None


def _quality_in(members: dict[Any, Any]) -> Quality | None:
    """Return the quality that an object gives its value, unless that is good."""
    stated = members.get("quality", members.get("Quality", members.get("q")))
    if stated is None:
        return None
    quality = "bad" if stated is False else quality_named(stated) if isinstance(stated, str) else None
    return None if quality == "good" else quality


def _sparkplug(event: Event) -> Message | None:
    try:
        return event.sparkplug() if has_protobuf() else None
    except PayloadError:
        return None


def _is_senml(document: Any, event: Event) -> bool:
    if not isinstance(document, list) or not document or not all(isinstance(one, dict) for one in document):
        return False
    first = document[0]
    if isinstance(first.get("bn", first.get(-2)), str) or "senml" in (event.content_type or "").lower():
        return True
    return any("n" in one or 0 in one for one in document) and all(one.keys() <= _SENML_KEYS for one in document)


def _other_document(event: Event) -> Any:
    """Decode a payload that is not plain JSON: CBOR, JSON as small firmware writes it, or a short text."""
    if (document := _cbor(event)) is not _NOTHING:
        return document
    text = event.payload.rstrip(b"\0").decode("utf-8-sig", "replace").strip()
    try:
        return from_json(text)
    except ValueError:
        is_value = 0 < len(text) <= TEXT_CHARS_MAX and text.isprintable() and "\ufffd" not in text
        return text if is_value else _NOTHING


def _cbor(event: Event) -> Any:
    """Most short byte strings are valid CBOR. So without a content type, only named values count as CBOR."""
    payload = event.payload.removeprefix(_CBOR_MAGIC)
    is_declared = len(payload) < len(event.payload) or "cbor" in (event.content_type or "").lower()
    is_container = b"\x80" < payload[:1] <= b"\xbf"
    if not (is_declared or is_container) or len(payload) > _CBOR_BYTES_MAX:
        return _NOTHING
    stream = io.BytesIO(payload)
    try:
        document = cbor2.CBORDecoder(stream, semantic_decoders=_CBOR_DECODERS).decode()
    except (cbor2.CBORError, ValueError, OverflowError, RecursionError):
        return _NOTHING
    is_named = isinstance(document, dict) and all(isinstance(key, str) and key.isprintable() for key in document)
    is_whole = not stream.read(1)
    return document if is_whole and (is_declared or is_named or _is_senml(document, event)) else _NOTHING


def _decimal_fraction(parts: Any, _immutable: bool) -> float | None:
    match parts:
        case [int(exponent), int(mantissa)] if exponent.bit_length() <= 64 >= mantissa.bit_length():
            return float(f"{mantissa:d}e{exponent:d}")
    return None


_CBOR_DECODERS: Final[dict[int, Any]] = {**dict.fromkeys(_CBOR_COSTLY_TAGS, lambda *_: None), 4: _decimal_fraction}

"""Finds the fields with which an object says which sensor it is from."""

import re
from collections.abc import Collection, Sequence
from typing import Any, Final, NamedTuple

from tidegate_values.payloads.keys import LAYOUTS, Layout, spelling_of
from tidegate_values.payloads.line_protocol import is_point
from tidegate_values.payloads.scalars import number_of, time_ms_of

PART_CHARS_MAX: Final = 200
_DEPTH_MAX: Final = 2
SERIAL_TEXT: Final = re.compile(
    r"[0-9]*|[0-9a-f]{8}-?[0-9a-f]{4}-?[0-9a-f-]{12,}|[0-9a-z]{20,}|(?:msg|message|evt|event|req|request)[-_:].*",
    re.IGNORECASE,
)
"""As an `id`, such a text may be that of the message: a counter, a UUID or a random string."""
_DATA_TYPE: Final = re.compile(
    r"u?(?:int|float|real|double|long|short|word|dword|dint|lreal|bool|boolean|string|number|integer|byte)[0-9]*",
    re.IGNORECASE,
)


class Label(NamedTuple):
    """The name of a record, and the keys that it is made of."""

    text: str
    keys: tuple[str, ...]


_NO_LABEL: Final = Label("", ())


def label_of(members: dict[str, Any], layout: Layout, readings: Collection[str] = ()) -> Label:
    """Name an object in a list. Every field that can tell two objects apart counts, except those in `readings`."""
    has_value = bool(layout.values)
    parts = sensor_parts(members, layout, 0, has_value=has_value)
    names = {key: text for key in layout.names if (text := name_in(members, key, has_value=has_value))}
    for key in layout.places:
        is_text = isinstance(members[key], str)
        is_redundant = bool(names) and spelling_of(key) in {"address", "addr", "register", "reg"}
        is_remark = not has_value and spelling_of(key) in {"type", "kind", "source"} and not (parts or names)
        is_remark |= spelling_of(key) in {"index", "idx"} and bool(layout.times) and not is_text
        if not (is_redundant or is_remark or key in readings) and (text := place_of(members[key])):
            parts[key] = text
    if parts or len(names) > 1:  # beside a real name, a long id is that of the row
        names = {key: text for key, text in names.items() if not _is_row_id(key, text)}
    parts |= names
    if not parts and layout.bare_value and len(texts := free_texts(members, layout)) == 1:
        parts = {key: _part(text) for key, text in texts.items()}
    return Label(joined(parts, layout), tuple(parts))


def labels_of(records: Collection[tuple[dict[str, Any], Layout]]) -> list[Label]:
    """Name the objects of a list. A number such as an `input` counts only if it alone numbers them."""
    readings = [_readings(members, layout) if layout.places else [] for members, layout in records]

    def labels(counting: Collection[str]) -> list[Label]:
        return [
            label_of(members, layout, [key for key in keys if key not in counting])
            if layout.has_names or layout.bare_value
            else _NO_LABEL
            for (members, layout), keys in zip(records, readings, strict=True)
        ]

    found = labels(())
    if not readings[0] or len({label.text for label in found}) == len(found):
        return found
    every = [members for members, _ in records]
    keys = [key for key in readings[0] if spelling_of(key) != "quantity"]
    # Two inputs that are 0 and 1 may be off and on.
    return labels([key for key in keys if counts(key, every, 1) or (len(every) > 2 and counts(key, every, 0))])


def _readings(members: dict[str, Any], layout: Layout) -> list[str]:
    """Return the places that hold a state such as `open`, or a number such as the level of an `input`."""
    if layout.values or any(spelling_of(key).endswith("value") for key in members):
        return []
    numbers = (key for key in layout.places if number_of(members[key]) is not None)
    return [key for key in numbers if key in layout.weak_places or str(members[key]).isalpha()]


def counts(key: str, records: Sequence[dict[str, Any]], first: int) -> bool:
    """Whether a field numbers several records in their order."""
    return len(records) > 1 and all(number_of(one.get(key)) == at for at, one in enumerate(records, first))


def free_texts(members: dict[str, Any], layout: Layout) -> dict[str, str]:
    """Return the texts that no rule understands, and that might be names."""
    return {
        key: text
        for key in layout.unknown_in(members)
        if isinstance(text := members[key], str)
        and 0 < len(text) <= PART_CHARS_MAX
        and not text[0].isdigit()
        and number_of(text) is None
        and text.lower() not in {"nan", "null", "none", "n/a"}
    }


def possible_names(members: dict[str, Any], layout: Layout) -> dict[str, Any]:
    """Return the free texts, and a whole number that is the only unknown field beside a `value`."""
    unknown = layout.unknown_in(members)
    if len(unknown) == 1 and len(layout.bare_value or "") > 1 and members[unknown[0]].__class__ is int:
        return {key: members[key] for key in unknown}
    return free_texts(members, layout)


def text_of(raw: object) -> str:
    """Return a field as a part of a name, or an empty text if it can't be one."""
    if isinstance(raw, str):
        return _part(raw)
    if isinstance(raw, float) and raw.is_integer() and abs(raw) < 2**53:
        raw = int(raw)
    return str(raw) if raw.__class__ is int and raw.bit_length() <= 128 else ""


def sensor_parts(members: dict[str, Any], layout: Layout, depth: int, *, has_value: bool) -> dict[str, str]:
    """The fields that name a sensor beyond doubt. Of a device's several ids, only the most stable one counts."""
    parts: dict[str, str] = {}
    for key in layout.devices:
        if text := text_of(members[key]) if key.lower() != "sn" or isinstance(members[key], str) else "":
            parts[key] = text
            break
    for key in layout.headers if depth < _DEPTH_MAX else ():
        if (header := members[key]).__class__ is dict and (inner := LAYOUTS[tuple(header)]).has_names:
            found = [*sensor_parts(header, inner, depth + 1, has_value=False).items()]
            found = [
                (name, text) for name, text in found if name in inner.devices or is_sensor_key(name) or is_gateways(key)
            ]
            if not found and spelling_of(key) not in {"header", "meta", "metadata", "topic"}:
                found = [(name, text) for name in inner.names[:1] if (text := text_of(header[name]))]
            if found:
                parts[key] = ",".join(text for _, text in found)
    for key in layout.sensors:
        # In {"sensor": 512}, the number is the measurement.
        is_name = isinstance(raw := members[key], str) and number_of(raw) is None
        if (is_name or has_value or spelling_of(key).endswith(("id", "name"))) and (text := text_of(raw)):
            parts[key] = text
    for key in layout.tags:
        if isinstance(tags := members[key], dict) and (text := _tag_set(tags, is_declared=is_point(members))):
            parts[key] = text
    return parts


def _tag_set(tags: dict[Any, Any], *, is_declared: bool) -> str:
    """Tags are texts. Without `fields` beside them, a PLC's `tags` may instead be its measurements."""
    if is_declared:
        texts = {
            text_of(key): text_of(one) or str(one) for key, one in tags.items() if isinstance(one, str | int | float)
        }
        return ",".join(f"{key}={texts[key]}" for key in sorted(texts))
    if not all(isinstance(key, str) and isinstance(one, str) for key, one in tags.items()):
        return ""
    if all(number_of(one) is not None and not _is_key_of_name(key) for key, one in tags.items()):
        return ""
    return ",".join(f"{_part(key)}={_part(tags[key])}" for key in sorted(tags))


def _is_key_of_name(key: str) -> bool:
    return LAYOUTS[(key,)].has_names


def is_gateways(header: str) -> bool:
    """Whether a header describes the gateway that received the message."""
    return spelling_of(header).startswith("gateway")


def is_sensor_key(key: str) -> bool:
    """Whether a key names the thing that measures, also inside a header or an envelope."""
    return spelling_of(key).startswith(("sensor", "node", "meter", "asset", "machine", "station"))


def name_in(members: dict[str, Any], key: str, *, has_value: bool) -> str:
    """Return the name under a key. `n` is a count, unless it is a text beside a value."""
    raw = members[key]
    if key.lower() == "n" and not (has_value and isinstance(raw, str)):
        return ""
    return text_of(raw)


def place_of(raw: object) -> str:
    """Return a field such as `channel` as a part of a name. A float or a data type gives an empty text."""
    text = text_of(raw) if not isinstance(raw, float) else ""
    return "" if _DATA_TYPE.fullmatch(text) else text


def _is_row_id(key: str, text: str) -> bool:
    if key.lower() != "id":
        return False
    return time_ms_of(text) is not None if text.isdecimal() else SERIAL_TEXT.fullmatch(text) is not None


def joined(parts: dict[str, str], layout: Layout) -> str:
    """Join the parts of a name, with the tags last."""
    if not layout.tags:
        return ",".join(parts.values())
    return ",".join(parts[key] for key in sorted(parts, key=layout.tags.__contains__))  # as in line protocol


def _part(text: str) -> str:
    return text.replace("\0", "\\x00") if "\0" in text else text

"""Finds the sensor that a whole payload names."""

import re
from typing import Any, Final

from tidegate_values.mappings import HARDWARE_ADDRESS
from tidegate_values.payloads.identity import (
    PART_CHARS_MAX,
    SERIAL_TEXT,
    free_texts,
    is_gateways,
    is_sensor_key,
    joined,
    name_in,
    place_of,
    sensor_parts,
    text_of,
)
from tidegate_values.payloads.keys import LAYOUTS, Layout, spelling_of
from tidegate_values.payloads.model import NO_SOURCE, Source
from tidegate_values.payloads.scalars import number_of, time_ms_of

_REMEMBERED_SOURCES_MAX: Final = 20_000
_REMEMBERED_KEYS_MAX: Final = 64
_PERIOD_MS_MAX: Final = 400 * 86_400_000
KINDS_OF_MESSAGE: Final = ("type", "kind", "source", "topic", "group", "model")
_LOOSE_DEVICES: Final = frozenset({"device", "dev", "devicename", "devname", "thing"})
"""Such a key may also name the hub or the receiver."""
CIRCUMSTANCES: Final = frozenset({"gateway", "gw", "receiver", "cell", "wifi", "network", "ap", "scene", "effect"})
"""Their ids keep returning, although the sensor stays the same."""
_DIGIT: Final = re.compile("[0-9]")

_sources: Final[dict[tuple[Layout, object, object], tuple[Source, str]]] = {}


def source_and_doubt(members: dict[str, Any], layout: Layout) -> tuple[Source, str]:
    """Return the sensor that a whole payload names, and the fields that only may name one.

    A sensor repeats its names in every message, so the answer is remembered.
    """
    assert layout.naming_fields is not None, "the caller has checked `has_names`"
    fields = layout.naming_fields(members)
    # 1 equals true and 1.0, but only 1 may be a name.
    key = (layout, fields, tuple(map(type, fields)) if fields.__class__ is tuple else fields.__class__)
    try:
        return _sources[key]
    except TypeError:  # tags or a header
        return _source_and_doubt(members, layout)
    except KeyError:
        found = _source_and_doubt(members, layout)
    if found[0].text and len(members) <= _REMEMBERED_KEYS_MAX and len(repr(fields)) <= PART_CHARS_MAX:
        if len(_sources) >= _REMEMBERED_SOURCES_MAX:
            _sources.clear()
        _sources[key] = found
    return found


def _source_and_doubt(members: dict[str, Any], layout: Layout) -> tuple[Source, str]:
    """Beside one `value`, every name counts. Beside named fields, a name that may change is only a doubt."""
    has_value = layout.bare_value is not None
    parts = sensor_parts(members, layout, 0, has_value=has_value)
    doubts = {} if has_value else _take_guesses(parts, layout)
    if not layout.values:  # beside named fields, a signal is weak or good, and flaps as sensors take turns
        parts = {key: text for key, text in parts.items() if spelling_of(key) != "signal" or _DIGIT.search(text)}
    is_settled = not has_value and any(
        key in parts and spelling_of(key) not in _LOOSE_DEVICES for key in layout.devices
    )
    if layout.has_sender and (sender := _sender(members)):
        parts["from"] = sender
    for key in layout.places:
        if text := place_of(members[key]):
            is_radio_id = not is_settled and (key == "model" or (key == "channel" and "model" in parts))
            if has_value or is_radio_id or HARDWARE_ADDRESS.fullmatch(text):
                parts[key] = text
            elif not spelling_of(key).endswith(KINDS_OF_MESSAGE) and not _is_state(text):
                doubts[key] = text
    for key in layout.names:
        if text := name_in(members, key, has_value=has_value):
            may_count = key.lower() == "id" and "model" not in parts and SERIAL_TEXT.fullmatch(text)
            (doubts if is_settled or may_count else parts)[key] = text
    if has_value and not parts:
        doubts |= free_texts(members, layout)
    if list(parts.values()) == [doubts.get("id")] and HARDWARE_ADDRESS.fullmatch(doubts["id"]):  # an optional `mac`
        parts = {"id": doubts.pop("id")}
    # Beside an id that may count messages, as in a meter's telegram, only the words can tell two sensors apart.
    return _source_of(parts, members, layout, are_ids=bool(layout.values) or "id" in doubts), doubt_of(doubts)


def enveloped_source(members: dict[str, Any]) -> Source:
    """Return the sensor that is named inside the only object of a payload, as in `{"data": {"sensor": "a", ...}}`."""
    keys = [key for key, one in members.items() if one.__class__ is dict]
    if len(keys) != 1 or not (layout := LAYOUTS[tuple(inner := members[keys[0]])]).has_names:
        return NO_SOURCE
    parts = sensor_parts(inner, layout, 0, has_value=False)
    parts = {key: text for key, text in parts.items() if key in layout.devices or is_sensor_key(key)}
    return _source_of(parts, inner, layout, keys[0], are_ids=bool(layout.values))


def declared_part(key: object, raw: object) -> str:
    """Return a field that a mapping's `source` selects. An object counts with its ids or tags, as without a mapping."""
    if not isinstance(raw, dict):
        return text_of(raw)
    return ",".join(sensor_parts({str(key): raw}, LAYOUTS[(str(key),)], 0, has_value=False).values())


def _source_of(parts: dict[str, str], members: dict[str, Any], layout: Layout, *envelope: str, are_ids: bool) -> Source:
    if not parts:
        return NO_SOURCE
    addresses = {key: parts[key] for key in layout.names if HARDWARE_ADDRESS.fullmatch(parts.get(key, ""))}
    is_address = bool(addresses) and not are_ids and parts.keys() <= {"model", *layout.names}
    ids = addresses if is_address else parts if are_ids else _ids_among(parts, members, layout)
    paths = tuple(((*envelope, key), key in ids) for key in sorted(parts, key=layout.tags.__contains__))
    return Source(joined(parts, layout), joined(ids, layout), is_address, paths)


def _ids_among(parts: dict[str, str], members: dict[str, Any], layout: Layout) -> dict[str, str]:
    """Leave out what may be a setting, a state or an optional name: a bare word, and a name beside an id."""
    ids = {
        key: text
        for key, text in parts.items()
        if key in layout.devices or key.lower().endswith("id") or not isinstance(members[key], str)
    }
    for key, text in parts.items():
        if key in layout.places:
            is_id = True
        elif key in layout.names:
            is_id = all(spelling_of(one) in _LOOSE_DEVICES for one in ids) and _DIGIT.search(text) is not None
        else:
            is_id = key.lower().endswith("name") or _DIGIT.search(text) is not None
        if is_id:
            ids[key] = text
    return {key: text for key, text in parts.items() if key in ids}


def _take_guesses(parts: dict[str, str], layout: Layout) -> dict[str, str]:
    """Remove the parts that need not name the sensor, and return those that may."""
    taken = {key: parts.pop(key) for key in list(parts) if key in layout.guessed or is_gateways(key)}
    return {
        key: text
        for key, text in taken.items()
        if key.lower().endswith("id") and layout.guessed.get(key, "gateway") not in CIRCUMSTANCES
    }


def doubt_of(fields: dict[str, str]) -> str:
    """Write the fields that may name a sensor as `PayloadValues.doubt` has them."""
    return ",".join(f"{key}={text_of(text)}" for key, text in fields.items())[:PART_CHARS_MAX]


def _sender(members: dict[str, Any]) -> str:
    """Return the field `from`, if it stands beside `to`, and the two are not a period, a range or two states."""
    first, last = members["from"], members.get("to")
    first_ms, last_ms = time_ms_of(first), time_ms_of(last)
    is_period = first_ms is not None and last_ms is not None and 0 <= last_ms - first_ms <= _PERIOD_MS_MAX
    is_address = first.__class__ is last.__class__ is int and max(first, last) >= 2**24
    return text_of(first) if is_address and not is_period else ""


def _is_state(text: str) -> bool:
    return text.isalpha() and number_of(text) is not None

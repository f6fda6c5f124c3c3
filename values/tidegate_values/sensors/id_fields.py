"""Finds the fields of a payload that may name a sensor, although they are no part of its source.

It sees only the names of a payload's values, such as `data.probe.id` or `0.item.id`, and their contents.
"""

import re
from collections.abc import Iterator
from enum import IntEnum
from functools import lru_cache
from typing import Final, NamedTuple

from tidegate_values.payloads.identity import text_of
from tidegate_values.payloads.keys import LAYOUTS, ends_in_remark, spelling_of
from tidegate_values.payloads.source import CIRCUMSTANCES, KINDS_OF_MESSAGE
from tidegate_values.sensors.doubts import TOPIC, place_of

EXTRA: Final = "\0"
"""It starts the name of a field that is not among the values, such as one of `PayloadValues.doubt`."""
_HEXADECIMAL_ID: Final = re.compile(r"(?:0x)?(?=[0-9:-]*+[a-f])(?:[0-9a-f]{2}[:-]?){6,8}\Z", re.IGNORECASE)
"""A chip's address, such as that of a 1-Wire probe."""
_CODE: Final = re.compile(r"(?:0x|[a-z])(?=\S*[0-9])\S{1,63}\Z", re.IGNORECASE)
"""A text such as `probe-1`. A word without a digit is more often a state."""
_BUS_ADDRESSES: Final = frozenset(map(str, range(1, 248)))
"""A larger number under a key such as `sensor` is its reading, and 0 may mean off."""
_FEW: Final = frozenset("123456")
_SIGNAL: Final = re.compile("rssi|snr", re.IGNORECASE)
_VARYING_START: Final = re.compile(r".*(?:/|[0-9][^.]*\.)")
"""The start of a name that has a record's name, a position or a key such as `0x4A21`."""
_COMPONENT: Final = re.compile(r"[^./0-9][0-9][^./]*\.\Z")

Names = tuple[str, ...]


class Rank(IntEnum):
    """How surely a field names a sensor."""

    NONE = 0
    HINT = 1
    """Only if the readings follow it."""
    NAME = 2
    """If its contents keep returning."""
    ID = 3
    """Also if one steady content follows another."""


class IdField(NamedTuple):
    """What an id at one place of a payload would name."""

    readings: dict[str, int]
    """The position of each value that may be of another sensor when the id changes."""
    others: Names
    """The ids and times beside them."""
    place: str
    """What a mapping's `source` needs to select it."""
    is_address: bool
    """Whether it stands beside a device's id in a nested object, like the number of one of that device's parts."""
    component: str
    """The start of the names in its object, if that has readings and a key like `DS18B20` or `meter2`. Else empty.

    Such an object is one of a device's sensors. One like `device` or `info` may describe the whole payload.
    """


def rank_of(names: Names, index: int, raw: object, *, has_source: bool) -> tuple[Rank, frozenset[str] | None]:
    """Return the rank of a value's field. If it only names a sensor as a small number, also return those numbers."""
    if (name := names[index]).startswith(EXTRA):
        return Rank.NONE if _is_circumstance(name) else Rank.ID if name[1:].lower() == "id" else Rank.NAME, None
    match _role_of(name):
        case "id" | "name" | "guess" as role:
            is_id = role == "id" or (role == "guess" and not has_source)
            return min(Rank.ID if is_id else Rank.NAME, _rank_by_object(names, name)), None
        case "place" | "sensor" as role:
            rank = Rank.HINT if has_source else Rank.NAME if role == "place" else Rank.ID
            return rank, None if role == "place" and isinstance(raw, str) else _BUS_ADDRESSES
        case "unknown" if not isinstance(raw, float) and text_of(raw) in _FEW:
            return Rank.HINT, _FEW
        case "unknown" if isinstance(raw, str) and not has_source:
            if _HEXADECIMAL_ID.match(raw):
                return _rank_by_object(names, name), None
            return Rank.HINT if _CODE.match(raw) else Rank.NONE, None
    return Rank.NONE, None


@lru_cache(maxsize=256)
def id_field(names: Names, index: int) -> IdField:
    """An id concerns all values of its payload or its record, except those in another object that has its own id."""
    name = names[index]
    start, tail = _VARYING_START.match(name), name.lstrip(EXTRA)
    record = re.match(r".*/|(?:.*\.)?[0-9]+\.|", name)
    assert record is not None
    owners = {_object_of(one) for one in names if _role_of(one) == "id"}
    foreign = tuple(one for one in owners if not (name.startswith(one) or one.startswith(_object_of(name))))
    own = [(at, one) for at, one in enumerate(names) if f"{one}/".startswith(record[0]) and not one.startswith(foreign)]
    readings = {one: at for at, one in own if one != name and not _describes(one, names)}
    if start and ("/" in name or sum(one.endswith(name[start.end() - 1 :]) for one in set(names)) == 1):
        tail = name[start.end() :]
    place = TOPIC if tail == TOPIC else ("$.." if tail != name else "") + place_of(tuple(tail.split(".")))
    is_address = "." in name and any(LAYOUTS[(key,)].devices for key in _keys_beside(names, name))
    others = tuple(one for _, one in own if one not in readings and not one.startswith(EXTRA))
    outer = _object_of(name)
    is_component = _COMPONENT.search(outer) and any(one.startswith(outer) and is_measured(one) for one in readings)
    return IdField(readings, others, place, is_address, outer if is_component else "")


@lru_cache(maxsize=50_000)
def is_measured(name: str) -> bool:
    """Whether a field may be what a sensor measures, and is no message counter, uptime or signal strength."""
    key = _key_of(name)
    layout = LAYOUTS[(key,)]
    is_unknown = layout.unknown_in({key: None}) and not (layout.relative_times or ends_in_remark(key))
    return bool(layout.values or (is_unknown and not _SIGNAL.search(key)))


def _describes(name: str, names: Names) -> bool:
    is_id = name.startswith(EXTRA) or EXTRA + name in names or _role_of(name) in {"id", "name", "guess"}
    return is_id or bool(LAYOUTS[(_key_of(name),)].sure_times and len(_key_of(name)) > 1)


def _rank_by_object(names: Names, name: str) -> Rank:
    """An object that measures nothing may describe the receiver, or something that passes, such as a job."""
    keys, outer = list(_keys_beside(names, name)), _key_of(_object_of(name)[:-1])
    if not outer or any(is_measured(key) and _role_of(f"{outer}.{key}") != "id" for key in keys):
        return Rank.ID
    layout = LAYOUTS[(f"{outer}_id",)]
    if LAYOUTS[(_key_of(name),)].names and not (layout.sensors or layout.devices):
        return Rank.NONE
    return Rank.HINT if any(map(_SIGNAL.search, keys)) else Rank.ID


@lru_cache(maxsize=50_000)
def _role_of(name: str) -> str:
    """The top level of a payload is left to its source and its `doubt`. A receiver and a network name no sensor."""
    *outer, key = re.split("[./]", name)
    layout, word = LAYOUTS[(key,)], spelling_of(key)
    if word == "n" or any(map(_is_circumstance, (*outer, key, *layout.guessed.values()))):
        return ""
    if layout.sensors and not word.endswith(("id", "name")) and not outer:
        return "sensor"
    if layout.devices or layout.names or layout.sensors:
        is_name = word.endswith("name") or (layout.names and word != "id")
        return "" if not outer else "name" if is_name else "guess" if layout.guessed else "id"
    if layout.places:
        return "place" if outer and not layout.weak_places and word not in KINDS_OF_MESSAGE else ""
    stem = LAYOUTS[(f"{word.removesuffix('id')}_id",)]
    return "unknown" if is_measured(key) and not (layout.values or word.isdecimal()) and stem.sensors else ""


def _is_circumstance(key: str) -> bool:
    return spelling_of(key) in CIRCUMSTANCES or spelling_of(key).startswith(("gateway", "gw"))


def _keys_beside(names: Names, name: str) -> Iterator[str]:
    return (_key_of(one) for one in names if one != name and _object_of(one) == _object_of(name))


def _key_of(name: str) -> str:
    return name[len(_object_of(name)) :]


def _object_of(name: str) -> str:
    """Return the start of a name up to its last key, with the separator."""
    return name[: max(name.rfind("."), name.rfind("/")) + 1]

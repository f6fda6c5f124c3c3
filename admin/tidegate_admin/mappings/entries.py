"""Merges the entries that a command gives into a mapping's `fields` and `sensors`. It does no I/O."""

import shlex
from collections.abc import Mapping, Sequence
from typing import Any, Final

from tidegate_values.mapping_fields import FieldMeaning, Meaning, Meanings, Place, start_ms
from tidegate_values.mappings import NamedSensor
from tidegate_wire.errors import RefusedError

Entry = Mapping[str, Any]
"""The settings of an entry before they are checked. Its `since` has the form in which it is saved."""

FIELD_SCOPE: Final = ("name", "since", "site", "sensor")
_SETTINGS: Final = FieldMeaning.model_fields.keys() - set(FIELD_SCOPE)
_SELECTOR: Final = ("site", "topic", "device", "source")
_OF_COUNTER: Final = frozenset({"wraps_at", "wraps_to", "max_rate"})
_SHOWN_MAX: Final = 8


def settings_of(entry: FieldMeaning) -> dict[str, Any]:
    """Return what an entry declares, without its scope."""
    return entry.model_dump(exclude_defaults=True, exclude=set(FIELD_SCOPE))


def field_label(entry: Entry) -> str:
    """Return the scope of a field's entry, as it is typed after `--field`."""
    return " ".join([entry["name"], *(f"{key}={entry[key]}" for key in FIELD_SCOPE[1:] if entry.get(key))])


def label_of(entry: FieldMeaning) -> str:
    """Return the scope of a saved entry in quotes, for a message."""
    return repr(field_label(entry.model_dump()))


def merged_fields(
    saved: Sequence[FieldMeaning],
    given: Sequence[Entry],
    dropped: Sequence[Entry],
    *inherited: Sequence[FieldMeaning],
    replace_undated: bool,
) -> list[Entry]:
    """Return the saved entries in their order, and then the new ones. An entry keeps the settings that are not given.

    A setting that is given without a value is removed, and so is an entry that then has none.

    Raises:
        RefusedError: an entry to drop does not exist.
    """
    earlier: dict[object, FieldMeaning] = {one.scope: one for one in saved}
    order = {scope: index for index, scope in enumerate(earlier)}
    for one in dropped:
        if _scope(one) not in order:
            similar = [each for each in saved if each.name == one["name"]] or saved
            labels = shlex.join(field_label(each.model_dump()) for each in similar[:_SHOWN_MAX])
            raise RefusedError(
                f"the mapping has no entry {field_label(one)!r}",
                hint=f"its entries include {labels}" if labels else "`tidegate mapping list` shows the entries",
            )
        earlier.pop(_scope(one), None)
    for one in given if replace_undated else ():
        earlier.pop(_scope({**one, "since": None}), None)
    meanings = Meanings(list(earlier.values()), *inherited)
    merged = [_completed(_updated(earlier.pop(_scope(one), None), one), meanings) for one in given]
    merged = [one for one in merged if one.keys() - set(FIELD_SCOPE)]
    kept = [one.model_dump(exclude_defaults=True) for one in earlier.values()]
    return sorted([*kept, *merged], key=lambda one: order.get(_scope(one), len(order)))


def merged_sensors(
    saved: Sequence[NamedSensor], given: Sequence[Entry], *, replace_undated: bool
) -> list[NamedSensor | Entry]:
    """Return the saved names, and then the new ones. A new name replaces that of the same sensor and date."""
    replaced = {(tuple(map(one.get, _SELECTOR)), one.get("since")) for one in given}
    replaced |= {(selector, None) for selector, _ in replaced if replace_undated}
    return [*(one for one in saved if one.scope not in replaced), *given]


def still_set(given: Entry, *layers: Sequence[FieldMeaning]) -> list[str]:
    """Return the settings that an entry removes, and that its field still gets from a weaker one."""
    meaning = _meaning(given, Meanings(*layers))
    return [key for key, one in given.items() if one in ("", []) and meaning and meaning.settings.get(key) is not None]


def _meaning(entry: Entry, meanings: Meanings) -> Meaning | None:
    place = Place((), entry.get("site", ""), entry.get("sensor"), start_ms(entry.get("since")))
    return meanings.find(entry["name"], place)


def _scope(entry: Entry) -> tuple[object, ...]:
    return tuple(map(entry.get, FIELD_SCOPE))


def _updated(saved: FieldMeaning | None, given: Entry) -> Entry:
    settings = saved.model_dump(exclude_defaults=True) if saved else {}
    outdated = _OF_COUNTER if given.get("kind", "counter") != "counter" else ()
    settings = {**{key: one for key, one in settings.items() if key not in outdated}, **given}
    return {key: one for key, one in settings.items() if key not in _SETTINGS or one not in ("", [])}


def _completed(entry: Entry, saved: Meanings) -> Entry:
    """Each entry must be valid by itself, so one for a date or a site repeats the kind or the unit that it refines."""
    meaning = _meaning(entry, saved)
    if meaning and meaning.kind == "counter" and entry.keys() & _OF_COUNTER:
        entry = {"kind": "counter", **entry}
    return {"unit": meaning.unit, **entry} if meaning and "from_unit" in entry else entry

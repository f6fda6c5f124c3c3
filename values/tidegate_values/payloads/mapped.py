"""Applies a mapping to a decoded payload. The built-in rules decide whatever the mapping leaves unset."""

import re
from collections import defaultdict
from collections.abc import Sequence
from difflib import get_close_matches
from itertools import islice
from typing import Any, Final

from tidegate_values.display_names import display_name
from tidegate_values.mapping_paths import Reference, reference
from tidegate_values.mappings import EVENT_TIME, NO_PLACE, TopicMapping
from tidegate_values.payloads.collector import Scope, quoted
from tidegate_values.payloads.descriptions import rated, timed, unit_in
from tidegate_values.payloads.documents import Reader
from tidegate_values.payloads.identity import label_of, text_of
from tidegate_values.payloads.mapped_places import DeviceSearch, Place, missing_device, places_of, select, tags_of
from tidegate_values.payloads.meanings import apply_meanings, with_device
from tidegate_values.payloads.model import NAME_CHARS_MAX
from tidegate_values.payloads.scalars import is_local_time, number_of, quality_of, unit_of
from tidegate_values.payloads.source import declared_part
from tidegate_values.payloads.standards import SENML_KEYS, is_senml, read_senml, with_bases
from tidegate_wire.sparkplug.message import Message

_MS_PER_UNIT: Final = {"s": 1000.0, "ms": 1.0, "us": 0.001}
_NAMES_MAX: Final = 1_000
_DEVICE_CHARS_MAX: Final = 256
_SEARCHED_ITEMS_PER_VALUE: Final = 3
_OVERRIDES_SENML: Final = ("name", "value", "time", "time_offset", "unit")


def payload_scope(found: Reader, mapping: TopicMapping, document: Any) -> Scope:
    """Return what a mapping says about a payload that the built-in rules then read as a whole."""
    return _Record(found, mapping, Place((document,), ())).scope(Scope(found.time_ms))


def has_records(mapping: TopicMapping, document: Any) -> bool:
    """Whether the mapping says what the records are, so that `read_records` has to read the payload."""
    if mapping.records or mapping.columns or mapping.name or mapping.value:
        return True
    texts = [*mapping.device, mapping.time, mapping.time_offset, mapping.unit, mapping.quality]
    is_relative = any(text and text != EVENT_TIME and reference(text).origin in {"record", "key"} for text in texts)
    if isinstance(document, dict):
        return bool(missing_device(mapping, Place((document,), ())))
    return is_relative and isinstance(document, list)


def finish(found: Reader, mapping: TopicMapping, document: Any) -> None:
    """Apply what the mapping declares about the values that were read."""
    has_id = bool(found.source or found.doubt)
    if mapping.declares_source:
        found.source = found.doubt = ""
    if mapping.source and NO_PLACE not in mapping.source:
        found.source = _declared_source(found, mapping, document, has_id=has_id)
    if isinstance(document, Message) and found.values and missing_device(mapping, Place((document,), ())):
        found.report("mapping", f"The mapping for {mapping.topic} finds no device. Sparkplug B has it at $topic[3:].")
    if mapping.fields:
        apply_meanings(found, mapping)
    if mapping.has_name_in_payload:
        found.display_name = display_name(mapping.name_places, found.event.topic, document)


def _declared_source(found: Reader, mapping: TopicMapping, document: Any, *, has_id: bool) -> str:
    """A part may be missing, because one receiver hears models with a channel and models without.

    All may be missing in a hub's own status. The mapping only seems wrong if the payload has an id, or a similar key.
    """
    parts = [_source_parts(mapping, reference(text), document, found.values_max) for text in mapping.source]
    if any(len(some) > 1 for some in parts):
        found.leave_out([value.raw for value in found.values], "Its payload has several sources.")
        found.values.clear()
        found.report(
            "mapping",
            f"The mapping for {mapping.topic} finds several sources at {', '.join(mapping.source)} in one payload, "
            "so its values are left out. Use the setting device in place of source.",
        )
        return ""
    if not any(parts) and any(value.number is not None for value in found.values):
        keys = {_last_word(value.name) for value in found.values}
        if has_id or any(get_close_matches(_last_word(text), keys, cutoff=0.8) for text in mapping.source):
            found.report("mapping", f"The mapping for {mapping.topic} finds no source at {', '.join(mapping.source)}.")
    return ",".join(part for some in parts for part in some)


def _last_word(path: str) -> str:
    return "".join(re.findall(r"\w+", path.lower())[-1:])


def _source_parts(mapping: TopicMapping, where: Reference, document: Any, count_max: int) -> set[str]:
    """Return the first field that a path selects in the payload or its records, and that field of the other records."""
    selected = list(islice(select(where.query, document), count_max))
    if not selected and where.origin == "record":
        records = (place.nodes[-1] for place in islice(places_of(mapping, document), count_max))
        starts = (start for record in records for start in (record, tags_of(record)))
        selected = [one for start in starts for one in islice(select(where.query, start), 1)]
    alike = ((keys, raw) for keys, raw in selected if _path(keys) == _path(selected[0][0]))
    return {declared_part(keys[-1] if keys else "", raw) for keys, raw in alike} - {""}


def _path(keys: Sequence[object]) -> str:
    """Join the keys that lead to a record, without the positions in lists."""
    return ".".join(text_of(key) for key in keys if isinstance(key, str))


def read_records(found: Reader, mapping: TopicMapping, document: Any) -> None:
    """Add the values of each record that the mapping selects."""
    places = list(islice(places_of(mapping, document), found.items_left + 1))
    found.is_full = len(places) > found.items_left
    if not places and not _has_empty_list(document):
        found.report("mapping", f"The mapping for {mapping.topic} finds no records at {mapping.records}.")
    places = places[: found.items_left]
    if mapping.records or mapping.columns or not mapping.device:
        records = [_Record(found, mapping, place) for place in places]
        scopes = [record.own_scope() for record in records]
        are_timed_lines = mapping.columns and any(scope.is_timed for scope in scopes)
        for record, scope in zip(records, scopes, strict=True):
            if are_timed_lines and not scope.is_timed:  # such as a title, the units or a total
                record.read(scope.withholding("mapping", f"A line of {mapping.topic} has numbers, but no usable time."))
            else:
                record.read(scope)
    else:
        devices = _Devices(found, mapping)
        is_pack = is_senml(document, found.event) and all(one.keys() <= SENML_KEYS for one in document)
        if is_pack and mapping.settings_used.isdisjoint(_OVERRIDES_SENML):
            devices.read_senml(places)
        else:
            devices.read(places)
        devices.separate()
    found.may_clash = True


class _Devices:
    """Reads the records of a mapping that has `device`, and does not say where the records are."""

    def __init__(self, found: Reader, mapping: TopicMapping) -> None:
        self._found = found
        self._mapping = mapping
        self._labels: list[tuple[str, str]] = []
        """For each value, the path to its record, and those of the record's ids that are not in its name."""

    def read(self, places: Sequence[Place]) -> None:
        """Read each place as a record. If it lacks the device, read the records inside it."""
        found, mapping = self._found, self._mapping
        items_left = _SEARCHED_ITEMS_PER_VALUE * found.values_max
        for place in places:
            search, rest = DeviceSearch(items_left), {}
            if isinstance(place.nodes[-1], dict | list) and (missing := missing_device(mapping, place)):
                rest = search.take_records(place, missing)
                items_left = search.items_left
                found.is_full |= search.items_left < 0
            if search.places and rest and not (mapping.name or mapping.value):
                self._read_rest(rest, place, search.places[0])
            for one in search.places or [place]:
                record = _Record(found, mapping, one)
                record.read(record.own_scope(), is_named_by_tags=bool(search.places))
                self._note(_path(one.keys), record.unused_label)

    def _read_rest(self, rest: dict[Any, Any], place: Place, first: Place) -> None:
        """The numbers beside a list of records are the sender's. Those beside an object may be the device's."""
        found, mapping, start = self._found, self._mapping, len(self._found.values)
        members, layout = found.usable(rest)
        scope = timed(found, members, layout, Scope(found.time_ms), is_record=bool(place.keys))
        if place.keys or not isinstance(first.keys[-1], int):
            scope = scope.withholding(
                "mapping",
                f"The mapping for {mapping.topic} finds {', '.join(mapping.device)} only inside "
                f"{quoted(_path(first.keys))}, so the numbers outside are left out. "
                "Give the whole path as device, or set records.",
            )
        times = [key for key in layout.times if found.time_in(members[key]) is not None]
        found.leave_out([members[key] for key in times], "It is the time of the values beside it.")
        found.read_payload({key: raw for key, raw in members.items() if key not in times}, scope)
        if sender := found.source[:_DEVICE_CHARS_MAX]:
            found.values[start:] = [with_device(value, sender) for value in found.values[start:]]
        self._note("", "")

    def read_senml(self, places: Sequence[Place]) -> None:
        """Read a pack, in which the base fields of a record also apply to the records after it."""
        found = self._found
        for place, members in zip(places, with_bases(one.nodes[-1] for one in places), strict=True):
            record = _Record(found, self._mapping, Place((place.nodes[0], members), place.keys))
            scope = record.scope(Scope(found.time_ms))
            read_senml(found, [{key: members[key] for key in members.keys() - record.used - {"bn"}}], scope)
            self._note("", text_of(members.get("bn")))

    def _note(self, path: str, label: str) -> None:
        self._labels += [(path, label)] * (len(self._found.values) - len(self._labels))

    def separate(self) -> None:
        """If different records give a device the same field at the same time, start its name with their ids."""
        values = self._found.values
        seen: dict[tuple[str | None, str, str | None, int], set[tuple[str, str]]] = defaultdict(set)
        for value, labels in zip(values, self._labels, strict=True):
            seen[value.device, value.name, value.unit, value.time_ms].add(labels)
        needs_path = {key[:3]: len({path for path, _ in some}) > 1 for key, some in seen.items() if len(some) > 1}
        for index, (value, (path, label)) in enumerate(zip(values, self._labels, strict=True)):
            if (key := (value.device, value.name, value.unit)) in needs_path:
                name = "/".join(filter(None, (path if needs_path[key] else "", label, value.name)))
                if len(name) <= NAME_CHARS_MAX:
                    values[index] = with_device(value._replace(name=name), value.device)


def _has_empty_list(document: Any) -> bool:
    return document == [] or (isinstance(document, dict) and [] in document.values())


class _Record:
    """Reads one record."""

    def __init__(self, found: Reader, mapping: TopicMapping, place: Place) -> None:
        self._found = found
        self._mapping = mapping
        self._place = place
        self.used: set[str] = set()
        """The record's keys that a setting has selected."""
        self.unused_label = ""
        """The record's ids that are neither in its device nor in its name."""
        self._used_tags: set[str] = set()

    def own_scope(self) -> Scope:
        """Return the scope of the record's values."""
        found, scope = self._found, Scope(self._found.time_ms)
        for node in self._place.nodes if self._mapping.time is None else ():
            if isinstance(node, dict):
                scope = timed(found, *found.usable(node), scope, is_record=True)
        return self.scope(scope)

    def read(self, scope: Scope, *, is_named_by_tags: bool = False) -> None:
        """Add the record's values."""
        found, mapping, raw = self._found, self._mapping, self._place.nodes[-1]
        for where in (reference(text) for text in mapping.source if text != NO_PLACE):
            if raw is self._place.nodes[0] or not any(select(where.query, self._place.nodes[0])):
                self._find(where)  # the record holds the source, which is then no part of its name
        name = self._joined(mapping.name) if mapping.name else self._default_name(is_named_by_tags=is_named_by_tags)
        if mapping.name and not name:
            scope = self._missing(scope, "name", ", ".join(mapping.name))
        if mapping.value is not None:
            self._read_value(name, reference(mapping.value), scope)
        elif isinstance(raw, dict):
            found.read_record(name, found.usable(raw)[0], self.used, 1, scope)
        else:
            found.read_value(name, "", raw, 1, scope)

    def _read_value(self, name: str, where: Reference, scope: Scope) -> None:
        found, raw = self._found, self._place.nodes[-1]
        if isinstance(raw, dict):
            members, layout = found.usable(raw)
            scope = rated(found, members, layout, scope, is_beside_value=True)
            scope = scope._replace(unit=scope.unit or unit_in(members, layout))
        prefix = f"{name}/" if name else ""
        selected: list[Any]
        if where.query is not None and where.origin in {"record", "payload"} and not where.query.singular_query():
            start = self._place.nodes[0] if where.origin == "payload" else raw
            for keys, one in (selected := list(islice(select(where.query, start), found.values_max + 1))):
                found.read(prefix + text_of(keys[-1]), one, 2, scope)
        else:
            for one in (selected := self._find(where, looks_outward=False)):
                if self._mapping.value_names is None:
                    found.read_value(name, prefix, one, 1, scope)
                else:
                    self._read_list(prefix, one, self._mapping.value_names, scope)
        if not selected and scope.quality == "good":
            found.report("mapping", f"The mapping for {self._mapping.topic} finds no value at {where.text}.")

    def _read_list(self, prefix: str, items: Any, names_at: str, scope: Scope) -> None:
        """Name a list's elements by another list. `unit` may select such a list too."""
        names, units = self._list(names_at), self._list(self._mapping.unit)
        if not isinstance(items, list) or len(items) != len(names) or not all(map(text_of, names)):
            self._found.report("mapping", f"The mapping for {self._mapping.topic} lacks names at {names_at}.")
            return
        for index, (name, raw) in enumerate(zip(names, items, strict=True)):
            unit = unit_of(units[index if len(units) > 1 else 0]) if len(units) in {1, len(items)} else None
            self._found.read(prefix + text_of(name), raw, 2, scope.with_unit(unit))

    def _list(self, text: str | None) -> list[Any]:
        selected = self._find(reference(text), count_max=_NAMES_MAX) if text else []
        return selected[0] if len(selected) == 1 and isinstance(selected[0], list) else selected

    def scope(self, scope: Scope) -> Scope:
        """Return the scope with the device, time, unit and quality that the mapping finds."""
        mapping = self._mapping
        if mapping.device:
            device = self._joined(mapping.device, tries_tags=True)
            is_usable = 0 < len(device) <= _DEVICE_CHARS_MAX
            scope = (
                scope._replace(device=device)
                if is_usable
                else self._missing(scope, "device", ", ".join(mapping.device))
            )
        if mapping.unit is not None:
            scope = scope._replace(unit=unit_of(self._one(mapping.unit)))
        if mapping.quality is not None and (stated := self._one(mapping.quality)) is not None:
            quality = quality_of(stated, mapping.quality_codes)
            if mapping.good:
                written = str(stated).lower() if isinstance(stated, bool) else text_of(stated)
                quality = "good" if written in mapping.good else "bad"
            if quality is None:
                self._found.report(
                    "quality", f"The quality {str(stated)[:20]!r} is unknown, so its value is uncertain."
                )
            scope = scope._replace(quality=quality or "uncertain")
        return self._shifted(self._timed(scope))

    def _timed(self, scope: Scope) -> Scope:
        mapping, found = self._mapping, self._found
        if mapping.time is None or mapping.time == EVENT_TIME:
            return scope
        written = self._one(mapping.time)
        if not self._place.keys:  # it may turn out to be usable
            found.unused_times = "", [written]
        if (time_ms := found.time_in(written)) is not None:
            return scope._replace(time_ms=found.declared_time_ms(time_ms), is_timed=True)
        what = "time_zone for the time" if is_local_time(written) else "time"
        found.report(
            "mapping", f"The mapping for {mapping.topic} has no {what} at {mapping.time}, so the event's counts."
        )
        return scope

    def _shifted(self, scope: Scope) -> Scope:
        mapping, shift = self._mapping, 0.0
        index = next((key for key in reversed(self._place.keys) if isinstance(key, int)), 0)
        for setting, text, factor in (("time_offset", mapping.time_offset, 1), ("time_step", mapping.time_step, index)):
            if text is not None:
                if (number := number_of(self._one(text))) is None:
                    return self._missing(scope, setting, text)
                shift += factor * number * _MS_PER_UNIT[mapping.time_unit or "s"]
        if not shift:
            return scope
        time_ms, repeated = self._found.declared_time_ms(scope.time_ms + shift), self._found.repeated_times
        if both_ms := repeated.get(scope.time_ms):
            repeated[time_ms] = both_ms[0] + time_ms - scope.time_ms, both_ms[1] + time_ms - scope.time_ms
        return scope._replace(time_ms=time_ms, is_timed=True)

    def _missing(self, scope: Scope, setting: str, text: str) -> Scope:
        return scope.withholding("mapping", f"The mapping for {self._mapping.topic} finds no {setting} at {text}.")

    def _default_name(self, *, is_named_by_tags: bool) -> str:
        """Name the record by its key in an object, and by its own ids, as far as the device has not used them."""
        mapping, (nodes, keys) = self._mapping, self._place
        uses_key = any(text and text.startswith("$key") for text in (*mapping.device, mapping.time))
        query = reference(mapping.records).query if mapping.records else None
        is_member = query is not None and not query.singular_query() and isinstance(keys[-1], str)
        parts = [text_of(keys[-1])] if is_member and not uses_key else []
        if isinstance(nodes[-1], dict):
            members, layout = self._found.usable(nodes[-1])
            rest = {key: raw for key, raw in members.items() if key not in self.used}
            if mapping.device and self._used_tags:
                rest["tags"] = {key: raw for key, raw in tags_of(rest).items() if key not in self._used_tags}
            label = label_of(*self._found.usable(rest))
            if mapping.device and not (is_named_by_tags if layout.tags else layout.values):
                self.unused_label = label.text
            else:
                self.used.update(label.keys)
                parts.append(label.text)
        return "/".join(filter(None, parts))

    def _joined(self, texts: Sequence[str], *, tries_tags: bool = False) -> str:
        """Join what several references select. It is empty if one of them selects nothing."""
        parts = [[text_of(one) for one in self._find(reference(text), tries_tags=tries_tags)] for text in texts]
        return "/".join(part for some in parts for part in some if part) if all(map(any, parts)) else ""

    def _one(self, text: str) -> Any:
        return next(iter(self._find(reference(text))), None)

    def _find(
        self, where: Reference, *, looks_outward: bool = True, tries_tags: bool = False, count_max: int = 32
    ) -> list[Any]:
        """A path that the record lacks is tried on the objects around it, from the inside out."""
        nodes, tags = self._place.nodes, tags_of(self._place.nodes[-1])
        match where.origin:
            case "constant":
                return [where.text]
            case "topic":
                starts: list[Any] = [self._found.event.topic.split("/")]
            case "key":
                starts = [list(self._place.keys)]
            case "payload":
                starts = [nodes[0]]
            case "record":
                starts = [nodes[-1], *(one for one in nodes[-2::-1] if looks_outward and isinstance(one, dict))]
                starts += [tags] if tries_tags else []
        for start in starts:
            if selected := list(islice(select(where.query, start), count_max)):
                keys = selected[0][0]
                if start is nodes[-1] and len(keys) == 1:
                    self.used.add(keys[0])
                elif start is tags or (start is nodes[-1] and keys[:-1] == ("tags",)):
                    self._used_tags.update(keys[-1:])
                return [one for _, one in selected]
        return []

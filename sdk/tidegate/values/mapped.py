"""Applies a mapping to a decoded payload. The built-in rules decide whatever the mapping leaves unset."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Any, Final, NamedTuple

from tidegate.mappings import EVENT_TIME, NO_PLACE, Reference, TopicMapping, reference
from tidegate.values.collector import Scope
from tidegate.values.descriptions import rated, timed, unit_in
from tidegate.values.documents import Reader
from tidegate.values.identity import label_of, text_of
from tidegate.values.scalars import is_local_time, number_of, quality_of, unit_of
from tidegate.values.source import declared_part

_MS_PER_UNIT: Final = {"s": 1000.0, "ms": 1.0, "us": 0.001}
_NAMES_MAX: Final = 1_000
_DEVICE_CHARS_MAX: Final = 256


class _Place(NamedTuple):
    """A record, and where it is."""

    nodes: tuple[Any, ...]
    """The payload, the containers inside it that lead to the record, and the record."""
    keys: tuple[str | int, ...]
    """The keys and positions that lead to the record."""


def payload_scope(found: Reader, mapping: TopicMapping, document: Any) -> Scope:
    """Return what a mapping says about a payload that the built-in rules then read as a whole."""
    return _Record(found, mapping, _Place((document,), ())).scope(Scope(found.time_ms))


def has_records(mapping: TopicMapping, document: Any) -> bool:
    """Whether the mapping says what the records are, so that `read_records` has to read the payload."""
    if mapping.records or mapping.columns or mapping.name or mapping.value:
        return True
    texts = [*mapping.device, mapping.time, mapping.time_offset, mapping.unit, mapping.quality]
    is_relative = any(text and text != EVENT_TIME and reference(text).origin in {"record", "key"} for text in texts)
    return is_relative and isinstance(document, list)


def finish(found: Reader, mapping: TopicMapping, document: Any) -> None:
    """Apply what the mapping declares about the values that were read."""
    if mapping.source:
        found.source, found.doubt = _declared_source(mapping, document), ""
    elif mapping.names_the_sensor:
        found.source = found.doubt = ""


def _declared_source(mapping: TopicMapping, document: Any) -> str:
    """A part may be missing, because one receiver hears models with a channel and models without."""
    queries = (reference(text).query for text in mapping.source if text != NO_PLACE)
    selected = (one for query in queries for one in islice(_select(query, document), 1))
    return ",".join(filter(None, (declared_part(keys[-1] if keys else "", raw) for keys, raw in selected)))


def read_records(found: Reader, mapping: TopicMapping, document: Any) -> None:
    """Add the values of each record that the mapping selects."""
    places = list(islice(_places(mapping, document), found.items_left + 1))
    found.is_full = len(places) > found.items_left
    for place in places[: found.items_left]:
        _Record(found, mapping, place).read()
    if not places and not _has_empty_list(document):
        found.report("mapping", f"The mapping for {mapping.topic} finds no records at {mapping.records}.")
    found.withhold_clashes(0)


def _places(mapping: TopicMapping, document: Any) -> Iterator[_Place]:
    """A list that `records` names stands for its elements, as does a payload that is a list."""
    query = reference(mapping.records).query if mapping.records else None
    for keys in (keys for keys, _ in _select(query, document)) if query else [()]:
        nodes = [document]
        for key in keys:
            nodes.append(nodes[-1][key])
        if isinstance(nodes[-1], list) and (query is None or query.singular_query()):
            yield from (_Place((*nodes, one), (*keys, index)) for index, one in enumerate(nodes[-1]))
        else:
            yield _Place(tuple(nodes), keys)


def _select(query: Any, node: Any) -> Iterator[tuple[tuple[Any, ...], Any]]:
    if not isinstance(node, dict | list):  # the library would parse a text as JSON
        yield from [((), node)] if query.empty() else ()
        return
    from jsonpath import JSONPathError  # noqa: PLC0415 # as in `tidegate.mappings`

    try:
        yield from ((match.parts, match.obj) for match in query.finditer(node))
    except (JSONPathError, RecursionError, TypeError, ValueError, OverflowError):  # too deep, or a type of CBOR
        return


def _has_empty_list(document: Any) -> bool:
    return document == [] or (isinstance(document, dict) and [] in document.values())


class _Record:
    """Reads one record."""

    def __init__(self, found: Reader, mapping: TopicMapping, place: _Place) -> None:
        self._found = found
        self._mapping = mapping
        self._place = place
        self._used: set[str] = set()

    def read(self) -> None:
        """Add the record's values."""
        found, mapping, raw = self._found, self._mapping, self._place.nodes[-1]
        scope = Scope(found.time_ms)
        for node in self._place.nodes if mapping.time is None else ():
            if isinstance(node, dict):
                scope = timed(found, *found.usable(node), scope, is_record=True)
        scope = self.scope(scope)
        name = self._joined(mapping.name) if mapping.name else self._default_name()
        if mapping.name and not name:
            scope = self._missing(scope, "name", ", ".join(mapping.name))
        if mapping.value is not None:
            self._read_value(name, reference(mapping.value), scope)
        elif isinstance(raw, dict):
            found.read_record(name, found.usable(raw)[0], self._used, 1, scope)
        else:
            found.read_value(name, "", raw, 1, scope)

    def _read_value(self, name: str, where: Reference, scope: Scope) -> None:
        found, raw = self._found, self._place.nodes[-1]
        if isinstance(raw, dict):
            members, layout = found.usable(raw)
            scope = rated(found, members, layout, scope, is_beside_value=True)
            scope = scope._replace(unit=scope.unit or unit_in(members, layout))
        start = self._place.nodes[0] if where.origin == "payload" else raw
        prefix = f"{name}/" if name else ""
        if where.query is not None and where.origin in {"record", "payload"} and not where.query.singular_query():
            selected = list(islice(_select(where.query, start), found.values_max + 1))
            for keys, one in selected:
                found.read(prefix + text_of(keys[-1]), one, 2, scope)
        else:
            selected = [((), one) for one in self._find(where, looks_outward=False)]
            for _, one in selected:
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
            device = self._joined(mapping.device)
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
                shift += factor * number * _MS_PER_UNIT[mapping.time_unit]
        if not shift:
            return scope
        return scope._replace(time_ms=self._found.declared_time_ms(scope.time_ms + shift), is_timed=True)

    def _missing(self, scope: Scope, setting: str, text: str) -> Scope:
        return scope.withholding("mapping", f"The mapping for {self._mapping.topic} finds no {setting} at {text}.")

    def _default_name(self) -> str:
        """Name the record by its key in an object, and by its own ids, as far as the device has not used them."""
        mapping, (nodes, keys) = self._mapping, self._place
        uses_key = any(text and text.startswith("$key") for text in (*mapping.device, mapping.time))
        query = reference(mapping.records).query if mapping.records else None
        is_member = query is not None and not query.singular_query() and isinstance(keys[-1], str)
        parts = [text_of(keys[-1])] if is_member and not uses_key else []
        if isinstance(nodes[-1], dict):
            members, layout = self._found.usable(nodes[-1])
            if not (mapping.device and (layout.tags or not layout.values)):
                rest = {key: raw for key, raw in members.items() if key not in self._used}
                label = label_of(*self._found.usable(rest))
                self._used.update(label.keys)
                parts.append(label.text)
        return "/".join(filter(None, parts))

    def _joined(self, texts: Sequence[str]) -> str:
        """Join what several references select. It is empty if one of them selects nothing."""
        parts = [[text_of(one) for one in self._find(reference(text))] for text in texts]
        return "/".join(part for some in parts for part in some if part) if all(map(any, parts)) else ""

    def _one(self, text: str) -> Any:
        return next(iter(self._find(reference(text))), None)

    def _find(self, where: Reference, *, looks_outward: bool = True, count_max: int = 32) -> list[Any]:
        """A path that the record lacks is tried on the objects around it, from the inside out."""
        nodes = self._place.nodes
        match where.origin:
            case "constant":
                return [where.text]
            case "topic":
                starts: Sequence[Any] = [self._found.event.topic.split("/")]
            case "key":
                starts = [list(self._place.keys)]
            case "payload":
                starts = nodes[:1]
            case "record":
                starts = [nodes[-1], *(one for one in nodes[-2::-1] if looks_outward and isinstance(one, dict))]
        for start in starts:
            if selected := list(islice(_select(where.query, start), count_max)):
                if start is nodes[-1] and len(keys := selected[0][0]) == 1:
                    self._used.add(keys[0])
                return [one for _, one in selected]
        return []

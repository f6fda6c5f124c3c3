"""Finds the records of a payload: those that a mapping's `records` selects, or else those that have its `device`."""

from collections.abc import Iterator
from typing import Any, NamedTuple

lazy from jsonpath import JSONPathError

from tidegate_values.mapping_paths import Reference, reference
from tidegate_values.mappings import TopicMapping
from tidegate_values.payloads.identity import text_of
from tidegate_values.payloads.model import LEVELS_MAX


class Place(NamedTuple):
    """A record, and where it is."""

    nodes: tuple[Any, ...]
    """The payload, the containers inside it that lead to the record, and the record."""
    keys: tuple[str | int, ...]
    """The keys and positions that lead to the record."""

    def inside(self, key: str | int, node: Any) -> Place:
        """The place of a member or an element."""
        return Place((*self.nodes, node), (*self.keys, key))


def places_of(mapping: TopicMapping, document: Any) -> Iterator[Place]:
    """A list that `records` names stands for its elements, as does a payload that is a list."""
    query = reference(mapping.records).query if mapping.records else None
    for keys in (keys for keys, _ in select(query, document)) if query else [()]:
        place = Place((document,), ())
        for key in keys:
            place = place.inside(key, place.nodes[-1][key])
        if isinstance(place.nodes[-1], list) and (query is None or query.singular_query()):
            yield from (place.inside(index, one) for index, one in enumerate(place.nodes[-1]))
        else:
            yield place


def select(query: Any, node: Any) -> Iterator[tuple[tuple[Any, ...], Any]]:
    """Yield what a JSONPath selects, with the keys that lead to it."""
    if not isinstance(node, dict | list):  # the library would parse a text as JSON
        yield from [((), node)] if query.empty() else ()
        return
    try:
        yield from ((match.parts, match.obj) for match in query.finditer(node))
    except JSONPathError, RecursionError, TypeError, ValueError, OverflowError:  # too deep, or a type of CBOR
        return


def tags_of(record: Any) -> dict[Any, Any]:
    """Return the tags of a line of line protocol, or of the same record in Telegraf's JSON."""
    return tags if isinstance(record, dict) and isinstance(tags := record.get("tags"), dict) else {}


def missing_device(mapping: TopicMapping, place: Place) -> list[Reference]:
    """Return the parts of `device` that a record lacks, and that a record inside it may have."""
    return [one for one in map(reference, mapping.device) if one.origin in {"record", "key"} and not _has(place, one)]


def _has(place: Place, where: Reference) -> bool:
    starts = [list(place.keys)] if where.origin == "key" else [place.nodes[-1], tags_of(place.nodes[-1])]
    return any(text_of(raw) for start in starts for _, raw in select(where.query, start))


class DeviceSearch:
    """Searches a container for the outermost records that have the device."""

    def __init__(self, items_max: int) -> None:
        self.places: list[Place] = []
        self.items_left = items_max

    def take_records(self, place: Place, missing: list[Reference]) -> dict[Any, Any]:
        """Note the records inside a place, and return its other members. A list with a record has only records."""
        node, count = place.nodes[-1], len(self.places)
        if isinstance(node, list) and not any(isinstance(raw, dict | list) for raw in node):
            return {}
        rest, others = {}, []
        for key, raw in node.items() if isinstance(node, dict) else enumerate(node):
            self.items_left -= 1
            if self.items_left < 0:
                break
            inner, before = place.inside(key, raw), len(self.places)
            if isinstance(raw, dict | list) and len(inner.keys) < LEVELS_MAX:
                if still_missing := [one for one in missing if not _has(inner, one)]:
                    rest[key] = self.take_records(inner, still_missing)
                else:
                    self.places.append(inner)
            if len(self.places) == before:
                rest[key] = raw
                others.append(inner)
        if isinstance(node, dict):
            return rest
        self.places += others if len(self.places) > count else []
        return {}

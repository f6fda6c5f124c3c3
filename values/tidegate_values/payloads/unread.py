"""Lists the numbers of a payload that give no value, and what became of each.

The payload is read again by the usual rules, with a distinct object for each number. A number has given a value if
that very object is the `raw` of one. So the list is exact whatever the rules do, and ordinary reading pays nothing.
"""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from itertools import islice
from typing import Any, Final, NamedTuple

from tidegate_values.event import Event
from tidegate_values.mapping_paths import reference
from tidegate_values.mappings import EVENT_TIME, NO_PLACE, TopicMapping
from tidegate_values.payloads.collector import JSON_STARTS, Scope
from tidegate_values.payloads.documents import Reader
from tidegate_values.payloads.mapped_places import select
from tidegate_values.payloads.model import NAME_CHARS_MAX, TEXT_CHARS_MAX, VALUES_MAX, WHOLE_PAYLOAD
from tidegate_values.payloads.reading import document_of, read_document
from tidegate_values.payloads.scalars import number_and_unit_of
from tidegate_values.payloads.standards import is_senml
from tidegate_wire.sparkplug.message import Message

UNREAD_MAX: Final = 100_000
_PLACES: Final = ("device", "source", "name", "value_names", "time", "time_offset", "time_step", "unit", "quality")
_DISTINCT: Final[dict[type, type]] = {
    kind: type(kind.__name__, (kind,), {"__slots__": (), "__class__": kind}) for kind in (int, float, str)
}
"""Python shares equal small numbers and texts, but not those of a subclass. `__class__` hides it from the rules."""


class Unread(NamedTuple):
    """A number of a payload that gave no value."""

    path: str
    """The keys and positions that lead to it, such as `items.0.id`."""
    raw: object
    reason: str
    """What became of it, as a whole sentence."""


def unread_numbers(event: Event) -> list[Unread]:
    """Return the first 100,000 numbers that give no value, not even a bad one. It is much slower than `read_values`.

    A text such as `21.5` counts as a number, and a boolean does not. A payload that can't be decoded has no numbers.
    """
    found = _Tracer(event, event.mapping, VALUES_MAX)
    document = document_of(found)
    if isinstance(document, Message):
        metrics = tuple(replace(one, value=_distinct(one.value)) for one in document.metrics)
        document = replace(document, metrics=metrics)
        roots = [(one.label, one.value) for one in document.metrics]
    else:
        roots = [("", document := _distinct(document))]
    found = read_document(found, document)
    otherwise = found.explain_the_rest(document)
    read = {id(found.origins.get(id(value.raw), value.raw)) for value in found.values}
    unread = (
        Unread(path or WHOLE_PAYLOAD, raw.__class__(raw), found.reasons.get(id(raw), otherwise))
        for name, root in roots
        for path, raw in found.walk(root, name)
        if type(raw) in _DISTINCT.values() and id(raw) not in read and _is_number(raw)
    )
    return list(islice(unread, UNREAD_MAX))


def _is_number(raw: object) -> bool:
    if not isinstance(raw, str):
        return True
    return len(raw) <= TEXT_CHARS_MAX and not raw.strip().isalpha() and number_and_unit_of(raw)[0] is not None


def _distinct(document: Any) -> Any:
    """Return a copy in which no two numbers or texts are the same object."""
    holder = [document]
    containers: list[Any] = [holder]
    while containers:
        container = containers.pop()
        for key, raw in container.items() if isinstance(container, dict) else enumerate(container):
            if isinstance(raw, dict | list | tuple):
                container[key] = list(raw) if isinstance(raw, tuple) else type(raw)(raw)
                containers.append(container[key])
            elif type(raw) in _DISTINCT:
                container[key] = _DISTINCT[type(raw)](raw)
    return holder[0]


class _Tracer(Reader):
    """Reads as usual, and notes why it passes over a number. Its tables have the `id` of an object as their key."""

    def __init__(self, event: Event, mapping: TopicMapping | None, values_max: int) -> None:
        super().__init__(event, mapping, values_max)
        self.reasons: dict[int, str] = {}
        self.origins: dict[int, object] = {}
        self._sums: list[float] = []  # they must stay alive, or their ids are used again
        self._decoded: dict[int, Any] = {}

    def walk(self, node: Any, path: str = "") -> Iterator[tuple[str, Any]]:
        """Yield a node and everything inside it, in the payload's order."""
        levels = [iter([(path, node)])]
        while levels:
            for at, raw in levels[-1]:
                is_json = isinstance(raw, str) and (id(raw) in self._decoded or raw.startswith(JSON_STARTS))
                inner = self.embedded(raw) if is_json else raw
                yield at, inner
                if isinstance(inner, dict | list):
                    levels.append(_children(at, inner))
                    break
            else:
                levels.pop()

    def leave_out(self, raw: object, reason: str) -> None:
        for _, one in self.walk(raw):
            if type(one) in _DISTINCT.values() or id(one) in self.origins:
                self.reasons.setdefault(id(self.origins.get(id(one), one)), reason)

    def embedded(self, text: str) -> Any:
        if id(text) not in self._decoded:
            self._decoded[id(text)] = _distinct(super().embedded(text))
        return self._decoded[id(text)]

    def with_base(self, raw: object, base: float) -> object:
        if (total := super().with_base(raw, base)) is not raw and isinstance(total, float):
            self._sums.append(total)
            self.origins[id(total)] = raw
        return total

    def read_record(
        self,
        name: str,
        members: dict[str, Any],
        used: Collection[str],
        level: int,
        scope: Scope,
        *,
        separator: str = "/",
    ) -> None:
        super().read_record(name, members, used, level, scope, separator=separator)
        if self.is_full:
            return
        if not (self.is_mapped and level == 1 and self._places()):  # the mapping may have another use for them
            self.leave_out([members.get(key) for key in used], "It is a part of its record's name.")
        self._explain_descriptions(members)

    def _explain_descriptions(self, record: dict[Any, Any]) -> None:
        members, layout = self.usable(record)
        for role, keys in (("time", layout.times), ("quality", layout.qualities + layout.statuses)):
            self.leave_out([members[key] for key in keys], f"It is in the field for its record's {role}.")
        self.leave_out([members[key] for key in layout.units + layout.properties], "It describes its record's value.")

    def _places(self) -> list[tuple[str, str]]:
        """Return the settings of the mapping that select a field, each with its place."""
        settings = ((name, getattr(self.mapping, name) or ()) for name in _PLACES)
        places = ((name, one) for name, given in settings for one in ((given,) if isinstance(given, str) else given))
        return [(name, one) for name, one in places if one not in {EVENT_TIME, NO_PLACE}]

    def explain_the_rest(self, document: Any) -> str:
        """Note what a mapping has passed over, and return the reason for any number that still has none."""
        if isinstance(document, Message) and not document.type.endswith(("BIRTH", "DATA")):
            return "Only the births and data of Sparkplug B have values."
        if self.is_full:
            return f"The payload has more than {self.values_max:,} values."
        if (mapping := self.mapping) is not None:
            records = _selected(mapping.records, document) if mapping.records else [document]
            containers = [one for _, one in self.walk(document) if isinstance(one, dict | list)]
            for setting, text in self._places():
                for start in {"payload": [document], "record": containers}.get(reference(text).origin, []):
                    self.leave_out(_selected(text, start), f"It is at the place of the mapping's {setting}.")
            if mapping.value is not None:
                self.leave_out(records, f"The mapping reads only a named value at {mapping.value}.")
            elif not is_senml(document, self.event):
                self.leave_out(records, "It is a part of its record's name.")
            if mapping.records:
                return f"It is outside the mapping's records, {mapping.records}."
        if is_senml(document, self.event):
            return "In SenML, it is a time, a base or another field that describes a value."
        return "It is in the header or the times of a table."


def _children(path: str, container: dict[Any, Any] | Sequence[Any]) -> Iterator[tuple[str, Any]]:
    for key, raw in container.items() if isinstance(container, dict) else enumerate(container):
        yield (f"{path}.{key}" if path else str(key))[:NAME_CHARS_MAX], raw


def _selected(place: str, node: Any) -> list[Any]:
    return [raw for _, raw in select(reference(place).query, node)] if isinstance(node, dict | list) else []

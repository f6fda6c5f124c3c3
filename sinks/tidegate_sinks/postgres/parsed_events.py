"""Keeps what was parsed for an event's row until its values are encoded, so that each payload is read once."""

from __future__ import annotations

from tidegate import Event
from tidegate.event import origin_and_position
from tidegate.values import PayloadValues, read_values

Headers = tuple[tuple[object, ...], tuple[int, int] | None]
"""The result of `origin_and_position`."""


class ParsedEvents:
    """Holds about `values_max` values at most. The events beyond that are parsed when they are taken."""

    def __init__(self, values_max: int = 0) -> None:
        self._room = values_max
        self._kept: dict[int, tuple[PayloadValues, Headers, Event]] = {}  # holding the event keeps its `id` unique

    def keep(self, event: Event) -> tuple[bool, Headers]:
        """Return whether the payload is known to be strict JSON, and the headers."""
        headers = origin_and_position(event)
        if self._room <= 0:
            return False, headers
        read = read_values(event)
        self._kept[id(event)] = read, headers, event
        self._room -= len(read.values) + 1
        return read.is_json, headers

    def take(self, event: Event) -> tuple[PayloadValues, Headers, Event]:
        """Return the event with its values and headers, and forget them."""
        return self._kept.pop(id(event), None) or (read_values(event), origin_and_position(event), event)

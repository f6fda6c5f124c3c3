"""Keeps what was parsed for an event's row until its values are encoded, so that each payload is read once."""

from collections.abc import Iterable, Iterator
from typing import Final

from tidegate import Event
from tidegate_values.event import origin_and_position
from tidegate_values.payloads import PayloadValues, read_values
from tidegate_values.payloads.flat import FlatValues

Headers = tuple[tuple[object, ...], tuple[int, int] | None]
"""The result of `origin_and_position`."""

PARSED_VALUES_MAX: Final = 120_000
"""This many values may wait in memory between the rows of their events and their own."""
_STEP_VALUES: Final = 1_000


class ParsedEvents:
    """Holds about `values_max` values at most. The events beyond that are parsed when they are taken."""

    def __init__(self, values_max: int = 0) -> None:
        self._room = values_max
        self._kept: dict[int, tuple[PayloadValues, Headers, Event]] = {}  # holding the event keeps its `id` unique

    def keep(self, event: Event) -> tuple[bool, Headers]:
        """Return whether the payload is known to be strict JSON, and the headers."""
        if (kept := self._kept.get(id(event))) is None:
            if self._room <= 0:
                return False, origin_and_position(event)
            kept = self._kept[id(event)] = read_values(event), origin_and_position(event), event
            # Flat values stay columns, so counting them must not build their objects.
            self._room -= 1 + len(read.numbers if isinstance(read := kept[0], FlatValues) else read.values)
        return kept[0].is_json, kept[1]

    def keep_in_steps(self, events: Iterable[Event]) -> Iterator[None]:
        """Parse events before they are needed, for `overlap`."""
        step_end = self._room - _STEP_VALUES
        for event in events:
            if self._room <= 0:
                return
            self.keep(event)
            if self._room <= step_end:
                step_end = self._room - _STEP_VALUES
                yield

    def take(self, event: Event) -> tuple[PayloadValues, Headers, Event]:
        """Return the event with its values and headers, and forget them."""
        return self._kept.pop(id(event), None) or (read_values(event), origin_and_position(event), event)

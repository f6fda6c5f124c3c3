"""Reads the usual payload, a flat JSON object or a bare number, by the plan in the cached `Layout` of its keys.

This is only a shortcut. It gives exactly what `Reader` gives, or else leaves the payload to `Reader`.
`tests/values/test_values_flat.py` compares the two.
"""

from collections.abc import Container, Iterable
from functools import cached_property
from itertools import repeat
from typing import Any, Final

from tidegate_values.event import Event
from tidegate_values.payloads.collector import SET_CLOCK_MS_MIN, TIME_MS_END, new
from tidegate_values.payloads.documents import MORE_THAN_TEXT
from tidegate_values.payloads.identity import free_texts
from tidegate_values.payloads.keys import LAYOUTS
from tidegate_values.payloads.model import LAG_MS_MIN, WHOLE_PAYLOAD, Columns, Elements, PayloadValues, Value
from tidegate_values.payloads.scalars import NOT_FINITE, NUMBER_END, NUMBER_TINY, number_of, time_ms_of
from tidegate_values.payloads.source import doubt_of, source_and_doubt
from tidegate_wire.sparkplug.message import Quality
from tidegate_wire.uplink.device_time import SKEW_MS_MAX

_EVENT_TIME_MS_END: Final = TIME_MS_END - SKEW_MS_MAX
_ALL_GOOD: Final[Iterable[Quality]] = repeat("good")


class FlatValues(PayloadValues):
    """Good values with one time and no unit, as columns. A reader that takes the columns saves a `Value` for each."""

    is_json = True

    def __init__(
        self, names: tuple[str, ...], members: dict[str, Any], numbers: list[float | None], time_ms: int
    ) -> None:
        self.names = names
        self.members = members
        """The raw values by their names."""
        self.numbers = numbers
        self.time_ms = time_ms

    @cached_property
    def values(self) -> list[Value]:  # type: ignore[override] # it can be set too
        """The values, which are built on first use."""
        return self.without((), ())

    def without(self, names: Container[str], kept: Container[str]) -> list[Value]:
        """Build only the values that a reader needs."""
        numbers, time_ms = self.numbers, self.time_ms
        return [
            new(Value, (name, numbers[at], time_ms, "good", raw, None, None))
            for at, (name, raw) in enumerate(self.members.items())
            if name not in names or name in kept
        ]

    def raw_items(self) -> Iterable[tuple[str, Any]]:
        """Return the name and the raw value of each value."""
        return self.members.items()

    def elements(self) -> Iterable[Elements]:
        """Return the elements of each value, straight from the columns."""
        members, none = self.members, repeat(None)
        # With the keyword `strict`, this call would take twice as long.
        return zip(members, self.numbers, repeat(self.time_ms), _ALL_GOOD, members.values(), none, none)

    def columns(self) -> Columns:
        """Return the values as columns."""
        return self.names, self.members.values(), self.numbers, self.time_ms


def read_flat(event: Event, document: Any, values_max: int, time_field: str | None = None) -> FlatValues | None:  # noqa: C901, PLR0912 # calls are slower
    """Return the values of a strict JSON payload that no mapping changes, or None if it needs the general rules."""
    members = document if document.__class__ is dict else {WHOLE_PAYLOAD: document}
    layout, time_ms = LAYOUTS[names := tuple(members)], event.event_time_ms
    if not (layout.has_plan and len(members) <= values_max and SET_CLOCK_MS_MIN <= time_ms < _EVENT_TIME_MS_END):
        return None
    numbers: list[float | None] = []
    for raw in members.values():
        kind = raw.__class__
        if kind is float and (NUMBER_TINY < raw < NUMBER_END or -NUMBER_END < raw < -NUMBER_TINY or not raw):
            numbers.append(raw)
        elif (kind is int or kind is bool) and raw.bit_length() <= 64:
            numbers.append(raw * 1.0)
        elif raw is None or (kind is str and ((":" in raw and raw[0] not in "{[") or not MORE_THAN_TEXT.match(raw))):
            numbers.append(None)
        elif kind is str and raw.isalpha() and not NOT_FINITE.match(raw):  # such as ON
            numbers.append(number_of(raw))
        else:
            return None
    keys, own_ms = (*layout.times, time_field) if time_field in members else layout.times, None
    for key in keys:
        if (own_ms := time_ms_of(members[key])) is not None:
            if own_ms != time_ms and not (
                -SKEW_MS_MAX <= time_ms - own_ms < LAG_MS_MIN and event.receive_time_ms in (None, time_ms)
            ):
                return None  # the device's clock may be wrong, or the edge has chosen the time
            time_ms = own_ms
            break
    found = FlatValues(names, members, numbers, time_ms)
    if (keys or layout.last_seen) and own_ms is None:
        found.unused_times = "", [members[key] for key in keys + layout.last_seen]
    if layout.has_names:
        found.source_fields, found.doubt = source_and_doubt(members, layout)
    elif layout.bare_value and len(members) > 1:
        found.doubt = doubt_of(free_texts(members, layout))
    return found

"""Recognizes samples that have been sent before, such as those from a hub's cache. It does no I/O.

A sample is a repeat if it has a time of its own, and both that time and its value are unchanged. The same value without
such a time is a new measurement. So is another value with the same time, because a device's clock may stand still.
"""

from collections.abc import Sequence
from operator import itemgetter
from typing import Final, NamedTuple

from tidegate_alarms.plan import storable
from tidegate_alarms.states import Raw
from tidegate_values.payloads import Value

_FIELDS_MAX: Final = 256
"""A change in a further field does not show that a sensor is alive if its clock stands still."""
_TIME: Final = itemgetter(2)


class Sent(NamedTuple):
    """One field's samples in one message: their first and last times by the device's clock, and the last value."""

    first_ms: int
    last_ms: int
    raw: Raw
    quality: str = "good"

    @classmethod
    def of(cls, values: Sequence[Value], received_ms: int) -> Sent | None:
        """Return None if the samples have no time of their own."""
        last = max(reversed(values), key=_TIME)
        if last.time_ms == received_ms:
            return None
        return cls(min(map(_TIME, values)), last.time_ms, storable(last.raw), last.quality)

    def repeats(self, earlier: Sent) -> bool:
        """Whether it adds nothing to an earlier message. A list that reaches further back has new samples."""
        return self.first_ms >= earlier.first_ms and self[1:] == earlier[1:]


Contents = dict[str, tuple[int | None, Raw]]
"""The last sample of each field of a sensor: its own time, if it has one, and its value."""


def has_own_time(values: Sequence[Value], received_ms: int) -> bool:
    """Whether any of a message's values has a time of its own."""
    for value in values:  # noqa: SIM110 # `any` is slower
        if value[2] != received_ms:
            return True
    return False


def compare(contents: Contents, values: Sequence[Value], received_ms: int, heard_ms: int) -> tuple[bool, Contents]:
    """Return whether a whole message has anything new, and the next contents. The sensor was last heard at `heard_ms`.

    A hub's copy is rarely the same bytes. It may lack fields, such as the quality of the radio link, have null in
    them, or have further ones. None of that is new, unless it was measured after the sensor was last heard. Beside
    samples with their own times, a field without one describes the message, and counts only if it has changed.
    """
    latest: Contents = {}
    for value in sorted(values, key=_TIME):
        latest[value.name] = None if value.time_ms == received_ms else value.time_ms, storable(value.raw)
    is_new = False
    for name, (time_ms, raw) in latest.items():
        before_ms, before = contents.get(name, (None, None))
        if time_ms is None or time_ms == before_ms:
            is_new = None not in (raw, before) and raw != before
        else:  # a time that was the receive time to the millisecond has not been kept
            is_new = time_ms > heard_ms or (before_ms is not None and time_ms != heard_ms)
        if is_new:
            break
    merged = contents | latest
    return is_new, merged if len(merged) <= _FIELDS_MAX else dict(list(latest.items())[:_FIELDS_MAX])

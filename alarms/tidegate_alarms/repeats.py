"""Recognizes samples that have been sent before, such as those from a hub's cache. It does no I/O.

A sample is a repeat if it has a time of its own, and both that time and its value are unchanged. The same value without
such a time is a new measurement. So is another value with the same time, because a device's clock may stand still.
"""

from collections.abc import Sequence
from operator import itemgetter
from typing import Final, NamedTuple

from tidegate_alarms.clocks import TOLERANCE_MS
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


class Last(NamedTuple):
    """The newest sample of one field of a sensor's whole messages."""

    time_ms: int | None = None
    """None if it has no time of its own."""
    raw: Raw = None
    spacing_ms: int = 0
    """The device's time since the sample before."""
    older: tuple[int, Raw, int] | None = None
    """The last older sample that has come since: its time, its value, and when it was received."""


Contents = dict[str, Last]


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
    is_new, latest = False, {}
    for name, value in {one.name: one for one in sorted(values, key=_TIME)}.items():
        has_news, latest[name] = _follow(contents.get(name, Last()), value, received_ms, heard_ms)
        is_new |= has_news
    merged = contents | latest
    return is_new, merged if len(merged) <= _FIELDS_MAX else dict(list(latest.items())[:_FIELDS_MAX])


def _follow(last: Last, value: Value, received_ms: int, heard_ms: int) -> tuple[bool, Last]:
    """Return whether a field's sample shows that the sensor is alive, and what to remember.

    A sample that is older than the newest one may be from a stale cache, from a buffer, or from a clock that was set
    back. A buffer follows a live message at once. Such a clock's first sample comes when a reading is due, and its
    second one keeps pace with the first. If the clock restarts for each message, only the value changes.
    """
    time_ms, raw = value.time_ms, storable(value.raw)
    if time_ms in (received_ms, last.time_ms):
        has_changed = None not in (raw, last.raw) and raw != last.raw
        return has_changed, Last(None if time_ms == received_ms else time_ms, raw, last.spacing_ms)
    if time_ms > (last.time_ms or heard_ms):
        # A sample whose time was its receive time to the millisecond may not have been compared.
        return time_ms != heard_ms, Last(time_ms, raw, time_ms - (last.time_ms or time_ms))
    if last.older:
        device_ms, edge_ms = time_ms - last.older[0], received_ms - last.older[2]
        has_changed = None not in (raw, last.older[1]) and raw != last.older[1]
        if not (device_ms or has_changed):
            return False, last
        if edge_ms > TOLERANCE_MS and (
            abs(device_ms - edge_ms) <= TOLERANCE_MS < device_ms or (has_changed and abs(device_ms) <= TOLERANCE_MS)
        ):
            return True, Last(time_ms, raw, edge_ms)
    pause_ms = received_ms - heard_ms
    is_expected = last.time_ms is not None and min(pause_ms, abs(pause_ms - last.spacing_ms)) <= TOLERANCE_MS
    return is_expected, last._replace(older=(time_ms, raw, received_ms))

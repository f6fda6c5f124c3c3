"""Recognizes samples that have been sent before, such as those from a hub's cache. It does no I/O.

A sample is a repeat if it has a time of its own, and both that time and its value are unchanged. The same value without
such a time is a new measurement. So is another value with the same time, because a device's clock may stand still.

A time that can't date the values, such as one without a zone, still identifies a message. But it may as well be the
date of a calibration, or come from a clock that stands. So it counts only once it has advanced from message to message.
"""

import zlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import islice
from operator import itemgetter
from typing import Final, NamedTuple

from tidegate_alarms.clocks import TOLERANCE_MS, Arrival, Position, is_same_pace
from tidegate_alarms.plan import storable
from tidegate_alarms.states import Raw
from tidegate_values.payloads import Value

_FIELDS_MAX: Final = 256
"""A change in a further field does not show that a sensor is alive if its clock stands still."""
_DIGESTS_MAX: Final = 16
_TIME: Final = itemgetter(2)
_EVIDENCE_MIN: Final = 2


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


@dataclass(slots=True)
class Contents:
    """What is known of a sensor's whole messages, if they have times of their own."""

    time_ms: int = 0
    raws: dict[str, Raw] = field(default_factory=dict)
    """The newest time in any of them, and the values that have that time or none."""
    spacing_ms: int = 0
    """The device's time between the last two."""
    older: tuple[int, dict[str, Raw], int] | None = None
    """The last older message that has come since: its time, its values, and when it was received."""

    def take(self, values: Sequence[Value], received_ms: int, heard_ms: int) -> bool:
        """Return whether a message shows that the sensor is alive. The sensor was last heard at `heard_ms`.

        Beside values with their own times, one without describes the message, and counts only if it has changed.
        """
        times_ms: set[int] = set(map(_TIME, values))
        times_ms.discard(received_ms)
        time_ms = max(times_ms)
        if len(times_ms) > 1 or len(values) > _FIELDS_MAX:
            values = [one for one in values if one.time_ms in (time_ms, received_ms)][:_FIELDS_MAX]
        raws = {one[0]: storable(one[4]) if one[1] is None else one[4] for one in values}
        if time_ms > (self.time_ms or heard_ms):  # the usual case
            self.spacing_ms = time_ms - (self.time_ms or time_ms)
            self.time_ms, self.raws, self.older = time_ms, raws, None
            return time_ms != heard_ms  # such a message has seemed to have no time when it first came
        if time_ms < self.time_ms or not self.time_ms:
            return self._take_older(time_ms, raws, received_ms, heard_ms)
        has_changed = _differ(raws, self.raws)
        self.raws = self.raws | raws if len(self.raws) < _FIELDS_MAX else raws
        return has_changed

    def _take_older(self, time_ms: int, raws: dict[str, Raw], received_ms: int, heard_ms: int) -> bool:
        """An older message may be from a stale cache, from a buffer, or from a clock that was set back.

        A buffer follows a live message at once. Such a clock's first message comes when a reading is due, and its
        second one keeps pace with the first. If the clock restarts for each message, only the values change.
        """
        if self.older:
            device_ms, edge_ms = time_ms - self.older[0], received_ms - self.older[2]
            has_changed = _differ(raws, self.older[1])
            if not (device_ms or has_changed):
                return False
            keeps_pace = abs(device_ms - edge_ms) <= TOLERANCE_MS < device_ms
            if edge_ms > TOLERANCE_MS and (keeps_pace or (has_changed and abs(device_ms) <= TOLERANCE_MS)):
                self.time_ms, self.raws, self.spacing_ms, self.older = time_ms, raws, edge_ms, None
                return True
        self.older, pause_ms = (time_ms, raws, received_ms), received_ms - heard_ms
        return bool(self.time_ms) and min(pause_ms, abs(pause_ms - self.spacing_ms)) <= TOLERANCE_MS


@dataclass(slots=True)
class Dial:
    """What is known of a sensor's messages, if they have a time that can't date their values."""

    time_ms: int
    heard_ms: int
    """What the device's clock last showed, and when that was received."""
    raws: dict[str, Raw] = field(default_factory=dict)
    position: Position = (-1, -1)
    evidence: int = 0
    """An advance that agrees with the edge's clock counts twice, and any other that is not much slower counts once."""
    digests: tuple[int, ...] = ()
    """Those of its last messages."""
    copy_ms: tuple[int, int] | None = None
    """If the last message was a copy of an earlier one: its time, and when it was received."""

    def is_repeat(self, time_ms: int, items: Iterable[tuple[str, Raw]], arrival: Arrival) -> bool:
        """Take a message's time and values, and return whether it has been sent before."""
        if arrival.position[1] <= self.position[1] and arrival.after(self.position, self.heard_ms) is None:
            return True
        raws, self.position = {name: storable(raw) for name, raw in islice(items, _FIELDS_MAX)}, arrival.position
        device_ms, edge_ms = time_ms - self.time_ms, self.position[0] - self.heard_ms
        if self.evidence >= _EVIDENCE_MIN and not device_ms and not _differ(raws, self.raws):
            return True
        digest = zlib.crc32(ascii((time_ms, raws)).encode())
        if self.evidence >= _EVIDENCE_MIN and device_ms < 0 and digest in self.digests and self._is_stale(time_ms):
            return True
        self.digests, self.copy_ms = (*self.digests[1 - _DIGESTS_MAX :], digest), None
        if device_ms > 0 and 2 * device_ms >= edge_ms:
            self.evidence += 2 if abs(device_ms - edge_ms) <= TOLERANCE_MS else 1
        elif self.evidence < _EVIDENCE_MIN or device_ms < 0 or edge_ms > TOLERANCE_MS:  # not just a burst of messages
            self.evidence = 0
        if device_ms or not self.evidence:
            self.time_ms, self.heard_ms = time_ms, self.position[0]
        self.raws = raws
        return False

    def _is_stale(self, time_ms: int) -> bool:
        """In the hour that repeats in autumn, a steady sensor sends copies too. Those keep pace with the edge."""
        before, self.copy_ms = self.copy_ms, (time_ms, self.position[0])
        return not (before and time_ms > before[0] and is_same_pace(time_ms - before[0], self.position[0] - before[1]))


def _differ(raws: dict[str, Raw], before: dict[str, Raw]) -> bool:
    """A hub's copy may lack fields, such as the quality of the radio link, have null in them, or have further ones."""
    return any(raw is not None and before.get(name) not in (None, raw) for name, raw in raws.items())

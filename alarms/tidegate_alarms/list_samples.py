"""What a series gets from listed.py: a buffer's samples, and the period of those that can't be read. It does no I/O."""

from dataclasses import dataclass
from typing import Final

from tidegate_alarms.clocks import TOLERANCE_MS
from tidegate_alarms.holes import Period
from tidegate_values.payloads.meanings import DeclaredValue

_REPORT_PAUSE_MS: Final = 3_600_000
"""A device may send an unreadable list in each message."""


class Buffered(DeclaredValue):
    """A sample from a list, under the name of its live field. An old time never means that the clock was set back."""


@dataclass(slots=True)
class UnreadLists:
    """The period of a field's samples that were left out, and when to report it."""

    period: Period | None = None
    due_ms: int = 0

    def add(self, period: Period, arrived_ms: int) -> None:
        """Take one message's period. The first one waits a moment for the rest of its upload."""
        if self.period is None:
            self.due_ms = max(self.due_ms, arrived_ms + TOLERANCE_MS)
        self.period = spanning(self.period, period)

    def pop(self, time_ms: int) -> Period | None:
        """Return the period if it is due."""
        if (period := self.period) is None or time_ms < self.due_ms:
            return None
        self.period, self.due_ms = None, self.due_ms + _REPORT_PAUSE_MS
        return period


def spanning(one: Period | None, other: Period) -> Period:
    """Return the shortest period that contains both."""
    return (min(one[0], other[0]), max(one[1], other[1])) if one else other

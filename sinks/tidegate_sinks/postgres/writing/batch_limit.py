"""Decides how many events one transaction takes, so that each transaction ends in time. It does no I/O.

The work of a transaction grows with its values, which neither the number of events nor their size limits.
"""

from collections import deque
from collections.abc import Sequence
from typing import Final

from tidegate import Event
from tidegate_values.payloads import VALUES_MAX

TRANSACTION_VALUES_MAX: Final = 200_000
HEAVY_VALUES_MIN: Final = 100
"""An event with fewer values is never the reason for a timeout."""
REST_S: Final = 600.0
"""For this long after a timeout the limit stays low, and a topic that was too heavy gets no values."""

_HEAVY_TOPICS_MAX: Final = 1_000
_JSON_STARTS: Final = (b"{", b"[")


def weight_of(event: Event) -> int:
    """About how many values the event has at most. Counting them would take as long as encoding them."""
    payload = event.payload
    weight = payload.count(b",") if payload[:1] in _JSON_STARTS else len(payload) // 4
    if (context := event.sparkplug_context) is not None and context.stale:
        weight += sum(map(len, context.stale.values()))
    return weight + 1 if weight < VALUES_MAX else VALUES_MAX


class BatchLimit:
    """Lowers the limit after a timeout, and raises it again in steps."""

    def __init__(self, values_max: int = TRANSACTION_VALUES_MAX) -> None:
        self._ceiling = self._values_max = values_max
        self._raise_at_s = 0.0
        self._timed_out_alone: deque[str] = deque(maxlen=2)  # ids of events
        self._too_heavy: dict[tuple[str, str, str], tuple[int, float]] = {}  # the weight, and until when

    def fitting(self, events: Sequence[Event], now_s: float) -> int:
        """How many of the first events one transaction takes. It takes at least one, if there is one."""
        if now_s >= self._raise_at_s:
            self._values_max = min(2 * self._values_max, self._ceiling)
        left = self._values_max
        for count, event in enumerate(events):
            if (left := left - weight_of(event)) < 0:
                return max(count, 1)
        return len(events)

    def timed_out(self, events: Sequence[Event], now_s: float) -> None:
        """Note that a transaction with these events took too long. The next one takes at most a quarter of them."""
        if len(events) == 1:
            self._timed_out_alone.append(events[0].id)
        elif events:
            self._values_max, self._raise_at_s = max(sum(map(weight_of, events)) // 4, 1), now_s + REST_S

    def suspects(self, events: Sequence[Event]) -> bool:
        """Whether these events, which have just timed out, are one that may have too many values."""
        is_repeated = len(events) == 1 and self._timed_out_alone.count(events[0].id) == 2
        return is_repeated and weight_of(events[0]) >= HEAVY_VALUES_MIN and not self.is_too_heavy(events[0])

    def blame(self, event: Event, now_s: float) -> None:
        """Leave out the values of this event, and for a while those of its like. Each would cost two more timeouts."""
        if len(self._too_heavy) >= _HEAVY_TOPICS_MAX:
            self._too_heavy.clear()
        self._too_heavy[event.edge, event.device, event.topic] = weight_of(event) * 9 // 10, now_s + REST_S

    def too_heavy(self, events: Sequence[Event], now_s: float) -> list[Event]:
        """The events whose values are left out."""
        self._too_heavy = {key: blamed for key, blamed in self._too_heavy.items() if blamed[1] > now_s}
        return list(filter(self.is_too_heavy, events)) if self._too_heavy else []

    def is_too_heavy(self, event: Event) -> bool:
        """Whether the event is like one that was blamed."""
        blamed = self._too_heavy.get((event.edge, event.device, event.topic))
        return blamed is not None and weight_of(event) >= blamed[0]

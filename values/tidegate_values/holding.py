"""Says for how long a value stands for its sensor if no other value follows.

A reader ends the hold earlier at the sensor's next value, at a gap, and at the site's watermark.
A value has its `field_hold_ms`, or else its `stream_hold_ms`. The event and the mappings give the first.
The edge's status report gives the second, often after the event.
"""

import math
from typing import Final

from tidegate_values.durations import DAY_MS
from tidegate_values.mapping_fields import Meaning

_HOUR_MS: Final = 3_600_000
MEASUREMENT_MS: Final = 2 * _HOUR_MS
"""A longer silence is more likely a dead sensor than a steady value."""


def field_hold_ms(meaning: Meaning | None, *, sends_only_changes: bool = False) -> float | None:
    """Return the hold that a field has whatever its stream does, if it has one. It may be infinite.

    `sends_only_changes` is true of a Sparkplug B metric, and of a switch that no mapping declares to be a state.
    """
    if meaning and meaning.holds_for_ms:
        return meaning.holds_for_ms
    if meaning and meaning.kind == "state":
        return math.inf
    return DAY_MS if sends_only_changes else None


def stream_hold_ms(deadband_ms: int | None, filtered: int = 0) -> float:
    """Return the hold of a stream's other values. The arguments are those of the edge's `StreamStatus`.

    When `interval_s_max` has passed, the edge stores the sensor's next message, which comes up to one more interval
    later. An edge of 0.6.0 reports only how many events it has filtered. If that is 0, it has stored them all.
    """
    if deadband_ms is None:
        return DAY_MS if filtered else MEASUREMENT_MS
    return DAY_MS if deadband_ms < 0 else deadband_ms + min(deadband_ms, _HOUR_MS) or MEASUREMENT_MS

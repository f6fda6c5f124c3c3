"""Decides how much evidence shows that an event itself is why the broker refuses it. It does no I/O.

A reason code can't show that. One broker answers a large payload with "quota exceeded", another one closes the
connection over a real quota, and MQTT 3.1.1 has no codes. So the evidence is a series of trials. In each trial the
broker refuses the event, accepts a control, and refuses the event again. A broker that refuses everything fails the
control, and the series starts anew. The reason code only decides how long the series is.
"""

import math
from typing import Final, NamedTuple

PAUSES_S: Final = (0.2, 0.4, 0.8)
"""The pauses between the trials."""

LOAD_PAUSES_S: Final = (0.25, 0.5, 1.0, 2.0, 4.0)
"""The same if the broker blames its load, because a rate limit can let a control through by chance."""

QUOTA_PAUSES_S: Final = LOAD_PAUSES_S + (5.0,) * 12
"""The same if a quota of bytes may have room for the controls and not for the event. It outlasts a minute's quota."""

KNOWN_PAUSES_S: Final = (0.0,)
"""The same for an event like one that was skipped, so that a device with many such events does not slow the sink."""

TOPICS_MAX: Final = 100_000
"""How many refused topics the sink remembers. It tests a forgotten one in full again."""


class Refusal(NamedTuple):
    """How the broker has refused a message."""

    reason: str
    blames_load: bool


class Precedents:
    """What the broker has accepted, and which events were skipped. A topic is given as its hash."""

    def __init__(self) -> None:
        self._accepted_bytes_max = 0
        self._oversize_bytes_min = math.inf
        self._topics: set[tuple[int, str]] = set()

    def note_accepted(self, size_bytes: int) -> None:
        """Note the size of a payload that the broker has accepted."""
        self._accepted_bytes_max = max(self._accepted_bytes_max, size_bytes)
        if size_bytes >= self._oversize_bytes_min:
            self._oversize_bytes_min = math.inf

    def note_skipped(self, topic: int, size_bytes: int, refusal: Refusal) -> None:
        """Note an event whose series of trials is complete."""
        if len(self._topics) >= TOPICS_MAX:
            self._topics.clear()
        self._topics.add((topic, refusal.reason))
        if size_bytes > self._accepted_bytes_max:
            self._oversize_bytes_min = min(self._oversize_bytes_min, size_bytes)

    def pause_after(
        self, trials: int, topic: int, size_bytes: int, control_bytes: int, refusal: Refusal
    ) -> float | None:
        """Return the pause before the next trial, or None if this many trials show that the event is the cause.

        `control_bytes` is the size of all controls that the broker has accepted in those trials.
        """
        pauses_s: tuple[float, ...]
        if refusal.blames_load and control_bytes < size_bytes <= self._accepted_bytes_max:
            pauses_s = QUOTA_PAUSES_S
        elif (topic, refusal.reason) in self._topics or size_bytes >= self._oversize_bytes_min:
            pauses_s = KNOWN_PAUSES_S
        else:
            pauses_s = LOAD_PAUSES_S if refusal.blames_load else PAUSES_S
        return pauses_s[trials - 1] if trials <= len(pauses_s) else None

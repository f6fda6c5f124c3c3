"""Works out how long a client can wait for an acknowledgement without falling behind. No I/O.

A client may be blocked until it has its acknowledgement, and MQTT does not say so. If it waits a tenth of the time for
which it was idle, it loses less than a tenth of its rate. A program may take turns with many connections, and a
controller may poll many devices in turn. So the connections of one machine share one such allowance, and those of the
whole site share another. A client may wait longer if it shows that it is not blocked.
"""

from typing import Final

IDLE_SHARE: Final = 0.1
"""The part of its idle time that any client may wait."""
PATIENCE_S_MIN: Final = 0.004
"""A shorter wait would rarely save a commit, and timers are too coarse for it."""

WINDOW_MIN: Final = 10
"""A client with this many messages in one commit may be at its in-flight limit, and so has no time to wait. That limit
is 10 in Paho's Java client, and 20 in mosquitto's.
"""

TIMER_TOLERANCE: Final = 0.05
TIMER_TOLERANCE_S_MAX: Final = 0.1
TIMER_BEATS_MIN: Final = 2
TIMER_SHARE_MAX: Final = 0.5
"""A client is on a timer while its messages keep their period within the tolerance. Its patience then grows with each
message, up to this part of the period. If the wait makes it late, it has to keep twice as many beats the next time.
"""
_TIMER_BEATS_MAX: Final = 64
TIMER_DOUBT_S: Final = 10.0
"""Devices that are polled in turn all look like timers. When a wait has made one late, no other is tried this long."""

ALLOWANCE_S_MAX: Final = 0.5
"""The most that an allowance saves up. It evens out messages that come at random times."""


class Allowance:
    """How long some connections may wait together, if each of them may be waiting for another.

    If they are independent, they keep publishing while one waits. That earns the time back.
    """

    __slots__ = ("__weakref__", "_allowance_s", "_changed_s", "_idle_s", "_waiting", "doubts_timers_until_s")

    def __init__(self, now_s: float) -> None:
        self.doubts_timers_until_s = self._changed_s = now_s
        self._allowance_s = self._idle_s = 0.0
        self._waiting = 0

    def begin_wait(self, now_s: float) -> float:
        """Note that one more connection waits, and return the allowance that is left."""
        passed_s, self._changed_s = now_s - self._changed_s, now_s
        if self._waiting:
            self._allowance_s += self._idle_s - passed_s
        else:
            self._allowance_s = min(max(0.0, self._allowance_s) + IDLE_SHARE * passed_s, ALLOWANCE_S_MAX)
            self._idle_s = passed_s
        self._waiting += 1
        return self._allowance_s

    def end_wait(self, now_s: float) -> None:
        """Note that one connection has its acknowledgement."""
        self._allowance_s -= now_s - self._changed_s
        self._changed_s = now_s
        self._waiting -= 1


class Pace:
    """The timing of one connection's messages. A new connection has not been idle, so a script never waits."""

    def __init__(self, machine: Allowance, site: Allowance, now_s: float) -> None:
        self.idle_s = 0.0
        """How long the client was idle before its last message."""
        self._machine, self._site = machine, site
        self._idle_since_s = self._arrived_s = now_s
        self._waiting = 0
        self._uses_allowance = False
        self._period_s = 0.0
        self._beats = 0
        self._beats_min = TIMER_BEATS_MIN

    def begin_wait(self, now_s: float) -> float:
        """Note that the client waits for one more commit. Return how long that commit may be delayed."""
        self.idle_s = 0.0 if self._waiting else now_s - self._idle_since_s
        self._waiting += 1
        interval_s, self._arrived_s = now_s - self._arrived_s, now_s
        if self.idle_s * TIMER_SHARE_MAX < PATIENCE_S_MIN:
            return 0.0
        if (patience_s := self._timer_patience_s(interval_s, now_s)) <= 0:
            self._uses_allowance = True
            patience_s = min(IDLE_SHARE * self.idle_s, self._machine.begin_wait(now_s), self._site.begin_wait(now_s))
        return patience_s if patience_s >= PATIENCE_S_MIN else 0.0

    def waited_alone(self, now_s: float) -> None:
        """Note that a commit starts for this client alone. After a long wait, the others may be waiting for it."""
        if now_s - self._arrived_s > TIMER_TOLERANCE_S_MAX:
            self._beats = 0

    def end_wait(self, now_s: float) -> None:
        """Note that a commit has ended for which the client waited."""
        if self._uses_allowance:
            self._uses_allowance = False
            self._machine.end_wait(now_s)
            self._site.end_wait(now_s)
        self._waiting -= 1
        self._idle_since_s = now_s

    def _timer_patience_s(self, interval_s: float, now_s: float) -> float:
        proven = self._beats - self._beats_min
        if abs(interval_s - self._period_s) > min(TIMER_TOLERANCE * self._period_s, TIMER_TOLERANCE_S_MAX):
            if proven * IDLE_SHARE > TIMER_SHARE_MAX:  # it has kept its period through the longest wait
                self._beats_min = TIMER_BEATS_MIN
            elif proven >= 0:
                self._beats_min = min(2 * self._beats_min, _TIMER_BEATS_MAX)
                self._site.doubts_timers_until_s = now_s + TIMER_DOUBT_S
            self._period_s, self._beats = interval_s, 0
            return 0.0
        if proven == -1 and now_s < self._site.doubts_timers_until_s:
            return 0.0
        self._beats += 1
        if proven < 0:
            self._period_s += (interval_s - self._period_s) / (self._beats + 1)
        return self._period_s * min(TIMER_SHARE_MAX, (proven + 2) * IDLE_SHARE)

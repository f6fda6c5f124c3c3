"""Decides how long the uplink waits between two connections, and when it changes the bridge. No I/O."""

from __future__ import annotations

from typing import Final

from tidegate_edge.uplink.failover import Failover
from tidegate_runtime.address import Address
from tidegate_runtime.backoff import Backoff

RECONNECT_FIRST_S: Final = 0.5
STEADY_S: Final = 10.0
"""If a connection with a bridge lasted less than this, the reconnect backoff still grows."""


class Reconnects:
    """Follows one attempt to connect at a time. Times are monotonic seconds."""

    def __init__(self, failover: Failover, delay_s_max: float) -> None:
        self._failover = failover
        self._backoff_s = Backoff(first=RECONNECT_FIRST_S, longest=delay_s_max)
        self._failures = self._unsteady = 0
        self._connected_s = 0.0
        self._has_answered = self._has_left_bridge = False

    def begin_attempt(self) -> Address:
        """Return the bridge to connect to."""
        self._has_answered = self._has_left_bridge = False
        return self._failover.current

    def connected(self, now_s: float) -> None:
        """Note that the attempt has opened a connection."""
        self._connected_s = now_s

    def leaves_silent_bridge(self, now_s: float) -> bool:
        """Decide whether to give up the connection, on which the bridge does not answer."""
        is_leaving = self._failover.leaves_silent_bridge(now_s - self._connected_s)
        self._has_left_bridge |= is_leaving
        return is_leaving

    def disconnected(self, now_s: float, *, was_welcomed: bool, was_taken_over: bool) -> None:
        """Note that the connection has ended."""
        if was_welcomed:
            self._failures = self._unsteady if now_s - self._connected_s < STEADY_S else 0
            self._unsteady = self._failures + 1
        # Two edges with one id stay at one bridge, where the duplicate is detected at once.
        self._has_answered = was_welcomed or was_taken_over
        if self._has_answered:
            self._failover.answered()

    def end_attempt(self) -> float:
        """Return the longest pause before the next attempt, in seconds. It is short if a bridge is still untried."""
        if (self._has_left_bridge or not self._has_answered) and self._failover.failed():
            return RECONNECT_FIRST_S
        delay_s = self._backoff_s.delay(self._failures)
        self._failures += 1
        return delay_s

"""Decides how long the uplink waits between two connections, and when it changes the bridge. No I/O."""

import math
from collections.abc import Callable
from typing import Final

from tidegate_edge.uplink.failover import Failover, Ranking
from tidegate_runtime.address import Address
from tidegate_runtime.backoff import Backoff

RECONNECT_FIRST_S: Final = 0.5
STEADY_S: Final = 10.0
"""If a connection with a bridge lasted less than this, the reconnect backoff still grows."""

MOVE_DELAY_S_MAX: Final = 86_400.0
"""The delay before a move starts at the gateway's window, and doubles with each attempt up to this."""
MOVE_LATE_S: Final = 10.0
"""A move that an outage has delayed for longer gets a new time. Otherwise all delayed edges would move at once."""
SETTLED_WINDOWS: Final = 6
"""After this many windows at its own bridge, an edge forgets its earlier attempts to move."""


class Reconnects:
    """Follows one attempt to connect at a time. Times are monotonic seconds, and `chance` is like `random.random`.

    With `spread_sites`, it also times the moves to the edge's own bridge. The caller passes each list to `learned`, and
    calls `begin_move` while its bridge answers. It keeps that connection while it tries the returned addresses. If one
    accepts, it ends the old connection and calls `disconnected` and `moved`, and then goes on with `connected`.
    """

    def __init__(self, failover: Failover, delay_s_max: float) -> None:
        self._failover = failover
        self._backoff_s = Backoff(first=RECONNECT_FIRST_S, longest=delay_s_max)
        self._failures = self._unsteady = 0
        self._connected_s = 0.0
        self._has_answered = self._has_left_bridge = False
        self._ranking: Ranking | None = None
        """From the last list on this connection. A saved list is no reason to leave a bridge that has sent none."""
        self._known: tuple[Address, ...] = ()
        """The bridges that took sites in the last list on any connection."""
        self._move_s = self._at_own_since_s = math.inf
        self._moves = 0

    @property
    def move_due_s(self) -> float:
        """When `begin_move` has something to do. It is infinite while no move is planned."""
        return self._move_s if self._ranking and self._ranking.preferred else math.inf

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
        self._ranking = None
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

    def learned(self, ranking: Ranking | None, now_s: float, chance: Callable[[], float]) -> None:
        """Take the ranking from a list that has just come, and plan a move if the edge is not at its own bridge."""
        known, self._known, self._ranking = self._known, ranking.bridges if ranking else (), ranking
        if ranking is None or not ranking.preferred:
            self._move_s, self._at_own_since_s = math.inf, min(self._at_own_since_s, now_s)
            return
        if now_s - self._at_own_since_s >= SETTLED_WINDOWS * ranking.window_s:
            self._moves = 0
        self._at_own_since_s = math.inf
        if any(one not in known for one in ranking.preferred):  # it was added or has come back, whatever failed before
            self._move_s = min(self._move_s, now_s + chance() * ranking.window_s)
        elif self._move_s == math.inf:
            self._plan_move(ranking, now_s, chance)

    def begin_move(self, now_s: float, chance: Callable[[], float]) -> tuple[Address, ...]:
        """Return the addresses to try in turn, or none if no move is due. The next attempt is planned at once."""
        if (ranking := self._ranking) is None or now_s < self.move_due_s:
            return ()
        if now_s > self._move_s + MOVE_LATE_S:
            self._move_s = now_s + chance() * ranking.window_s
            return ()
        self._moves += 1
        self._plan_move(ranking, now_s, chance)
        return ranking.preferred

    def moved(self, bridge: Address) -> None:
        """Note that the connection to this address has replaced the one that has just ended."""
        self._failover.current = bridge
        self._has_answered = self._has_left_bridge = False

    def _plan_move(self, ranking: Ranking, now_s: float, chance: Callable[[], float]) -> None:
        longest_s = Backoff(first=float(ranking.window_s), longest=MOVE_DELAY_S_MAX).delay(self._moves)
        self._move_s = now_s + longest_s * ((1 + chance()) / 2 if self._moves else chance())

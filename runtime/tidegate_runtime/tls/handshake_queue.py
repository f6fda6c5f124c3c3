"""Decides which waiting TLS handshakes a listener begins next. No I/O.

A handshake costs as much as twenty messages, and a connection needs several rounds of the event loop before it is
served. If a listener began every handshake of a reconnect storm, each round would take many seconds. All clients would
then time out together, including those that were already served, and begin again. So the listener begins only a few in
each round, and fewer when its rounds get long.
"""

from collections import OrderedDict
from collections.abc import Hashable
from typing import Final

ROUND_S: Final = 0.25
"""If a round of the event loop takes longer, the next one begins half as many handshakes."""
PER_ROUND_MAX: Final = 8
ORDINARY_EVERY: Final = 10
"""Every tenth turn goes to an ordinary client, because anybody can claim to be urgent before the handshake."""


class HandshakeQueue[T: Hashable]:
    """Holds connections in the order of their arrival, the urgent ones first."""

    def __init__(self) -> None:
        self.turned_away = 0
        """How many connections have waited too long."""
        self._urgent: OrderedDict[T, None] = OrderedDict()
        self._ordinary: OrderedDict[T, None] = OrderedDict()
        self._per_round = 1
        self._turns = 0

    def __len__(self) -> int:
        return len(self._urgent) + len(self._ordinary)

    def __contains__(self, connection: T) -> bool:
        return connection in self._ordinary or connection in self._urgent

    def add(self, connection: T, *, is_urgent: bool) -> None:
        """Queue a connection whose first bytes have arrived."""
        (self._urgent if is_urgent else self._ordinary)[connection] = None

    def discard(self, connection: T) -> None:
        """Remove a connection, if it waits."""
        self._urgent.pop(connection, None)
        self._ordinary.pop(connection, None)

    def quota(self, round_s: float) -> int:
        """Return how many handshakes to begin after a round of this length. It is at least one."""
        self._per_round = max(1, self._per_round // 2) if round_s > ROUND_S else min(PER_ROUND_MAX, self._per_round + 1)
        return self._per_round

    def take(self) -> T:
        """Remove and return the connection whose turn it is. One must wait."""
        self._turns += 1
        is_urgent = self._urgent and not (self._ordinary and self._turns % ORDINARY_EVERY == 0)
        return (self._urgent if is_urgent else self._ordinary).popitem(last=False)[0]

"""Chooses the bridge to which the uplink connects next. No I/O."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from tidegate_runtime.address import Address
from tidegate_runtime.backoff import Backoff

SILENCE_S: Final = Backoff(first=15.0, longest=900.0)
"""How long to stay connected to a bridge that does not answer.

The time doubles whenever the edge leaves such a bridge. If the core is down, all bridges are silent, and every
reconnection costs data on a metered link.
"""


class Failover:
    """Tries the bridges in turn, starting with the configured one, and stays with one for as long as it works."""

    def __init__(self, configured: Address, learned: Iterable[Address]) -> None:
        self.current = self._configured = configured
        self._failed: set[Address] = set()
        self._silence_s = SILENCE_S.first
        self.learn(learned)

    def learn(self, addresses: Iterable[Address]) -> None:
        """Replace the learned addresses. The configured address always stays."""
        self._addresses = list(dict.fromkeys([self._configured, *addresses]))

    def answered(self) -> None:
        """The current bridge has answered a handshake."""
        self._failed.clear()

    def delivered(self) -> None:
        """A batch has got its final answer."""
        self._silence_s = SILENCE_S.first

    def failed(self) -> bool:
        """Move on to the next bridge. Return True if that one is untried, and False if it is time to back off."""
        self._failed.add(self.current)
        position = self._addresses.index(self.current) + 1 if self.current in self._addresses else 0
        self.current = self._addresses[position % len(self._addresses)]
        if self.current not in self._failed:
            return True
        self._failed.clear()
        return False

    def leaves_silent_bridge(self, connected_s: float) -> bool:
        """Decide whether to give up a connection of this age, on which the bridge does not answer."""
        if self._addresses == [self.current] or connected_s < self._silence_s:
            return False
        self._silence_s = SILENCE_S.after(self._silence_s)
        return True

"""Chooses the bridge to which the uplink connects next. No I/O."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from tidegate_runtime.address import Address
from tidegate_runtime.backoff import Backoff

SILENCE_S: Final = Backoff(first=15.0, longest=900.0)
"""How long to stay connected to a bridge that does not answer.

The time doubles whenever the edge leaves such a bridge. If the core is down, all bridges are silent, and every
reconnection costs data on a metered link.
"""

DETOURS_MAX: Final = 2
"""With a ranking, the address that worked last is tried again after this many others, which a firewall may block."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Ranking:
    """One edge's order of the bridges, according to a list from a bridge that has `spread_sites`."""

    bridges: tuple[Address, ...]
    """The bridges that take sites. The first is the edge's own."""
    preferred: tuple[Address, ...]
    """Those that come before the bridge that sent the list.

    An edge moves only to these. Two bridges have the same order in every list, so no lists can send it in a circle.
    """
    learned_at: Address
    """The address at which the edge was connected when the list came."""
    window_s: int


class Failover:
    """Tries the bridges in turn, and stays with one for as long as it works.

    Without a ranking, it starts with the configured address. With one, it starts with the address that worked last,
    continues in the ranking's order, and ends with the other addresses.
    """

    def __init__(self, configured: Address, learned: Iterable[Address], ranking: Ranking | None = None) -> None:
        self._configured = configured
        self.current = self._worked = ranking.learned_at if ranking else configured
        self._detours = 0
        self._silent: list[Address] = []
        """The bridges that the edge has left since its last delivery, the latest last."""
        self._failed: set[Address] = set()
        self._silence_s = SILENCE_S.first
        self.learn(learned, ranking)

    @property
    def has_untried(self) -> bool:
        """Whether another bridge is still untried in this round."""
        return any(one != self.current and one not in self._failed for one in self._addresses)

    def learn(self, addresses: Iterable[Address], ranking: Ranking | None = None) -> None:
        """Replace the learned addresses. The configured address always stays."""
        self._is_ranked = ranking is not None
        self._addresses = list(dict.fromkeys([*(ranking.bridges if ranking else ()), self._configured, *addresses]))

    def answered(self) -> None:
        """The current bridge has answered a handshake."""
        self._failed.clear()
        self._worked, self._detours = self.current, 0

    def delivered(self) -> None:
        """A batch has got its final answer."""
        self._silence_s = SILENCE_S.first
        self._silent.clear()

    def failed(self) -> bool:
        """Move on to the next bridge. Return True if that one is untried, and False if it is time to back off."""
        self._failed.add(self.current)
        if self._is_ranked:
            return self._take_next_ranked()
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
        self._silent = [*(one for one in self._silent if one != self.current and one in self._addresses), self.current]
        return True

    def _take_next_ranked(self) -> bool:
        answering = [one for one in dict.fromkeys([self._worked, *self._addresses]) if one not in self._silent]
        order = answering + self._silent
        untried = [one for one in order if one not in self._failed]
        self._detours = 0 if self.current == self._worked else self._detours + 1
        if not untried:
            self._failed.clear()
            self.current = order[0]
            return False
        self.current = self._worked if self._detours >= DETOURS_MAX and self._worked in answering else untried[0]
        return True

"""Decides which sites of a rollout get their change next, and when the rollout stops."""

import heapq
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum, auto

from tidegate_runtime.desired.declarations import ALL_AT_ONCE, Waves


class Role(Enum):
    """What a site means for the other sites of its rollout."""

    NONE = auto()
    DUE = auto()
    BUSY = auto()
    UNTESTED = auto()
    """It has taken the change, but nothing shows that readings flow with it."""
    TESTED = auto()
    FAILED = auto()
    ROLLED_BACK = auto()


@dataclass(slots=True)
class Rollout:
    """The sites for which one declaration with waves counts. It is derived from their tracks, and is never stored."""

    waves: Waves
    sites: dict[Role, set[str]] = field(default_factory=lambda: {role: set() for role in Role})

    def place(self, site: str, role: Role | None) -> bool:
        """Give a site its role, or with None remove it. Return whether that concerns the other sites."""
        before = self.is_stopped, self.is_doomed, self.is_unpaced
        for one, sites in self.sites.items():
            (sites.add if one is role else sites.discard)(site)
        return before != (self.is_stopped, self.is_doomed, self.is_unpaced)

    @property
    def is_stopped(self) -> bool:
        """Whether more sites have failed than the operator tolerates."""
        return len(self.sites[Role.FAILED]) + len(self.sites[Role.ROLLED_BACK]) > self.waves.failures_max

    @property
    def is_doomed(self) -> bool:
        """Whether it has stopped with a rollback, so that sites which have not installed the change should not."""
        return self.is_stopped and bool(self.sites[Role.ROLLED_BACK])

    @property
    def stopped_at(self) -> str:
        """The first of the sites that have failed."""
        return min(self.sites[Role.FAILED] | self.sites[Role.ROLLED_BACK])

    @property
    def is_unpaced(self) -> bool:
        """Whether the waves have ended, because they only served to test the change."""
        return self.waves.at_once == ALL_AT_ONCE and bool(self.sites[Role.TESTED]) and self._is_open

    @property
    def _is_open(self) -> bool:
        return not (self.is_stopped or self.sites[Role.BUSY])

    def next_wave(self, rank: Callable[[str], tuple[bool, ...]]) -> list[str]:
        """Return the sites whose turn it is. A wave begins when the one before it has finished.

        Until the change is tested, the sites with the lowest `rank` go first, in waves of 1, 1, 4, 36 and 1,764. So an
        idle site vouches for no other, and an idle fleet still finishes. Tolerated failures add to the first waves.
        """
        waves, due = self.waves, self.sites[Role.DUE]
        if not self._is_open:
            return []
        if self.sites[Role.TESTED] or not waves.starts_with_one:
            return heapq.nsmallest(waves.at_once, due)
        size = min(waves.at_once, max(1 + waves.failures_max, len(self.sites[Role.UNTESTED]) ** 2))
        return heapq.nsmallest(size, due, key=lambda site: (rank(site), site))

"""Decides which sites of a rollout get their change next, and when the rollout stops."""

from __future__ import annotations

import heapq
from dataclasses import dataclass, field
from enum import Enum, auto

from tidegate_runtime.desired.declarations import Waves


class Role(Enum):
    """What a site means for the other sites of its rollout."""

    NONE = auto()
    DUE = auto()
    BUSY = auto()
    FAILED = auto()
    ROLLED_BACK = auto()


@dataclass(slots=True)
class Rollout:
    """The sites for which one declaration with waves counts. It is derived from their tracks, and is never stored."""

    waves: Waves
    sites: dict[Role, set[str]] = field(default_factory=lambda: {role: set() for role in Role})

    def place(self, site: str, role: Role | None) -> bool:
        """Give a site its role, or with None remove it. Return whether that stops or restarts the rollout."""
        before = self.is_stopped, self.is_doomed
        for one, sites in self.sites.items():
            (sites.add if one is role else sites.discard)(site)
        return before != (self.is_stopped, self.is_doomed)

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

    def next_wave(self) -> list[str]:
        """Return the sites whose turn it is. A wave begins when the one before it has finished."""
        is_open = not (self.is_stopped or self.sites[Role.BUSY])
        return heapq.nsmallest(self.waves.at_once, self.sites[Role.DUE]) if is_open else []

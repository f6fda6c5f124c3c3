"""Decides which bridge runs the reconciler, by the order of their claims in `tidegate.convergence`.

A claim has the term after the last one that its writer has read, and the first claim of a term wins. The holder renews
the lease with the next term. Durations are measured by each bridge's own monotonic clock.
"""

import math
from dataclasses import dataclass
from typing import Final

RENEW_MS: Final = 10_000
HELD_MS: Final = 20_000
EXPIRES_MS: Final = 30_000


@dataclass(frozen=True, slots=True)
class Claim:
    """The record of the lease."""

    term: int
    bridge: str
    started_ms: int


class Lease:
    """One bridge process's view of the lease."""

    def __init__(self, bridge: str, started_ms: int) -> None:
        self._own = bridge, started_ms
        self._last = Claim(0, "", 0)
        self._seen_ms = self._claimed_ms = -math.inf

    def take(self, claim: Claim, seen_ms: float) -> None:
        """Take a record of the stream. `seen_ms` is when it was written, as far as that is known."""
        if claim.term > self._last.term:
            self._last, self._seen_ms = claim, seen_ms

    @property
    def is_own(self) -> bool:
        """Whether the last winning claim is this process's, however old it is."""
        return (self._last.bridge, self._last.started_ms) == self._own

    def is_held(self, now_ms: float) -> bool:
        """Whether this process may act."""
        return self.is_own and now_ms < self._claimed_ms + HELD_MS

    def claim(self, now_ms: float) -> Claim | None:
        """Return the claim to write now, if any. A restarted bridge need not wait for its earlier process."""
        if self.is_own:
            is_due = now_ms >= self._claimed_ms + RENEW_MS
        else:
            is_successor = self._last.bridge == self._own[0] and self._last.started_ms < self._own[1]
            is_due = is_successor or now_ms >= self._seen_ms + EXPIRES_MS
        if not is_due:
            return None
        self._claimed_ms = now_ms
        return Claim(self._last.term + 1, *self._own)

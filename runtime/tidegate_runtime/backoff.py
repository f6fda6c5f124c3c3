"""Computes delays that double up to a limit (exponential backoff). It does no I/O."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

_DOUBLINGS_MAX: Final = 16
"""A delay stops growing at 65,536 times the first, so that no number of retries overflows a float."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Backoff[Delay: (int, float)]:
    """Delays from `first` to `longest`. An instance's name gives their unit, as in `RETRY_MS`.

    It has no state. The caller keeps either its number of retries or its last delay.
    """

    first: Delay
    longest: Delay

    def delay(self, retries: int) -> Delay:
        """Return the delay after this many earlier retries. Without any, it is `first`."""
        delay = self.first * (1 << min(retries, _DOUBLINGS_MAX))
        return min(delay, self.longest)

    def after(self, delay: Delay) -> Delay:
        """Return the delay that follows this one. After 0, it is `first`."""
        return min(2 * delay or self.first, self.longest)

    def jittered(self, failures: int, chance: Callable[[], float]) -> int:
        """Return a random whole delay of at least 1, up to `first` after one failure, twice that after two, and so on.

        With this full jitter, clients that fail together retry at different times. `chance` is like `random.random`.
        """
        return 1 + int(chance() * self.delay(max(failures - 1, 0)))

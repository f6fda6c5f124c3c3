"""Finds the rates that have lasted, over windows from half a minute to a week. It does no I/O.

Only the time that is passed to `add` counts, so neither downtime nor a step of the clock changes a rate.
"""

import json
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, NamedTuple, Self

DAY_MS: Final = 86_400_000
_NAMES_MAX: Final = 2_000


class Window(NamedTuple):
    """Consecutive periods of equal length. The slowest gives the rate, because a burst does not reach all of them."""

    period_ms: int
    periods: int = 3
    quiet_periods: int = 0
    """How many of the slowest periods are passed over, such as the days of a weekend."""

    @property
    def span_ms(self) -> int:
        """The length of the whole window."""
        return self.period_ms * self.periods


WINDOWS: Final = (*map(Window, (10_000, 60_000, 300_000, 1_800_000, DAY_MS // 3, DAY_MS)), Window(DAY_MS, 7, 3))
"""Reports list their rates in this order."""


@dataclass(slots=True)
class _Period:
    elapsed_ms: int = 0
    amounts: Counter[str] = field(default_factory=Counter)


class SustainedRates:
    """Sums named amounts for each period of each window. A window's last period is still open."""

    def __init__(self) -> None:
        self._periods = [[_Period()] for _ in WINDOWS]

    def add(self, elapsed_ms: int, amounts: Mapping[str, int]) -> None:
        """Record what was added since the last call."""
        for window, periods in zip(WINDOWS, self._periods, strict=True):
            last = periods[-1]
            last.elapsed_ms += elapsed_ms
            last.amounts.update(amounts)
            if len(last.amounts) > _NAMES_MAX:
                last.amounts = Counter(dict(last.amounts.most_common(_NAMES_MAX)))
            if last.elapsed_ms >= window.period_ms:
                periods[:] = [*periods[-window.periods :], _Period()]

    def per_day(self, name: str) -> tuple[int, ...]:
        """Return the rate in each window that has been observed in full."""
        found = []
        for window, periods in zip(WINDOWS, self._periods, strict=True):
            if len(periods) <= window.periods:
                break
            rates = sorted(one.amounts[name] * DAY_MS // max(1, one.elapsed_ms) for one in periods[:-1])
            found.append(max(0, min(rates[window.quiet_periods], sum(rates) // len(rates))))
        return tuple(found)

    def encode(self) -> bytes:
        """Return the state as JSON."""
        return json.dumps([[(one.elapsed_ms, one.amounts) for one in periods] for periods in self._periods]).encode()

    @classmethod
    def decode(cls, content: bytes) -> Self:
        """Continue from an encoded state, or start afresh if it is damaged."""
        rates = cls()
        with suppress(ValueError, TypeError, AttributeError, OverflowError):
            stored = [
                [_Period(int(ms), Counter({name: int(n) for name, n in amounts.items()})) for ms, amounts in periods]
                for periods in json.loads(content)
            ]
            if len(stored) == len(WINDOWS) and all(stored):
                rates._periods = stored
        return rates

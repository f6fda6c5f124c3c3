"""Measures the log's writes to the SD card, and delays commits to stay within an operator's write budget.

A commit costs a block or two however little it holds, so the only way to write less is to commit less often. The budget
is a token bucket. While it has credit, it delays nothing. In debt, the next commit waits until the debt is paid.
"""

import math
from collections.abc import Iterable
from typing import Final, NamedTuple

from tidegate_broker.connections.pace import WINDOW_MIN
from tidegate_runtime.token_bucket import TokenBucket

DAY_S: Final = 86_400

BURST_S: Final = 3_600
"""The most credit that can be saved up, in seconds of the budget."""

BURST_BYTES_PER_S_MAX: Final = 1_000_000
"""Credit is spent no faster than this, so that it lasts through devices catching up."""

DELAYING_S: Final = 60.0
"""The budget counts as delaying devices for this long after it has delayed one."""

COUNT_INTERVAL_S_MIN: Final = 0.02
COUNT_INTERVAL_S_MAX: Final = 1.0
"""The longest time between two queries of the kernel's write counter, each of which takes three system calls."""

AVERAGE_S: Final = 3_600
"""Time constant of the rate that is reported."""

AVERAGE_S_MIN: Final = 10
"""The shortest period over which writes are averaged, which matters just after the start."""


class Wear(NamedTuple):
    """The wear that the log causes on the SD card."""

    written_bytes: int
    """The bytes written since the log was opened."""
    bytes_per_day: int
    """The bytes per day, at the rate of about the last hour."""
    budget_bytes_per_day: int
    """The write budget, or 0 if there is none."""
    commit_interval_ms: int
    """How long the last commit was delayed for the write budget."""
    delays_devices: bool


class WearBudget:
    """Counts written bytes, and decides how long to delay a commit. Times are monotonic seconds."""

    def __init__(self, now_s: float, *, bytes_per_day: int, interval_ms_max: int) -> None:
        self._bytes_per_day = bytes_per_day
        self._bytes_per_s = bytes_per_day / DAY_S
        self._interval_s_max = interval_ms_max / 1000
        self._credit = TokenBucket(burst=self._bytes_per_s * BURST_S, rate=self._bytes_per_s)
        self._opened_s = self._written_s = now_s
        self._written_bytes = 0
        self._recent_bytes = 0.0
        self._is_device_behind = False
        self._interval_s = 0.0
        self._delayed_s = -math.inf

    @property
    def count_interval_s(self) -> float:
        """How long `wrote` may wait: no longer than the credit is sure to last."""
        if not self._bytes_per_day:
            return COUNT_INTERVAL_S_MAX
        return min(COUNT_INTERVAL_S_MAX, max(COUNT_INTERVAL_S_MIN, self._credit.tokens / BURST_BYTES_PER_S_MAX))

    def wrote(self, now_s: float, size_bytes: int) -> None:
        """Record the bytes that were written to disk since the last call."""
        spent = min(size_bytes, (now_s - self._written_s) * (BURST_BYTES_PER_S_MAX + self._bytes_per_s))
        debt_max = 2 * self._interval_s_max * self._bytes_per_s  # cap the debt that delaying could not avoid
        self._credit.refill(now_s)
        self._credit.take(spent, debt_max=debt_max)
        self._recent_bytes = self._recent(now_s) + size_bytes
        self._written_bytes += size_bytes
        self._written_s = now_s

    def stored(self, senders: Iterable[tuple[str, int]]) -> None:
        """Record a stored group. Each part gives its device, and how many of its events await an acknowledgement."""
        self._is_device_behind = False
        if self._credit.tokens < 0:
            waiting: dict[str, int] = {}
            for device, count in senders:
                waiting[device] = waiting.get(device, 0) + count
            self._is_device_behind = max(waiting.values(), default=0) >= WINDOW_MIN

    def gather_s(self, now_s: float, *, is_awaited: bool = True) -> float:
        """How long to batch a group that begins now. A device with a full window is not delayed, so it catches up."""
        debt = 0.0 if self._credit.tokens >= 0 or self._is_device_behind else -self._credit.tokens_at(now_s)
        self._interval_s = min(self._interval_s_max, debt / self._bytes_per_s) if debt > 0 else 0.0
        if self._interval_s and is_awaited:
            self._delayed_s = now_s
        return self._interval_s

    def wear(self, now_s: float) -> Wear:
        """The figures as of now."""
        seen_s = max(AVERAGE_S_MIN, -AVERAGE_S * math.expm1((self._opened_s - now_s) / AVERAGE_S))
        per_day = round(self._recent(now_s) / seen_s * DAY_S)
        is_delaying = now_s - self._delayed_s < DELAYING_S
        return Wear(self._written_bytes, per_day, self._bytes_per_day, round(1000 * self._interval_s), is_delaying)

    def _recent(self, now_s: float) -> float:
        return self._recent_bytes * math.exp((self._written_s - now_s) / AVERAGE_S)

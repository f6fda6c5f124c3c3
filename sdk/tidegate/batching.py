"""Decides how many buffered events make one list of `Consumer.batches`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Self

from tidegate.errors import ConfigError
from tidegate.event import Event


@dataclass(frozen=True, slots=True)
class BatchLimits:
    """The arguments of `Consumer.batches`."""

    events_max: int
    bytes_max: int | None
    wait_s: float
    yield_empty: bool

    def __post_init__(self) -> None:
        if self.events_max < 1 or (self.bytes_max is not None and self.bytes_max < 1) or not self.wait_s >= 0:
            raise ConfigError("batches: events_max and bytes_max must be at least 1, and wait_s at least 0")

    def fit(self, events: Sequence[Event], first: int) -> tuple[int, bool]:
        """Return how many events, starting at index `first`, fit into one batch, and whether that batch is full."""
        count = min(len(events) - first, self.events_max)
        if self.bytes_max is not None:
            room = self.bytes_max
            for index, event in enumerate(events[first : first + count]):
                room -= len(event.payload)
                if room <= 0:
                    return (index + 1 if room == 0 else max(index, 1)), True
        return count, count == self.events_max


class BatchIterator:
    """The asynchronous iterator that `Consumer.batches` returns."""

    def __init__(self, next_batch: Callable[[], Awaitable[list[Event]]]) -> None:
        self._next_batch = next_batch

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> list[Event]:
        return await self._next_batch()

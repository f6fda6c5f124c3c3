"""Decides how many buffered events make one list of `Consumer.batches`."""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Self

from tidegate.errors import ConfigError
from tidegate_values.event import Event, metadata_bytes


@dataclass(frozen=True, slots=True)
class BatchLimits:
    """The arguments of `Consumer.batches`."""

    events_max: int
    bytes_max: int | None
    wait_s: float
    yield_empty: bool
    buffered_bytes_max: int
    """How many bytes a list may take beyond `bytes_max`, when keys and headers are counted too."""

    def __post_init__(self) -> None:
        if self.events_max < 1 or (self.bytes_max is not None and self.bytes_max < 1) or not self.wait_s >= 0:
            raise ConfigError("batches: events_max and bytes_max must be at least 1, and wait_s at least 0")


class BatchMeter:
    """Measures one list while events are added to the consumer's buffer. It measures each event once."""

    def __init__(self, limits: BatchLimits) -> None:
        self._limits = limits
        self._count = self._payload_bytes = self._total_bytes = 0
        self._last: Event | None = None

    def fit(self, events: Sequence[Event], first: int) -> tuple[int, bool]:
        """Return how many events, starting at index `first`, fit into the list, and whether the list is full."""
        limits = self._limits
        count = min(len(events) - first, limits.events_max)
        if limits.bytes_max is None and not limits.wait_s:  # the list is what one read returned, which is bounded
            return count, count == limits.events_max
        if self._count > count or (self._count and events[first + self._count - 1] is not self._last):
            self._count = self._payload_bytes = self._total_bytes = 0  # a rebalance or a seek has removed events
        total_bytes_max = (limits.bytes_max or 0) + limits.buffered_bytes_max
        payload_bytes_max = limits.bytes_max or total_bytes_max
        payload_bytes, total_bytes, fitting = self._payload_bytes, self._total_bytes, self._count
        for event in events[first + fitting : first + count]:
            size_bytes = len(event.payload)
            payload_bytes += size_bytes
            total_bytes += size_bytes + metadata_bytes(event)
            if payload_bytes >= payload_bytes_max or total_bytes >= total_bytes_max:
                fits = payload_bytes <= payload_bytes_max and total_bytes <= total_bytes_max
                return max(fitting + fits, 1), True
            fitting += 1
        self._count, self._payload_bytes, self._total_bytes = count, payload_bytes, total_bytes
        self._last = events[first + count - 1] if count else None
        return count, count == limits.events_max


class BatchIterator:
    """The asynchronous iterator that `Consumer.batches` returns."""

    def __init__(
        self,
        next_batch: Callable[[], Awaitable[tuple[list[Event], bool]]],
        read_ahead: Callable[[], Awaitable[list[Event]]],
    ) -> None:
        self.was_full = False
        """Whether the last list has reached a limit, which shows that the consumer is working through a backlog."""
        self._next_batch, self._read_ahead = next_batch, read_ahead

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> list[Event]:
        events, self.was_full = await self._next_batch()
        return events

    async def upcoming(self) -> list[Event]:
        """After a full list, read the next full one without delivering it. Return an empty list if there is none.

        The events are only a forecast, because a rebalance or a rewind may still drop them. No hook is called, no
        position moves, and the current list does not count as handled. The call may be cancelled. It must have ended
        before the loop asks for the next list.
        """
        return await self._read_ahead() if self.was_full else []

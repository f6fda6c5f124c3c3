"""Reads events for a screen without holding up the keyboard."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from typing import Final

from tidegate_values.event import Event

EVENTS_A_TURN: Final = 250
"""How many events are processed before the keyboard gets a turn. They take a few milliseconds."""
UNSEEN_S_MAX: Final = 60.0
"""A hidden screen stops reading after this time, to spare the cluster. It reads again when it is opened."""


async def read_in_turns(batches: AsyncIterator[Sequence[Event]], take: Callable[[Sequence[Event]], None]) -> None:
    """Pass all events to `take` in small portions, and close the source when cancelled."""
    try:
        async for events in batches:
            for first in range(0, len(events), EVENTS_A_TURN):
                take(events[first : first + EVENTS_A_TURN])
                await asyncio.sleep(0)
    finally:
        if isinstance(batches, AsyncGenerator):
            await batches.aclose()

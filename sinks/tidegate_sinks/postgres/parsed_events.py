"""Parses and encodes the events of a transaction before it begins, so that each payload is read once.

The work needs no database, so the sink does it for the next transaction while PostgreSQL runs the current one. It is
only a cache: an event that is missing from it is parsed when it is needed.
"""

import asyncio
from collections.abc import Sequence
from operator import is_
from typing import Final

from tidegate import Event
from tidegate_sinks.postgres.rows import Fields, Headers, RowEncoder
from tidegate_values.event import origin_and_position
from tidegate_values.payloads import PayloadValues, read_values

ROWS_BYTES_MAX: Final = 8 * 1024 * 1024
"""A transaction takes about this much of events. Decoded Sparkplug B can be far larger than its payload."""
_STEP_BYTES: Final = 24 * 1024
"""After so much, the running transaction gets its turn."""


class ParsedEvents:
    """The events of one transaction."""

    def __init__(self, events: Sequence[Event] = (), encoder: RowEncoder | None = None) -> None:
        """A fleet has each sensor once in a transaction, so an `encoder` is worth keeping for the next ones."""
        self.events = events
        """It keeps the events alive, so that the `id` of each stays unique."""
        self.all_taken = asyncio.Event()
        self._encoder = encoder or RowEncoder()
        self._kept: dict[int, tuple[PayloadValues, Headers, Fields]] = {}
        self._count = self._size_bytes = 0

    def begins(self, events: Sequence[Event]) -> bool:
        """Whether these events begin with its own."""
        return 0 < len(self.events) <= len(events) and all(map(is_, self.events, events, strict=False))

    async def parse(self) -> None:
        """Parse the events, and drop those beyond the limit. After a cancellation, the next call continues."""
        step_end = 0
        for event in self.events[self._count :]:
            if self._size_bytes >= ROWS_BYTES_MAX:
                self.events = self.events[: self._count]
                break
            if self._size_bytes >= step_end:
                step_end = self._size_bytes + _STEP_BYTES
                await asyncio.sleep(0)
            read, headers = read_values(event), origin_and_position(event)
            fields = self._encoder.fields(event, headers, read.is_json)
            self._kept[id(event)] = read, headers, fields
            self._count += 1
            self._size_bytes += len(fields[3]) + len(fields[8]) + len(fields[9])  # the topic, the payload and the JSON

    def headers(self, event: Event) -> Headers:
        """Return the event's headers."""
        return kept[1] if (kept := self._kept.get(id(event))) else origin_and_position(event)

    def fields(self, events: Sequence[Event], *, with_json: bool) -> list[Fields]:
        """Return the fields of each event."""
        encode, get = RowEncoder(with_json=with_json).fields, (self._kept if with_json else {}).get
        return [kept[2] if (kept := get(id(one))) else encode(one, self.headers(one), False) for one in events]

    def take(self, event: Event) -> tuple[PayloadValues, Headers, Fields]:
        """Return the event's values and headers, and forget them."""
        if len(self._kept) == 1:
            self.all_taken.set()
        return self._kept.pop(id(event), None) or (read_values(event), origin_and_position(event), ())

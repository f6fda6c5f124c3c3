"""Notices when one topic of one device carries several sensors, one in each message. It does no I/O.

A payload can say which sensor it is from (`PayloadValues.source`). While a topic has shown one source, its fields keep
their plain names. Once it has shown a second one, each source's fields are named `SOURCE/FIELD`.
"""

from __future__ import annotations

from typing import Final

from tidegate.event import Event
from tidegate.values import PayloadValues, Value

TOPICS_MAX: Final = 100_000
"""Beyond this, the topic that was seen first is forgotten."""


class SourceTracker:
    """Remembers the sources of the events that one reader has seen."""

    def __init__(self) -> None:
        self._only: dict[int, str | None] = {}
        """The source of each topic, or None if it has several. The keys are hashes, because topics can be long."""

    def note(self, event: Event, found: PayloadValues) -> None:
        """Learn the source of an event."""
        if not found.source:
            return
        for device in {value.device or event.device for value in found.values}:
            key = hash((event.edge, event.stream, device, event.topic))
            if self._only.setdefault(key, found.source) != found.source:
                self._only[key] = None
        while len(self._only) > TOPICS_MAX:
            del self._only[next(iter(self._only))]

    def is_shared(self, edge: str, stream: str, device: str, topic: str) -> bool:
        """Whether a topic has shown several sources."""
        return self._only.get(hash((edge, stream, device, topic)), "") is None

    def named(self, event: Event, source: str, value: Value) -> Value:
        """Return a value of an event under the name that keeps it apart from those of other sources."""
        if not (source and self.is_shared(event.edge, event.stream, value.device or event.device, event.topic)):
            return value
        renamed = value._replace(name=f"{source}/{value.name}")
        if value.device is not None:
            vars(renamed).update(vars(value))
        return renamed

"""Remembers on which topics a client may publish, and whether their messages are events."""

from collections.abc import Callable
from typing import Final

SHARED_CACHE_BYTES: Final = 1_048_576
"""The size of the cache that all clients without access rules share."""
_ENTRY_BYTES: Final = 90


class TopicVerdicts:
    """A cache of permitted topics. It starts anew when it is full."""

    __slots__ = ("_bytes", "_bytes_max", "_is_event", "_may_publish", "known")

    def __init__(self, is_event: Callable[[str], bool], may_publish: Callable[[str], bool], bytes_max: int) -> None:
        self._is_event = is_event
        self._may_publish = may_publish
        self._bytes_max = bytes_max
        self._bytes = 0
        self.known: dict[str, bool] = {}
        """Whether each permitted topic is an event. Clear it when the access rules change."""

    def permits(self, topic: str) -> bool:
        """Whether the client may publish on the topic. If so, the topic is now in `known`."""
        if topic in self.known:
            return True
        if not self._may_publish(topic):
            return False
        if self._bytes >= self._bytes_max:
            self.known.clear()
            self._bytes = 0
        self._bytes += _ENTRY_BYTES + (len(topic) if topic.isascii() else 4 * len(topic))
        self.known[topic] = self._is_event(topic)
        return True

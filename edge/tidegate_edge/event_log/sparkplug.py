"""Finds the Sparkplug B births among events that are about to be dropped.

Sparkplug's data messages carry aliases that only the birth explains, so the newest birth of each node and device has to
outlive the events around it.
"""

import re
from typing import Final

from tidegate_edge.event_log.event import Rows, topic_of

_BIRTH_TOPIC: Final = re.compile(rb"spBv1\.0/[^/]+/(NBIRTH/[^/]+|DBIRTH/[^/]+/[^/]+)")


def birth_topic(body: bytes) -> bytes:
    """The topic of an event that is a birth; empty for any other."""
    if b"BIRTH/" in body and _BIRTH_TOPIC.fullmatch(topic := topic_of(body)):
        return topic
    return b""


class Births:
    """The newest birth of each topic among the oldest events of a stream. Beyond a limit, the oldest are given up."""

    def __init__(self, *, bytes_max: int, count_max: int) -> None:
        self._bytes_max, self._count_max = bytes_max, count_max
        self._by_topic: dict[bytes, Rows] = {}
        self._size_bytes = 0

    def __len__(self) -> int:
        return len(self._by_topic)

    @property
    def events(self) -> list[Rows]:
        """Return the births as single events, oldest first."""
        return list(self._by_topic.values())

    def keep(self, topic: bytes, birth: Rows) -> list[bytes]:
        """Keep one event. Returns the bodies of the births that it displaces."""
        displaced = [self._pop(topic)] if topic in self._by_topic else []
        self._by_topic[topic] = birth
        self._size_bytes += len(birth.bodies[0])
        while len(self) > 1 and (self._size_bytes > self._bytes_max or len(self) > self._count_max):
            displaced.append(self._pop(next(iter(self._by_topic))))
        return displaced

    def _pop(self, topic: bytes) -> bytes:
        (body,) = self._by_topic.pop(topic).bodies
        self._size_bytes -= len(body)
        return body

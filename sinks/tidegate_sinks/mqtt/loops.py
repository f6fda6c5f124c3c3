"""Recognizes the sink's own messages when an edge has turned them into events again. It does no I/O.

With MQTT 5, each sink adds its mark and passes on those of other sinks. So a copy is recognized on its first return.

MQTT 3.1.1 drops the mark, so the sink remembers the topics and payloads that it has published. One match proves too
little: a device at `plant-7` may publish `ON` both to `state` and to `plant-7/state`, and the sink publishes the first
of these to `plant-7/state` too. So an event on a topic that the sink has published is published once more, to
`plant-7/plant-7/state`, and only that message is remembered with its payload. If it comes back too, it is a copy.
A sink without a loop therefore remembers hardly any payloads.
"""

import hashlib
import math
from collections import OrderedDict
from collections.abc import Iterator
from typing import Final, NamedTuple

from tidegate import Event

MARK_PROPERTY: Final = "tidegate-via"

REMEMBERED_MAX: Final = 200_000
"""How many topics, and how many messages, a guard remembers."""

RETURN_S_MAX: Final = 3_600.0
"""A full guard keeps a message for this long, or until it has come back.

If each new message replaced the oldest one, a loop with more messages than the limit would never meet one of them.
"""

_PREFIX_LEVELS_MAX: Final = 32


class Publication(NamedTuple):
    """A message that the sink has published."""

    event_topic: str
    topic: str
    """Without the sink's prefix, which a bridge may remove."""
    payload_hash: int


def mark_of(sink: str, payload: bytes) -> str:
    """Return the mark that a sink puts on a message.

    It depends on the payload, because a program that derives a new message from one often keeps its user properties.
    """
    digest = hashlib.blake2b(sink.encode(errors="backslashreplace"), digest_size=8)
    digest.update(payload)
    return digest.hexdigest()


def has_mark(event: Event, sink: str) -> bool:
    """Whether the event's user properties show that this sink has published its payload."""
    marks = [value for name, value in event.user_properties if name == MARK_PROPERTY]
    return bool(marks) and mark_of(sink, event.payload) in marks


class LoopGuard:
    """What one sink has published, as hashes."""

    def __init__(self) -> None:
        self._topics: OrderedDict[int, None] = OrderedDict()
        self._messages: OrderedDict[int, float] = OrderedDict()  # until when each is kept, the earliest first

    def remember(self, publication: Publication, now_s: float) -> None:
        """Note a message that the broker has accepted."""
        self._topics[topic := hash(publication.topic)] = None
        self._topics.move_to_end(topic)
        if len(self._topics) > REMEMBERED_MAX:
            self._topics.popitem(last=False)
        if not any(hash(ending) in self._topics for ending in _endings(publication.event_topic)):
            return
        key = hash((publication.topic, publication.payload_hash))
        if key not in self._messages and len(self._messages) >= REMEMBERED_MAX:
            if next(iter(self._messages.values())) > now_s:
                return
            self._messages.popitem(last=False)
        self._messages[key] = now_s + RETURN_S_MAX
        self._messages.move_to_end(key)

    def is_copy(self, event: Event) -> bool:
        """Whether the event is a message of the sink that has come back for the second time."""
        for ending in _endings(event.topic) if self._messages else ():
            if (key := hash((ending, hash(event.payload)))) in self._messages:
                self._messages[key] = -math.inf  # it stays while there is room, because other edges may return it too
                self._messages.move_to_end(key, last=False)
                return True
        return False


def _endings(topic: str) -> Iterator[str]:
    """Yield what the sink may have published, if its own prefix or that of a bridge precedes it in the topic."""
    for _ in range(_PREFIX_LEVELS_MAX):
        if "/" not in topic:
            return
        yield topic
        topic = topic.partition("/")[2]

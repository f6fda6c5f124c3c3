"""Recognizes the sink's own messages when an edge has turned them into events again. It does no I/O.

- With MQTT 5, each sink adds its mark and passes on those of other sinks. So a copy is recognized on its first return.
- MQTT 3.1.1 drops the mark, but each round puts the edge's id in front of the topic once more. That is weaker evidence,
  because many devices name their site in their topics. So the rule allows a few rounds, and the sink must have
  published that topic itself.

Several edges that all get the messages multiply the copies in each round. So the ids of other edges count too, as far
as the sink knows them.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from typing import Final

from tidegate import Event
from tidegate_wire.uplink.topics import EDGE_ID_MAX_LENGTH

MARK_PROPERTY: Final = "tidegate-via"

ROUNDS_MAX: Final = 3
"""An event is a copy if this many levels of its topic are its edge's id, and the sink has published that topic."""

ROUNDS_MAX_OF_ALL_EDGES: Final = 4
"""The same for the ids of all known edges together."""

ROUNDS_MAX_OF_ANY_TOPIC: Final = 8
"""This many ids need no further evidence. Only this rule counts an id that occurs by chance, as in `knx/1/1/1`."""

REMEMBERED_MAX: Final = 100_000
"""How many ids of edges, and how many topics, a guard remembers."""
_PREFIX_LEVELS_MAX: Final = 32


def mark_of(sink: str, payload: bytes) -> str:
    """Return the mark that a sink puts on a message.

    It depends on the payload, because a program that derives a new message from one often keeps its user properties.
    """
    digest = hashlib.blake2b(sink.encode(errors="backslashreplace"), digest_size=8)
    digest.update(payload)
    return digest.hexdigest()


class LoopGuard:
    """Judges each event that a sink is about to publish. After a restart, a loop without marks takes one more round."""

    def __init__(self, edges: Iterable[str] = ()) -> None:
        self._edges = set(edges)
        self._published: set[int] = set()  # hashes of the topics that have two ids or more

    def evidence(self, event: Event, sink: str) -> str | None:
        """Return why the event is a copy of a message of this sink, or None if it may be a device's own."""
        edge, levels = event.edge, event.topic.split("/")
        if len(self._edges) < REMEMBERED_MAX:
            self._edges.add(edge[:EDGE_ID_MAX_LENGTH])
        marks = [value for name, value in event.user_properties if name == MARK_PROPERTY]
        if marks and mark_of(sink, event.payload) in marks:
            return f"its property {MARK_PROPERTY} shows that this sink has published it before"
        own = levels.count(edge) if edge else 0
        known = sum(level in self._edges and not _is_common(level) for level in levels)
        is_suspect = known >= ROUNDS_MAX_OF_ALL_EDGES or (own >= ROUNDS_MAX and not _is_common(edge))
        if (rounds := max(own, known)) >= ROUNDS_MAX_OF_ANY_TOPIC or (is_suspect and self._has_published(levels)):
            return f"{rounds} levels of its topic are ids of edges"
        if rounds >= ROUNDS_MAX - 1:
            if len(self._published) >= REMEMBERED_MAX:
                self._published.clear()
            self._published.add(hash((edge, *levels)))
        return None

    def _has_published(self, levels: list[str]) -> bool:
        """The sink's prefix, or one that a bridge adds, may precede the topic."""
        return any(hash(tuple(levels[at:])) in self._published for at in range(min(len(levels), _PREFIX_LEVELS_MAX)))


def _is_common(edge: str) -> bool:
    return edge.isdigit() or len(edge) <= 2

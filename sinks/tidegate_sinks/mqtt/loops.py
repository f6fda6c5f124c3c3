"""Recognizes the sink's own messages when an edge has turned them into events again. It does no I/O.

Both rules read only the event, so they hold through restarts, between standbys and after a backlog of any length.

- With MQTT 5, each sink adds its mark and passes on those of other sinks. So a copy is recognized on its first return.
- MQTT 3.1.1 drops the mark, but each round puts the edge's id in front of the topic once more. That is weaker evidence,
  because many devices name their site in their topics. So the rule allows a few rounds.

Several edges that all get the messages multiply the copies in each round. So the ids of other edges count too, as far
as the sink knows them.
"""

from __future__ import annotations

import hashlib
from collections.abc import Container
from typing import Final

from tidegate import Event

MARK_PROPERTY: Final = "tidegate-via"

ROUNDS_MAX: Final = 3
"""An event is a copy if this many levels of its topic are its edge's id."""

ROUNDS_MAX_OF_ALL_EDGES: Final = 4
"""The same for the ids of all known edges together."""

ROUNDS_MAX_OF_COMMON_ID: Final = 8
"""The same if the edge's own id is a number or very short, and so occurs by chance, as in `knx/1/1/1`."""


def mark_of(sink: str, payload: bytes) -> str:
    """Return the mark that a sink puts on a message.

    It depends on the payload, because a program that derives a new message from one often keeps its user properties.
    """
    digest = hashlib.blake2b(sink.encode(errors="backslashreplace"), digest_size=8)
    digest.update(payload)
    return digest.hexdigest()


def loop_evidence(event: Event, sink: str, edges: Container[str] = ()) -> str | None:
    """Return why the event is a copy of a message of this sink, or None if it may be a device's own."""
    marks = [value for name, value in event.user_properties if name == MARK_PROPERTY]
    if marks and mark_of(sink, event.payload) in marks:
        return f"its property {MARK_PROPERTY} shows that this sink has published it before"
    edge, levels = event.edge, event.topic.split("/")
    if edge and (rounds := levels.count(edge)) >= (ROUNDS_MAX_OF_COMMON_ID if _is_common(edge) else ROUNDS_MAX):
        return f"its topic contains the id of its edge {rounds} times"
    if (rounds := sum(level in edges and not _is_common(level) for level in levels)) >= ROUNDS_MAX_OF_ALL_EDGES:
        return f"{rounds} levels of its topic are ids of edges"
    return None


def _is_common(edge: str) -> bool:
    return edge.isdigit() or len(edge) <= 2

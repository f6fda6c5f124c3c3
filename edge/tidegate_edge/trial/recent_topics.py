"""Finds the topics of the newest events in the event log. Unlike the edge's memory, those survive a restart."""

import sqlite3
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

from tidegate_edge.devices.forwarding import Topics
from tidegate_edge.errors import EventLogFailed
from tidegate_edge.event_log import EventLog
from tidegate_edge.event_log.event import decode_body
from tidegate_edge.event_log.state import StreamState
from tidegate_edge.event_log.storage import runs
from tidegate_wire.uplink.event import LOSS_STREAM

EVENTS_MAX: Final = 100_000
"""The streams share this number."""
_STEP_EVENTS: Final = 500
_STEP_BYTES: Final = 512 * 1024
"""The uplink reads on the same thread, so it waits for one step."""


async def recent_topics(
    log: EventLog, is_wanted: Callable[[str], bool] = lambda _topic: True
) -> dict[str, tuple[int, int]]:
    """Return each wanted topic, with the receive times of its first and its last event."""
    topics, times_ms = Topics(), dict[str, tuple[int, int]]()
    streams = [one for one in log.stats.streams.values() if one.name != LOSS_STREAM and one.next_sequence > 1]
    with suppress(EventLogFailed):  # the agent handles it
        for stream in streams:
            oldest = max(stream.first_delivered, stream.next_sequence - EVENTS_MAX // len(streams))
            for last in range(stream.next_sequence - 1, oldest - 1, -_STEP_EVENTS):
                for topic, time_ms in await log.query(partial(_read, stream, last)):
                    if is_wanted(topic):
                        topics.note(topic)
                    if topic in topics:
                        first_ms, last_ms = times_ms.get(topic, (time_ms, time_ms))
                        times_ms[topic] = min(first_ms, time_ms), max(last_ms, time_ms)
    return times_ms


def _read(stream: StreamState, last: int, connection: sqlite3.Connection) -> list[tuple[str, int]]:
    try:
        rows = runs.read(connection, stream, last - _STEP_EVENTS + 1, last, bytes_max=_STEP_BYTES, with_kept=True)
    except sqlite3.DatabaseError:  # damage to events that were delivered must not stop the log
        return []
    return [(topic.decode(), int(received)) for _, _, _, topic, _, received, *_ in map(decode_body, rows.bodies)]

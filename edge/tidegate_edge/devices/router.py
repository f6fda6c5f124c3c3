"""Turns received messages into events, and finds the stream of each. It does no I/O."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from tidegate_edge.devices.event_time import time_of_properties
from tidegate_edge.event_log.event import Event, EventBurst, Incoming
from tidegate_wire.columns import distinct
from tidegate_wire.mqtt.messages import Arrival, Burst
from tidegate_wire.mqtt.topics import check_topic_filter, filter_matches
from tidegate_wire.uplink.event import HEADER_RETAIN, device_headers

_BURST_MIN: Final = 4
"""The fewest events in a burst. Fewer are encoded faster one by one."""

_ONLY_RETAINED: Final = ((HEADER_RETAIN, "1"),)

TOPICS_REMEMBERED: Final = 8_192
"""The most topics whose stream is cached. A full cache is cleared."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Route:
    """Messages whose topic matches one of the filters go to the stream."""

    stream: str
    filters: tuple[str, ...]


class Router:
    """Finds the stream of a topic; the first route that matches wins, the default stream takes the rest.

    Raises:
        ProtocolViolationError: (when made) a filter is not a topic filter.
    """

    def __init__(self, routes: Sequence[Route], default_stream: str) -> None:
        for route in routes:
            for topic_filter in route.filters:
                check_topic_filter(topic_filter)
        self._routes = [(route.stream, {name: name.split("/") for name in route.filters}) for route in routes]
        self.matched: set[tuple[str, str]] = set()
        """Each stream and filter that a topic was routed by."""
        self._default_stream = default_stream
        self._known: dict[str, str | None] = {}
        self.on_own_time: Callable[[Event], None] = lambda _event: None
        """Called with each event whose time came from a user property."""

    def stream_of(self, topic: str) -> str | None:
        """The stream of a topic; None for `$`-topics and the gateway's own, which are not events."""
        try:
            return self._known[topic]
        except KeyError:
            pass
        if len(self._known) >= TOPICS_REMEMBERED:
            self._known.clear()
        stream = self._known[topic] = self._find(topic)
        return stream

    def events(self, arrivals: Sequence[Arrival], now_ms: int, now_s: float = 0.0) -> list[Incoming]:
        """Convert a group of messages into the events to store. Each stream's events stay in order.

        `now_ms` is the wall clock, and `now_s` is the same moment by the clock of the messages' `received_s`.
        """
        events: list[Incoming] = []
        for one in arrivals:
            received_ms = now_ms - int(1000 * (now_s - one.received_s)) if one.received_s else now_ms
            if isinstance(one, Burst):
                events += self._by_stream(one, received_ms)
            elif (stream := self.stream_of(one.topic)) is not None:
                time_ms, headers = None, None
                if (
                    one.user_properties
                    or one.content_type is not None
                    or one.message_expiry_interval_s is not None
                    or one.is_will
                    or one.is_resent
                ):
                    time_ms, headers = time_of_properties(one.user_properties, received_ms), device_headers(one)
                elif one.retain:
                    headers = _ONLY_RETAINED
                device, topic = one.client_id, one.topic
                event = Event(
                    stream,
                    device,
                    topic,
                    time_ms or received_ms,
                    received_ms,
                    one.payload,
                    one.packet_id,
                    headers,
                    one.dup,
                )
                events.append(event)
                if time_ms:
                    self.on_own_time(event)
        return events

    def _by_stream(self, burst: Burst, received_ms: int) -> Iterator[Incoming]:
        streams = set(map(self.stream_of, distinct(burst.topics)))
        of_each = list(map(self.stream_of, burst.topics)) if len(streams) > 1 else []
        for stream in filter(None, streams):
            own = burst.where([name == stream for name in of_each]) if of_each else burst
            events = EventBurst(stream, own.client_id, own.topics, received_ms, own.payloads, own.packet_ids)
            yield from (events,) if len(own.topics) >= _BURST_MIN else events.one_by_one()

    def _find(self, topic: str) -> str | None:
        levels = topic.split("/")
        if levels[0].startswith("$") or levels[0] == "tidegate":
            return None
        for stream, filters in self._routes:
            if matched := [(stream, name) for name, pattern in filters.items() if filter_matches(pattern, levels)]:
                self.matched.update(matched)
                return stream
        return self._default_stream

"""Decides which topics are events, and what a change of the settings does to a site's topics. It does no I/O."""

import re
from collections.abc import Collection, Iterable
from typing import Final

from tidegate_edge.devices.router import Route, Router
from tidegate_edge.settings import EdgeSettings
from tidegate_wire.mqtt.topics import covers, filter_matches

TOPICS_BYTES_MAX: Final = 1024 * 1024
"""The memory of one set of topics. It holds about 8,000."""
_ENTRY_BYTES: Final = 100
_SHOWN_LENGTH_MAX: Final = 100
_NAME_IN_LOCAL: Final = "to keep a topic at the site, name it in local"
_JOINED: Final = "edge/joined"
"""`edge join` publishes its test message there, once."""
_NO_READINGS: Final = re.compile(
    r"(?i:/(?:lwt|online|availability|\$state|bridge/state))$|^cmnd/|^zigbee2mqtt/bridge/"
    r"|^tasmota/discovery/|^homeassistant/(?:status|.+/config)$"
    r"|^spBv1\.0/(?:STATE|[^/]+/[ND](?:DEATH|CMD))/|^STATE/[^/]+$"
)
"""The topics for connections, commands and discovery. docs/reference/silence.md lists them."""


def is_reading(topic: str) -> bool:
    """Whether a topic may hold readings."""
    return topic != _JOINED and not _NO_READINGS.search(topic)


class Topics(set[str]):
    """A set of topics that ignores further ones when it is full."""

    _bytes = 0

    @property
    def is_full(self) -> bool:
        """Whether topics may be missing."""
        return self._bytes >= TOPICS_BYTES_MAX

    def note(self, topic: str) -> None:
        """Add a topic, if there is room."""
        if not self.is_full and topic not in self:
            self._bytes += _ENTRY_BYTES + len(topic.encode())
            self.add(topic)


class Forwarding:
    """The settings `forward`, `local` and `streams`."""

    def __init__(self, settings: EdgeSettings) -> None:
        routes = [Route(stream=stream.name, filters=stream.topics) for stream in settings.streams]
        self.router = Router(routes, settings.default_stream)
        self._forward = [topic_filter.split("/") for topic_filter in settings.forward]
        self._local = [topic_filter.split("/") for topic_filter in settings.local]
        self._named = [levels for levels in self._local if not {"+", "#"}.issuperset(levels)]

    def is_event(self, topic: str) -> bool:
        """Whether the topic's messages are stored and forwarded."""
        return not self.is_local(topic) and _matches(self._forward, topic)

    def is_unmatched(self, topic: str) -> bool:
        """Whether the topic stays at the site only because `forward` does not match it."""
        return not (self.is_local(topic) or _matches(self._forward, topic))

    def is_local(self, topic: str) -> bool:
        """Whether `local` matches the topic, or it is one of the edge's own."""
        return self.router.stream_of(topic) is None or _matches(self._local, topic)

    def refusal(self, topics: Iterable[str]) -> str:
        """Return why these settings may not stop forwarding these topics, or an empty string if they stop none.

        A filter of wildcards alone names no topic, so it does not show which readings are meant to stay at the site.
        """
        stopped = [one for one in topics if is_reading(one) and not (self.is_event(one) or _matches(self._named, one))]
        if unmatched := list(filter(self.is_unmatched, stopped)):
            return f"forward does not match {some_topics(unmatched)}, so readings would be dropped; {_NAME_IN_LOCAL}"
        return f"local matches {some_topics(stopped)} only by wildcards; {_NAME_IN_LOCAL}" if stopped else ""


def narrowing(before: EdgeSettings, after: EdgeSettings) -> str:
    """Return why a change is refused at a site whose topics are not all known, or an empty string if it stops none."""
    kept = (*after.forward, *after.local)
    forwarded = [one for one in before.forward if not one.startswith("$")]  # such topics are never events
    lost = [one for one in forwarded if not any(covers(wider, one) for wider in kept)]
    if not lost:
        return ""
    return f"forward no longer covers {some_topics(lost)}, and the edge can't list all topics that have readings there"


class ForwardingChange:
    """Compares two settings on the topics that a site uses."""

    def __init__(self, before: EdgeSettings, after: EdgeSettings) -> None:
        self._before, self._after, self._default_stream = Forwarding(before), Forwarding(after), after.default_stream
        self._new_filters = _filters(after) - _filters(before)
        self.stopped, self._stopped_readings, self._moved = Topics(), Topics(), Topics()
        self.rerouted: set[str] = set()
        """Texts that name the previous and the new stream of some topic."""

    def take(self, topic: str) -> bool:
        """Note a topic. Return whether the change stops forwarding it."""
        was_event = self._before.is_event(topic) and topic != _JOINED
        if self._after.is_event(topic):
            old, new = self._before.router.stream_of(topic), self._after.router.stream_of(topic)
            if was_event and is_reading(topic) and old != new:
                self.rerouted.add(f"from {old} to {new}")
                if new == self._default_stream:
                    self._moved.note(topic)
        elif was_event:
            self.stopped.note(topic)
            if self.is_refused(topic):
                self._stopped_readings.note(topic)
            return True
        return False

    def is_refused(self, topic: str) -> bool:
        """Whether the change stops this topic's readings, although `local` does not name it."""
        return self._before.is_event(topic) and bool(self._after.refusal([topic]))

    def harm(self) -> str:
        """Describe how the change stops the readings on the topics so far, or return an empty string."""
        if refusal := self._after.refusal(self._stopped_readings):
            return refusal
        for stream, unused in sorted(self._new_filters - self._after.router.matched):
            if moved := [topic for topic in self._moved if self._before.router.stream_of(topic) == stream]:
                return f"the stream {stream} would no longer get {some_topics(moved)}, and {unused} matches no topic"
        return ""


def some_topics(topics: Collection[str], length_max: int = 200, *, is_partial: bool = False) -> str:
    """List the topics that fit into `length_max`, and count the others. With `is_partial`, there may be more."""
    shown: list[str] = []
    for topic in map(_shortened, sorted(topics)):
        if len(", ".join([*shown, topic])) > length_max:
            break
        shown.append(topic)
    text, more = ", ".join(shown), len(topics) - len(shown)
    if is_partial:
        return f"{text} and at least {more:,} more" if more else f"{text} and possibly more"
    return f"{text} and {more:,} more" if more else text


def _shortened(topic: str) -> str:
    """Long topics often differ only at their end, so this leaves out the middle."""
    half = _SHOWN_LENGTH_MAX // 2
    return topic if len(topic) <= _SHOWN_LENGTH_MAX else f"{topic[: half - 3]}...{topic[-half:]}"


def _filters(settings: EdgeSettings) -> set[tuple[str, str]]:
    return {(stream.name, topic_filter) for stream in settings.streams for topic_filter in stream.topics}


def _matches(filters: Iterable[list[str]], topic: str) -> bool:
    levels = topic.split("/")
    return any(filter_matches(one, levels) for one in filters)

"""Recognizes the retained messages that another broker's bridge sends again when it connects. It does no I/O.

mosquitto sends every retained message of its bridged topics after each CONNACK. Nothing in the PUBLISH packet tells
such a copy from a sensor's next reading with the same value. So a message counts as resent only if three things hold.

Its client is a bridge. A sensor that connects and publishes the same retained value has really measured it. A bridge
shows itself in one of four ways: by `try_private`, by the will of its notifications, by unsubscribing from the topics
that it is about to publish, or by subscribing to them with No Local and Retain As Published.

Its payload is the one that is already retained here. Any other one may have been published during the outage.

The bridge is still catching up. It sends the copies as fast as it can, among the messages that it has queued. Each
failed attempt to connect may have queued one more copy for each topic.
"""

from collections.abc import Iterable
from typing import Final

from tidegate_broker.sessions.retained import RetainedMessages
from tidegate_wire.mqtt.messages import ReceivedMessage
from tidegate_wire.mqtt.packets import Connect
from tidegate_wire.mqtt.topics import filter_matches

_NOTIFICATIONS: Final = "$SYS/broker/connection/"
_FILTER_CHARS_MAX: Final = 1_024
"""A client whose filters are longer in total counts as a bridge for all topics."""
_LEAD_S: Final = 2.0
_MESSAGE_S: Final = 0.02
"""A bridge has caught up once it has fallen behind the pace of one message in this time by more than the lead."""
_FIRST_S_MIN: Final = 10.0
_FIRST_S_MAX: Final = 600.0
"""A topic's first message may be a copy for at least and at most this long. A slow disk breaks the pace too."""
_FURTHER_S_MAX: Final = 30.0
"""A busy bridge never falls behind the pace. After this time, a topic's further messages are live all the same."""


def is_bridge(connect: Connect) -> bool:
    """Whether a client's CONNECT shows that it is another broker."""
    return connect.is_bridge or (connect.will is not None and connect.will.topic.startswith(_NOTIFICATIONS))


class Resends:
    """Follows the first messages of a connection that may be a bridge."""

    __slots__ = ("_began_s", "_filters", "_paced_until_s", "_retained", "_serial")

    def __init__(self, retained: RetainedMessages, now_s: float) -> None:
        self._retained, self._serial = retained, retained.serial
        self._began_s, self._paced_until_s = now_s, now_s + _LEAD_S
        self._filters: list[str] = []

    def expect(self, topic_filters: Iterable[str]) -> None:
        """Take topics that the client bridges."""
        filters = [*self._filters, *topic_filters]
        self._filters = ["#"] if "#" in filters or sum(map(len, filters)) > _FILTER_CHARS_MAX else filters

    def mark(self, message: ReceivedMessage, now_s: float) -> bool:
        """Set `is_resent` in the next message, before it is retained. Returns whether further ones may be copies."""
        age_s, keeps_pace = now_s - self._began_s, now_s <= self._paced_until_s
        if age_s > (_FIRST_S_MAX if keeps_pace else _FIRST_S_MIN):
            return False
        if keeps_pace:
            self._paced_until_s = min(self._paced_until_s + _MESSAGE_S, now_s + _LEAD_S)
        if message.retain and (old := self._retained.of(message.topic)) and old.message.payload == message.payload:
            # The first attempt of a retransmission may have been retained and not stored.
            may_be_unstored = message.dup and old.message.packet_id in (0, message.packet_id)
            is_in_time = old.serial <= self._serial or (keeps_pace and age_s <= _FURTHER_S_MAX)
            message.is_resent = is_in_time and not may_be_unstored and self._is_bridged(message.topic)
        return True

    def _is_bridged(self, topic: str) -> bool:
        levels = topic.split("/")
        return any(filter_matches(one.split("/"), levels) for one in self._filters)

"""Holds what all publishing clients share: the routes to subscribers and to the host, and the rules for shedding."""

from collections.abc import Mapping
from typing import Final

from tidegate_broker.access import Access
from tidegate_broker.budget import TOPIC_CACHE_BYTES
from tidegate_broker.connections.commit_rule import CommitRule
from tidegate_broker.connections.intake import Intake
from tidegate_broker.connections.retransmissions import Retransmissions
from tidegate_broker.connections.topic_verdicts import SHARED_CACHE_BYTES, TopicVerdicts
from tidegate_broker.connections.waiting import WaitingEvents
from tidegate_broker.context import Context
from tidegate_broker.sessions.broker import Broker
from tidegate_broker.sessions.session import Session
from tidegate_broker.storage.host import Host
from tidegate_broker.storage.journal import NO_ROOM, Loss, Losses
from tidegate_wire.mqtt.messages import ReceivedMessage
from tidegate_wire.mqtt.topics import TopicNames, is_the_brokers

_SHED_INTERVAL_S: Final = 600.0
"""How often shed messages are recorded while the host has no room. Loss records take room too."""
_EVENT_OVERHEAD_BYTES_MAX: Final = 4_096
_EVENT_GROWTH_MAX: Final = 8
"""A character takes up to four bytes in an event, and the topic may occur twice."""
_REMEMBERED_MAX: Final = 4_096
"""How many topics of refused messages are remembered."""


class Ingress:
    """Where a published message or a will goes: through `broker` to subscribers, and through `intake` to `host`."""

    def __init__(
        self, context: Context, host: Host, rules: Mapping[str, Access | None], commit_rule: CommitRule
    ) -> None:
        self._limits, self._stats = context.limits, context.stats
        self._journal, self._warnings = context.journal, context.warnings
        self.host = host
        self.commit_rule = commit_rule
        self.repeats = Retransmissions(context.journal)
        self.intake = Intake(context.limits, context.stats)
        self.waiting = WaitingEvents(context.limits, host, self.intake)
        self.broker = Broker(context, rules, self._take_will)
        self.topics = TopicNames(
            bytes_max=context.limits.topic_bytes_max,
            levels_max=context.limits.topic_levels_max,
            allow_control_characters=context.limits.allow_control_characters,
        )
        self.open_topics = TopicVerdicts(host.is_event, self.is_for_clients, SHARED_CACHE_BYTES)
        """The topic cache that all clients without access rules share."""
        self.small_bytes = 0
        """A message with at most these `content_bytes` is certain not to be too large. See `read_size_limit`."""
        self._shed = Losses()
        self._shed_due_s = 0.0
        self._refused_topics: set[str] = set()

    def is_for_clients(self, topic: str) -> bool:
        """Whether a client may publish on the topic at all. No access rule opens the broker's or the host's topics."""
        return not (is_the_brokers(topic) or topic.startswith(self._limits.reserved_topics))

    def topics_of(self, session: Session) -> TopicVerdicts:
        """Return a new topic cache for a client that has access rules."""
        return TopicVerdicts(
            self.host.is_event,
            lambda topic: self.is_for_clients(topic) and session.may_publish(topic),
            TOPIC_CACHE_BYTES,
        )

    def tick(self, now_s: float) -> None:
        """Record the shed messages when that is due."""
        has_room = self.host.has_room and not self.host.refuses_some
        if self._shed and (has_room or now_s >= self._shed_due_s):
            self._shed_due_s = now_s + _SHED_INTERVAL_S
            self.write_down_shed()

    def shed_waiting(self, now_s: float) -> None:
        """Record the waiting wills and QoS 0 messages as lost at shutdown, because nobody will resend them."""
        for message in (*self.waiting.close(), *(() if self.host.has_room else self.intake.messages)):
            if not message.packet_id:
                self.shed(message, now_s)

    def write_down_shed(self) -> None:
        """Write the loss records of the messages that were shed since the last call."""
        for loss in self._shed.take():
            self._journal.lose(loss)

    def read_size_limit(self) -> None:
        """Update `small_bytes`, because the host's limit follows its uplink."""
        event_bytes = (self.host.event_bytes_max - _EVENT_OVERHEAD_BYTES_MAX) // _EVENT_GROWTH_MAX
        self.small_bytes = min(self._limits.payload_bytes_max, event_bytes)

    def excess(self, message: ReceivedMessage) -> str | None:
        """Return the reason why a message is too large, or None if it is not."""
        host = self.host
        if len(message.payload) > self._limits.payload_bytes_max:
            return "larger than message_bytes_max"
        if host.event_bytes(message) > host.event_bytes_max and host.is_event(message.topic):
            return f"too large for the uplink, which takes {host.event_bytes_max} bytes (the bridge's batch_bytes_max)"
        return None

    def is_second_try(self, topic: str, *, dup: bool) -> bool:
        """Whether a message on this topic was refused before. Not every client sets DUP, or keeps its client id."""
        is_known = topic in self._refused_topics
        if len(self._refused_topics) >= _REMEMBERED_MAX:
            self._refused_topics.clear()
        self._refused_topics.add(topic)
        return dup or is_known

    def shed(self, message: ReceivedMessage, now_s: float) -> None:
        """Count an event as lost. Local subscribers have received it."""
        self._stats.messages_shed += 1
        self._warnings.add("mqtt_message_not_stored", message.client_id, now_s, topic=message.topic, reason=NO_ROOM)
        self._shed.add(Loss(message.client_id, message.topic, NO_ROOM, 1, len(message.payload)))

    def _take_will(self, message: ReceivedMessage, now_s: float) -> None:
        if not self.is_for_clients(message.topic):
            return
        self._stats.messages_received += 1
        self.broker.publish(message, now_s)
        if not self.host.is_event(message.topic):
            return
        if self.waiting.holds_back(message.topic):
            if self.waiting.has_memory("", qos=1):
                self.waiting.add(message, None, "")
            else:
                self.shed(message, now_s)
        elif self.intake.is_overfull and not self.host.has_room:
            self.shed(message, now_s)
        else:
            self.intake.add_will(message, now_s)

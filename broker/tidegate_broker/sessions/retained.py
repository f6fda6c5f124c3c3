"""Stores the retained message of each topic, and feeds them to new subscriptions (MQTT 5, section 3.3.1.3).

The messages are not copied into a subscriber's queue. A new subscription gets a `Scan`, a position among the topics,
which advances as the client takes the messages. One turn does a bounded amount of this work.
"""

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final

from tidegate_broker.budget import retained_index_bytes
from tidegate_broker.context import Context
from tidegate_broker.sessions.delivery import Delivery, Scan
from tidegate_broker.sessions.session import Session
from tidegate_broker.sessions.sorted_topics import SortedTopics, just_after
from tidegate_broker.storage.journal import Row
from tidegate_wire.mqtt.messages import ReceivedMessage

WORK_PER_TURN: Final = 2_000
"""The work limit of one turn, which takes a few milliseconds.

A message costs 1, and 1 more for each `_BYTES_PER_WORK` of its payload.
"""
_BYTES_PER_WORK: Final = 256
_SEARCH_WORK: Final = 10


@dataclass(slots=True)
class Retained:
    """A retained message."""

    message: ReceivedMessage
    content_bytes: int
    expires_at_s: float | None
    identity: str
    """Who is charged for it."""
    serial: int
    """Tells a scan whether the message was published after the scan began."""


class RetainedMessages:
    """All retained messages. One that does not fit the budget is logged and counted.

    The host's own messages, whose client id is empty, are not charged and do not survive a restart.
    `reclaim_memory` is like `topic_memory.refusal`, but first takes memory back from offline sessions.
    """

    def __init__(self, context: Context, reclaim_memory: Callable[[str, int, float], str | None]) -> None:
        self._reclaim_memory = reclaim_memory
        self._limits, self._stats = context.limits, context.stats
        self._journal, self._warnings = context.journal, context.warnings
        self._budget = context.budget
        self.work_left = WORK_PER_TURN
        self._entries: dict[str, Retained] = {}
        self._topics = SortedTopics()
        self.serial = 0
        """That of the newest message."""
        self._expiring: dict[str, float] = {}
        self._next_expiry_s = math.inf

    def restore(self, rows: Iterable[Row]) -> None:
        """Load all stored messages, even if the limits are lower now.

        The host's own messages are never stored. So one on a reserved topic is from a client of an earlier version.
        """
        for row in rows:
            message, expires_at_s = self._journal.message(row, retain=True)
            if message.topic.startswith(self._limits.reserved_topics):
                self._journal.delete(("retained", message.topic))
                continue
            self._topics.add(message.topic)
            self._put(Retained(message, message.content_bytes, expires_at_s, message.client_id, 0), None)

    def of(self, topic: str) -> Retained | None:
        """Return the retained message of a topic."""
        return self._entries.get(topic)

    def update(self, message: ReceivedMessage, identity: str, now_s: float) -> None:
        """Replace the retained message of a topic. An empty payload only removes it."""
        topic, size = message.topic, message.content_bytes
        old = self._entries.get(topic)
        is_own = old is not None and old.identity == identity and old.message.client_id == message.client_id
        if not (message.payload and self._fits(message, size, identity, old, now_s)):
            if old is not None:
                self._take_out(topic)
                self._topics.remove(topic)
            return
        if old is None:
            self._topics.add(topic)
        elif not is_own:
            self._take_out(topic)
        interval_s = message.message_expiry_interval_s
        expires_at_s = None if interval_s is None else now_s + interval_s
        if message.client_id:
            row = self._journal.message_row(message, expires_at_s)
            self._journal.put(("retained", topic), row[1:], is_new=not is_own)
        self.serial += 1
        self._put(Retained(message, size, expires_at_s, identity, self.serial), old if is_own else None)

    def expire(self, now_s: float) -> None:
        """Remove the messages that have expired."""
        if now_s >= self._next_expiry_s:
            for topic in [topic for topic, at_s in self._expiring.items() if at_s <= now_s]:
                self._take_out(topic)
                self._topics.remove(topic)
            self._next_expiry_s = min(self._expiring.values(), default=math.inf)

    def begin_scan(self, session: Session, topic_filter: str) -> None:
        """Note that a new subscription is owed the retained messages that it matches."""
        if topic_filter in self._entries or (self._entries and ("+" in topic_filter or "#" in topic_filter)):
            session.set_scan(topic_filter, Scan("", self.serial))

    def feed(self, session: Session, now_s: float) -> bool:
        """Send a session what it is owed and can take now. Returns True if this turn's work ran out first."""
        while session.scans and session.takes_retained:
            if self.work_left <= 0:
                return True
            self.work_left -= _SEARCH_WORK
            topic_filter, scan = next(iter(session.scans.items()))
            topics, start = self._topics.search(topic_filter, scan.start)
            for topic in topics:
                entry = self._entries[topic]
                if scan.serial_max is None or entry.serial <= scan.serial_max:
                    self._send(session, topic_filter, entry, now_s)
                if topic != topics[-1] and (self.work_left <= 0 or not session.takes_retained):
                    start = just_after(topic)
                    break
            next_scan = None if start is None else Scan(start, scan.serial_max)
            session.set_scan(topic_filter, next_scan, is_stored=bool(topics))
        return False

    def _send(self, session: Session, topic_filter: str, entry: Retained, now_s: float) -> None:
        message, grant = entry.message, session.subscriptions[topic_filter]
        self.work_left -= 1 + len(message.payload) // _BYTES_PER_WORK
        if (
            (entry.expires_at_s is None or entry.expires_at_s > now_s)
            and (self._limits.retain_available or not message.client_id)
            and not (grant.no_local and message.client_id == session.client_id)
            and session.may_hear(message.topic)
        ):
            qos = min(grant.qos, message.qos)
            session.deliver_retained(Delivery(message, qos, True, grant.identifiers, entry.expires_at_s), now_s)

    def _fits(self, message: ReceivedMessage, size: int, identity: str, old: Retained | None, now_s: float) -> bool:
        """Whether the budget has room for a message. One that is no larger than the one it replaces always fits."""
        budget, reason = self._budget, None
        if not message.client_id:
            return True
        if not self._limits.retain_available:
            reason = "retain_available is off"
        elif old is None:
            reason = (
                budget.retained_messages.refusal(identity, 1)
                or budget.retained_bytes.refusal(identity, size)
                or self._reclaim_memory(identity, size + retained_index_bytes(message.topic), now_s)
            )
        elif (growth := size - old.content_bytes) > 0:
            reason = budget.retained_bytes.refusal(identity, growth) or self._reclaim_memory(identity, growth, now_s)
        if reason is not None:
            self._stats.retained_dropped += 1
            self._warnings.add("mqtt_not_retained", message.client_id, now_s, topic=message.topic, reason=reason)
        return reason is None

    def _charge(self, entry: Retained, count: int, size: int) -> None:
        """Charge the entry's identity for `count` more messages and `size` more bytes. Both may be negative."""
        budget, identity = self._budget, entry.identity
        budget.retained_bytes.charge(identity, size)
        self._stats.retained_bytes += size
        if count:
            budget.retained_messages.charge(identity, count)
            self._stats.retained_now += count
            size += count * retained_index_bytes(entry.message.topic)
        budget.topic_memory.charge(identity, size)

    def _put(self, entry: Retained, own_old: Retained | None) -> None:
        """Store an entry. If it replaces one of the same client, only the difference is charged."""
        topic = entry.message.topic
        self._entries[topic] = entry
        if entry.message.client_id:
            if own_old is None:
                self._charge(entry, 1, entry.content_bytes)
            elif entry.content_bytes != own_old.content_bytes:
                self._charge(entry, 0, entry.content_bytes - own_old.content_bytes)
        if entry.expires_at_s is not None:
            self._expiring[topic] = entry.expires_at_s
            self._next_expiry_s = min(self._next_expiry_s, entry.expires_at_s)
        elif self._expiring:
            self._expiring.pop(topic, None)

    def _take_out(self, topic: str) -> Retained | None:
        """Remove a message, but leave its topic in the sorted list."""
        removed = self._entries.pop(topic, None)
        self._expiring.pop(topic, None)
        if removed is not None and removed.message.client_id:
            self._charge(removed, -1, -removed.content_bytes)
            self._journal.delete(("retained", topic))
        return removed

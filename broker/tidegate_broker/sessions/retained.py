"""Stores the retained message of each topic, and feeds them to new subscriptions (MQTT 5, section 3.3.1.3).

The messages are not copied into a subscriber's queue. A new subscription gets a `Scan`, a position among the topics,
which advances as the client takes the messages. One turn does a bounded amount of this work.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Final, NamedTuple

from tidegate_broker.budget import Pool, retained_memory_bytes
from tidegate_broker.context import Context
from tidegate_broker.sessions.delivery import Delivery
from tidegate_broker.sessions.session import Scan, Session
from tidegate_broker.sessions.sorted_topics import SortedTopics, just_after
from tidegate_broker.storage.journal import Row
from tidegate_wire.mqtt.messages import ReceivedMessage

WORK_PER_TURN: Final = 2_000
"""Some milliseconds of work. A message costs 1, and 1 more for each `_BYTES_PER_WORK` of its payload."""
_BYTES_PER_WORK: Final = 256
_SEARCH_WORK: Final = 10


class Retained(NamedTuple):
    """A retained message."""

    message: ReceivedMessage
    expires_at_s: float | None
    identity: str
    """Who is charged for it."""
    serial: int
    """Tells a scan whether the message was published after the scan began."""


class RetainedMessages:
    """All retained messages. One that does not fit the budget is logged and counted.

    The host's own messages, whose client id is empty, are not charged and do not survive a restart.
    """

    def __init__(self, context: Context) -> None:
        self._limits, self._stats = context.limits, context.stats
        self._journal, self._warnings = context.journal, context.warnings
        self._budget = context.budget
        self.work_left = WORK_PER_TURN
        self._entries: dict[str, Retained] = {}
        self._topics = SortedTopics()
        self._serial = 0
        self._expiring: dict[str, float] = {}
        self._next_expiry_s = math.inf

    def restore(self, rows: Iterable[Row]) -> None:
        """Load all stored messages, even if the limits are lower now."""
        for row in rows:
            message, expires_at_s = self._journal.message(row, retain=True)
            self._topics.add(message.topic)
            self._add(Retained(message, expires_at_s, message.client_id, 0))

    def update(self, message: ReceivedMessage, identity: str, now_s: float) -> None:
        """Replace the retained message of a topic. An empty payload only removes it."""
        replaced = self._take_out(message.topic)
        if message.payload and self._fits(message, identity, replaced, now_s):
            interval_s = message.message_expiry_interval_s
            expires_at_s = None if interval_s is None else now_s + interval_s
            if message.client_id:
                row = self._journal.message_row(message, expires_at_s)
                self._journal.put(("retained", message.topic), row[1:], is_new=True)
            if replaced is None:
                self._topics.add(message.topic)
            self._serial += 1
            self._add(Retained(message, expires_at_s, identity, self._serial))
        elif replaced is not None:
            self._topics.remove(message.topic)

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
            session.set_scan(topic_filter, Scan("", self._serial))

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

    def _costs(self, message: ReceivedMessage) -> tuple[tuple[Pool, int], ...]:
        budget = self._budget
        return (
            (budget.retained_messages, 1),
            (budget.retained_bytes, message.content_bytes),
            (budget.topic_memory, retained_memory_bytes(message)),
        )

    def _fits(self, message: ReceivedMessage, identity: str, replaced: Retained | None, now_s: float) -> bool:
        """A message that is no larger than the one it replaces always fits."""
        if not message.client_id:
            return True
        reason = None if self._limits.retain_available else "retain_available is off"
        if replaced is None or message.content_bytes > replaced.message.content_bytes:
            for pool, amount in self._costs(message)[replaced is not None :]:
                reason = reason or pool.refusal(identity, amount)
        if reason is not None:
            self._stats.retained_dropped += 1
            self._warnings.add("mqtt_not_retained", message.client_id, now_s, topic=message.topic, reason=reason)
        return reason is None

    def _charge(self, entry: Retained, sign: int) -> None:
        for pool, amount in self._costs(entry.message):
            pool.charge(entry.identity, sign * amount)
        self._stats.retained_now = self._budget.retained_messages.used
        self._stats.retained_bytes = self._budget.retained_bytes.used

    def _add(self, entry: Retained) -> None:
        topic = entry.message.topic
        self._entries[topic] = entry
        if entry.message.client_id:
            self._charge(entry, 1)
        if entry.expires_at_s is not None:
            self._expiring[topic] = entry.expires_at_s
            self._next_expiry_s = min(self._next_expiry_s, entry.expires_at_s)

    def _take_out(self, topic: str) -> Retained | None:
        """Remove a message, but leave its topic in the sorted list."""
        removed = self._entries.pop(topic, None)
        self._expiring.pop(topic, None)
        if removed is not None and removed.message.client_id:
            self._charge(removed, -1)
            self._journal.delete(("retained", topic))
        return removed

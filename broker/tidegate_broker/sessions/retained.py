"""Retained messages: the last one of each topic, given to whoever subscribes later (MQTT 5, section 3.3.1.3)."""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import NamedTuple

from tidegate_broker.context import Context
from tidegate_broker.storage.journal import Row
from tidegate_wire.mqtt.messages import ReceivedMessage
from tidegate_wire.mqtt.topics import TopicTree


class Retained(NamedTuple):
    """A retained message, and when it ends."""

    message: ReceivedMessage
    expires_at_s: float | None


class RetainedMessages:
    """Bounded by count and bytes; what does not fit is logged and counted. What the host program itself retains (its
    client id is empty) counts against nothing, and does not outlive it.
    """

    def __init__(self, context: Context) -> None:
        self._limits, self._stats = context.limits, context.stats
        self._journal, self._warnings = context.journal, context.warnings
        self._tree: TopicTree[Retained] = TopicTree()
        self._expiring: dict[str, float] = {}
        self._next_expiry_s = math.inf

    def restore(self, rows: Iterable[Row]) -> None:
        """Begin with what was kept, all of it, also where the limits are lower by now."""
        for row in rows:
            self._add(Retained(*self._journal.message(row, retain=True)))

    def update(self, message: ReceivedMessage, now_s: float) -> None:
        """Retain `message` in place of its topic's last one; an empty payload only removes that."""
        replaced = self._remove(message.topic)
        if not message.payload:
            return
        interval_s = message.message_expiry_interval_s
        entry = Retained(message, None if interval_s is None else now_s + interval_s)
        if message.client_id:
            if (reason := self._refusal(message, replaced)) is not None:
                self._stats.retained_dropped += 1
                self._warnings.add("mqtt_not_retained", message.client_id, now_s, topic=message.topic, reason=reason)
                return
            self._journal.put(("retained", message.topic), self._journal.message_row(*entry)[1:], is_new=True)
        self._add(entry)

    def matched_by(self, topic_filter: str, now_s: float) -> list[Retained]:
        """The messages for a new subscription (not a shared one)."""
        self.expire(now_s)
        found = self._tree.matched_by(topic_filter)
        return found if self._limits.retain_available else [entry for entry in found if not entry.message.client_id]

    def expire(self, now_s: float) -> None:
        """Remove those whose time is over."""
        if now_s >= self._next_expiry_s:
            for topic in [topic for topic, at_s in self._expiring.items() if at_s <= now_s]:
                self._remove(topic)
            self._next_expiry_s = min(self._expiring.values(), default=math.inf)

    def _refusal(self, message: ReceivedMessage, replaced: ReceivedMessage | None) -> str | None:
        limits = self._limits
        if not limits.retain_available:
            return "retain_available is off"
        if replaced is None and self._stats.retained_now >= limits.retained_messages_max:
            return f"retained_messages_max is {limits.retained_messages_max}"
        size = message.content_bytes
        if self._stats.retained_bytes + size > limits.retained_bytes_max and (
            replaced is None or size > replaced.content_bytes
        ):
            return f"retained_bytes_max is {limits.retained_bytes_max}"
        return None

    def _add(self, entry: Retained) -> None:
        message, expires_at_s = entry
        self._tree.set(message.topic, entry)
        if message.client_id:
            self._stats.retained_bytes += message.content_bytes
            self._stats.retained_now += 1
        if expires_at_s is not None:
            self._expiring[message.topic] = expires_at_s
            self._next_expiry_s = min(self._next_expiry_s, expires_at_s)

    def _remove(self, topic: str) -> ReceivedMessage | None:
        removed = self._tree.remove(topic)
        self._expiring.pop(topic, None)
        if removed is None or not removed.message.client_id:
            return None
        self._stats.retained_bytes -= removed.message.content_bytes
        self._stats.retained_now -= 1
        self._journal.delete(("retained", topic))
        return removed.message

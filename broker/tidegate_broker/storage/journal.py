"""Defines the tables in which the broker's state survives a restart, and collects the changes to them.

The broker changes its state in memory at once and records the change here. The host takes the changes in batches,
called pages, and stores each page atomically. A packet that confirms a change (CONNACK, SUBACK, the steps of QoS 2)
waits for its page. Other changes are committed together with the next events.
"""

import json
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from tidegate_broker.storage.clock import StoredClock
from tidegate_wire.mqtt.messages import ReceivedMessage

Row = tuple[Any, ...]
"""The values are numbers, text, bytes or None."""
Changes = dict[Row, Row | None]
"""The key is a table's name followed by a row's key. The value is the other columns, or None to delete the row."""
Kept = Mapping[str, Iterable[Row]]
"""The rows of each table, in the order of their keys. They are read only once."""

_MESSAGE: Final = "topic, device, qos, payload, expires_ms, properties"
TABLES: Final[dict[str, tuple[str, str]]] = {
    "retained": ("topic", _MESSAGE.removeprefix("topic, ")),
    "wills": ("client_id", f"username, rules, wait_s, due_ms, retain, expiry_interval_s, {_MESSAGE}"),
    "sessions": ("session", "client_id, username, rules, expiry_interval_s, ends_ms, last_sent"),
    "subscriptions": ("session, topic_filter", "qos, no_local, retain_as_published, identifier"),
    "deliveries": ("session, number", f"granted_qos, retain, identifiers, {_MESSAGE}"),
    "qos2_received": ("session, packet_id", "is_stored, crc"),
    "retained_scans": ("session, topic_filter", "start"),
    "clock": ("id", "boot_id, base_ms, saved_ms"),
    "repeats": ("device", "start, went_on, began, is_doubted, position, entries"),
}
"""The key columns and the other columns of each table. A change replaces its row, except in `repeats` (`merge_rows`).
"""

NO_ROOM: Final = "backlog full: no room for a message of QoS 0 or a will, or the disk had failed"
FORBIDDEN: Final = "the client may not publish on this topic"
"""With `NO_ROOM`, the reasons of the losses that are not caused by size."""
LOSSES_MAX: Final = 100
"""The most pairs of device and topic that one page lists. Further losses are counted without these names."""


class Loss(NamedTuple):
    """Messages that the broker dropped without being able to tell their client."""

    client_id: str
    topic: str
    reason: str
    messages: int
    size_bytes: int


class Losses:
    """Sums losses up by client, topic and reason."""

    def __init__(self) -> None:
        self._sums: dict[tuple[str, str, str], tuple[int, int]] = {}

    def __bool__(self) -> bool:
        return bool(self._sums)

    def add(self, loss: Loss) -> None:
        """Add a loss to its sum."""
        key = loss[:3]
        if key not in self._sums and len(self._sums) >= LOSSES_MAX:
            key = ("", "", loss.reason)
        messages, size_bytes = self._sums.get(key, (0, 0))
        self._sums[key] = (messages + loss.messages, size_bytes + loss.size_bytes)

    def take(self) -> list[Loss]:
        """Return the sums and reset them."""
        sums, self._sums = self._sums, {}
        return [Loss(*key, *counts) for key, counts in sums.items()]


class Page(NamedTuple):
    """The changes that the host must store in one transaction."""

    number: int
    changes: Changes
    losses: Sequence[Loss]


class Journal:
    """Collects the changes of the current page. If it is not durable, it stays empty and nothing waits for it."""

    def __init__(self, *, is_durable: bool) -> None:
        self.is_durable = is_durable
        self.page = 1
        """The number of the current page."""
        self.kept = 0
        """The last page that is on disk."""
        self.is_awaited = False
        """Whether the current page must be stored without waiting to share a transaction with events."""
        self.is_confirmed = False
        """Whether an acknowledgement waits for the current page. The commit rule knows how long it can wait."""
        self.writes = 0
        """Counts the changes, so that a caller can see whether a step changed anything."""
        self.clock = StoredClock()
        self._changes: Changes = {}
        self._added: set[Row] = set()
        self._losses = Losses()

    @property
    def is_empty(self) -> bool:
        """Whether the current page has nothing to store."""
        return not (self._changes or self.is_awaited or self.is_confirmed or self._losses)

    @property
    def last_written(self) -> int:
        """The page that holds the latest change."""
        return self.page - 1 if self.is_empty else self.page

    def put(self, key: Row, row: Row, *, is_new: bool = False) -> None:
        """Set a row. One that `is_new` and is deleted on the same page never reaches the disk."""
        if self.is_durable:
            self.writes += 1
            if is_new and key not in self._changes:
                self._added.add(key)
            self._changes[key] = row

    def delete(self, key: Row) -> None:
        """Remove a row."""
        if self.is_durable:
            self.writes += 1
            if key in self._added:
                self._added.remove(key)
                del self._changes[key]
            else:
                self._changes[key] = None

    def lose(self, loss: Loss) -> None:
        """Record a loss."""
        if self.is_durable:
            self.writes += 1
            self._losses.add(loss)

    def take(self) -> Page:
        """Return the current page, and begin the next one."""
        if self._changes:
            self.save_clock()
        page = Page(self.page, self._changes, self._losses.take())
        self._changes = {}
        self._added.clear()
        self.page += 1
        self.is_awaited = self.is_confirmed = False
        return page

    def save_clock(self) -> None:
        """Write the clock's reading, if a stored deadline depends on it."""
        if self.clock.is_needed:
            self.put(("clock", 0), self.clock.save())

    def message_row(self, message: ReceivedMessage, expires_at_s: float | None) -> Row:
        """The columns of a message."""
        properties = _properties_json(message) if message.has_properties else None
        expires_ms = self.clock.to_stored_ms(expires_at_s)
        return message.topic, message.client_id, message.qos, message.payload, expires_ms, properties

    def message(self, row: Sequence[Any], *, retain: bool) -> tuple[ReceivedMessage, float | None]:
        """Return the message that `message_row` encoded, and its expiry time."""
        topic, device, qos, payload, expires_ms, properties = row
        fields = json.loads(properties) if properties else {}
        if "user_properties" in fields:
            fields["user_properties"] = tuple((name, value) for name, value in fields["user_properties"])
        if "correlation_data" in fields:
            fields["correlation_data"] = bytes.fromhex(fields["correlation_data"])
        return ReceivedMessage(device, topic, payload, qos, retain, **fields), self.clock.from_stored_ms(expires_ms)


def _properties_json(message: ReceivedMessage) -> str:
    correlation_data = message.correlation_data
    fields = {
        "user_properties": message.user_properties,
        "content_type": message.content_type,
        "response_topic": message.response_topic,
        "correlation_data": None if correlation_data is None else correlation_data.hex(),
        "payload_format_indicator": message.payload_format_indicator,
    }
    return json.dumps({name: value for name, value in fields.items() if value not in (None, ())}, ensure_ascii=False)

"""Recognizes a retransmitted PUBLISH that is already stored, so that it is not stored twice.

The DUP flag alone proves nothing. The first attempt may never have arrived, packet ids restart when a device wakes, and
a meter may send the same reading every time. So each device has a window of the messages whose acknowledgement it may
have missed. An entry is `packet id << 32 | CRC-32 of topic and payload`. A message with DUP is a duplicate only if it
is in the window. In doubt, a message is stored twice. An entry leaves the window when the device

- sends DISCONNECT, or PUBREL for the entry, or PINGREQ after the acknowledgement;
- still publishes on the same connection a minute later;
- reconnects and sends a later or a new message, because retransmissions come first (MQTT 3.1.1, section 4.6);
- restarted its packet ids with the entry and then connects without publishing, which may have been its next wake.

A device that kept publishing after an acknowledgement may have received it, or may have several messages in flight. If
it missed that acknowledgement, it missed the later ones too. So such a message is held back, and counts as a duplicate
only if the later ones follow.

Positions count a device's entries and only rise, because a removal may reach the disk before the entries it removes.
"""

from __future__ import annotations

import sys
from array import array
from collections import OrderedDict
from collections.abc import Iterable
from typing import Final
from zlib import crc32

from tidegate_broker.storage.journal import Journal, Row
from tidegate_wire.columns import distinct, look_up
from tidegate_wire.mqtt.messages import Arrival, Burst, ReceivedMessage

ENTRIES_PER_DEVICE_MAX: Final = 60_000
"""MQTT 3.1.1 has no Receive Maximum, and paho-mqtt sends all that it has queued when it comes back. Fewer than there
are packet ids, so that a device that has gone round them does not meet its own past."""
ENTRIES_MAX: Final = 1 << 20
"""Shared out among the devices, 8 bytes each."""
DEVICES_AWAY_MAX: Final = 32_768
"""Devices without a connection that are remembered; the one that left longest ago is forgotten first."""
HEARD_AFTER_S: Final = 60.0
"""TCP does not carry on for so long in one direction only."""
WITNESSES: Final = 16
"""So many entries, sent again in their order, are repeats whatever follows."""

FIRST_ID_MAX: Final = 8
"""An id so low may be the first of a wake even if it follows the last one: SUBSCRIBE and QoS 0 use up ids too."""

_ENTRY_BYTES: Final = 8
_ID_WORD: Final = 2 if sys.byteorder == "little" else 1
"""The place of the packet id among the four words of an entry in memory."""

Verdict = tuple[ReceivedMessage, bool]
"""A message, and whether it is a repeat."""


def _entry(packet_id: int, topic: str, payload: bytes) -> int:
    return packet_id << 32 | crc32(payload, crc32(topic.encode()))


def _entries(arrival: Arrival) -> array[int]:
    """Of the messages that are acknowledged."""
    if not isinstance(arrival, Burst):
        return array("Q", [_entry(arrival.packet_id, arrival.topic, arrival.payload)] if arrival.qos else [])
    burst = arrival.of_qos_1()
    of_topics = {topic: crc32(topic.encode()) for topic in distinct(burst.topics)}
    sums = array("Q", [*map(crc32, burst.payloads, look_up(of_topics, burst.topics))])
    words = array("H", sums.tobytes())
    words[_ID_WORD::4] = burst.packet_ids
    return array("Q", words.tobytes())


class Window:
    """The window of one device. Pass to `add`, in order, every message that has no DUP or that `sift` finds new."""

    def __init__(self, device: str, journal: Journal, row: Row) -> None:
        start, went_on, began, _, _, entries = row
        self.key = ("repeats", device)
        self.entries = array("Q", entries)
        self.end: int = start + len(self.entries)
        self.stored = self.end
        """Entries before this position are on disk."""
        self.held: list[ReceivedMessage] = []
        """Repeats if the right ones follow."""
        self.is_written = False
        """Whether the disk may have a row of it."""
        self._journal = journal
        self._went_on: int = went_on
        """The device sent a new message after the acknowledgements of the entries before this position."""
        self._began: int = began
        """The position at which its packet ids may last have begun anew."""
        self._held_from = 0
        self._begin()

    def _begin(self) -> None:
        self.reached = 0
        """Behind the last entry that came on this connection; 0 while none did."""
        self.acknowledged = 0
        """Behind the last entry that was acknowledged on this connection."""
        self._own = self.end
        """Entries from here on were first sent on this connection."""
        self._expected: int | None = None
        """Behind the last repeat."""
        self._mark = (0.0, 0)
        """A time, and what was acknowledged then."""
        self._positions: dict[int, int] = {}
        """By packet id, of the entries before `_indexed`; made when it is needed."""
        self._indexed = 0

    @property
    def start(self) -> int:
        """The position of the first entry."""
        return self.end - len(self.entries)

    def connected(self) -> None:
        """A connection begins. Should the server end before a PUBLISH comes, it has passed without one."""
        if self.start <= self._began < self.end:
            self._write(is_doubted=True)

    def disconnected(self) -> None:
        """The connection is gone. What is held was not acknowledged, and comes again."""
        if not self.reached and not self.held and self._began < self.stored:
            self.forget(self._began + 1)
        self.held = []
        self._begin()

    def add(self, arrival: Arrival, now_s: float, length_max: int) -> Row | None:
        """Remember new messages; returns the change to keep in the transaction that stores them."""
        entries = _entries(arrival)
        if not entries:
            return None
        if not self.reached:
            self._opens_with_new(entries[0] >> 32, dup=not isinstance(arrival, Burst) and arrival.dup)
        if now_s - self._mark[0] >= HEARD_AFTER_S:
            self._trim(self._mark[1])
            self._mark = (now_s, self.acknowledged)
        self._went_on = max(self._went_on, self.acknowledged)
        self.is_written = True
        position = self.end
        self.entries += entries
        self.reached = self.end = position + len(entries)
        if len(self.entries) > length_max + length_max // 16:  # so that many entries share the cost of moving the rest
            self._trim(self.end - length_max)
        return self.start, self._went_on, self._began, False, position, entries.tobytes()

    def sift(self, message: ReceivedMessage) -> list[Verdict]:
        """Judge a message of QoS 1 or 2; returns those that are judged by now, in their order."""
        position = self._find(message) if message.dup else None
        if position is None:
            return [*self.give_up(), (message, False)]
        if self.held:
            if position != self._held_from + len(self.held):
                return [*self.give_up(), (message, False)]
        elif position >= self._own or position == self._expected:  # within a connection TCP loses no first try
            return self._repeated([message], position)
        elif self.entries.count(self.entries[position - self.start]) > 1:
            return [(message, False)]  # it is known to say the same under the same id
        else:
            self._held_from = position
        self.held.append(message)
        if position < min(self._went_on, self._own - 1) and len(self.held) < WITNESSES:
            return []
        held, self.held = self.held, []
        self._trim(self._held_from)
        self._write()
        return self._repeated(held, position)

    def give_up(self) -> list[Verdict]:
        """What would prove the held messages to be repeats does not come: they are new."""
        held, self.held = self.held, []
        return [(message, False) for message in held]

    def pinged(self) -> None:
        """PINGREQ came. From a device with messages in flight it may have crossed their acknowledgements."""
        if self.acknowledged == self.reached:
            self.forget(self.acknowledged)

    def released(self, packet_id: int) -> None:
        """PUBREL came: the device had the PUBREC, and all that was sent before it."""
        position = self._index().pop(packet_id, None)
        if position is not None:
            self.forget(position + 1)

    def forget(self, position: int) -> None:
        """The entries before `position` will not be sent again."""
        if position > self.start:
            self._trim(position)
            self._write()

    def _repeated(self, messages: list[ReceivedMessage], position: int) -> list[Verdict]:
        self._expected = position + 1
        self.reached = max(self.reached, position + 1)
        return [(message, True) for message in messages]

    def _opens_with_new(self, packet_id: int, *, dup: bool) -> None:
        """A connection's first message is no repeat, so none will follow. But paho-mqtt sends what is published while
        it connects before what waits; the ids between give that away.
        """
        step = packet_id - (self.entries[-1] >> 32) if self.entries else 0
        if step == 1 and packet_id > FIRST_ID_MAX:
            self._trim(self.end)  # it counts on; the disk keeps its last id until it has this one
            return
        self._began = self.end
        if step <= 1 or dup:
            self.forget(self.end)

    def _find(self, message: ReceivedMessage) -> int | None:
        position = self._index().get(message.packet_id, -1)
        is_there = position >= self.start and self.entries[position - self.start] == _entries(message)[0]
        return position if is_there else None

    def _index(self) -> dict[int, int]:
        start = self.start
        if len(self._positions) > 2 * len(self.entries):
            self._positions, self._indexed = {}, 0
        for position in range(max(start, self._indexed), self.end):
            self._positions[self.entries[position - start] >> 32] = position
        self._indexed = self.end
        return self._positions

    def _trim(self, position: int) -> None:
        del self.entries[: max(0, position - self.start)]

    def _write(self, *, is_doubted: bool = False) -> None:
        self._journal.put(self.key, (self.start, self._went_on, self._began, is_doubted, 0, b""))


class Retransmissions:
    """The windows of all devices."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._away: OrderedDict[str, Window] = OrderedDict()
        self._connected = 0
        self._end_max = 0
        """Where a new window begins: behind whatever the disk may still have of one that was dropped."""

    @property
    def length_max(self) -> int:
        """The entries that one device may have."""
        return min(ENTRIES_PER_DEVICE_MAX, ENTRIES_MAX // max(1, self._connected + len(self._away)))

    def restore(self, rows: Iterable[Row]) -> None:
        """Begin with what was kept."""
        for row in rows:
            device, is_doubted = row[0], row[4]
            window = Window(device, self._journal, row[1:])
            window.is_written = True
            if is_doubted:
                window.disconnected()
            self._put_away(device, window)

    def open(self, device: str) -> Window:
        """The window of a device that has connected."""
        window = self._away.pop(device, None) or Window(device, self._journal, (self._end_max, 0, 0, False, 0, b""))
        window.connected()
        self._connected += 1
        return window

    def close(self, device: str, window: Window) -> None:
        """Its connection is gone."""
        self._connected -= 1
        window.disconnected()
        if window.is_written:
            self._put_away(device, window)

    def _put_away(self, device: str, window: Window) -> None:
        self._end_max = max(self._end_max, window.end)
        if not window.entries and window.stored == window.end:
            self._journal.delete(window.key)
            return
        self._away[device] = window
        if len(self._away) > DEVICES_AWAY_MAX:
            self._journal.delete(self._away.popitem(last=False)[1].key)


def merge_rows(rows: Iterable[Row]) -> Row:
    """The row of the table `repeats` that a device's row and the changes after it add up to."""
    start = went_on = began = first = 0
    is_doubted = False
    kept = bytearray()
    for row in rows:
        start, went_on, began = max(start, row[0]), max(went_on, row[1]), max(began, row[2])
        is_doubted, position, entries = row[3:]
        if entries and position != first + len(kept) // _ENTRY_BYTES:
            first, kept = position, bytearray()
        kept += entries
    start = max(start, first)
    return start, went_on, began, is_doubted, start, bytes(kept[(start - first) * _ENTRY_BYTES :])

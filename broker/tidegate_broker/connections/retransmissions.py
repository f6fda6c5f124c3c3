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

import sys
from array import array
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from typing import Final
from zlib import crc32

from tidegate_broker.budget import OFFLINE_WINDOWS_MAX, WINDOW_ENTRIES_MAX
from tidegate_broker.storage.journal import Journal, Row
from tidegate_wire.mqtt.messages import ReceivedMessage

ENTRIES_PER_DEVICE_MAX: Final = 60_000
"""MQTT 3.1.1 has no Receive Maximum, and paho-mqtt sends its whole queue when it reconnects. The limit is below the
number of packet ids, so a device whose ids wrap around does not match its own old entries.
"""
HEARD_AFTER_S: Final = 60.0
"""A device that still publishes this long after an acknowledgement has received it, because a TCP connection does not
work in only one direction for this long.
"""
WITNESSES: Final = 16
"""If this many entries are retransmitted in their original order, they are duplicates, whatever follows."""

FIRST_ID_MAX: Final = 8
"""An id this low may be the first after a wake even if it follows the last one. SUBSCRIBE and QoS 0 use up ids too."""

_ENTRY_BYTES: Final = 8
_ID_OFFSET: Final = 4 if sys.byteorder == "little" else 0
_SEARCHED_MAX: Final = 16_384
"""A window of up to this many entries is searched. A longer one gets an index of 128 KiB, and few can be so long."""
_PACKET_IDS: Final = 1 << 16
_TRIM_EVERY: Final = 16

Verdict = tuple[ReceivedMessage, bool]
"""A message, and whether it is a duplicate."""


def fingerprint(message: ReceivedMessage) -> int:
    """Return the number that a message has in common with its retransmissions."""
    return message.packet_id << 32 | crc32(message.payload, crc32(message.topic.encode()))


class Window:
    """The window of one device. Pass to `add`, in order, every message that has no DUP or that `sift` finds new."""

    def __init__(self, device: str, journal: Journal, row: Row, length_max: int) -> None:
        start, went_on, began, _, _, entries = row
        self.key = ("repeats", device)
        self.entries = array("Q", entries)
        self.end: int = start + len(self.entries)
        self.stored = self.end
        """Entries before this position are on disk."""
        self.held: list[ReceivedMessage] = []
        """Messages that are duplicates if the expected ones follow them."""
        self.is_written = False
        """Whether the disk may have a row for this window."""
        self._journal = journal
        self._went_on: int = went_on
        """The device sent a new message after the acknowledgements of the entries before this position."""
        self._began: int = began
        """The last position at which the device may have restarted its packet ids."""
        self._held_from = 0
        self._reordered = range(0)
        """Positions whose order may differ from the device's, because events waited for room in their streams."""
        self._receipted = self.end
        """Entries before this position have been passed on to be stored."""
        self._length_max = length_max
        self._begin()

    def _begin(self) -> None:
        self.reached = 0
        """The position after the last entry that arrived on this connection, or 0 if none did."""
        self.acknowledged = 0
        """The position after the last entry that was acknowledged on this connection."""
        self._own = self.end
        """Entries from here on were first sent on this connection."""
        self._expected: int | None = None
        """The position after the last duplicate."""
        self._heard_at_s, self._heard = 0.0, 0
        """If the device still publishes at this time, it has received the acknowledgements before this position."""
        self._index: array[int] | None = None
        """By packet id, the low 16 bits of its last position before `_indexed`."""
        self._indexed = 0

    @property
    def start(self) -> int:
        """The position of the first entry."""
        return self.end - len(self.entries)

    def connected(self) -> None:
        """Note a new connection. If the broker stops before a PUBLISH, it counts as a connection without one."""
        if self.start <= self._began < self.end:
            self._write(is_doubted=True)

    def disconnected(self) -> None:
        """Note the end of the connection. The held messages were not acknowledged, so the device will resend them."""
        if not self.reached and not self.held and self._began < self.stored:
            self.forget(self._began + 1)
        self.held = []
        self._begin()

    def add(self, message: ReceivedMessage, now_s: float) -> None:
        """Remember a new message of QoS 1 or 2."""
        if not self.reached:
            self._opens_with_new(message.packet_id, dup=message.dup)
        self.is_written = True
        if now_s >= self._heard_at_s:
            self._trim(self._heard)
            self._heard_at_s, self._heard = now_s + HEARD_AFTER_S, self.acknowledged
        self._went_on = max(self._went_on, self.acknowledged)
        self.entries.append(fingerprint(message))
        self.reached = self.end = self.end + 1
        if not self.end % _TRIM_EVERY:
            self.limit(self._length_max)

    def add_late(self, message: ReceivedMessage) -> None:
        """Remember a message that is stored after its connection has ended, and so gets no acknowledgement."""
        if self.reached > self._own:
            return  # the device is back with new messages, so it does not resend this one
        step = message.packet_id - (self.entries[-1] >> 32) if self.entries else 0
        if step <= 0 or self._reordered.stop != self.end:
            self._began = self.end
        self.reorders()
        self.is_written = True
        self.entries.append(fingerprint(message))
        self._own = self.end = self.end + 1
        self.limit(self._length_max)

    def reorders(self) -> None:
        """Note that the next entry has waited, so the device may have sent it before the entries that are here."""
        self._reordered = range(self.start, self.end + 1)

    def receipt(self, position: int) -> tuple[Row, Row] | None:
        """Return the change that stores the new entries before `position`, for the transaction of their messages."""
        start, first = self.end - len(self.entries), self._receipted
        first = max(first, start)
        if position <= first:
            return None
        self._receipted = position
        entries = self.entries[first - start : position - start].tobytes()
        return self.key, (start, self._went_on, self._began, False, first, entries)

    def limit(self, length_max: int) -> None:
        """Keep at most this many entries from now on."""
        self._length_max = length_max
        if len(self.entries) > length_max + length_max // 16:  # many entries share the cost of moving the rest
            self._trim(self.end - length_max)

    def sift(self, message: ReceivedMessage) -> list[Verdict]:
        """Check a message of QoS 1 or 2. Returns the verdicts that are now certain, in the order of their messages."""
        position = self._find(message) if message.dup else None
        if position is None:
            return [*self.give_up(), (message, False)]
        if self.held:
            if position != self._held_from + len(self.held):
                return [*self.give_up(), (message, False)]
        elif position >= self._own or position == self._expected:  # TCP loses no first attempt within a connection
            return self._repeated([message], position)
        elif self.entries.count(self.entries[position - self.start]) > 1:
            return [(message, False)]  # this device has sent the same content with the same id before
        else:
            self._held_from = position
        self.held.append(message)
        if position < min(self._went_on, self._own - 1) and len(self.held) < WITNESSES:
            return []
        held, self.held = self.held, []
        if self._held_from not in self._reordered:
            self._trim(self._held_from)
        self._write()
        return self._repeated(held, position)

    def give_up(self) -> list[Verdict]:
        """Treat the held messages as new, because the proof that they are duplicates did not arrive."""
        held, self.held = self.held, []
        return [(message, False) for message in held]

    def pinged(self) -> None:
        """Note a PINGREQ. If messages are in flight, it may have crossed their acknowledgements and proves nothing."""
        if self.acknowledged == self.reached:
            self.forget(self.acknowledged)

    def released(self, packet_id: int) -> None:
        """Note a PUBREL, which proves that the device received the PUBREC and everything before it."""
        position = self._last_with(packet_id)
        if position is not None:
            self.forget(position + 1)

    def forget(self, position: int) -> None:
        """Drop the entries before `position`, because the device will not resend them."""
        if position > self.start:
            self._trim(position)
            self._write()

    def _repeated(self, messages: list[ReceivedMessage], position: int) -> list[Verdict]:
        self._expected = position + 1
        self.reached = max(self.reached, position + 1)
        return [(message, True) for message in messages]

    def _opens_with_new(self, packet_id: int, *, dup: bool) -> None:
        """Handle a connection whose first message is new, so that no duplicates will follow.

        The exception is paho-mqtt, which sends messages that are published while it connects before its
        retransmissions. A gap in the packet ids shows this. Without a gap, only the entries stay that a slow disk has
        not stored yet, because those were never acknowledged.
        """
        step = packet_id - (self.entries[-1] >> 32) if self.entries else 0
        if step == 1 and packet_id > FIRST_ID_MAX:
            self._trim(self.stored)  # the ids continue; the disk keeps the last id until it has this one
            return
        self._began = self.end
        if step <= 1 or dup:
            self.forget(self.end)

    def _find(self, message: ReceivedMessage) -> int | None:
        position = self._last_with(message.packet_id)
        return (
            position if position is not None and self.entries[position - self.start] == fingerprint(message) else None
        )

    def _last_with(self, packet_id: int) -> int | None:
        """Return the position of the newest entry with this packet id."""
        entries, start = self.entries, self.start
        if len(entries) <= _SEARCHED_MAX:
            data, wanted = entries.tobytes(), array("I", [packet_id]).tobytes()
            at = data.rfind(wanted)
            while at >= 0 and at % _ENTRY_BYTES != _ID_OFFSET:
                at = data.rfind(wanted, 0, at + len(wanted) - 1)
            return None if at < 0 else start + at // _ENTRY_BYTES
        if self._index is None:
            self._index, self._indexed = array("H", bytes(2 * _PACKET_IDS)), 0
        for position in range(max(start, self._indexed), self.end):
            self._index[entries[position - start] >> 32] = position % _PACKET_IDS
        self._indexed = self.end
        at = (self._index[packet_id] - start) % _PACKET_IDS
        return start + at if at < len(entries) and entries[at] >> 32 == packet_id else None

    def _trim(self, position: int) -> None:
        del self.entries[: max(0, position - self.start)]
        if len(self.entries) <= _SEARCHED_MAX:
            self._index = None

    def _write(self, *, is_doubted: bool = False) -> None:
        self._journal.put(self.key, (self.start, self._went_on, self._began, is_doubted, 0, b""))


class Retransmissions:
    """The windows of all devices."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._away: OrderedDict[str, Window] = OrderedDict()
        self._connected: dict[str, Window] = {}
        self._length_max = ENTRIES_PER_DEVICE_MAX
        self._end_max = 0
        """Where a new window begins. This is after anything that the disk may still have of a dropped window."""

    def _share_out(self) -> None:
        """Divide `WINDOW_ENTRIES_MAX` among the devices again, if their number has changed by more than an eighth."""
        fair = min(ENTRIES_PER_DEVICE_MAX, WINDOW_ENTRIES_MAX // max(1, len(self._connected) + len(self._away)))
        if abs(fair - self._length_max) > self._length_max // 8:
            self._length_max = fair
            for window in (*self._connected.values(), *self._away.values()):
                window.limit(fair)

    def restore(self, rows: Iterable[Row]) -> None:
        """Load the stored windows."""
        for row in rows:
            device, is_doubted = row[0], row[4]
            window = Window(device, self._journal, row[1:], self._length_max)
            window.is_written = True
            if is_doubted:
                window.disconnected()
            self._put_away(device, window)
        self._share_out()

    def open(self, device: str) -> Window:
        """Return the window of a device that has connected."""
        window = self._take_out(device)
        window.connected()
        self._connected[device] = window
        self._share_out()
        return window

    def close(self, device: str, window: Window) -> None:
        """Keep the window of a device that has disconnected."""
        del self._connected[device]
        window.disconnected()
        if window.is_written:
            self._put_away(device, window)

    def add_late(self, message: ReceivedMessage) -> Window:
        """Remember a message that is stored after its connection has ended. Return the window that has it."""
        device = message.client_id
        window = self._connected.get(device) or self._take_out(device)
        window.add_late(message)
        if device not in self._connected:
            self._put_away(device, window)
        return window

    def _take_out(self, device: str) -> Window:
        empty = (self._end_max, 0, 0, False, 0, b"")
        return self._away.pop(device, None) or Window(device, self._journal, empty, self._length_max)

    def _put_away(self, device: str, window: Window) -> None:
        self._end_max = max(self._end_max, window.end)
        if not window.entries and window.stored == window.end:
            self._journal.delete(window.key)
            return
        self._away[device] = window
        if len(self._away) > OFFLINE_WINDOWS_MAX:
            self._journal.delete(self._away.popitem(last=False)[1].key)


def merge_rows(rows: Sequence[Row]) -> Row:
    """Combine a device's row in the table `repeats` with the changes that followed it."""
    starts, went_on, began, is_doubted, positions, entries = zip(*rows, strict=True)
    first = end = 0
    kept = bytearray()
    for position, added in zip(positions, entries, strict=True):
        if added:
            if position != end:
                first, kept = position, bytearray()
            kept += added
            end = position + len(added) // _ENTRY_BYTES
    start = max(first, *starts)
    return start, max(went_on), max(began), is_doubted[-1], start, bytes(kept[(start - first) * _ENTRY_BYTES :])

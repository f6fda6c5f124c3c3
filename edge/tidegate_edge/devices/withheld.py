"""Keeps account of the messages that were acknowledged but not stored: filtered, held, or dropped. It does no I/O.

The counts are written in the transaction that the acknowledgements wait for, so they survive a power cut. A held event
counts as filtered until it is stored.

A held event with QoS 1 or 2 is saved in that transaction too. One with QoS 0 is saved within a write budget. Until
then, the disk has a count of its device's unsaved events, which becomes a loss record after a crash.
"""

import json
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable
from typing import Final

from tidegate_broker.storage.journal import Loss, Row
from tidegate_edge.event_log.event import Event
from tidegate_runtime.token_bucket import TokenBucket

TABLE: Final = "withheld"
COLUMNS: Final = ("stream, cause, device", "events, size_bytes, topic")

OVER_RATE: Final = "rate limit: the device sent more than device_events_per_s_max or device_bytes_per_s_max allows"
CRASH: Final = "crash: the edge was holding events for interval_s_min, so the device's last values may be missing"
OVERTAKEN: Final = "filtered: the stored event that had the same value was dropped"
"""The reasons in loss records. Only version 0.3 counts events as `OVERTAKEN`, and it may have left such a count."""

DEVICES_MAX: Final = 100
"""Devices whose dropped events are counted by name. Further ones share one count for each stream."""

HELD_BYTES_PER_S: Final = 250
HELD_BURST_BYTES: Final = 256 * 1024
"""The write budget for held events with QoS 0. It is 22 MB a day, so that fast sensors do not wear the disk."""
COMMIT_BYTES: Final = 8 * 1024
"""What the budget is charged for a commit. One commit's events may overdraw it by as much, to be worth that cost."""

_NAME_LENGTH_MAX: Final = 256
_LATE_MARKS_MAX: Final = 4

# The causes, and what the other columns then hold. Older versions keep the rows whose cause they don't know.
_FILTERED: Final = "filtered"
_LOSSES: Final = {"rate": OVER_RATE, "overtaken": OVERTAKEN, "crash": CRASH}
_HELD: Final = "held"
"""A digest of device and topic; the order of arrival, 0, and the event."""
_HELD_AT: Final = "held_at"
"""Nothing; the stream's next sequence when its held events were last known to be the newest of their topics."""
_UNSAVED: Final = "unsaved"
"""A device; how many of its held events have no row. It has no size or topic, so that it rarely changes."""
_LATE: Final = "late"
"""Nothing; 0, 0, and pairs of a sequence and a time: up to that sequence, the stream may have events that old."""
_MATCHED: Final = "matched"
"""A field or pattern of the stream's settings that has matched an event; nothing."""
_NOTHING: Final = (0, 0, "")


class Withheld:
    """The rows of the table `withheld`. A count of dropped events is removed together with writing its loss record."""

    def __init__(self, rows: Iterable[Row] = ()) -> None:
        self.over_rate: Counter[str] = Counter()
        """By stream, since the edge started."""
        self._rows: dict[Row, Row] = {}
        self._committed: dict[Row, Row | None] = {}
        """What the disk has for the rows that have changed since the last commit."""
        self._losses: dict[Row, None] = {}
        self._saved: dict[str, set[bytes]] = {}
        """For each stream, the keys of the held events that have a row."""
        self._unsaved: OrderedDict[tuple[str, bytes], tuple[int, Event]] = OrderedDict()
        self._unsaved_at_commit: dict[tuple[str, bytes], tuple[int, Event] | None] = {}
        """The former values of those that have changed since the last commit."""
        self._budget = TokenBucket(burst=HELD_BURST_BYTES, rate=HELD_BYTES_PER_S)
        for row in rows:
            self._put(row[:3], row[3:])
        for stream, cause, device in [key for key in self._rows if key[1] == _UNSAVED]:
            self._count_crashed(stream, device, "", self._rows[stream, cause, device][0], 0)
            self._set((stream, cause, device), None)

    def filtered(self, stream: str) -> int:
        """The events of a stream that were filtered since the event log was created, and those that are held."""
        count: int = self._rows.get((stream, _FILTERED, ""), _NOTHING)[0]
        return count

    def count_filtered(self, event: Event) -> None:
        """Count an event that report by exception left out."""
        self._count((event.stream, _FILTERED, ""), 1, len(event.payload))

    # Dropped events

    @property
    def has_losses(self) -> bool:
        """Whether dropped events wait for their loss record."""
        return bool(self._losses)

    def count_over_rate(self, event: Event) -> None:
        """Count an event that its device's rate limit dropped."""
        self.over_rate[event.stream] += 1
        self._count_loss((event.stream, "rate", event.device), event.topic, 1, len(event.payload))

    def take_losses(self) -> list[tuple[str, Loss]]:
        """Remove the counts of dropped events, and return each with its stream."""
        taken = [(key, self._rows[key]) for key in self._losses]
        for key, _ in taken:
            self._set(key, None)
        return [(key[0], Loss(key[2], topic, _LOSSES[key[1]], events, size)) for key, (events, size, topic) in taken]

    # Held events

    def hold(self, key: bytes, number: int, event: Event) -> None:
        """Save an event with the next commit, or within the budget if it has QoS 0. `number` gives the order."""
        self.end_hold(event.stream, key)
        if event.packet_id:
            self._set((event.stream, _HELD, key), (number, 0, _encode(event)))
        else:
            self._unsaved[event.stream, key] = (number, event)
            self._count_unsaved(event, 1)

    def end_hold(self, stream: str, key: bytes) -> None:
        """A held event was stored or replaced."""
        self._take_unsaved(stream, key)
        self._set((stream, _HELD, key), None)

    def needs_commit(self, now_s: float) -> bool:
        """Whether a held event can be saved, or a crash would leave a wrong last value without a loss record."""
        return (
            self._can_save(now_s)
            or self._has_held_changes()
            or any(key[1] == _UNSAVED and row is None and key in self._rows for key, row in self._committed.items())
        )

    def save_held(self, now_s: float | None, next_sequence: Callable[[str], int], *, is_shared: bool = True) -> None:
        """Add the held events that the budget allows to the changes, or all of them if `now_s` is None.

        Those that have waited longest come first. They are from quiet devices, which will not repeat their value soon.
        The budget also pays for the commit, unless that `is_shared` with stored or acknowledged events.
        """
        if now_s is None:
            while self._unsaved:
                self._save_oldest()
        else:
            if self._can_save(now_s):
                while self._can_save(now_s, overdraft_bytes=COMMIT_BYTES):
                    self._spend(now_s, self._save_oldest())
            if not is_shared and self._has_held_changes():
                self._spend(now_s, COMMIT_BYTES)
        for stream, keys in self._saved.items():
            self._set((stream, _HELD_AT, ""), (next_sequence(stream), 0, "") if keys else None)

    def saved_events(self, next_sequence: Callable[[str], int]) -> dict[str, list[tuple[bytes, Event]]]:
        """Return each stream's held events from the disk with their keys, the oldest first.

        If an older version of the edge has added to the stream since, they may be outdated, and count as lost.
        """
        events = {}
        for stream, keys in self._saved.items():
            rows = sorted((self._rows[stream, _HELD, key], key) for key in keys)
            if self._rows.get((stream, _HELD_AT, ""), _NOTHING)[0] != next_sequence(stream):
                for row, key in rows:
                    event = _decode(stream, row[2])
                    self._count_crashed(stream, event.device, event.topic, 1, len(event.payload))
                    self.end_hold(stream, key)
            elif rows:
                events[stream] = [(key, _decode(stream, row[2])) for row, key in rows]
        return events

    def count_released(self, event: Event, sequence: int, is_waiting: Callable[[str, int], bool]) -> None:
        """An event that was counted as filtered is stored after all, and so follows events that arrived later."""
        self._count((event.stream, _FILTERED, ""), -1, -len(event.payload))
        marks = [mark for mark in self._late_marks(event.stream) if is_waiting(event.stream, mark[0])]
        time_ms = event.receive_time_ms
        if len(marks) >= _LATE_MARKS_MAX:
            time_ms = min(time_ms, marks.pop()[1])
        self._set((event.stream, _LATE, ""), (0, 0, json.dumps([*marks, (sequence, time_ms)], separators=(",", ":"))))

    def late_times_ms(self, stream: str, first_waiting: int) -> list[int]:
        """Return times, the earliest of which precedes the receive time of every undelivered event that was held."""
        return [time_ms for sequence, time_ms in self._late_marks(stream) if sequence >= first_waiting]

    # Settings

    def has_matched(self, stream: str, setting: str) -> bool:
        """Whether `note_matched` was called since the event log was created."""
        return (stream, _MATCHED, setting) in self._rows

    def note_matched(self, stream: str, setting: str) -> None:
        """Remember that a setting has matched an event, so that a rare field is not reported after each start."""
        self._set((stream, _MATCHED, setting), _NOTHING)

    # Transactions

    def changes(self) -> list[tuple[Row, Row | None]]:
        """What has changed since the last commit."""
        rows = self._rows
        return [((TABLE, *key), rows.get(key)) for key, row in self._committed.items() if rows.get(key) != row]

    def commit(self) -> None:
        """The changes are on disk."""
        self._committed.clear()
        self._unsaved_at_commit.clear()

    def roll_back(self) -> None:
        """The changes were not written."""
        for key, row in self._committed.items():
            self._put(key, row)
        before = {**self._unsaved, **self._unsaved_at_commit}
        self._unsaved = OrderedDict((key, held) for key, held in before.items() if held)
        self.commit()

    def _can_save(self, now_s: float, overdraft_bytes: int = 0) -> bool:
        return bool(self._unsaved) and self._budget.tokens_at(now_s) > -overdraft_bytes

    def _spend(self, now_s: float, size_bytes: int) -> None:
        self._budget.refill(now_s)
        self._budget.take(size_bytes)

    def _save_oldest(self) -> int:
        """Returns the size of the saved event."""
        (stream, key), (number, event) = next(iter(self._unsaved.items()))
        self._take_unsaved(stream, key)
        self._set((stream, _HELD, key), (number, 0, data := _encode(event)))
        return len(data)

    def _has_held_changes(self) -> bool:
        return any(key[1] == _HELD and self._rows.get(key) != row for key, row in self._committed.items())

    def _take_unsaved(self, stream: str, key: bytes) -> None:
        held = self._unsaved.pop((stream, key), None)
        self._unsaved_at_commit.setdefault((stream, key), held)
        if held:
            self._count_unsaved(held[1], -1)

    def _count_unsaved(self, event: Event, change: int) -> None:
        key = (event.stream, _UNSAVED, event.device[:_NAME_LENGTH_MAX])
        count = self._rows.get(key, _NOTHING)[0] + change
        self._set(key, (count, 0, "") if count else None)

    def _late_marks(self, stream: str) -> list[list[int]]:
        marks: list[list[int]] = json.loads(self._rows.get((stream, _LATE, ""), _NOTHING)[2] or "[]")
        return marks

    def _count_crashed(self, stream: str, device: str, topic: str, events: int, size_bytes: int) -> None:
        self._count((stream, _FILTERED, ""), -events, -size_bytes)
        self._count_loss((stream, "crash", device), topic, events, size_bytes)

    def _count_loss(self, key: Row, topic: str, events: int, size_bytes: int) -> None:
        stream, cause, device = key
        key = (stream, cause, device[:_NAME_LENGTH_MAX])
        if key not in self._rows and len(self._losses) >= DEVICES_MAX:
            key, topic = (stream, cause, ""), ""
        self._count(key, events, size_bytes, topic[:_NAME_LENGTH_MAX])

    def _count(self, key: Row, events: int, size_bytes: int, topic: str = "") -> None:
        events_before, bytes_before, _ = self._rows.get(key, _NOTHING)
        self._set(key, (events_before + events, bytes_before + size_bytes, topic))

    def _set(self, key: Row, row: Row | None) -> None:
        if (before := self._rows.get(key)) != row:
            self._committed.setdefault(key, before)
            self._put(key, row)

    def _put(self, key: Row, row: Row | None) -> None:
        stream, cause, name = key
        if row is None:
            self._rows.pop(key, None)
            self._losses.pop(key, None)
            if cause == _HELD:
                self._saved[stream].discard(name)
        else:
            self._rows[key] = row
            if cause in _LOSSES:
                self._losses[key] = None
            elif cause == _HELD:
                self._saved.setdefault(stream, set()).add(name)


def count_held(rows: Iterable[Row]) -> int:
    """Return how many of the table's rows are held events."""
    return sum(row[1] == _HELD for row in rows)


def _encode(event: Event) -> bytes:
    facts = (event.device, event.topic, event.event_time_ms, event.receive_time_ms, event.packet_id, event.headers)
    return json.dumps(facts, separators=(",", ":")).encode() + b"\n" + event.payload


def _decode(stream: str, data: bytes) -> Event:
    facts, _, payload = data.partition(b"\n")
    device, topic, event_time_ms, receive_time_ms, packet_id, pairs = json.loads(facts)
    headers = tuple([(name, text) for name, text in pairs or ()]) or None
    return Event(stream, device, topic, event_time_ms, receive_time_ms, payload, packet_id, headers)

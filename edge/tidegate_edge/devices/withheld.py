"""Counts the messages that were acknowledged but not stored: filtered, or over a rate limit. It does no I/O.

The counts are written in the transaction that the acknowledgements wait for, so they survive a power cut.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from tidegate_broker.storage.journal import Loss, Row
from tidegate_edge.event_log.event import Event

TABLE: Final = "withheld"
COLUMNS: Final = ("stream, cause, device", "events, size_bytes, topic")

OVER_RATE: Final = "rate limit: the device sent more than device_events_per_s_max or device_bytes_per_s_max allows"
"""The reason in a loss record."""

DEVICES_MAX: Final = 100
"""Devices over their limit that are counted by name. Further ones share one count for each stream."""
_NAME_LENGTH_MAX: Final = 256
_FILTERED: Final = "filtered"
_RATE: Final = "rate"


class Withheld:
    """The rows of the table `withheld`.

    A stream's count of filtered events only rises. A device's count of events over its limit is removed in the
    transaction that writes its loss record.
    """

    def __init__(self, rows: Iterable[Row] = ()) -> None:
        self._rows: dict[Row, Row] = {row[:3]: row[3:] for row in rows}
        self._committed = self._rows.copy()
        self._over_rate = sum(key[1] == _RATE for key in self._rows)

    def filtered(self, stream: str) -> int:
        """The events of a stream that were filtered since the event log was created."""
        count: int = self._rows.get((stream, _FILTERED, ""), (0,))[0]
        return count

    @property
    def has_losses(self) -> bool:
        """Whether events over a rate limit wait for their loss record."""
        return self._over_rate > 0

    def count_filtered(self, event: Event) -> None:
        """Count an event that report by exception left out."""
        self._count((event.stream, _FILTERED, ""), event, "")

    def count_over_rate(self, event: Event) -> None:
        """Count an event that its device's rate limit dropped."""
        key, topic = (event.stream, _RATE, event.device[:_NAME_LENGTH_MAX]), event.topic[:_NAME_LENGTH_MAX]
        if key not in self._rows and self._over_rate >= DEVICES_MAX:
            key, topic = (event.stream, _RATE, ""), ""
        self._over_rate += key not in self._rows
        self._count(key, event, topic)

    def take_losses(self) -> list[tuple[str, Loss]]:
        """Remove the counts of events over a rate limit, and return each with its stream."""
        taken = [(key, self._rows.pop(key)) for key in list(self._rows) if key[1] == _RATE]
        self._over_rate = 0
        return [(key[0], Loss(key[2], topic, OVER_RATE, events, size)) for key, (events, size, topic) in taken]

    def changes(self) -> list[tuple[Row, Row | None]]:
        """What has changed since the last commit."""
        rows, committed = self._rows, self._committed
        return [((TABLE, *key), rows.get(key)) for key in committed | rows if rows.get(key) != committed.get(key)]

    def commit(self) -> None:
        """The changes are on disk."""
        self._committed = self._rows.copy()

    def roll_back(self) -> None:
        """The changes were not written."""
        self._rows = self._committed.copy()
        self._over_rate = sum(key[1] == _RATE for key in self._rows)

    def _count(self, key: Row, event: Event, topic: str) -> None:
        events, size_bytes, _ = self._rows.get(key, (0, 0, ""))
        self._rows[key] = (events + 1, size_bytes + len(event.payload), topic)

"""Holds the state of the Tail screen: the newest events, those that match the filter, and their counts."""

import base64
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from tidegate_tui.events.difference import LastPayloads
from tidegate_tui.events.filter import EventFilter
from tidegate_tui.events.series import SensorSeries
from tidegate_values.event import Event, metadata_bytes

# The last events of a tail, within bounds of number and bytes.

EVENTS_MAX: Final = 10_000
"""The most events that are kept. That is two seconds at 5,000 events a second, and hours of a quiet stream."""
BYTES_MAX: Final = 64 * 1024 * 1024
"""The memory limit for payloads, headers and Python's overhead, however large the payloads are."""
ROW_BYTES: Final = 1_000
"""What an event costs beside its payloads: the object, its headers, its strings (measured: 600 to 900)."""
_HEADERS_COUNTED: Final = 5
"""The number of headers that `ROW_BYTES` covers: Tidegate's own and one more. Further ones are counted separately."""
_HEADER_BYTES: Final = 100


class Row(NamedTuple):
    """Holds an event in the buffer, with the previous payload of its device."""

    number: int
    """The row's number, counted from 1 in the order of arrival. It is never reused while the tail runs."""
    event: Event
    before: bytes | None
    """The payload that the same device sent before this one."""

    @property
    def held_bytes(self) -> int:
        """About what it costs to keep."""
        held = ROW_BYTES + len(self.event.payload) + (0 if self.before is None else len(self.before))
        return held + metadata_bytes(self.event) + _HEADER_BYTES * max(len(self.event.headers) - _HEADERS_COUNTED, 0)


class EventBuffer:
    """Keeps the newest rows, within limits on their number and size."""

    def __init__(self, events_max: int = EVENTS_MAX, bytes_max: int = BYTES_MAX) -> None:
        assert events_max > 0, events_max
        assert bytes_max > 0, bytes_max
        self._events_max = events_max
        self._bytes_max = bytes_max
        self._rows: list[Row] = []
        self._first = 0
        """The index of the oldest row in `_rows`. The entries before it are removed many at a time."""
        self.held_bytes = 0
        self.let_go = 0
        """The number of rows that were dropped because the buffer was full."""

    def __len__(self) -> int:
        return len(self._rows) - self._first

    def __getitem__(self, index: int) -> Row:
        """The row at `index`, the oldest at 0, the newest at -1."""
        assert -len(self) <= index < len(self), (index, len(self))
        return self._rows[index if index < 0 else self._first + index]

    def extend(self, rows: Iterable[Row]) -> None:
        """Add rows, and drop the oldest as needed. The newest always stays, however large it is."""
        before = len(self._rows)
        self._rows.extend(rows)
        self.held_bytes += sum([row.held_bytes for row in self._rows[before:]])
        while len(self) > self._events_max or (self.held_bytes > self._bytes_max and len(self) > 1):
            self.held_bytes -= self._rows[self._first].held_bytes
            self._first += 1
            self.let_go += 1
        if self._first > len(self._rows) // 2:
            del self._rows[: self._first]
            self._first = 0

    def copy(self) -> list[Row]:
        """The rows as they are now, oldest first."""
        return self._rows[self._first :]

    def clear(self) -> None:
        """Remove all rows. They do not count as dropped."""
        self._rows.clear()
        self._first = 0
        self.held_bytes = 0


# What a tail has seen.


class TailState:
    """Keeps two buffers: the newest events, and the newest events that match the filter.

    A rare match thus stays visible while thousands of other events pass, and clearing the filter shows the newest
    events at once.
    """

    def __init__(self, events_max: int = EVENTS_MAX, bytes_max: int = BYTES_MAX) -> None:
        self._recent = EventBuffer(events_max, bytes_max // 2)
        self._matched = EventBuffer(events_max, bytes_max // 2)
        self._last = LastPayloads()
        self._held: list[Row] | None = None
        self._let_go_before = 0
        self.filter = EventFilter("")
        self.series: SensorSeries | None = None
        self.seen = 0
        """Events that came since the tail began."""
        self.matching = 0
        """How many of those events have matched the filter since it was set."""
        self.came_while_frozen = 0

    @property
    def frozen(self) -> bool:
        """Whether the shown rows are held as they were."""
        return self._held is not None

    @property
    def followed(self) -> EventBuffer:
        """The kept rows that match the filter, oldest first. They keep being updated while the view is frozen."""
        return self._matched if self.filter else self._recent

    @property
    def held(self) -> list[Row]:
        """The rows as they were when the view was frozen. It is empty while the view is not frozen."""
        return self._held or []

    @property
    def shown(self) -> int:
        """How many rows are shown."""
        return len(self.followed) if self._held is None else len(self._held)

    @property
    def let_go(self) -> int:
        """The matching rows that were dropped from a full buffer since the filter was set."""
        return self.followed.let_go - self._let_go_before

    @property
    def held_bytes(self) -> int:
        """The approximate memory of all buffers."""
        return self._recent.held_bytes + self._matched.held_bytes + self._last.held_bytes

    def take(self, events: Sequence[Event]) -> None:
        """Add events that have arrived."""
        number = self.seen
        exchange = self._last.exchange
        rows = [Row(number + index, event, exchange(event)) for index, event in enumerate(events, 1)]
        self.seen += len(rows)
        self._recent.extend(rows)
        if self.filter:
            matches = self.filter.matches
            rows = [row for row in rows if matches(row.event)]
            self._matched.extend(rows)
        self.matching += len(rows)
        if self._held is not None:
            self.came_while_frozen += len(rows)
        if self.series is not None:
            add = self.series.add
            for row in rows:
                add(row.event)

    def set_filter(self, requested: EventFilter) -> None:
        """Apply a filter, first to the newest events and then to those that arrive."""
        self.filter = requested
        self._matched.clear()
        if requested:
            found = [row for row in self._recent.copy() if requested.matches(row.event)]
            self._matched.extend(found)
            self.matching = len(found)
        else:
            self.matching = len(self._recent)
        self._let_go_before = self.followed.let_go
        if self._held is not None:
            self._held = self.followed.copy()
            self.came_while_frozen = 0

    def freeze(self) -> None:
        """Freeze the shown rows. New events are still buffered and counted."""
        self._held = self.followed.copy()
        self.came_while_frozen = 0

    def follow(self) -> None:
        """Show the newest again."""
        self._held = None
        self.came_while_frozen = 0

    def plot(self, series: SensorSeries | None) -> None:
        """Collect a field's values for a plot, starting with the buffered events. None stops the plot."""
        self.series = series
        if series is not None:
            for row in self.followed.copy():
                series.add(row.event)


# Events as rows of a table for a file.

type Cell = str | int | None

COLUMNS: Final = (
    "stream", "partition", "offset", "edge", "device", "topic", "sequence", "event_time_ms", "receive_time_ms",
    "payload", "payload_base64",
)  # fmt: skip
"""The columns, named as in `tidegate tail --json`. A payload that is not UTF-8 goes into the last one."""


def export_rows(rows: Sequence[Row]) -> Iterator[tuple[Cell, ...]]:
    """A row per event, the payload untouched."""
    for row in rows:
        event = row.event
        try:
            payload: tuple[Cell, Cell] = (event.payload.decode(), None)
        except UnicodeDecodeError:
            payload = (None, base64.b64encode(event.payload).decode("ascii"))
        yield (
            event.stream, event.partition, event.offset, event.edge, event.device, event.topic, event.sequence,
            event.event_time_ms, event.receive_time_ms, *payload,
        )  # fmt: skip

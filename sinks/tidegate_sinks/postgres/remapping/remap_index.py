"""What a remap knows about the tables: the events to read, and the values that each of them has.

The table of values has no index on the event, because every write would pay for it. So a remap builds that index
itself, in a temporary SQLite file that has no name. It needs no privilege, and nothing is left of it after a crash.
"""

import sqlite3
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from tidegate_sinks.postgres.senders import REPEATS_END

_ID_MAX: Final = 2**63 - 1
_TABLES: Final = """
    PRAGMA journal_mode = OFF; PRAGMA cache_size = -32000; PRAGMA temp_store = FILE;
    CREATE TABLE events (
        place, origin, time_us, id, topic, receive_ms, key, size, PRIMARY KEY (place, origin, time_us, id)
    ) WITHOUT ROWID;
    CREATE TABLE readable (topic, receive_ms, PRIMARY KEY (topic, receive_ms)) WITHOUT ROWID;
    CREATE TABLE sources (origin, source, time_us, id, PRIMARY KEY (origin, source)) WITHOUT ROWID;
    CREATE TABLE series (id INTEGER PRIMARY KEY, topic, place, field, is_needed DEFAULT false);
    CREATE INDEX series_by_place ON series (place);
    CREATE TABLE stored (
        topic, receive_ms, id, series, time_us, content, PRIMARY KEY (topic, receive_ms, id, series, time_us)
    ) WITHOUT ROWID;
    CREATE TABLE partial_hours (series, hour, is_kept, PRIMARY KEY (series, hour)) WITHOUT ROWID;
"""
_OF_EVENT: Final = "topic = ? AND receive_ms = ? AND id BETWEEN ? AND ?"

ValueKey = tuple[int, int, int]
"""The primary key of a value: its series, its time in microseconds since PostgreSQL's epoch, and its id."""

Content = float | bytes
"""A value's number if it has no text. Otherwise its encoded number, quality and text."""


class EventEntry(NamedTuple):
    """A stored event. Its names are digests."""

    place: int
    """Edge and topic, which have their problems in common."""
    origin: int
    """Edge, stream, device and topic."""
    time_us: int
    id: str
    topic: int
    """Edge, stream and topic, which the event's values have whatever the mapping."""
    receive_ms: int
    key: int
    size: int

    def value_range(self) -> tuple[int, int, int, int]:
        """The parameters that select the event's values."""
        return self.topic, self.receive_ms, self.key, min(self.key + REPEATS_END - 1, _ID_MAX)


class RemapIndex:
    """Any method may raise `sqlite3.OperationalError`, if the disk is full."""

    def __init__(self) -> None:
        self._file = sqlite3.connect("")
        self._file.executescript(_TABLES)

    def close(self) -> None:
        """Delete the file."""
        self._file.close()

    def add_events(self, events: Iterable[EventEntry]) -> int:
        """Add events that are to be read, and return how many."""
        return self._file.executemany("INSERT OR IGNORE INTO events VALUES (?, ?, ?, ?, ?, ?, ?, ?)", events).rowcount

    def events(self) -> Iterator[EventEntry]:
        """All events, by topic and device. So a page of them touches few hours, which are cheap to compute again."""
        order = (
            "place, origin, time_us, receive_ms, length(id), id"  # the ids then differ only in their sequence numbers
        )
        return map(EventEntry._make, self._file.execute(f"SELECT * FROM events ORDER BY {order}"))

    def add_readable(self, event: EventEntry, source: str) -> None:
        """Note that an event can give its values again, and which source they have."""
        self._file.execute("INSERT OR IGNORE INTO readable VALUES (?, ?)", (event.topic, event.receive_ms))
        if source:
            row = event.origin, source.encode(errors="backslashreplace"), event.time_us, event.id
            self._file.execute("INSERT OR IGNORE INTO sources VALUES (?, ?, ?, ?)", row)

    def two_sources(self, origin: int) -> list[tuple[int, str]]:
        """The time and id of two events that have different sources, if the origin has such."""
        rows = self._file.execute("SELECT time_us, id FROM sources WHERE origin = ? LIMIT 2", (origin,)).fetchall()
        return rows if len(rows) == 2 else []

    def add_series(self, rows: Iterable[tuple[int, int, int, str]]) -> None:
        """Add stored series: id, topic, place and field."""
        self._file.executemany("INSERT INTO series VALUES (?, ?, ?, ?, false)", rows)

    def series(self) -> Iterator[tuple[int, int]]:
        """The id and topic of each series."""
        return self._file.execute("SELECT id, topic FROM series ORDER BY place")

    def field(self, series: int) -> str:
        """The name of a stored series."""
        return str(self._file.execute("SELECT field FROM series WHERE id = ?", (series,)).fetchone()[0])

    def need_series(self, ids: Iterable[int]) -> int:
        """Note that the series hold values after the remap. Return how many of them are new."""
        rows = [(one,) for one in ids]
        added = self._file.executemany("INSERT OR IGNORE INTO series (id) VALUES (?)", rows).rowcount
        self._file.executemany("UPDATE series SET is_needed = true WHERE id = ?", rows)
        return max(added, 0)

    def emptied_series(self) -> Iterator[int]:
        """The series that hold nothing, once all events are done."""
        rows = self._file.execute(
            """SELECT id FROM series WHERE NOT is_needed
            EXCEPT SELECT series FROM stored EXCEPT SELECT series FROM partial_hours WHERE is_kept"""
        )
        return (row[0] for row in rows)

    def add_values(self, rows: Iterable[tuple[int, int, int, int, int, Content]]) -> None:
        """Add stored values: topic, receive time, id, series, time and content."""
        self._file.executemany("INSERT OR IGNORE INTO stored VALUES (?, ?, ?, ?, ?, ?)", rows)

    def values_of(self, event: EventEntry) -> dict[ValueKey, Content]:
        """The stored values of an event."""
        statement = f"SELECT series, time_us, id, content FROM stored WHERE {_OF_EVENT}"
        return {row[:3]: row[3] for row in self._file.execute(statement, event.value_range())}

    def settle(self, events: Iterable[EventEntry]) -> None:
        """Forget the values of events that exist."""
        self._file.executemany(f"DELETE FROM stored WHERE {_OF_EVENT}", map(EventEntry.value_range, events))

    def count_unsettled(self) -> int:
        """The number of values whose event has not been found."""
        return int(self._file.execute("SELECT count(*) FROM stored").fetchone()[0])

    def add_partial_hour(self, series: int, hour: int, topic: int, first_ms: int, last_ms: int) -> bool:
        """Add a summary of more values than the table holds. Return whether that adds one which must be kept.

        It can be computed again if the first and the last event that it has counted still exist, because retention
        deletes the oldest events first.
        """
        statement = "SELECT count(*) FROM readable WHERE topic = ? AND receive_ms IN (?, ?)"
        (found,) = self._file.execute(statement, (topic, first_ms, last_ms)).fetchone()
        is_kept = bool(found < len({first_ms, last_ms}))
        if self.is_kept(series, hour):
            return False
        self._file.execute("INSERT OR REPLACE INTO partial_hours VALUES (?, ?, ?)", (series, hour, is_kept))
        return is_kept

    def is_kept(self, series: int, hour: int) -> bool:
        """Whether a summary has counted values that nothing can bring back."""
        statement = "SELECT 1 FROM partial_hours WHERE series = ? AND hour = ? AND is_kept"
        return self._file.execute(statement, (series, hour)).fetchone() is not None

    def restorable_hours(self) -> Iterator[tuple[int, int]]:
        """The series and hour of each summary whose values were deleted, and whose events exist."""
        return self._file.execute("SELECT series, hour FROM partial_hours WHERE NOT is_kept")

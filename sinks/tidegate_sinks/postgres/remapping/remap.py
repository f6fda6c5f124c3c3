"""Reads stored events again with today's rules and mappings, and replaces the values that differ.

A remap first lists the events, and then their values. An event and its values are committed together, so the list has
all values of each listed event. Later events are left to the sink. Then each transaction takes a page of events, and
replaces their values and the summaries of the hours that changed. So every event has one reading at any time, and an
interrupted remap leaves nothing to clean up. Sinks wait while such a transaction runs.

A value is deleted only for an event that was read again. A summary is computed again only if all that it has counted
is in the table of values, or can be read again.
"""

import sqlite3
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, closing
from dataclasses import dataclass, field
from typing import Final

from psycopg import errors

from tidegate import Event
from tidegate.errors import RefusedError
from tidegate_sinks.postgres.database import Connection, connected, transaction
from tidegate_sinks.postgres.erasing.ledger import Ledger
from tidegate_sinks.postgres.lease import NOTE_FINISHED, NOTE_UNFINISHED, Lease
from tidegate_sinks.postgres.messages import field_arrays
from tidegate_sinks.postgres.remapping.content_type import (
    StoredValue,
    is_only_cbor,
    may_need_content_type,
    with_content_type,
)
from tidegate_sinks.postgres.remapping.remap_index import Content, EventEntry, RemapIndex, ValueKey
from tidegate_sinks.postgres.remapping.remap_scans import Scans, Selection, chunks, decode_value, value_arrays
from tidegate_sinks.postgres.room import room_for
from tidegate_sinks.postgres.rows import POSTGRES_EPOCH_US
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.postgres.tables.shapes import ALL_COLUMNS, gathered, taken
from tidegate_sinks.postgres.tables.upgrade import require_current
from tidegate_sinks.postgres.turns import TAKE_ALL_TURNS
from tidegate_sinks.postgres.values import summaries
from tidegate_sinks.postgres.values.changes import open_hours
from tidegate_sinks.postgres.values.increases import count_queued
from tidegate_sinks.postgres.values.mixes import release_remapped, settle_mixes
from tidegate_sinks.postgres.values.problems import SERIES, clear_problems, mixed_topics
from tidegate_sinks.postgres.values.storing import MISSING_VALUES, fetch_by_key
from tidegate_sinks.postgres.values.value_writer import ValueWriter
from tidegate_values.mappings import TopicMappings
from tidegate_values.payloads import read_values
from tidegate_values.sensors.sender import Sender
from tidegate_values.sensors.tracker import position_of

PAGE_EVENTS: Final = 2_000
_PAGE_BYTES: Final = 256 * 1024
_PAGE_VALUES: Final = 20_000
"""A page ends at this many stored values. Its bytes limit the new ones."""
_PAGE_HOURS: Final = 200
_PAGE_SERIES: Final = 1_000
_NAMED_FIELDS_MAX: Final = 100
_HOUR_US: Final = 3_600_000_000

_IS_WRONG: Final = "(r.event_time, r.id) = (wanted.event_time, wanted.id)"
_REPLACE_VALUES: Final = f"""
    WITH wrong (series, event_time, id) AS (SELECT * FROM unnest($10::bigint[], $11::timestamptz[], $12::bigint[])),
    {taken("TABLE wrong", _IS_WRONG, "(series, event_time, id) IN (TABLE wrong)")},
    added AS ({MISSING_VALUES} OR (series, event_time, id) IN (TABLE wrong)),
    {gathered(f"(SELECT {ALL_COLUMNS} FROM taken WHERE NOT is_wanted UNION ALL TABLE added) AS v")}
    SELECT (SELECT count(*) FROM taken WHERE is_wanted), (SELECT count(*) FROM added)
"""
_FIND_EMPTY: Final = f"SELECT id FROM {{series}} AS s WHERE id = ANY($1::bigint[]) AND {summaries.IS_EMPTY}"
_NAME_SERIES: Final = "SELECT field, topic FROM {series} WHERE id = ANY($1::bigint[]) ORDER BY field, topic"
_DELETE_SERIES: Final = "DELETE FROM {series} WHERE id = ANY($1::bigint[])"
_IS_LIMITED: Final = f"""
    SELECT 1 FROM {{findings}} WHERE kind = '{SERIES}' AND noticed_time >= now()
    AND (edge, topic) IN (SELECT * FROM unnest($1::text[], $2::text[])) LIMIT 1
"""

Progress = Callable[[str, int, int | None], None]
"""Receives the current activity, the number of rows done, and their total if it is known."""


@dataclass(slots=True)
class RemapCounts:
    """What a remap did. A value whose series, time or number changes counts as removed and as added."""

    events: int = 0
    values_added: int = 0
    values_removed: int = 0
    values_unchanged: int = 0
    series_added: int = 0
    series_removed: int = 0
    values_kept: int = 0
    """Their raw events no longer exist."""
    summaries_kept: int = 0
    """Hourly summaries of which some values and raw events no longer exist."""
    is_limited: bool = False
    """Whether a limit on series has kept values out."""
    removed_fields: dict[str, str] = field(default_factory=dict, compare=False)
    """The first fields of the removed series, each with one of its topics."""


async def replace_values(
    settings: PostgresSettings, mappings: TopicMappings, selection: Selection, *, is_dry_run: bool, show: Progress
) -> RemapCounts:
    """Replace the values of the selected events. A dry run rolls each of its transactions back.

    Raises:
        TidegateError: the database fails, its tables are not up to date, a mapping may be missing, or another
            remap has started.
    """
    lease = None if is_dry_run else Lease(settings, "remap")
    async with AsyncExitStack() as stack:
        connection = await stack.enter_async_context(connected(settings))
        async with transaction(connection):
            await require_current(connection)
        if lease is not None:
            await stack.enter_async_context(lease.held())

        async def one_round() -> RemapCounts:
            try:
                with closing(RemapIndex()) as index:
                    return await _Round(connection, settings, mappings, selection, index, lease, show).run()
            except sqlite3.OperationalError as error:
                raise RefusedError(
                    f"the remap can't write its temporary file: {error}",
                    hint="set TMPDIR to a folder with more room, or remap one --site or --topic at a time",
                ) from error

        counts = await one_round()
        if counts.is_limited and counts.series_removed and not is_dry_run:  # the misread series were in the way
            second = await one_round()
            counts.values_added += second.values_added
            counts.values_removed += second.values_removed
            counts.series_added += second.series_added
            counts.series_removed += second.series_removed
            counts.is_limited = second.is_limited
        if lease is not None:
            await _note_finished(connection, selection, mappings)
            await count_queued(connection)
        return counts


async def _note_finished(connection: Connection, selection: Selection, mappings: TopicMappings) -> None:
    """A remap can do no more for a mixed topic whose events are all deleted, so that report ends too."""
    async with transaction(connection):
        selected = [pair for pair in await mixed_topics(connection) if selection.has(*pair)]
        await clear_problems(connection, selected, of_history=True)
        await settle_mixes(connection, mappings)
        await release_remapped(connection, selection.has)
        is_all = not (selection.topics or selection.sites)
        await connection.run(NOTE_FINISHED, str(selection), is_all)


@dataclass(slots=True)
class _Page:
    entries: list[EventEntry]
    stored: list[dict[ValueKey, Content]]
    """The values of each entry."""


class _Round:
    """One pass over the selected events. Without a lease it is a dry run."""

    def __init__(  # noqa: PLR0917 # one caller
        self,
        connection: Connection,
        settings: PostgresSettings,
        mappings: TopicMappings,
        selection: Selection,
        index: RemapIndex,
        lease: Lease | None,
        show: Progress,
    ) -> None:
        self._connection = connection
        self._settings = settings
        self._mappings = mappings
        self._selection = selection
        self._index = index
        self._lease = lease
        self._show = show
        self._scans = Scans(connection, selection)
        self._ledger = Ledger()
        self._writer = ValueWriter(settings, self._ledger)
        self._counts = RemapCounts()
        self._unfinished: dict[int, tuple[str, str]] = {}  # the edge and topic of the last event, by its place

    async def run(self) -> RemapCounts:
        counts, index = self._counts, self._index
        total = await self._survey()  # it reads every event, so a missing mapping is noticed before any change
        async with self._turn():
            await self._connection.run(NOTE_UNFINISHED, str(self._selection))
        for page in self._pages(with_values=True):
            await self._replace_or_split(page)
            self._show("Reading events again", counts.events, total)
        async with self._turn():
            await clear_problems(self._connection, self._unfinished.values(), of_history=True)
        for hours in chunks(index.restorable_hours(), _PAGE_HOURS):  # no value has come back to some of them
            async with self._turn():
                await summaries.rebuild_hours(self._connection, hours)
        if index.count_unsettled():  # some may belong to events that the sink has stored meanwhile
            done = 0
            async for entries in self._scans.events():
                index.settle(entries)
                self._show("Counting values without events", done := done + len(entries), None)
            counts.values_kept = index.count_unsettled()
        for ids in chunks(index.emptied_series(), _PAGE_SERIES):
            counts.series_removed += await self._delete_series(ids)
            self._show("Removing empty series", counts.series_removed, None)
        return counts

    async def _survey(self) -> int:
        """Fill the index, and return the number of events."""
        index, total, done = self._index, 0, 0
        async for entries in self._scans.events():
            total += index.add_events(entries) if entries else 0
            self._show("Finding events", total, None)
        for page in self._pages(with_values=False):
            for number, event in (await self._read(page.entries)).items():
                read = read_values(event)
                has_numbers = any(value.number is not None for value in read.values)
                source = Sender.of(event, read).under(event.mappings).parts[1] if has_numbers else ""
                if has_numbers or not is_only_cbor(event):
                    index.add_readable(page.entries[number], source)
            self._show("Finding sensors", done := done + len(page.entries), total)
        await self._scans.index_series(index)
        done = 0
        async for count in self._scans.index_values(index):
            self._show("Finding values", done := done + count, None)
        done = 0
        async for count, kept in self._scans.index_hours(index):
            self._counts.summaries_kept += kept
            self._show("Checking summaries", done := done + count, None)
        return total

    def _pages(self, *, with_values: bool) -> Iterator[_Page]:
        page, size_bytes, values = _Page([], []), 0, 0
        for entry in self._index.events():
            page.entries.append(entry)
            page.stored.append(self._index.values_of(entry) if with_values else {})
            size_bytes, values = size_bytes + entry.size, values + len(page.stored[-1])
            if len(page.entries) >= PAGE_EVENTS or size_bytes >= _PAGE_BYTES or values >= _PAGE_VALUES:
                yield page
                page, size_bytes, values = _Page([], []), 0, 0
        if page.entries:
            yield page

    async def _read(self, entries: Sequence[EventEntry]) -> dict[int, Event]:
        return dict(await self._scans.read([(entry.time_us, entry.id) for entry in entries], self._mappings))

    @asynccontextmanager
    async def _turn(self) -> AsyncIterator[None]:
        """A transaction that no sink's writing or upkeep overlaps."""
        async with room_for(self._connection), transaction(self._connection, rolls_back=self._lease is None):
            await self._connection.run(TAKE_ALL_TURNS)
            await self._connection.notice_layout()
            await self._ledger.refresh(self._connection)
            if self._lease is not None:
                await self._lease.check(self._connection)
            yield

    async def _replace_or_split(self, page: _Page) -> None:
        try:
            await self._replace(page)
        except errors.QueryCanceled:  # the statement timeout
            if not (half := len(page.entries) // 2):
                raise
            await self._replace_or_split(_Page(page.entries[:half], page.stored[:half]))
            await self._replace_or_split(_Page(page.entries[half:], page.stored[half:]))

    async def _replace(self, page: _Page) -> None:
        """Replace the values of a page in one transaction, and count them after it has committed."""
        connection, index, counts = self._connection, self._index, self._counts
        found = await self._read(page.entries)
        events = [self._as_published(event, page.stored[number]) for number, event in found.items()]
        events.sort(key=position_of)  # a sink has judged them in the order of their arrival
        stored = {key: content for number in found for key, content in page.stored[number].items()}
        places = {page.entries[number].place: (event.edge, event.topic) for number, event in found.items()}
        keys = [key for origin in {entry.origin for entry in page.entries} for key in index.two_sources(origin)]
        examples = await self._scans.read(keys, self._mappings)
        async with self._turn():
            # Reading the events records again the problems that remain.
            await clear_problems(connection, (one for key, one in places.items() if key not in self._unfinished))
            # The catalog first sees two sources of each shared topic, so the first events leave a mixed series too.
            await self._writer.introduce(connection, examples.values())
            all_series, values = await self._writer.resolve(connection, events)
            wanted = {decode_value(row): row for row in values}
            missing = {key: row for (key, content), row in wanted.items() if stored.get(key) != content}
            wrong = [key for key, content in stored.items() if (key, content) not in wanted]
            hours = {(series, (time_us + POSTGRES_EPOCH_US) // _HOUR_US) for series, time_us, _ in (*wrong, *missing)}
            await open_hours(connection, hours)
            arrays = field_arrays(missing.values())
            ((removed, added),) = await fetch_by_key(connection, _REPLACE_VALUES, *arrays, *value_arrays(wrong))
            await summaries.rebuild_hours(self._connection, [hour for hour in hours if not index.is_kept(*hour)])
            finished = self._unfinished | places
            unfinished = {last: finished.pop(last)} if (last := page.entries[-1].place) in finished else {}
            await clear_problems(connection, finished.values(), of_history=True)
            names = [[pair[column] for pair in places.values()] for column in (0, 1)]
            is_limited = bool(await connection.fetch(_IS_LIMITED, *names))
        self._unfinished = unfinished
        index.settle(page.entries[number] for number in found)
        counts.events += len(events)
        counts.values_added += added
        counts.values_removed += removed
        counts.values_unchanged += len(wanted) - added
        counts.series_added += index.need_series(series.id for series in all_series)
        counts.is_limited |= is_limited

    def _as_published(self, event: Event, stored: dict[ValueKey, Content]) -> Event:
        if not stored or not may_need_content_type(event):
            return event
        values = {
            StoredValue(self._index.field(series), content, (time_us + POSTGRES_EPOCH_US) // 1000)
            for (series, time_us, _), content in stored.items()
            if isinstance(content, float)
        }
        return with_content_type(event, values)

    async def _delete_series(self, ids: list[int]) -> int:
        async with self._turn():
            if self._lease is not None:  # in a dry run, they still have their values
                ids = [row[0] for row in await self._connection.fetch(_FIND_EMPTY, ids)]
            for name, topic in await self._connection.fetch(_NAME_SERIES, ids):
                if len(self._counts.removed_fields) < _NAMED_FIELDS_MAX:
                    self._counts.removed_fields.setdefault(name, topic)
            await summaries.forget(self._connection, ids)
            await self._connection.run(_DELETE_SERIES, ids)
        return len(ids)

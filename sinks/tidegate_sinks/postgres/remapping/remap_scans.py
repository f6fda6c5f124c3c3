"""Reads the tables for a remap, in short transactions, and changes nothing."""

import struct
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import islice
from typing import Any, Final

from tidegate.errors import ConfigError
from tidegate_sinks.postgres.database import Connection, transaction
from tidegate_sinks.postgres.remapping.remap_index import Content, EventEntry, RemapIndex, ValueKey
from tidegate_sinks.postgres.rows import NULL, EncodedArray, Fields, as_arrays, text_field
from tidegate_sinks.postgres.senders import digest, event_key
from tidegate_sinks.postgres.stored_event import STORED_COLUMNS, StoredEvent, in_ms
from tidegate_sinks.postgres.tables.hourly import summary_of
from tidegate_sinks.postgres.tables.packs import if_packed, packs_of, unpacked, values_in_hour, values_of
from tidegate_sinks.postgres.tables.shapes import samples_of
from tidegate_values.mappings import TopicMappings
from tidegate_values.sensors.sender import device_of
from tidegate_wire.mqtt.errors import MalformedPacketError
from tidegate_wire.mqtt.topics import check_topic_filter, filter_matches

SCAN_ROWS: Final = 5_000
_SCAN_HOURS: Final = 200
"""Each of them has its values counted."""
_SCAN_SERIES: Final = 100
_NO_RECEIVE_MS: Final = -(2**63)
_BEFORE_ALL_US: Final = -(2**63)
"""PostgreSQL's -infinity."""

# Times travel in their binary form, which is exact in any year.
_EVENT_KEY: Final = {"event_time": "timestamptz", "id": "text"}
_VALUE_KEY: Final = {"series": "bigint", "event_time": "timestamptz", "id": "bigint"}
_NEXT_EVENTS: Final = f"""
    SELECT id, stream, device, ''::bytea, {in_ms("event_time")}, edge, topic, sequence, {in_ms("receive_time")}, NULL,
        timestamptz_send(event_time), octet_length(payload)
    FROM {{events}} WHERE event_time >= ($1::timestamptz[])[1] AND (event_time, id) > ($1[1], ($2::text[])[1])
    ORDER BY event_time, id LIMIT $3::integer
"""
_GIVEN_EVENTS: Final = f"""
    SELECT e.*, number FROM unnest($1::timestamptz[], $2::text[]) WITH ORDINALITY AS given (t, i, number),
    LATERAL (SELECT {STORED_COLUMNS} FROM {{events}} WHERE event_time = t AND id = i LIMIT 1) AS e ORDER BY number
"""
_NEXT_SERIES: Final = """
    SELECT id, edge, stream, topic, field FROM {series}
    WHERE id > $1::bigint ORDER BY 1 LIMIT $2::integer
"""
_GIVEN_POSITIONS: Final = "unnest($1::bigint[], $2::timestamptz[], $3::bigint[]) AS given (s, t, i)"
_IS_NEXT: Final = "event_time >= t AND (event_time, id) > (t, i)"
# The packs are read in order, and only until the page is full.
_NEXT_PACKED: Final = f"""
        UNION ALL (
            SELECT v.* FROM (SELECT * FROM {packs_of("s", "t")} AS pk ORDER BY hour OFFSET 0) AS next, LATERAL (
                SELECT * FROM ({unpacked("(SELECT next.*)")}) AS v WHERE {_IS_NEXT} ORDER BY event_time, id
            ) AS v LIMIT $4
        )"""
_NEXT_VALUES: Final = f"""
    SELECT s, timestamptz_send(event_time), id, {in_ms("receive_time")}, value, bad_quality, text
    FROM {_GIVEN_POSITIONS}, LATERAL (
        SELECT * FROM {samples_of("s", f"WHERE {_IS_NEXT} ORDER BY event_time, id LIMIT $4::integer")} AS v
        {if_packed(_NEXT_PACKED)} ORDER BY event_time, id LIMIT $4
    ) AS v
"""
_NEXT_HOURS: Final = f"""
    SELECT s, timestamptz_send(hour), 0, (extract(epoch FROM hour) / 3600)::bigint,
        {in_ms("first_received")}, {in_ms("last_received")}, count > (
            SELECT count(value) {values_in_hour("given.s", "stored.hour")}
        )
    FROM {_GIVEN_POSITIONS},
    LATERAL (SELECT hour FROM {{hours}} WHERE series = s AND hour > t ORDER BY hour LIMIT $4::integer) AS stored,
    LATERAL ({summary_of("given.s", "stored.hour")}) AS summary
"""
# The summary of an hour counts no words. Its marks show whether it has lost some.
_NEXT_MARKED_HOURS: Final = f"""
    SELECT s, timestamptz_send(hour), 0, (extract(epoch FROM hour) / 3600)::bigint, first_ms, last_ms, is_partial
    FROM {_GIVEN_POSITIONS}, LATERAL (
        SELECT hour FROM {{spans}} WHERE series = s AND hour > t
        AND (SELECT true FROM {{marks}} WHERE series = s LIMIT 1) ORDER BY hour LIMIT $4::integer
    ) AS h, LATERAL (
        SELECT {in_ms("min(coalesce(receive_time, event_time))")} AS first_ms,
            {in_ms("max(coalesce(receive_time, event_time))")} AS last_ms,
            bool_or((
                SELECT true FROM {values_of("s", "m.event_time", "m.event_time")} AS v
                WHERE (series, event_time, id) = (s, m.event_time, m.id)
            ) IS NULL) AS is_partial
        FROM {{marks}} AS m WHERE series = s AND event_time >= hour AND event_time < hour + interval '1 hour'
    ) AS marked
"""

_value_key = struct.Struct("!hiqiqiq")
_time_key = struct.Struct("!hiq").pack
_number_at = struct.Struct("!d").unpack_from
_number_field = struct.Struct("!id").pack
_digest = lru_cache(maxsize=10_000)(digest)


@dataclass(frozen=True, slots=True)
class Selection:
    """The events to read again. An empty field selects all. A malformed filter raises `ConfigError`."""

    topics: Sequence[str] = ()
    """MQTT topic filters."""
    sites: Sequence[str] = ()

    def __post_init__(self) -> None:
        for topic_filter in self.topics:
            try:
                check_topic_filter(topic_filter)
            except MalformedPacketError as error:
                raise ConfigError(f"--topic: {error}") from error

    def __str__(self) -> str:
        options = [*(f"--topic {one!a}" for one in self.topics), *(f"--site {one!a}" for one in self.sites)]
        return f"the events with {' '.join(sorted(options))}"[:500] if options else "all events"

    def has(self, edge: str, topic: str) -> bool:
        """Whether the events of this edge and topic are selected."""
        if self.sites and edge not in self.sites:
            return False
        return not self.topics or any(filter_matches(one.split("/"), topic.split("/")) for one in self.topics)


class Scans:
    """Reads the selected part of the tables."""

    def __init__(self, connection: Connection, selection: Selection) -> None:
        self._connection = connection
        self._selection = selection

    async def _fetch(self, template: str, *parameters: object) -> list[tuple[Any, ...]]:
        async with transaction(self._connection):
            await self._connection.notice_layout()
            return await self._connection.fetch(template, *parameters)

    async def events(self) -> AsyncIterator[list[EventEntry]]:
        """Yield the selected events among each few thousand."""
        position = _BEFORE_ALL_US, ""
        while rows := await self._fetch(_NEXT_EVENTS, *_event_arrays([position]), SCAN_ROWS):
            position = _microseconds(rows[-1][-2]), rows[-1][0]
            yield [_entry(row) for row in rows if self._selection.has(row[5], row[6])]

    async def read(self, keys: Sequence[tuple[int, str]], mappings: TopicMappings) -> dict[int, StoredEvent]:
        """The events with these times and ids, by their position in `keys`. One may have been deleted meanwhile."""
        rows = await self._fetch(_GIVEN_EVENTS, *_event_arrays(keys)) if keys else []
        return {row[-1] - 1: StoredEvent.from_row(row, mappings) for row in rows}

    async def index_series(self, index: RemapIndex) -> None:
        """Add the selected series."""
        last_id = -1
        while rows := await self._fetch(_NEXT_SERIES, last_id, SCAN_ROWS):
            last_id = rows[-1][0]
            index.add_series(
                (one, digest(edge, stream, topic), digest(edge, topic), field)
                for one, edge, stream, topic, field in rows
                if self._selection.has(edge, topic)
            )

    async def index_values(self, index: RemapIndex) -> AsyncIterator[int]:
        """Add the values of the indexed series, and yield how many each step has added."""
        async for rows, topics in self._of_each_series(index, _NEXT_VALUES, 4 * SCAN_ROWS):
            index.add_values(
                (
                    *(topics[series], _NO_RECEIVE_MS if receive_ms is None else receive_ms),
                    *(value_id, series, _microseconds(time)),
                    _content(number, quality, text),
                )
                for series, time, value_id, receive_ms, number, quality, text in rows
            )
            yield len(rows)

    async def index_hours(self, index: RemapIndex) -> AsyncIterator[tuple[int, int]]:
        """Add the summaries that have lost values. Yield how many each step has checked, and how many must be kept."""
        for template in (_NEXT_HOURS, _NEXT_MARKED_HOURS):
            async for rows, topics in self._of_each_series(index, template, _SCAN_HOURS):
                kept = sum(
                    index.add_partial_hour(series, hour, topics[series], first_ms, last_ms)
                    for series, _, _, hour, first_ms, last_ms, is_partial in rows
                    if is_partial
                )
                yield len(rows), kept

    async def _of_each_series(
        self, index: RemapIndex, template: str, rows_max: int
    ) -> AsyncIterator[tuple[list[tuple[Any, ...]], dict[int, int]]]:
        """Yield pages of rows that begin with a series, a time and an id, and the topic of each of those series."""
        for topics in map(dict, chunks(index.series(), _SCAN_SERIES)):
            positions = [(series, _BEFORE_ALL_US, -1) for series in topics]
            while positions:
                limit = max(rows_max // len(positions), 2)
                rows = await self._fetch(template, *value_arrays(positions), limit)
                yield rows, topics
                found: dict[int, list[ValueKey]] = {}
                for series, time, row_id, *_ in rows:
                    found.setdefault(series, []).append((series, _microseconds(time), row_id))
                positions = [max(keys) for keys in found.values() if len(keys) == limit]


def chunks[T](items: Iterable[T], size: int) -> Iterator[list[T]]:
    """Yield the items in lists of at most this size."""
    remaining = iter(items)
    while chunk := list(islice(remaining, size)):
        yield chunk


def value_arrays(keys: Iterable[ValueKey]) -> list[EncodedArray]:
    """The parameters for the primary keys of values."""
    return as_arrays([_value_key.pack(3, 8, series, 8, time, 8, one) for series, time, one in keys], _VALUE_KEY)


def decode_value(fields: Fields) -> tuple[ValueKey, Content]:
    """The key and the content of a value with `SENT_COLUMNS`."""
    series, time_us, value_id = (int.from_bytes(one[4:], signed=True) for one in fields[:3])
    number, quality, text = fields[4:7]
    is_number = number != NULL and text == NULL
    return (series, time_us, value_id), _number_at(number, 4)[0] if is_number else number + quality + text


def _content(number: float | None, quality: str | None, text: str | None) -> Content:
    if number is not None and text is None:
        return number
    return (NULL if number is None else _number_field(8, number)) + text_field(quality) + text_field(text)


def _event_arrays(keys: Iterable[tuple[int, str]]) -> list[EncodedArray]:
    return as_arrays([_time_key(2, 8, time_us) + text_field(event_id) for time_us, event_id in keys], _EVENT_KEY)


def _entry(row: tuple[Any, ...]) -> EventEntry:
    event_id, stream, device, _, _, edge, topic, *_, time, size = row
    event = StoredEvent.from_row(row)
    receive_ms = event.receive_time_ms
    return EventEntry(
        place=_digest(edge, topic),
        origin=_digest(edge, stream, device_of(device), topic),
        time_us=_microseconds(time),
        id=event_id,
        topic=_digest(edge, stream, topic),
        receive_ms=_NO_RECEIVE_MS if receive_ms is None else receive_ms,
        key=event_key(event),
        size=size,
    )


def _microseconds(time: bytes) -> int:
    return int.from_bytes(time, signed=True)

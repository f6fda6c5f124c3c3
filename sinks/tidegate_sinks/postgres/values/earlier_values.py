"""Finds the events whose values were stored by other rules, or under another mapping, than today's.

The primary key keeps a value out only if it has the same series and time as before. So writing such an event again
would add a second copy of its readings. It is left as it is, until a remap replaces its values.

The table of values has no index on the event. The search covers the series of the event's topic, at the times that
any reading of the event gives: by the released rules, by today's, or under a mapping that a sink has used.
"""

import json
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import islice
from typing import Final

from tidegate import Event
from tidegate.errors import ConfigError
from tidegate_sinks.postgres.database import Connection, by_index
from tidegate_sinks.postgres.messages import field_arrays
from tidegate_sinks.postgres.rows import Fields, as_arrays, as_lists, storable_text, time_field
from tidegate_sinks.postgres.senders import REPEATS_END, Origin, event_key
from tidegate_sinks.postgres.tables.packs import values_of
from tidegate_sinks.postgres.tables.series_indexes import HAS_ORIGIN
from tidegate_sinks.postgres.values.problems import layers_json, mapping_key
from tidegate_sinks.values import TIME_MS_MAX
from tidegate_values.mappings import TopicMapping, TopicMappings, mapping_for
from tidegate_values.payloads import read_values
from tidegate_values.payloads.scalars import time_ms_of
from tidegate_values.sensors.sender import Sender, runs_of

MAPPINGS_MAX: Final = 1_000
_MAPPINGS_PER_TOPIC_MAX: Final = 8
_MAPPINGS_BYTES_MAX: Final = 16 * 1024 * 1024
"""A mapping with thousands of names is large, and has a new version for each of them."""
_RANGE_GAP_MS: Final = 600_000
"""Times that are closer than this are searched as one range."""
_HOUR_MS: Final = 3_600_000
_WRITTEN_TIMES_MAX: Final = 100
_YEAR_2100_MS: Final = 4_102_444_800_000

_RANGE_COLUMNS: Final = {"first_time": "timestamptz", "last_time": "timestamptz"}
_FIND: Final = f"""
    WITH stored AS MATERIALIZED (
        SELECT v.* FROM unnest($1::text[], $2::text[], $3::text[], $4::text[], $5::timestamptz[], $6::timestamptz[])
            AS given (e, s, d, t, first_time, last_time),
        LATERAL (SELECT id FROM {{series}} WHERE {HAS_ORIGIN} OFFSET 0) AS s, LATERAL (
            SELECT series, event_time, id FROM {values_of("s.id", "first_time", "last_time")} AS v
            WHERE series = s.id AND event_time BETWEEN first_time AND last_time OFFSET 0
        ) AS v
        EXCEPT SELECT * FROM unnest($7::bigint[], $8::timestamptz[], $9::bigint[])
    )
    SELECT DISTINCT number FROM stored
    JOIN unnest($10::integer[], $11::bigint[], $12::bigint[], $13::text[], $14::text[])
        AS e (number, key, block, edge, stream)
    ON id / {REPEATS_END} = block AND id - key BETWEEN 0 AND {REPEATS_END - 1}
    WHERE (SELECT (s.edge, s.stream) = (e.edge, e.stream) FROM {{series}} AS s WHERE s.id = stored.series)
"""
_READ_MAPPINGS: Final = f"""
    SELECT settings FROM (
        SELECT *, sum(octet_length(settings)) OVER (ORDER BY first_used DESC) AS bytes FROM {{mappings}}
    ) AS newest WHERE bytes <= {_MAPPINGS_BYTES_MAX} ORDER BY first_used DESC
"""
_FIND_NEW_MAPPINGS: Final = "SELECT unnest($1::bigint[]) EXCEPT SELECT key FROM {mappings}"
_STORE_MAPPINGS: Final = """
    INSERT INTO {mappings} (key, settings, first_used)
    SELECT *, now() FROM unnest($1::bigint[], $2::text[]) ORDER BY 1 ON CONFLICT DO NOTHING
"""
DELETE_OLD_MAPPINGS: Final = f"""
    DELETE FROM {{mappings}} WHERE key IN (SELECT key FROM {{mappings}} ORDER BY first_used DESC OFFSET {MAPPINGS_MAX})
"""


async def remember_mappings(connection: Connection, events: Iterable[Event]) -> None:
    """Store the mappings with which the values of events were written."""
    mappings = {event.mapping for event in {event.topic: event for event in events}.values()}
    by_key = {mapping_key(one): one for one in mappings if one is not None}
    new = await connection.fetch(_FIND_NEW_MAPPINGS, list(by_key)) if by_key else []
    await connection.send_rows(_STORE_MAPPINGS, [(key, layers_json(by_key[key])) for (key,) in new])


async def read_otherwise(
    connection: Connection,
    events: Sequence[Event],
    rows: Sequence[Fields],
    hosts: Iterable[tuple[Origin, str]],
) -> set[int]:
    """Return the index of each event that has a stored value which is not among the encoded `rows`.

    `hosts` has the origins whose values may be in the series of an earlier client id, each with that id.
    """
    used = await _used_mappings(connection)
    times_ms: defaultdict[Origin, set[int]] = defaultdict(set)
    matching: dict[str, list[TopicMappings]] = {}
    for event in events:
        if event.topic not in matching:
            shipped = mapping_for(event.topic, None)
            matching[event.topic] = [one for one in used if one.find(event.topic) != shipped][:_MAPPINGS_PER_TOPIC_MAX]
        for device, time_ms in _places(event, matching[event.topic]):
            times_ms[event.edge, event.stream, device, event.topic].add(time_ms)
    for (edge, stream, device, topic), host in hosts:
        times_ms[edge, stream, host, topic] |= times_ms[edge, stream, device, topic]
    ranges = [(origin, one) for origin, times in times_ms.items() if times for one in _ranges(times)]
    names = as_lists(tuple(map(storable_text, origin)) for origin, _ in ranges)
    bounds = as_arrays([b"\0\2" + time_field(first) + time_field(last) for _, (first, last) in ranges], _RANGE_COLUMNS)
    primary_keys = field_arrays(rows)[:3]
    blocks = as_lists(
        (index, key, key // REPEATS_END + step, storable_text(event.edge), storable_text(event.stream))
        for index, (event, key) in enumerate(zip(events, map(event_key, events), strict=True))
        for step in (0, 1)
    )
    async with by_index(connection):
        return {row[0] for row in await connection.fetch(_FIND, *names, *bounds, *primary_keys, *blocks)}


def _places(event: Event, used: Iterable[TopicMappings]) -> set[tuple[str, int]]:
    """The devices and times under which the values of an event may be stored."""
    places = {(event.device, event.event_time_ms)}
    variants = [event, *(replace(event, mappings=one) for one in used if one.find(event.topic) != event.mapping)]
    variants += [replace(event, mappings=None)] if event.mapping else []
    for variant in variants:
        read = read_values(variant)
        named = {
            (Sender.of(variant, read, device).under(variant.mappings, since_ms).device, value.time_ms)
            for device, since_ms, values in runs_of(variant, read.values)
            for value in values
        }
        places |= named
        if not read.is_mapped and any(problem.kind == "time" for problem in read.problems):
            # The released rules kept any time of SenML and Sparkplug B. Today's keep one that is before the event's.
            values = read_values(replace(variant, event_time_ms=_YEAR_2100_MS - 1)).values
            places |= {(event.device, value.time_ms) for value in values}
        if (mapping := variant.mapping) and mapping.time_zone:  # releases have chosen otherwise in the autumn hour
            places |= {(device, time_ms + step) for device, time_ms in named for step in (-_HOUR_MS, _HOUR_MS)}
    # Version 0.4.0 also took times that today's rules leave alone, such as `created_at`.
    written = (value.raw for value in read.values)
    times_ms = {one for one in map(time_ms_of, written) if one and 0 < one <= event.event_time_ms + _HOUR_MS}
    return places | {
        (device, one) for device in {place[0] for place in places} for one in islice(times_ms, _WRITTEN_TIMES_MAX)
    }


async def _used_mappings(connection: Connection) -> list[TopicMappings]:
    used = []
    for (settings,) in await connection.fetch(_READ_MAPPINGS):
        with suppress(ConfigError):  # a later version has stored it
            layers = json.loads(settings)
            used.append(TopicMappings(map(TopicMapping.parse, layers if isinstance(layers, list) else [layers])))
    return used


def _ranges(times_ms: set[int]) -> Iterator[tuple[int, int]]:
    """Cover the times with few ranges. Only the released rules gave times from 2100 on, so all of those are added."""
    yield _YEAR_2100_MS, TIME_MS_MAX
    first_ms = last_ms = min(times_ms)
    for time_ms in sorted(times_ms):
        if time_ms - last_ms > _RANGE_GAP_MS:
            yield first_ms, last_ms
            first_ms = time_ms
        last_ms = time_ms
    yield first_ms, last_ms

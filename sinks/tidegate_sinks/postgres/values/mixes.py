"""Stores which series mix sensors, until a mapping or a remap settles that. `tables/mixes.py` has the views' part.

Each function runs in the caller's transaction.
"""

import json
from collections import defaultdict
from collections.abc import Callable, Iterable
from typing import Final

from tidegate import Event
from tidegate_sinks.postgres.database import Connection
from tidegate_sinks.postgres.rows import storable_text
from tidegate_sinks.postgres.senders import Series, digest, received_ms
from tidegate_sinks.postgres.tables.shapes import samples_of
from tidegate_values.mapping_fields import ALWAYS_MS
from tidegate_values.mappings import LATEST_MS, TopicMappings, mapping_for
from tidegate_values.sensors.advisor import Advisor, Report
from tidegate_values.sensors.doubts import Mix, verdict_on
from tidegate_values.sensors.joined import shortened

_SECONDS: Final = {ALWAYS_MS: float("-inf"), LATEST_MS: float("inf")}
_LAST_BEFORE: Final = "WHERE event_time < to_timestamp(since) ORDER BY event_time DESC LIMIT 1"
# After a restart, the advisor only knows that a replaced id has ended before the new one began.
_STORE: Final = f"""
    INSERT INTO {{mixes}} AS old
    SELECT series, key, to_timestamp(since), coalesce((
        SELECT max(event_time) FROM {samples_of("given.series", _LAST_BEFORE)} AS v
        WHERE round(1000 * (since - until)) = 1
    ), to_timestamp(until)), 'open', place, known, kind, detail, 1, to_timestamp(received), to_timestamp(received)
    FROM unnest(
        $1::bigint[], $2::bigint[], $3::float8[], $4::float8[], $5::float8[], $6::text[], $7::text[], $8::text[],
        $9::text[]
    ) AS given (series, key, since, until, received, place, known, kind, detail) ORDER BY 1, 2
    ON CONFLICT (series, key) DO UPDATE SET until = greatest(old.until, excluded.until), verdict = 'open',
        detail = excluded.detail, count = old.count + 1, last_time = greatest(old.last_time, excluded.last_time)
"""
_READ_VERDICTS: Final = """
    SELECT topic, place, known, verdict, array_agg(ARRAY[series, key]) FROM {mixes} JOIN {series} ON id = series
    GROUP BY 1, 2, 3, 4
"""
HAS_MIXES: Final = "SELECT 1 FROM {mixes} WHERE verdict = 'open' OR NOT $1::boolean LIMIT 1"
# Every value that was stored before a mapping separated the sensors is from before now.
_SETTLE: Final = """
    UPDATE {mixes} AS m SET verdict = later, until = least(until, CASE WHEN later IN ('apart', 'past') THEN now() END)
    FROM unnest($1::bigint[], $2::bigint[], $3::text[], $4::text[]) AS given (s, k, stored, later), LATERAL (
        SELECT FROM {mixes} WHERE (series, key, verdict) = (s, k, stored) FOR UPDATE SKIP LOCKED
    ) AS locked WHERE (m.series, m.key) = (s, k)
"""
_READ_SEPARATED: Final = "SELECT series, edge, topic FROM {mixes} JOIN {series} ON id = series WHERE verdict = 'apart'"
# A remap can't separate an hour whose events the retention has deleted.
_NARROW: Final = """
    UPDATE {mixes} AS m SET verdict = 'past', until = least(until, coalesce((
        SELECT max(hour) + interval '59:59.999' FROM {hours} WHERE series = m.series AND first_received < coalesce(
            (SELECT least(event_time, receive_time) FROM {events} ORDER BY event_time LIMIT 1), 'infinity'
        ) AND hour + interval '1 hour' > since
    ), '-infinity')) WHERE series = ANY($1::bigint[]) AND verdict = 'apart'
"""
_DELETE_EMPTY: Final = "DELETE FROM {mixes} WHERE until = '-infinity'"
_READ_IDS: Final = "SELECT history FROM {histories} WHERE site = ANY($1::bigint[])"
_STORE_IDS: Final = """
    INSERT INTO {histories} SELECT * FROM unnest($1::bigint[], $2::bigint[], $3::bigint[], $4::text[]) ORDER BY 1, 2
    ON CONFLICT (site, key) DO UPDATE SET series = excluded.series, history = excluded.history
"""


async def store_mixes(
    connection: Connection, all_series: Iterable[Series], advice: Iterable[tuple[Event, Report]]
) -> None:
    """Store the doubts of a statement's events with the series that they concern. Replacements count once an hour."""
    mixes = {(one.sender, *one[2:]): (event, one) for event, one in advice if isinstance(one, Mix)}
    ids: defaultdict[object, list[int]] = defaultdict(list)
    rows: dict[tuple[int, int], tuple[object, ...]] = {}
    for one in all_series if mixes else ():
        ids[one.sent.sensor.sender, one.name] += [one.known.id] if one.known else []
    for event, mix in mixes.values():
        key = digest(mix.place, str(mix.since_ms // 3_600_000))
        times_s = [_SECONDS.get(one, one / 1000) for one in (mix.since_ms, mix.until_ms, received_ms(event))]
        texts = [*map(storable_text, (mix.place, json.dumps(mix.known), mix.doubt.kind, mix.doubt.detail))]
        rows |= {(one, key): (one, key, *times_s, *texts) for name in mix.fields for one in ids[mix.sender, name]}
    await connection.send_rows(_STORE, rows.values())


async def settle_mixes(connection: Connection, mappings: TopicMappings) -> None:
    """Apply the gateway's mappings. What no remap can separate stays withheld, unless it is one sensor."""
    rows = []
    for topic, place, known, stored, keys in await connection.fetch(_READ_VERDICTS):
        verdict = verdict_on(place, json.loads(known), mapping_for(topic, mappings))
        if verdict != stored and (stored != "past" or verdict == "one"):
            rows += [(*key, stored, verdict) for key in keys]
    await connection.send_rows(_SETTLE, rows)


async def release_remapped(connection: Connection, is_selected: Callable[[str, str], bool]) -> None:
    """Give the periods their numbers back that a remap of the selected sites and topics has separated."""
    ids = [row[0] for row in await connection.fetch(_READ_SEPARATED) if is_selected(*row[1:])]
    await connection.run(_NARROW, ids)
    await connection.run(_DELETE_EMPTY)


async def recall_ids(connection: Connection, topics: Iterable[tuple[str, str]], advisor: Advisor) -> None:
    """Give the advisor the steady ids of pairs of edge and topic."""
    if keys := [digest(edge, shortened(topic)) for edge, topic in topics]:
        stored = [json.loads(text) for (text,) in await connection.fetch(_READ_IDS, keys)]
        advisor.turns.recall((tuple(owner), tuple(steady)) for owner, steady in stored)


async def store_ids(connection: Connection, all_series: Iterable[Series], advisor: Advisor) -> None:
    """Store the steady ids that are new, so that the next start notices their replacement.

    An id's row goes with a series of its own sensor, so that erasing a device deletes that device's ids and no others.
    """
    unsaved, advisor.turns.unsaved = advisor.turns.unsaved, {}
    ids: defaultdict[tuple[str, str], dict[str, int]] = defaultdict(dict)
    for one in all_series if unsaved else ():
        if one.known and not one.sent.is_stored:
            ids[one.origin[0], shortened(one.origin[3])][one.sent.sensor.label] = one.known.id
    rows = [
        (digest(*owner[:2]), digest(owner[2]), _series_of(owner[2], ids[owner[:2]]), json.dumps([owner, steady]))
        for owner, steady in unsaved.items()
        if owner[:2] in ids
    ]
    await connection.send_rows(_STORE_IDS, rows)


def _series_of(name: str, by_label: dict[str, int]) -> int:
    """The name of an id begins with its sensor's label, unless it was shortened."""
    while name and name not in by_label:
        name = name.rpartition("/")[0]
    return by_label.get(name) or next(iter(by_label.values()))

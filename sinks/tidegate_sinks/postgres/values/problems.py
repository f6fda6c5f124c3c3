"""Records why values are missing or doubtful, and reports the problems that need attention.

There is one row for each edge, topic and kind, so random client ids don't multiply the rows. A row stops needing
attention a day after it last recurred, or as soon as its cause has ended: the topic's events are read cleanly under
another mapping, or the limits on series have changed. Mixed history needs attention until it is remapped.
The module `mixes` keeps the doubts that withhold numbers, and the view of problems shows them too.

Each function runs in the caller's transaction.
"""

import json
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Final

from tidegate import Event
from tidegate.sink_report import SinkNotice
from tidegate_sinks.postgres.database import Connection
from tidegate_sinks.postgres.lease import READ_UNFINISHED
from tidegate_sinks.postgres.partitions.catalog import advice_on_publications
from tidegate_sinks.postgres.rows import storable_text
from tidegate_sinks.postgres.senders import digest, received_ms
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.postgres.tables.definitions import NEEDS_ATTENTION, PROBLEMS
from tidegate_sinks.postgres.values.rateless import rateless_counters
from tidegate_values.mappings import TopicMapping
from tidegate_values.payloads import Problem

SERIES: Final = "series"
SHARED: Final = "shared"
MIXED: Final = "mixed"
UNFINISHED: Final = "unfinished"
REPLICATION: Final = "replication"
"""The kinds that the sink adds to those of a payload's `Problem`."""

EDGE_PROBLEMS_MAX: Final = 1_000
"""Beyond this, the oldest rows of an edge are deleted, and first those that need no attention."""
NOTICES_MAX: Final = 1_000
_NAME_CHARS_MAX: Final = 200
_DETAIL_CHARS_MAX: Final = 1_000
_QUOTED_CHARS_MAX: Final = 40
_TIME_MS_MAX: Final = 4_102_444_799_999

_TIME: Final = "'epoch'::timestamptz + {} * interval '1 ms'"
_READ_TIMES: Final = """
    SELECT key, (extract(epoch FROM first_time) * 1000)::bigint, (extract(epoch FROM last_time) * 1000)::bigint
    FROM {findings} WHERE (edge, key) IN (SELECT * FROM unnest($1::text[], $2::bigint[]))
"""
_STORE: Final = f"""
    INSERT INTO {{findings}} AS old (
        edge, key, device, topic, kind, detail, count, first_time, last_time, is_open, mapping, limits, noticed_time
    )
    SELECT edge, key, device, topic, kind, detail, count, {_TIME.format("first_ms")}, {_TIME.format("last_ms")},
        is_open, mapping, $12::text, now()
    FROM unnest(
        $1::text[], $2::bigint[], $3::text[], $4::text[], $5::text[], $6::text[], $7::bigint[], $8::bigint[],
        $9::bigint[], $10::boolean[], $11::bigint[]
    ) AS given (edge, key, device, topic, kind, detail, count, first_ms, last_ms, is_open, mapping) ORDER BY 1, 2
    ON CONFLICT (edge, key) DO UPDATE SET
        device = excluded.device, detail = excluded.detail, count = old.count + excluded.count,
        first_time = least(old.first_time, excluded.first_time),
        last_time = greatest(old.last_time, excluded.last_time),
        is_open = excluded.is_open, mapping = excluded.mapping, limits = excluded.limits, noticed_time = now()
    RETURNING edge, key, count
"""
_UNLESS_LOCKED: Final = "(edge, key) IN (SELECT edge, key FROM {{findings}} AS f WHERE {} FOR UPDATE SKIP LOCKED)"
_TRIM: Final = "DELETE FROM {findings} WHERE " + _UNLESS_LOCKED.format(f"""(edge, key) IN (
    SELECT edge, key FROM (
        SELECT edge, key, row_number() OVER (
            PARTITION BY edge ORDER BY {NEEDS_ATTENTION} DESC, kind = '{MIXED}' DESC, noticed_time DESC, key
        ) FROM {{findings}} WHERE edge = ANY($1::text[])
    ) AS ranked WHERE row_number > $2::integer
)""")
_END: Final = "UPDATE {findings} SET is_open = false WHERE "
_END_BY_MAPPING: Final = _END + _UNLESS_LOCKED.format(f"""
edge = ANY($1::text[]) AND is_open AND kind <> '{MIXED}' AND EXISTS (
    SELECT FROM unnest($1::text[], $2::text[], $3::bigint[], $4::bigint[]) AS clean (edge, topic, mapping, time_ms)
    WHERE (clean.edge, clean.topic) = (f.edge, f.topic) AND clean.mapping <> f.mapping
    AND f.last_time <= {_TIME.format("time_ms")}
)""")
_END_BY_LIMITS: Final = _END + _UNLESS_LOCKED.format(f"is_open AND kind = '{SERIES}' AND limits <> $1::text")
_DELETE_OLD: Final = "DELETE FROM {findings} WHERE " + _UNLESS_LOCKED.format(
    f"noticed_time < now() - interval '90 days' AND kind NOT IN ('{MIXED}', '{SHARED}')"
)
_CLEAR: Final = f"""
    DELETE FROM {{findings}} WHERE (edge, topic) IN (SELECT * FROM unnest($1::text[], $2::text[]))
    AND kind <> '{SHARED}' AND (kind = '{MIXED}') = $3::boolean
"""
_READ_NOTICES: Final = f"""
    SELECT kind, edge, topic, detail FROM ({PROBLEMS}) AS problems WHERE needs_attention
    ORDER BY kind = '{SERIES}' DESC, count DESC, edge, topic, kind LIMIT {NOTICES_MAX}
"""


@dataclass(slots=True)
class _Finding:
    event: Event
    detail: str
    needs_attention: bool
    times_ms: list[int] = field(default_factory=list)
    """The receive time of each event."""


class Findings:
    """The problems that one statement's events have shown."""

    def __init__(self) -> None:
        self._found: dict[tuple[str, str, str], _Finding] = {}
        self._clean: dict[tuple[str, str], Event] = {}

    def add(self, event: Event, kind: str, detail: str, times_ms: Iterable[int], *, needs_attention: bool) -> None:
        """Add a problem of the events that were received at `times_ms`. `event` is the last of them."""
        found = self._found.setdefault((event.edge, event.topic, kind), _Finding(event, detail, needs_attention))
        found.event, found.detail, found.needs_attention = event, detail, needs_attention
        found.times_ms += times_ms

    def add_payload(self, event: Event, problems: Sequence[Problem], *, is_mapped: bool) -> None:
        """Add the problems of a payload, or note that a mapping has read it cleanly."""
        for problem in problems:
            self.add(event, problem.kind, problem.detail, [received_ms(event)], needs_attention=problem.needs_attention)
        if is_mapped and not any(problem.needs_attention for problem in problems):
            self._clean[event.edge, event.topic] = event

    async def store(self, connection: Connection, settings: PostgresSettings, *, may_repeat: bool) -> None:
        """Store the problems. With `may_repeat`, an event within the period that a row covers is not counted again."""
        found = {(_short(key[0]), digest(*key)): (key[2], one) for key, one in self._found.items()}
        counted = await connection.send_rows(_READ_TIMES, found) if may_repeat else []
        periods, rows = {key: range(first_ms, last_ms + 1) for key, first_ms, last_ms in counted}, []
        for (edge, key), (kind, one) in found.items():
            all_ms = map(_plausible, set(one.times_ms) if kind == SERIES else one.times_ms)  # an event has many series
            if times_ms := [time_ms for time_ms in all_ms if time_ms not in periods.get(key, ())]:
                texts = _short(one.event.device), storable_text(one.event.topic), kind
                numbers = len(times_ms), min(times_ms), max(times_ms)
                detail = storable_text(one.detail[:_DETAIL_CHARS_MAX])
                rows.append((edge, key, *texts, detail, *numbers, one.needs_attention, mapping_key(one.event.mapping)))
        stored = await connection.send_rows(_STORE, rows, _limits(settings))
        if new := set(stored) & {(row[0], row[1], row[6]) for row in rows}:  # they have no earlier count
            await connection.run(_TRIM, list({row[0] for row in new}), EDGE_PROBLEMS_MAX)
        clean = [
            (_short(edge), storable_text(topic), mapping_key(event.mapping), _plausible(received_ms(event)))
            for (edge, topic), event in self._clean.items()
        ]
        await connection.send_rows(_END_BY_MAPPING, clean)


async def record_problem(connection: Connection, settings: PostgresSettings, event: Event, problem: Problem) -> None:
    """Record a problem that is not in the event's payload."""
    findings = Findings()
    findings.add(event, problem.kind, problem.detail, [received_ms(event)], needs_attention=problem.needs_attention)
    await findings.store(connection, settings, may_repeat=True)


async def current_notices(connection: Connection) -> list[SinkNotice]:
    """Return the problems that need attention now, the most important first."""
    await connection.notice_layout()
    rows = [
        (UNFINISHED, "", "", f"A remap of {what} did not finish, so their values are read in two different ways.")
        for (what,) in await connection.fetch(READ_UNFINISHED)
    ]
    rows += [(REPLICATION, "", "", advice) for advice in await advice_on_publications(connection)]
    rows += await rateless_counters(connection)
    return [SinkNotice(*row) for row in (*rows, *await connection.fetch(_READ_NOTICES))]


async def mixed_topics(connection: Connection) -> list[tuple[str, str]]:
    """Return the edges and topics whose history is reported as mixed."""
    return await connection.fetch(f"SELECT edge, topic FROM {{findings}} WHERE kind = '{MIXED}'")


async def clear_problems(
    connection: Connection, topics: Iterable[tuple[str, str]], *, of_history: bool = False
) -> None:
    """Delete the problems of pairs of edge and topic.

    A remap calls this before it reads the events again, which records the problems that remain. When it has finished,
    it calls this with `of_history`, which deletes only the report that the history is mixed.
    """
    await connection.send_rows(_CLEAR, [(_short(edge), storable_text(topic)) for edge, topic in topics], of_history)


async def expire_problems(connection: Connection, settings: PostgresSettings) -> None:
    """End the problems with limits that have changed since, and delete those that have not recurred for 90 days."""
    await connection.run(_END_BY_LIMITS, _limits(settings))
    await connection.run(_DELETE_OLD)


def quoted(name: str) -> str:
    """A device's text, short enough for a sentence."""
    return f'"{name}"' if len(name) <= _QUOTED_CHARS_MAX else f'"{name[: _QUOTED_CHARS_MAX - 3]}..."'


@lru_cache(maxsize=1_000)
def mapping_key(mapping: TopicMapping | None) -> int:
    """A number that stands for the settings of a mapping."""
    return 0 if mapping is None else digest(layers_json(mapping))


def layers_json(mapping: TopicMapping) -> str:
    """The operator's mappings from which one has its settings, as a JSON list."""
    return json.dumps([one.to_dict() for one in mapping.layers if not one.is_shipped], sort_keys=True)


def _limits(settings: PostgresSettings) -> str:
    return f"{settings.device_series_max}/{settings.edge_series_max}"


def _short(name: str) -> str:
    return storable_text(name[:_NAME_CHARS_MAX])


def _plausible(time_ms: int) -> int:
    return min(max(time_ms, 0), _TIME_MS_MAX)

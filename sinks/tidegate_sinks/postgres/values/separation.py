"""Moves values to series of their own, once their senders have turned out to be other sensors.

Such a value has its sender's names in `sent_by` and `sent_as`. The caller opens a transaction.
"""

from __future__ import annotations

from typing import Final

from tidegate_sinks.postgres.database import Connection, fetch
from tidegate_sinks.postgres.rows import as_lists, storable_text
from tidegate_sinks.postgres.stored_event import in_ms
from tidegate_sinks.postgres.tables.schema import Schema
from tidegate_sinks.postgres.value_rows import ANY_UNIT, Series, received_ms
from tidegate_sinks.postgres.values import summaries
from tidegate_sinks.postgres.values.histories import SERIES_OF_TOPICS, Verdict
from tidegate_sinks.postgres.values.problems import MIXED, Findings
from tidegate_sinks.postgres.values.series import SeriesCatalog

VALUES_MAX: Final = 200_000
"""How many of a group's newest values are searched. A remap moves the older ones."""

_READ_SERIES: Final = f"""
    SELECT id, stream, device, topic, source, plain_field, unit, is_unit_open FROM {SERIES_OF_TOPICS}
    AND coalesce(source_id, $3::text) = $3::text AND (device = $4::text OR source = $5::text)
"""
_NEWEST: Final = f"""
    unnest($1::bigint[]) AS wanted, LATERAL (
        SELECT *, {in_ms("coalesce(receive_time, event_time)")} AS received_ms FROM {{values}}
        WHERE series = wanted ORDER BY event_time DESC LIMIT $2::integer
    ) AS newest
"""
_READ_SENDERS: Final = f"""
    SELECT series, sent_by, sent_as, sum(count(*)) OVER (PARTITION BY series) = $2::integer
    FROM {_NEWEST} WHERE received_ms >= $3::bigint GROUP BY 1, 2, 3
"""
# A value whose new series is beyond a limit stays only in its raw event, as any such value does.
_MOVE: Final = f"""
    WITH chosen AS MATERIALIZED (
        SELECT series, event_time, id, target FROM {_NEWEST}
        JOIN unnest($4::bigint[], $5::text[], $6::text[], $7::bigint[]) AS moves (series, sent_by, sent_as, target)
        USING (series, sent_by, sent_as) WHERE received_ms >= $3::bigint
    ), removed AS (
        DELETE FROM {{values}} AS v USING chosen AS c
        WHERE (v.series, v.event_time, v.id) = (c.series, c.event_time, c.id)
        AND v.series = ANY($1) AND v.event_time >= (SELECT min(event_time) FROM chosen) RETURNING v.*, target
    ), added AS (
        INSERT INTO {{values}} (series, event_time, id, receive_time, value, bad_quality, text, sent_by, sent_as)
        SELECT target, event_time, id, receive_time, value, bad_quality, text, sent_by, sent_as FROM removed
        WHERE target IS NOT NULL ON CONFLICT DO NOTHING
    )
    SELECT DISTINCT unnest(ARRAY[series, coalesce(target, series)]),
        floor(extract(epoch FROM event_time) / 3600)::bigint
    FROM removed
"""
_STILL_MIXED: Final = (
    "Several sensors were taken for one at first. Their older values are mixed until they are remapped."
)


async def separate(
    connection: Connection, schema: Schema, catalog: SeriesCatalog, verdict: Verdict, findings: Findings
) -> None:
    """Apply a new verdict to the stored values of its group. The summaries must have counted all stored values."""
    history, sender, event = verdict.history, verdict.sent[0].sender, verdict.sent[0].events[-1]
    edge, topic, _, source_id = map(storable_text, sender.group)
    names = storable_text(history.clients.first), history.words and storable_text(history.words.first)
    rows = await fetch(connection, schema.statement(_READ_SERIES), [edge], [topic], source_id, *names)
    hosts = {row[0]: row[1:] for row in rows if not sender.is_own or row[2] == sender.device}
    splits = [one.since_ms for one in history.verdict[:2] if one]
    if not (hosts and splits):
        return
    newest = list(hosts), max(VALUES_MAX // len(hosts), 1), min(splits)
    targets = {}
    for host, sent_by, sent_as, is_cut in await fetch(connection, schema.statement(_READ_SENDERS), *newest):
        stream, device, topic, source, name, unit, is_unit_open = hosts[host]
        own = sender._replace(topic=topic, device=sent_by, source=sent_as)
        if sent_by is None or not (own.may_share_id_with(source) or source == source_id):
            continue
        _, new_device, new_source = history.names_of(own)
        if (new_device, new_source or source) != (device, source):
            unit = ANY_UNIT if unit is None and is_unit_open else unit
            series = targets[host, sent_by, sent_as] = Series(
                (edge, stream, new_device, topic), new_source, name, unit, own
            )
            series.event = event
            if is_cut:
                findings.add(event, MIXED, _STILL_MIXED, [received_ms(event)], needs_attention=True)
    if targets:
        ids = await catalog.admit(connection, list(targets.values()), findings)
        moves = as_lists((*key, ids.get(one.key)) for key, one in targets.items())
        await summaries.rebuild_hours(
            connection, schema, await fetch(connection, schema.statement(_MOVE), *newest, *moves)
        )
        await summaries.delete_empty_series(connection, schema, list({key[0] for key in targets}))

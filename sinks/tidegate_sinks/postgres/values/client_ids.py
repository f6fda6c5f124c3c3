"""Notices a topic whose devices take a new client id whenever they connect, long before they use up the site's series.

The devices of a fleet keep publishing after others have appeared. A random client id never returns.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime, timedelta
from typing import Final, NamedTuple

from tidegate.mappings import TopicMappings
from tidegate_sinks.postgres.database import Connection, fetch
from tidegate_sinks.postgres.rows import as_lists
from tidegate_sinks.postgres.tables.schema import Schema
from tidegate_sinks.postgres.value_rows import digest
from tidegate_sinks.postgres.values.problems import CLIENT_IDS

DEVICES_MIN: Final = 10
"""Fewer devices are never reported."""
_DEVICES_ENOUGH: Final = 100
"""Fewer devices may be a fleet that has reported only once so far, unless they took a day or use many series."""
_TOPICS_MAX: Final = 100
_SAMPLE_MAX: Final = 500
_SUCCESSORS: Final = 3
"""A device has returned if it published after this many later devices had appeared."""

_READ_TOPICS: Final = f"""
    SELECT edge, topic, count(*), sum(series)::bigint, (array_agg(id ORDER BY id))[:{_SAMPLE_MAX}]
    FROM (SELECT edge, topic, count(*) AS series, min(id) AS id FROM {{series}} GROUP BY edge, topic, device) AS devices
    GROUP BY 1, 2 HAVING count(*) >= {DEVICES_MIN} AND length(edge) <= 200 ORDER BY 4 DESC LIMIT {_TOPICS_MAX}
"""
_RECEIVED: Final = "SELECT coalesce(receive_time, event_time) FROM {values} WHERE series = s.id ORDER BY event_time"
_READ_LIVES: Final = f"""
    SELECT least(first, last), greatest(first, last), device FROM (
        SELECT ({_RECEIVED} LIMIT 1) AS first, ({_RECEIVED} DESC LIMIT 1) AS last, device
        FROM {{series}} AS s WHERE id = ANY($1::bigint[]) OFFSET 0
    ) AS lives
    WHERE least(first, last) >= 'epoch' AND greatest(first, last) < '2100-01-01 00:00+00' ORDER BY 1
"""
_END_OTHERS: Final = f"""
    UPDATE {{findings}} SET is_open = false WHERE kind = '{CLIENT_IDS}' AND is_open AND key <> ALL($1::bigint[])
"""
_STORE: Final = f"""
    INSERT INTO {{findings}} AS old (
        edge, key, device, topic, detail, count, first_time, last_time, kind, is_open, mapping, limits, noticed_time
    )
    SELECT *, '{CLIENT_IDS}', true, 0, '', now() FROM unnest(
        $1::text[], $2::bigint[], $3::text[], $4::text[], $5::text[], $6::bigint[], $7::timestamptz[], $8::timestamptz[]
    ) AS given (edge, key, device, topic, detail, count, first_time, last_time) ORDER BY 1, 2
    ON CONFLICT (edge, key) DO UPDATE SET
        device = excluded.device, detail = excluded.detail, count = excluded.count, last_time = excluded.last_time,
        is_open = true, noticed_time = CASE WHEN excluded.count > old.count THEN now() ELSE old.noticed_time END
"""


class Churn(NamedTuple):
    """A topic with ever new devices."""

    edge: str
    topic: str
    devices: int
    series: int
    first_time: datetime
    last_time: datetime
    last_device: str


async def find_churn(connection: Connection, schema: Schema, edge_series_max: int) -> list[Churn]:
    """Examine the topics with the most series among those that have many devices."""
    found = []
    for edge, topic, devices, series, sample in await fetch(connection, schema.statement(_READ_TOPICS)):
        lives = await fetch(connection, schema.statement(_READ_LIVES), sample)
        if len(lives) < DEVICES_MIN:
            continue
        returned = sum(life[1] > later[0] for life, later in zip(lives, lives[_SUCCESSORS:], strict=False))
        is_lasting = lives[-1][0] - lives[0][0] > timedelta(days=1) and devices >= 2 * DEVICES_MIN
        if returned * 5 < len(lives) and (is_lasting or devices >= _DEVICES_ENOUGH or series * 10 >= edge_series_max):
            found.append(Churn(edge, topic, devices, series, lives[0][0], lives[-1][0], lives[-1][2]))
    return found


async def report_churn(connection: Connection, schema: Schema, found: Sequence[Churn], mappings: TopicMappings) -> None:
    """Report the topics, unless a mapping gives them a device now, and end the reports of all others."""
    rows = [
        (
            *(one.edge, digest(one.edge, one.topic, CLIENT_IDS), one.last_device, one.topic, _detail(one)),
            *(one.devices, one.first_time, one.last_time),
        )
        for one in found
        if (mapping := mappings.find(one.topic)) is None or not mapping.device
    ]
    await connection.execute(schema.statement(_END_OTHERS), [[row[1] for row in rows]])
    if rows:
        await connection.execute(schema.statement(_STORE), as_lists(rows))


def _detail(churn: Churn) -> str:
    return (
        f"{churn.devices:,} devices have appeared on this topic, and hardly any has returned. They seem to be random "
        f"client ids, and use {churn.series:,} of the site's series. Map the device from the topic."
    )

"""Estimates from a sample of pages how much of the tables each retention would keep. `status` advises by that."""

from typing import Final

import psycopg

from tidegate_runtime.disks.usage import RETENTION_DAYS, StoreUsage
from tidegate_sinks.postgres.database import Connection, transaction
from tidegate_sinks.postgres.partitions.catalog import read_table
from tidegate_sinks.postgres.retention.compaction import can_shrink
from tidegate_sinks.postgres.retention.compaction_plan import PAGE_BYTES
from tidegate_sinks.postgres.retention.expired import read_clock

_ROW_TIME: Final = "greatest(event_time, receive_time)"
_COLUMNS: Final = {
    "events": {"events": f"{_ROW_TIME}, pg_column_size(payload)"},
    "values": {"values": f"{_ROW_TIME}, 1", "packed": "hour, 1"},
    "hourly": {"hours": "hour, 1", "spans": "hour, 1"},
}
"""A row's time, and its weight."""
_SAMPLED_PAGES: Final = 1000
_COUNT_PAGES: Final = f"SELECT sum(pg_relation_size(id))::float8 / {PAGE_BYTES} FROM unnest($1::oid[]) AS id"
# The rows of a page share its size, so no retention keeps an empty page. But a large payload is stored outside its
# row's page. So the second estimate divides all pages that have rows by the weights, and the higher one counts.
_PAGES_BY_AGE: Final = """
    SELECT floor(($2::float8 - date_part('epoch', time)) / 86400), sum(share),
        sum(weight) * sum(sum(share)) OVER () / sum(sum(weight)) OVER ()
    FROM (
        SELECT COLUMNS, 1 / count(*) OVER (PARTITION BY tableoid, (ctid::text::point)[0])::float8
        FROM SOURCE TABLESAMPLE SYSTEM (100 * $1::float8) REPEATABLE (0)
    ) AS sample (time, weight, share) GROUP BY 1
"""


async def with_ages(connection: Connection, store: StoreUsage) -> StoreUsage:
    """Add what the advice needs to the measurement of a kind of rows, outside any transaction."""
    try:
        async with transaction(connection):
            return await _sampled(connection, store)
    except psycopg.ProgrammingError, psycopg.NotSupportedError:  # the tables wait for an upgrade, or are compressed
        return store


async def _sampled(connection: Connection, store: StoreUsage) -> StoreUsage:
    kept, table_bytes, shrinks = dict.fromkeys(RETENTION_DAYS, 0.0), 0, True
    now_s = (await read_clock(connection)).agreed_s()
    for relation, columns in _COLUMNS[store.name].items():
        if relation == "packed" and not store.is_compact:
            continue
        table = await read_table(connection, relation)
        ((pages,),) = await connection.fetch(_COUNT_PAGES, [one.oid for one in table.partitions])
        if not pages:
            continue
        size_bytes, sampled = sum(one.size_bytes for one in table.partitions), min(pages, _SAMPLED_PAGES)
        template = _PAGES_BY_AGE.replace("SOURCE", f"{{{relation}}}").replace("COLUMNS", columns)
        ages = await connection.fetch(template, sampled / pages, now_s)
        for days in kept:
            # Expired rows may wait for the end of their partition.
            kept_days = days if table.kind == "plain" else days + max(1, days / 8)
            kept_pages = max(sum(row[estimate] for row in ages if row[0] < kept_days) for estimate in (1, 2))
            kept[days] += size_bytes * kept_pages / sampled
        table_bytes += size_bytes
        shrinks &= table.kind != "plain" or await can_shrink(connection, table.oid)
    percents = tuple(round(100 * one / (table_bytes or 1)) for one in kept.values())
    return store._replace(table_bytes=table_bytes, kept_percents=percents, can_shrink=shrinks)

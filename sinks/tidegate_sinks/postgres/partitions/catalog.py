"""Reads how one of the sink's tables is partitioned, inside the caller's transaction."""

import math
from datetime import date, timedelta
from typing import Final

from tidegate_sinks.postgres.database import Connection
from tidegate_sinks.postgres.partitions.layout import DAY_S, Partition, Table
from tidegate_sinks.postgres.tables.conversion_functions import FENCE
from tidegate_sinks.postgres.tables.partition_functions import PARTITION_NAME

SERVER_VERSION_MIN: Final = 140_000
"""An earlier PostgreSQL keeps plain tables, and they are not compacted."""

_EPOCH: Final = date(1970, 1, 1)
_SIZE: Final = "coalesce(pg_relation_size(oid), 0) + coalesce(pg_relation_size(nullif(reltoastrelid, 0)), 0)"
_READ_TABLE: Final = f"""
    SELECT oid, relkind, {_SIZE}, date_part('epoch', now()) / {DAY_S},
        EXISTS (SELECT FROM pg_constraint WHERE conrelid = c.oid AND conname = '{FENCE}'),
        EXISTS (SELECT FROM pg_extension WHERE extname = 'timescaledb')
    FROM pg_class AS c WHERE oid = $1::text::regclass
"""
_READ_PARTITIONS: Final = f"""
    SELECT regexp_match(relname, '{PARTITION_NAME}'), {_SIZE}, oid
    FROM pg_inherits JOIN pg_class ON oid = inhrelid WHERE inhparent = $1::oid
"""
IS_GIVEN_HYPERTABLE: Final = """(hypertable_schema, hypertable_name) = (
    SELECT nspname, relname FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = relnamespace WHERE c.oid = $1::oid
)"""
_FIND_HYPERTABLE: Final = f"SELECT 1 FROM timescaledb_information.hypertables WHERE {IS_GIVEN_HYPERTABLE}"
# A compressed chunk counts as empty, because its rows are in another table, which is not the sink's to compact.
_READ_CHUNKS: Final = f"""
    SELECT date_part('epoch', range_start) / {DAY_S}, date_part('epoch', range_end) / {DAY_S},
        CASE WHEN is_compressed THEN 0 ELSE {_SIZE} END, oid
    FROM timescaledb_information.chunks
    JOIN pg_class ON relname = chunk_name AND relnamespace = quote_ident(chunk_schema)::regnamespace
    WHERE {IS_GIVEN_HYPERTABLE} AND primary_dimension = 'event_time' AND relkind = 'r' ORDER BY 1
"""
_READ_DAYS: Final = f"""
    SELECT floor(date_part('epoch', event_time) / {DAY_S}), sum(pg_column_size(r.*)) FROM TABLE AS r
    WHERE event_time >= to_timestamp($1::float8 * {DAY_S}) AND event_time < to_timestamp($2::float8 * {DAY_S})
    GROUP BY 1
"""
_PUBLISH_PARTITIONS: Final = f"""
    SELECT DISTINCT quote_ident(pubname) FROM pg_publication, pg_get_publication_tables(pubname) AS published
    WHERE pg_partition_root(relid) IN ({{events_name}}::regclass, {{values_name}}::regclass)
    AND (SELECT relname FROM pg_class WHERE oid = relid) ~ '{PARTITION_NAME}'
"""


async def read_table(connection: Connection, relation: str) -> Table:
    """Describe a relation, such as `events`."""
    ((oid, relkind, size_bytes, now_day, is_converting, has_timescale),) = await connection.fetch(
        _READ_TABLE, connection.schema.quoted(relation)
    )
    if connection.info.server_version < SERVER_VERSION_MIN:
        return Table(oid, "custom", [], now_day)
    if has_timescale and await connection.fetch(_FIND_HYPERTABLE, oid):
        chunks = await connection.fetch(_READ_CHUNKS, oid)
        return Table(oid, "hypertable", [Partition(*row) for row in chunks], now_day)
    if relkind == "r":
        whole = Partition(-math.inf, math.inf, size_bytes, oid)
        return Table(oid, "converting" if is_converting else "plain", [whole], now_day)
    rows = await connection.fetch(_READ_PARTITIONS, oid)
    if not all(row[0] for row in rows) or not {"start", "end"} & {bound for row in rows for bound in row[0]}:
        return Table(oid, "custom", [], now_day)
    partitions = [Partition(_day_of(first), _day_of(end), size, part) for (first, end), size, part in rows]
    return Table(oid, "partitioned", sorted(partitions), now_day)


async def read_bytes_by_day(connection: Connection, relation: str, partition: Partition) -> dict[float, int]:
    """Read a whole partition, and return the size of each day's rows."""
    template = _READ_DAYS.replace("TABLE", f"{{{relation}}}")
    return dict(await connection.fetch(template, partition.first_day, partition.end_day))


async def advice_on_publications(connection: Connection) -> list[str]:
    """What to do about each publication that uses the partitions' names."""
    return [
        "A subscriber stops at each new partition, because its rows are published under the partition's name. "
        f"Run `ALTER PUBLICATION {name} SET (publish_via_partition_root = true)`."
        for (name,) in await connection.fetch(_PUBLISH_PARTITIONS)
    ]


def date_of(day: float) -> date | None:
    """A bound as the SQL functions take it."""
    return _EPOCH + timedelta(day) if math.isfinite(day) else None


def _day_of(bound: str) -> float:
    return {"start": -math.inf, "end": math.inf}.get(bound) or (date.fromisoformat(bound) - _EPOCH).days

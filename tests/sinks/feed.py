"""Writes the readings of a state or a counter to the PostgreSQL sink, and changes what is stored."""

from dataclasses import replace
from datetime import UTC, datetime

from tests.sinks.postgres_rig import connected, expire, message
from tests.sinks.rig import batch_of
from tests.support.postgres import query, row_count
from tidegate_sinks.postgres.remapping.remap import replace_values
from tidegate_sinks.postgres.remapping.remap_scans import Selection
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.postgres.values import increases
from tidegate_values.mappings import TopicMapping, TopicMappings

HOUR_S, DAY_S = 3600, 86_400
START_S = 1_700_006_400
HOUR = f"(extract(epoch FROM hour)::bigint - {START_S}) / {HOUR_S}"
DAY = f"day - (to_timestamp({START_S}) AT TIME ZONE 'UTC')::date"
HOURLY = f"SELECT {HOUR}, increase FROM readings_hourly_counters ORDER BY 1"
DAILY = f"SELECT {DAY}, increase FROM readings_daily_counters ORDER BY 1"


class Feed:
    """Writes the field `n`, at times in seconds from the start of a day."""

    def __init__(self, target, *fields):
        self.target, self.fields, self.events = target, fields, []
        self.delay_s = 0

    def event(self, time_s, sent, topic="t", **fields):
        mapping = {"fields": self.fields} if self.fields else None
        one = message(len(self.events), {"n": sent}, mapping, topic=topic, time_ms=1000 * (START_S + time_s), **fields)
        received_ms = one.event_time_ms + 1000 * self.delay_s
        self.events.append(replace(one, headers=[*one.headers[:3], ("received", b"%d" % received_ms)]))
        return self.events[-1]

    async def write(self, readings):
        await self.target.write(batch_of([self.event(*reading) for reading in readings]))


def set_complete(dsn, time_s):
    query(dsn, "DELETE FROM readings_complete")
    query(dsn, "INSERT INTO readings_complete VALUES ('plant-7', '{events}', to_timestamp(%s))", START_S + time_s)


def since(time_s):
    return datetime.fromtimestamp(START_S + time_s, UTC).isoformat()


async def count(dsn, **options):
    """Count as the sink does every few seconds, without closing any hour."""
    async with connected(dsn) as connection:
        await connection.notice_layout()
        await increases.count_queued(connection, **options)


async def remap(dsn, *fields):
    mappings = TopicMappings([TopicMapping.parse({"topic": "#", "fields": fields})] if fields else [])
    settings = PostgresSettings(core=["127.0.0.1:1"], dsn=dsn)
    return await replace_values(settings, mappings, Selection(), is_dry_run=False, show=lambda *_: None)


async def delete_values(dsn, **settings):
    await expire(dsn, values_retention_days=1, **settings)
    assert row_count(dsn, "readings_values") == 0

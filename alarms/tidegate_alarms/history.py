"""Applies the rules to stored events, for `tidegate alarms try` and to learn the sensors' last values."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import aclosing
from datetime import datetime
from typing import Final, NamedTuple

from tidegate import StreamPartition
from tidegate.kafka_admin.jumps import read_spans
from tidegate_admin.cluster.stream_selection import StreamSelection
from tidegate_alarms.cluster import Cluster, wall_ms
from tidegate_alarms.engine import Engine
from tidegate_alarms.rules import duration_ms
from tidegate_alarms.settings import AlarmSettings
from tidegate_alarms.sites import Sites
from tidegate_wire.kafka.offset_jumps import offset_before

RECENT_EVENTS_MAX: Final = 1_000_000


class Replay(NamedTuple):
    """The engine after the stored events, their number, and where they ended."""

    engine: Engine
    events: int
    offsets: dict[StreamPartition, int]
    checkpoints: dict[StreamPartition, str]


def new_engine(cluster: Cluster, settings: AlarmSettings) -> tuple[Engine, Sites]:
    """Return an engine without series, and what tells it about the sites."""
    engine = Engine(
        settings.alarm,
        forget_after_ms=duration_ms(settings.forget_after),
        series_max=settings.series_max,
        status_after_ms=duration_ms(settings.status_after),
    )
    return engine, Sites(cluster.admin, engine, needs_labels=any(rule.labels for rule in settings.alarm))


async def try_rules(settings: AlarmSettings, since: datetime) -> Replay:
    """Apply the rules to the events since a time. Raises `TidegateError`."""
    cluster = Cluster(settings)
    async with cluster.admin, aclosing(StreamSelection(settings)) as streams:
        return await replay(cluster, settings, await streams.find(), since=since)


async def replay(
    cluster: Cluster,
    settings: AlarmSettings,
    streams: Sequence[str],
    *,
    since: datetime | None = None,
    before: Mapping[StreamPartition, int] | None = None,
) -> Replay:
    """Read the events since a time, or else the most recent ones. With `before`, leave out those from these offsets on.

    Raises:
        TidegateError: the core does not answer, or refuses.
    """
    engine, sites = new_engine(cluster, settings)
    await sites.read_labels()
    await sites.read_reports()
    starts = {} if since else await _recent_offsets(cluster, streams, before or {})
    count = 0
    async with cluster.consumer(
        *streams,
        start=since or "earliest",
        on_assign=lambda _: starts,
        until_end=True,
        sparkplug=settings.may_match_sparkplug,
        completeness=before is None,
    ) as consumer:
        async for batch in consumer.batches():
            events = batch
            if before is not None:
                events = [
                    one for one in batch if one.offset < before.get(StreamPartition(one.stream, one.partition), 0)
                ]
            elif since is not None:
                events = [one for one in batch if (one.receive_time_ms or 0) >= 1000 * since.timestamp()]
            engine.take(events, wall_ms())
            count += len(events)
        if before is None:
            sites.advance(await consumer.complete_up_to())
        return Replay(engine, count, consumer.next_offsets, consumer.checkpoints)


async def _recent_offsets(
    cluster: Cluster, streams: Sequence[str], before: Mapping[StreamPartition, int]
) -> dict[StreamPartition, int]:
    starts, ends, jumps = await read_spans(cluster.admin, await cluster.partitions(streams))
    filled = {one: min(end, before.get(one, end)) for one, end in ends.items() if end > starts.get(one, end)}
    return {
        one: max(starts[one], offset_before(jumps[one], end, RECENT_EVENTS_MAX // len(filled)))
        for one, end in filled.items()
    }

"""Applies the rules to stored events, for `tidegate alarms try` and to learn the sensors' last values."""

import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import aclosing
from datetime import datetime
from typing import Final, NamedTuple

from tidegate import Event, StreamPartition
from tidegate.kafka_admin.jumps import read_spans
from tidegate.watermarks.report_feed import ReportFeed
from tidegate_admin.cluster.stream_selection import StreamSelection
from tidegate_alarms.cluster import Cluster, wall_ms
from tidegate_alarms.delivery.routing import Routing
from tidegate_alarms.engine import Engine
from tidegate_alarms.mutes import Retirement
from tidegate_alarms.notify import Notify
from tidegate_alarms.outcomes import Table
from tidegate_alarms.rules import Rule
from tidegate_alarms.setting_types import duration_ms
from tidegate_alarms.settings import AlarmSettings, Offline
from tidegate_alarms.sites import Sites
from tidegate_alarms.words_seen import WordsSeen
from tidegate_wire.kafka.offset_jumps import offset_before

RECENT_EVENTS_MAX: Final = 1_000_000
PROGRESS_WAIT_S: Final = 30.0
_ASK_AGAIN_S: Final = 6.0


class Replay(NamedTuple):
    """The engine after the stored events, their number, and where they ended."""

    engine: Engine
    events: int
    offsets: dict[StreamPartition, int]
    checkpoints: dict[StreamPartition, str]
    sites: Sites


class Unjudged(NamedTuple):
    """A period in which a site may have had further alarms."""

    site: str
    from_ms: int
    to_ms: int
    is_online: bool


class Trial(NamedTuple):
    """The table after `try_rules`, the number of events, what could not be judged, and the sites that exist."""

    table: Table
    events: int
    unjudged: list[Unjudged]
    sites: set[str]


def new_engine(cluster: Cluster, settings: AlarmSettings) -> tuple[Engine, Sites]:
    """Return an engine without series, and what tells it about the sites."""
    engine = Engine(
        settings.alarm,
        forget_after_ms=duration_ms(settings.forget_after),
        series_max=settings.series_max,
        status_after_ms=duration_ms(settings.status_after),
    )
    tables: list[Rule | Notify | Offline] = [*settings.alarm, *settings.notify, *settings.offline]
    return engine, Sites(cluster.admin, engine, needs_labels=any(one.labels for one in tables))


async def try_rules(settings: AlarmSettings, since: datetime) -> Trial:
    """Apply the rules from a time until now, and wait for the online sites' progress. Raises `TidegateError`."""
    cluster, since_ms, until_ms = Cluster(settings), round(1000 * since.timestamp()), wall_ms()
    async with cluster.admin, aclosing(StreamSelection(settings)) as selection:
        streams = await selection.find()
        engine, count, _, checkpoints, sites = await replay(cluster, settings, streams, since=since)
        covered = [
            site
            for site in sorted(sites.known)
            if any(rule.has_site(site, sites.labels.get(site, {})) for rule in settings.alarm)
        ]

        def unjudged() -> list[Unjudged]:
            judged_ms = {site: max(since_ms, sites.complete_ms.get(site, 0)) for site in covered}
            return [
                Unjudged(site, ms, until_ms, sites.is_online(site)) for site, ms in judged_ms.items() if ms < until_ms
            ]

        async with cluster.consumer(
            *streams,
            start=since,
            on_assign=lambda assigned: {one: checkpoints[one] for one in assigned if one in checkpoints},
            sparkplug=settings.may_match_sparkplug,
            completeness=ReportFeed(sites),
        ) as consumer:
            ask_at_s, end_s = 0.0, time.monotonic() + PROGRESS_WAIT_S
            async for batch in consumer.batches(wait_s=0.2, yield_empty=True):
                engine.take(events := _received_since(batch, since), wall_ms())
                count += len(events)
                sites.advance(await consumer.complete_up_to())
                awaited = [one.site for one in unjudged() if one.is_online]
                if not awaited or time.monotonic() > end_s:
                    break
                if time.monotonic() > ask_at_s:
                    await sites.ask(awaited, wall_ms())
                    ask_at_s = time.monotonic() + _ASK_AGAIN_S
        return Trial(Table(engine, Routing(settings.notify, sites.labels)), count, unjudged(), sites.known)


async def replay(
    cluster: Cluster,
    settings: AlarmSettings,
    streams: Sequence[str],
    *,
    since: datetime | None = None,
    before: Mapping[StreamPartition, int] | None = None,
    retirements: Iterable[Retirement] = (),
    words: WordsSeen | None = None,
) -> Replay:
    """Read the events since a time, or else the most recent ones. With `before`, leave out those from these offsets on.

    Raises:
        TidegateError: the core does not answer, or refuses.
    """
    engine, sites = new_engine(cluster, settings)
    engine.retire(retirements)
    engine.words = WordsSeen() if since else words
    await sites.read_labels()
    starts = {} if since else await _recent_offsets(cluster, streams, before or {})
    count, feed = 0, ReportFeed(sites)
    async with cluster.consumer(
        *streams,
        start=since or "earliest",
        on_assign=lambda _: starts,
        until_end=True,
        sparkplug=settings.may_match_sparkplug,
        completeness=feed,
    ) as consumer:
        await feed.wait_for_end()
        sites.drop_removed()
        async for batch in consumer.batches():
            events = batch
            if before is not None:
                events = [
                    one for one in batch if one.offset < before.get(StreamPartition(one.stream, one.partition), 0)
                ]
            elif since is not None:
                events = _received_since(batch, since)
            engine.take(events, wall_ms())
            count += len(events)
        if before is None:
            sites.advance(await consumer.complete_up_to())
        return Replay(engine, count, consumer.next_offsets, consumer.checkpoints, sites)


def _received_since(events: Sequence[Event], since: datetime) -> list[Event]:
    since_ms = 1000 * since.timestamp()
    return [one for one in events if (one.receive_time_ms or 0) - (one.clock_offset_ms or 0) >= since_ms]


async def _recent_offsets(
    cluster: Cluster, streams: Sequence[str], before: Mapping[StreamPartition, int]
) -> dict[StreamPartition, int]:
    starts, ends, jumps = await read_spans(cluster.admin, await cluster.partitions(streams))
    filled = {one: min(end, before.get(one, end)) for one, end in ends.items() if end > starts.get(one, end)}
    return {
        one: max(starts[one], offset_before(jumps[one], end, RECENT_EVENTS_MAX // len(filled)))
        for one, end in filled.items()
    }

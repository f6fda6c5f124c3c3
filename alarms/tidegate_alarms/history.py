"""Applies the rules to stored events, for `tidegate alarms try` and to learn the sensors' last values."""

import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import aclosing
from datetime import datetime
from math import inf
from typing import Final, NamedTuple

import structlog

from tidegate import Event, StreamPartition
from tidegate.kafka_admin.jumps import read_spans
from tidegate.watermarks.report_feed import ReportFeed
from tidegate_admin.cluster.stream_selection import StreamSelection
from tidegate_admin.observe.state.reports import decode_loss
from tidegate_admin.observe.state.resends import net_losses
from tidegate_admin.units import number_of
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
from tidegate_wire.uplink.event import LOSS_STREAM

RECENT_EVENTS_MAX: Final = 1_000_000
PROGRESS_WAIT_S: Final = 30.0
_ASK_AGAIN_S: Final = 6.0
_UNCONFIRMED: Final = "it has not confirmed that all of its events have arrived"

_log = structlog.get_logger()


class Replay(NamedTuple):
    """The engine after the stored events, their number, and where they ended."""

    engine: Engine
    events: int
    offsets: dict[StreamPartition, int]
    checkpoints: dict[StreamPartition, str]
    sites: Sites
    firsts: dict[StreamPartition, Event]
    """With `since`, the first event that was read from each partition."""
    missed: int
    """How many events were damaged, or expired while they were being read."""


class Unjudged(NamedTuple):
    """A period in which a site, or all sites, may have had further alarms."""

    site: str
    from_ms: int
    to_ms: int
    why: str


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
        engine, count, _, checkpoints, sites, firsts, missed = await replay(cluster, settings, streams, since=since)
        covered = [
            site
            for site in sorted(sites.known)
            if any(rule.has_site(site, sites.labels.get(site, {})) for rule in settings.alarm)
        ]

        def unconfirmed() -> list[Unjudged]:
            judged_ms = {site: max(since_ms, sites.complete_ms.get(site, 0)) for site in covered}
            return [
                Unjudged(site, ms, until_ms, _UNCONFIRMED if sites.is_online(site) else "it is offline")
                for site, ms in judged_ms.items()
                if ms < until_ms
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
                awaited = [one.site for one in unconfirmed() if sites.is_online(one.site)]
                if not awaited or time.monotonic() > end_s:
                    break
                if time.monotonic() > ask_at_s:
                    await sites.ask(awaited, wall_ms())
                    ask_at_s = time.monotonic() + _ASK_AGAIN_S
            missed += consumer.expired_events + consumer.skipped_events
        engine.finish_uploads()
        unjudged = await _expired(cluster, firsts, since_ms) + await _lost(cluster, streams, covered, since)
        if missed:
            unjudged.append(Unjudged("", since_ms, until_ms, f"{number_of(missed, 'events')} could not be read"))
        return Trial(
            Table(engine, Routing(settings.notify, sites.labels)), count, unjudged + unconfirmed(), sites.known
        )


async def _expired(cluster: Cluster, firsts: Mapping[StreamPartition, Event], since_ms: int) -> list[Unjudged]:
    """Return the period before the oldest events of the streams, if retention has deleted those before them."""
    starts, _, _ = await read_spans(cluster.admin, list(firsts))
    oldest = (event for one, event in firsts.items() if 0 < starts.get(one, 0) >= event.offset)
    kept_ms = max((one.receive_time_ms or one.event_time_ms for one in oldest), default=0)
    return [Unjudged("", since_ms, kept_ms, "those events have expired")] if since_ms < kept_ms else []


async def _lost(cluster: Cluster, streams: Sequence[str], sites: Sequence[str], since: datetime) -> list[Unjudged]:
    """Return for each site the period in which it has lost events, as when its buffer was full."""
    if not await cluster.partitions([LOSS_STREAM]):
        return []
    async with cluster.consumer(LOSS_STREAM, start=since, until_end=True) as consumer:
        records = [decode_loss(event.payload, event.event_time_ms) async for event in consumer]
    losses, since_ms = net_losses(filter(None, records)), round(1000 * since.timestamp())
    return [
        Unjudged(
            site,
            max(since_ms, min(one.from_ms or since_ms for one in own)),
            max(one.to_ms or one.at_ms for one in own),
            f"it has lost {number_of(sum(one.count for one in own), 'events')}",
        )
        for site in sites
        if (
            own := [
                one for one in losses if one.edge == site and one.stream in streams and (one.to_ms or inf) > since_ms
            ]
        )
    ]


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
    count, feed, firsts = 0, ReportFeed(sites), dict[StreamPartition, Event]()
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
            if since is not None:
                firsts = {StreamPartition(one.stream, one.partition): one for one in reversed(batch)} | firsts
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
        missed = consumer.expired_events + consumer.skipped_events
        return Replay(engine, count, consumer.next_offsets, consumer.checkpoints, sites, firsts, missed)


def _received_since(events: Sequence[Event], since: datetime) -> list[Event]:
    since_ms = 1000 * since.timestamp()
    return [one for one in events if (one.receive_time_ms or 0) - (one.clock_offset_ms or 0) >= since_ms]


async def _recent_offsets(
    cluster: Cluster, streams: Sequence[str], before: Mapping[StreamPartition, int]
) -> dict[StreamPartition, int]:
    starts, ends, jumps = await read_spans(cluster.admin, await cluster.partitions(streams))
    filled = {one: min(end, before.get(one, end)) for one, end in ends.items() if end > starts.get(one, end)}
    recent = {
        one: max(starts[one], offset_before(jumps[one], end, RECENT_EVENTS_MAX // len(filled)))
        for one, end in filled.items()
    }
    if any(offset > starts[one] for one, offset in recent.items()):
        effect = "a new rule knows a sensor that has sent none of them only from its next message"
        _log.info("alarms_reading_recent_events", events_max=RECENT_EVENTS_MAX, effect=effect)
    return recent

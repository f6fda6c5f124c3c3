"""Reads the events, applies the rules, and writes the alarms to the journal."""

import asyncio
import time
import zlib
from collections.abc import Collection, Iterator, Mapping
from contextlib import aclosing, suppress
from itertools import count
from typing import Final

from tidegate import Consumer, ConsumerLimits, StreamPartition
from tidegate.alarms import NOT_WATCHED_NOTICE, STATUS_RULE
from tidegate.errors import TidegateError
from tidegate.kafka_admin.jumps import read_bounds
from tidegate.mapping_store import read_mappings
from tidegate.sink_report import SinkNotice
from tidegate.watermarks.report_feed import ReportFeed
from tidegate_admin.cluster.stream_selection import StreamSelection
from tidegate_admin.observe.state.followed_edges import FollowedEdges
from tidegate_alarms.cluster import Cluster, wall_ms
from tidegate_alarms.delivery.routing import Routing
from tidegate_alarms.episodes import Change, alarm_id
from tidegate_alarms.health import LAG_S_MAX, Lag
from tidegate_alarms.history import new_engine, replay
from tidegate_alarms.journal import Journal
from tidegate_alarms.notices import about_destinations, about_outages, about_rules, for_status
from tidegate_alarms.outcomes import Table
from tidegate_alarms.plan import TEXT_CHARS_MAX
from tidegate_alarms.problems import STALLED, Problem
from tidegate_alarms.reconciliation import awaited_progress, closures, reopenings
from tidegate_alarms.settings import AlarmSettings
from tidegate_alarms.severities import rated
from tidegate_alarms.snapshot import Snapshot, decode_snapshot
from tidegate_alarms.stored_state import SNAPSHOT_KEY, whole_in
from tidegate_alarms.table_requests import answer
from tidegate_values.sensors import Doubt

TICK_S: Final = 1.0
SNAPSHOT_S_MIN: Final = 10.0
SNAPSHOT_BYTES_PER_S: Final = 5_000
"""A large snapshot is saved less often, and a new active instance then reads more events again."""
LIMITS: Final = ConsumerLimits(partition_fetch_bytes_max=1024 * 1024)
_DOUBTS_MAX: Final = 100


class Evaluation:
    """The rules' part of the active instance."""

    def __init__(self, cluster: Cluster, settings: AlarmSettings, journal: Journal) -> None:
        self.engine, self._sites = new_engine(cluster, settings)
        self.engine.edited_ms = wall_ms()
        self.edges = FollowedEdges()
        self.offline: Collection[str] = ()
        """The sites that `tidegate status` does not find online."""
        self.unreported = {alarm.site for alarm in journal.open.values() if alarm.site}
        """The sites that may exist without a report in the core, such as one that has joined after a backup."""
        self.events = 0
        self.working = asyncio.Event()
        """It is set once the rules are being applied."""
        self._cluster, self._settings, self._journal = cluster, settings, journal
        self._routing = Routing(settings.notify, self._sites.labels)
        self._digest = ""
        self._offsets: dict[StreamPartition, int] = {}
        self._checkpoints: dict[StreamPartition, str] = {}
        self._consumer: Consumer | None = None
        self._save_at_s = 0.0
        self._saved = asyncio.Event()
        self._lag = Lag()
        self._missed_events, self._has_lost_state = 0, False

    @property
    def lag_s(self) -> float | None:
        """How far the rules are behind the events, or None while the instance is starting."""
        if not self.working.is_set():
            return None
        return self._lag.seconds(time.monotonic()) if self._settings.alarm else 0.0

    def table(self) -> Table:
        """Return the table of outcomes."""
        unheard = dict.fromkeys(self.offline, "its site is offline")
        for alarm in self._journal.open.values():
            if alarm.field == f"edge:{alarm.site} {STALLED}":
                unheard.setdefault(alarm.site, "its site does not confirm that its events have arrived")
        if self._routing.labels is not self._sites.labels:
            self._routing = Routing(self._settings.notify, self._sites.labels)
        return Table(
            self.engine, self._routing, unheard, [one for one in self._journal.mutes if one.until_ms > wall_ms()]
        )

    def offline_ms(self, site: str) -> int | None:
        """Return how long a site may be offline, if the settings say so."""
        return self._settings.offline_ms(site, self._sites.labels.get(site, {}))

    def notices(self) -> list[SinkNotice]:
        """Return what `tidegate status` shows of the table."""
        found = for_status(self.table(), self._journal.open.values())
        return [SinkNotice(NOT_WATCHED_NOTICE, "", kind, text) for kind, text in found.items()]

    async def run(self) -> None:
        """Work until cancelled. Raises `TidegateError`."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._share_table())
            await self._apply_rules()

    async def _share_table(self) -> None:
        """Answer the commands that ask for the table, and keep the open alarms current."""
        await self.working.wait()
        for tick in count():
            if self.lag_s is not None:  # otherwise it has not read the events from before its start
                await answer(self._journal, self.table())
            if tick % 5 == 0:
                await self._sites.read_labels()
                await self._journal.refresh(self.table().news(self._journal.open.values()))
            await asyncio.sleep(TICK_S)

    async def _apply_rules(self) -> None:
        if not self._settings.alarm:  # then it reads no events, and asks no site for its progress
            await self._sites.read_labels()
            await self._reconcile()
            await self._journal.store_whole(SNAPSHOT_KEY, b"")
            self.working.set()
            return
        async with aclosing(StreamSelection(self._settings)) as streams:
            await streams.update()
            await self._resume(streams.names)
            while True:
                feed = ReportFeed(self._sites, self.edges)
                with self.edges.following(feed):
                    await self._consume(streams, feed)
                await streams.update()
                if self.engine.needs_replay:
                    await self._replay(streams.names, self._offsets)

    async def save_now(self) -> None:
        """Wait for a snapshot of the next tick. After a move to another cluster, no event can be read again."""
        if self._consumer is not None:
            self._save_at_s = 0.0
            self._saved.clear()
            await self._saved.wait()

    def problems(self) -> Iterator[Problem]:
        """Yield the reasons why some sensors are not watched."""
        if self._consumer is None:
            return
        table = self.table()
        notices = {one.field: one for one in self._journal.open.values() if one.rule == STATUS_RULE and not one.topic}
        yield from about_rules(table, notices, notices.values())
        yield from about_destinations(table, self._sites.known)
        yield from about_outages(self._settings.offline, table, self._sites.known)
        if (lag_s := self.lag_s) is not None and lag_s <= LAG_S_MAX:  # otherwise no site is to blame
            yield from self._sites.stalls(wall_ms())
        for site in self.engine.full_sites:
            text, rules = f"Some sensors of {site} are not watched.", self.engine.rules_at(site)
            hint = "Raise series_max, or narrow the rules' topics and fields."
            yield Problem(f"alarms:{site} too many series", text, site, rules=rules, hint=hint)
        doubted: dict[tuple[str, str], tuple[str, Doubt]] = {}
        for site, topic, doubt in self.engine.doubts(recent_only=True):  # one mapping settles a topic at all sites
            if doubt.kind not in {"clock", "quality"}:  # the rules allow for the first, and report the second
                doubted.setdefault((topic, doubt.kind), (site, doubt))
        for (topic, kind), (site, doubt) in sorted(doubted.items())[:_DOUBTS_MAX]:
            yield Problem(
                f"alarms:{topic[:TEXT_CHARS_MAX]} {kind}",
                doubt.about(site, topic),
                site,
                rules=self.engine.rules_of(site, topic),
            )
        if (mappings := self._consumer.mappings) and mappings.unknown:
            text = f"No rule judges the topics {', '.join(mappings.unknown)[:TEXT_CHARS_MAX]}"
            yield Problem("alarms: mappings", f"{text}, because {self._consumer.mappings_problem}.")
        hint, rules = "Alarms may be missing. Restart the service to dismiss this.", self.engine.rules_at()
        if self._missed_events:
            text = f"The alarm service has not judged {self._missed_events:,} expired or damaged events."
            yield Problem("alarms: missed events", text, rules=rules, hint=hint, has_lasted=True)
        if self._has_lost_state:
            text = "The alarm service could not read its saved state, and has not judged the time since its last run."
            yield Problem("alarms: lost state", text, rules=rules, hint=hint, has_lasted=True)

    async def _resume(self, streams: tuple[str, ...]) -> None:
        """Load the snapshot. New rules learn their sensors from recent events, and raise only what is still wrong."""
        await self._sites.read_labels()
        self.engine.retire(self._journal.retirements)
        with suppress(TidegateError):  # the consumer reports that
            self.engine.use(await read_mappings(self._cluster.core, self._cluster.login) or None)
        content = whole_in(self._journal.state, SNAPSHOT_KEY)
        if saved := await asyncio.to_thread(decode_snapshot, content):
            await asyncio.to_thread(self.engine.load, saved.sites)  # it takes seconds, and must delay no request
            self._offsets = {partition: offset for partition, offset, _ in saved.positions}
            self._checkpoints = {partition: checkpoint for partition, _, checkpoint in saved.positions}
        self._digest, self._has_lost_state = self._digest_of_rules(), bool(content and not saved)
        if saved is None or saved.rules != self._digest:
            await self._replay(streams, self._offsets if saved else None)
        else:
            self._raise_all()

    async def _replay(self, streams: tuple[str, ...], before: Mapping[StreamPartition, int] | None) -> None:
        self.engine.needs_replay, self._digest = False, self._digest_of_rules()
        recent = await replay(
            self._cluster, self._settings, streams, before=before, retirements=self._journal.retirements
        )
        recent.engine.conclude()
        for name, state in recent.engine.state().items():
            self.engine.load({name: state})
            await asyncio.sleep(0)
        if before is None:
            self._offsets, self._checkpoints = recent.offsets, recent.checkpoints
        self._save_at_s = 0.0  # a successor would replay other events, and give these alarms other ids
        self._raise_all()

    def _digest_of_rules(self) -> str:
        rules = [rule.model_dump() for rule in self._settings.alarm]
        return alarm_id(self._settings.stream, rules, self.engine.choice_by_labels())

    def _raise_all(self) -> None:
        raised = (alarm for series in self.engine.troubled() for alarm in series.raised())
        self.engine.changes += [Change(alarm, alarm.raised_ms) for alarm in raised]

    async def _consume(self, streams: StreamSelection, feed: ReportFeed) -> None:
        """Return when a stream is created or deleted, or a site has got more rules."""
        async with self._cluster.consumer(
            *streams.names,
            on_assign=lambda assigned: {one: self._checkpoints[one] for one in assigned if one in self._checkpoints},
            completeness=feed,
            sparkplug=self._settings.may_match_sparkplug,
            limits=LIMITS,
        ) as consumer:
            self._consumer, tick_at_s, ticks = consumer, 0.0, 0
            await feed.wait_for_end()  # a site whose report is unread would seem to have been removed
            async for events in consumer.batches(yield_empty=True):
                await self._sites.prepare_for(events)
                self.engine.take(events, wall_ms())
                self.events += len(events)
                await asyncio.sleep(0)  # a backlog must not starve the other tasks
                if time.monotonic() < tick_at_s:
                    continue
                self._sites.advance(await consumer.complete_up_to())
                feed.check()
                self._missed_events += sum(one.last_offset - one.first_offset + 1 for one in consumer.take_gaps())
                self.engine.retire(self._journal.retirements)
                await self._publish()
                if (ticks := ticks + 1) % 5 == 0 or self.engine.dropped:
                    await self._reconcile()
                await self._save(consumer)
                partitions = [one for one in self._offsets if one.stream in streams.names]
                _, ends = await read_bounds(self._cluster.admin, partitions)
                self._lag.note(self._offsets, ends, time.monotonic())
                self.working.set()
                await self._ask_sites()
                if ticks % 5 == 0 and (self.engine.needs_replay or await streams.find() != streams.names):
                    return
                tick_at_s = time.monotonic() + TICK_S

    async def _ask_sites(self) -> None:
        if (lag_s := self.lag_s) is not None:
            now_ms = wall_ms()
            await self._sites.ask(self._sites.requests.due(now_ms, round(1000 * lag_s)), now_ms)

    async def _publish(self) -> None:
        changes, self.engine.changes, now_ms = self.engine.changes, [], wall_ms()
        await self._journal.publish(rated(self._sites.record_of(one, now_ms), self.engine.by_name) for one in changes)

    async def _save(self, consumer: Consumer) -> None:
        """All changes must be in the journal, because the events before a snapshot are not read again."""
        self._offsets |= consumer.next_offsets
        self._checkpoints |= consumer.checkpoints
        if time.monotonic() >= self._save_at_s:
            if not self.engine.needs_replay:  # a site may have lost a label, and may get it back before the next start
                self._digest = self._digest_of_rules()
            positions = [(one, self._offsets[one], text) for one, text in self._checkpoints.items()]
            text = Snapshot(1, self._digest, positions, self.engine.state()).to_json()
            content = await asyncio.to_thread(zlib.compress, text, 3)
            await self._journal.store_whole(SNAPSHOT_KEY, content)
            self._save_at_s = time.monotonic() + max(SNAPSHOT_S_MIN, len(content) / SNAPSHOT_BYTES_PER_S)
            self._saved.set()

    async def _reconcile(self) -> None:
        ledger, sites = self._journal.ledger, self._sites
        if self.lag_s is not None and (reopened := list(reopenings(self.engine, ledger, sites.known))):
            self.engine.changes += reopened
            self._save_at_s = 0.0
            await self._publish()
        await self._journal.publish(closures(self.engine, ledger, sites.known | self.unreported, sites.complete_ms))
        sites.requests.want(awaited_progress(self.engine, ledger))

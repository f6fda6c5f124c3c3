"""Runs the alarm service.

All instances join one consumer group on a stream with one partition. The member that is assigned it is active, and
the others stand by. Whatever goes wrong, an instance leaves the group and starts again from what the cluster has.
"""

import asyncio
import time
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import cache, partial
from typing import Final

import structlog

from tidegate import Consumer, StreamPartition
from tidegate.alarms import ALARMS_GROUP, ALARMS_STREAM, Alarm
from tidegate.errors import CommitRefusedError, TidegateError
from tidegate.kafka_admin import RequestRefused
from tidegate.kafka_admin.requests import committed_request, read_committed
from tidegate.sink_report import PROBLEM_LENGTH_MAX, SinkNotice, SinkReport
from tidegate_alarms import metrics
from tidegate_alarms.cluster import Cluster, wall_ms
from tidegate_alarms.delivery.notice_file import own_folder
from tidegate_alarms.evaluation import Evaluation
from tidegate_alarms.findings import watch_status
from tidegate_alarms.health import Health, add_notice
from tidegate_alarms.heartbeat import Heartbeat
from tidegate_alarms.journal import Journal, create_streams
from tidegate_alarms.local_copy import LocalCopy
from tidegate_alarms.notifier import Notifier, is_somebody_told, notifiers_of, resumed
from tidegate_alarms.problems import Problems
from tidegate_alarms.restore_notice import RestoreNotice
from tidegate_alarms.setting_types import duration_ms
from tidegate_alarms.settings import AlarmSettings
from tidegate_alarms.stored_state import StoredState
from tidegate_runtime.observability.metric import Readiness, Reading
from tidegate_runtime.observability.serving import observable
from tidegate_runtime.readiness import announce_ready
from tidegate_runtime.tasks import spawn_awaited
from tidegate_runtime.tls.identity import certificate_expiries

STOP_S: Final = 5.0
RETRY_S: Final = 2.0
REPORT_S: Final = 10.0
STANDBY_CHECK_S: Final = 2.0
_TICK_S: Final = 0.2
_DISPLACED: Final = "this machine is overloaded, or another instance has taken over"
_LEASE: Final = StreamPartition(ALARMS_STREAM, 0)
_GROUP_OPTIONS: Final = {"client.id": ALARMS_GROUP, "session.timeout.ms": 10_000, "heartbeat.interval.ms": 1_000}

_log = structlog.get_logger()


async def run(settings: AlarmSettings) -> None:
    """Work until cancelled."""
    service = Service(settings)
    running = spawn_awaited(service.run())
    try:
        await asyncio.shield(running)
    except asyncio.CancelledError:
        with suppress(TimeoutError):
            await asyncio.wait_for(service.save_now(), STOP_S)
        while running.cancel():  # a task group drops a cancellation that coincides with an error
            await asyncio.wait([running], timeout=STOP_S)
        raise


class Service:
    """One instance. It is also what the metrics endpoint observes."""

    part = "alarms"

    def __init__(self, settings: AlarmSettings) -> None:
        self._settings, self._cluster = settings, Cluster(settings)
        folder = own_folder(self._cluster.core)
        self._notifiers = notifiers_of(settings.notify, settings.zone, folder)
        self._problems = Problems(duration_ms(settings.status_after))
        self._active: tuple[Journal, Evaluation] | None = None
        self._copy, self._stored, self._report_ms = LocalCopy(folder), StoredState(self._cluster.admin), 0
        unended = [notice for one in self._notifiers for notice in one.unended]
        self._health = Health(duration_ms(settings.status_after), wall_ms(), unended)
        self._notices = {one: deque[Alarm]() for one in self._notifiers}
        self._heartbeat = Heartbeat(settings.heartbeat_url.get_secret_value()) if settings.heartbeat_url else None

    async def run(self) -> None:
        """Work until cancelled."""
        async with (
            observable(self, self._settings.metrics_listen) as metrics_at,
            self._cluster.admin,
            asyncio.TaskGroup() as tasks,
        ):
            announce = cache(partial(announce_ready, self._settings.ready_file, listen=None, metrics=metrics_at))
            tasks.create_task(self._watch_health(announce))
            if self._heartbeat:
                interval_s = duration_ms(self._settings.heartbeat_interval) / 1000
                tasks.create_task(self._heartbeat.run(interval_s, self._is_well))
            for notifier in self._notifiers:
                tasks.create_task(self._report_failures(notifier))
            while True:
                try:
                    await self._take_part()
                except* TidegateError as errors:
                    self._note_failure(errors)
                self._active = None
                await asyncio.sleep(RETRY_S)

    async def save_now(self) -> None:
        """Save the rules' state, if this instance is the active one."""
        if self._active:
            await self._active[1].save_now()

    async def _take_part(self) -> None:
        await create_streams(self._cluster.admin)
        member = self._cluster.consumer(
            ALARMS_STREAM,
            group=ALARMS_GROUP,
            start="latest",
            auto_commit=True,
            on_revoke=self._step_down,
            on_rewind=self._step_down,
            client_options=_GROUP_OPTIONS,
        )
        async with member, asyncio.TaskGroup() as tasks:
            is_active, due_s, reported = False, 0.0, self._health.problem
            async for _ in member.batches(wait_s=_TICK_S, yield_empty=True):
                if not is_active and (is_active := _LEASE in member.next_offsets):
                    tasks.create_task(self._lead(tasks, partial(self._confirm_active, member)))
                    due_s = time.monotonic() + REPORT_S
                if is_active:
                    self._health.note_lag(self._active[1].lag_s if self._active else None, wall_ms())
                    if time.monotonic() > due_s or (reported and not self._health.problem):
                        await self._confirm_active(member)
                        due_s = time.monotonic() + REPORT_S
                    reported = self._health.problem
                elif time.monotonic() > due_s:
                    await self._check_active_instance()
                    due_s = time.monotonic() + STANDBY_CHECK_S

    async def _check_active_instance(self) -> None:
        """A member without the partition may also be one that the group can't admit."""
        with suppress(RequestRefused):  # the group has no coordinator now, so the evidence runs out
            response = await self._cluster.admin.call_coordinator(ALARMS_GROUP, committed_request(ALARMS_GROUP))
            read_committed(response, ALARMS_GROUP)
            texts = (part.metadata or "" for topic in response.topics or () for part in topic.partitions)
            self._health.note_group_report(report := SinkReport.decode(next(texts, "")), wall_ms())
            if report:
                await self._copy_outboxes(report)

    async def _copy_outboxes(self, report: SinkReport) -> None:
        """Keep a standby's copy current, because it may be the instance that is active after a restore.

        A restored core has an older report. A newer one without a problem is from an instance that has repaired it.
        """
        before_ms, self._report_ms = self._report_ms, report.time_ms
        if self._health.role == "standby" and 0 < before_ms < report.time_ms and not report.problem:
            await self._stored.read_on()
            await self._copy.replace(await self._cluster.read_id(), self._stored.values)

    async def _lead(self, tasks: asyncio.TaskGroup, confirm_active: Callable[[], Awaitable[None]]) -> None:
        cluster, journal = self._cluster, Journal(self._cluster, confirm_active, self._copy)
        _log.info("alarms_active", rules=len(self._settings.alarm), destinations=len(self._notifiers))
        await journal.load()
        tasks.create_task(journal.follow(self._settings.time_zone))
        for work in await resumed(self._notifiers, cluster, journal, {one.name: one for one in self._settings.alarm}):
            tasks.create_task(work)
        evaluation = Evaluation(cluster, self._settings, journal)
        self._active = journal, evaluation
        tasks.create_task(evaluation.run())
        await evaluation.working.wait()  # otherwise the alarms about its own problems would clear
        restore = RestoreNotice(duration_ms(self._settings.status_after))
        await watch_status(cluster, journal, self._problems, restore, evaluation)

    async def _confirm_active(self, member: Consumer) -> None:
        """Store the report that `tidegate status` reads. The group refuses it from a member that it has replaced."""
        failing = [(one.name, one.failure) for one in self._notifiers if one.failure]
        if self._heartbeat and self._heartbeat.failure:
            failing.append((self._heartbeat.name, self._heartbeat.failure))
        unwatched = self._active[1].notices() if self._active else []
        report = SinkReport(
            sink="alarms",
            time_ms=wall_ms(),
            stuck_since_ms=self._health.failing_since_ms,
            problem=self._health.problem[:PROBLEM_LENGTH_MAX],
            certificates=certificate_expiries(),
            notices=(*(SinkNotice(name, "", "", failure) for name, failure in failing), *unwatched),
        )
        self._health.note_own_report(report)
        if not await member.annotate(report.encode()):
            raise CommitRefusedError(_DISPLACED)

    def _step_down(self, _partitions: object) -> None:
        if self._active:
            raise CommitRefusedError(f"{_DISPLACED}, or the core was restored")

    async def _watch_health(self, announce: Callable[[], None]) -> None:
        """This task never waits for the core, so it also notices a request that hangs."""
        health = self._health
        logged = health.role, health.problem
        while True:
            if notice := health.update(wall_ms()):
                for waiting in self._notices.values():
                    add_notice(waiting, notice)
            if logged != (health.role, health.problem):
                logged = health.role, health.problem
                if health.role:
                    _log.info("alarms_ready", role=health.role)
                    announce()
                elif health.failing_since_ms:
                    _log.warning("alarms_interrupted", reason=health.problem)
            await asyncio.sleep(_TICK_S)

    def _note_failure(self, error: Exception) -> None:
        while isinstance(error, ExceptionGroup):  # the tasks have groups of their own
            error = error.exceptions[0]
        self._health.note_failure("; ".join(filter(None, [str(error), getattr(error, "hint", "")])), wall_ms())

    async def _report_failures(self, notifier: Notifier) -> None:
        """Notify a destination directly, because nothing reaches the journal while the core is down."""
        while True:
            while self._notices[notifier]:
                await notifier.send([self._notices[notifier].popleft()])
            # While the service recovers, a raise that an earlier process has left unsent waits for its clear.
            if self._health.failing_since_ms or not self._health.notices:
                await notifier.send([])  # an Alertmanager that has restarted needs an open notice again
            await asyncio.sleep(1.0)

    def _is_well(self) -> bool:
        """Whether this instance applies the rules, and its alarms reach somebody."""
        return self._health.role == "active" and not self._health.notices and is_somebody_told(self._notifiers)

    async def read(self) -> Sequence[Reading]:
        """The current metrics."""
        journal, evaluation = self._active or (None, None)
        return [
            metrics.ACTIVE.of(int(journal is not None)),
            metrics.OPEN.by(Counter(alarm.rule for alarm in journal.open.values()) if journal else {}),
            metrics.SERIES.of(evaluation.engine.series_count if evaluation else 0),
            metrics.EVENTS.of(evaluation.events if evaluation else 0),
            metrics.SENT.of(sum(one.sent for one in self._notifiers)),
            metrics.FAILING.of(sum(bool(one.failure) for one in self._notifiers)),
        ]

    async def readiness(self) -> Readiness:
        """An instance is ready while it applies the rules, or has evidence that another one does."""
        return Readiness(missing=(self._health.problem,) if self._health.problem else ())

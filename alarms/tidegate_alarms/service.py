"""Runs the alarm service.

All instances join one consumer group on a stream with one partition. The member that is assigned it is active, and
the others stand by. Whatever goes wrong, an instance leaves the group and starts again from what the cluster has.
"""

from __future__ import annotations

import asyncio
import gc
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import cache, partial
from typing import Final
from zoneinfo import ZoneInfo

import structlog

from tidegate import Consumer, StreamPartition
from tidegate.alarms import ALARMS_GROUP, ALARMS_STREAM, Alarm
from tidegate.errors import CommitRefusedError, TidegateError, UnreachableError
from tidegate.sink_report import PROBLEM_LENGTH_MAX, SinkNotice, SinkReport
from tidegate_alarms import metrics
from tidegate_alarms.cluster import Cluster, wall_ms
from tidegate_alarms.evaluation import Evaluation
from tidegate_alarms.findings import Problem, Problems, watch_status
from tidegate_alarms.journal import Journal, create_streams
from tidegate_alarms.notifier import Notifier, notifiers_of, start_notifiers
from tidegate_alarms.rules import duration_ms
from tidegate_alarms.settings import AlarmSettings
from tidegate_runtime.observability.metric import Readiness, Reading
from tidegate_runtime.observability.serving import observable
from tidegate_runtime.readiness import announce_ready
from tidegate_runtime.tasks import spawn_awaited
from tidegate_runtime.tls.identity import certificate_expiries

STOP_S: Final = 5.0
RETRY_S: Final = 2.0
REPORT_S: Final = 10.0
STALLED_S: Final = 30
_LEASE: Final = StreamPartition(ALARMS_STREAM, 0)
_GROUP_OPTIONS: Final = {"client.id": ALARMS_GROUP, "session.timeout.ms": 10_000, "heartbeat.interval.ms": 1_000}

_log = structlog.get_logger()


async def run(settings: AlarmSettings) -> None:
    """Work until cancelled."""
    gc.set_threshold(100_000)  # with Python's default, the collector would search all series again and again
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
        self._notifiers = notifiers_of(settings.notify, ZoneInfo(settings.time_zone))
        self._problems = Problems(duration_ms(settings.status_after))
        self._active: tuple[Journal, Evaluation] | None = None
        self._was_open: dict[str, Alarm] = {}
        self._failure = "it is starting"
        self._failed_ms: int | None = None
        self._waited_s = 0

    async def run(self) -> None:
        """Work until cancelled."""
        async with (
            observable(self, self._settings.metrics_listen) as metrics_at,
            self._cluster.admin,
            asyncio.TaskGroup() as tasks,
        ):
            announce = cache(partial(announce_ready, self._settings.ready_file, listen=None, metrics=metrics_at))
            tasks.create_task(self._watch_for_stalls())
            for notifier in self._notifiers:
                tasks.create_task(self._report_failures(notifier))
            while True:
                try:
                    await self._take_part(announce)
                except* TidegateError as errors:
                    self._note_failure(errors.exceptions[0])
                self._active = None
                await asyncio.sleep(RETRY_S)

    async def save_now(self) -> None:
        """Save the rules' state, if this instance is the active one."""
        if self._active:
            await self._active[1].save_now()

    async def _take_part(self, announce: Callable[[], None]) -> None:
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
            is_active, report_at_s = False, time.monotonic() + REPORT_S
            async for _ in member.batches(wait_s=0.2, yield_empty=True):
                self._waited_s = 0
                if not is_active and (is_active := _LEASE in member.next_offsets):
                    tasks.create_task(self._lead(tasks, partial(self._confirm_active, member)))
                is_due = time.monotonic() > report_at_s
                if is_due:
                    await (self._confirm_active(member) if is_active else self._cluster.admin.describe_cluster())
                    report_at_s = time.monotonic() + REPORT_S
                if self._failure and (self._active and self._active[1].working.is_set() if is_active else is_due):
                    self._failure, self._failed_ms = "", None
                    _log.info("alarms_ready", role="active" if is_active else "standby")
                    self._was_open = self._was_open if is_active else {}
                    announce()

    async def _lead(self, tasks: asyncio.TaskGroup, confirm_active: Callable[[], Awaitable[None]]) -> None:
        cluster, journal = self._cluster, Journal(self._cluster, confirm_active)
        _log.info("alarms_active", rules=len(self._settings.alarm), destinations=len(self._notifiers))
        await journal.load()
        tasks.create_task(journal.follow(self._settings.time_zone))
        await start_notifiers(self._notifiers, cluster, journal, tasks)
        evaluation = Evaluation(cluster, self._settings, journal)
        self._active = journal, evaluation
        await journal.publish(self._was_open.values())  # a restored core lacks some, which would never be cleared
        self._was_open = journal.open
        tasks.create_task(evaluation.run())
        await evaluation.working.wait()  # otherwise the alarms about its own problems would clear
        await watch_status(cluster, journal, self._problems, evaluation.problems)

    async def _confirm_active(self, member: Consumer) -> None:
        """Store the report that `tidegate status` reads. The group refuses it from a member that it has replaced."""
        problem = self._failure[:PROBLEM_LENGTH_MAX] if self._failed_ms else ""
        failing = [one for one in self._notifiers if one.failure]
        report = SinkReport(
            sink="alarms",
            time_ms=wall_ms(),
            stuck_since_ms=self._failed_ms,
            problem=problem,
            certificates=certificate_expiries(),
            notices=tuple(SinkNotice(one.name, "", "", one.failure) for one in failing),
        )
        if not await member.annotate(report.encode()):
            raise CommitRefusedError("another instance has taken over")

    def _step_down(self, _partitions: object) -> None:
        if self._active:
            raise CommitRefusedError("another instance has taken over, or the core was restored")

    async def _watch_for_stalls(self) -> None:
        """If the core dies during a commit, librdkafka raises no error, and waits until the core is back."""
        while True:
            await asyncio.sleep(1)
            self._waited_s += 1
            if self._waited_s > STALLED_S and not self._failed_ms:
                self._note_failure(UnreachableError(f"the core at {self._cluster.core} does not answer"))

    def _note_failure(self, error: Exception) -> None:
        failure = "; ".join(filter(None, [str(error), getattr(error, "hint", "")]))
        if failure != self._failure:
            _log.warning("alarms_interrupted", reason=failure)
        self._failure, self._failed_ms = failure, self._failed_ms or wall_ms()

    async def _report_failures(self, notifier: Notifier) -> None:
        """Notify a destination directly, because nothing reaches the journal while the core is down."""
        problems = Problems(duration_ms(self._settings.status_after))
        raised: list[Alarm] = []
        while True:
            text = f"The alarm service can't work, so no other alarm is sent ({self._failure})."
            found = [Problem("alarm service fails", text, since_ms=self._failed_ms)] if self._failed_ms else []
            for alarm in problems.update(found, raised, wall_ms(), lambda _: False):
                raised = [alarm] if alarm.state == "raised" else []
                await notifier.send([alarm])
            await asyncio.sleep(1.0)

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
        """An instance is ready while it applies the rules, or stands by."""
        return Readiness(missing=(self._failure,) if self._failure else ())

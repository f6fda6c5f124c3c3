"""Turns what `tidegate status` finds, and the service's own problems, into alarms of the rule `status`."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

from tidegate.alarms import STATUS_RULE, Alarm
from tidegate_admin.cluster.stream_catalog import read_returned
from tidegate_admin.install.containers.failure import setup_alerts
from tidegate_admin.observe.state.alarm_causes import SERVICE_STUCK
from tidegate_admin.observe.state.alerts import all_findings
from tidegate_admin.observe.state.disks.findings import doubtful_disks
from tidegate_admin.observe.state.disks.full import DISK_FULL, are_reports_refused
from tidegate_admin.observe.state.followed_edges import FollowedEdges
from tidegate_admin.observe.state.model import Alert, Health, LinkState, Snapshot
from tidegate_admin.observe.state.once import take_snapshot
from tidegate_admin.recovery.backup.report import backup_alerts
from tidegate_alarms.cluster import Cluster, wall_ms
from tidegate_alarms.engine import Engine
from tidegate_alarms.episodes import alarm_id
from tidegate_alarms.journal import Journal
from tidegate_runtime import causes
from tidegate_runtime.enrolment import NEEDS_SYNC

INTERVAL_S_MAX: Final = 30.0
_PAUSE_FACTOR: Final = 5
"""The status of a large fleet takes seconds to read, so it is read less often."""
_TEXT_CHARS_MAX: Final = 1000
_SENSORS_MAX: Final = 20
_SENSOR_CHARS_MAX: Final = 200
_RULES_MAX: Final = 100
RECONNECT_MS_MAX: Final = 300_000
"""The most time that sites get to reconnect after the bridges have started."""
_CONFIRM_MS_MAX: Final = 60_000
STALLED: Final = "progress stalled"
"""The kind of problem of an online site whose alarms can't be judged."""
_ABOUT_ROOM: Final = (causes.DISK_FILLS.kind, causes.SINK_PAUSED.kind, causes.PAUSE_OUTLASTS_RETENTION.kind, DISK_FULL)
_EXPLAIN_A_STALL: Final = (
    *(causes.DUPLICATE_ID, causes.HEARS_NO_BRIDGE, causes.DISK_FAILED, causes.BACKLOG, causes.STUCK_BATCH),
    *(causes.RESENDING, causes.CHECK_PENDING, causes.CHECK_UNKNOWN),
)


class Problem(NamedTuple):
    """Something that needs attention now."""

    key: str
    """It stays the same while the problem lasts."""
    text: str
    site: str = ""
    since_ms: int | None = None
    rules: tuple[str, ...] = ()
    """Those that are not being applied because of it."""
    hint: str = ""
    """What an operator should do. The alarm's text ends with it."""
    reachable_ms: int | None = None
    """Only for an outage, which counts from `since_ms`: since when the server has been there to connect to."""
    has_lasted: bool = False
    """Whether it is found only after it has lasted, so that it is raised at once."""
    is_urgent: bool = False
    """Whether it stops every site until an operator acts, so that a second look is enough."""


class Problems:
    """Raises a problem that has lasted, and clears it once it has been gone for a fifth of that time. No I/O."""

    def __init__(self, after_ms: int) -> None:
        self.interval_s = min(max(after_ms / 10_000, 1.0), INTERVAL_S_MAX)
        self._after_ms = after_ms
        self._seen_ms: dict[str, int] = {}
        self._gone_ms: dict[str, int] = {}

    def update(
        self, found: Iterable[Problem], raised: Iterable[Alarm], now_ms: int, is_hidden: Callable[[Alarm], bool]
    ) -> list[Alarm]:
        """Return the raises and clears. An alarm stays open while nobody can see whether its problem is gone."""
        problems = {one.key: one for one in found}
        alarms = {one.field: one for one in raised if one.rule == STATUS_RULE and not one.topic}
        self._seen_ms = {key: self._seen_ms.get(key, now_ms) for key in problems}
        gone = [key for key, alarm in alarms.items() if key not in problems and not is_hidden(alarm)]
        self._gone_ms = {key: self._gone_ms.get(key, now_ms) for key in gone}
        return [
            alarms[key].model_copy(update={"state": "cleared", "ended_ms": gone_ms})
            for key, gone_ms in self._gone_ms.items()
            if 5 * (now_ms - gone_ms) >= self._after_ms
        ] + [
            _raise(problem, self._seen_ms[key], now_ms)
            for key, problem in problems.items()
            if key not in alarms and now_ms >= self._due_ms(problem)
        ]

    def _due_ms(self, problem: Problem) -> int:
        """An old outage is watched briefly too, because the reports are out of date when the core has just started."""
        seen_ms, after_ms = self._seen_ms[problem.key], self._after_ms
        if problem.has_lasted:
            return seen_ms
        if problem.is_urgent:
            return seen_ms + min(after_ms, round(1000 * self.interval_s))
        if problem.since_ms is None or problem.reachable_ms is None:
            return seen_ms + after_ms
        confirmed_ms = seen_ms + min(after_ms // 5, _CONFIRM_MS_MAX)
        reconnected_ms = problem.reachable_ms + min(after_ms, RECONNECT_MS_MAX)
        return min(seen_ms + after_ms, max(problem.since_ms + after_ms, confirmed_ms, reconnected_ms))


def _raise(problem: Problem, seen_ms: int, now_ms: int) -> Alarm:
    hint = problem.hint[: _TEXT_CHARS_MAX // 2].strip()
    ending = hint and f" {hint}"
    return Alarm(
        id=alarm_id(STATUS_RULE, problem.key, now_ms),
        state="raised",
        rule=STATUS_RULE,
        text=problem.text[: _TEXT_CHARS_MAX - len(ending)] + ending,
        hint=hint,
        site=problem.site,
        field=problem.key,
        began_ms=min(problem.since_ms or now_ms, seen_ms),
        raised_ms=now_ms,
        unapplied_rules=problem.rules[:_RULES_MAX],
    )


async def watch_status(
    cluster: Cluster,
    journal: Journal,
    problems: Problems,
    own: Callable[[], Iterable[Problem]],
    engine: Engine,
    *,
    edges: FollowedEdges,
) -> None:
    """Work until cancelled. Raises `TidegateError`."""
    while True:
        began_s = time.process_time()
        snapshot = await take_snapshot(cluster.admin, core=cluster.core, login=cluster.login, followed=edges)
        alerts = [finding.as_alert(snapshot.now_ms) for finding in all_findings(snapshot)]
        alerts += (await read_returned(cluster.admin, snapshot.now_ms)).alerts
        alerts += setup_alerts(snapshot.now_ms) + backup_alerts(cluster.login, snapshot.now_ms)
        found = problems_in(snapshot, alerts, own())
        changes = problems.update(found, journal.open.values(), wall_ms(), _hidden_in(snapshot, alerts))
        await journal.publish(with_unwatched(alarm, engine) for alarm in changes)
        await asyncio.sleep(max(problems.interval_s, _PAUSE_FACTOR * (time.process_time() - began_s)))


def problems_in(snapshot: Snapshot, alerts: Sequence[Alert], own: Iterable[Problem]) -> list[Problem]:
    """Return each problem once. The service reports its own failure directly, and an alert may explain a stall."""
    starts_ms = [one.started_at_ms for one in snapshot.bridges if one.started_at_ms and one.health is not Health.DOWN]
    explained = {alert.subject for alert in alerts if alert.cause in _EXPLAIN_A_STALL}
    explained |= {f"edge:{edge.name}" for edge in snapshot.edges if not edge.online}
    duplicates = {f"{subject} {STALLED}" for subject in explained}
    out_of_date = {f"bridge:{bridge.name}" for bridge in snapshot.bridges if bridge.closed_because == NEEDS_SYNC}
    found = [
        _problem(alert, min(starts_ms, default=None), out_of_date) for alert in alerts if alert.kind != SERVICE_STUCK
    ]
    return found + [problem for problem in own if problem.key not in duplicates]


def with_unwatched(alarm: Alarm, engine: Engine) -> Alarm:
    """Add a site's sensors and rules to the raise of its outage, or of its stall. A bridge's concerns all rules."""
    if (
        alarm.state == "raised"
        and alarm.field.startswith("bridge:")
        and alarm.field.endswith((causes.NO_BRIDGE.kind, causes.BRIDGE_GONE.kind))
    ):
        return alarm.model_copy(update={"unapplied_rules": engine.rules_at()[:_RULES_MAX]})
    kind = alarm.field.removeprefix(f"edge:{alarm.site} ")
    if alarm.state != "raised" or kind not in (causes.OFFLINE.kind, causes.HEARS_NO_BRIDGE.kind, STALLED):
        return alarm
    sensors, rules = engine.watched(alarm.site)
    return alarm.model_copy(
        update={
            "unwatched_sensors": tuple(name[:_SENSOR_CHARS_MAX] for name in sensors[:_SENSORS_MAX]),
            "unwatched_count": len(sensors),
            "unapplied_rules": tuple(rules[:_RULES_MAX]),
        }
    )


def _problem(alert: Alert, bridges_started_ms: int | None, out_of_date: set[str]) -> Problem:
    """A site is often silent before it is known to be offline, and that is one outage.

    `out_of_date` has the bridges that refuse every site until an operator syncs the site list.
    """
    kind, reachable_ms = alert.kind, None
    if alert.cause in (causes.OFFLINE, causes.SILENT):
        kind, reachable_ms = causes.OFFLINE.kind, bridges_started_ms
    elif alert.cause in (causes.NO_BRIDGE, causes.BRIDGE_GONE):  # it stands for the outages of all its sites
        reachable_ms = alert.since_ms
    site = alert.subject.removeprefix("edge:") if alert.subject.startswith("edge:") else ""
    text = f"{alert.text.removesuffix('.')}."
    key, has_lasted = f"{alert.subject} {kind}", alert.kind in _ABOUT_ROOM
    is_urgent = alert.cause is causes.BRIDGE_CLOSED and alert.subject in out_of_date
    return Problem(
        key,
        text,
        site,
        alert.since_ms,
        hint=alert.hint,
        reachable_ms=reachable_ms,
        has_lasted=has_lasted,
        is_urgent=is_urgent,
    )


def _hidden_in(snapshot: Snapshot, alerts: Iterable[Alert]) -> Callable[[Alarm], bool]:
    """An unreadable source, such as `status:edges`, hides the problems of its subjects, such as `edge:plant-7`."""
    unread = {alert.subject for alert in alerts if alert.cause is causes.UNREADABLE}
    unheard = {edge.name for edge in snapshot.edges if not edge.online}
    is_lost = snapshot.link.state is LinkState.LOST or are_reports_refused(snapshot)
    doubtful = {f"{subject} {causes.DISK_FILLS.kind}" for subject in doubtful_disks(snapshot)}
    return lambda alarm: (
        is_lost
        or alarm.field in doubtful
        or alarm.site in unheard
        or f"status:{alarm.field.partition(':')[0]}s" in unread
    )

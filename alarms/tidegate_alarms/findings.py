"""Turns what `tidegate status` finds, and the service's own problems, into alarms of the rule `status`."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from tidegate.alarms import STATUS_RULE, Alarm
from tidegate_admin.cluster.stream_catalog import read_returned
from tidegate_admin.machine.backup.report import backup_alerts
from tidegate_admin.state.alerts import all_findings
from tidegate_admin.state.model import Alert, LinkState, Snapshot
from tidegate_admin.state.once import take_snapshot
from tidegate_alarms.cluster import Cluster, wall_ms
from tidegate_alarms.episodes import alarm_id
from tidegate_alarms.journal import Journal
from tidegate_runtime import causes

INTERVAL_S_MAX: Final = 30.0
_PAUSE_FACTOR: Final = 5
"""The status of a large fleet takes seconds to read, so it is read less often."""
_TEXT_CHARS_MAX: Final = 1000


class Problem(NamedTuple):
    """Something that needs attention now."""

    key: str
    """It stays the same while the problem lasts."""
    text: str
    site: str = ""
    since_ms: int | None = None
    rules: tuple[str, ...] = ()
    """Those that are not being applied because of it."""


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
            Alarm(
                id=alarm_id(STATUS_RULE, key, now_ms),
                state="raised",
                rule=STATUS_RULE,
                text=problem.text[:_TEXT_CHARS_MAX],
                site=problem.site,
                field=key,
                began_ms=min(problem.since_ms or now_ms, self._seen_ms[key]),
                raised_ms=now_ms,
                unapplied_rules=problem.rules,
            )
            for key, problem in problems.items()
            if key not in alarms and now_ms - self._seen_ms[key] >= self._after_ms
        ]


async def watch_status(
    cluster: Cluster, journal: Journal, problems: Problems, own: Callable[[], Iterable[Problem]]
) -> None:
    """Work until cancelled. Raises `TidegateError`."""
    while True:
        began_s = time.process_time()
        snapshot = await take_snapshot(cluster.admin, core=cluster.core, login=cluster.login)
        alerts = [finding.as_alert(snapshot.now_ms) for finding in all_findings(snapshot)]
        alerts += (await read_returned(cluster.admin, snapshot.now_ms)).alerts
        alerts += backup_alerts(cluster.login, snapshot.now_ms)
        found = [*map(_problem, alerts), *own()]
        await journal.publish(problems.update(found, journal.open.values(), wall_ms(), _hidden_in(snapshot, alerts)))
        await asyncio.sleep(max(problems.interval_s, _PAUSE_FACTOR * (time.process_time() - began_s)))


def _problem(alert: Alert) -> Problem:
    """A site is often silent before it is known to be offline, and that is one outage."""
    kind = causes.OFFLINE.kind if alert.cause is causes.SILENT else alert.kind
    site = alert.subject.removeprefix("edge:") if alert.subject.startswith("edge:") else ""
    return Problem(
        f"{alert.subject} {kind}", f"{alert.text.removesuffix('.')}. {alert.hint}".strip(), site, alert.since_ms
    )


def _hidden_in(snapshot: Snapshot, alerts: Iterable[Alert]) -> Callable[[Alarm], bool]:
    """An unreadable source, such as `status:edges`, hides the problems of its subjects, such as `edge:plant-7`."""
    unread = {alert.subject for alert in alerts if alert.cause is causes.UNREADABLE}
    unheard = {edge.name for edge in snapshot.edges if not edge.online}
    is_lost = snapshot.link.state is LinkState.LOST
    return lambda alarm: is_lost or alarm.site in unheard or f"status:{alarm.field.partition(':')[0]}s" in unread

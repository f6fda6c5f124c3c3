"""Turns what `tidegate status` finds, and the service's own problems, into alarms of the rule `status`."""

import asyncio
import time
from collections.abc import Callable, Container, Iterable, Sequence
from typing import Final

from tidegate import StreamPartition
from tidegate.alarms import ALARMS_GROUP, Alarm, Severity
from tidegate.kafka_admin.jumps import read_jumps
from tidegate_admin.cluster.stream_catalog import read_returned
from tidegate_admin.install.containers.failure import setup_alerts
from tidegate_admin.observe.state.alarm_causes import SERVICE_STUCK
from tidegate_admin.observe.state.alerts import all_findings
from tidegate_admin.observe.state.disks.findings import doubtful_disks
from tidegate_admin.observe.state.disks.full import DISK_FULL, are_reports_refused
from tidegate_admin.observe.state.model import Alert, Health, LinkState, Snapshot
from tidegate_admin.observe.state.once import take_snapshot
from tidegate_admin.recovery.backup.report import backup_alerts
from tidegate_alarms.cluster import Cluster, wall_ms
from tidegate_alarms.evaluation import Evaluation
from tidegate_alarms.journal import Journal
from tidegate_alarms.outcomes import Table
from tidegate_alarms.problems import STALLED, Problem, Problems, unwatched
from tidegate_alarms.restore_notice import RestoreNotice
from tidegate_alarms.severities import rated
from tidegate_runtime import causes
from tidegate_runtime.enrolment import ClosedCode
from tidegate_wire.kafka.offset_jumps import OffsetJump
from tidegate_wire.uplink.event import EDGES_STREAM

_REPORTS: Final = StreamPartition(EDGES_STREAM, 0)
_PAUSE_FACTOR: Final = 5
"""The status of a large fleet takes seconds to read, so it is read less often."""
_ABOUT_ROOM: Final = (causes.DISK_FILLS.kind, causes.SINK_PAUSED.kind, causes.PAUSE_OUTLASTS_RETENTION.kind, DISK_FULL)
_EXPLAIN_A_STALL: Final = (
    *(causes.DUPLICATE_ID, causes.HEARS_NO_BRIDGE, causes.DISK_FAILED, causes.BACKLOG, causes.STUCK_BATCH),
    *(causes.RESENDING, causes.CHECK_PENDING, causes.CHECK_UNKNOWN),
)


async def watch_status(
    cluster: Cluster, journal: Journal, problems: Problems, restore: RestoreNotice, evaluation: Evaluation
) -> None:
    """Work until cancelled. Raises `TidegateError`."""
    while True:
        began_s = time.process_time()
        snapshot = await take_snapshot(cluster.admin, core=cluster.core, login=cluster.login, followed=evaluation.edges)
        alerts = [finding.as_alert(snapshot.now_ms) for finding in all_findings(snapshot)]
        alerts += (await read_returned(cluster.admin, snapshot.now_ms)).alerts
        alerts += setup_alerts(snapshot.now_ms) + backup_alerts(cluster.login, snapshot.now_ms)
        evaluation.offline = {edge.name for edge in snapshot.edges if not edge.online}
        notice = restore.update(await _read_losses(cluster, snapshot), journal.ledger.cleared, wall_ms())
        known = {edge.name for edge in snapshot.edges}
        evaluation.unreported = {*snapshot.unreported_sites, *(evaluation.unreported if restore.is_waiting else ())}
        found = problems_in(snapshot, alerts, evaluation.problems(), evaluation.offline_ms)
        is_hidden = _hidden_in(snapshot, alerts, evaluation.unreported - known)
        changes = problems.update(found, journal.open.values(), wall_ms(), is_hidden)
        table = evaluation.table()  # once, because it lists all offline sites, and each may have an alarm
        records = (with_unwatched(_with_known_end(alarm, known), table) for alarm in changes + notice)
        await journal.publish(rated(alarm, table.engine.by_name) for alarm in records)
        summaries = {one.key: one.details() for one in found if one.sites}
        await journal.refresh(
            {key: summaries[one.field] for key, one in journal.open.items() if one.field in summaries and one.sites}
        )
        await asyncio.sleep(max(problems.interval_s, _PAUSE_FACTOR * (time.process_time() - began_s)))


async def _read_losses(cluster: Cluster, snapshot: Snapshot) -> list[OffsetJump]:
    """A restore is an offset jump in the stream of reports. A rollback is one in each stream that has lost events."""
    others = await cluster.partitions({one.stream for _, one in snapshot.repair.resends}) if snapshot.repair else []
    jumps = await read_jumps(cluster.admin, [_REPORTS, *others])
    return [one for partition, own in jumps.items() for one in own if partition == _REPORTS or not one.backup_ms]


def problems_in(
    snapshot: Snapshot,
    alerts: Sequence[Alert],
    own: Iterable[Problem],
    offline_ms: Callable[[str], int | None] = lambda _: None,
) -> list[Problem]:
    """Return each problem once. `offline_ms` returns how long a site may be offline, if that is set.

    The service reports its own failure directly, `status` repeats its notices, and an alert may explain a stall.
    """
    starts_ms = [one.started_at_ms for one in snapshot.bridges if one.started_at_ms and one.health is not Health.DOWN]
    explained = {alert.subject for alert in alerts if alert.cause in _EXPLAIN_A_STALL}
    explained |= {f"edge:{edge.name}" for edge in snapshot.edges if not edge.online}
    duplicates = {f"{subject} {STALLED}" for subject in explained}
    out_of_date = {f"bridge:{one.name}" for one in snapshot.bridges if one.closed_code == ClosedCode.NEEDS_SYNC}
    found = [
        _problem(alert, min(starts_ms, default=None), out_of_date, offline_ms)
        for alert in alerts
        if alert.kind != SERVICE_STUCK and alert.cause is not causes.NOT_WATCHED
    ]
    return found + [problem for problem in own if problem.key not in duplicates]


def with_unwatched(alarm: Alarm, table: Table) -> Alarm:
    """Add a site's sensors and rules to the raise of its outage, or of its stall. A bridge's concerns all rules."""
    if (
        alarm.state == "raised"
        and alarm.field.startswith("bridge:")
        and alarm.field.endswith((causes.NO_BRIDGE.kind, causes.BRIDGE_GONE.kind))
    ):
        return alarm.model_copy(update=unwatched((), 0, table.engine.rules_at()))
    kind = alarm.field.removeprefix(f"edge:{alarm.site} ")
    if alarm.state == "raised" and kind.startswith(causes.LOSSES.kind):  # no rule has judged those events
        return alarm.model_copy(update=unwatched((), 0, table.watched(alarm.site)[1]))
    if alarm.state != "raised" or kind not in (causes.OFFLINE.kind, causes.HEARS_NO_BRIDGE.kind, STALLED):
        return alarm
    sensors, rules = table.watched(alarm.site)
    return alarm.model_copy(update=unwatched(sensors, len(sensors), rules))


def _problem(
    alert: Alert, bridges_started_ms: int | None, out_of_date: set[str], offline_ms: Callable[[str], int | None]
) -> Problem:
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
        allowed_ms=offline_ms(site) if site and kind == causes.OFFLINE.kind else None,
        severity=_severity(alert),
    )


def _severity(alert: Alert) -> Severity:
    """A problem is only a warning if events are safe, and it can't keep an alarm from being raised or sent."""
    is_safe = alert.cause is not None and alert.cause.severity is not causes.Severity.CRITICAL
    may_hide = alert.cause in _EXPLAIN_A_STALL or alert.subject == f"group:{ALARMS_GROUP}"
    return "warning" if is_safe and not may_hide else "critical"


def _with_known_end(alarm: Alarm, sites: Container[str]) -> Alarm:
    """The problem of a site that is gone has not been seen to end."""
    if alarm.ended_ms is None or not alarm.site or alarm.site in sites:
        return alarm
    return alarm.model_copy(update={"ended_ms": None, "reason": "its site was removed"})


def _hidden_in(snapshot: Snapshot, alerts: Iterable[Alert], unreported: Iterable[str] = ()) -> Callable[[Alarm], bool]:
    """An unreadable source, such as `status:edges`, hides the problems of its subjects, such as `edge:plant-7`.

    So does a restore: until a site has resent its events, the core knows only how things were at the backup.
    """
    outdated = set(unreported)
    if repair := snapshot.repair:
        outdated |= {*repair.unheard, *(name for name, resend in repair.resends if resend.waiting)}
    unread = {alert.subject for alert in alerts if alert.cause is causes.UNREADABLE}
    unheard = {edge.name for edge in snapshot.edges if not edge.online}
    is_lost = snapshot.link.state is LinkState.LOST or are_reports_refused(snapshot)
    doubtful = {f"{subject} {causes.DISK_FILLS.kind}" for subject in doubtful_disks(snapshot)}
    return lambda alarm: (
        is_lost
        or alarm.field in doubtful
        or alarm.site in unheard
        or not outdated.isdisjoint((alarm.site, *alarm.sites))
        or f"status:{alarm.field.partition(':')[0]}s" in unread
    )

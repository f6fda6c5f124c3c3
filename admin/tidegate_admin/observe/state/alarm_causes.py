"""Judges from its consumer group whether the alarm service works, and so whether the open alarms are known."""

from collections.abc import Iterator
from typing import Final

from tidegate.alarms import ALARMS_GROUP, NOT_WATCHED_NOTICE, OPEN_ALARMS_STREAM
from tidegate.sink_report import SinkNotice
from tidegate_admin.observe.state.finding import Finding
from tidegate_admin.observe.state.model import Freshness, GroupView, Health, LinkState, Snapshot, Source
from tidegate_admin.units import age, number_of
from tidegate_runtime import causes
from tidegate_runtime.hints import as_root, read_log, settings_folder, where_services_are_managed, where_tidegate_runs

SERVICE_STUCK: Final = "alarm service stuck"
_SUBJECT: Final = f"group:{ALARMS_GROUP}"
_WITHOUT_SENSORS: Final = (" matches nothing", " matches no site", " too many series")
"""The ends of the notices for which `tidegate alarms sensors` has no row."""


def alarm_service(snapshot: Snapshot) -> Iterator[Finding]:
    """Report an alarm service that is stopped or stuck, whose notifications fail, or that can't watch some sensors."""
    if (group := _reporting_group(snapshot)) and (failure := _failure(group, snapshot.now_ms)):
        yield failure
    elif group:
        yield from map(_of_notice, group.sink_reports[0].notices)
        if more := group.sink_reports[0].more_notices:
            text, hint = f"The alarm service has {number_of(more, 'more notices')}.", "Run `tidegate alarms list`."
            yield Finding(causes.NOT_WATCHED, _SUBJECT, text, hint, word="more notices")


def _of_notice(notice: SinkNotice) -> Finding:
    if notice.kind == NOT_WATCHED_NOTICE:
        advice = f"run `{as_root('tidegate alarms sensors --problems')}`"
        if notice.topic.endswith(_WITHOUT_SENSORS):
            advice = f"check {settings_folder()}/alarms.toml"
        hint = f"{where_tidegate_runs()}, {advice}."
        return Finding(causes.NOT_WATCHED, _SUBJECT, notice.detail, hint, word=notice.topic)
    text = f"The alarm service can't notify {notice.kind}, and keeps trying. {notice.detail}"
    command = as_root(f"tidegate alarms test --config {settings_folder()}/alarms.toml")
    hint = f"{where_tidegate_runs()}, run `{command}`."
    return Finding(causes.SINK_STUCK, _SUBJECT, text, hint, word=f"{notice.kind} fails")


def sees_alarms(snapshot: Snapshot) -> bool:
    """Return whether the stream of open alarms exists, and this login may see it."""
    return any(stream.name == OPEN_ALARMS_STREAM for stream in snapshot.streams)


def why_alarms_are_unknown(snapshot: Snapshot) -> str:
    """Return why the alarms that were read may not be the open ones, or an empty string."""
    now_ms, group = snapshot.now_ms, _reporting_group(snapshot)
    stream, groups = (snapshot.freshness.get(one, Freshness()) for one in (Source.ALARMS, Source.GROUPS))
    if snapshot.link.state is not LinkState.CONNECTED:
        reason = "the monitor is not connected to the core"
    elif not sees_alarms(snapshot):
        reason = f"the alarm service has never run, or this login may not read {OPEN_ALARMS_STREAM}"
    elif any(one.name == OPEN_ALARMS_STREAM and one.health is Health.DOWN for one in snapshot.streams):
        reason = f"{OPEN_ALARMS_STREAM} has no leader"
    elif stream.error or stream.is_stale(now_ms):
        reason = stream.error or f"{OPEN_ALARMS_STREAM} has not been read to its end"
    elif groups.is_stale(now_ms) or (group is not None and group.health is Health.UNKNOWN):
        reason = f"the group {ALARMS_GROUP} has not been read"
    elif group is None:
        reason = f"the alarm service has not reported, or this login may not describe the group {ALARMS_GROUP}"
    elif failure := _failure(group, now_ms):
        reason = f"the alarm service is {'stopped' if failure.cause is causes.SINK_STOPPED else 'stuck'}"
    else:
        reason = ""
    return reason


def _reporting_group(snapshot: Snapshot) -> GroupView | None:
    return next((group for group in snapshot.groups if group.name == ALARMS_GROUP and group.sink_reports), None)


def _failure(group: GroupView, now_ms: int) -> Finding | None:
    """The group's lag proves nothing, because a service that hangs writes no alarms."""
    report = group.sink_reports[0]
    if group.state == "Empty":
        text = "The alarm service is stopped, or can't start, so no alarm is raised or sent."
        if report.problem:  # a service that fails leaves its group between attempts
            text += f" Its last problem: {report.problem.removesuffix('.')}."
        hint = f"{_read_its_log()} If it is no longer needed, run `tidegate group delete {ALARMS_GROUP}`."
        return Finding(causes.SINK_STOPPED, _SUBJECT, text, hint, word="alarm service stopped")
    if report.stuck_since_ms:
        text = f"The alarm service is stuck: {report.problem.removesuffix('.')}."
    elif now_ms - report.time_ms > causes.SINK_STUCK_MS and group.health is not Health.UNKNOWN:
        text = f"The alarm service is stuck: it has not reported for {age(report.time_ms, now_ms)}."
    else:
        return None
    return Finding(causes.SINK_STUCK, _SUBJECT, text, _read_its_log(), report.stuck_since_ms, SERVICE_STUCK)


def _read_its_log() -> str:
    return f"{where_services_are_managed()}, {read_log('alarms')}."

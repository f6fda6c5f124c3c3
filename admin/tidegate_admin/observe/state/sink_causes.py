"""Finds what a sink leaves out although it works: whole streams, gaps, and the values that it has notices for."""

import re
from collections.abc import Iterator
from shlex import quote
from typing import Final

from tidegate import sink_report
from tidegate.alarms import ALARMS_GROUP
from tidegate.sink_report import SinkNotice
from tidegate_admin.observe.state.finding import Finding, some
from tidegate_admin.observe.state.model import GroupView, Health, Snapshot
from tidegate_admin.service_names import INSTANCE, ServiceName
from tidegate_admin.trust.contexts.running_dev import remap_command
from tidegate_admin.units import number_of
from tidegate_runtime import causes
from tidegate_runtime.hints import where_tidegate_runs
from tidegate_runtime.sink_holds import SINK_KINDS
from tidegate_wire.internal_streams import OWN_PREFIXES

_KINDS: Final = SINK_KINDS
"""The kinds of sink, in the order in which they are proposed for a stream."""
_KIND_IN_GROUP: Final = re.compile(rf"{sink_report.CLIENT_ID}-({'|'.join(_KINDS)})")

_HEADLINES: Final = {
    "series": "has reached a limit on series",
    "client_ids": "can't tell whether client ids are one sensor",
    "source": "can't tell whether a text names a sensor",
    "records": "can't tell what names a record",
    "clock": "gets values from a wrong clock",
    "counter": "has a counter without max_rate",
    "mixed": "has series that may mix sensors",
    "unfinished": "has an unfinished remap",
    "upgrade": "has an unfinished upgrade",
    "layout": "has values that are not in the chosen layout",
    "replication": "has tables that can't be replicated",
    "erase_fails": "may hold readings that were erased",
    sink_report.MAPPINGS_UNREAD: "lacks mappings, and derives the values later",
}
"""By the kind of notice. Any other kind is a problem with a payload."""
_NEXT_STEPS: Final = {
    "series": "Run {command} to see the fields, and map the topic to keep fewer ({page}). Or raise the sink's limit, "
    "and run {remap}.",
    "client_ids": "Run {command}, and map the topic so that it names the device ({page}).",
    "malformed": "Run {command} to see the payload. Repair the device, or ignore the text in a mapping ({page}).",
    "counter": "N is the most that it can rise in an hour. Without max_rate, the command proposes a rate. "
    "The counter resumes with its next reading, or when you run {remap}.",
    "mixed": "Run {remap} (`tidegate manual data/remap`).",
    "unfinished": "Run {remap}, with the same --topic and --site as before.",
    "upgrade": "",
    "layout": "",
    "replication": "",
    "erase_fails": "Then restart the sink.",
    sink_report.MAPPINGS_UNREAD: "",
}
"""An empty text means that the notice's detail has the next step."""


def possible_sinks(snapshot: Snapshot) -> list[GroupView]:
    """Return all groups but that of the alarm service, which reports as a sink does, and keeps no events."""
    return [group for group in snapshot.groups if group.name != ALARMS_GROUP]


def sink_kind(group: GroupView) -> str:
    """Return the kind of sink, or an empty string for another group. A sink that has no offset yet has no report."""
    if group.name == ALARMS_GROUP:
        return ""
    if group.sink_reports:
        return group.sink_reports[0].sink
    is_sink = any(member.client_id == sink_report.CLIENT_ID for member in group.members)
    return match[1] if is_sink and (match := _KIND_IN_GROUP.search(group.name)) else ""


def sink_service(group: GroupView) -> ServiceName:
    """Return the service of a sink's group. The name goes into commands, so an invalid one is ignored."""
    name = group.sink_reports[0].service_name if group.sink_reports else ""
    return ServiceName(f"sink-{sink_kind(group)}", name if INSTANCE.fullmatch(name) else "")


def streams_of(group: GroupView) -> set[str]:
    """Return the streams that a group reads. A running group may still have offsets in others."""
    assigned = {stream for member in group.members for stream, _ in member.partitions}
    return assigned or {partition.stream for partition in group.partitions}


def _copies_all(group: GroupView) -> bool:
    return any(report.all_streams for report in group.sink_reports[:1])


def left_out_streams(snapshot: Snapshot) -> Iterator[Finding]:
    """Report the users' streams that have events, and that neither a sink nor any other group reads."""
    sinks = [group for group in snapshot.groups if sink_kind(group) in _KINDS]
    if not sinks or any(group.health is Health.UNKNOWN and group.state != "Dead" for group in snapshot.groups):
        return
    if any(_copies_all(group) and group.state != "Stable" for group in sinks):
        return  # it takes the new streams when it has joined its group, or at its next run
    of_users = snapshot.user_streams | {one.stream for edge in snapshot.edges for one in edge.streams}
    unread = of_users.difference(*map(streams_of, possible_sinks(snapshot)))
    names = [one.name for one in snapshot.streams if one.events and one.name in unread]
    if not (names := [name for name in names if not name.startswith(OWN_PREFIXES)]):
        return
    group = min(sinks, key=lambda one: (not _copies_all(one), _KINDS.index(sink_kind(one)), not one.members))
    kind, copied = sink_kind(group), streams_of(group)
    has_sibling = sum(sink_kind(one) == kind for one in sinks) > 1  # with *, both would copy the other's streams
    wanted = sorted({*copied, *names} if has_sibling and not _copies_all(group) else {"*", *(copied - of_users)})
    streams = f"the streams {some(names)}" if len(names) > 1 else f"the stream {some(names)}"
    text = f"The {kind} sink of group {group.name} leaves out {streams}, whose events no other group reads."
    command = f"{sink_service(group).install_command} --set {quote('stream=' + ','.join(wanted))}"
    hint = f"{where_tidegate_runs()}, run `{command}`."
    if _copies_all(group):
        hint += " That extends the rights of a service's own reader. Any other login needs Read on the streams."
    else:
        hint += f" If you start the sink by hand, give it `{' '.join(f'--stream {quote(one)}' for one in wanted)}`."
    yield Finding(causes.STREAMS_LEFT_OUT, f"group:{group.name}", text, hint)


def sink_gaps(snapshot: Snapshot) -> Iterator[Finding]:
    """Report the gaps that sinks have found lately, unless the group's offsets still show the same loss."""
    for group in possible_sinks(snapshot):
        found = (one.gaps for one in group.sink_reports if one.gaps)
        gaps = max(found, key=lambda one: one.found_ms, default=None)
        if gaps is None or abs(snapshot.now_ms - gaps.found_ms) >= causes.SINK_GAPS_MS:
            continue
        expired = sum(one.expired_events for one in group.partitions if one.lag_events and one.stream == gaps.stream)
        if expired >= gaps.events and not gaps.was_emptied:
            continue
        kind, streams = sink_kind(group), f"stream {gaps.stream}" if gaps.stream else "several streams"
        why = "Retention deleted them before the sink could copy them."
        hint = "To make retention wait for sinks, run `tidegate stream alter NAME --unset retention.ms`."
        if gaps.was_emptied:
            why = "It was emptied or replaced, and retention has deleted them from the core."
            hint = "If you have a backup of the destination, stop the sink and restore that backup."
        if kind == "postgres":
            hint += " The view readings_gaps, which is named after the sink's table, lists the sites and times."
        events = number_of(gaps.events, "events")
        text = f"The destination of the {kind} sink of group {group.name} lacks at least {events} of {streams}. {why}"
        yield Finding(causes.SINK_GAPS, f"group:{group.name}", text, f"{hint} This is shown for a day.", gaps.found_ms)


def sink_notices(snapshot: Snapshot) -> Iterator[Finding]:
    """Report the notices of sinks. The processes of one group mostly have the same."""
    for group in possible_sinks(snapshot):
        if not (reports := group.sink_reports):
            continue
        subject, sink = f"group:{group.name}", f"The {reports[0].sink} sink of group {group.name}"
        current = reports if len(group.members) > 1 else reports[:1]
        notices = {(one.kind, one.edge, one.topic): one for report in current[::-1] for one in report.notices}
        for key, notice in notices.items():
            if notice.kind == sink_report.TABLES_WAIT:  # it is reported as the reason why the sink is stuck
                continue
            kind = " ".join(filter(None, ("sink notice", *key)))
            service = ServiceName("sink-postgres", sink_service(group).instance)
            headline, hint = _of_retention(notice, service) or (
                _headline(notice),
                _next_step(notice, service, snapshot),
            )
            yield Finding(causes.SINK_NOTICE, subject, f"{sink} {headline}: {notice.detail}", hint, word=kind)
        if more := max(report.more_notices for report in current):
            text = f"{sink} has {number_of(more, 'more notices')}."
            hint = "The view readings_problems, which is named after the sink's table, lists all sites and topics."
            yield Finding(causes.SINK_NOTICE, subject, text, hint if reports[0].sink == "postgres" else "")


def awaited_tables(group: GroupView, now_ms: int) -> str | None:
    """Return why a running sink can't use its tables, and what to do. Such a sink may not have joined its group."""
    fresh = (one for one in group.sink_reports[:1] if now_ms - one.time_ms < causes.SINK_STUCK_MS)
    notices = (notice for one in fresh for notice in one.notices)
    return next((one.detail for one in notices if one.kind == sink_report.TABLES_WAIT), None)


def failing_retentions(group: GroupView) -> set[str]:
    """Return the stores of a sink whose retention fails or falls behind."""
    notices = (notice for report in group.sink_reports[: max(1, len(group.members))] for notice in report.notices)
    return {notice.topic for notice in notices if notice.kind == sink_report.RETENTION_FAILS}


def _of_retention(notice: SinkNotice, service: ServiceName) -> tuple[str, str] | None:
    """Return the headline and the next step of a notice about a retention."""
    if notice.kind == sink_report.RETENTION_FAILS:
        hint = "Until that is repaired, the disk forecast assumes that the sink deletes none of these rows."
        return f"can't keep {notice.topic}_retention_days", hint
    if notice.kind == sink_report.RETENTION_WAITS:
        return "needs a confirmation for a shorter retention", service.retention_advice
    return None


def _headline(notice: SinkNotice) -> str:
    places = ", ".join(f"{word} {name}" for word, name in (("site", notice.edge), ("topic", notice.topic)) if name)
    return _HEADLINES.get(notice.kind, "can't read all values") + (places and f" at {places}")


def _next_step(notice: SinkNotice, service: ServiceName, snapshot: Snapshot) -> str:
    # A notice has no field for the command that a sink proposes. It is in the detail, unless that was truncated.
    if notice.kind != "counter" and "`tidegate mapping set " in notice.detail and not notice.detail.endswith("..."):
        return "See `tidegate manual data/sensors`."
    is_typable = notice.topic and notice.topic.isprintable() and "`" not in notice.topic
    option = f"--topic{'=' if notice.topic.startswith('-') else ' '}{quote(notice.topic)}"
    command = f"`tidegate mapping try {option if is_typable else '--topic TOPIC'}`"
    remap = remap_command([node.address for node in snapshot.nodes], service)
    return _NEXT_STEPS.get(notice.kind, "Run {command}, and map the topic ({page}).").format(
        command=command, remap=f"`{remap}`", page="`tidegate manual data/mappings`"
    )

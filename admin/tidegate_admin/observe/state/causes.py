"""Finds in a snapshot the causes that `tidegate_runtime.causes` defines, and words them. It does no I/O.

The problems in one edge's own report are worded in `edge_problems.py`, because the table of edges shows them too.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from shlex import quote
from typing import Final

from tidegate import sink_report
from tidegate.alarms import ALARMS_GROUP
from tidegate_admin.observe.state.alarm_causes import alarm_service
from tidegate_admin.observe.state.database_outage import database_outage
from tidegate_admin.observe.state.desired_causes import differing_sites, unpublished_accounts
from tidegate_admin.observe.state.disks.findings import filling_disks, has_countdown, paused_sinks
from tidegate_admin.observe.state.disks.full import are_reports_refused
from tidegate_admin.observe.state.finding import Finding, some
from tidegate_admin.observe.state.load_causes import overloads
from tidegate_admin.observe.state.login_causes import logins
from tidegate_admin.observe.state.model import EdgeView, GroupView, Health, LossView, Snapshot, Source
from tidegate_admin.observe.state.resend_causes import core_losses, open_checks
from tidegate_admin.observe.state.sink_causes import (
    awaited_tables,
    left_out_streams,
    possible_sinks,
    sink_gaps,
    sink_notices,
    sink_service,
)
from tidegate_admin.observe.state.sink_holds import held_text, release_hint
from tidegate_admin.trust.ca.revocations import REVOCATION_MS
from tidegate_admin.units import age, count, number_of, size, span, when
from tidegate_runtime import causes
from tidegate_runtime.enrolment import ClosedCode, recover_hint
from tidegate_runtime.hints import (
    as_root,
    check_running,
    read_log,
    run_site_doctor,
    settings_folder,
    start,
    the_log,
    where_services_are_managed,
    where_tidegate_runs,
)
from tidegate_wire import fleet_size
from tidegate_wire.uplink.certificate_expiry import CertificateExpiry
from tidegate_wire.uplink.event import BRIDGES_STREAM, EDGES_STREAM, LOSS_STREAM
from tidegate_wire.uplink.upgrade import UpgradeState

NEEDED: Final = {
    Source.STREAMS: "",
    Source.EDGES: EDGES_STREAM,
    Source.BRIDGES: BRIDGES_STREAM,
    Source.GROUPS: "",
    Source.LOSSES: LOSS_STREAM,
}
"""The sources without which nobody can say that all is well, each with the stream that it is read from."""

_YEAR_MS: Final = 365 * 86_400_000
_GRANT: Final = "`tidegate acl add NAME --role monitor` grants the rights. That role shows all sites."
_RESTARTS_THE_EDGE: Final = (UpgradeState.INSTALLING, UpgradeState.ON_TRIAL, UpgradeState.ROLLING_BACK)


def unreadable_sources(snapshot: Snapshot) -> Iterator[Finding]:
    """Report what could not be read, because any other cause may hide there."""
    link = snapshot.link
    for source, stream in NEEDED.items():
        freshness = snapshot.freshness.get(source)
        if freshness is not None and freshness.error and stream not in link.missing_streams:
            text = f"The state of {source.value} is not known: {freshness.error}."
            hint = f"Run `tidegate doctor`. {_GRANT}"
            yield Finding(causes.UNREADABLE, f"status:{source.value}", text, hint)
    for source, number in snapshot.left_out.items():
        if number:
            text = f"The state of at least {number_of(number, source.value)} is not known, because there are too many."
            hint = f"Remove the {source.value} that are no longer used, or divide them among several clusters."
            yield Finding(causes.BEYOND_LIMIT, f"status:{source.value}", text, hint)
    if len(snapshot.edges) >= fleet_size.SITES_MAX:
        text = fleet_size.describe_full("No further site can join", len(snapshot.edges))
        hint = f"{fleet_size.SITES_MAX_HINT[0].upper()}{fleet_size.SITES_MAX_HINT[1:]}."
        yield Finding(causes.BEYOND_LIMIT, "status:fleet", f"{text}.", hint)
    if link.cannot_ask and any(edge.quiet for edge in snapshot.edges):
        text = f"Edge status may be hours old, because {link.cannot_ask}"
        yield Finding(causes.UNASKED, "monitor", text, _GRANT)
    for name, skipped in snapshot.skipped_records.items():
        text = f"The monitor skipped {number_of(skipped, 'unreadable records')} in stream {name}."
        yield Finding(causes.UNREADABLE, f"stream:{name}", text, f"`tidegate tail {name}` shows where.")


# Sites.


def has_no_bridge(snapshot: Snapshot) -> bool:
    """Return whether it is known that no bridge runs."""
    if snapshot.lacks_bridge:
        return snapshot.now_ms - snapshot.link.since_ms > causes.FIRST_BRIDGE_REPORT_MS
    return bool(snapshot.bridges) and all(bridge.health is Health.DOWN for bridge in snapshot.bridges)


def of_edge(edge: EdgeView, now_ms: int, revoked_ms: int | None = None) -> Iterator[Finding]:
    """Report a site that is not online, and the problems in its report."""
    subject, since_ms = f"edge:{edge.name}", edge.offline_since_ms or edge.reported_at_ms
    if edge.offline:
        reason = edge.reason and f": {edge.reason}"
        text = f"has been offline since {when(since_ms, now_ms)}{reason}.{_outlook(edge, now_ms)}"
        hint = f"{_at_site()} If the site is gone for good, run `tidegate site remove {edge.name}`."
        if (upgrade := edge.upgrade) and upgrade.state in _RESTARTS_THE_EDGE:
            text += f" It was upgrading to {upgrade.version}."
            hint = f"If that version fails, the site rolls back by itself, by default after 10 minutes. {_at_site()}"
        if revoked_ms is not None and (edge.last_online_ms or since_ms) <= revoked_ms + REVOCATION_MS:
            text = f"is revoked, and {text}"
            hint = f"Run `tidegate site remove {edge.name}`, or `tidegate site replace {edge.name}` for a new edge."
            hint += " If you have already replaced it, let the new edge join."
        yield Finding(causes.OFFLINE, subject, f"Edge {edge.name} {text}", hint, since_ms)
    elif edge.silent:
        text = f"Edge {edge.name} is silent: {edge.reason}.{_outlook(edge, now_ms)}"
        yield Finding(causes.SILENT, subject, text, _at_site(), None if edge.quiet else since_ms)
    ask = f"Run `tidegate site doctor {edge.name}`." if edge.online else _at_site()
    for trouble in edge.troubles:
        yield Finding(
            trouble.cause, subject, f"Edge {edge.name}: {trouble.text}", trouble.hint or ask, word=trouble.word
        )


def _outlook(edge: EdgeView, now_ms: int) -> str:
    events, full_ms = edge.held_events, edge.estimated_full_ms
    text = f" It holds about {number_of(round(events, 2 - len(str(events))), 'events')}." if events else ""
    if full_ms is None:
        return text
    if full_ms <= now_ms:
        return f"{text} Its disk may be full by now."
    until = "for more than a year" if full_ms - now_ms > _YEAR_MS else f"until about {when(full_ms, now_ms)}"
    return f"{text} Its disk has room {until}."


def unreported_sites(snapshot: Snapshot) -> Iterator[Finding]:
    """Report the sites that have joined, and whose edge has never reported."""
    if names := snapshot.unreported_sites:
        text = f"These sites have joined, and have never reported: {some(names)}."
        hint = f"{_at_site()} If a site is not needed, run `tidegate site remove {names[0]}`."
        yield Finding(causes.NEVER_REPORTED, "edge:", text, hint)


def waiting_machines(snapshot: Snapshot) -> Iterator[Finding]:
    """Report the machines that can't join without the operator."""
    if names := snapshot.waiting_sites:
        hint = f"Run `tidegate site approve {names[0]}`, or reject it with `tidegate site revoke {names[0]}`."
        yield Finding(causes.AWAITS_APPROVAL, "edge:", f"These sites wait for approval: {some(names)}.", hint)
    if names := snapshot.contested_names:
        text = f"New machines can't join, because these names belong to other sites: {some(names)}."
        printed = f"the line that `tidegate site replace {names[0]}` prints"
        hint = f"If it is a replacement, give it {printed}. Otherwise change its host name."
        yield Finding(causes.NAME_TAKEN, "edge:", text, hint)
    by_reason: defaultdict[str, list[str]] = defaultdict(list)
    for refusal in snapshot.spent_tokens:
        by_reason[refusal.reason].append(refusal.edge)
    for reason, machines in by_reason.items():
        text = f"New machines can't join as {some(machines)}, because {reason}."
        hint = "Make a new token with `tidegate site token` or `tidegate site add`, and put it on each machine."
        yield Finding(causes.TOKEN_SPENT, f"edge:{machines[0]}", text, hint)


def losses(snapshot: Snapshot) -> Iterator[Finding]:
    """Report the events that edges have dropped lately."""
    recent: dict[tuple[str, str], tuple[int, LossView]] = {}
    for loss in snapshot.losses:
        if not loss.cause and snapshot.now_ms - loss.at_ms < causes.RECENT_MS:
            known, _ = recent.get((loss.edge, loss.stream), (0, loss))
            recent[loss.edge, loss.stream] = (known + loss.count, loss)
    for (edge, stream), (lost, newest) in recent.items():
        reason = f": {newest.reason}" if newest.reason else ""
        text = f"Edge {edge} lost {number_of(lost, 'events')} of stream {stream} in the last hour{reason}"
        hint = f"`tidegate tail {LOSS_STREAM} --from earliest` shows which."
        yield Finding(causes.LOSSES, f"edge:{edge}", text, hint, newest.at_ms, f"losses of {stream}")


def integrity(snapshot: Snapshot) -> Iterator[Finding]:
    """Report what the monitor's audit has found."""
    for row in snapshot.integrity:
        found = ((row.gaps, "missing"), (row.doubles, "duplicated"), (row.out_of_order, "out of order"))
        if row.health is Health.DOWN and (wrong := [f"{count(number)} {what}" for number, what in found if number]):
            text = f"Events of edge {row.edge} in stream {row.stream}: {', '.join(wrong)}."
            hint = f"Run `tidegate site logs {row.edge}`."
            yield Finding(causes.INTEGRITY, f"edge:{row.edge}", text, hint, word=f"integrity of {row.stream}")


# Bridges.


def gone_bridges(snapshot: Snapshot) -> Iterator[Finding]:
    """Report the bridges that have stopped, or can't reach the core."""
    if are_reports_refused(snapshot):
        return
    if has_no_bridge(snapshot) and not snapshot.bridges:
        text = "No bridge has reported yet, so no site can deliver events."
        yield Finding(causes.NO_BRIDGE, "bridge:", text, f"On the server, run `{as_root('tidegate doctor bridge')}`.")
    elif has_no_bridge(snapshot) and (unheard := sum(edge.silent for edge in snapshot.edges)):  # one cause, one line
        since_ms = min(bridge.reported_at_ms for bridge in snapshot.bridges)
        text = f"No bridge is running, so {number_of(unheard, 'edges')} can't deliver events. Start a bridge."
        yield Finding(
            causes.NO_BRIDGE, "bridge:", text, f"{where_services_are_managed()}, {start('bridge')}.", since_ms
        )
    for bridge in snapshot.bridges:
        if bridge.health is Health.DOWN:
            text = f"Bridge {bridge.name} has been offline for {age(bridge.reported_at_ms, snapshot.now_ms)}."
            hint = f"{_at_bridge()} If it is gone for good, run `tidegate server remove {quote(bridge.name)}`."
            hint += " If it is running, check its machine's clock."
            yield Finding(causes.BRIDGE_GONE, f"bridge:{bridge.name}", text, hint, bridge.reported_at_ms)


def refusing_bridges(snapshot: Snapshot) -> Iterator[Finding]:
    """Report the bridges that admit no site, and the sites whose connection or events a bridge refuses."""
    for bridge in snapshot.bridges:
        subject = f"bridge:{bridge.name}"
        if bridge.closed_code == ClosedCode.NEEDS_SYNC:
            text = (
                f"Bridge {bridge.name} refuses every site: the cluster's site list is out of date, probably because "
                "the server or the core's data was rolled back or restored. The sites keep their events."
            )
            hint = recover_hint()
            yield Finding(causes.BRIDGE_CLOSED, subject, text, f"{hint[0].upper()}{hint[1:]}.")
        elif bridge.closed_because:
            text = f"Bridge {bridge.name} refuses every site: {bridge.closed_because}."
            hint = "" if bridge.closed_code == ClosedCode.LOST_ROTATION else _at_bridge()
            yield Finding(causes.BRIDGE_CLOSED, subject, text, hint)
        if refused := bridge.refusals:
            more = f" and {count(bridge.refused_edges - 1)} more" if bridge.refused_edges > 1 else ""
            text = f"Bridge {bridge.name} refuses edge {refused[0].edge}{more}: {refused[0].reason}."
            hint = f"{where_services_are_managed()}, {the_log('bridge')} has each refusal."
            yield Finding(causes.EDGE_REFUSED, subject, text, hint)


def bridge_warnings(snapshot: Snapshot) -> Iterator[Finding]:
    """Report the warnings of bridges, which usually all have the same."""
    for text, name in {text: bridge.name for bridge in snapshot.bridges for text in bridge.warnings}.items():
        # Released bridges send a warning only as text. One that quotes a command has its own next step.
        hint = "" if "`" in text else _at_bridge()
        yield Finding(causes.BRIDGE_WARNING, f"bridge:{name}", f"Bridge {name}: {text}.", hint)


def differing_keys(snapshot: Snapshot) -> Iterator[Finding]:
    """Report the running bridges that lack an entry of another's `site_key_streams`."""
    running = [bridge for bridge in snapshot.bridges if bridge.health is not Health.DOWN]
    patterns = {pattern for bridge in running for pattern in bridge.site_key_streams}
    for bridge in running:
        if missing := ", ".join(sorted(patterns.difference(bridge.site_key_streams))):
            text = f"Bridge {bridge.name} lacks {missing} in site_key_streams, so a device's key depends on its bridge."
            hint = f"Give all bridges the same site_key_streams in {settings_folder()}/bridge.toml, and restart them."
            yield Finding(causes.KEYS_DIFFER, f"bridge:{bridge.name}", text, hint)


# The core.


def streams(snapshot: Snapshot) -> Iterator[Finding]:
    """Report partitions without a leader, and lagging replicas."""
    lagging: list[Finding] = []
    for stream in snapshot.streams:
        subject, hint = f"stream:{stream.name}", f"Run `tidegate stream describe {stream.name}`."
        if leaderless := [part.partition for part in stream.partitions if part.leader is None]:
            text = f"Stream {stream.name} has no leader for {_partitions(leaderless)}."
            yield Finding(causes.LEADERLESS, subject, text, hint)
        led = (part for part in stream.partitions if part.leader is not None)
        if behind := [part.partition for part in led if len(part.in_sync) < len(part.replicas)]:
            text = f"Stream {stream.name} has lagging replicas in {_partitions(behind)}."
            lagging.append(Finding(causes.REPLICAS_BEHIND, subject, text, hint))
    if len(lagging) > 1:  # one slow node makes every stream lag, and a line for each would hide the other alerts
        text = f"These streams have lagging replicas: {some([one.subject.partition(':')[2] for one in lagging])}."
        lagging = [Finding(causes.REPLICAS_BEHIND, "stream:", text, "Run `tidegate stream describe` to see where.")]
    yield from lagging


def _partitions(numbers: Sequence[int]) -> str:
    if len(numbers) == 1:
        return f"partition {numbers[0]}"
    listed = ", ".join(map(str, numbers[:8]))
    return f"partitions {listed}" if len(numbers) <= 8 else f"{count(len(numbers))} partitions"


def nodes(snapshot: Snapshot) -> Iterator[Finding]:
    """Report nodes that are gone, damaged or nearly full."""
    for node in snapshot.nodes:
        subject = f"node:{node.node_id}"
        for damage in node.damage:
            cause = causes.RECORDS_LOST if damage.is_loss else causes.DISK_DAMAGE
            yield Finding(
                cause,
                subject,
                f"{damage}; see `tidegate manual operate/disk-damage`",
                "Run `tidegate doctor`.",
                word=str(damage),
            )
        if node.health is Health.DOWN and not node.reachable:
            text = f"Node {node.node_id}{node.address and f' at {node.address}'} can't be reached."
            hint = f"{where_services_are_managed()}, {check_running('core')}, or check the Kafka broker."
            yield Finding(causes.UNREACHABLE, subject, text, hint)
        elif (
            (total := node.disk_total_bytes)
            and (free := node.disk_free_bytes) is not None
            and causes.is_disk_nearly_full(free, total)
        ):
            text = f"Node {node.node_id}: its disk is {100 * (1 - free / total):.0f} % full, with {size(free)} free."
            yield Finding(causes.DISK_NEARLY_FULL, subject, text, "`tidegate stream list` shows the streams' sizes.")


def certificates(snapshot: Snapshot) -> Iterator[Finding]:
    """Report the certificates and CAs of nodes, bridges and sinks that are about to expire, each once."""
    users = [(f"node:{node.node_id}", node.certificates) for node in snapshot.nodes]
    users += [(f"bridge:{bridge.name}", bridge.certificates) for bridge in snapshot.bridges]
    users += [(f"group:{group.name}", one.certificates) for group in snapshot.groups for one in group.sink_reports]
    subjects: defaultdict[CertificateExpiry, list[str]] = defaultdict(list)
    for subject, used in users:
        for one in used:
            warning_ms = causes.CA_WARNING_MS if one.is_ca else causes.CERTIFICATE_WARNING_MS
            if one.expires_ms - snapshot.now_ms < warning_ms and subject not in subjects[one]:
                subjects[one].append(subject)
    for one, of in subjects.items():
        left_ms, where = one.expires_ms - snapshot.now_ms, some([subject.replace(":", " ", 1) for subject in of])
        what = f"The CA {one.name}" if one.is_ca else f"The certificate of {one.name}"
        text = f"{what} {'expires' if left_ms > 0 else 'expired'} {when(one.expires_ms, snapshot.now_ms)} ({where})."
        hint = f"Run `tidegate pki issue {quote(one.name)} --renew`, and copy the new files to the machine."
        if one.is_ca:
            hint = "Replace it with `tidegate pki rotate`; see `tidegate manual operate/replace-ca`."
        elif of[0].startswith("group:"):
            reader = "alarm service" if of[0] == f"group:{ALARMS_GROUP}" else "sink"
            hint = f"Run `tidegate reader add {quote(one.name)}` again, and give the {reader} the new login."
        yield Finding(causes.expiry_cause(left_ms), of[0], text, hint, word=f"expiry of {one.name}")


def unfinished_retirement(snapshot: Snapshot) -> Iterator[Finding]:
    """Report that the CA's folder has retired the old CA, and the services may not have followed."""
    if snapshot.ca_folder.is_retiring:
        text = "The retirement of the old CA has not finished, so the gateway may still trust that CA."
        hint = f"If it was interrupted, run `{as_root('tidegate pki rotate --retire')}` again."
        yield Finding(causes.RETIREMENT_UNFINISHED, "status:ca", text, hint)


# Consumer groups, which include sinks.


def _lag(group: GroupView) -> str:
    events = number_of(group.lag_events or 0, "events")
    return events if group.lag_s is None else f"{events} ({span(group.lag_s)})"


def _lags_far(group: GroupView) -> bool:
    return 1000 * (group.lag_s or 0) > causes.DOUBTFUL_LAG_MS


def _if_unused(group: GroupView) -> str:
    return f"If it is no longer needed, run `tidegate group delete {quote(group.name)}`."


def _is_stopped_sink(group: GroupView) -> bool:
    """A sink with `until_end` exits by itself. One that does not report may be such a sink, so only its lag counts.

    A sink that has read nothing has no member either while it waits for its first stream.
    """
    is_service = any(report.holds or not report.until_end for report in group.sink_reports[:1])
    return group.state == "Empty" and is_service and bool(group.partitions or group.held)


def sinks(snapshot: Snapshot) -> Iterator[Finding]:
    """Report sinks that are stopped, are stuck, or have set events aside."""
    now_ms = snapshot.now_ms
    for group in possible_sinks(snapshot):
        subject, reports = f"group:{group.name}", group.sink_reports
        if not reports:
            if _lags_far(group) and any(m.client_id == sink_report.CLIENT_ID for m in group.members):
                text = f"The sink of group {group.name} lags by {_lag(group)}, and does not report whether it is stuck."
                yield Finding(
                    causes.UNKNOWN, subject, text, f"{where_tidegate_runs()}, run `tidegate doctor sink-KIND`."
                )
            continue
        sink = f"The {reports[0].sink} sink of group {group.name}"
        hint = f"{where_services_are_managed()}, {read_log(str(sink_service(group)))}."
        held, release = held_text(group), release_hint(group)
        if outage := database_outage(group, now_ms):
            report, state, remedy = outage
            text = f"{sink} is stuck, because its database {state}.{held}"
            remedy += " The sink resumes by itself."
            yield Finding(causes.SINK_STUCK, subject, text, remedy + release, report.stuck_since_ms)
        elif reason := awaited_tables(group, now_ms):
            text = f"{sink} waits, and stores nothing: {reason}.{held}"
            yield Finding(causes.SINK_STUCK, subject, text, "The sink continues by itself when it can use its tables.")
        elif _is_stopped_sink(group):
            text = f"{sink} is stopped, or can't start." + (held or f" It lags by {_lag(group)}.")
            yield Finding(causes.SINK_STOPPED, subject, text, hint + (release or f" {_if_unused(group)}"))
        elif group.members and (stuck := next((one for one in reports if one.stuck_since_ms), None)):
            text = f"{sink} is stuck: {stuck.problem}.{held}"
            yield Finding(causes.SINK_STUCK, subject, text, hint + release, stuck.stuck_since_ms)
        elif group.members and group.lag_events and now_ms - reports[0].time_ms > causes.SINK_STUCK_MS:
            text = f"{sink} has not reported for {age(reports[0].time_ms, now_ms)}, and lags by {_lag(group)}."
            yield Finding(causes.SINK_STUCK, subject, text + held, hint + release)
        if recent := [one for one in reports if one.set_aside_ms and now_ms - one.set_aside_ms < causes.RECENT_MS]:
            events = number_of(max(one.set_aside for one in recent), "events")
            text = f"{sink} has set {events} aside, the last one {when(recent[0].set_aside_ms or 0, now_ms)}."
            yield Finding(causes.SINK_REJECTS, subject, text, hint)


def groups(snapshot: Snapshot) -> Iterator[Finding]:
    """Report groups that lose events to retention or soon will, that have no members, or that fall behind."""
    for group in snapshot.groups:
        subject, name = f"group:{group.name}", group.name
        describe = f"Run `tidegate group describe {quote(name)}`."
        if group.health is Health.UNKNOWN and group.state != "Dead":
            yield Finding(causes.UNKNOWN, subject, f"The state of group {name} is not known.", describe)
        if not group.lag_events:
            continue
        subscribed = {stream for member in group.members for stream, _ in member.partitions}
        lagging = [one for one in group.partitions if one.lag_events and (not subscribed or one.stream in subscribed)]
        warns = not has_countdown(snapshot, group)
        if at_risk := [one for one in lagging if one.expired_events or (warns and one.expiring_events)]:
            stream, expired = at_risk[0].stream, sum(one.expired_events for one in at_risk)
            soon = number_of(sum(one.expiring_events for one in at_risk), "events")
            text = f"Group {name} will soon lose {soon} of stream {stream} to retention."
            if expired:
                text = f"Group {name} has lost {number_of(expired, 'events')} of stream {stream} to retention."
            hint = f"Let it catch up, or raise the retention with `tidegate stream alter {stream}`. {_if_unused(group)}"
            yield Finding(causes.GROUP_LOSES_EVENTS, subject, text, hint)
        elif _lags_far(group) and any(one.expiring_below is None for one in lagging):
            text = f"Group {name} lags by {_lag(group)}, and the retention of its streams is not known."
            yield Finding(causes.UNKNOWN, subject, text, _GRANT, word="retention unknown")
        elif group.state == "Empty" and not _is_stopped_sink(group):
            text = f"Group {name} has no members, and lags by {_lag(group)}."
            yield Finding(causes.GROUP_WITHOUT_MEMBERS, subject, text, f"Start its consumer. {_if_unused(group)}")
        elif group.state != "Empty" and (group.health is Health.WARNING or any(one.is_overdue for one in group.held)):
            rising = ", and rising" if group.health is Health.WARNING else ""
            text = f"Group {name} lags by {_lag(group)}{rising}.{held_text(group)}"
            yield Finding(causes.GROUP_FALLS_BEHIND, subject, text, describe + release_hint(group))


FINDERS: Final[tuple[Callable[[Snapshot], Iterator[Finding]], ...]] = (
    unreadable_sources,
    unreported_sites,
    waiting_machines,
    differing_sites,
    unpublished_accounts,
    losses,
    core_losses,
    open_checks,
    gone_bridges,
    refusing_bridges,
    overloads,
    bridge_warnings,
    differing_keys,
    streams,
    nodes,
    certificates,
    unfinished_retirement,
    filling_disks,
    paused_sinks,
    sinks,
    sink_gaps,
    left_out_streams,
    sink_notices,
    alarm_service,
    logins,
    groups,
)
"""The functions to call while the core answers. `alerts.py` adds `integrity`, and `of_edge` for the worst edges."""


def _at_site() -> str:
    return f"At the site, {run_site_doctor()}."


def _at_bridge() -> str:
    return f"{where_tidegate_runs()}, run `{as_root('tidegate doctor bridge')}`."

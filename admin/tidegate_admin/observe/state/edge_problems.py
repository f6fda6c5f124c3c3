"""Words the causes in one edge's status report, with the report's figures. It does no I/O."""

from collections.abc import Callable, Mapping
from typing import Final, cast

from tidegate.site_state import SILENT_AFTER_MS
from tidegate_admin.observe.card_wear import describe_life, wear_remedy
from tidegate_admin.observe.state.model import SEVERITY, EdgeProblem
from tidegate_admin.observe.state.reports import EdgeReport
from tidegate_admin.units import clock, count, number_of, size, span, when
from tidegate_runtime import causes
from tidegate_runtime.causes import Cause
from tidegate_wire.uplink.status_report import StatusReport
from tidegate_wire.uplink.upgrade import UpgradeReport, UpgradeState


def edge_problems(
    report: EdgeReport, now_ms: int, *, is_online: bool, is_draining: bool, had_accounts: bool
) -> list[EdgeProblem]:
    """Return an edge's problems, the worst first. `is_draining` and `had_accounts` come from its earlier reports."""
    own = report.status
    found = causes.causes_in(own, is_online=is_online)
    problems = [_WORDINGS.get(one, _summary)(one, own) for one in found if one not in (causes.BACKLOG, causes.CLOCK)]
    if causes.BACKLOG in found and not is_draining:
        oldest_ms = own.oldest_event_time_ms
        oldest = "" if oldest_ms is None else f" The oldest is from {clock(oldest_ms, now_ms)} UTC."
        text = f"its backlog of {count(own.backlog_events)} events is not draining.{oldest}"
        problems.append(EdgeProblem(causes.BACKLOG, text))
    if is_online and causes.is_clock_off(ahead_ms := _clock_offset_ms(report)):
        by = span(abs(ahead_ms) / 1000)
        side = f"{by} ahead of" if ahead_ms > 0 else f"at least {by} behind"
        problems.append(EdgeProblem(causes.CLOCK, f"its clock is {side} the bridge's."))
    if (ends_ms := own.certificate_ends_ms) is not None and ends_ms - now_ms < causes.CERTIFICATE_WARNING_MS:
        text = f"its certificate {'expires' if ends_ms > now_ms else 'expired'} {when(ends_ms, now_ms)}. Renew it."
        problems.append(EdgeProblem(causes.expiry_cause(ends_ms - now_ms), text))
    if own.lacks_accounts(had_accounts=had_accounts):
        text = "it has lost its device accounts, so " + (
            "no device can log in." if own.accounts == "damaged" else "its devices' logins and topic ACLs do not apply."
        )
        problems.append(EdgeProblem(causes.NO_ACCOUNTS, text, f"Run `tidegate device sync {own.edge}`."))
    return sorted(problems, key=lambda problem: -SEVERITY[problem.health])


def _clock_offset_ms(report: EdgeReport) -> int:
    """An older edge reports no offset. A bridge that starts finds retained reports, as old as their interval."""
    own = report.status
    if own.clock_offset_ms is not None:
        return own.clock_offset_ms
    ahead_ms = own.time_ms - report.written_ms if report.is_full else 0
    return ahead_ms if ahead_ms > 0 else min(0, ahead_ms + (own.interval_ms or SILENT_AFTER_MS))


def _summary(cause: Cause, _: StatusReport) -> EdgeProblem:
    return EdgeProblem(cause, f"it {cause.summary}.", cause.remedy)


def _duplicate_id(cause: Cause, own: StatusReport) -> EdgeProblem:
    addresses = " and ".join(sorted(filter(None, (own.address, own.twin_address))))
    return EdgeProblem(cause, f"two edges use this id ({addresses}). Give one of them another id.")


def _hears_no_bridge(cause: Cause, _: StatusReport) -> EdgeProblem:
    text = "it is connected, but no bridge answers. Check the bridge's log. If you run a broker, check its ACL."
    return EdgeProblem(cause, text)


def _volatile_storage(cause: Cause, own: StatusReport) -> EdgeProblem:
    return EdgeProblem(cause, f"it {cause.summary}: {own.volatile_storage}.", cause.remedy)


def _disk_failed(cause: Cause, own: StatusReport) -> EdgeProblem:
    disk = "SD card" if own.card_bytes else "SD card or disk"
    hint = (
        "The edge resumes if the disk does, and loses QoS 0 events until then. `dmesg` there has the cause. "
        f"Before you replace the {disk}, let the backlog drain, and save the rest with `tidegate edge backup`."
    )
    return EdgeProblem(cause, f"its {disk} has failed, so it acknowledges no events: {own.disk_trouble}.", hint)


def _no_room(cause: Cause, own: StatusReport) -> EdgeProblem:
    streams = ", ".join(own.refused_streams)
    return EdgeProblem(cause, f"it has no room for events of {streams}, and does not acknowledge them.")


def _backlog_near_limit(cause: Cause, own: StatusReport) -> EdgeProblem:
    used, limit = own.backlog_bytes, own.backlog_bytes_max or 1
    return EdgeProblem(
        cause, f"its backlog is at {100 * used // limit} % of the limit ({size(used)} of {size(limit)})."
    )


def _disk_nearly_full(cause: Cause, own: StatusReport) -> EdgeProblem:
    used = 1 - (own.disk_free_bytes or 0) / (own.disk_total_bytes or 1)
    return EdgeProblem(cause, f"its disk is {100 * used:.0f} % full, with {size(own.disk_free_bytes)} free.")


def _card_wear(cause: Cause, own: StatusReport) -> EdgeProblem:
    written, budget = size(own.disk_written_bytes_day), own.disk_write_budget_bytes_day
    if not own.card_bytes:
        return EdgeProblem(cause, f"it writes {written} a day to its SD card, over the budget of {size(budget)}.")
    life = describe_life(own.card_life_years or 0)
    text = f"it writes {written} a day, which wears out its SD card of {size(own.card_bytes)} in {life}."
    return EdgeProblem(cause, text, f"To spare it, {wear_remedy(own.card_bytes, budget_gb_day=(budget or 0) / 1e9)}.")


def _write_budget(cause: Cause, own: StatusReport) -> EdgeProblem:
    text = f"its write budget delays devices by up to {own.budget_delay_ms:,} ms for each PUBACK."
    return EdgeProblem(cause, text, cause.remedy)


def _readings_stopped(cause: Cause, own: StatusReport) -> EdgeProblem:
    return EdgeProblem(cause, f"it stores no readings: {own.readings_trouble}.", cause.remedy)


def _topics_stopped(cause: Cause, own: StatusReport) -> EdgeProblem:
    hint = "Correct the setting forward. If the topics are meant to stay at the site, add them to the setting local."
    return EdgeProblem(cause, f"it {cause.summary}: {own.stopped_topics}.", hint)


def _stuck_batch(cause: Cause, own: StatusReport) -> EdgeProblem:
    batch = own.stuck_batches[0]
    others = f", like {len(own.stuck_batches) - 1} of other streams" if own.stuck_batches[1:] else ""
    return EdgeProblem(
        cause,
        f"a batch of {batch.stream} ({size(batch.size_bytes)}, from event {batch.first_sequence}) does not get "
        f"through{others}. The stream waits for it. See uplink.batch_stuck in the edge's log.",
    )


def _possible_duplicates(cause: Cause, own: StatusReport) -> EdgeProblem:
    events = number_of(own.possible_duplicates, "events")
    return EdgeProblem(cause, f"up to {events} may be stored twice. Its log has the reason.")


def _evicted_sessions(cause: Cause, own: StatusReport) -> EdgeProblem:
    dropped = ((own.evicted_messages, "queued messages"), (own.evicted_sessions, "sessions"))
    what = " and ".join(number_of(number, noun) for number, noun in dropped if number)
    hint = f"`tidegate site logs {own.edge}` names the clients. {cause.remedy}"
    return EdgeProblem(cause, f"it has dropped {what} of offline clients to make room for others.", hint)


def _settings_rejected(cause: Cause, own: StatusReport) -> EdgeProblem:
    hint = f"Correct the fleet file and apply it again, or run `tidegate config rollback --site {own.edge}`."
    return EdgeProblem(cause, f"its desired configuration was not applied: {own.settings_trouble.rstrip('.')}.", hint)


def _open_to_anyone(cause: Cause, own: StatusReport) -> EdgeProblem:
    return EdgeProblem(cause, f"it {cause.summary}, at {own.open_listeners}.", cause.remedy)


def _policy_unfit(cause: Cause, own: StatusReport) -> EdgeProblem:
    return EdgeProblem(cause, f"its stream settings do not fit its events: {own.policy_trouble}")


def _upgrade_failed(cause: Cause, own: StatusReport) -> EdgeProblem:
    upgrade = cast("UpgradeReport", own.upgrade)
    what, word = ("was rolled back", "rolled back") if upgrade.state == UpgradeState.ROLLED_BACK else ("failed", "")
    hint = f"Upgrade it again, or dismiss this with `tidegate site upgrade --cancel {own.edge}`."
    return EdgeProblem(cause, f"its upgrade to {upgrade.version} {what}: {upgrade.reason.rstrip('.')}.", hint, word)


def _upgrade_waits(cause: Cause, own: StatusReport) -> EdgeProblem:
    upgrade = cast("UpgradeReport", own.upgrade)
    hint = f"The site keeps trying. To stop it, run `tidegate site upgrade --cancel {own.edge}`."
    return EdgeProblem(cause, f"its upgrade to {upgrade.version} is waiting: {upgrade.reason.rstrip('.')}.", hint)


_WORDINGS: Final[Mapping[Cause, Callable[[Cause, StatusReport], EdgeProblem]]] = {
    causes.DUPLICATE_ID: _duplicate_id,
    causes.HEARS_NO_BRIDGE: _hears_no_bridge,
    causes.VOLATILE_STORAGE: _volatile_storage,
    causes.DISK_FAILED: _disk_failed,
    causes.NO_ROOM: _no_room,
    causes.BACKLOG_NEAR_LIMIT: _backlog_near_limit,
    causes.DISK_NEARLY_FULL: _disk_nearly_full,
    causes.CARD_WEAR: _card_wear,
    causes.WRITE_BUDGET: _write_budget,
    causes.READINGS_STOPPED: _readings_stopped,
    causes.TOPICS_STOPPED: _topics_stopped,
    causes.STUCK_BATCH: _stuck_batch,
    causes.POSSIBLE_DUPLICATES: _possible_duplicates,
    causes.EVICTED_SESSIONS: _evicted_sessions,
    causes.SETTINGS_REJECTED: _settings_rejected,
    causes.OPEN_TO_ANYONE: _open_to_anyone,
    causes.POLICY_UNFIT: _policy_unfit,
    causes.UPGRADE_FAILED: _upgrade_failed,
    causes.UPGRADE_WAITS: _upgrade_waits,
}
"""A cause that is not listed here is worded by its summary."""

"""Runs doctor's checks inside a running edge, which sends the findings to `tidegate site doctor`."""

from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any, Final

from tidegate_admin.observe.doctor.checks import checks, make_plan
from tidegate_admin.observe.doctor.findings import Finding, ok, skipped, warning
from tidegate_admin.observe.doctor.running import Running, judge_card, judge_running
from tidegate_admin.units import size
from tidegate_edge.diagnostics.doctor import EdgeState
from tidegate_edge.former_defaults import describe_site_commits, read_kept_defaults
from tidegate_runtime.causes import POLICY_UNFIT, SETTINGS_REJECTED, TOPICS_STOPPED, VOLATILE_STORAGE
from tidegate_runtime.observability.endpoint import render
from tidegate_wire.errors import TidegateError
from tidegate_wire.uplink.desired_config import overrides_in_words

_CHECKED: Final = (POLICY_UNFIT, SETTINGS_REJECTED, TOPICS_STOPPED, VOLATILE_STORAGE)


def run_checks(state: EdgeState) -> list[dict[str, Any]]:
    """Return the findings as JSON objects. Ports and the uplink are not tried, because the edge is using them."""
    plan = make_plan("edge", state.settings.model_dump(mode="json") | (read_kept_defaults(state.settings) or {}))
    findings = [
        _settings(state),
        *(warning("stream policy", text, POLICY_UNFIT.remedy) for text in state.policy.troubles),
    ]
    findings += [ok("stream policy", text) for text in state.policy.notes]
    if state.stopped_topics:
        found = f"the edge {TOPICS_STOPPED.summary}: {state.stopped_topics}"
        findings.append(warning(TOPICS_STOPPED.kind, found, TOPICS_STOPPED.remedy))
    for check in checks(replace(plan, listens={}, mqtt={}), asks_running=False):
        try:
            findings += check.run()
        except (OSError, TidegateError) as error:
            findings.append(skipped(check.doing, str(error)))
    findings += _running(state)
    return [finding.as_dict() | {"exit_code": finding.exit_code} for finding in findings]


def _settings(state: EdgeState) -> Finding:
    version = state.settings_version
    found = f"desired configuration version {version}" if version else "the site's own, without desired configuration"
    found = "; ".join(filter(None, (found, overrides_in_words(state.overridden_settings))))
    if state.settings_trouble:
        return warning("settings", f"{found}; {state.settings_trouble}", "see `tidegate config diff`")
    return ok("settings", found)


def _running(state: EdgeState) -> Iterator[Finding]:
    settings = state.settings
    details: Mapping[str, Any] = state.readiness.details
    metrics = render("edge", state.readings, "").body.decode()
    running = Running(missing=list(state.readiness.missing), details=details, metrics=metrics)
    logs = f"tidegate site logs {settings.id}"
    yield from judge_running(running, component="edge", uplink_answers=True, log=logs, checked=_CHECKED)
    backlog = f"{details['backlog_events']:,} events wait, in {size(details['backlog_bytes'])}"
    if details["lost_events"]:
        lost = f"{backlog}; {details['lost_events']:,} events were lost since the event log was created"
        yield warning("backlog", lost, "`tidegate tail tidegate.losses` shows the loss records")
    else:
        yield ok("backlog", backlog)
    kept_events, kept_bytes = (running.total(f"tidegate_edge_kept_{unit}") for unit in ("events", "bytes"))
    yield ok("kept events", f"{kept_events:,.0f} delivered events can be resent, in {size(round(kept_bytes))}")
    yield ok("devices", f"{running.total('tidegate_edge_connections'):,.0f} connected")
    yield ok("commits", describe_site_commits(settings))
    yield from judge_card(running, budget_gb_day=settings.write_budget_gb_day, card_bytes=settings.card_bytes())

"""Follows a request to a site from its sending to its end, and decides when it may be repeated."""

import math
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final

from tidegate_runtime.backoff import Backoff
from tidegate_runtime.desired.judgement import REPORT_LAG_MS, Correction, Judge, Pages, Site
from tidegate_runtime.desired.progress import Attempt, Failure, State, Track
from tidegate_wire.uplink.commands import PAGE_BYTES, Outcome, Status, why_refused
from tidegate_wire.uplink.json_fields import UplinkMessageError

ID_PREFIX: Final = "desired-"

EXPIRES_MS: Final = 120_000
"""A command expires soon, because the gateway sends another. So a site that returns gets nothing outdated."""
SLOWEST_BYTES_PER_S: Final = 200
GRACE_MS: Final = 60_000
"""The time that a site has after reconnecting, or after a deadline, to report an outcome."""
PAUSE_MS: Final = Backoff(first=5_000, longest=3_600_000)
REFUSAL_KEPT_MS: Final = 6 * 3_600_000
"""A refusal costs the site nothing, and its cause may pass. So the gateway asks again, sooner if the edge restarts."""
_REASON_LENGTH_MAX: Final = 600


def begun(request: Correction, site: Site, subject: str) -> Attempt:
    """Return the attempt with which a request is sent."""
    payloads, last, target = request.payloads, request.after.attempt, request.target or request.after.target
    size_bytes = len(payloads) * PAGE_BYTES if isinstance(payloads, Pages) else sum(map(len, payloads))
    is_repeat = last is not None and last.target == target and last.session == site.report.session
    return Attempt(
        id=f"{ID_PREFIX}{subject}-{site.now_ms}",
        target=target,
        is_question=request.is_question,
        is_aside=bool(request.target),
        commands=len(payloads),
        session=site.report.session,
        repeats=last.repeats + 1 if last and is_repeat else 0,
        sent_ms=site.now_ms,
        expires_ms=site.now_ms + EXPIRES_MS + 1000 * size_bytes // SLOWEST_BYTES_PER_S,
        work_ms=round(1000 * request.work_s),
    )


def not_before_ms(request: Correction, site: Site) -> int:
    """Return when a request may be sent. The pause doubles while a site keeps needing the same thing."""
    last = request.after.attempt
    if last is None or last.target != (request.target or request.after.target):
        return 0
    if last.is_question and last.is_answered and not request.is_question:
        return 0
    repeats = last.repeats if last.session == site.report.session else 0
    return last.sent_ms + PAUSE_MS.delay(repeats)


def void_at_ms(attempt: Attempt, connected_ms: int | None) -> float:
    """Return when to stop waiting for an outcome. `connected_ms` is None while the site is offline."""
    if not attempt.is_fetched:
        return attempt.expires_ms + GRACE_MS
    return math.inf if connected_ms is None else max(attempt.expires_ms + attempt.work_ms, connected_ms) + GRACE_MS


def with_outcomes(judge: Judge[Any], site: Site, track: Track, outcomes: Sequence[Outcome], *, is_void: bool) -> Track:
    """Return a track whose attempt is open, after all outcomes that its commands have had so far."""
    attempt = track.attempt
    assert attempt is not None
    ends = {one.id: one for one in reversed(outcomes) if one.final}
    # A bridge writes `expired` for a command that no edge has fetched.
    is_fetched = attempt.is_fetched or any(one.status in (Status.SENT, Status.ACCEPTED) for one in outcomes)
    if len(ends) < attempt.commands and not is_void:
        return replace(track, attempt=replace(attempt, is_fetched=is_fetched))
    ordered = [ends[name] for number in range(attempt.commands) if (name := f"{attempt.id}.{number}") in ends]
    answers = [one.answer for one in ordered if one.ok]
    refusal = next((one for one in ordered if one.status is Status.REFUSED), None)
    is_answered = False
    with suppress(UplinkMessageError):
        if answers:
            track, is_answered = judge.answered(site, track, answers), len(answers) == attempt.commands
    if is_answered and not attempt.is_question and not attempt.is_aside:
        track = replace(track, delivered=attempt.target)
    if refusal:
        reason = why_refused(refusal, site.report.software)[:_REASON_LENGTH_MAX]
        state, started_ms = judge.refusal(refusal.code), site.report.started_ms
        failure = Failure(target=attempt.target, state=state, reason=reason, time_ms=site.now_ms, started_ms=started_ms)
        track = track.with_failure(failure)
    return replace(
        track, attempt=replace(attempt, is_fetched=is_fetched, ended_ms=site.now_ms, is_answered=is_answered)
    )


def trusts_answer(track: Track | None, *, connected_ms: int | None, reported_ms: int, now_ms: int) -> bool:
    """Whether the site's last answer may be later than its last full report, which is from `reported_ms`."""
    if track is None or track.attempt is None or not track.attempt.is_answered:
        return False
    ended_ms = track.attempt.ended_ms
    if connected_ms is None:
        return reported_ms <= ended_ms
    return connected_ms <= ended_ms and now_ms < ended_ms + REPORT_LAG_MS


def retry_at_ms(failure: Failure, site: Site) -> float:
    """Return when a failure is forgotten."""
    if failure.state is not State.REFUSED or not site.report.online:
        return math.inf
    return failure.time_ms + (REFUSAL_KEPT_MS if failure.started_ms == site.report.started_ms else GRACE_MS)

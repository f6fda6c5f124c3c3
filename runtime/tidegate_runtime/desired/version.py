"""Compares the version that a site runs with its desired one.

The site reports the rollout of its last upgrade, which is the id of the declaration and the time of the request. So
even a restored gateway can tell that a site has had a later one.
"""

import re
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from tidegate_runtime.desired.declarations import ID, DeclaredVersion, time_of
from tidegate_runtime.desired.judgement import Correction, Judgement, Site
from tidegate_runtime.desired.progress import Failure, State, VersionTrack
from tidegate_wire.uplink.commands import too_old
from tidegate_wire.uplink.upgrade import (
    METERED,
    NOT_SET_UP,
    UPGRADE_HANDLER,
    UpgradeReport,
    UpgradeRequest,
    UpgradeState,
    is_later,
    reported_version,
)

_BEFORE_INSTALLATION: Final = (UpgradeState.DOWNLOADING, UpgradeState.WAITING)
_ROLLOUT: Final = re.compile(rf"{ID.pattern}\.(\d+)", re.ASCII)

Step = tuple[VersionTrack, Correction | None]


class VersionJudge:
    """The `Judge` of versions."""

    handler = UPGRADE_HANDLER

    def judge(self, site: Site, track: VersionTrack | None) -> Judgement | None:
        """See `Judge`."""
        if (declared := site.desired.latest(DeclaredVersion, site.name, site.labels)) is None:
            return (
                Judgement(track=replace(track, state=State.IN_SYNC, target="", step="", reason="")) if track else None
            )
        declared = replace(declared, version=reported_version(declared.version))  # 0.4.0 has stored other spellings
        if track and track.step and not site.report.is_known:
            # A last will names the version that ran, but not whether it had passed its trial.
            state = State.OFFLINE if track.step in _BEFORE_INSTALLATION else State.WORKING
            return Judgement(track=replace(track, target=declared.id, state=state), declaration=declared)
        track = replace(track or VersionTrack(), target=declared.id, step="", reason="")
        track, request = _compare(site, track, declared)
        return Judgement(track=track, declaration=declared, channel=declared.channel, request=request)

    def answered(self, site: Site, track: VersionTrack, answers: Sequence[bytes]) -> VersionTrack:  # noqa: ARG002
        """See `Judge`. The site's reports show what becomes of the request."""
        return track

    def refusal(self, code: str) -> State:  # noqa: ARG002
        """See `Judge`."""
        return State.REFUSED


def _compare(site: Site, track: VersionTrack, declared: DeclaredVersion) -> Step:
    report, wanted, all_sites = site.report, declared.version, site.rollout_of(declared)
    upgrade = report.upgrade or UpgradeReport(state=UpgradeState.IDLE)
    rollout = upgrade.rollout.partition(".")[0]
    is_own_work = upgrade.version == report.version and 0 < _requested_ms(upgrade) <= track.requested_ms
    if is_own_work and upgrade.state == UpgradeState.UPGRADED:
        track = replace(track, had=report.version)
    if site.trusts_answer and track.attempt and not _shows_request(track, upgrade):
        return replace(track, state=State.WORKING), None
    if not report.is_known and track.delivered == declared.id and track.state is not State.IN_SYNC:
        return _with_failure(track) or (replace(track, state=State.OFFLINE), None)
    if wanted and report.version == wanted and not upgrade.is_running:
        reason = upgrade.reason if rollout == declared.id else ""
        track = replace(track, had=wanted, failures=(), requested_ms=max(track.requested_ms, _requested_ms(upgrade)))
        is_tested = not reason if report.is_known else track.is_tested  # the only such reason is a lack of devices
        return replace(track, state=State.IN_SYNC, reason=reason, is_tested=is_tested), None
    if rollout != declared.id and _requested_ms(upgrade) > max(track.requested_ms, time_of(declared.id)):
        reason = f"its upgrade to {upgrade.version} is later than any that the gateway has for it"
        return replace(track, state=State.NEWER if wanted else State.IN_SYNC, reason=reason if wanted else ""), None
    if upgrade.is_running:
        return _follow(site, track, declared, upgrade)
    if upgrade.has_failed and (rollout, upgrade.version) == (declared.id, wanted) and not track.failure_at(declared.id):
        state = State.ROLLED_BACK if upgrade.state == UpgradeState.ROLLED_BACK else State.FAILED
        track = track.with_failure(Failure(target=declared.id, state=state, reason=upgrade.reason, time_ms=site.now_ms))
    is_out_of_reach = not wanted or track.failure_at(declared.id) or (all_sites and all_sites.is_stopped)
    if is_out_of_reach and (repair := _repair(site, track, declared, upgrade)):
        return replace(track, reason=f"it has lost version {track.had}"), repair
    if not wanted:
        is_shown = upgrade.has_failed and rollout != declared.id
        return replace(track, state=State.IN_SYNC), _cancellation(track, upgrade) if is_shown else None
    return _with_failure(track) or _start(site, track, declared, upgrade)


def _start(site: Site, track: VersionTrack, declared: DeclaredVersion, upgrade: UpgradeReport) -> Step:
    report, rollout = site.report, upgrade.rollout.partition(".")[0]
    obstacles = {
        (State.UNABLE, too_old(report.software)): report.is_known and report.upgrade is None,
        (State.UNABLE, upgrade.reason or NOT_SET_UP): upgrade.state == UpgradeState.NOT_SET_UP,
        (State.NEWER, f"it runs {report.version}, which is later than {declared.version}"): (
            is_later(report.version, declared.version) and report.version not in (track.had, *declared.replaces)
        ),
        (State.LEFT_OUT, METERED): report.metered and not declared.metered,
        (State.CANCELLED, upgrade.reason): (
            upgrade.state == UpgradeState.CANCELLED and rollout == declared.id and upgrade.rollout != track.cancelled
        ),
    }
    for (state, reason), applies in obstacles.items():
        if applies:
            return replace(track, state=state, reason=reason), None
    track = replace(track, reason=f"it runs {report.version} instead of {declared.version}")
    return track, replace(_request(site, track, declared, declared.version), is_paced=track.had != declared.version)


def _follow(site: Site, track: VersionTrack, declared: DeclaredVersion, upgrade: UpgradeReport) -> Step:
    """Follow an upgrade that runs at the site. One that is no longer wanted ends, unless it is being installed."""
    is_own = upgrade.rollout.partition(".")[0] == declared.id
    can_stop = upgrade.state in _BEFORE_INSTALLATION
    state = State.OFFLINE if can_stop and not site.report.online else State.WORKING
    track = replace(track, state=state, step=upgrade.state, reason=upgrade.reason)
    if is_own:
        all_sites = site.rollout_of(declared)
        is_doomed = can_stop and upgrade.version != track.had and all_sites and all_sites.is_doomed
        return track, _cancellation(track, upgrade) if is_doomed else None
    if upgrade.version == declared.version:
        return track, _request(site, track, declared, declared.version)
    if not can_stop:
        track = replace(track, state=State.WAITING, reason=f"it is too late to cancel {upgrade.version}")
    return track, _cancellation(track, upgrade)


def _with_failure(track: VersionTrack) -> Step | None:
    failure = track.failure_at(track.target)
    return (replace(track, state=failure.state, reason=failure.reason), None) if failure else None


def _repair(site: Site, track: VersionTrack, declared: DeclaredVersion, upgrade: UpgradeReport) -> Correction | None:
    """Return the request that brings a new SD card back to the site's last working version."""
    report, target = site.report, f"repair/{track.had}"
    is_interrupted = upgrade.state == UpgradeState.CANCELLED and upgrade.rollout == track.cancelled
    is_new = report.upgrade is not None and (upgrade.state == UpgradeState.IDLE or is_interrupted)
    if not (is_new and is_later(track.had, report.version)) or track.failure_at(target):
        return None
    if report.metered and not declared.metered:
        return None
    return replace(_request(site, track, declared, track.had), target=target)


def _request(site: Site, track: VersionTrack, declared: DeclaredVersion, version: str) -> Correction:
    request = UpgradeRequest(version=version, rollout=f"{declared.id}.{site.now_ms}", metered=declared.metered)
    return Correction(payloads=[request.encode()], after=replace(track, requested_ms=site.now_ms))


def _cancellation(track: VersionTrack, upgrade: UpgradeReport) -> Correction | None:
    target = f"cancel/{upgrade.rollout}"
    is_done = track.attempt is not None and track.attempt.target == target and track.attempt.is_answered
    after = replace(track, cancelled=upgrade.rollout)
    return None if is_done else Correction(payloads=[UpgradeRequest().encode()], after=after, target=target)


def _shows_request(track: VersionTrack, upgrade: UpgradeReport) -> bool:
    """Whether the site's report is from after its last answer."""
    assert track.attempt is not None
    if track.attempt.target.startswith("cancel/"):
        return upgrade.state not in _BEFORE_INSTALLATION and not upgrade.has_failed
    return _requested_ms(upgrade) == track.attempt.sent_ms


def _requested_ms(upgrade: UpgradeReport) -> int:
    """Return when a gateway asked for the site's last upgrade, or 0 if something else did."""
    found = _ROLLOUT.fullmatch(upgrade.rollout)
    return int(found[1]) if found else 0

"""Rolls a version out to sites, follows their progress in their status reports, and cancels such rollouts.

The core's command stream is the only record of a rollout. A site runs its requests in order, and each replaces the one
before it. So a cancellation also reaches a site that was offline, before that site installs anything.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import AsyncIterator, Callable, Container, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple, TypeAlias

from tidegate import SiteStatus
from tidegate_admin.rollout.engine import Cluster, Fleet, Pace, Request, Rollout, why_not_online
from tidegate_admin.rollout.outcomes import FAILURES, SiteOutcome, Status, WaveSent, too_old
from tidegate_admin.sites.selection import SiteSelection
from tidegate_wire.errors import ConfigError
from tidegate_wire.uplink.json_fields import UplinkMessageError, from_json
from tidegate_wire.uplink.upgrade import (
    METERED,
    NOT_SET_UP,
    UPGRADE_HANDLER,
    VERSION,
    UpgradeReport,
    UpgradeRequest,
    UpgradeState,
)

LOOK_INTERVAL_S: Final = 3.0
OFFLINE_S_MAX: Final = 120.0
"""How long a rollout waits for a site that went offline before its installation."""
CANCEL_WAIT_S: Final = 30.0

_STATUSES: Final[Mapping[str, Status]] = {
    UpgradeState.UPGRADED: Status.UPGRADED,
    UpgradeState.ROLLED_BACK: Status.ROLLED_BACK,
    UpgradeState.FAILED: Status.FAILED,
    UpgradeState.CANCELLED: Status.CANCELLED,
}
_BEFORE_INSTALLATION: Final = (UpgradeState.DOWNLOADING, UpgradeState.WAITING)


class Step(NamedTuple):
    """A site has reported a step that is not its last."""

    site: str
    state: str
    reason: str


UpgradeEvent: TypeAlias = WaveSent | SiteOutcome | Step


class _Asked(NamedTuple):
    site: str
    command: str
    request: UpgradeRequest
    is_void: bool
    """Whether it was refused or has expired."""


def parse_version(text: str) -> str:
    """Return a version as edges report it. Raises `ConfigError` if it is none."""
    if not VERSION.fullmatch(version := text.removeprefix("v").replace("~dev", ".dev")):
        raise ConfigError(f"{text!r} is not a version", hint="give it as `tidegate version` prints it, such as 0.3.1")
    return version


async def upgrade_sites(
    cluster: Cluster,
    selection: SiteSelection,
    version: str,
    pace: Pace,
    on_event: Callable[[UpgradeEvent], None],
    *,
    metered: bool,
) -> list[SiteOutcome]:
    """Upgrade the selected sites, and return each one's outcome. `on_event` gets the progress as it happens.

    Raises:
        TidegateError: the selection has a mistake, or the core fails or refuses.
    """
    request = UpgradeRequest(version=version, rollout=secrets.token_hex(6), metered=metered)
    async with cluster.fleet() as fleet:
        names, history = selection.among(fleet.sites, cluster.login), await _history(fleet)
        # Otherwise a site that this rollout does not reach would still install what an earlier one asked for.
        wanted = _wanted_versions(history, fleet.sites)
        await _cancel(fleet, [name for name in names if wanted.get(name, version) != version], request.rollout, 0)
        asked = {one.site for one in history if one.request.version == version and not one.is_void}
        outcomes = [one for name in names if (one := _outcome_beforehand(fleet.site(name), request, asked))]
        for outcome in outcomes:
            on_event(outcome)
        payloads = dict.fromkeys(set(names) - {outcome.site for outcome in outcomes}, (request.encode(),))
        follower = _Follower(fleet, request, names, history, on_event)
        results = await Rollout(fleet, Request(UPGRADE_HANDLER, payloads, follower=follower), pace, on_event).run()
        statuses = [result.status for result in results]
        if Status.ROLLED_BACK in statuses and sum(status in FAILURES for status in statuses) > pace.failures_max:
            wanted = _wanted_versions(await _history(fleet), await fleet.gateway.sites())
            ended = {result.site for result in results if result.status in _STATUSES.values()}
            waiting = sorted(name for name in wanted.keys() - ended if wanted[name] == version)
            await _cancel(fleet, waiting, request.rollout, 0)
            for name in waiting:
                on_event(Step(name, UpgradeState.CANCELLED, f"{version} was rolled back at other sites"))
    return [*outcomes, *results]


async def cancel_upgrades(cluster: Cluster, selection: SiteSelection) -> list[SiteOutcome]:
    """Cancel the selected sites' upgrades, and stop the rollouts that include them. Return the sites that had one.

    Raises:
        TidegateError: the selection has a mistake, or the core fails or refuses.
    """
    async with cluster.fleet() as fleet:
        names, wanted = (
            selection.among(fleet.sites, cluster.login),
            _wanted_versions(await _history(fleet), fleet.sites),
        )
        failed = {name for name in names if (report := _upgrade_of(fleet.site(name))) and report.has_failed}
        outcomes = await _cancel(fleet, names, "", CANCEL_WAIT_S)
    return [_cancellation(outcome) for outcome in outcomes if outcome.site in wanted or outcome.site in failed]


def _cancellation(outcome: SiteOutcome) -> SiteOutcome:
    if outcome.status is Status.QUEUED:
        return SiteOutcome(outcome.site, Status.CANCELLED, "the site learns of it when it returns")
    with suppress(IndexError, UplinkMessageError):
        report = UpgradeReport.from_fields(from_json(outcome.answers[0], "answer"))
        if report.is_running or report.state == UpgradeState.UPGRADED:
            return SiteOutcome(outcome.site, Status.REFUSED, f"it is too late for {report.version}: {report.state}")
        return SiteOutcome(outcome.site, Status.CANCELLED)
    return outcome


async def _cancel(fleet: Fleet, names: Iterable[str], rollout: str, wait_s: float) -> list[SiteOutcome]:
    payloads = dict.fromkeys(names, (UpgradeRequest(rollout=rollout).encode(),))
    return await Rollout(fleet, Request(UPGRADE_HANDLER, payloads), Pace(wait_s)).run()


async def _history(fleet: Fleet) -> list[_Asked]:
    history = []
    for command, outcomes in await fleet.gateway.history():
        if command.topic == UPGRADE_HANDLER and not command.device:
            with suppress(UplinkMessageError):
                is_void = any(outcome.final and not outcome.ok for outcome in outcomes)
                history.append(_Asked(command.edge, command.id, UpgradeRequest.decode(command.payload), is_void))
    return history


def _wanted_versions(history: Sequence[_Asked], sites: Mapping[str, SiteStatus]) -> dict[str, str]:
    """Return the version that each site may still install, if there is one."""
    wanted = {name: one.version for name, site in sites.items() if (one := _upgrade_of(site)) and one.is_running}
    for name, request in {asked.site: asked.request for asked in history if not asked.is_void}.items():
        report = _upgrade_of(sites[name]) if name in sites else None
        is_known = report is not None and report.rollout == request.rollout
        if request.version and not is_known and not (name in sites and _runs(sites[name], request.version)):
            wanted[name] = request.version
    return wanted


def _upgrade_of(site: SiteStatus) -> UpgradeReport | None:
    return site.report.upgrade if site.report else None


def _runs(site: SiteStatus, version: str) -> bool:
    return site.software.rpartition(" ")[2] == version


def _outcome_beforehand(site: SiteStatus, request: UpgradeRequest, asked: Container[str]) -> SiteOutcome | None:
    """Return the outcome of a site that needs no request, or would refuse it. Such a site does not stop a rollout."""
    upgrade = _upgrade_of(site)
    # A last will names the version that ran, but not whether it had passed its trial.
    may_be_on_trial = upgrade.is_running if upgrade else site.name in asked
    if _runs(site, request.version) and not may_be_on_trial:
        return SiteOutcome(site.name, Status.IN_SYNC, f"it already runs {request.version}")
    if not site.online or site.report is None:  # a last will has no details, so the edge decides when it returns
        return None
    if upgrade is None:
        return SiteOutcome(site.name, Status.REFUSED, too_old(site.software))
    if upgrade.state == UpgradeState.NOT_SET_UP:
        return SiteOutcome(site.name, Status.REFUSED, NOT_SET_UP)
    return SiteOutcome(site.name, Status.LEFT_OUT, METERED) if site.report.metered and not request.metered else None


class _Follower:
    """Implements the engine's `Follower` with the sites' status reports."""

    def __init__(
        self,
        fleet: Fleet,
        request: UpgradeRequest,
        names: Iterable[str],
        history: Sequence[_Asked],
        on_step: Callable[[Step], None],
    ) -> None:
        self._fleet, self._request, self._names, self._on_step = fleet, request, set(names), on_step
        self._earlier = {asked.command for asked in history}
        self._reports: dict[str, UpgradeReport] = {}

    async def obstacle(self) -> str:
        for asked in await _history(self._fleet):
            is_foreign = asked.command not in self._earlier and asked.request.rollout != self._request.rollout
            if is_foreign and asked.site in self._names:
                other = asked.request.version
                return f"a rollout of {other} has replaced this one" if other else "the rollout was cancelled"
        return ""

    async def outcomes(self, sites: Sequence[str], wait_s: float) -> AsyncIterator[SiteOutcome]:
        began_s = time.monotonic()
        online_s = dict.fromkeys(sites, began_s)
        while online_s:
            await asyncio.sleep(min(LOOK_INTERVAL_S, wait_s))
            fleet, now_s = Fleet(self._fleet.gateway, await self._fleet.gateway.sites()), time.monotonic()
            is_gateway_down = not any(site.online for site in fleet.sites.values())
            for site in map(fleet.site, list(online_s)):
                online_s[site.name] = now_s if site.online or is_gateway_down else online_s[site.name]
                outcome = self._look(site, now_s - online_s[site.name])
                if outcome or now_s - began_s >= wait_s:
                    del online_s[site.name]
                    yield outcome or self._unfinished(site, wait_s)

    def _look(self, site: SiteStatus, offline_s: float) -> SiteOutcome | None:
        name, last, report = site.name, self._reports.get(site.name), _upgrade_of(site)
        # A later rollout of the same version continues this one's work at the site.
        if report and (report.version == last.version if last else report.rollout == self._request.rollout):
            if status := _STATUSES.get(report.state):
                return SiteOutcome(name, status, report.reason)
            if report != last:
                self._on_step(Step(name, report.state, report.reason))
            self._reports[name] = last = report
        elif report is not None and last is not None:
            # A site takes the request for another version only after its trial.
            if report.version and _runs(site, last.version):
                return SiteOutcome(name, Status.UPGRADED, f"a rollout of {report.version} follows")
            reason = f"a rollout of {report.version} has replaced this one; {self._last_step(name)}"
            return SiteOutcome(name, Status.CANCELLED, reason)
        if offline_s > OFFLINE_S_MAX and (last is None or last.state in _BEFORE_INSTALLATION):
            return SiteOutcome(name, Status.QUEUED, why_not_online(site))
        return None

    def _last_step(self, name: str) -> str:
        last = self._reports.get(name)
        step = "none" if last is None else ": ".join(filter(None, (last.state, last.reason)))
        return f"its last reported step is {step}"

    def _unfinished(self, site: SiteStatus, wait_s: float) -> SiteOutcome:
        facts = [f"it has not finished within {wait_s:g} s, and goes on", self._last_step(site.name)]
        return SiteOutcome(site.name, Status.NO_ANSWER, "; ".join(facts + [why_not_online(site)] * (not site.online)))

"""Declares the version that sites are to run, or cancels their upgrades, and waits for the sites."""

from collections.abc import Callable
from dataclasses import replace
from typing import Final

from tidegate import SiteStatus
from tidegate_admin.fleet.desired.declaring import Declaring, declaring
from tidegate_admin.fleet.desired.following import FollowingEvent, Goal
from tidegate_admin.fleet.rollout.engine import Cluster
from tidegate_admin.fleet.rollout.outcomes import SiteOutcome, Status
from tidegate_admin.fleet.sites.selection import SiteSelection, labels_dir
from tidegate_runtime.desired.declarations import DeclaredVersion, Waves
from tidegate_runtime.desired.progress import UNDER_WAY
from tidegate_runtime.desired.records import Subject
from tidegate_wire.errors import ConfigError
from tidegate_wire.uplink.upgrade import VERSION, UpgradeRequest, UpgradeState, reported_version

CANCEL_WAIT_S: Final = 30.0


def parse_version(text: str) -> str:
    """Return a version as edges report it. Raises `ConfigError` if it is none."""
    if not VERSION.fullmatch(version := reported_version(text)):
        raise ConfigError(f"{text!r} is not a version", hint="give it as `tidegate version` prints it, such as 0.3.1")
    return version


async def upgrade_sites(
    cluster: Cluster,
    selection: SiteSelection,
    version: str,
    waves: Waves,
    on_event: Callable[[FollowingEvent], None],
    *,
    metered: bool,
) -> list[SiteOutcome]:
    """Upgrade the selected sites, and return each one's outcome. `on_event` gets the progress as it happens.

    Raises:
        TidegateError: the selection has a mistake, or the core fails or refuses.
    """

    def worded(outcome: SiteOutcome) -> SiteOutcome:
        if outcome.status is Status.IN_SYNC:
            return replace(outcome, reason=f"it already runs {version}")
        return replace(outcome, status=Status.UPGRADED) if outcome.status is Status.ANSWERED else outcome

    async with declaring(_with_labels(cluster, selection)) as job:
        names, declared = _declaration(job, cluster, selection)
        running = frozenset(job.fleet.site(name).software.rpartition(" ")[2][:64] for name in names)
        declared = replace(declared, version=version, metered=metered, waves=waves, replaces=running - {""})
        await job.declare(declared)
        outcomes = await job.follow(
            Goal(Subject.VERSION, dict.fromkeys(names, declared.id), waves.wait_s, declared),
            lambda event: on_event(worded(event) if isinstance(event, SiteOutcome) else event),
            lambda _site: [UpgradeRequest(version=version, rollout=declared.id, metered=metered).encode()],
        )
    return list(map(worded, outcomes))


async def cancel_upgrades(cluster: Cluster, selection: SiteSelection) -> list[SiteOutcome]:
    """Have the selected sites stay at their versions. Return the sites whose upgrade was unfinished or had failed.

    Raises:
        TidegateError: the selection has a mistake, or the core fails or refuses.
    """
    async with declaring(_with_labels(cluster, selection)) as job:
        names, declared = _declaration(job, cluster, selection)
        await job.declare(declared)
        affected = [name for name in names if _has_upgrade(job, job.fleet.site(name))]
        late = {name: why for name in affected if (why := _why_too_late(job.fleet.site(name)))}
        # A stand-in does not know which offline sites have a request waiting.
        awaited = [name for name in (names if job.stand_in else affected) if name not in late]
        goal = Goal(Subject.VERSION, dict.fromkeys(awaited, declared.id), CANCEL_WAIT_S, declared)
        outcomes = await job.follow(goal, to_queue=lambda _site: [UpgradeRequest().encode()])
        results = [SiteOutcome(name, Status.REFUSED, why) for name, why in late.items()]
        results += [_cancellation(one) for one in outcomes if one.site in affected]
    return sorted(results, key=lambda one: one.site)


def _with_labels(cluster: Cluster, selection: SiteSelection) -> Cluster:
    directory = labels_dir(selection.directory, cluster.login) if selection.labels else selection.directory
    return replace(cluster, ca_dir=directory)


def _declaration(job: Declaring, cluster: Cluster, selection: SiteSelection) -> tuple[list[str], DeclaredVersion]:
    names, scope = selection.with_scope(job.fleet.sites, cluster.login)
    return names, DeclaredVersion(id=job.next_id(), scope=scope, channel=job.channel)


def _has_upgrade(job: Declaring, site: SiteStatus) -> bool:
    track = job.progress[site.name].version if site.name in job.progress else None
    report = site.report.upgrade if site.report else None
    is_waiting = track is not None and track.state in UNDER_WAY
    return is_waiting or bool(report and (report.is_running or report.has_failed))


def _why_too_late(site: SiteStatus) -> str:
    report = site.report.upgrade if site.report else None
    if report is None or not report.is_running or report.state in (UpgradeState.DOWNLOADING, UpgradeState.WAITING):
        return ""
    return f"it is too late for {report.version}: {report.state}"


def _cancellation(outcome: SiteOutcome) -> SiteOutcome:
    if outcome.status in (Status.QUEUED, Status.REVOKED):
        return SiteOutcome(outcome.site, Status.CANCELLED, "the site learns of it when it returns")
    return (
        SiteOutcome(outcome.site, Status.CANCELLED) if outcome.status in (Status.IN_SYNC, Status.ANSWERED) else outcome
    )

"""Implements `tidegate site upgrade` and `tidegate site restart`, which work over the sites' uplinks."""

import json
from collections.abc import Sequence
from functools import partial
from typing import Annotated, Final

import typer

from tidegate_admin.fleet.rollout.outcomes import SiteOutcome, Status, WaveSent
from tidegate_admin.trust.contexts.login import LoginOptions
from tidegate_cli.commands.durations import (
    DAY_S,
    duration_option,
)
from tidegate_cli.commands.failures import USAGE_ERROR, say
from tidegate_cli.commands.rollouts import Channel, cluster_of, finished, sum_up
from tidegate_cli.commands.selection import AllSites, LabelsDir, SelectLabels, Sites, selection_of
from tidegate_cli.commands.terminal import printable
from tidegate_cli.commands.tls_options import Core, with_login
from tidegate_wire.errors import RefusedError, UnreachableError
lazy from tidegate_admin.fleet.desired.following import FollowingEvent
lazy from tidegate_admin.fleet.rollout.engine import Pace
lazy from tidegate_admin.fleet.sites.diagnostics import restart_sites
lazy from tidegate_admin.fleet.sites.upgrades import cancel_upgrades, parse_version, upgrade_sites
lazy from tidegate_runtime.desired.declarations import Waves

UPGRADE_HELP = """\b
Examples:
  tidegate site upgrade --cancel
  # Needs sites with that label, and that version in their {repository}:
  tidegate site upgrade 0.6.1 --label ring=canary
  # Needs that version in the sites' {repository}:
  tidegate site upgrade 0.6.1 --all --at-once 20

Have sites install a version of tidegate-edge from the {repository} that they were set up with. The new version is on
trial until it has accepted devices and reached the core. If it fails, the site rolls back by itself and reports why.

The gateway starts with one site, sends each wave when the previous one has finished, and stops if a site fails. It goes
on if you interrupt the command. A site that is offline, joins later or gets a new SD card upgrades when it connects.

With --cancel, the command takes no version, and by default selects all sites. A site that is already installing
finishes its trial.
"""

RESTART_HELP = """\b
Examples:
  tidegate site restart --all --at-once 20
  # Needs the site plant-7:
  tidegate site restart plant-7
  # Needs sites with the label region=north:
  tidegate site restart --label region=north

Restart the edges of sites that are online, and wait until each is back. The machine does not reboot. Devices are
without their broker for a few seconds, and the backlog and the sessions stay.
"""

AT_ONCE: Final = 10

AtOnce = Annotated[int, typer.Option(min=1, metavar="N", help="How many sites are in a wave.")]
FailuresMax = Annotated[int, typer.Option(min=0, metavar="N", help="Stop when more than N sites have failed.")]
Wait = Annotated[float, duration_option("How long a wave may take.", s_min=1, s_max=7 * DAY_S)]
AsJson = Annotated[bool, typer.Option("--json", help="Print one JSON object per site.")]


@with_login
def upgrade(
    version: Annotated[str | None, typer.Argument(help="The version, such as 0.3.1.", show_default=False)] = None,
    sites: Sites = None,
    *,
    labels: SelectLabels = None,
    everyone: AllSites = False,
    directory: LabelsDir = None,
    at_once: AtOnce = AT_ONCE,
    failures_max: FailuresMax = 0,
    metered: Annotated[bool, typer.Option("--metered", help="Also upgrade sites whose link is metered.")] = False,
    cancel: Annotated[bool, typer.Option("--cancel", help="Cancel upgrades, and dismiss failed ones.")] = False,
    wait: Wait = 3_600,
    as_json: AsJson = False,
    channel: Channel = "",
    core: Core,
    login: LoginOptions,
) -> None:
    """Upgrade sites, or cancel their upgrades."""
    cluster, show = cluster_of(core, login, channel), partial(_show, as_json=as_json)
    if cancel:
        names = [*filter(None, [version]), *(sites or ())]
        selection = selection_of(names, labels, directory, everyone=everyone or not (names or labels))
        for outcome in (outcomes := finished(cancel_upgrades(cluster, selection))):
            show(outcome)
        say("the selected sites stay at their versions")
        _check([one for one in outcomes if one.status is not Status.CANCELLED], "not every upgrade was cancelled")
        return
    if version is None:
        raise USAGE_ERROR("give a version, or --cancel")
    version, selection = parse_version(version), selection_of(sites, labels, directory, everyone=everyone)
    waves = Waves(at_once, wait, failures_max, starts_with_one=True)
    outcomes = finished(
        upgrade_sites(cluster, selection, version, waves, show, metered=metered),
        if_interrupted="the gateway goes on; `tidegate site upgrade --cancel` stops it",
    )
    sum_up(outcome.status for outcome in outcomes)
    _check(outcomes, f"not every site has upgraded to {version}")


@with_login
def restart(
    sites: Sites = None,
    *,
    labels: SelectLabels = None,
    everyone: AllSites = False,
    directory: LabelsDir = None,
    at_once: AtOnce = AT_ONCE,
    failures_max: FailuresMax = 0,
    wait: Wait = 120,
    as_json: AsJson = False,
    channel: Channel = "",
    core: Core,
    login: LoginOptions,
) -> None:
    """Restart the edges of sites."""
    selection, pace = selection_of(sites, labels, directory, everyone=everyone), Pace(wait, at_once, failures_max)
    outcomes = finished(
        restart_sites(cluster_of(core, login, channel), selection, pace, partial(_show, as_json=as_json))
    )
    sum_up(outcome.status for outcome in outcomes)
    _check(outcomes, "not every site has restarted")


def _show(event: FollowingEvent, *, as_json: bool) -> None:
    if isinstance(event, WaveSent):
        say(f"sent to {len(event.sites)} of the remaining {len(event.sites) + event.remaining} sites")
    elif not isinstance(event, SiteOutcome):
        say(printable(": ".join(filter(None, event))))
    elif as_json:
        typer.echo(json.dumps({"site": event.site, "status": event.status, "reason": event.reason}))
    else:
        typer.echo(printable(": ".join(filter(None, (event.site, event.status, event.reason)))))


def _check(outcomes: Sequence[SiteOutcome], message: str) -> None:
    """Raise the error that sets the exit code, unless every site is done, queued or left out on purpose."""
    statuses = {outcome.status for outcome in outcomes}
    if statuses & {Status.REFUSED, Status.FAILED, Status.ROLLED_BACK, Status.CANCELLED, Status.DIFFERS}:
        raise RefusedError(message, hint="`tidegate site logs SITE` shows a site's log")
    if statuses & {Status.NO_ANSWER, Status.OFFLINE, Status.SKIPPED}:
        raise UnreachableError(message, hint="`tidegate status` shows the sites' states")

"""Implements `tidegate config diff`, `apply` and `rollback`, which manage the desired configuration of sites."""

import json
import sys
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from tidegate_admin.fleet.rollout.outcomes import Status, WaveSent
from tidegate_admin.trust.contexts.login import LoginOptions
from tidegate_cli.commands.durations import (
    DAY_S,
    duration_option,
)
from tidegate_cli.commands.failures import say
from tidegate_cli.commands.rollouts import WAIT_HELP, Channel, cluster_of, finished, sum_up
from tidegate_cli.commands.selection import LabelsDir, SelectLabels
from tidegate_cli.commands.terminal import printable, styled
from tidegate_cli.commands.tls_options import Core, with_login
from tidegate_wire.errors import ConfigError, RefusedError, UnreachableError
from tidegate_wire.uplink.desired_config import HOLD_S, ROLLBACK_S, TRIAL_S
lazy from tidegate_admin.fleet.configuration.rollout import ConfigurationResult, Selection, planned, roll_back
lazy from tidegate_admin.fleet.rollout.engine import Cluster, Pace

DIFF_HELP = """\b
Examples:
  # Needs the file fleet.toml:
  tidegate config diff fleet.toml
  # Needs the file fleet.toml, and the site plant-7:
  tidegate config diff fleet.toml --site plant-7 --json

Print each setting where a site's reported configuration (-) differs from the desired configuration in the file (+), and
the reason if a site refused a change. The file has the tables [all], [groups.NAME] and [sites.NAME], with settings for
edges and devices.
"""

APPLY_HELP = """\b
Examples:
  # Needs the file fleet.toml, and the site plant-7:
  tidegate config apply fleet.toml --site plant-7
  # Needs a group cellular in fleet.toml:
  tidegate config apply fleet.toml --group cellular
  # Needs the file fleet.toml, and sites with the label region=north:
  tidegate config apply fleet.toml --label region=north
  # Needs the file fleet.toml:
  tidegate config apply fleet.toml --all --at-once 10

Make the file the desired configuration of the selected sites, including those that join or get the label later. One
site goes first, and a failure there stops the others. An edge runs new settings on trial, and rolls them back by itself
if they cut its uplink or stop its readings. The exit code is 4 if a site refused or rolled back. Otherwise it is 3 if a
site has not answered yet; it gets its settings when it connects.
"""

ROLLBACK_HELP = """\b
Examples:
  # Needs an earlier `tidegate config apply` to those sites:
  tidegate config rollback
  tidegate config rollback --site plant-7

Undo the last `config apply`: each of its sites returns to the settings that it had before, and no further site gets the
change. With --site, only that site returns. The exit codes are those of `config apply`.
"""

File = Annotated[Path, typer.Argument(help="The desired configuration (TOML).", show_default=False)]
Sites = Annotated[list[str] | None, typer.Option(help="Select this site; may be repeated.", metavar="NAME")]
Groups = Annotated[
    list[str] | None, typer.Option(help="Select this group from the file; may be repeated.", metavar="NAME")
]
Everyone = Annotated[bool, typer.Option("--all", help="Select every site.")]
MayStopReadings = Annotated[
    bool, typer.Option("--may-stop-readings", help="Keep the settings even if they stop readings or devices.")
]
AsJson = Annotated[bool, typer.Option("--json", help="Print one JSON object per site.")]


@with_login
def diff(  # one parameter per option
    file: File,
    *,
    core: Core,
    site: Sites = None,
    group: Groups = None,
    labels: SelectLabels = None,
    everyone: Everyone = False,
    directory: LabelsDir = None,
    channel: Channel = "",
    as_json: AsJson = False,
    login: LoginOptions,
) -> None:
    """Print the differences between the reported and the desired configuration."""
    selection = _selection(site, group, labels, directory, everyone=everyone or not (site or group))

    async def compare() -> list[ConfigurationResult]:
        async with planned(cluster_of(core, login, channel), file, selection) as plan:
            return await plan.diff()

    results = finished(compare())
    for result in results:
        _print(result, as_json=as_json)
    sum_up(result.status for result in results)


@with_login
def apply(  # one parameter per option
    file: File,
    *,
    core: Core,
    site: Sites = None,
    group: Groups = None,
    labels: SelectLabels = None,
    everyone: Everyone = False,
    directory: LabelsDir = None,
    hold_s: Annotated[
        float, duration_option("Keep new settings once the site has worked with them for this long.", "--hold")
    ] = HOLD_S,
    trial_s: Annotated[
        float, duration_option("Roll back if that has not happened within this time.", "--trial")
    ] = TRIAL_S,
    wait: Annotated[
        float | None,
        duration_option(f"{WAIT_HELP}  [default: --trial + {ROLLBACK_S:g}s]", s_max=DAY_S),
    ] = None,
    no_wait: Annotated[bool, typer.Option("--no-wait", help="The same as --wait 0.")] = False,
    at_once: Annotated[
        int | None,
        typer.Option(min=1, metavar="N", help="Change up to N sites at a time, and stop if any fails."),
    ] = None,
    may_stop_readings: MayStopReadings = False,
    channel: Channel = "",
    as_json: AsJson = False,
    login: LoginOptions,
) -> None:
    """Send the desired configuration to the sites that differ from it."""
    selection = _selection(site, group, labels, directory, everyone=everyone or bool(labels and not (site or group)))
    pace = Pace(0 if no_wait else trial_s + ROLLBACK_S if wait is None else wait, at_once)
    show = partial(_show, as_json=as_json, has_waves=bool(at_once))

    async def send() -> list[ConfigurationResult]:
        async with planned(cluster_of(core, login, channel), file, selection, hold_s=hold_s, trial_s=trial_s) as plan:
            say(f"an edge runs changed settings on trial for {hold_s:g} to {trial_s:g} s, even if you stop waiting")
            return await plan.apply(pace, show, may_stop_readings=may_stop_readings)

    results = finished(send())
    undo_hint = "to undo the change at the other sites, run `tidegate config rollback`"
    _check(results, f"tidegate config diff {file} --core {core}", has_waited=bool(pace.wait_s), undo_hint=undo_hint)


@with_login
def rollback(
    *,
    core: Core,
    site: Sites = None,
    directory: LabelsDir = None,
    wait: Annotated[float | None, duration_option(WAIT_HELP, s_max=DAY_S)] = None,
    may_stop_readings: MayStopReadings = False,
    as_json: AsJson = False,
    login: LoginOptions,
) -> None:
    """Return sites to their previous settings."""
    show = partial(_show, as_json=as_json, has_waves=False)
    cluster = Cluster(core, login, ca_dir=directory)
    results = finished(roll_back(cluster, site or (), wait, show, may_stop_readings=may_stop_readings))
    say("correct the fleet file too, because the next `config apply` sends what is in it")
    _check(results, f"tidegate site desired --core {core}", has_waited=wait != 0)


def _show(event: WaveSent | ConfigurationResult, *, as_json: bool, has_waves: bool) -> None:
    if not isinstance(event, WaveSent):
        _print(event, as_json=as_json)
    elif has_waves or event.remaining:
        say(f"sent to {len(event.sites)} of the remaining {len(event.sites) + event.remaining} sites")


def _check(results: list[ConfigurationResult], later_command: str, *, has_waited: bool, undo_hint: str = "") -> None:
    """Sum up, and raise the error that sets the exit code."""
    statuses = [result.status for result in results]
    sum_up(statuses)
    if not statuses:
        say("no site is selected yet; those that come later get the settings")
    if Status.DIFFERS in statuses:
        raise RefusedError("some sites have got other settings meanwhile", hint="run the command again to replace them")
    if Status.REFUSED in statuses:
        raise RefusedError(
            "not every site accepted its settings; those that refused keep their previous settings",
            hint=undo_hint if Status.APPLIED in statuses else "",
        )
    if has_waited and Status.REVOKED in statuses:
        raise UnreachableError("revoked sites can't get their settings", hint="`tidegate site list` shows them")
    if has_waited and (Status.QUEUED in statuses or Status.NO_ANSWER in statuses):
        raise UnreachableError("not every site has answered yet", hint=f"check later with: {later_command}")


def _selection(
    sites: list[str] | None,
    groups: list[str] | None,
    labels: list[str] | None,
    directory: Path | None,
    *,
    everyone: bool,
) -> Selection:
    if everyone == bool(sites or groups):
        raise ConfigError("select the sites with either --all, or --site NAME and --group NAME, or --label KEY=VALUE")
    return Selection(sites=sites or (), groups=groups or (), labels=labels or (), ca_dir=directory)


def _print(result: ConfigurationResult, *, as_json: bool) -> None:
    if as_json:
        typer.echo(json.dumps(result.as_dict()))
        return
    version = "" if result.version is None else f" (version {result.version})"
    head = ": ".join(filter(None, (result.site + version, result.status, result.reason)))
    typer.echo(styled(printable(head), sys.stdout, bold=True))
    for line in () if result.status is Status.SKIPPED else result.changes:
        typer.echo(styled(f"  {printable(line)}", sys.stdout, color="green" if line[0] == "+" else "red"))
    if (devices := result.devices) is not None:
        groups = {"applied by": devices.applied, "no answer from": devices.silent}
        lines = [f"{what} {', '.join(names)}" for what, names in groups.items() if names]
        for line in (*lines, *(f"refused by {name}: {reason}" for name, reason in devices.refused.items())):
            typer.echo(f"  {printable(line)}")
    for note in result.notes:
        say(printable(f"note: {result.site}: {note}"))

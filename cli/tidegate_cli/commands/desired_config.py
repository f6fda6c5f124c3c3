"""Implements `tidegate config diff` and `apply`, which compare and roll out the desired configuration of sites."""

from __future__ import annotations

import json
import sys
from collections import Counter
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final, NamedTuple

import typer

from tidegate_cli.commands.failures import Debug, extra_required, failures_reported, run_until_stopped, say
from tidegate_cli.commands.selection import LabelsDir, SelectLabels, labels_of_sites
from tidegate_cli.commands.terminal import printable, styled
from tidegate_cli.commands.tls_options import Core, LoginOptions, with_login
from tidegate_wire.errors import ConfigError, RefusedError, UnreachableError
from tidegate_wire.uplink.desired_config import HOLD_S, TRIAL_S
from tidegate_wire.uplink.event import EDGES_STREAM

if TYPE_CHECKING:
    from tidegate_cli.configuration.rollout import Rollout, Standing

DIFF_HELP = """\b
Examples:
  tidegate config diff fleet.toml --core 127.0.0.1:9092
  tidegate config diff fleet.toml --core 127.0.0.1:9092 --site plant-7 --json

Print each setting where a site's reported configuration (-) differs from the desired configuration in the file (+), and
the reason if a site refused a change. The file has the tables [all], [groups.NAME] and [sites.NAME], with settings for
edges and devices.
"""

APPLY_HELP = """\b
Examples:
  tidegate config apply fleet.toml --core 127.0.0.1:9092 --site plant-7
  tidegate config apply fleet.toml --core 127.0.0.1:9092 --group cellular
  tidegate config apply fleet.toml --core 127.0.0.1:9092 --label region=north
  tidegate config apply fleet.toml --core 127.0.0.1:9092 --all

Send sites the desired configuration in the file. An edge runs new settings on trial, and rolls them back by itself
unless its uplink stays connected. The exit code is 4 if a site refused or rolled back. Otherwise it is 3 if a site has
not answered yet; that site's settings stay queued for 30 days.
"""

_WAY_BACK_S: Final = 120.0
"""Extra time to wait after a trial, so that an edge that rolled back can reconnect and report it."""

File = Annotated[Path, typer.Argument(help="The desired configuration (TOML).", show_default=False)]
Sites = Annotated[list[str] | None, typer.Option(help="Select this site; may be repeated.", metavar="NAME")]
Groups = Annotated[
    list[str] | None, typer.Option(help="Select this group from the file; may be repeated.", metavar="NAME")
]
Everyone = Annotated[bool, typer.Option("--all", help="Select every site that has reported or is in the file.")]
Channel = Annotated[str, typer.Option(help="The command channel on which the edges accept settings.", metavar="NAME")]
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
    debug: Debug = False,
) -> None:
    """Print the differences between the reported and the desired configuration."""

    async def compare() -> Counter[str]:
        chosen = _chosen(site, group, labels, directory, everyone=everyone or not (site or group))
        async with _rollout(file, chosen, core, login, channel) as (rollout, _):
            standings = await rollout.diff()
        for standing in standings:
            _print(standing, as_json=as_json)
        return Counter(standing.state for standing in standings)

    with failures_reported(debug=debug, prints_data=True):
        _sum_up(compare())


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
        float, typer.Option(help="Keep new settings once the uplink has been up this many seconds.")
    ] = HOLD_S,
    trial_s: Annotated[
        float, typer.Option(help="Roll back if that has not happened within this many seconds.")
    ] = TRIAL_S,
    wait: Annotated[bool, typer.Option(help="Wait for the answers of the sites that are online.")] = True,
    channel: Channel = "",
    as_json: AsJson = False,
    login: LoginOptions,
    debug: Debug = False,
) -> None:
    """Send the desired configuration to the sites that differ from it."""
    states: Counter[str] = Counter()

    def tell(standing: Standing) -> None:
        states[standing.state] += 1
        _print(standing, as_json=as_json)

    async def send() -> Counter[str]:
        chosen = _chosen(site, group, labels, directory, everyone=everyone or bool(labels and not (site or group)))
        async with _rollout(file, chosen, core, login, channel, hold_s=hold_s, trial_s=trial_s) as (rollout, version):
            say(f"an edge runs changed settings on trial for {hold_s:g} to {trial_s:g} s, even if you stop waiting")
            await rollout.apply(version, trial_s + _WAY_BACK_S if wait else 0, tell)
        return states

    with failures_reported(debug=debug):
        _sum_up(send())
        if states["refused"]:
            raise RefusedError("not every site accepted its settings; those that refused keep their previous settings")
        if wait and states["on its way"]:
            raise UnreachableError(
                "not every site has answered yet", hint=f"check later with: tidegate config diff {file} --core {core}"
            )


class _Chosen(NamedTuple):
    """The options that select sites."""

    sites: list[str]
    groups: list[str]
    labels: list[str]
    labels_dir: Path | None


def _chosen(
    sites: list[str] | None,
    groups: list[str] | None,
    labels: list[str] | None,
    directory: Path | None,
    *,
    everyone: bool,
) -> _Chosen:
    if everyone == bool(sites or groups):
        raise ConfigError("select the sites with either --all, or --site NAME and --group NAME, or --label KEY=VALUE")
    return _Chosen(sites or [], groups or [], labels or [], directory)


@asynccontextmanager
async def _rollout(
    file: Path, chosen: _Chosen, core: str, login: LoginOptions, channel: str, **trial: float
) -> AsyncIterator[tuple[Rollout, int]]:
    """Yield the planned rollout, and the version number for the next configuration documents."""
    with extra_required("config", "sdk,edge"):
        from tidegate import Consumer, Gateway  # noqa: PLC0415 # `tidegate --help` needs none of these
        from tidegate_cli.configuration import fleet, loading, rollout  # noqa: PLC0415 # as above
        from tidegate_edge.configuration.desired import mistake_in  # noqa: PLC0415 # as above

    wanted = fleet.FleetFile(loading.read_toml(file), mistake_in, lambda: labels_of_sites(chosen.labels_dir, login))
    who = login.resolve()
    async with Gateway(core, channel=channel, login=who) as gateway:
        async with Consumer(EDGES_STREAM, core=core, login=who, until_end=True, wait_for_streams=True) as presences:
            sites = await rollout.survey(gateway, presences)
        names = wanted.choose(sites, chosen.sites, chosen.groups, chosen.labels)
        documents = {name: wanted.document(name, **trial) for name in names}
        planned = rollout.Rollout(gateway, sites, documents)
        await planned.ask()
        yield planned, rollout.next_version(sites.values())


def _sum_up(job: Coroutine[Any, Any, Counter[str]]) -> None:
    states = run_until_stopped(job)
    if states is None:
        raise KeyboardInterrupt
    say(", ".join(f"{state}: {count}" for state, count in states.items()))


def _print(standing: Standing, *, as_json: bool) -> None:
    if as_json:
        typer.echo(json.dumps(asdict(standing)))
        return
    version = "" if standing.version is None else f" (version {standing.version})"
    head = ": ".join(filter(None, (standing.site + version, standing.state, standing.reason)))
    typer.echo(styled(printable(head), sys.stdout, bold=True))
    for line in standing.changes:
        typer.echo(styled(f"  {printable(line)}", sys.stdout, color="green" if line[0] == "+" else "red"))
    if (devices := standing.devices) is not None:
        groups = {"applied by": devices.applied, "no answer from": devices.silent}
        lines = [f"{what} {', '.join(names)}" for what, names in groups.items() if names]
        for line in (*lines, *(f"refused by {name}: {reason}" for name, reason in devices.refused.items())):
            typer.echo(f"  {printable(line)}")

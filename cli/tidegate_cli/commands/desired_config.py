"""`tidegate config diff` and `apply`: the settings that are wanted of sites."""

from __future__ import annotations

import json
import sys
from collections import Counter
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from tidegate_cli.commands.failures import Debug, extra_required, failures_reported, run_until_stopped, say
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

Print what sites run with (-) where the file wants something else (+), and why a site refused. The file has the tables
[all], [groups.NAME] and [sites.NAME], with settings of edges and devices.
"""

APPLY_HELP = """\b
Examples:
  tidegate config apply fleet.toml --core 127.0.0.1:9092 --site plant-7
  tidegate config apply fleet.toml --core 127.0.0.1:9092 --group cellular
  tidegate config apply fleet.toml --core 127.0.0.1:9092 --all

Send sites what the file wants of them. An edge tries new settings, and goes back by itself unless its uplink holds.
Exit code 4 if a site refused or went back, else 3 if one has not answered yet: its settings wait for 30 days.
"""

_WAY_BACK_S: Final = 120.0
"""Waited beyond a trial, for an edge that went back to connect and say so."""

File = Annotated[Path, typer.Argument(help="The wanted settings (TOML).", show_default=False)]
Sites = Annotated[list[str] | None, typer.Option(help="This site; may be repeated.", metavar="NAME")]
Groups = Annotated[list[str] | None, typer.Option(help="This group of the file; may be repeated.", metavar="NAME")]
Everyone = Annotated[bool, typer.Option("--all", help="Every site that has reported, or that the file names.")]
Channel = Annotated[
    str, typer.Option(help="The channel of commands that the edges take settings from.", metavar="NAME")
]
AsJson = Annotated[bool, typer.Option("--json", help="Print one JSON object a site.")]


@with_login
def diff(  # its options
    file: File,
    *,
    core: Core,
    site: Sites = None,
    group: Groups = None,
    everyone: Everyone = False,
    channel: Channel = "",
    as_json: AsJson = False,
    login: LoginOptions,
    debug: Debug = False,
) -> None:
    """Print what differs."""

    async def compare() -> Counter[str]:
        chosen = _chosen(site, group, everyone=everyone or not (site or group))
        async with _rollout(file, chosen, core, login, channel) as (rollout, _):
            standings = await rollout.diff()
        for standing in standings:
            _print(standing, as_json=as_json)
        return Counter(standing.state for standing in standings)

    with failures_reported(debug=debug, prints_data=True):
        _sum_up(compare())


@with_login
def apply(  # its options
    file: File,
    *,
    core: Core,
    site: Sites = None,
    group: Groups = None,
    everyone: Everyone = False,
    hold_s: Annotated[float, typer.Option(help="An edge keeps them once its uplink has held so long.")] = HOLD_S,
    trial_s: Annotated[float, typer.Option(help="It goes back if that has not happened after so long.")] = TRIAL_S,
    wait: Annotated[bool, typer.Option(help="Wait for the answers of the sites that are online.")] = True,
    channel: Channel = "",
    as_json: AsJson = False,
    login: LoginOptions,
    debug: Debug = False,
) -> None:
    """Send what differs."""
    states: Counter[str] = Counter()

    def tell(standing: Standing) -> None:
        states[standing.state] += 1
        _print(standing, as_json=as_json)

    async def send() -> Counter[str]:
        chosen = _chosen(site, group, everyone=everyone)
        async with _rollout(file, chosen, core, login, channel, hold_s=hold_s, trial_s=trial_s) as (rollout, version):
            say(f"an edge whose settings change tries them for {hold_s:g} to {trial_s:g} s, also if you stop waiting")
            await rollout.apply(version, trial_s + _WAY_BACK_S if wait else 0, tell)
        return states

    with failures_reported(debug=debug):
        _sum_up(send())
        if states["refused"]:
            raise RefusedError("not every site took its settings; those that refused go on as before")
        if wait and states["on its way"]:
            raise UnreachableError(
                "not every site has answered yet", hint=f"later: tidegate config diff {file} --core {core}"
            )


def _chosen(sites: list[str] | None, groups: list[str] | None, *, everyone: bool) -> tuple[list[str], list[str]]:
    if everyone == bool(sites or groups):
        raise ConfigError("say which sites: either --all, or --site NAME and --group NAME")
    return sites or [], groups or []


@asynccontextmanager
async def _rollout(
    file: Path, chosen: tuple[list[str], list[str]], core: str, login: LoginOptions, channel: str, **trial: float
) -> AsyncIterator[tuple[Rollout, int]]:
    """With the version that the next documents get."""
    with extra_required("config", "sdk,edge"):
        from tidegate import Consumer, Gateway  # noqa: PLC0415 # `tidegate --help` needs none of these
        from tidegate_cli.configuration import fleet, loading, rollout  # noqa: PLC0415 # as above
        from tidegate_edge.configuration.desired import mistake_in  # noqa: PLC0415 # as above

    wanted, who = fleet.FleetFile(loading.read_toml(file), mistake_in), login.resolve()
    async with Gateway(core, channel=channel, login=who) as gateway:
        async with Consumer(EDGES_STREAM, core=core, login=who, until_end=True, wait_for_streams=True) as presences:
            sites = await rollout.survey(gateway, presences)
        documents = {name: wanted.document(name, **trial) for name in wanted.choose(sites, *chosen)}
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
        groups = {"applied by": devices.applied, "no word from": devices.silent}
        lines = [f"{what} {', '.join(names)}" for what, names in groups.items() if names]
        for line in (*lines, *(f"refused by {name}: {reason}" for name, reason in devices.refused.items())):
            typer.echo(f"  {printable(line)}")

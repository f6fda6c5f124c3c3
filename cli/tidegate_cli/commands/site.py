"""Implements `tidegate site`, which adds and revokes sites. It is run where the CA's folder is."""

import functools
import json
import sys
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import typer

from tidegate_admin.extras import extra_required
from tidegate_admin.fleet.sites.labels import format_labels, parse_labels
from tidegate_admin.notices import Notice
from tidegate_admin.trust.contexts.login import LoginOptions
from tidegate_cli.commands import (
    device,
    resends,
    revocation,
    site_desired,
    site_diagnostics,
    site_labels,
    site_tokens,
    site_upgrade,
)
from tidegate_cli.commands.confirmation import Yes
from tidegate_cli.commands.csv_options import Encoding
from tidegate_cli.commands.durations import (
    DAY_S,
    HOUR_S,
)
from tidegate_cli.commands.failures import say
from tidegate_cli.commands.framework import command_group
from tidegate_cli.commands.join_line import explain_join_line, join_line
from tidegate_cli.commands.kept_changes import refuse_if_rolled_back
from tidegate_cli.commands.notices import show_notices
from tidegate_cli.commands.registry_options import Bridges, Force, TokenLifetime, site_registry
from tidegate_cli.commands.rollouts import finished
from tidegate_cli.commands.selection import SelectLabels
from tidegate_cli.commands.site_backlog import confirm_removal
from tidegate_cli.commands.terminal import table
from tidegate_cli.commands.tls_options import ask_core, find_cluster, with_ca_dir, with_login
from tidegate_runtime.csv_tables import csv_text
from tidegate_wire.errors import ConfigError
lazy from tidegate_admin.fleet.sites import events, removal
lazy from tidegate_admin.fleet.sites.diagnostics import uplink_states
lazy from tidegate_admin.install.server.layout import ServerLayout
lazy from tidegate_admin.recovery.backup.recovery import recover
lazy from tidegate_admin.trust.contexts.store import ContextFile

HELP = """\b
Examples:
  # Needs a CA in ./pki from `tidegate pki init`:
  tidegate site init --join bridge.example:8884 --uplink mqtts://bridge.example:8883
  # Needs an installed gateway:
  {sudo}tidegate site add plant-7
  # Needs an installed gateway with the site plant-7:
  {sudo}tidegate site revoke plant-7

Add sites with a token, label them, and revoke them. Run these where the CA's folder is.
`doctor` and `logs` examine a site over its uplink.
"""

INIT_HELP = """\b
Examples:
  # Needs a CA in ./pki from `tidegate pki init`:
  tidegate site init --join bridge.example:8884 --uplink mqtts://bridge.example:8883

Create site-authority.pem, with which bridges sign the certificates of sites, and save a bridge's addresses. Run it
once for each bridge. New sites join at the bridge that was named last; the other site commands try all bridges.
"""

ADD_HELP = """\b
Examples:
  # Needs an installed gateway:
  {sudo}tidegate site add plant-7
  {sudo}tidegate site add plant-7 --device pump --device boiler
  {sudo}tidegate site add plant-7 --host 10.0.1.7 --expires 3d --label region=north
  # Needs an installed gateway, and the sites' names in sites.csv:
  {sudo}tidegate site add --from sites.csv --expires 30d > tokens.csv

Print a one-time command with which a machine joins as this site. Keep it secret: anyone who has it can use it.

--device creates an account as `tidegate device add` does, and prints its password in a comment after the command. The
command then opens port 1883 to the site's network, for devices that log in. An account that exists keeps its password.

If the site exists, its earlier certificates and tokens are revoked once an edge with the new token has been the site's
only edge online for a minute.

With --from, add every site of a CSV file, and print their commands as CSV. The file has the column `site`, and
optionally `host`. Every other column is a label. Sites that exist get their labels updated, and no new token.
"""

REMOVE_HELP = """\b
Examples:
  # Needs an installed gateway with the site plant-7:
  {sudo}tidegate site remove plant-7
  {sudo}tidegate site remove plant-7 --delete-events events

Revoke a site and its devices, delete their keys from the CA's folder, and remove the site from the monitor, the alerts
and the brokers' retained messages. Its events are kept, except in the streams given with --delete-events.

A removed site can no longer send its backlog. So the command asks first, unless the site reports that it has none.
"""

LIST_HELP = """\b
Examples:
  # Needs an installed gateway:
  {sudo}tidegate site list --label region=north
  {sudo}tidegate site list --uplink
  {sudo}tidegate site list --json --with-labels

List each name with its state (added, waiting for approval, rejected, joined, revoked or removed) and its labels.
The command also saves new joins in the CA's folder, and warns if the cluster lacks a join or a revocation that the
folder has.

With --uplink, each site is also online, silent, offline or unknown, as in `tidegate status`.
"""

SYNC_HELP = """\b
Examples:
  # Needs an installed gateway:
  {sudo}tidegate site sync
  {sudo}tidegate site sync --recover
  # Needs an installed gateway that has lost the record of the site plant-7:
  {sudo}tidegate site sync --keep plant-7
  # Needs an installed gateway, and a bridge that takes joins at that address:
  {sudo}tidegate site sync --bridge new-bridge.example:8884

Give the cluster every join and revocation that the CA's folder remembers, and save those that only the cluster has.
Run it after restoring a cluster or moving to another one: bridges admit no edge while they know that the cluster's
site list is out of date. It never undoes a revocation, and is safe to run at any time.

After a rollback of the server or of the core's data, add --recover. The command then first brings back the accounts,
settings and mappings that the rollback has undone, and restarts the services whose settings change. The events stay.
"""

_OPEN = "--set listen=0.0.0.0:1883"

Name = Annotated[str, typer.Argument(help="The site's name, which is its edge's id.", show_default=False)]


def make_app() -> typer.Typer:
    """Build the `tidegate site` command group."""
    app = command_group(HELP)
    app.command("init", help=INIT_HELP, short_help="Prepare the CA so that sites can join.")(_init)
    app.command("add", help=ADD_HELP, short_help="Print the command with which a site joins.")(_add)
    app.command("token", help=site_tokens.TOKEN_HELP, short_help="Make, list or revoke tokens for many machines.")(
        site_tokens.token
    )
    app.command("approve", help=site_tokens.APPROVE_HELP, short_help="Admit machines that wait for approval.")(
        site_tokens.approve
    )
    app.command("replace", help=site_tokens.REPLACE_HELP, short_help="Prepare a site for a new SD card.")(
        site_tokens.replace
    )
    app.command("rename", help=site_tokens.RENAME_HELP, short_help="Give a site another name.")(site_tokens.rename)
    app.command("desired", help=site_desired.HELP, short_help="Show what is declared, and which sites differ.")(
        site_desired.desired
    )
    app.command("list", help=LIST_HELP, short_help="List the sites and their states.")(_list)
    app.command("label", help=site_labels.HELP, short_help="Show or change the labels of sites.")(site_labels.label)
    app.command("doctor", help=site_diagnostics.DOCTOR_HELP, short_help="Check a site over its uplink.")(
        site_diagnostics.doctor
    )
    app.command("logs", help=site_diagnostics.LOGS_HELP, short_help="Print a site's latest log lines.")(
        site_diagnostics.logs
    )
    app.command("upgrade", help=site_upgrade.UPGRADE_HELP, short_help="Upgrade sites over their uplinks.")(
        site_upgrade.upgrade
    )
    app.command("restart", help=site_upgrade.RESTART_HELP, short_help="Restart the edges of sites.")(
        site_upgrade.restart
    )
    app.command("resend", help=resends.RESEND_HELP, short_help="Resend events that sites withhold.")(resends.resend)
    app.command("revoke", help=revocation.SITE_HELP, short_help="Lock a site out.")(revocation.revoke)
    app.command("remove", help=REMOVE_HELP, short_help="Remove a site permanently.")(_remove)
    app.command("sync", help=SYNC_HELP, short_help="Restore a cluster's joins and revocations.")(_sync)
    return app


@with_ca_dir
def _init(
    *,
    join: Annotated[str, typer.Option(metavar="HOST:PORT", help="The bridges' join_listen, as sites reach it.")],
    uplink: Annotated[str, typer.Option(metavar="mqtts://HOST:PORT", help="The uplink URL that the sites will use.")],
    directory: Path,
) -> None:
    with site_registry(directory) as registry:
        say(f"copy {registry.open(join=join, uplink=uplink)} to every bridge, as its site_authority, and nowhere else")


@with_login
@with_ca_dir
def _add(  # one parameter per option
    name: Annotated[
        str | None, typer.Argument(help="The site's name, which is its edge's id.", show_default=False)
    ] = None,
    *,
    file: Annotated[Path | None, typer.Option("--from", metavar="FILE", help="A CSV file of sites.")] = None,
    encoding: Encoding = "UTF-8",
    labels: Annotated[
        list[str] | None, typer.Option("--label", metavar="KEY=VALUE", help="A label for the site; may be repeated.")
    ] = None,
    renew: Annotated[bool, typer.Option("--renew", help="With --from: also make tokens for sites that exist.")] = False,
    host: Annotated[
        list[str] | None,
        typer.Option(help="A DNS name or IP address that devices connect to with TLS; may be repeated."),
    ] = None,
    expires_s: TokenLifetime = DAY_S,
    devices: Annotated[
        list[str] | None, typer.Option("--device", metavar="NAME", help="Give this device a password; may be repeated.")
    ] = None,
    core: Annotated[str | None, typer.Option(metavar="HOST:PORT", help="The core, for --device.")] = None,
    directory: Path,
    login: LoginOptions,
) -> None:
    given, hours = parse_labels(labels or ()), expires_s / HOUR_S
    if devices and name is None:
        raise ConfigError("--device needs the name of one site", hint="for many, use `tidegate device add --from FILE`")
    with site_registry(directory) as registry:
        if file is not None and name is None:
            _print_tokens(
                registry.add_listed(file, hosts=host or (), hours=hours, labels=given, renew=renew, encoding=encoding)
            )
        elif file is not None or name is None:
            raise ConfigError(
                "give either the site's name or --from FILE", hint="for example `tidegate site add plant-7`"
            )
        elif devices:
            token = partial(registry.token, name, hosts=host or (), hours=hours, labels=given, requires_login=True)
            with extra_required("site add --device", "server"):
                device.add_with_site(
                    name, devices, lambda: f"{join_line(token())} {_OPEN}", directory=directory, core=core, login=login
                )
            explain_join_line()
        else:
            typer.echo(join_line(registry.token(name, hosts=host or (), hours=hours, labels=given)))
            explain_join_line()


def _print_tokens(tokens: Mapping[str, str | None]) -> None:
    rows = [(name, join_line(token)) for name, token in tokens.items() if token is not None]
    sys.stdout.write(csv_text([("site", "command"), *rows]))
    sys.stdout.flush()
    others = len(tokens) - len(rows)
    existing = f"; the other {others} exist, and get one with --renew" if others > 0 else ""
    say(f"{len(rows)} of {len(tokens)} sites got a token{existing}")
    if rows:
        explain_join_line()


@with_login
@with_ca_dir
def _list(
    *,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object.")] = False,
    with_labels: Annotated[
        bool, typer.Option("--with-labels", help="With --json: give each name its state and its labels.")
    ] = False,
    labels: SelectLabels = None,
    with_uplink: Annotated[bool, typer.Option("--uplink", help="Also show whether each site is online.")] = False,
    core: Annotated[str | None, typer.Option(metavar="HOST:PORT", help="The core, for --uplink.")] = None,
    directory: Path,
    bridges: Bridges = None,
    login: LoginOptions,
) -> None:
    with site_registry(directory, bridges) as registry:
        entries = registry.entries(labels or ())
    uplinks: Mapping[str, str] = {}
    if with_uplink:
        with extra_required("site list --uplink", "sdk"):
            uplinks = finished(uplink_states(*find_cluster(core, login), directory))
    if as_json:
        fields = {
            name: one._asdict() | ({"uplink": uplinks.get(name)} if with_uplink else {})
            for name, one in entries.items()
        }
        typer.echo(json.dumps(fields if with_labels or with_uplink else {n: one.state for n, one in entries.items()}))
    elif entries:  # scripts may rely on the name's column
        rows = [
            (f"{one.state:<8} {name}", *([uplinks.get(name, "-")] if with_uplink else []), format_labels(one.labels))
            for name, one in entries.items()
        ]
        typer.echo(table((), rows))


def _unless_rolled_back(command: Callable[..., None]) -> Callable[..., None]:
    """Check before `with_ca_dir` gives the cluster anything from the CA's folder. With --recover, there is no check."""

    @functools.wraps(command)
    def run(*, recover: bool, **arguments: Any) -> None:
        if not recover:
            refuse_if_rolled_back()
        command(recover=recover, **arguments)

    return run


@_unless_rolled_back
@with_ca_dir
def _sync(
    *,
    keep: Annotated[
        list[str] | None,
        typer.Option(metavar="SITE", help="List a site again whose join a restore has lost; may be repeated."),
    ] = None,
    recover: Annotated[
        bool, typer.Option("--recover", help="First bring back the changes that a rollback of this server has undone.")
    ] = False,
    directory: Path,
    bridges: Bridges = None,
) -> None:
    if recover:
        _recover(directory)
    with site_registry(directory, bridges) as registry:
        say(f"the cluster's site list: {registry.sync().describe_repair()}")
        for site in keep or ():
            registry.keep(site)
            say(f"{site} is listed as joined")


def _recover(directory: Path) -> None:
    """A gateway that was set up by hand has no server's backup, so it needs only the sync."""
    etc = ContextFile.of_machine().path.parent.absolute()
    if directory.resolve() != (etc / "pki").resolve() and not (etc / "server.json").exists():
        return
    notices: list[Notice] = []
    try:
        recover(ServerLayout(etc.parents[1]), notices)
    finally:
        show_notices(notices)


@with_login
@with_ca_dir
def _remove(
    name: Name,
    *,
    streams: Annotated[
        list[str] | None,
        typer.Option("--delete-events", metavar="STREAM", help="Delete its events in this stream; may be repeated."),
    ] = None,
    core: Annotated[str | None, typer.Option(metavar="HOST:PORT", help="The core of the site's gateway.")] = None,
    force: Force = False,
    yes: Yes = False,
    directory: Path,
    bridges: Bridges = None,
    login: LoginOptions,
) -> None:
    if not streams:
        with site_registry(directory, bridges) as registry:
            confirm_removal(registry, name, core, login, directory, yes=yes)
            registry.revoke(name, remove=True, force=force)
        say(f"{name} is revoked and removed; its events are kept")
        return
    with extra_required("site remove --delete-events", "admin"), site_registry(directory, bridges) as registry:
        address, login = find_cluster(core, login)
        core = removal.cluster_of_site(address, login, directory, is_given=bool(core), needed_by="--delete-events")
        streams = ask_core(core, login, partial(removal.streams_to_erase, streams=streams))
        confirm_removal(registry, name, core, login, directory, yes=yes)
        registry.revoke(name, remove=True, force=force)
    say(f"{name} is revoked and removed")
    obstacles = []
    for stream in streams:
        deleted = ask_core(core, login, partial(events.delete_events, site=name, stream=stream))
        say(f"{stream}: {deleted.gone:,} of its events deleted, {deleted.left:,} left")
        obstacles.append(deleted.obstacle)
    removal.check_erased(name, obstacles)

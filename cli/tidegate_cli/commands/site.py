"""Implements `tidegate site`, which adds and revokes sites and their devices. It is run where the CA's folder is."""

from __future__ import annotations

import csv
import json
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from tidegate_cli.commands import site_diagnostics, site_labels
from tidegate_cli.commands.components import command_group
from tidegate_cli.commands.failures import Debug, extra_required, failures_reported, say
from tidegate_cli.commands.selection import SelectLabels
from tidegate_cli.commands.terminal import printable
from tidegate_cli.commands.tls_options import LoginOptions, ask_core, find_cluster, with_ca_dir, with_login
from tidegate_cli.inventory.folder import Inventory
from tidegate_cli.inventory.labels import Selector, format_labels, parse_labels
from tidegate_wire.errors import ConfigError, RefusedError

if TYPE_CHECKING:
    from tidegate_cli.sites import SiteOffice

HELP = """\b
Examples:
  tidegate site init --join bridge.example:8884 --uplink mqtts://bridge.example:8883
  tidegate site add plant-7
  tidegate site revoke plant-7

Add sites with a token, label them, issue certificates for their devices, and revoke them. Run these where the CA's
folder is. `doctor` and `logs` examine a site over its uplink.
"""

INIT_HELP = """\b
Examples:
  tidegate site init --join bridge.example:8884 --uplink mqtts://bridge.example:8883

Create site-authority.pem, with which bridges sign the certificates of sites, and save a bridge's addresses. Run it
once for each bridge. New sites join at the bridge that was named last; the other site commands try all bridges.
"""

ADD_HELP = """\b
Examples:
  tidegate site add plant-7
  tidegate site add plant-7 --host 10.0.1.7 --hours 72 --label region=north
  tidegate site add --from sites.csv --hours 720 > tokens.csv
  tidegate site add plant-7/boiler

Print a one-time command with which a machine joins as this site. For SITE/DEVICE, the printed command has that device's
certificate request signed. Keep the command secret: anyone who has it can use it.

With --from, add every site of a CSV file, and print their commands as CSV. The file has the column `site`, and
optionally `host`. Every other column is a label. Sites that exist get their labels updated, and no new token.
"""

REVOKE_HELP = """\b
Examples:
  tidegate site revoke plant-7
  tidegate site revoke plant-7/boiler
  tidegate site revoke dashboards

Revoke every certificate and token that was issued until now for a site, a site's device, or a name of
`tidegate pki issue`. Its connections are closed within seconds. Certificates issued for the name afterwards are valid.
The CA's folder remembers the revocation, and the cluster is synced with the folder.
"""

REMOVE_HELP = """\b
Examples:
  tidegate site remove plant-7
  tidegate site remove plant-7 --delete-events events --core 10.0.0.1:9092

Revoke a site and its devices, delete their keys from the CA's folder, and remove the site from the monitor, the alerts
and the brokers' retained messages. Its events are kept, except in the streams given with --delete-events. Events that
it has not sent yet stay on its disk.
"""

LIST_HELP = """\b
Examples:
  tidegate site list --label region=north
  tidegate site list --json --with-labels

List each name with its state (added, joined, revoked or removed) and its labels. The command also saves new joins in
the CA's folder, and warns if the cluster lacks a join or a revocation that the folder has.
"""

SYNC_HELP = """\b
Examples:
  tidegate site sync
  tidegate site sync --bridge new-bridge.example:8884

Give the cluster every join and revocation that the CA's folder remembers, and save those that only the cluster has.
Run it after restoring a cluster or moving to another one: bridges admit no edge while they know that the cluster's
site list is out of date. It never undoes a revocation, and is safe to run at any time.
"""

DEVICES_HELP = """\b
Examples:
  tidegate site devices devices.csv

Issue a certificate and a key for each device in a CSV file with the columns `site` and `device`. Devices that already
have a certificate are skipped. A device's certificate gives access to its own site's edge only.
"""

_JOIN = "sudo tidegate edge join"

Name = Annotated[str, typer.Argument(help="The site's name, which is its edge's id.", show_default=False)]
Force = Annotated[bool, typer.Option("--force", help="Accept a name that the CA's folder does not know.")]
Bridges = Annotated[
    list[str] | None,
    typer.Option("--bridge", metavar="HOST:PORT", help="Ask this join_listen, not the known ones; may be repeated."),
]


def make_app() -> typer.Typer:
    """Build the `tidegate site` command group."""
    app = command_group(HELP)
    app.command("init", help=INIT_HELP, short_help="Prepare the CA so that sites can join.")(_init)
    app.command("add", help=ADD_HELP, short_help="Print the command with which a site joins.")(_add)
    app.command("devices", help=DEVICES_HELP, short_help="Issue certificates for a list of devices.")(_devices)
    app.command("list", help=LIST_HELP, short_help="List the sites and their states.")(_list)
    app.command("label", help=site_labels.HELP, short_help="Show or change the labels of sites.")(site_labels.label)
    app.command("doctor", help=site_diagnostics.DOCTOR_HELP, short_help="Check a site over its uplink.")(
        site_diagnostics.doctor
    )
    app.command("logs", help=site_diagnostics.LOGS_HELP, short_help="Print a site's latest log lines.")(
        site_diagnostics.logs
    )
    app.command("revoke", help=REVOKE_HELP, short_help="Revoke a site, a device or a client.")(_revoke)
    app.command("remove", help=REMOVE_HELP, short_help="Remove a site permanently.")(_remove)
    app.command("sync", help=SYNC_HELP, short_help="Restore a cluster's joins and revocations.")(_sync)
    return app


@contextmanager
def _office(directory: Path, bridges: list[str] | None = None, *, debug: bool) -> Iterator[SiteOffice]:
    with failures_reported(debug=debug, prints_data=True), extra_required("site", "pki"):
        from tidegate_cli.sites import SiteOffice  # noqa: PLC0415 # `tidegate --help` must not load cryptography

        yield SiteOffice(directory, bridges=bridges or (), warn=lambda text: say(f"warning: {text}"))


@with_ca_dir
def _init(
    *,
    join: Annotated[str, typer.Option(metavar="HOST:PORT", help="The bridges' join_listen, as sites reach it.")],
    uplink: Annotated[str, typer.Option(metavar="mqtts://HOST:PORT", help="The uplink URL that the sites will use.")],
    directory: Path,
    debug: Debug = False,
) -> None:
    with _office(directory, debug=debug) as office:
        say(f"copy {office.open(join=join, uplink=uplink)} to every bridge, as its site_authority, and nowhere else")


@with_ca_dir
def _add(  # one parameter per option
    name: Annotated[
        str | None, typer.Argument(help="The site's name, which is its edge's id.", show_default=False)
    ] = None,
    *,
    file: Annotated[Path | None, typer.Option("--from", metavar="FILE", help="A CSV file of sites.")] = None,
    labels: Annotated[
        list[str] | None, typer.Option("--label", metavar="KEY=VALUE", help="A label for the site; may be repeated.")
    ] = None,
    renew: Annotated[bool, typer.Option("--renew", help="With --from: also make tokens for sites that exist.")] = False,
    host: Annotated[
        list[str] | None,
        typer.Option(help="A DNS name or IP address that devices connect to with TLS; may be repeated."),
    ] = None,
    hours: Annotated[float, typer.Option(min=0, max=24 * 365, help="How many hours the token is valid for.")] = 24,
    directory: Path,
    debug: Debug = False,
) -> None:
    with _office(directory, debug=debug) as office:
        given = parse_labels(labels or ())
        if file is not None and name is None:
            _print_tokens(office.add_listed(file, hosts=host or (), hours=hours, labels=given, renew=renew))
        elif file is not None or name is None:
            raise ConfigError(
                "give either the site's name or --from FILE", hint="for example `tidegate site add plant-7`"
            )
        elif "/" not in name:
            typer.echo(f"{_JOIN} {office.token(name, hosts=host or (), hours=hours, labels=given)}")
        elif host:
            raise ConfigError("--host is only for sites, because nothing connects to a device")
        elif given:
            raise ConfigError("--label is only for sites")
        else:
            typer.echo(office.device_line(name, hours=hours))


def _print_tokens(tokens: Mapping[str, str | None]) -> None:
    rows = [(name, f"{_JOIN} {token}") for name, token in tokens.items() if token is not None]
    csv.writer(sys.stdout, lineterminator="\n").writerows([("site", "command"), *rows])
    sys.stdout.flush()
    existing = f"; the other {len(tokens) - len(rows)} exist, and get one with --renew" * (len(rows) < len(tokens))
    say(f"{len(rows)} of {len(tokens)} sites got a token{existing}")


@with_ca_dir
def _devices(
    file: Annotated[Path, typer.Argument(help="The CSV file that lists the devices.", show_default=False)],
    *,
    days: Annotated[int, typer.Option(min=1, max=36_500, help="How many days the certificates are valid for.")] = 3_650,
    renew: Annotated[bool, typer.Option("--renew", help="Also replace existing certificates.")] = False,
    directory: Path,
    debug: Debug = False,
) -> None:
    with _office(directory, debug=debug) as office:
        issued = office.issue_devices(file, days=days, renew=renew)
        typer.echo("\n".join(map(str, issued)))
        say(f"{sum(issued.values())} of {len(issued)} are new; each .key is in the same folder as its certificate")


@with_ca_dir
def _list(
    *,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object.")] = False,
    with_labels: Annotated[
        bool, typer.Option("--with-labels", help="With --json: give each name its state and its labels.")
    ] = False,
    labels: SelectLabels = None,
    directory: Path,
    bridges: Bridges = None,
    debug: Debug = False,
) -> None:
    with _office(directory, bridges, debug=debug) as office:
        sites = Inventory(directory).sites()
        chosen = set(Selector.parse(labels).select(sites)) if labels else None
        states = {name: state for name, state in office.states().items() if chosen is None or name in chosen}
        if as_json:
            whole = {name: {"state": state, "labels": sites.get(name, {})} for name, state in states.items()}
            typer.echo(json.dumps(whole if with_labels else states))
            return
        width = max(map(len, states), default=0)
        for name, state in states.items():
            typer.echo(f"{state:<8} {name:<{width}}  {printable(format_labels(sites.get(name, {})))}".rstrip())


@with_ca_dir
def _sync(*, directory: Path, bridges: Bridges = None, debug: Debug = False) -> None:
    with _office(directory, bridges, debug=debug) as office:
        say(f"the cluster's site list: {office.sync().describe_repair()}")


@with_ca_dir
def _revoke(
    name: Annotated[str, typer.Argument(help="SITE, SITE/DEVICE, or another certificate's name.", show_default=False)],
    *,
    force: Force = False,
    directory: Path,
    bridges: Bridges = None,
    debug: Debug = False,
) -> None:
    with _office(directory, bridges, debug=debug) as office:
        office.revoke(name, remove=False, force=force)
        say(f"{name} is revoked")


@with_login
@with_ca_dir
def _remove(
    name: Name,
    *,
    streams: Annotated[
        list[str] | None,
        typer.Option("--delete-events", metavar="STREAM", help="Delete its events in this stream; may be repeated."),
    ] = None,
    core: Annotated[str | None, typer.Option(metavar="HOST:PORT", help="The core, for --delete-events.")] = None,
    force: Force = False,
    directory: Path,
    bridges: Bridges = None,
    login: LoginOptions,
    debug: Debug = False,
) -> None:
    with _office(directory, bridges, debug=debug) as office:
        if not streams:
            office.revoke(name, remove=True, force=force)
            say(f"{name} is revoked and removed; its events are kept")
            return
        core, login = _cluster_of(directory, core, login)
        with extra_required("site remove --delete-events", "admin"):
            from tidegate_cli.site_events import (  # noqa: PLC0415 # nor a Kafka client
                delete_events,
                places_of,
                with_side_streams,
            )
        streams = ask_core(core, login, partial(with_side_streams, streams=streams))
        for stream in streams:  # find a wrong stream name before anything is changed
            ask_core(core, login, partial(places_of, stream=stream))
        office.revoke(name, remove=True, force=force)
        say(f"{name} is revoked and removed")
        obstacle = ""
        for stream in streams:
            deleted = ask_core(core, login, partial(delete_events, site=name, stream=stream))
            say(f"{stream}: {deleted.gone:,} of its events deleted, {deleted.left:,} left")
            obstacle = obstacle or deleted.obstacle
        if obstacle:
            raise RefusedError(
                f"some events of {name} come after other sites' events in their partitions, and {obstacle}",
                hint="run this again when all nodes run this version; otherwise retention will delete those events",
            )


def _cluster_of(directory: Path, given: str | None, login: LoginOptions) -> tuple[str, LoginOptions]:
    """Find the cluster to delete events in. The current context counts only if this is its CA's folder."""
    core, login = find_cluster(given, login)
    ca_dir = login.context and login.context.ca_dir
    is_meant = given or login.context_name or (ca_dir and ca_dir.resolve() == directory.resolve())
    if core is None or not is_meant:
        raise ConfigError("--delete-events needs --core, and the certificate or login of an administrator")
    return core, login

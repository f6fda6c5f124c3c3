"""Implements `tidegate server add` and `tidegate server join`, which add a core node or a bridge to a gateway."""

import shlex
import time
from enum import StrEnum
from pathlib import Path
from typing import Annotated

import typer

from tidegate_admin.install.server.progress import CaCreated, NodeGrowing, Progress, RestoreStep, ServiceStarted
from tidegate_cli.commands.durations import (
    DAY_S,
    HOUR_S,
    lifetime_option,
)
from tidegate_cli.commands.edge_join import TokenFile, read_token
from tidegate_cli.commands.failures import say
from tidegate_cli.commands.machine import SYSTEM, Root, Values, parse_settings, prepare_root
from tidegate_cli.commands.tls_options import with_ca_dir
from tidegate_runtime.hints import as_root, no_service_manager, service_started
lazy from tidegate_admin.install.server.invitation import invite
lazy from tidegate_admin.install.server.join import Joining, describe_growth
lazy from tidegate_admin.install.server.layout import ServerLayout
lazy from tidegate_admin.trust.server.signer import ServerSigner, start_in_background
lazy from tidegate_admin.trust.server.token import ServerToken

ADD_HELP = """\b
Examples:
  # Needs an installed gateway, and a further machine with that name:
  {sudo}tidegate server add node --host core-2.example.com
  {sudo}tidegate server add bridge --host bridge-2.example.com

Print a one-time command with which another machine joins the gateway as a core node or a bridge. Keep it secret: anyone
who has it can use it. Run this where the CA's folder is.

The new machine makes its own key. A background process on this machine signs its certificate, and then exits. So this
machine must stay online until the other one has joined.

For a node that you set up by hand and that already runs, use `tidegate server rebalance`, which moves partitions to it.
"""

JOIN_HELP = """\b
Examples:
  # Needs a TOKEN from `tidegate server add`:
  {sudo}tidegate server join TOKEN
  {sudo}tidegate server join TOKEN --set metrics_listen=0.0.0.0:9103
  # Needs a token from `tidegate server add` in core-2.token:
  {sudo}tidegate server join --token-file core-2.token

Install and start the core node or bridge that `tidegate server add` created the token for. With the third node, the
metadata gets three voters and every stream gets three replicas. Edges learn of a new bridge by themselves.

The command checks the token, the host name and the ports before it changes anything. If you interrupt it while it moves
partitions, run it again.
"""


class Role(StrEnum):
    """What a machine can join as."""

    NODE = "node"
    BRIDGE = "bridge"


@with_ca_dir
def add(
    role: Annotated[Role, typer.Argument(metavar="node|bridge", help="What to add.", show_default=False)],
    *,
    hosts: Annotated[
        list[str],
        typer.Option(
            "--host",
            metavar="NAME",
            help="The DNS name or IP address of the new machine. Repeat it to put more names into the certificate.",
            show_default=False,
        ),
    ],
    expires_s: Annotated[float, lifetime_option("How long the token is valid.", s_max=7 * DAY_S)] = HOUR_S,
    wait: Annotated[
        bool, typer.Option("--wait", help="Sign in this process, and exit when the machine has its certificate.")
    ] = False,
    directory: Path,
) -> None:
    """Print the command with which a core node or a bridge joins."""
    token = invite(directory, "node" if role is Role.NODE else "bridge", hosts, hours=expires_s / HOUR_S)
    name, until = token.statement.name, time.strftime("%F %H:%M %Z", time.localtime(token.statement.expires_s))
    signer = ServerSigner(directory, token) if wait else None
    who = "this command" if wait else f"process {start_in_background(directory, token)}"
    typer.echo(as_root(f"tidegate server join {token.text}"))
    say(f"run that on {token.statement.hosts[0]} before {until}; {who} waits here to sign the certificate of {name}")
    if signer is not None:
        signer.run()
        say(f"{name} has its certificate")


def join(
    context: typer.Context,
    token: Annotated[
        str | None, typer.Argument(help="The token from `tidegate server add`, or - for stdin.", show_default=False)
    ] = None,
    *,
    token_file: TokenFile = None,
    client_properties: Annotated[
        Path | None, typer.Option(metavar="PATH", help="A bridge's login, if the gateway uses a Kafka cluster.")
    ] = None,
    values: Values = None,
    root: Root = SYSTEM,
) -> None:
    """Install this machine as a core node or a bridge."""
    parsed = ServerToken.parse(read_token(token, token_file))
    joining = Joining(ServerLayout(prepare_root(context, root)), parsed)
    service, is_node = joining.service, parsed.statement.kind == "node"
    given = parse_settings([value.removeprefix(f"{service.component}.") for value in values or ()])
    joining.install(given, client_properties)
    say(f"{parsed.statement.name} has joined; its settings are in {service.config}")
    if service.is_managed:
        show_progress(ServiceStarted(service.unit.stem))
    elif not is_node or not joining.is_node_running():
        say(f"{no_service_manager()}; start it with: {shlex.join(service.command)}")
        if is_node:
            say("then run this command again, so that the node gets its vote and its replicas")
        return
    if is_node:
        say(describe_growth(joining.put_node_to_work(show_progress)))
    else:
        say("edges learn of this bridge within seconds, and fail over to it")


def show_progress(event: Progress) -> None:
    """Print a step of an installation."""
    match event:
        case CaCreated(directory):
            say(f"created a certificate authority (CA) in {directory}")
        case ServiceStarted(unit):
            say(service_started(unit))
        case NodeGrowing(step) | RestoreStep(step):
            say(step)

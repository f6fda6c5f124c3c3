"""Implements `tidegate server`, which sets up a secured gateway with one command."""

# ruff: noqa: PLC0415 # `tidegate --help` loads this file, and must not load a component
from __future__ import annotations

import shlex
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from tidegate_cli.commands import server_growth as growth
from tidegate_cli.commands.components import command_group
from tidegate_cli.commands.failures import Debug, extra_required, failures_reported, say
from tidegate_cli.commands.machine import SYSTEM, Root, parse_settings, prepare_root
from tidegate_wire.errors import ConfigError

if TYPE_CHECKING:
    from tidegate_cli.server.install import Server
    from tidegate_cli.server.layout import ServerLayout

HELP = """\b
Examples:
  sudo tidegate server install --host gw.example.com
  sudo tidegate server add node --host core-2.example.com

Set up and grow the servers of a secured gateway.
"""

INSTALL_HELP = """\b
Examples:
  sudo tidegate server install --host gw.example.com
  sudo tidegate server install --host gw.example.com --client-properties client.properties
  sudo tidegate server install --host gw.example.com --set bridge.listen=0.0.0.0:18883

Create a certificate authority (CA), and install and start a core node and a bridge with TLS. Only the sites and readers
that you add can connect. If anything fails, the command undoes its changes.

You can run it again at any time, for example after an upgrade. It keeps the CA, the settings and the data, and restarts
the services. After `tidegate cluster move`, run it with --client-properties or --use-core to switch the bridge to the
new cluster.
"""


def make_app() -> typer.Typer:
    """Build the `tidegate server` command group."""
    app = command_group(HELP)
    app.command("install", help=INSTALL_HELP, short_help="Install a secured gateway on this machine.")(_install)
    app.command("add", help=growth.ADD_HELP, short_help="Print the command with which a server joins.")(growth.add)
    app.command("join", help=growth.JOIN_HELP, short_help="Make this machine a core node or a bridge.")(growth.join)
    return app


def _install(
    context: typer.Context,
    *,
    hosts: Annotated[
        list[str] | None,
        typer.Option(
            "--host",
            metavar="NAME",
            help="The DNS name or IP address at which sites and readers reach this machine. Repeat it to put more "
            "names into the certificates.",
        ),
    ] = None,
    client_properties: Annotated[
        Path | None,
        typer.Option(metavar="PATH", help="Use the Kafka cluster in this file, and install no core node."),
    ] = None,
    with_core: Annotated[
        bool, typer.Option("--with-core", help="On a server that uses Kafka, also install a core node to move to.")
    ] = False,
    use_core: Annotated[
        bool, typer.Option("--use-core", help="After `tidegate cluster move`, switch the bridge to that core node.")
    ] = False,
    values: Annotated[
        list[str] | None,
        typer.Option("--set", metavar="core|bridge.NAME=VALUE", help="A setting of a component; may be repeated."),
    ] = None,
    root: Root = SYSTEM,
    debug: Debug = False,
) -> None:
    with failures_reported(debug=debug), extra_required("server install", "server"):
        from tidegate_cli.server.install import install_server
        from tidegate_cli.server.layout import ServerLayout

        if use_core and client_properties is not None:
            raise ConfigError("--use-core and --client-properties name different clusters; give one of them")
        layout = ServerLayout(prepare_root(context, root))
        given = _by_component(values or [])
        server = install_server(
            layout,
            hosts=hosts or (),
            client_properties=client_properties,
            given=given,
            report=say,
            with_core=with_core,
            use_core=use_core,
        )
        say(_next_steps(layout, server))


def _by_component(values: list[str]) -> dict[str, dict[str, str]]:
    given: dict[str, dict[str, str]] = {}
    for text in values:
        component, _, setting = text.partition(".")
        if component not in ("core", "bridge"):
            raise ConfigError(
                f"--set: {text!r} is not core.NAME=VALUE or bridge.NAME=VALUE",
                hint="for example --set bridge.listen=0.0.0.0:18883",
            )
        given.setdefault(component, {}).update(parse_settings([setting]))
    return given


def _next_steps(layout: ServerLayout, server: Server) -> str:
    if server.services[0].has_systemd:
        lines = [f"the gateway at {server.host} is ready; only the sites and readers that you add can connect"]
    else:
        lines = ["systemd is not running here; start the gateway with:"]
        lines += [f"  {shlex.join(one.command)}" for one in server.services]
    ports = {name: " and ".join(map(str, numbers)) for name, numbers in server.public_ports.items()}
    for_others = "" if server.uses_kafka else f", and {ports['core']} for readers and operators"
    lines += ["", "Next:", f"  Open TCP ports {ports['bridge']} for sites{for_others}."]
    if server.uses_kafka:
        lines.append("  Check Kafka:    sudo tidegate doctor")
    lines += [
        "  Add a site:     sudo tidegate site add plant-1",
        "  Add a reader:   sudo tidegate reader add dashboards --stream events",
        f"  Back up {layout.pki}. Without it, you can't add or revoke a site.",
    ]
    return "\n".join(lines)

"""Implements `tidegate server`, which sets up a secured gateway with one command."""

import shlex
from pathlib import Path
from typing import Annotated

import typer

from tidegate_cli.commands import containers, quorum, revocation
from tidegate_cli.commands import server_backup as backup
from tidegate_cli.commands import server_growth as growth
from tidegate_cli.commands import server_nodes as nodes
from tidegate_cli.commands.failures import say
from tidegate_cli.commands.framework import command_group
from tidegate_cli.commands.machine import SYSTEM, Root, parse_settings, prepare_root
from tidegate_cli.commands.notices import show_notices
from tidegate_runtime.hints import as_root, backup_command, no_service_manager
from tidegate_wire.errors import ConfigError
lazy from tidegate_admin.install.server.install import Server, install_server
lazy from tidegate_admin.install.server.layout import ServerLayout
lazy from tidegate_admin.install.server.removal import uninstall_server

HELP = """\b
Examples:
  # Needs a Linux server with systemd, whose name in DNS is gw.example.com:
  {sudo}tidegate server install --host gw.example.com
  # Needs an installed gateway, and a further machine with that name:
  {sudo}tidegate server add node --host core-2.example.com
  # Needs an installed gateway with a further server of that name:
  {sudo}tidegate server remove core-2
  # Needs an installed gateway, and the backups' folder:
  {daily_backup}

Set up, add, remove, back up and restore the servers of a secured gateway.
"""

INSTALL_HELP = """\b
Examples:
  # Needs a Linux server with systemd, whose name in DNS is gw.example.com:
  {sudo}tidegate server install --host gw.example.com
  {sudo}tidegate server install --host gw.example.com --port 443
  # Needs that host name, and your own Kafka's login in client.properties:
  {sudo}tidegate server install --host gw.example.com --client-properties client.properties
  # Needs an installed gateway:
  {sudo}tidegate server install --bridges 4
  # Needs an installed gateway, and both names for this machine in DNS:
  {sudo}tidegate server install --host iot.example.org --host gw.example.com

Create a certificate authority (CA), and install and start a core node and a bridge with TLS. Only the sites and readers
that you add can connect. If anything fails, the command undoes its changes.

You can run it again at any time, for example after an upgrade. It keeps the CA, the settings and the data, and restarts
the services. After `tidegate cluster move`, run it with --client-properties or --use-core to switch the bridge to the
new cluster. Over a restored CA's folder, it sets up the same gateway again, and renews what has expired.
If the core's data is gone, the command refuses: run `tidegate server restore`, or give --new-cluster.
"""

UNINSTALL_HELP = """\b
Examples:
  # Needs an installed gateway:
  {sudo}tidegate server uninstall

Stop and remove this machine's bridge, core node, sinks, alarm service and daily backup. The settings, the CA and the
data are kept.
If the gateway has other servers, run `tidegate server remove` for this one first.
"""


def make_app() -> typer.Typer:
    """Build the `tidegate server` command group."""
    app = command_group(HELP)
    app.command("install", help=INSTALL_HELP, short_help="Install a secured gateway on this machine.")(_install)
    setup = "Install, migrate or restore a gateway in containers."
    app.command("setup", help=containers.SETUP_HELP, short_help=setup)(containers.setup)
    app.command("add", help=growth.ADD_HELP, short_help="Print the command with which a server joins.")(growth.add)
    app.command("join", help=growth.JOIN_HELP, short_help="Make this machine a core node or a bridge.")(growth.join)
    app.command("remove", help=nodes.REMOVE_HELP, short_help="Take a core node or a bridge out.")(nodes.remove)
    app.command("revoke", help=revocation.SERVER_HELP, short_help="Lock a server out.")(revocation.revoke_server)
    app.command("rebalance", help=nodes.REBALANCE_HELP, short_help="Move partitions to a new node.")(nodes.rebalance)
    app.add_typer(quorum.make_app(), name="quorum", short_help="Show or change the voters of the metadata quorum.")
    app.command("backup", help=backup.BACKUP_HELP, short_help="Back up this server, once or daily.")(backup.back_up)
    changes = "Keep the latest changes with the last backup."
    app.command("backup-changes", help=backup.CHANGES_HELP, short_help=changes)(backup.back_up_changes)
    app.command("restore", help=backup.RESTORE_HELP, short_help="Rebuild a server from its backup.")(backup.restore)
    app.command("uninstall", help=UNINSTALL_HELP, short_help="Remove the services and keep the data.")(_uninstall)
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
            "names into the certificates. An installed gateway keeps its earlier names, and if you add one, the first "
            "--host becomes the name that new sites and readers get.",
        ),
    ] = None,
    switch_host: Annotated[
        bool,
        typer.Option("--switch-host", help="Give new sites and readers the first --host, even if no name is new."),
    ] = False,
    port: Annotated[
        int | None,
        typer.Option(
            min=0,
            max=65_535,
            help="Also serve joining, renewal and the uplink on this one port, usually 443. New sites use only this "
            "port, and existing sites keep theirs. 0 removes it.",
        ),
    ] = None,
    bridges: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            help="Run N bridges, to use more cores. Each further one needs an open port, and the sites spread over "
            "them. A new server has one, and an installed server keeps its number.",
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
    new_cluster: Annotated[
        bool,
        typer.Option(
            "--new-cluster",
            help="Go on without the lost data, if there is no backup. The sites stay, and resend the events that they "
            "still have. Add the readers and the streams' settings again.",
        ),
    ] = False,
    values: Annotated[
        list[str] | None,
        typer.Option("--set", metavar="core|bridge.NAME=VALUE", help="A setting of a component; may be repeated."),
    ] = None,
    root: Root = SYSTEM,
) -> None:
    layout = ServerLayout(prepare_root(context, root))
    given = _by_component(values or [])
    server = install_server(
        layout,
        hosts=hosts or (),
        client_properties=client_properties,
        given=given,
        on_progress=growth.show_progress,
        with_core=with_core,
        use_core=use_core,
        port=port,
        new_cluster=new_cluster,
        switch_host=switch_host,
        bridges=bridges,
    )
    show_notices(server.notices)
    if new_cluster:
        then = "" if server.services[0].is_managed else "once the services run, run `tidegate site sync`; "
        say(f"note: {then}the sites resend the events that they still have; add the readers and the mappings again")
    say(_next_steps(server))


def _uninstall(context: typer.Context, *, root: Root = SYSTEM) -> None:
    layout = ServerLayout(prepare_root(context, root))
    for unit in uninstall_server(layout):
        say(f"{unit} is removed")
    say(f"the settings and keys in {layout.etc}, and the data in {layout.root / 'var/lib/tidegate'}, are kept")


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


def _next_steps(server: Server) -> str:
    if server.services[0].is_managed:
        lines = [f"the gateway at {server.host} is ready; only the sites and readers that you add can connect"]
    else:
        lines = [f"{no_service_manager()}; start the gateway with:"]
        lines += [f"  {shlex.join(one.command)}" for one in server.services]
    ports = {name: " and ".join(map(str, numbers)) for name, numbers in server.public_ports.items()}
    for_others = "" if server.uses_kafka else f", and {ports['core']} for readers and operators"
    for_sites = f"ports {ports['bridge']} for sites"
    if server.shared_port:
        for_sites = f"port {server.shared_port} for sites"
        for_sites += "" if server.is_new else f" (earlier sites keep {ports['bridge']})"
    lines += ["", "Next:", f"  Open TCP {for_sites}{for_others}."]
    if further := server.further_ports:
        numbers = f"port{'s' if further[1:] else ''} {', '.join(map(str, further))}"
        lines.append(f"  Open TCP {numbers} for sites too, so that they spread over the {1 + len(further)} bridges.")
    if server.uses_kafka:
        lines.append(f"  Check Kafka:    {as_root('tidegate doctor')}")
    first_steps = [
        f"  Store in SQL:   {as_root('tidegate sink postgres install --create-database')}",
        f"  Get alarms:     {as_root('tidegate alarms install --notify URL')}",
        f"  Add a site:     {as_root('tidegate site add plant-1 --device pump')}",
        f"  Add a reader:   {as_root('tidegate reader add dashboards --stream events')}",
        f"  Back it up:     {backup_command('/mnt/backup', daily=True)}",
    ]
    return "\n".join(lines + first_steps if server.is_new else lines)

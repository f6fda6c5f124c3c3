"""Implements `tidegate server rebalance` and `tidegate server remove`."""

from pathlib import Path
from typing import Annotated

import typer

from tidegate_admin.trust.ca.folder import CaFolder
from tidegate_admin.trust.contexts.login import LoginOptions
from tidegate_cli.commands.cluster import print_progress
from tidegate_cli.commands.notices import show_notices
from tidegate_cli.commands.tls_options import Core, ask_core, with_login
from tidegate_wire.errors import ConfigError
lazy from tidegate_admin.cluster import nodes
lazy from tidegate_admin.cluster.server_removal import ServerRemoval
lazy from tidegate_admin.trust.contexts.lookup import check_same_gateway

REBALANCE_HELP = """\b
Examples:
  # Needs a new node 4 in the core:
  tidegate server rebalance 4 --plan
  # Needs a core with three nodes or more:
  tidegate server rebalance 2 --replicas 3

Move a fair share of the replicas and partition leaders to a node. The node must already be running in the cluster.

This command installs nothing. To add a machine to a gateway from `server install`, use `tidegate server add node`,
which also moves the partitions.
"""

REMOVE_HELP = """\b
Examples:
  # Needs an installed gateway with a further server of that name:
  {sudo}tidegate server remove core-3
  {sudo}tidegate server remove bridge-2
  {sudo}tidegate server remove old.example.com --plan
  # Needs a core with node 3, and enough other nodes for its replicas:
  tidegate server remove 3

Take a core node or a bridge out of the gateway, whether it is running or dead. A node's partitions and its vote move to
other nodes, and a bridge's sites fail over. The command refuses if a partition would lose a replica. If you interrupt
it, run it again to finish.

Where the CA's folder is, it also revokes a server from `tidegate server add`, so that the machine can't come back.
"""

Node = Annotated[int, typer.Argument(help="The node's id.", min=0, show_default=False)]
Plan = Annotated[bool, typer.Option("--plan", help="Show the planned moves without making them.")]


@with_login
def rebalance(
    node: Node,
    *,
    core: Core,
    plan: Plan = False,
    replicas: Annotated[
        int, typer.Option(min=1, help="Add a replica on this node to partitions with fewer replicas than this.")
    ] = 1,
    login: LoginOptions,
) -> None:
    """Move a share of the partitions to a node."""
    ask_core(core, login, lambda admin: print_progress(nodes.add_node(admin, node, replicas=replicas, only_plan=plan)))


@with_login
def remove(
    name: Annotated[
        str, typer.Argument(help="The server's name, a node's id, or the --host of `server add`.", show_default=False)
    ],
    *,
    core: Core,
    plan: Plan = False,
    directory: Annotated[
        Path | None, typer.Option("--dir", metavar="DIR", help="The CA's folder; by default, the context's.")
    ] = None,
    login: LoginOptions,
) -> None:
    """Take a core node or a bridge out of the gateway."""
    if directory is not None:
        if not CaFolder(directory).has_ca:
            raise ConfigError(f"--dir: {directory} is not a CA's folder")
        check_same_gateway(directory, login)
    elif login.context and (directory := login.context.ca_dir):
        login.context.require_readable(directory)
    removal = ServerRemoval(core, login.resolve(), directory and directory.absolute())
    try:
        ask_core(core, login, lambda admin: print_progress(removal.run(admin, name, only_plan=plan)))
    finally:
        show_notices(removal.notices)

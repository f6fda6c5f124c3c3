"""Implements `tidegate server quorum`, which shows and changes the voters of the core's metadata quorum."""

import dataclasses
import json
from typing import Annotated

import typer

from tidegate_admin.trust.contexts.login import LoginOptions
from tidegate_cli.commands.durations import (
    duration_option,
)
from tidegate_cli.commands.framework import command_group
from tidegate_cli.commands.terminal import table
from tidegate_cli.commands.tls_options import DEFAULT_TIMEOUT_S, Core, ask_core, with_login
lazy from tidegate.kafka_admin.voters import MetadataQuorum, MetadataReplica
lazy from tidegate_admin.cluster import nodes

HELP = """\b
Examples:
  tidegate server quorum describe
  # Needs a new node 4 in the core:
  tidegate server quorum add 4
  # Needs a core in which node 1 and other nodes are voters:
  tidegate server quorum remove 1

Show or change which core nodes vote in the metadata quorum. A majority of the voters must be running. Any node can
become a voter while the cluster is running. On Apache Kafka, only `describe` works.
"""

DESCRIBE_HELP = """\b
Examples:
  tidegate server quorum describe
  tidegate server quorum describe --json

Show the voters and their leader, how many metadata records each node lags behind, and which nodes do not answer.
"""

ADD_HELP = """\b
Examples:
  # Needs a new node 4 in the core:
  tidegate server quorum add 4

Make a node a voter. The node must already be running in the cluster. The command waits until it has all the metadata.
"""

REMOVE_HELP = """\b
Examples:
  # Needs a core in which node 1 and other nodes are voters:
  tidegate server quorum remove 1

Remove a node from the voters, whether it is running or permanently gone. Its partitions are not moved. The core refuses
(exit code 4) if too few voters would remain to keep the quorum.
"""

Node = Annotated[int, typer.Argument(help="The node's id.", min=0, show_default=False)]
Timeout = Annotated[float, duration_option("How long to wait for the core.", s_min=3)]
Json = Annotated[bool, typer.Option("--json", help="Print the quorum as one JSON object.")]


def make_app() -> typer.Typer:
    """Build the `tidegate server quorum` command group."""
    app = command_group(HELP)
    app.command("describe", help=DESCRIBE_HELP, short_help="Show the voters and the other nodes.")(describe)
    app.command("add", help=ADD_HELP, short_help="Make a node a voter.")(add)
    app.command("remove", help=REMOVE_HELP, short_help="Remove a node from the voters.")(remove)
    return app


@with_login
def describe(
    *,
    core: Core,
    as_json: Json = False,
    timeout: Timeout = DEFAULT_TIMEOUT_S,
    login: LoginOptions,
) -> None:
    """Show the metadata quorum."""
    _show(ask_core(core, login, nodes.describe_quorum, timeout), as_json=as_json)


@with_login
def add(
    node: Node,
    *,
    core: Core,
    as_json: Json = False,
    timeout: Timeout = DEFAULT_TIMEOUT_S,
    login: LoginOptions,
) -> None:
    """Make a node a voter."""
    _show(ask_core(core, login, lambda admin: nodes.set_voter(admin, node, votes=True), timeout), as_json=as_json)


@with_login
def remove(
    node: Node,
    *,
    core: Core,
    as_json: Json = False,
    timeout: Timeout = DEFAULT_TIMEOUT_S,
    login: LoginOptions,
) -> None:
    """Remove a node from the voters."""
    _show(ask_core(core, login, lambda admin: nodes.set_voter(admin, node, votes=False), timeout), as_json=as_json)


def _show(quorum: MetadataQuorum, *, as_json: bool) -> None:
    def row(replica: MetadataReplica) -> tuple[object, ...]:
        votes = "leads" if replica.node == quorum.leader else "yes" if replica.votes else "no"
        behind = "?" if replica.behind is None else f"{replica.behind:,}"
        silence = "does not answer" if replica.answers is False else ""
        return replica.node, votes, behind, replica.address or "not known", silence

    text = table(("node", "votes", "behind", "address", ""), map(row, quorum.replicas), right={"node", "behind"})
    typer.echo(json.dumps(dataclasses.asdict(quorum)) if as_json else text)

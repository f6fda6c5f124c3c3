"""Implements `tidegate quorum`, which shows and changes the voters of the core's metadata quorum."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Annotated

import typer

from tidegate_cli.commands.built_in_only import require_built_in_core
from tidegate_cli.commands.failures import extra_required, failures_reported
from tidegate_cli.commands.terminal import printable
from tidegate_cli.commands.tls_options import DEFAULT_TIMEOUT_S, Core, Debug, LoginOptions, ask_core, with_login

if TYPE_CHECKING:
    from tidegate.kafka_admin import KafkaAdmin
    from tidegate.kafka_admin.voters import MetadataQuorum, MetadataReplica

HELP = """\b
Examples:
  tidegate quorum describe --core 127.0.0.1:9092
  tidegate quorum add 4 --core 127.0.0.1:9092
  tidegate quorum remove 1 --core 127.0.0.1:9092

Show or change which core nodes vote in the metadata quorum. A majority of the voters must be running. Any node can
become a voter while the cluster is running. On Apache Kafka, only `describe` works.
"""

DESCRIBE_HELP = """\b
Examples:
  tidegate quorum describe --core 127.0.0.1:9092
  tidegate quorum describe --core 127.0.0.1:9092,127.0.0.1:9093 --json

Show the voters and their leader, how many metadata records each node lags behind, and which nodes do not answer.
"""

ADD_HELP = """\b
Examples:
  tidegate quorum add 4 --core 127.0.0.1:9092

Make a node a voter. The node must already be running in the cluster. The command waits until it has all the metadata.
"""

REMOVE_HELP = """\b
Examples:
  tidegate quorum remove 1 --core 127.0.0.1:9092

Remove a node from the voters, whether it is running or permanently gone. Its partitions are not moved. The core refuses
(exit code 4) if too few voters would remain to keep the quorum.
"""

Node = Annotated[int, typer.Argument(help="The node's id.", min=0, show_default=False)]
Timeout = Annotated[float, typer.Option(min=3, help="How long to wait for the core, in seconds.")]
Json = Annotated[bool, typer.Option("--json", help="Print the quorum as one JSON object.")]


def make_app() -> typer.Typer:
    """Build the `tidegate quorum` command group."""
    app = typer.Typer(no_args_is_help=True, add_completion=False, rich_markup_mode=None, help=HELP)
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
    debug: Debug = False,
) -> None:
    """Show the metadata quorum."""
    with failures_reported(debug=debug, prints_data=True):
        _run(core, timeout, login, None, as_json=as_json)


@with_login
def add(
    node: Node,
    *,
    core: Core,
    as_json: Json = False,
    timeout: Timeout = DEFAULT_TIMEOUT_S,
    login: LoginOptions,
    debug: Debug = False,
) -> None:
    """Make a node a voter."""
    with failures_reported(debug=debug, prints_data=True), extra_required("quorum", "admin"):
        from tidegate.kafka_admin.voters import add_voter  # noqa: PLC0415 # `tidegate --help` must not load a client

        _run(core, timeout, login, lambda admin: add_voter(admin, node), as_json=as_json)


@with_login
def remove(
    node: Node,
    *,
    core: Core,
    as_json: Json = False,
    timeout: Timeout = DEFAULT_TIMEOUT_S,
    login: LoginOptions,
    debug: Debug = False,
) -> None:
    """Remove a node from the voters."""
    with failures_reported(debug=debug, prints_data=True), extra_required("quorum", "admin"):
        from tidegate.kafka_admin.voters import remove_voter  # noqa: PLC0415 # as in `add`

        _run(core, timeout, login, lambda admin: remove_voter(admin, node), as_json=as_json)


def _run(
    core: str,
    timeout_s: float,
    login: LoginOptions,
    change: Callable[[KafkaAdmin], Awaitable[None]] | None,
    *,
    as_json: bool,
) -> None:
    with extra_required("quorum", "admin"):
        from tidegate.kafka_admin.voters import describe_voters, probe_replicas  # noqa: PLC0415 # as in `add`

    async def ask(admin: KafkaAdmin) -> MetadataQuorum:
        if change is not None:
            await require_built_in_core(admin, "quorum add|remove", kafka_tool="kafka-metadata-quorum.sh")
            await change(admin)
        return await probe_replicas(admin, await describe_voters(admin))

    quorum = ask_core(core, login, ask, timeout_s)
    typer.echo(json.dumps(dataclasses.asdict(quorum)) if as_json else _report(quorum))


def _report(quorum: MetadataQuorum) -> str:
    lines = [_line(replica, leads=replica.node == quorum.leader) for replica in quorum.replicas]
    return "\n".join([f"{'node':>4}  {'votes':<6} {'behind':>7}  address", *lines])


def _line(replica: MetadataReplica, *, leads: bool) -> str:
    votes = "leads" if leads else "yes" if replica.votes else "no"
    behind = "?" if replica.behind is None else f"{replica.behind:,}"
    silence = "  does not answer" if replica.answers is False else ""
    return f"{replica.node:>4}  {votes:<6} {behind:>7}  {printable(replica.address or 'not known')}{silence}"

"""`tidegate quorum`: who votes on the core's metadata, and another in the place of one that is gone."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Annotated

import typer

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

See and change which nodes of the core vote on its metadata. A majority of them has to be there; any node can become
one, while the cluster runs.
"""

DESCRIBE_HELP = """\b
Examples:
  tidegate quorum describe --core 127.0.0.1:9092
  tidegate quorum describe --core 127.0.0.1:9092,127.0.0.1:9093 --json

Who votes on the metadata, who leads, how many records each node lacks, and which does not answer.
"""

ADD_HELP = """\b
Examples:
  tidegate quorum add 4 --core 127.0.0.1:9092

Let a node vote that runs as a part of the cluster. The command waits until the node has all of the metadata.
"""

REMOVE_HELP = """\b
Examples:
  tidegate quorum remove 1 --core 127.0.0.1:9092

Let a node vote no more, whether it runs or is gone for good. Its partitions stay where they are. The core refuses
(exit code 4) where too few voters would be left to go on.
"""

Node = Annotated[int, typer.Argument(help="The node's number.", min=0, show_default=False)]
Timeout = Annotated[float, typer.Option(min=3, help="How long to wait for the core, in seconds.")]
Json = Annotated[bool, typer.Option("--json", help="Print who votes as one JSON object.")]


def make_app() -> typer.Typer:
    """The command with its subcommands."""
    app = typer.Typer(no_args_is_help=True, add_completion=False, rich_markup_mode=None, help=HELP)
    app.command("describe", help=DESCRIBE_HELP, short_help="Who votes, and who could.")(describe)
    app.command("add", help=ADD_HELP, short_help="Let a node vote.")(add)
    app.command("remove", help=REMOVE_HELP, short_help="Let a node vote no more.")(remove)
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
    """Who votes on the metadata."""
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
    """Let a node vote."""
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
    """Let a node vote no more."""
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

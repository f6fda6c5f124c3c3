"""Implements `tidegate cluster move` and `tidegate cluster reopen`."""

from contextlib import aclosing, closing
from pathlib import Path
from typing import Annotated

import typer

from tidegate_admin.trust.contexts.login import LoginOptions
from tidegate_cli.commands.confirmation import Yes, cluster_name, confirm
from tidegate_cli.commands.failures import USAGE_ERROR, say
from tidegate_cli.commands.terminal import number, printable, table
from tidegate_cli.commands.tls_options import Core, find_cluster, with_login
from tidegate_runtime.address import Address, AddressError
from tidegate_runtime.signals import run_until_stopped
from tidegate_wire.errors import ConfigError
lazy from tidegate_admin.recovery.move import procedure
lazy from tidegate_admin.recovery.move.cluster import Cluster
lazy from tidegate_admin.recovery.move.comparison import Comparison
lazy from tidegate_admin.recovery.move.procedure import Move
lazy from tidegate_runtime.kafka_client.login import bootstrap_servers

MOVE_HELP = """\b
Examples:
  # Needs another cluster, with its address and login in kafka.properties:
  tidegate cluster move --to-client-properties kafka.properties --dry-run
  # Needs clusters at both addresses, and stopped bridges:
  tidegate cluster move --core 10.0.0.1:9092 --to-core 10.0.1.1:9092

Move the gateway to another cluster: from the built-in core to Apache Kafka, back, or between two of a kind. Stop the
bridges first. The command creates the streams, and copies the site list, waiting commands, desired configuration and
the gateway's other state. It does not copy events. If a check fails, it changes nothing. If it is interrupted, run it
again.

--core and the login options name the old cluster.
"""

REOPEN_HELP = """\b
Examples:
  # Needs a cluster at that address that a move has closed:
  tidegate cluster reopen --core 10.0.0.1:9092

Let bridges use a cluster again that `tidegate cluster move` has closed. Use it to give up a move that can't be
finished, or if the new cluster is lost. It copies nothing.
"""


@with_login
def move(
    *,
    core: Core,
    to_core: Annotated[str | None, typer.Option(metavar="HOST:PORT", help="Addresses of the new cluster.")] = None,
    to_client_properties: Annotated[
        Path | None, typer.Option(metavar="PATH", help="A properties file with the new cluster's login and addresses.")
    ] = None,
    to_context: Annotated[str | None, typer.Option(metavar="NAME", help="The new cluster's saved context.")] = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only check, and show what would be copied.")] = False,
    merge: Annotated[
        bool, typer.Option("--merge", help="Accept sites and commands that only the new cluster has.")
    ] = False,
    login: LoginOptions,
) -> None:
    """Move the gateway to another cluster."""
    if to_core is None and to_client_properties is None and to_context is None:
        raise USAGE_ERROR("name the new cluster with --to-core, --to-client-properties or --to-context")
    if to_context is not None and to_client_properties is not None:
        raise USAGE_ERROR("--to-context and --to-client-properties can't be combined")

    async def run(old: Cluster, new: Cluster) -> bool:
        async with aclosing(old), aclosing(new):
            with closing(Comparison()) as comparison:
                moving = Move(old, new, comparison, lambda note: typer.echo(f"note: {printable(note)}"))
                await moving.check(merges=merge, is_dry_run=dry_run)
                if not dry_run:
                    await moving.run()
                header = ("what", "in all", "to copy" if dry_run else "copied")
                rows = [(one.what, number(one.records), number(one.copied)) for one in moving.summary()]
        typer.echo(table(header, rows, right=header[1:]))
        if moving.is_finished_already:
            typer.echo(f"the gateway has already moved to {new.address}, so only late commands are copied")
        elif dry_run:
            typer.echo("the checks have passed; nothing was changed")
        else:
            typer.echo(f"the gateway has moved to {new.address}, and the copy was read back and compared")
            typer.echo("next, point the bridges at that cluster: see `tidegate manual operate/move`")
        return True

    old = _cluster("the old cluster", "--core", core, login)
    new = _cluster("the new cluster", "--to-core", *_destination(to_core, to_client_properties, to_context))
    if not run_until_stopped(run(old, new)):
        say("interrupted; run the command again to finish the move")
        raise KeyboardInterrupt


@with_login
def reopen(*, core: Core, yes: Yes = False, login: LoginOptions) -> None:
    """Open a cluster that a move has closed."""
    name = cluster_name(core, login)

    async def run(cluster: Cluster) -> bool:
        async with aclosing(cluster):
            was_closed = await procedure.reopen(cluster, lambda risks: confirm(risks, f"Reopen {name}?", yes=yes))
        typer.echo(f"bridges may use {name} again" if was_closed else f"{name} is not closed; nothing was changed")
        return True

    if not run_until_stopped(run(_cluster("the cluster", "--core", core, login))):
        raise KeyboardInterrupt


def _destination(core: str | None, properties: Path | None, context: str | None) -> tuple[str, LoginOptions]:
    """Return the new cluster's address and login. The old cluster's login is never used for it."""
    if properties is None:
        core, login = find_cluster(core, LoginOptions({}, context_name=context))
        assert core is not None, "either it was given, or the context was found"
        return core, login
    if not (core := core or ",".join(bootstrap_servers(properties))):
        raise ConfigError(f"{properties} has no bootstrap.servers", hint="add that line, or give --to-core as well")
    return core, LoginOptions({"client_properties": str(properties)})


def _cluster(name: str, option: str, core: str, login: LoginOptions) -> Cluster:
    try:
        Address.parse_list(core)
    except AddressError as error:
        raise ConfigError(f"{option}: {error}") from error
    return Cluster(name, core, login.resolve())

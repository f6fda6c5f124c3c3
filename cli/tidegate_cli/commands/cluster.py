"""Implements `tidegate cluster`, with its health check and its rolling restart."""

import asyncio
import dataclasses
import json
import time
from collections.abc import AsyncIterator
from typing import Annotated, Final

import typer

from tidegate_admin.trust.contexts.login import LoginOptions
from tidegate_cli.commands import backup, move
from tidegate_cli.commands.framework import command_group
from tidegate_cli.commands.terminal import printable, table
from tidegate_cli.commands.tls_options import Core, ask_core, with_login
from tidegate_wire.errors import RefusedError, UnreachableError
lazy from tidegate.kafka_admin import KafkaAdmin
lazy from tidegate.kafka_admin.health import Health, NodeHealth, check_health
lazy from tidegate_admin.cluster import nodes

WATCH_S: Final = 1.0

ANSWER_S: Final = 10.0
"""The timeout for each request of `health`, so that a hung machine does not delay the report about it."""

CLUSTER_HELP = """\b
Examples:
  tidegate cluster health --watch
  # Needs you to restart each node when the command names it:
  tidegate cluster restart

Check the health of the core cluster, restart its nodes one at a time, back it up or restore it, or move the
gateway to another cluster.
"""

HEALTH_HELP = """\b
Examples:
  tidegate cluster health
  tidegate cluster health --watch

Check that all nodes answer, all partitions have a leader and all replicas are in sync. If not, the exit code is 3.
"""

RESTART_HELP = """\b
Examples:
  # Needs you to restart each node when the command names it:
  tidegate cluster restart
  # Needs nodes that run as services, and SSH to their machines:
  tidegate cluster restart --command 'ssh {host} {restart} tidegate-core'

Do a rolling restart. The command names a node for you to restart (or runs --command), waits until that node has stopped
and caught up again, and then names the next. The controller is restarted last.
"""


def make_cluster_app() -> typer.Typer:
    """Build the `tidegate cluster` command group."""
    app = command_group(CLUSTER_HELP)
    app.command("health", help=HEALTH_HELP, short_help="Check the nodes, partition leaders and replicas.")(health)
    app.command("restart", help=RESTART_HELP, short_help="Restart the nodes one at a time.")(restart)
    app.command("backup", help=backup.BACKUP_HELP, short_help="Back up this machine's node.")(backup.back_up)
    app.command("restore", help=backup.RESTORE_HELP, short_help="Restore this machine's node from a backup.")(
        backup.restore
    )
    app.command("move", help=move.MOVE_HELP, short_help="Move the gateway to another cluster.")(move.move)
    app.command("reopen", help=move.REOPEN_HELP, short_help="Reopen a cluster that a move has closed.")(move.reopen)
    return app


@with_login
def health(
    *,
    core: Core,
    watch: Annotated[bool, typer.Option("--watch", help="Keep running, and print every change.")] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object for each report.")] = False,
    login: LoginOptions,
) -> None:
    """Check the cluster's health."""

    def report(found: Health) -> str:
        return json.dumps(dataclasses.asdict(found)) if as_json else _table(found)

    async def keep_watching(admin: KafkaAdmin) -> None:
        shown = ""
        while True:
            try:
                text = report(await check_health(admin))
            except (UnreachableError, RefusedError) as error:
                text = json.dumps({"problems": [str(error)]}) if as_json else f"not healthy: {printable(str(error))}"
            if text != shown:
                typer.echo(text if as_json else f"{time.strftime('%H:%M:%S')}\n{text}\n")
            shown = text
            await asyncio.sleep(WATCH_S)

    if watch:
        ask_core(core, login, keep_watching, ANSWER_S)
    try:
        found = ask_core(core, login, check_health, ANSWER_S)
    except (UnreachableError, RefusedError) as error:
        if as_json:
            typer.echo(json.dumps({"problems": [str(error)]}))
        raise
    typer.echo(report(found))
    if found.problems:
        raise typer.Exit(UnreachableError.exit_code)


@with_login
def restart(
    *,
    core: Core,
    command: Annotated[
        str | None, typer.Option(help="A shell command that restarts a node; {node} and {host} are filled in.")
    ] = None,
    login: LoginOptions,
) -> None:
    """Restart the nodes one at a time."""
    ask_core(core, login, lambda admin: print_progress(nodes.restart_nodes(admin, command)))


async def print_progress(progress: AsyncIterator[str]) -> None:
    """Print the lines of a long procedure, without those that it repeats while it waits."""
    shown = ""
    async for line in progress:
        if line != shown:
            typer.echo(printable(line))
        shown = line


def _table(found: Health) -> str:
    def row(one: NodeHealth) -> tuple[object, ...]:
        state = "silent" if not one.answers else "behind" if one.behind else "ok"
        votes = "leads" if one.node == found.controller else "yes" if one.votes else "no"
        counts = one.leads, one.replicas, one.behind
        return one.node, state, "?" if found.controller < 0 else votes, *counts, one.address or "not known"

    header = ("node", "state", "votes", "leads", "replicas", "behind", "address")
    lines = [table(header, map(row, found.nodes), right={"node", *header[3:6]})]
    if found.moving:
        lines.append(f"{found.moving} partitions are moving")
    if found.fragile:
        lines.append(f"{found.fragile} partitions have fewer than three replicas")
    return "\n".join([*lines, f"not healthy: {'; '.join(found.problems)}" if found.problems else "healthy"])

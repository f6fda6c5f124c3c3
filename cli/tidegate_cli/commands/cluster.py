"""Implements `tidegate node` and `tidegate cluster`: adding and draining nodes, health checks, rolling restarts."""

# ruff: noqa: PLC0415  # `tidegate --help` must not load a client
from __future__ import annotations

import asyncio
import dataclasses
import json
import shlex
import time
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Annotated, Final

import typer

from tidegate_cli.commands import backup, move
from tidegate_cli.commands.built_in_only import require_built_in_core
from tidegate_cli.commands.failures import extra_required, failures_reported
from tidegate_cli.commands.terminal import printable
from tidegate_cli.commands.tls_options import Core, Debug, LoginOptions, ask_core, with_login
from tidegate_runtime.address import Address
from tidegate_wire.errors import RefusedError, UnreachableError

if TYPE_CHECKING:
    from tidegate.kafka_admin import KafkaAdmin
    from tidegate.kafka_admin.health import Health, NodeHealth
    from tidegate.kafka_admin.nodes import Placement

WATCH_S: Final = 1.0

ANSWER_S: Final = 10.0
"""The timeout for each request of `health`, so that a hung machine does not delay the report about it."""

GONE_S: Final = 30.0
"""How long a node may take to stop after the command that restarts it has exited."""

_REASSIGN: Final = "kafka-reassign-partitions.sh, which can throttle the moves and knows about racks"

NODE_HELP = """\b
Examples:
  tidegate node add 4 --core 127.0.0.1:9092
  tidegate node drain 3 --core 127.0.0.1:9092

Move partitions onto a node of the built-in core, or off it. The cluster keeps accepting events meanwhile.
"""

ADD_HELP = """\b
Examples:
  tidegate node add 4 --core 127.0.0.1:9092 --plan
  tidegate node add 2 --core 127.0.0.1:9092 --replicas 3

Move a fair share of the replicas and partition leaders to a node. The node must already be running in the cluster.
"""

DRAIN_HELP = """\b
Examples:
  tidegate node drain 3 --core 127.0.0.1:9092

Move a node's partitions and its quorum vote to other nodes, then remove it from the cluster. The node may be running or
dead. If you interrupt the command, the moves that have started continue; run it again to finish.
"""

CLUSTER_HELP = """\b
Examples:
  tidegate cluster health --core 127.0.0.1:9092 --watch
  tidegate cluster restart --core 127.0.0.1:9092

Check the health of the core cluster, restart its nodes one at a time, back it up or restore it, or move the
gateway to another cluster.
"""

HEALTH_HELP = """\b
Examples:
  tidegate cluster health --core 127.0.0.1:9092
  tidegate cluster health --core 127.0.0.1:9092 --watch

Check that all nodes answer, all partitions have a leader and all replicas are in sync. If not, the exit code is 3.
"""

RESTART_HELP = """\b
Examples:
  tidegate cluster restart --core 127.0.0.1:9092
  tidegate cluster restart --core 127.0.0.1:9092 --command 'ssh {host} sudo systemctl restart tidegate-core'

Do a rolling restart. The command names a node for you to restart (or runs --command), waits until that node has stopped
and caught up again, and then names the next. The controller is restarted last.
"""

Node = Annotated[int, typer.Argument(help="The node's id.", min=0, show_default=False)]
Plan = Annotated[bool, typer.Option("--plan", help="Show the planned moves without making them.")]


def make_node_app() -> typer.Typer:
    """Build the `tidegate node` command group."""
    app = typer.Typer(no_args_is_help=True, add_completion=False, rich_markup_mode=None, help=NODE_HELP)
    app.command("add", help=ADD_HELP, short_help="Move a share of the partitions to a new node.")(add)
    app.command("drain", help=DRAIN_HELP, short_help="Move everything off a node and remove it.")(drain)
    return app


def make_cluster_app() -> typer.Typer:
    """Build the `tidegate cluster` command group."""
    app = typer.Typer(no_args_is_help=True, add_completion=False, rich_markup_mode=None, help=CLUSTER_HELP)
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
def add(
    node: Node,
    *,
    core: Core,
    plan: Plan = False,
    replicas: Annotated[
        int, typer.Option(min=1, help="Add a replica on this node to partitions with fewer replicas than this.")
    ] = 1,
    login: LoginOptions,
    debug: Debug = False,
) -> None:
    """Move a share of the partitions to a node."""

    async def run(admin: KafkaAdmin) -> None:
        await require_built_in_core(admin, "node add", kafka_tool=_REASSIGN)
        if not _find(await nodes.check_health(admin), node).answers:
            raise UnreachableError(f"node {node} does not answer", hint="start it first; nothing was moved")
        placement = await nodes.read_placement(admin)
        moves = nodes.plan_add(placement, node, replicas)
        _show_plan(placement, moves)
        if not plan:
            await _tell(nodes.move(admin, moves))
            typer.echo(f"node {node} now has its share of the partitions")

    with failures_reported(debug=debug, prints_data=True), extra_required("node", "admin"):
        from tidegate.kafka_admin import nodes

        ask_core(core, login, run)


@with_login
def drain(node: Node, *, core: Core, plan: Plan = False, login: LoginOptions, debug: Debug = False) -> None:
    """Move everything off a node and remove it from the cluster."""

    async def run(admin: KafkaAdmin) -> None:
        await require_built_in_core(admin, "node drain", kafka_tool=_REASSIGN)
        found = await nodes.check_health(admin)
        _find(found, node)
        others = [one.node for one in found.nodes if one.answers and one.node != node]
        for problem in found.problems:
            typer.echo(f"note: {problem}")
        while True:  # repeat for streams that were created in the meantime
            placement = await nodes.read_placement(admin)
            moves = nodes.plan_drain(placement, node, others)
            _show_plan(placement, moves)
            if plan:
                return
            await _tell(nodes.move(admin, moves))
            if not any(node in replicas for replicas in (await nodes.read_placement(admin)).values()):
                break
        await _tell(nodes.retire(admin, node))
        typer.echo(f"node {node} is out of the cluster: stop it permanently, or it will rejoin the next time it starts")

    with failures_reported(debug=debug, prints_data=True), extra_required("node", "admin"):
        from tidegate.kafka_admin import nodes

        ask_core(core, login, run)


@with_login
def health(
    *,
    core: Core,
    watch: Annotated[bool, typer.Option("--watch", help="Keep running, and print every change.")] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object for each report.")] = False,
    login: LoginOptions,
    debug: Debug = False,
) -> None:
    """Check the cluster's health."""

    def report(found: Health) -> str:
        return json.dumps(dataclasses.asdict(found)) if as_json else _table(found)

    async def keep_watching(admin: KafkaAdmin) -> None:
        shown = ""
        while True:
            try:
                text = report(await nodes.check_health(admin))
            except (UnreachableError, RefusedError) as error:
                text = json.dumps({"problems": [str(error)]}) if as_json else f"not healthy: {printable(str(error))}"
            if text != shown:
                typer.echo(text if as_json else f"{time.strftime('%H:%M:%S')}\n{text}\n")
            shown = text
            await asyncio.sleep(WATCH_S)

    with failures_reported(debug=debug, prints_data=True), extra_required("cluster", "admin"):
        from tidegate.kafka_admin import nodes

        if watch:
            ask_core(core, login, keep_watching, ANSWER_S)
        try:
            found = ask_core(core, login, nodes.check_health, ANSWER_S)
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
    debug: Debug = False,
) -> None:
    """Restart the nodes one at a time."""

    async def run(admin: KafkaAdmin) -> None:
        found = await nodes.check_health(admin)
        if found.fragile:
            typer.echo(
                f"note: {found.fragile} partitions have fewer than three replicas, and are unavailable while their"
                " nodes restart"
            )
        brokers = [one for one in found.nodes if one.is_broker]
        if others := ", ".join(str(one.node) for one in found.nodes if not one.is_broker):
            typer.echo(f"note: restart the nodes that are only controllers yourself, one at a time: {others}")
        for one in sorted(brokers, key=lambda one: one.node == found.controller):
            await _tell(nodes.until_healthy(admin))
            address = (await admin.known_cluster()).nodes[one.node]
            typer.echo(f"node {one.node} at {printable(str(address))} may be restarted now")
            gone = asyncio.create_task(nodes.until_gone(admin, one.node))
            try:
                await (gone if command is None else _restart_by(command, one.node, address, gone))
            finally:
                gone.cancel()
        await _tell(nodes.until_healthy(admin))
        typer.echo(f"all {len(brokers)} nodes were restarted, and are in sync")

    with failures_reported(debug=debug, prints_data=True), extra_required("cluster", "admin"):
        from tidegate.kafka_admin import nodes

        ask_core(core, login, run)


async def _restart_by(command: str, node: int, address: Address, gone: asyncio.Task[None]) -> None:
    filled = command.replace("{node}", str(node)).replace("{host}", shlex.quote(address.host))
    hint = "the remaining nodes were not restarted"
    if code := await (await asyncio.create_subprocess_shell(filled)).wait():
        raise RefusedError(f"`{filled}` exited with code {code}", hint=hint)
    try:
        await asyncio.wait_for(gone, GONE_S)
    except TimeoutError:
        raise RefusedError(f"`{filled}` did not stop node {node}", hint=hint) from None


def _find(found: Health, node: int) -> NodeHealth:
    for one in found.nodes:
        if one.node == node:
            return one
    raise RefusedError(
        f"there is no node {node}; the cluster has {', '.join(str(one.node) for one in found.nodes)}",
        hint="a node joins when it is started with the cluster's nodes in its `voters`",
    )


def _show_plan(placement: Placement, moves: Placement) -> None:
    for place, replicas in moves.items():
        before, after = (",".join(map(str, nodes)) for nodes in (placement[place], replicas))
        typer.echo(f"{printable(place.topic)}[{place.partition}]: {before} -> {after}")
    typer.echo(f"{len(moves)} partitions to move")


async def _tell(progress: AsyncIterator[str]) -> None:
    shown = ""
    async for line in progress:
        if line != shown:
            typer.echo(printable(line))
        shown = line


def _table(found: Health) -> str:
    lines = ["node  state   votes  leads  replicas  behind  address"]
    for one in found.nodes:
        state = "silent" if not one.answers else "behind" if one.behind else "ok"
        votes = "leads" if one.node == found.controller else "yes" if one.votes else "no"
        if found.controller < 0:
            votes = "?"
        counts = f"{one.leads:>5}  {one.replicas:>8}  {one.behind:>6}"
        lines.append(f"{one.node:>4}  {state:<6}  {votes:<5}  {counts}  {printable(one.address or 'not known')}")
    if found.moving:
        lines.append(f"{found.moving} partitions are moving")
    if found.fragile:
        lines.append(f"{found.fragile} partitions have fewer than three replicas")
    return "\n".join([*lines, f"not healthy: {'; '.join(found.problems)}" if found.problems else "healthy"])

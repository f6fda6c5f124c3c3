"""`tidegate node` and `tidegate cluster`: add and empty core nodes, see how they are, restart them in turn."""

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

from tidegate_cli.commands import backup
from tidegate_cli.commands.failures import extra_required, failures_reported
from tidegate_cli.commands.terminal import printable
from tidegate_cli.commands.tls_options import Core, Debug, LoginOptions, ask_core, with_login
from tidegate_runtime.address import Address
from tidegate_wire.errors import RefusedError, UnreachableError

if TYPE_CHECKING:
    from tidegate.kafka_admin import KafkaAdmin
    from tidegate.kafka_admin.nodes import Health, NodeHealth, Placement

WATCH_S: Final = 1.0

ANSWER_S: Final = 10.0
"""For one question of `health`: a machine that hangs must not hold its own report up."""

GONE_S: Final = 30.0
"""For a node to stop, after the command that restarts it has ended."""

NODE_HELP = """\b
Examples:
  tidegate node add 4 --core 127.0.0.1:9092
  tidegate node drain 3 --core 127.0.0.1:9092

Move partitions onto a node of the core, or off it, while events go on coming in.
"""

ADD_HELP = """\b
Examples:
  tidegate node add 4 --core 127.0.0.1:9092 --plan
  tidegate node add 2 --core 127.0.0.1:9092 --replicas 3

Give a node that runs as a part of the cluster its share of the replicas and leaders.
"""

DRAIN_HELP = """\b
Examples:
  tidegate node drain 3 --core 127.0.0.1:9092

Move a node's partitions and its vote to other nodes, and take it off the list; it may run or be dead. If the command
is interrupted, the moves go on: type it again for the rest.
"""

CLUSTER_HELP = """\b
Examples:
  tidegate cluster health --core 127.0.0.1:9092 --watch
  tidegate cluster restart --core 127.0.0.1:9092

See whether the core can spare a node, restart its nodes one after the other, back it up and restore it.
"""

HEALTH_HELP = """\b
Examples:
  tidegate cluster health --core 127.0.0.1:9092
  tidegate cluster health --core 127.0.0.1:9092 --watch

Whether all nodes answer, all partitions are led and all replicas are in step; if not, the exit code is 3.
"""

RESTART_HELP = """\b
Examples:
  tidegate cluster restart --core 127.0.0.1:9092
  tidegate cluster restart --core 127.0.0.1:9092 --command 'ssh {host} sudo systemctl restart tidegate-core'

Say which node to restart, wait until it was away and has caught up, then name the next; the controller comes last.
"""

Node = Annotated[int, typer.Argument(help="The node's number.", min=0, show_default=False)]
Plan = Annotated[bool, typer.Option("--plan", help="Show the moves, and make none.")]


def make_node_app() -> typer.Typer:
    """`tidegate node` with its subcommands."""
    app = typer.Typer(no_args_is_help=True, add_completion=False, rich_markup_mode=None, help=NODE_HELP)
    app.command("add", help=ADD_HELP, short_help="Give a new node its share.")(add)
    app.command("drain", help=DRAIN_HELP, short_help="Empty a node, and take it out.")(drain)
    return app


def make_cluster_app() -> typer.Typer:
    """`tidegate cluster` with its subcommands."""
    app = typer.Typer(no_args_is_help=True, add_completion=False, rich_markup_mode=None, help=CLUSTER_HELP)
    app.command("health", help=HEALTH_HELP, short_help="Whether all is well.")(health)
    app.command("restart", help=RESTART_HELP, short_help="Restart the nodes in turn.")(restart)
    app.command("backup", help=backup.BACKUP_HELP, short_help="Copy this node into a backup.")(backup.back_up)
    app.command("restore", help=backup.RESTORE_HELP, short_help="Put this node back.")(backup.restore)
    return app


@with_login
def add(
    node: Node,
    *,
    core: Core,
    plan: Plan = False,
    replicas: Annotated[
        int, typer.Option(min=1, help="Partitions with fewer replicas get one more, on this node.")
    ] = 1,
    login: LoginOptions,
    debug: Debug = False,
) -> None:
    """Give a node its share."""

    async def run(admin: KafkaAdmin) -> None:
        if not _find(await nodes.check_health(admin), node).answers:
            raise UnreachableError(f"node {node} does not answer", hint="start it first; nothing was moved")
        placement = await nodes.read_placement(admin)
        moves = nodes.plan_add(placement, node, replicas)
        _show_plan(placement, moves)
        if not plan:
            await _tell(nodes.move(admin, moves))
            typer.echo(f"node {node} has its share")

    with failures_reported(debug=debug, prints_data=True), extra_required("node", "admin"):
        from tidegate.kafka_admin import nodes

        ask_core(core, login, run)


@with_login
def drain(node: Node, *, core: Core, plan: Plan = False, login: LoginOptions, debug: Debug = False) -> None:
    """Empty a node, and take it out."""

    async def run(admin: KafkaAdmin) -> None:
        found = await nodes.check_health(admin)
        _find(found, node)
        others = [one.node for one in found.nodes if one.answers and one.node != node]
        for problem in found.problems:
            typer.echo(f"note: {problem}")
        while True:  # again for streams that were made meanwhile
            placement = await nodes.read_placement(admin)
            moves = nodes.plan_drain(placement, node, others)
            _show_plan(placement, moves)
            if plan:
                return
            await _tell(nodes.move(admin, moves))
            if not any(node in replicas for replicas in (await nodes.read_placement(admin)).values()):
                break
        await _tell(nodes.retire(admin, node))
        typer.echo(f"node {node} is out of the cluster: stop it for good, or it joins again at its next start")

    with failures_reported(debug=debug, prints_data=True), extra_required("node", "admin"):
        from tidegate.kafka_admin import nodes

        ask_core(core, login, run)


@with_login
def health(
    *,
    core: Core,
    watch: Annotated[bool, typer.Option("--watch", help="Go on, and print every change.")] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object for each report.")] = False,
    login: LoginOptions,
    debug: Debug = False,
) -> None:
    """Whether all is well."""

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
    """Restart the nodes in turn."""

    async def run(admin: KafkaAdmin) -> None:
        found = await nodes.check_health(admin)
        if found.fragile:
            typer.echo(f"note: {found.fragile} partitions have fewer than three replicas, and pause with their nodes")
        for one in sorted(found.nodes, key=lambda one: one.node == found.controller):
            await _tell(nodes.until_healthy(admin))
            address = (await admin.known_cluster()).nodes[one.node]
            typer.echo(f"node {one.node} at {printable(str(address))} may be restarted now")
            gone = asyncio.create_task(nodes.until_gone(admin, one.node))
            try:
                await (gone if command is None else _restart_by(command, one.node, address, gone))
            finally:
                gone.cancel()
        await _tell(nodes.until_healthy(admin))
        typer.echo(f"all {len(found.nodes)} nodes were restarted, and are in step")

    with failures_reported(debug=debug, prints_data=True), extra_required("cluster", "admin"):
        from tidegate.kafka_admin import nodes

        ask_core(core, login, run)


async def _restart_by(command: str, node: int, address: Address, gone: asyncio.Task[None]) -> None:
    filled = command.replace("{node}", str(node)).replace("{host}", shlex.quote(address.host))
    hint = "the nodes after it were not touched"
    if code := await (await asyncio.create_subprocess_shell(filled)).wait():
        raise RefusedError(f"`{filled}` ended with exit code {code}", hint=hint)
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
        counts = f"{one.leads:>5}  {one.replicas:>8}  {one.behind:>6}"
        lines.append(f"{one.node:>4}  {state:<6}  {votes:<5}  {counts}  {printable(one.address or 'not known')}")
    if found.moving:
        lines.append(f"{found.moving} partitions are moving")
    if found.fragile:
        lines.append(f"{found.fragile} partitions have fewer than three replicas")
    return "\n".join([*lines, f"not healthy: {'; '.join(found.problems)}" if found.problems else "healthy"])

"""Implements `tidegate version`.

Core nodes are asked directly; bridges and edges give their version in status reports.
"""

# ruff: noqa: PLC0415  # `tidegate --help` must not load a client
from __future__ import annotations

import asyncio
import json
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Annotated, Final, NamedTuple

import typer

from tidegate_cli.commands.failures import extra_required, failures_reported
from tidegate_cli.commands.terminal import printable
from tidegate_cli.commands.tls_options import Debug, LoginOptions, ask_core, find_cluster, with_login
from tidegate_wire.errors import ConfigError, TidegateError, UnreachableError

if TYPE_CHECKING:
    from tidegate import Event
    from tidegate.kafka_admin import KafkaAdmin

HELP = """\b
Examples:
  tidegate version
  tidegate version --all --core 127.0.0.1:9092

Print this command's version or, with --all, the one that each node, bridge and edge runs. For one that is offline it is
the last version that it reported. Nodes of version 0.1 and of Apache Kafka report none.
"""

NODE_SETTING: Final = "tidegate.version"
SILENT_AFTER_MS: Final = 30_000
"""A component counts as silent when its next status report is overdue by this much."""
UNKNOWN: Final = "unknown"


class Running(NamedTuple):
    """One row of the output: a component and its version."""

    part: str
    name: str
    version: str
    state: str


@with_login
def version(
    *,
    everywhere: Annotated[bool, typer.Option("--all", help="Show every node, bridge and edge.")] = False,
    core: Annotated[str | None, typer.Option(help="Nodes of the core, for --all.", metavar="HOST:PORT")] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object per component.")] = False,
    login: LoginOptions,
    debug: Debug = False,
) -> None:
    """Print this version, or that of every component."""
    with failures_reported(debug=debug, prints_data=True), extra_required("version --all", "sdk,admin"):
        if not everywhere:
            from importlib import metadata

            own = metadata.version("tidegate")
            typer.echo(json.dumps({"version": own}) if as_json else f"tidegate {own}")
            return
        core, login = find_cluster(core, login)
        if not core:
            raise ConfigError("--all needs the core's address", hint="give --core HOST:PORT, or save a context")
        found = ask_core(core, login, lambda admin: _ask(admin, core, login))
        typer.echo("\n".join(json.dumps(one._asdict()) for one in found) if as_json else _table(found))


async def _ask(admin: KafkaAdmin, core: str, login: LoginOptions) -> list[Running]:
    from tidegate import Consumer
    from tidegate_wire.uplink.event import BRIDGES_STREAM, EDGES_STREAM

    cluster = await admin.describe_cluster()
    nodes = await asyncio.gather(*(_ask_node(admin, node) for node in sorted({*cluster.nodes, *cluster.missing_nodes})))
    parts = {BRIDGES_STREAM: "bridge", EDGES_STREAM: "edge"}
    reported: dict[tuple[str, str], Running] = {}
    # The streams are asked for even if the cluster lists neither: it hides those that the client may not read.
    async with Consumer(*parts, core=core, until_end=True, wait_for_streams=True, login=login.resolve()) as consumer:
        async for event in consumer:
            _note(reported, parts[event.stream], event)
    return [*nodes, *sorted(reported.values())]


async def _ask_node(admin: KafkaAdmin, node: int) -> Running:
    try:
        settings = await admin.describe_settings(node, NODE_SETTING)
    except TidegateError as error:
        return Running(
            "node", str(node), UNKNOWN, "silent" if isinstance(error, UnreachableError) else f"online; {error}"
        )
    return Running("node", str(node), settings.get(NODE_SETTING, UNKNOWN), "online")


def _note(reported: dict[tuple[str, str], Running], part: str, event: Event) -> None:
    from tidegate_wire.uplink.json_fields import UplinkMessageError, from_json, get, get_optional

    key = part, event.device
    if event.deleted:
        reported.pop(key, None)
        return
    with suppress(UplinkMessageError):  # a record from another producer
        report = from_json(event.payload, part)
        due_ms = event.event_time_ms + (get_optional(report, "interval_ms", int) or 0) + SILENT_AFTER_MS
        state = "offline" if not get(report, "online", bool) else "online" if time.time() * 1000 < due_ms else "silent"
        before = reported[key].version if key in reported else UNKNOWN  # a last will has no version
        reported[key] = Running(*key, get(report, "software", str, "").rpartition(" ")[2] or before, state)


def _table(found: Sequence[Running]) -> str:
    rows = [[printable(cell) for cell in row] for row in (Running._fields, *found)]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = ["  ".join(map(str.ljust, row, widths)).rstrip() for row in rows]
    parts, versions = Counter(one.part for one in found), Counter(printable(one.version) for one in found)
    who = ", ".join(f"{parts[part]} {part}{'s' * (parts[part] != 1)}" for part in ("node", "bridge", "edge"))
    what = ", ".join(
        f"{count} {name}" if name == UNKNOWN else f"{count} on {name}" for name, count in sorted(versions.items())
    )
    is_even = len(versions) == 1 and UNKNOWN not in versions
    return "\n".join([*lines, f"{who}: all run {next(iter(versions))}" if is_even else f"{who}: {what}"])

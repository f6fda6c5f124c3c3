"""The commands that run a part: `tidegate core`, `bridge`, `edge`, `sim`; none is imported before it runs."""

from __future__ import annotations

import os
from collections.abc import Callable, Container, Sequence
from contextlib import suppress
from enum import Enum
from functools import partial
from typing import Final

import typer

from tidegate_cli.commands.component_spec import Part
from tidegate_cli.commands.failures import failures_reported
from tidegate_cli.commands.loading import compiled_on_use
from tidegate_wire.errors import ConfigError

PARTS: Final = (
    Part(
        name="core",
        package="tidegate_core",
        settings_name="CoreSettings",
        summary="Run a core node: partitioned logs that speak the Kafka protocol.",
        examples=(
            "tidegate core --node-id 1 --listen 127.0.0.1:9092 --data-dir /var/lib/tidegate/core",
            "tidegate core --config /etc/tidegate/core.toml --log-level debug",
        ),
    ),
    Part(
        name="bridge",
        package="tidegate_bridge",
        settings_name="BridgeSettings",
        summary="Run a bridge: uplinks of edges in, Produce requests to the core out.",
        examples=(
            "tidegate bridge --listen 127.0.0.1:1884 --core 127.0.0.1:9092",
            "tidegate bridge --broker mqtt://127.0.0.1:1883 --core 127.0.0.1:9092",
        ),
    ),
    Part(
        name="edge",
        package="tidegate_edge",
        settings_name="EdgeSettings",
        summary="Run an edge: MQTT from devices in, onto its own disk, up to the core.",
        examples=(
            "tidegate edge --id plant-7 --listen 127.0.0.1:1883 --uplink mqtt://127.0.0.1:1884 --data-dir ./edge",
            "TIDEGATE_EDGE_ID=plant-7 tidegate edge --config /etc/tidegate/edge.toml",
        ),
    ),
    Part(
        name="sim",
        package="tidegate_sim",
        settings_name="SimSettings",
        summary="Run simulated devices that keep a ledger of what they published.",
        examples=(
            "tidegate sim --target mqtt://127.0.0.1:1883 --devices 100 --rate 10 --seconds 30 --ledger ledger.jsonl",
        ),
    ),
)


class PartName(Enum):
    """A part, as people name it."""

    CORE = "core"
    BRIDGE = "bridge"
    EDGE = "edge"
    SIM = "sim"


def part_named(name: PartName) -> Part:
    """The part."""
    return next(part for part in PARTS if part.name == name.value)


def command_group(words: str | None = None) -> typer.Typer:
    """An empty group of commands, plain as all of ours; called without one it shows `words`, if it has any."""
    return typer.Typer(
        add_completion=False,
        rich_markup_mode=None,
        pretty_exceptions_enable=False,
        no_args_is_help=words is not None,
        help=words,
    )


def add_runner(app: typer.Typer, part: Part, group: typer.Typer, *, at_once: bool, called: Sequence[str] = ()) -> None:
    """Register the command that runs a part; `at_once` with its options, and with the commands of `group` below it."""
    if at_once and group.registered_commands:
        with suppress(ConfigError):  # its packages are missing, which the plain command says
            run = _runner(part)
            group.callback(invoke_without_command=True, help=run.__doc__, subcommand_metavar="[COMMAND]")(run)
            app.add_typer(group, name=part.name, short_help=part.summary)
            return
    make = partial(_runner, called=called)
    add_part_command(app, part, part.summary, make, prefix="tidegate", completed=[part.name] if at_once else [])


def add_part_command(
    app: typer.Typer,
    part: Part,
    summary: str,
    make: Callable[[Part], Callable[..., None]],
    *,
    prefix: str,
    completed: Container[str],
) -> None:
    """Register a command that takes the settings of a part as its options.

    What is registered takes whatever follows its name, and hands it to a second one, made by `make` once the command
    is chosen; so `tidegate --help` names every part and imports none. Only where a shell wants to know the options of
    this part are they made at once.
    """
    if part.name in completed:
        with suppress(ConfigError):  # its packages are missing: then its options are not known here
            app.command(part.name, short_help=summary)(make(part))
            return

    def command(context: typer.Context) -> None:
        with failures_reported(debug="--debug" in context.args):
            chosen = command_group()
            chosen.command()(make(part))
        chosen(args=context.args, prog_name=f"{prefix} {part.name}")

    app.command(
        part.name,
        help=summary,
        add_help_option=False,
        context_settings={"allow_extra_args": True, "ignore_unknown_options": True},
    )(command)


def _runner(part: Part, called: Sequence[str] = ()) -> Callable[..., None]:
    os.environ.setdefault("PYDANTIC_DISABLE_PLUGINS", "1")  # or it reads the metadata of every installed package
    with compiled_on_use():
        from tidegate_cli.commands import component_command  # noqa: PLC0415 # pydantic and the part: `--help` needs neither

        return component_command.make(part, called)

"""The commands that run a part: `tidegate core`, `bridge`, `edge`, `sim`, `sink`; none is imported before it runs."""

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
    Part(
        name="sink-postgres",
        package="tidegate_sinks.postgres",
        settings_name="PostgresSettings",
        summary="Copy events into PostgreSQL or TimescaleDB, exactly once.",
        examples=(
            "tidegate sink postgres --core 127.0.0.1:9092 --dsn postgresql://tidegate@127.0.0.1/sensors",
            "tidegate sink postgres --config /etc/tidegate/sink-postgres.toml --stream events --table readings",
        ),
    ),
    Part(
        name="sink-parquet",
        package="tidegate_sinks.parquet",
        settings_name="ParquetSettings",
        summary="Archive events as Parquet files, in a folder or in S3.",
        examples=(
            "tidegate sink parquet --core 127.0.0.1:9092 --stream events --to ./archive",
            "tidegate sink parquet --core 127.0.0.1:9092 --to s3://sensors/archive --until-end",
        ),
    ),
    Part(
        name="sink-mqtt",
        package="tidegate_sinks.mqtt",
        settings_name="MqttSettings",
        summary="Republish events to your own MQTT broker as EDGE/TOPIC.",
        examples=("tidegate sink mqtt --core 127.0.0.1:9092 --stream events --broker mqtt://127.0.0.1:1883",),
    ),
)

SINK_HELP: Final = """\b
Examples:
  tidegate sink postgres --core 127.0.0.1:9092 --dsn postgresql://tidegate@127.0.0.1/sensors
  tidegate sink parquet --core 127.0.0.1:9092 --to ./archive
  tidegate sink mqtt --core 127.0.0.1:9092 --broker mqtt://127.0.0.1:1883

Run a sink: a service that copies streams from the core into a database, files or a broker. For `tidegate doctor`,
`init` and `config explain`, the sinks are named sink-postgres, sink-parquet and sink-mqtt.
"""


class PartName(Enum):
    """A part, as people name it."""

    CORE = "core"
    BRIDGE = "bridge"
    EDGE = "edge"
    SIM = "sim"
    SINK_POSTGRES = "sink-postgres"
    SINK_PARQUET = "sink-parquet"
    SINK_MQTT = "sink-mqtt"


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
            app.add_typer(group, name=part.words[-1], short_help=part.summary)
            return
    make = partial(_runner, called=called)
    *prefix, name = "tidegate", *part.words
    completed = [part.name] if at_once else []
    add_part_command(app, part, part.summary, make, prefix=" ".join(prefix), completed=completed, name=name)


def add_part_command(
    app: typer.Typer,
    part: Part,
    summary: str,
    make: Callable[[Part], Callable[..., None]],
    *,
    prefix: str,
    completed: Container[str],
    name: str | None = None,
) -> None:
    """Register a command that takes the settings of a part as its options.

    What is registered takes whatever follows its name, and hands it to a second one, made by `make` once the command
    is chosen; so `tidegate --help` names every part and imports none. Only where a shell wants to know the options of
    this part are they made at once.
    """
    name = name or part.name
    if part.name in completed:
        with suppress(ConfigError):  # its packages are missing: then its options are not known here
            app.command(name, short_help=summary)(make(part))
            return

    def command(context: typer.Context) -> None:
        with failures_reported(debug="--debug" in context.args):
            chosen = command_group()
            chosen.command()(make(part))
        chosen(args=context.args, prog_name=f"{prefix} {name}")

    app.command(
        name,
        help=summary,
        add_help_option=False,
        context_settings={"allow_extra_args": True, "ignore_unknown_options": True},
    )(command)


def _runner(part: Part, called: Sequence[str] = ()) -> Callable[..., None]:
    os.environ.setdefault("PYDANTIC_DISABLE_PLUGINS", "1")  # or it reads the metadata of every installed package
    with compiled_on_use():
        from tidegate_cli.commands import component_command  # noqa: PLC0415 # pydantic and the part: `--help` needs neither

        return component_command.make(part, called)

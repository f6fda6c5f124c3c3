"""Lists the components (core, bridge, edge, sim and the sinks) and registers the commands that run them.

A component is imported only when it runs.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Container, Sequence
from contextlib import suppress
from enum import Enum
from functools import partial
from typing import Final

import typer

from tidegate_cli.commands.component_spec import Component
from tidegate_cli.commands.failures import failures_reported
from tidegate_cli.commands.loading import compiled_on_use
from tidegate_wire.errors import ConfigError

COMPONENTS: Final = (
    Component(
        name="core",
        package="tidegate_core",
        settings_name="CoreSettings",
        summary="Run a core node: a Kafka-compatible broker for events.",
        examples=(
            "tidegate core --node-id 1 --listen 127.0.0.1:9092 --data-dir /var/lib/tidegate/core",
            "tidegate core --config /etc/tidegate/core.toml --log-level debug",
        ),
    ),
    Component(
        name="bridge",
        package="tidegate_bridge",
        settings_name="BridgeSettings",
        summary="Run a bridge: write the edges' events to the core or Kafka.",
        examples=(
            "tidegate bridge --listen 127.0.0.1:1884 --core 127.0.0.1:9092",
            "tidegate bridge --broker mqtt://127.0.0.1:1883 --core 127.0.0.1:9092",
        ),
    ),
    Component(
        name="edge",
        package="tidegate_edge",
        settings_name="EdgeSettings",
        summary="Run an edge: a site's store-and-forward MQTT broker.",
        examples=(
            "tidegate edge --id plant-7 --listen 127.0.0.1:1883 --uplink mqtt://127.0.0.1:1884 --data-dir ./edge",
            "TIDEGATE_EDGE_ID=plant-7 tidegate edge --config /etc/tidegate/edge.toml",
        ),
    ),
    Component(
        name="sim",
        package="tidegate_sim",
        settings_name="SimSettings",
        summary="Run simulated devices that record what they publish.",
        examples=(
            "tidegate sim --target mqtt://127.0.0.1:1883 --devices 100 --rate 10 --seconds 30 --ledger ledger.jsonl",
        ),
    ),
    Component(
        name="sink-postgres",
        package="tidegate_sinks.postgres",
        settings_name="PostgresSettings",
        summary="Copy events into PostgreSQL or TimescaleDB, exactly once.",
        examples=(
            "tidegate sink postgres --core 127.0.0.1:9092 --dsn postgresql://tidegate@127.0.0.1/sensors",
            "tidegate sink postgres --config /etc/tidegate/sink-postgres.toml --stream events --table readings",
        ),
    ),
    Component(
        name="sink-parquet",
        package="tidegate_sinks.parquet",
        settings_name="ParquetSettings",
        summary="Archive events as Parquet files, in a folder or in S3.",
        examples=(
            "tidegate sink parquet --core 127.0.0.1:9092 --stream events --to ./archive",
            "tidegate sink parquet --core 127.0.0.1:9092 --to s3://sensors/archive --until-end",
        ),
    ),
    Component(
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


class ComponentName(Enum):
    """A component's name on the command line."""

    CORE = "core"
    BRIDGE = "bridge"
    EDGE = "edge"
    SIM = "sim"
    SINK_POSTGRES = "sink-postgres"
    SINK_PARQUET = "sink-parquet"
    SINK_MQTT = "sink-mqtt"


def component_named(name: ComponentName) -> Component:
    """Return the component with this name."""
    return next(component for component in COMPONENTS if component.name == name.value)


def command_group(words: str | None = None) -> typer.Typer:
    """Create an empty command group with plain-text help. If `words` is given, a call without a subcommand shows it."""
    return typer.Typer(
        add_completion=False,
        rich_markup_mode=None,
        pretty_exceptions_enable=False,
        no_args_is_help=words is not None,
        help=words,
    )


def add_runner(
    app: typer.Typer, component: Component, group: typer.Typer, *, at_once: bool, called: Sequence[str] = ()
) -> None:
    """Register the command that runs a component.

    With `at_once`, build its options and the subcommands of `group` now.
    """
    if at_once and group.registered_commands:
        with suppress(ConfigError):  # its packages are missing, which the lazy command below reports
            run = _runner(component)
            group.callback(invoke_without_command=True, help=run.__doc__, subcommand_metavar="[COMMAND]")(run)
            app.add_typer(group, name=component.words[-1], short_help=component.summary)
            return
    make = partial(_runner, called=called)
    *prefix, name = "tidegate", *component.words
    completed = [component.name] if at_once else []
    add_component_command(
        app, component, component.summary, make, prefix=" ".join(prefix), completed=completed, name=name
    )


def add_component_command(
    app: typer.Typer,
    component: Component,
    summary: str,
    make: Callable[[Component], Callable[..., None]],
    *,
    prefix: str,
    completed: Container[str],
    name: str | None = None,
) -> None:
    """Register a command that takes a component's settings as its options.

    The registered command accepts any arguments and passes them to the real command, which `make` builds only when it
    is called. That is how `tidegate --help` lists every component without importing any. The real command is built
    immediately only if a shell wants to complete this component's options.
    """
    name = name or component.name
    if component.name in completed:
        with suppress(ConfigError):  # its packages are missing, so its options are unknown
            app.command(name, short_help=summary)(make(component))
            return

    def command(context: typer.Context) -> None:
        with failures_reported(debug="--debug" in context.args):
            chosen = command_group()
            chosen.command()(make(component))
        chosen(args=context.args, prog_name=f"{prefix} {name}")

    app.command(
        name,
        help=summary,
        short_help=summary,
        add_help_option=False,
        context_settings={"allow_extra_args": True, "ignore_unknown_options": True},
    )(command)


def _runner(component: Component, called: Sequence[str] = ()) -> Callable[..., None]:
    os.environ.setdefault("PYDANTIC_DISABLE_PLUGINS", "1")  # otherwise pydantic reads every package's metadata
    with compiled_on_use():
        from tidegate_cli.commands import component_command  # noqa: PLC0415 # pydantic and the component: `--help` needs neither

        return component_command.make(component, called)

"""Registers the commands that run the components. A component is imported only when it runs."""

import os
from collections.abc import Callable, Container, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

import typer
from typer.core import TyperCommand

from tidegate_admin.components import Component
from tidegate_cli.commands.framework import command_group
from tidegate_cli.commands.platforms import PORTABLE, require_linux
from tidegate_wire.errors import ConfigError
lazy from tidegate_cli.commands import component_command

_ANY_ARGUMENTS: Final = {"allow_extra_args": True, "ignore_unknown_options": True}

SINK_HELP: Final = """\b
Examples:
  tidegate sink parquet --to ./archive
  # Needs PostgreSQL with the role tidegate and the database sensors:
  tidegate sink postgres --dsn postgresql://tidegate@127.0.0.1/sensors
  # Needs an MQTT broker at 127.0.0.1:1883:
  tidegate sink mqtt --broker mqtt://127.0.0.1:1883

Run a sink: a service that copies streams from the core into a database, files or a broker. For `tidegate doctor`,
`init` and `config explain`, the sinks are named sink-postgres, sink-parquet and sink-mqtt.
"""


def add_runner(
    app: typer.Typer, component: Component, group: typer.Typer, *, at_once: bool, called: Sequence[str] = ()
) -> None:
    """Register the command that runs a component.

    With `at_once`, build its options and the subcommands of `group` now.
    """
    if " ".join(called[:2]) in PORTABLE:  # this subcommand does not need the component
        app.add_typer(group, name=component.words[-1], short_help=component.summary)
        return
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
        chosen = command_group()
        chosen.command()(make(component))
        chosen(args=context.args, prog_name=f"{prefix} {name}")

    app.command(
        name,
        cls=TyperCommand,
        help=summary,
        short_help=summary,
        add_help_option=False,
        context_settings=_ANY_ARGUMENTS,
    )(command)


def _runner(component: Component, called: Sequence[str] = ()) -> Callable[..., None]:
    require_linux(component.words)
    os.environ.setdefault("PYDANTIC_DISABLE_PLUGINS", "1")  # otherwise pydantic reads every package's metadata
    return component_command.make(component, called)

"""Defines the `tidegate` command and imports each subcommand only when it is needed.

Data goes to stdout, and messages go to stderr. The module `failures` lists the exit codes.
"""

import gc
import importlib
import sys
from collections.abc import Container, Mapping, Sequence
from importlib.util import find_spec
from typing import Annotated, Final
lazy from importlib import metadata

import typer

from tidegate_admin.components import COMPONENTS, Component
from tidegate_admin.extras import has_only_the_edge, not_at_a_site
from tidegate_cli.commands import at_a_site, completion, components
from tidegate_cli.commands.failures import EXIT_INTERRUPTED, USAGE_ERROR, prepare_stdout, report_usage, say
from tidegate_cli.commands.framework import HELP_FLAGS, CommandsByHeading, command_group
from tidegate_runtime.imports import free_annotations_on_import
lazy from tidegate_cli.commands import alarms, config, sink_postgres

HELP = """Tidegate is a store-and-forward gateway from MQTT to Kafka.

At each site, an edge stores the devices' MQTT messages on disk. It forwards them through a bridge to the core, which is
either Tidegate's built-in cluster or your own Kafka. Each event arrives exactly once and in order per device,
even after an outage.

\b
Examples:
  tidegate dev
  tidegate demo
  tidegate status
  tidegate tail events
  tidegate tui
"""

_EPILOG = """Run `tidegate COMMAND -h` for a command's examples and options.
An example works while `tidegate dev` runs, unless a comment above it says what it needs.
To report a bug, see `tidegate manual SECURITY`.

Exit codes: 0 ok, 2 usage, 3 unreachable, 4 refused, 5 integrity failure.
"""

COMMANDS: Final = {
    "tail": ("tail.tail", "Print a stream's events as they arrive."),
    "command": ("command.make_app", "Send commands to devices and track their delivery."),
    "status": ("status.status", "Show sites, backlogs, lag and what needs attention."),
    "stream": ("stream.make_app", "List, create, change or delete streams."),
    "group": ("group.make_app", "Show consumer groups' lag, or reset their offsets."),
    "mapping": ("mapping.make_app", "Check or set how payloads are turned into values."),
    "tui": ("tui.tui", "Monitor edges, streams and the cluster in a terminal."),
    "verify": ("verify.verify", "Check that every simulated event arrived exactly once."),
    "demo": ("dev.demo", "Simulate an outage and check that no event is lost."),
    "device": ("device.make_app", "Manage the accounts and certificates of devices."),
    "context": ("context.make_app", "Save clusters with their credentials, and choose one."),
    "doctor": ("doctor.doctor", "Check the machine, settings and connections."),
    "version": ("version.version", "Show this version, or that of every component."),
    "manual": ("manual.manual", "Print a page of the manual, or search it."),
    "init": ("config.init", "Write a commented configuration file."),
    "completion": ("completion.completion", "Print a shell completion script."),
    "dev": ("dev.make_app", "Run every component on this machine, for development."),
    "cluster": ("cluster.make_cluster_app", "Check, restart, back up or restore the core cluster."),
    "user": ("access.make_user_app", "Manage the users who can log in to the core."),
    "acl": ("access.make_acl_app", "Manage the core's access control lists (ACLs)."),
    "monitoring": ("machine.monitoring", "Write Prometheus alert rules and Grafana dashboards."),
    "server": ("server.make_app", "Install, add, remove, back up or restore servers."),
    "service": ("containers.service", "Run one of a gateway's services in its container."),
    "reader": ("reader.make_app", "Give consumers a login and read access."),
    "site": ("site.make_app", "Add, list, upgrade and revoke sites."),
    "pki": ("pki.make_app", "Create a certificate authority and TLS certificates."),
}
"""Each command's `module.function` in this package, and its summary.

A function named `make_...` returns a group of commands. Any other function is the command itself, and its help text is
the module's `FUNCTION_HELP`, or else its `HELP`.
"""

_SERVICE: Final = {
    "install": ("machine.install", "Install and start {the_service}."),
    "uninstall": ("machine.uninstall", "Remove {the_service} and keep the data."),
}
_SINK_SERVICE: Final = {name: (f"{function}_sink", summary) for name, (function, summary) in _SERVICE.items()}
COMPONENT_COMMANDS: Final[Mapping[str, Mapping[str, tuple[str, str]]]] = {
    "core": _SERVICE,
    "sink-postgres": {**_SINK_SERVICE, "install": ("machine.install_postgres", _SERVICE["install"][1])},
    "alarms": {**_SERVICE, "install": ("machine.install_alarms", "Install {the_service}, or replace its rules.")},
    "bridge": _SERVICE,
    "edge": {
        "join": ("edge_join.join", "Enrol this machine as a site, using a join token."),
        **_SERVICE,
        "install": ("machine.install_edge", _SERVICE["install"][1]),
        "import": ("edge_import.convert", "Convert a mosquitto.conf into edge settings."),
        "backup": ("edge_backup.backup", "Back up the event log to a file."),
        "restore": ("edge_backup.restore", "Restore the event log from a backup."),
    },
}
"""Like `COMMANDS`, for the subcommands of a component, such as `tidegate edge join`."""

_FIRST_WORDS: Final = {*COMMANDS, *(component.words[0] for component in COMPONENTS)}


def main() -> None:
    """Run the command with the process's arguments, then exit the process."""
    prepare_stdout()
    is_site, called = has_only_the_edge(), sys.argv[1:]
    if is_site and not at_a_site.runs_at_a_site(called) and called[0] in {*_FIRST_WORDS, "config"}:
        error = not_at_a_site()
        say(f"error: {error}")
        sys.exit(error.exit_code)
    free_annotations_on_import()
    gc.disable()  # importing creates no garbage
    try:
        command = typer.main.get_command(make_app(completed=completion.words_to_complete(), called=called))
    finally:
        gc.freeze()  # otherwise the first collections would scan everything that was imported
        gc.enable()
    if is_site:
        at_a_site.limit_to_a_site(command)
    try:
        code = command.main(prog_name="tidegate", standalone_mode=False)
    except USAGE_ERROR as error:
        code = report_usage(error)
    except typer.Abort:  # the user pressed Ctrl-C at a prompt
        code = EXIT_INTERRUPTED
    gc.freeze()  # otherwise Python would scan everything that was imported before it exits
    sys.exit(code if isinstance(code, int) else 0)


def make_app(*, completed: Container[str] = (), called: Sequence[str] = ()) -> typer.Typer:
    """Build the command. If the arguments in `called` name a subcommand, only that one is imported and added.

    A component is imported only if it is called, or if it is among the words that a shell wants `completed`.
    """
    app = command_group(HELP)
    app.callback(cls=CommandsByHeading, epilog=_EPILOG)(_tidegate)
    first = called[0] if called else ""
    wants_all = first not in _FIRST_WORDS
    sinks = command_group(components.SINK_HELP)
    for component in COMPONENTS:
        if wants_all or component.words[0] == first:
            _add_component(sinks if component.is_sink else app, component, completed, called)
    if wants_all or first == "sink":
        app.add_typer(sinks, name="sink", short_help="Copy events into PostgreSQL, Parquet or MQTT.")
    _add(app, {name: row for name, row in COMMANDS.items() if wants_all or name == first})
    if wants_all:
        explain = config.make_app(completed=completed)
        app.add_typer(explain, name="config", short_help="Explain settings, or roll them out to sites.")
    return app


def _add_component(app: typer.Typer, component: Component, completed: Container[str], called: Sequence[str]) -> None:
    is_called = list(called[: len(component.words)]) == component.words
    is_completed = component.name in completed or all(word in completed for word in component.words)
    following = called[len(component.words) :]
    group = command_group()
    if not is_called or any(flag in called for flag in HELP_FLAGS) or (following and following[0][:1].isalpha()):
        _add(group, COMPONENT_COMMANDS.get(component.name, _SINK_SERVICE if component.is_sink else {}), component)
        if component.name == "sink-postgres":
            sink_postgres.add_commands(group, component, at_once=is_completed)
        elif component.name == "alarms":
            alarms.add_commands(group, component, at_once=is_completed)
    components.add_runner(
        app, component, group, at_once=is_completed or is_called, called=() if is_completed else called
    )


def _add(app: typer.Typer, commands: Mapping[str, tuple[str, str]], component: Component | None = None) -> None:
    for name, (where, summary) in commands.items():
        module_name, _, function_name = where.rpartition(".")
        if find_spec(f"{__name__}.{module_name}") is None:  # the edge's package lacks it
            continue
        module = importlib.import_module(f"{__name__}.{module_name}")
        function = getattr(module, function_name)
        if function_name.startswith("make_"):
            app.add_typer(function(), name=name, short_help=summary)
        else:
            words = getattr(module, f"{function_name.upper()}_HELP", None) or module.HELP
            if component is not None:
                words = words.replace("tidegate {component}", f"tidegate {' '.join(component.words)}").replace(
                    "{component}", component.name
                )
            app.command(name, help=words, short_help=summary)(function)


def _print_version(requested: bool) -> None:
    if requested:
        typer.echo(f"tidegate {metadata.version('tidegate')}")
        raise typer.Exit


def _tidegate(
    *,
    version: Annotated[  # handled by its callback
        bool, typer.Option("--version", help="Print the version and exit.", callback=_print_version, is_eager=True)
    ] = False,
) -> None:
    pass


__all__ = ["main", "make_app"]

"""The `tidegate` command. Data goes to stdout, talk to stderr; `failures` lists the exit codes."""

from __future__ import annotations

import gc
import importlib
import sys
from collections.abc import Container, Mapping, Sequence
from typing import Annotated, Final

import typer

from tidegate_cli.commands import completion, components
from tidegate_cli.commands.component_spec import Part
from tidegate_cli.commands.failures import EXIT_INTERRUPTED, USAGE_ERROR, report_usage, write_data_whole

HELP = """\b
Examples:
  tidegate dev
  tidegate demo
  tidegate core --node-id 1 --listen 127.0.0.1:9092 --data-dir ./core
  tidegate bridge --listen 127.0.0.1:1884 --core 127.0.0.1:9092
  tidegate edge --id plant-7 --listen 127.0.0.1:1883 --uplink mqtt://127.0.0.1:1884 --data-dir ./edge
  tidegate tail events --core 127.0.0.1:9092
  tidegate tui --core 127.0.0.1:9092

Tidegate takes sensor events in over MQTT and lets them run to a cluster of logs that speaks the Kafka protocol:
every event once, in order per device, none lost.

Exit codes: 0 ok, 2 usage, 3 unreachable, 4 refused, 5 integrity failure.
"""

COMMANDS: Final = {
    "tail": ("tail.tail", "Print the events of a stream as they come."),
    "command": ("command.make_app", "Send commands to devices."),
    "tui": ("tui.tui", "Watch events on their way."),
    "verify": ("verify.verify", "Compare what was acknowledged with what the core has."),
    "demo": ("dev.demo", "Run the whole path with an outage, and prove it."),
    "passwd": ("passwd.passwd", "Set the password of a device's account."),
    "doctor": ("doctor.doctor", "Look for what would go wrong here."),
    "version": ("version.version", "See who runs which version."),
    "init": ("config.init", "Write a commented configuration file."),
    "completion": ("completion.completion", "Print the script for completion in your shell."),
    "dev": ("dev.make_app", "Run a whole Tidegate on this machine."),
    "cluster": ("cluster.make_cluster_app", "See how the core is, restart it, back it up."),
    "node": ("cluster.make_node_app", "Add a core node, or empty one."),
    "quorum": ("quorum.make_app", "Choose which core nodes vote."),
    "user": ("access.make_user_app", "Choose who can log in to the core."),
    "acl": ("access.make_acl_app", "Choose who may do what on the core."),
    "monitoring": ("machine.monitoring", "Write alert rules and the dashboard."),
    "site": ("site.make_app", "Let sites join, and shut them out."),
    "pki": ("pki.make_app", "Make certificates for TLS."),
}
"""Each command's `module.function` in this package, and its summary. A function `make_...` returns a group of commands;
any other is the command, and its help is the module's `FUNCTION_HELP`, or else its `HELP`."""

_SERVICE: Final = {
    "install": ("machine.install", "Make it a service of this machine."),
    "uninstall": ("machine.uninstall", "Remove the service, and keep the data."),
}
PART_COMMANDS: Final[Mapping[str, Mapping[str, tuple[str, str]]]] = {
    "core": _SERVICE,
    "bridge": _SERVICE,
    "edge": {
        "join": ("machine.join", "Become a site, with a token."),
        **_SERVICE,
        "import": ("edge_import.convert", "Turn a mosquitto.conf into settings."),
        "backup": ("machine.backup", "Copy the event log into a file."),
        "restore": ("machine.restore", "Put a backup back."),
    },
}
"""As `COMMANDS`, for those that follow the name of a part."""


def main() -> None:
    """Run the command with the process's arguments; ends the process."""
    write_data_whole()
    gc.disable()  # loading makes no garbage
    try:
        command = typer.main.get_command(make_app(completed=completion.words_to_complete(), called=sys.argv[1:]))
    finally:
        gc.freeze()  # or the first collections would look at all of it
        gc.enable()
    try:
        code = command.main(prog_name="tidegate", standalone_mode=False)
    except USAGE_ERROR as error:
        code = report_usage(error)
    except typer.Abort:  # a question was answered with Ctrl-C
        code = EXIT_INTERRUPTED
    gc.freeze()  # or Python would end by searching all that the command has loaded for garbage
    sys.exit(code if isinstance(code, int) else 0)


def make_app(*, completed: Container[str] = (), called: Sequence[str] = ()) -> typer.Typer:
    """The command. Where the words `called` name one of its commands it has that alone, so that no other is imported.

    A part is imported only if it is called, or among the words that a shell wants `completed`.
    """
    app = components.command_group(HELP)
    app.callback()(_tidegate)
    first = called[0] if called else ""
    wants_all = first not in {*COMMANDS, *(part.words[0] for part in components.PARTS)}
    sinks = components.command_group(components.SINK_HELP)
    for part in components.PARTS:
        if wants_all or part.words[0] == first:
            _add_part(sinks if part.is_sink else app, part, completed, called)
    if wants_all or first == "sink":
        app.add_typer(sinks, name="sink", short_help="Copy events into PostgreSQL, Parquet or MQTT.")
    _add(app, {name: row for name, row in COMMANDS.items() if wants_all or name == first})
    if wants_all:
        from tidegate_cli.commands import config  # noqa: PLC0415 # as those of the table

        explain = config.make_app(completed=completed)
        app.add_typer(explain, name="config", short_help="See each setting, and why it is so.")
    return app


def _add_part(app: typer.Typer, part: Part, completed: Container[str], called: Sequence[str]) -> None:
    is_called = list(called[: len(part.words)]) == part.words
    is_completed = part.name in completed or all(word in completed for word in part.words)
    following = called[len(part.words) :]
    group = components.command_group()
    if not is_called or "--help" in called or (following and following[0][:1].isalpha()):
        _add(group, _SERVICE if part.is_sink else PART_COMMANDS.get(part.name, {}), part)
    components.add_runner(app, part, group, at_once=is_completed or is_called, called=() if is_completed else called)


def _add(app: typer.Typer, commands: Mapping[str, tuple[str, str]], part: Part | None = None) -> None:
    for name, (where, summary) in commands.items():
        module_name, _, function_name = where.rpartition(".")
        module = importlib.import_module(f"{__name__}.{module_name}")
        function = getattr(module, function_name)
        if function_name.startswith("make_"):
            app.add_typer(function(), name=name, short_help=summary)
        else:
            words = getattr(module, f"{function_name.upper()}_HELP", None) or module.HELP
            if part is not None:
                words = words.replace("tidegate {part}", f"tidegate {' '.join(part.words)}").replace(
                    "{part}", part.name
                )
            app.command(name, help=words, short_help=summary)(function)


def _print_version(wanted: bool) -> None:
    if wanted:
        from importlib import metadata  # noqa: PLC0415 # it takes as long to load as all the rest

        typer.echo(f"tidegate {metadata.version('tidegate')}")
        raise typer.Exit


def _tidegate(
    *,
    version: Annotated[  # its callback acts on it
        bool, typer.Option("--version", help="Print the version and exit.", callback=_print_version, is_eager=True)
    ] = False,
) -> None:
    pass


__all__ = ["main", "make_app"]

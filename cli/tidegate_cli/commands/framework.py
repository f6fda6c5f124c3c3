"""Gives every command what all of them share: `-h`, `--debug`, the layout of the help, and the report of errors.

Typer does not export the types of Click's contexts, formatters and parameters, so they are `Any` here.
"""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import cache
from typing import Annotated, Any, Final

import typer
from typer.core import TyperCommand, TyperGroup

from tidegate_admin.extras import extra_required, server_required
from tidegate_admin.units import format_duration
from tidegate_cli.commands.failures import failures_reported
from tidegate_cli.commands.kept_changes import changes_kept
from tidegate_cli.commands.platforms import check_platform
from tidegate_runtime.hints import as_root, backup_command, by_platform, restore_command, settings_folder

HELP_FLAGS: Final = ("-h", "--help")

LOGIN_SECTION: Final = "Login options"
"""The `rich_help_panel` of the options that the help lists after the command's own."""
MAPPING_SECTION: Final = "Mapping settings"
DURATION: Final = "DURATION"
"""The `metavar` of options whose default is in seconds. The help shows it with a unit."""

HEADINGS: Final = {
    "Try it": ("demo", "dev", "sim", "verify"),
    "Run a component": ("server", "edge", "bridge", "core", "sink", "alarms", "service", "init"),
    "Read events and send commands": ("tail", "tui", "command", "stream", "group", "mapping"),
    "Operate": (
        "status",
        "doctor",
        "config",
        "site",
        "cluster",
        "monitoring",
        "manual",
        "version",
        "completion",
    ),
    "Control access": ("reader", "context", "pki", "device", "user", "acl"),
}
"""The commands under each heading of `tidegate --help`, in the order in which they are shown."""

EXTRAS: Final = {
    **dict.fromkeys(("acl", "cluster", "group", "stream", "user"), "admin"),
    **dict.fromkeys(("cluster move", "cluster reopen", "reader"), "admin,pki"),
    **dict.fromkeys(("server quorum", "server rebalance"), "admin"),
    **dict.fromkeys(("device enrol", "device issue", "device revoke", "server revoke"), "pki"),
    "server remove": "sdk,pki",
    **dict.fromkeys(("cluster backup", "cluster restore"), "core"),
    **dict.fromkeys(("command", "device", "mapping", "site doctor", "site logs", "status", "tail"), "sdk"),
    **dict.fromkeys(("config apply", "config diff", "config rollback"), "sdk,edge"),
    **dict.fromkeys(("edge backup", "edge import", "edge join", "edge restore"), "edge"),
    **dict.fromkeys(("server add", "server install", "server join", "service"), "server"),
    "server setup": "server,sink-postgres,alarms",
    **dict.fromkeys(("pki", "site"), "pki"),
    **dict.fromkeys(("demo", "dev"), "all"),
    "sink postgres": "sink-postgres",
    "alarms": "alarms",
    "tui": "tui",
    "verify": "sdk",
    "version": "sdk",
}
"""The extras that a command needs, by its first words. A command imports their packages only when it runs."""

_DEBUG: Final = "tidegate.debug"
_BACKUPS: Final = "/mnt/backup"
"""The folder in the examples."""


def _note_debug(context: typer.Context, is_given: bool) -> None:
    if is_given:
        context.meta[_DEBUG] = True


_Debug = Annotated[
    bool, typer.Option("--debug", help="Show the traceback of an error.", callback=_note_debug, expose_value=False)
]


@cache
def _debug_option() -> Any:
    """Let Typer build the option, because the constructor of its options differs between versions."""

    def command(debug: _Debug = False) -> None:
        pass

    app = typer.Typer(add_completion=False)
    app.command()(command)
    return typer.main.get_command(app).params[0]


def _words(context: Any) -> list[str]:
    words: list[str] = []
    while context.parent is not None:
        words.insert(0, context.info_name)
        context = context.parent
    return words


def _extra_named(context: Any) -> AbstractContextManager[None]:
    words = _words(context)
    name = next((name for name in (" ".join(words[:2]), " ".join(words[:1])) if name in EXTRAS), None)
    return server_required() if name is None else extra_required(name, EXTRAS[name])


@contextmanager
def _reported(context: Any) -> Iterator[None]:
    with failures_reported(is_debug=lambda: _DEBUG in context.meta), _extra_named(context):
        yield


def _write_parameters(parameters: list[Any], context: Any, formatter: Any) -> None:
    sections: dict[str, list[tuple[str, str]]] = {
        heading: [] for heading in ("Arguments", "Options", MAPPING_SECTION, LOGIN_SECTION)
    }
    for parameter in parameters:
        if row := parameter.get_help_record(context):
            usual = "Arguments" if parameter.param_type_name == "argument" else "Options"
            words, default = _filled_in(row[1]), getattr(parameter, "default", None)
            if isinstance(default, int | float) and parameter.metavar == DURATION:
                words = words.replace(f"default: {default}", f"default: {format_duration(round(default * 1000))}")
            sections[getattr(parameter, "rich_help_panel", None) or usual].append((row[0], words))
    for heading, rows in sections.items():
        if rows:
            with formatter.section(heading):
                formatter.write_dl(rows)


def _filled_in(text: str) -> str:
    """Fill in the actions of a help text. The texts are constants, so they have placeholders in place of calls."""
    if "{" not in text:
        return text
    drill = f"{restore_command(_BACKUPS)} --drill"
    actions = {
        "{sudo}": as_root(""),
        "{etc}": settings_folder(),
        "{backup}": backup_command(_BACKUPS),
        "{daily_backup}": backup_command(_BACKUPS, daily=True),
        "{restore}": restore_command(_BACKUPS),
        "{drill}": by_platform(packages=drill, container=drill, compose="docker compose run --rm drill"),
        "{restart}": by_platform(packages="sudo systemctl restart", container="docker restart"),
        "{the_service}": by_platform(packages="the systemd service", container="the service"),
        "{a_service}": by_platform(packages="a systemd service that runs at every boot", container="the service"),
        "{uninstall_it}": by_platform(packages="remove its systemd unit", container="uninstall it"),
        "{repository}": by_platform(packages="apt repository", container="package repository"),
    }
    for placeholder, words in actions.items():
        text = text.replace(placeholder, words)
    return text


def _with_help_filled_in(keywords: dict[str, Any]) -> dict[str, Any]:
    return keywords | {name: _filled_in(keywords[name]) for name in ("help", "short_help") if keywords.get(name)}


class Command(TyperCommand):
    """A command that does something."""

    def __init__(self, *arguments: Any, **keywords: Any) -> None:
        super().__init__(*arguments, **_with_help_filled_in(keywords))
        self.params.append(_debug_option())

    def invoke(self, ctx: Any) -> Any:
        """Run the command, keep its changes with the server's backup, and report its errors."""
        with _reported(ctx), changes_kept(ctx):
            return super().invoke(ctx)

    def format_options(self, ctx: Any, formatter: Any) -> None:
        """Write the arguments, the command's own options, and then the login options."""
        _write_parameters(self.get_params(ctx), ctx, formatter)


class Group(TyperGroup):
    """A command with subcommands. Some groups, such as `tidegate edge`, also do something by themselves."""

    def __init__(self, *arguments: Any, **keywords: Any) -> None:
        super().__init__(*arguments, **_with_help_filled_in(keywords))
        if self.invoke_without_command:
            self.params.append(_debug_option())

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        """Find the subcommand. If it can't run on this system, report that before its options are checked."""
        if args[0] in self.commands and not ctx.resilient_parsing:
            check_platform([*_words(ctx), args[0]])
        return super().resolve_command(ctx, args)

    def invoke(self, ctx: Any) -> Any:
        """Run the group or its subcommand, and report its errors. They include those of the subcommand's options."""
        with _reported(ctx):
            return super().invoke(ctx)

    def format_options(self, ctx: Any, formatter: Any) -> None:
        """Write the subcommands before the options."""
        self.format_commands(ctx, formatter)
        _write_parameters(self.get_params(ctx), ctx, formatter)


class CommandsByHeading(Group):
    """The top-level command group. Long summaries wrap instead of being truncated."""

    def format_commands(self, ctx: Any, formatter: Any) -> None:  # noqa: ARG002 # TyperGroup's signature
        """Write one section per heading."""
        width = max(map(len, self.commands))
        for heading, names in HEADINGS.items():
            commands = {name: self.commands[name] for name in names if name in self.commands}
            if commands:
                with formatter.section(heading):
                    formatter.write_dl([(name.ljust(width), one.short_help) for name, one in commands.items()])


class _App(typer.Typer):
    def command(self, *arguments: Any, **keywords: Any) -> Callable[[Any], Any]:
        keywords["context_settings"] = {"help_option_names": list(HELP_FLAGS), **keywords.get("context_settings", {})}
        return super().command(*arguments, **{"cls": Command, **keywords})


def command_group(words: str | None = None) -> typer.Typer:
    """Create an empty command group with plain-text help. If `words` is given, a call without a subcommand shows it."""
    return _App(
        cls=Group,
        add_completion=False,
        rich_markup_mode=None,
        pretty_exceptions_enable=False,
        no_args_is_help=words is not None,
        help=words,
        context_settings={"help_option_names": list(HELP_FLAGS)},
    )

"""A command whose options are made from a part's settings model: the one that runs the part, and those about settings.

So a setting is described in one place, and may be given as flag, as environment variable and as a key of the
`--config` file.
"""

from __future__ import annotations

import asyncio
import errno
import gc
import importlib
import inspect
import os
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, Final

import typer
from pydantic import BaseModel, create_model
from pydantic.fields import FieldInfo

from tidegate_cli.commands.component_spec import Part
from tidegate_cli.commands.failures import extra_required, failures_reported, left_out, run_until_stopped
from tidegate_cli.commands.loading import compiled_on_use
from tidegate_cli.commands.logs import LogSettings, configure_logs
from tidegate_cli.configuration.loading import GatheredSettings, flag_for, gather_settings, load_settings, variable_for
from tidegate_cli.configuration.shapes import SettingKind, former_names, shape_of
from tidegate_runtime.files import allow_open_files
from tidegate_runtime.readiness import feed_watchdog
from tidegate_runtime.tls.identity import watch_certificates
from tidegate_wire.errors import ConfigError

_UNUSABLE: Final = {
    errno.EROFS: "give a --data-dir on a disk that can be written; if this one could be, dmesg says what happened",
    errno.EACCES: "give it to the user that runs the part (chown -R), or name another place",
    errno.ENOTDIR: "a file stands where a directory is needed: name another place",
    errno.EEXIST: "a file stands where a directory is needed: name another place",
}
"""What to do about errors of the system that are mistakes of a setup, and neither ours nor a disk's."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PartCall:
    """A part, and what was said about its settings on the command line."""

    part: Part
    model: type[BaseModel]
    flags: Mapping[str, Any]
    file: Path | None

    def gather(self) -> GatheredSettings[BaseModel]:
        """The settings, and all that is wrong with them.

        Raises:
            ConfigError: the file can't be read.
        """
        return gather_settings(
            self.model, part=self.part.name, flags=self.flags, environment=os.environ, file=self.file
        )

    def load(self) -> BaseModel:
        """The settings.

        Raises:
            ConfigError: something is wrong.
        """
        loaded = load_settings(
            self.model, part=self.part.name, flags=self.flags, environment=os.environ, file=self.file
        )
        return loaded.settings


def make(part: Part, called: Sequence[str] = ()) -> Callable[..., None]:
    """The command that runs `part`, with the options that the words `called` need, and its help as docstring.

    Raises:
        ConfigError: a package that the part's settings need is not installed.
    """
    return make_function(part, _run, help_text=_help(part), called=called)


def _run(call: PartCall) -> None:
    settings = call.load()
    assert isinstance(settings, LogSettings)
    configure_logs(settings)
    gc.disable()  # loading makes no garbage
    # The Kafka schemas register themselves with hypothesis where that is installed, as for our own tests.
    with extra_required(" ".join(call.part.words), call.part.name), left_out("hypothesis"), compiled_on_use():
        service = importlib.import_module(f"{call.part.package}.service")
    gc.freeze()  # and what it made stays: no later collection needs to look at it
    gc.enable()
    allow_open_files()
    try:
        run_until_stopped(_watched(service.run, settings))
    except OSError as error:
        if error.errno not in _UNUSABLE or error.filename is None:
            raise
        raise ConfigError(f"{error.filename} can't be used: {error.strerror}", hint=_UNUSABLE[error.errno]) from error


async def _watched(run: Callable[[BaseModel], Awaitable[None]], settings: BaseModel) -> None:
    watchers = [asyncio.create_task(feed_watchdog()), asyncio.create_task(watch_certificates())]
    await asyncio.sleep(0)  # they begin before the part does
    try:
        await run(settings)
    finally:
        for watcher in watchers:
            watcher.cancel()


def settings_model(part: Part) -> type[BaseModel]:
    """The model of all of a part's settings, those about logs included.

    Raises:
        ConfigError: a package that the settings need is not installed.
    """
    with extra_required(" ".join(part.words), part.name):
        module = importlib.import_module(f"{part.package}.settings")
    model: type[BaseModel] = getattr(module, part.settings_name)
    return create_model(part.settings_name, __base__=(LogSettings, model))


def make_function(
    part: Part,
    act: Callable[..., None],
    *,
    help_text: str,
    own: Mapping[str, inspect.Parameter] | None = None,
    prints_data: bool = False,
    called: Sequence[str] = (),
) -> Callable[..., None]:
    """A function whose parameters are the part's settings, as typer reads them.

    Args:
        part: The part.
        act: What it does; given a `PartCall`, and the command's own options by name.
        help_text: Its docstring.
        own: Options of the command itself, by flag; they hide the setting that has the same flag.
        prints_data: A closed stdout is no error.
        called: The words of the one call that it is made for, if they are known.

    Raises:
        ConfigError: a package that the part's settings need is not installed.
    """
    model = settings_model(part)
    own = own or {}

    def command(*, context: typer.Context, config: Path | None, debug: bool, **options: Any) -> None:
        with failures_reported(debug=debug, prints_data=prints_data):
            if named := context.invoked_subcommand:
                if config or any(value is not None for value in options.values()):
                    raise ConfigError(f"options go behind the command: {context.command_path} {named} OPTIONS")
                return
            mine = {parameter.name: options.pop(parameter.name) for parameter in own.values()}
            file = config or config_file_from_environment(part)
            flags = {name: ",".join(value) if isinstance(value, list) else value for name, value in options.items()}
            act(PartCall(part=part, model=model, flags=flags, file=file), **mine)

    settings = [_option(name, field) for name, field in model.model_fields.items() if flag_for(name) not in own]
    settings += [_option(former, model.model_fields[name], hidden=True) for former, name in former_names(model).items()]
    config_option = typer.Option(help="A TOML file with settings.", show_default=False)
    debug_flag = typer.Option("--debug", help="Show the traceback of an error.")
    signature = inspect.Signature(
        [
            keyword("context", typer.Context, None),
            keyword("config", Annotated[Path | None, config_option], None),
            *_needed([option for option in settings if option is not None], called),
            *own.values(),
            keyword("debug", Annotated[bool, debug_flag], False),
        ]
    )
    command.__doc__ = help_text
    command.__signature__ = signature  # type: ignore[attr-defined] # where inspect, and so typer, looks for it
    command.__annotations__ = {name: parameter.annotation for name, parameter in signature.parameters.items()}
    return command


def _needed(options: list[inspect.Parameter], called: Sequence[str]) -> list[inspect.Parameter]:
    """Those that a call names: the others would take a tenth of a start. All for help, or to suggest the right one."""
    flags = {word.partition("=")[0] for word in called if word.startswith("-")} - {"--config", "--debug"}
    named = [option for option in options if flag_for(option.name) in flags]
    return named if called and len(named) == len(flags) else options


def keyword(name: str, annotation: Any, default: Any) -> inspect.Parameter:
    """An option, as typer finds it in a signature."""
    return inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=default, annotation=annotation)


def config_file_from_environment(part: Part) -> Path | None:
    """The file that `TIDEGATE_<PART>_CONFIG` names."""
    path = os.environ.get(variable_for(part.name, "config"))
    return Path(path) if path else None


def _help(part: Part) -> str:
    examples = "\n".join(f"  {example}" for example in part.examples)
    return (
        f"\b\nExamples:\n{examples}\n\n{part.summary}\n\n"
        f"A setting is taken from its option, else from the environment variable {variable_for(part.name, 'OPTION')},"
        " else from the --config file (TOML; the same names with underscores), else its default."
    )


def _option(name: str, field: FieldInfo, *, hidden: bool = False) -> inspect.Parameter | None:
    """A field as typer's option, every value as text for the model to check; None if only a file can hold it."""
    shape = shape_of(field)
    if shape.kind is SettingKind.TABLES:
        return None
    flag = flag_for(name)
    words = f"{(field.description or '').strip()}  {_default_text(field)}".strip()
    if shape.kind is SettingKind.SWITCH:
        switch = typer.Option(f"{flag}/--no-{flag[2:]}", help=words, show_default=False, hidden=hidden)
        return keyword(name, Annotated[bool | None, switch], None)
    option = typer.Option(flag, help=words, show_default=False, metavar=shape.metavar, hidden=hidden)
    if shape.kind is SettingKind.LIST:
        return keyword(name, Annotated[list[str] | None, option], None)
    return keyword(name, Annotated[str | None, option], None)


def _default_text(field: FieldInfo) -> str:
    if field.is_required():
        return "[required]"
    default: Any = field.get_default(call_default_factory=True)
    if default is None or default in ("", (), []):
        return ""
    if isinstance(default, bool):
        default = str(default).lower()
    elif isinstance(default, (tuple, list, set, frozenset)):
        default = ",".join(str(item) for item in default)
    return f"[default: {getattr(default, 'value', default)}]"

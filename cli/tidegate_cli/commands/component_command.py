"""Builds commands whose options come from a component's settings model.

These are the command that runs the component, and `config explain`. Each setting is therefore described in one place,
and can be given as an option, as an environment variable or as a key in the `--config` file.
"""

import asyncio
import errno
import gc
import importlib
import inspect
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Final

import typer
from pydantic import BaseModel
from pydantic.fields import FieldInfo

from tidegate_admin.components import Component
from tidegate_admin.extras import extra_required
from tidegate_admin.settings.component_call import ComponentCall, config_file_from_environment
from tidegate_admin.settings.loading import flag_for, variable_for
from tidegate_admin.settings.models import settings_model
from tidegate_admin.settings.quantities import quantity_of
from tidegate_admin.settings.shapes import SettingKind, shape_of
from tidegate_admin.trust.contexts.option_names import LOGIN_OPTIONS
from tidegate_cli.commands.component_examples import EXAMPLES
from tidegate_cli.commands.framework import LOGIN_SECTION
from tidegate_cli.commands.notices import show_notices
from tidegate_cli.commands.tls_options import ContextName
from tidegate_runtime.container_volume import volume
from tidegate_runtime.files import allow_open_files
from tidegate_runtime.gc_pacing import keep_collecting, keep_collecting_with_few_pauses
from tidegate_runtime.imports import left_out
from tidegate_runtime.observability.logs import LogSettings, configure_logs
from tidegate_runtime.readiness import exit_reported, feed_watchdog
from tidegate_runtime.signals import run_until_stopped, stop_deadline
from tidegate_runtime.tasks import spawn, supervised
from tidegate_runtime.tls.identity import watch_certificates
from tidegate_wire.errors import ConfigError
lazy from tidegate_admin.install.bridges.running import name_in_logs, run_with_further_bridges
lazy from tidegate_admin.install.container_edge.start import ContainerStart
lazy from tidegate_admin.observe.doctor.inside_edge import run_checks
lazy from tidegate_edge.diagnostics.doctor import EdgeState

_UNUSABLE: Final = {
    errno.EROFS: "give a --data-dir on a writable disk; if this disk should be writable, look for errors in dmesg",
    errno.EACCES: "give it to the user that runs this component (chown -R), or choose another path",
    errno.ENOTDIR: "a file is where a directory is needed: choose another path",
    errno.EEXIST: "a file is where a directory is needed: choose another path",
}
"""Hints for the operating system errors that point to a mistake in the setup, not to a bug or a failing disk."""


def make(component: Component, called: Sequence[str] = ()) -> Callable[..., None]:
    """Build the command that runs the component, with the options that the arguments in `called` need.

    Raises:
        ConfigError: a package that the component's settings need is not installed.
    """
    return make_function(component, run_component, help_text=_help(component), called=called)


@stop_deadline()
@exit_reported()
def run_component(call: ComponentCall) -> None:
    """Run the component until a signal stops it."""
    container = None
    if call.component.name == "edge" and (root := volume()):
        (container := ContainerStart(call, root, show_notices)).join()
    gathered = call.gather()
    show_notices(gathered.notices)
    settings = gathered.valid()
    assert isinstance(settings, LogSettings)
    configure_logs(settings)
    gc.disable()  # importing creates no garbage
    # The Kafka schemas import hypothesis if it is installed, as it is for the tests, which slows the start.
    with extra_required(" ".join(call.component.words), call.component.name), left_out("hypothesis"):
        service = importlib.import_module(f"{call.component.package}.service")
        run = _runner(service.run, call, settings)
    gc.freeze()  # imported objects live forever, so later collections need not scan them
    gc.enable()
    allow_open_files()
    try:
        run_until_stopped(_watched(partial(container.run, run) if container else run, settings, call.component))
    except OSError as error:
        if error.errno not in _UNUSABLE or error.filename is None:
            raise
        raise ConfigError(f"{error.filename} can't be used: {error.strerror}", hint=_UNUSABLE[error.errno]) from error


def _runner(run: Callable[..., Awaitable[None]], call: ComponentCall, settings: Any) -> Callable[..., Any]:
    """Add what a component needs from the layers above it."""
    if call.component.name != "bridge":
        return partial(run, run_checks=_run_checks) if call.component.name == "edge" else run
    name_in_logs(settings, call.file)
    return partial(run_with_further_bridges, run)


def _run_checks(state: EdgeState) -> list[dict[str, Any]]:
    """Answer `tidegate site doctor`. An edge that is never asked does not load the checks."""
    return run_checks(state)


@supervised()
async def _watched(run: Callable[[BaseModel], Awaitable[None]], settings: BaseModel, component: Component) -> None:
    is_bridge = component.name == "bridge"
    collecting = keep_collecting_with_few_pauses() if is_bridge else keep_collecting(reads_batches=component.is_reader)
    watchers = [spawn(feed_watchdog()), spawn(watch_certificates()), spawn(collecting)]
    await asyncio.sleep(0)  # let the watchers start before the component does
    try:
        await run(settings)
    finally:
        for watcher in watchers:
            watcher.cancel()


def make_function(
    component: Component,
    act: Callable[..., None],
    *,
    help_text: str,
    own: Mapping[str, inspect.Parameter] | None = None,
    called: Sequence[str] = (),
) -> Callable[..., None]:
    """Build a function whose signature Typer reads as one option for each of the component's settings.

    Args:
        component: The component.
        act: The command's action. It receives a `ComponentCall`, and the command's own options by name.
        help_text: Its docstring.
        own: Options of the command itself, by flag; they hide the setting that has the same flag.
        called: The words of the one call that it is made for, if they are known.

    Raises:
        ConfigError: a package that the component's settings need is not installed.
    """
    model = settings_model(component)
    own = own or {}

    def command(*, context: typer.Context, config: Path | None, **options: Any) -> None:
        if named := context.invoked_subcommand:
            if config or any(value is not None for value in options.values()):
                raise ConfigError(f"options go after the subcommand: {context.command_path} {named} OPTIONS")
            return
        mine = {parameter.name: options.pop(parameter.name) for parameter in own.values()}
        file = config or config_file_from_environment(component)
        context_name = options.pop("context_name", None)
        flags = {name: ",".join(value) if isinstance(value, list) else value for name, value in options.items()}
        call = ComponentCall(component=component, model=model, flags=flags, file=file, context_name=context_name)
        act(call, **mine)

    sections = dict.fromkeys(LOGIN_OPTIONS, LOGIN_SECTION) if component.is_reader else {}
    settings = [
        _option(name, field, section=sections.get(name))
        for name, field in model.model_fields.items()
        if flag_for(name) not in own
    ]
    config_option = typer.Option(help="A TOML file with settings.", show_default=False, readable=False)
    signature = inspect.Signature(
        [
            keyword("context", typer.Context, None),
            keyword("config", Annotated[Path | None, config_option], None),
            *_needed([option for option in settings if option is not None], called),
            *([keyword("context_name", ContextName, None)] if component.is_reader else []),
            *own.values(),
        ]
    )
    command.__doc__ = help_text
    command.__signature__ = signature  # type: ignore[attr-defined] # inspect, and so Typer, reads it here
    command.__annotations__ = {name: parameter.annotation for name, parameter in signature.parameters.items()}
    return command


def _needed(options: list[inspect.Parameter], called: Sequence[str]) -> list[inspect.Parameter]:
    """Return only the options that the call uses, because building the rest would add a tenth to the start-up time.

    If the call has an unknown option or `--help`, return them all, for the help text or a spelling suggestion.
    """
    flags = {word.partition("=")[0] for word in called if word.startswith("-")} - {"--config", "--debug"}
    named = [option for option in options if flag_for(option.name) in flags]
    return named if called and len(named) == len(flags) else options


def keyword(name: str, annotation: Any, default: Any) -> inspect.Parameter:
    """Build a keyword parameter, which Typer turns into an option."""
    return inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=default, annotation=annotation)


def _help(component: Component) -> str:
    return (
        f"\b\nExamples:{EXAMPLES[component.name]}\n{component.summary}\n\n"
        f"Each setting comes from the first of these that has it: its option, the environment variable"
        f" {variable_for(component.name, 'OPTION')}, the --config file (TOML, with underscores in the names), its"
        " default. Durations and sizes take units, such as 10m or 2GiB. A bare number has the unit in the name."
    )


def _option(name: str, field: FieldInfo, *, section: str | None = None) -> inspect.Parameter | None:
    """Turn a setting into a Typer option; None if it can be set only in a file.

    Values stay text, for the model to validate.
    """
    shape = shape_of(field)
    if shape.kind is SettingKind.TABLES:
        return None
    flag = flag_for(name)
    words = f"{(field.description or '').strip()}  {_default_text(field)}".strip()
    if shape.kind is SettingKind.SWITCH:
        switch = typer.Option(f"{flag}/--no-{flag[2:]}", help=words, show_default=False)
        return keyword(name, Annotated[bool | None, switch], None)
    metavar = quantity.kind.upper() if (quantity := quantity_of(name)) else shape.metavar
    option = typer.Option(flag, help=words, show_default=False, metavar=metavar, rich_help_panel=section)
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

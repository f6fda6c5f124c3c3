"""Implements `tidegate config`, which explains settings, and `tidegate init`, which writes a settings file."""

import json
import sys
from collections.abc import Callable, Container
from pathlib import Path
from typing import Annotated

import typer

from tidegate_admin.components import COMPONENTS, Component, ComponentName, component_named
from tidegate_cli.commands import desired_config
from tidegate_cli.commands.components import add_component_command
from tidegate_cli.commands.failures import say
from tidegate_cli.commands.framework import command_group
from tidegate_cli.commands.notices import show_notices
from tidegate_cli.commands.terminal import printable, styled
from tidegate_runtime.address import hide_password
from tidegate_wire.errors import ConfigError
lazy from tidegate_admin.settings.component_call import ComponentCall
lazy from tidegate_admin.settings.facts import SettingFacts, setting_facts
lazy from tidegate_admin.settings.models import settings_model
lazy from tidegate_admin.settings.shapes import has_secrets
lazy from tidegate_admin.settings.template import config_template, write_template
lazy from tidegate_cli.commands import component_command

HELP = """\b
Examples:
  tidegate config explain core --node-id 1 --data-dir ./core --json
  # Needs the file edge.toml:
  tidegate config explain edge --config edge.toml
  # Needs the file fleet.toml, and the site plant-7:
  tidegate config apply fleet.toml --site plant-7

Show the settings that a component would run with, or change the settings of sites remotely.
"""

EXPLAIN_HELP = """\b
Examples:
  tidegate config explain bridge --core 127.0.0.1:9092 --listen 127.0.0.1:1884
  tidegate config explain core --node-id 1 --data-dir ./core --json
  # Needs the file edge.toml:
  tidegate config explain edge --config edge.toml

Print each setting of a component: its value, where the value comes from (option, environment variable, line of the
file, or default), its meaning and its allowed values. Give the same options that you would run the component with.
"""


def make_app(*, completed: Container[str] = ()) -> typer.Typer:
    """Build the `tidegate config` command group. `completed` holds the words that a shell wants completed."""
    app, explain = command_group(HELP), command_group(EXPLAIN_HELP)
    for component in COMPONENTS:
        add_component_command(
            explain,
            component,
            f"Print each setting of `tidegate {' '.join(component.words)}`, and where it comes from.",
            _explainer,
            prefix="tidegate config explain",
            completed=completed,
        )
    app.add_typer(explain, name="explain", short_help="Print a component's settings and where each comes from.")
    app.command("diff", help=desired_config.DIFF_HELP, short_help="Compare sites with their desired configuration.")(
        desired_config.diff
    )
    app.command(
        "apply",
        help=desired_config.APPLY_HELP,
        short_help="Send sites their desired configuration.",
    )(desired_config.apply)
    app.command("rollback", help=desired_config.ROLLBACK_HELP, short_help="Return sites to their previous settings.")(
        desired_config.rollback
    )
    return app


def _explainer(component: Component) -> Callable[..., None]:
    words = (
        f"\b\nExamples:\n  # Needs the file {component.name}.toml, with all required settings:\n"
        f"  tidegate config explain {component.name} --config {component.name}.toml\n"
        f"  tidegate config explain {component.name} --config {component.name}.toml --json\n\n"
        f"Print each setting of `tidegate {' '.join(component.words)}`: its value, where"
        " the value comes from, its meaning and its allowed values. The exit code is 2 if a setting is missing or"
        " invalid."
    )
    as_json = typer.Option("--json", help="Print one JSON object.")
    own = {"--json": component_command.keyword("print_json", Annotated[bool, as_json], False)}
    return component_command.make_function(component, _explain, help_text=words, own=own)


def _explain(call: ComponentCall, *, print_json: bool) -> None:
    gathered = call.effective()
    show_notices(gathered.notices)
    facts = setting_facts(call.model, gathered, component=call.component.name)
    if print_json:
        answer = {
            "part": call.component.name,
            "file": None if call.file is None else str(call.file),
            "settings": [one.as_dict() for one in facts],
            "mistakes": list(map(str, gathered.mistakes)),
        }
        typer.echo(hide_password(json.dumps(answer, ensure_ascii=False)))
    else:
        typer.echo("\n\n".join(_text(one) for one in facts))
    if gathered.mistakes:
        raise ConfigError("\n".join(map(str, gathered.mistakes)))


def _text(fact: SettingFacts) -> str:
    value = "(missing)" if fact.missing else "(unset)" if fact.value is None else hide_password(json.dumps(fact.value))
    color = {"default": None}.get(fact.origin, "cyan")
    lines = [
        styled(f"{fact.name} = {printable(value)}", sys.stdout, bold=True)
        + ("" if fact.value is None or not fact.unit else f"  {fact.unit}"),
        "    from " + styled(printable(fact.source), sys.stdout, color=color),
        f"    {fact.description}",
        f"    may be {fact.allowed}; " + ("only in a --config file" if fact.only_in_file else fact.ways),
    ]
    return "\n".join(lines)


INIT_HELP = """\b
Examples:
  tidegate init edge
  tidegate init core --output core-1.toml
  tidegate init bridge --output - | less

Write a TOML file that lists every setting of a component with its meaning, its allowed values and its default,
commented out. Required settings are filled in with examples. Review those, then run the component with --config.
"""


def init(
    *,
    component: Annotated[
        ComponentName, typer.Argument(help="The component to write settings for.", show_default=False)
    ],
    output: Annotated[
        str | None,
        typer.Option(
            help="The file to write; - is stdout.  [default: COMPONENT.toml]", metavar="FILE", show_default=False
        ),
    ] = None,
    force: Annotated[bool, typer.Option("--force", help="Overwrite an existing file.")] = False,
) -> None:
    """Write a commented configuration file."""
    model = settings_model(component_named(component))
    text = config_template(model, component=component.value)
    if output == "-":
        sys.stdout.write(text)
        sys.stdout.flush()
        return
    path = Path(output or f"{component.value}.toml")
    write_template(path, text, force=force, is_private=has_secrets(model))
    say(f"{path} written; review it, then run: tidegate {' '.join(component_named(component).words)} --config {path}")

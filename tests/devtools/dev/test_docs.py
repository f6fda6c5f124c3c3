"""docs/how-to/dev.md names every option, variable and command of `tidegate dev`, and no others.

The login options that all commands share have a page of their own.
"""

from __future__ import annotations

import re
from pathlib import Path

import typer.main

from tidegate_admin.contexts.option_names import LOGIN_OPTIONS
from tidegate_cli.commands import dev

TEXT = (Path(__file__).parents[3] / "docs" / "how-to" / "dev.md").read_text(encoding="utf-8")


def test_every_option_command_and_variable_is_documented_and_no_others() -> None:
    command = typer.main.get_group(dev.make_app())
    own = [parameter for parameter in command.params if parameter.name not in LOGIN_OPTIONS]
    options = {name for parameter in own for name in parameter.opts} | {"--client-properties"}
    variables = {str(parameter.envvar) for parameter in own if parameter.envvar}
    assert set(re.findall(r"`(--[a-z-]+)`", TEXT)) == options
    assert set(re.findall(r"`(TIDEGATE_\w+)`", TEXT)) == variables
    assert set(re.findall(r"^    tidegate dev ([a-z][a-z-]+)", TEXT, re.MULTILINE)) == set(command.commands)

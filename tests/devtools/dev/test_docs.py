"""docs/start/try-it.md shows every command of `tidegate dev`, and only options that it has."""

import re

import typer.main

from tests.support.markdown import manual
from tidegate_cli.commands import dev

TEXT = manual("start/try-it")


def test_the_page_has_every_command_and_no_unknown_option() -> None:
    command = typer.main.get_group(dev.make_app())
    assert set(re.findall(r"--[a-z][a-z-]+", TEXT)) <= {name for parameter in command.params for name in parameter.opts}
    assert set(re.findall(r"^    tidegate dev ([a-z][a-z-]+)", TEXT, re.MULTILINE)) == set(command.commands)

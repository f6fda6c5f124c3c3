"""Every command and every setting is documented, and each example in a help is one that the command takes."""

import io
import re
import shutil
from contextlib import redirect_stdout
from pathlib import Path
from typing import Any

import pytest
import typer.main

from tests.cli.commands.examples import examples_in
from tidegate_admin.components import COMPONENTS
from tidegate_admin.settings.loading import flag_for
from tidegate_admin.settings.models import settings_model
from tidegate_cli.commands import make_app
from tidegate_cli.commands.reference import commands, write_pages

DOCS = Path(__file__).parents[3] / "docs" / "reference"


def help_of(words: tuple[str, ...]) -> str:
    """Not by CliRunner, which would build all commands anew for each."""
    with redirect_stdout(io.StringIO()) as output:
        WHOLE.main([*words[1:], "--help"], prog_name="tidegate", standalone_mode=False, terminal_width=80)
    return output.getvalue()


WHOLE = typer.main.get_command(make_app(completed={component.name for component in COMPONENTS}))
HELPS = {words: help_of(words) for words, _ in commands()}
EXAMPLES = sorted({example.words for text in HELPS.values() for example in examples_in(text)})


@pytest.mark.parametrize("words", [words for words in HELPS if words[1:]], ids=" ".join)
def test_a_commands_help_begins_with_examples_of_it(words: tuple[str, ...]) -> None:
    lines = [line.strip() for line in HELPS[words].splitlines() if line.strip()]
    assert lines[0].startswith("Usage: " + " ".join(words))
    assert lines[1] == "Examples:"
    assert " ".join(words) in examples_in(HELPS[words])[0].line


@pytest.mark.parametrize("call", EXAMPLES, ids=" ".join)
def test_each_example_is_one_that_the_command_takes(call: tuple[str, ...]) -> None:
    parse(WHOLE, list(call))


def test_the_test_of_examples_finds_a_wrong_one() -> None:
    command = typer.main.get_command(make_app(completed={component.name for component in COMPONENTS}))
    for wrong in (["edge", "--lisen", "x"], ["tail"], ["dev", "kill"], ["init", "nothing"]):
        with pytest.raises(Exception, match=r"(?i)no such|missing|not one of|invalid"):
            parse(command, wrong)


def parse(command: Any, words: list[str]) -> None:
    """Parse what would be run, and run nothing."""
    name, parent = "tidegate", None
    while True:
        with command.make_context(name, list(words), parent=parent) as context:
            left = [*context._protected_args, *context.args]
            if not left or not hasattr(command, "commands"):
                assert not left, f"{left} is too much"
                return
            name, command, words = command.resolve_command(context, left)
            assert command is not None, f"No such command {name}"
            parent = context


def test_the_pages_are_up_to_date(tmp_path: Path) -> None:
    shutil.copy(DOCS / "metrics.md", tmp_path)
    write_pages(tmp_path)
    for name in ("configuration.md", "cli.md", "metrics.md"):
        written = (DOCS / name).read_text(encoding="utf-8")
        assert written == (tmp_path / name).read_text(encoding="utf-8"), f"docs/{name} is out of date: make docs"


@pytest.mark.slow
@pytest.mark.parametrize("component", COMPONENTS, ids=lambda component: component.name)
def test_every_setting_of_a_part_has_its_row_and_its_option(component: Any) -> None:
    page = (DOCS / "configuration.md").read_text(encoding="utf-8")
    (section,) = re.findall(
        rf"^## tidegate {' '.join(component.words)}\n(.*?)(?=^## |\Z)", page, re.MULTILINE | re.DOTALL
    )
    command: Any = typer.main.get_command(make_app(completed={component.name}))
    for word in component.words:
        command = command.commands[word]
    options = {flag for parameter in command.params for flag in parameter.opts}
    for name, field in settings_model(component).model_fields.items():
        assert f"\n| `{name}` |" in section
        assert flag_for(name) in options or "table" in str(section), field

"""Implements `tidegate completion`, which prints a shell script that completes commands and options."""

import os
from enum import Enum
from typing import Annotated, Final

import typer
lazy from typer.completion import get_completion_inspect_parameters, get_completion_script  # type: ignore[attr-defined]

from tidegate_cli.commands.kept_changes import Keeping

HELP = """\b
Examples:
  # Needs the folder in which your shell looks for completions:
  tidegate completion bash > ~/.local/share/bash-completion/completions/tidegate
  tidegate completion zsh > ~/.zfunc/_tidegate
  tidegate completion fish > ~/.config/fish/completions/tidegate.fish

Print a script with which your shell completes commands, components and options. To use it in the current shell only:

\b
  source <(tidegate completion bash)
"""

_VARIABLE: Final = "_TIDEGATE_COMPLETE"
"""The variable that the script sets to ask for completions. Typer derives the name from the program's name."""

_WORDS: Final = ("COMP_WORDS", "_TYPER_COMPLETE_ARGS")
"""The variables in which the scripts pass the words typed so far: one for bash, one for the other shells."""


class Shell(Enum):
    """A supported shell."""

    BASH = "bash"
    ZSH = "zsh"
    FISH = "fish"


@Keeping(afterwards=False)  # a shell that starts must not wait for the backup's share
def completion(*, shell: Annotated[Shell, typer.Argument(help="The shell.", show_default=False)]) -> None:
    """Print a shell completion script."""
    # Typer has no public import path for this function, and only this command needs it.
    typer.echo(get_completion_script(prog_name="tidegate", complete_var=_VARIABLE, shell=shell.value))


def words_to_complete() -> frozenset[str]:
    """Return the words typed so far if a shell is asking for completions, and nothing for an ordinary call."""
    if _VARIABLE not in os.environ:
        return frozenset()
    # This call registers the shells with Typer. Without add_completion, Typer does not make it itself.
    get_completion_inspect_parameters()
    return frozenset(word for name in _WORDS for word in os.environ.get(name, "").split())

"""`tidegate completion`: the script that has a shell complete commands and options."""

from __future__ import annotations

import os
from enum import Enum
from typing import Annotated, Final

import typer

HELP = """\b
Examples:
  tidegate completion bash > ~/.local/share/bash-completion/completions/tidegate
  tidegate completion zsh > ~/.zfunc/_tidegate
  tidegate completion fish > ~/.config/fish/completions/tidegate.fish

Print the script with which a shell completes commands, parts and options. For this shell alone:

\b
  source <(tidegate completion bash)
"""

_VARIABLE: Final = "_TIDEGATE_COMPLETE"
"""Set by the script when it asks; typer's name for a program called tidegate."""

_WORDS: Final = ("COMP_WORDS", "_TYPER_COMPLETE_ARGS")
"""Where the scripts (bash's, and the others') put what was typed so far."""


class Shell(Enum):
    """A shell that can complete."""

    BASH = "bash"
    ZSH = "zsh"
    FISH = "fish"


def completion(*, shell: Annotated[Shell, typer.Argument(help="Whose script.", show_default=False)]) -> None:
    """Print a script for completion in your shell."""
    # Typer has no public place for it; only this command needs it.
    from typer.completion import get_completion_script  # type: ignore[attr-defined] # noqa: PLC0415

    typer.echo(get_completion_script(prog_name="tidegate", complete_var=_VARIABLE, shell=shell.value))


def words_to_complete() -> frozenset[str]:
    """What was typed so far, if a shell asks for completions; empty if this is a plain call."""
    if _VARIABLE not in os.environ:
        return frozenset()
    # Typer knows the shells only once this was called; without add_completion it does not call it itself.
    from typer.completion import get_completion_inspect_parameters  # noqa: PLC0415 # as above

    get_completion_inspect_parameters()
    return frozenset(word for name in _WORDS for word in os.environ.get(name, "").split())

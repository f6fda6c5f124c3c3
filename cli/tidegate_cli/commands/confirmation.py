"""Asks the operator before a command destroys something."""

import sys
from collections.abc import Iterable
from typing import Annotated

import typer

from tidegate_admin.trust.contexts.login import LoginOptions
from tidegate_cli.commands.failures import say
from tidegate_cli.commands.terminal import printable
from tidegate_wire.errors import ConfigError

Yes = Annotated[bool, typer.Option("--yes", "-y", help="Don't ask for confirmation.")]


def confirm(consequences: Iterable[str], question: str, *, yes: bool) -> None:
    """Print the consequences, and return if the operator agrees to them.

    Raises:
        ConfigError: the operator declined, or there is no terminal to ask on.
    """
    for line in consequences:
        say(printable(line))
    if yes:
        return
    if not sys.stdin.isatty():
        raise ConfigError("this needs confirmation, so nothing was changed", hint="run it in a terminal, or add --yes")
    if not typer.confirm(printable(question), err=True):
        raise ConfigError("nothing was changed")


def cluster_name(core: str, login: LoginOptions) -> str:
    """Name the cluster for the operator, who may have forgotten which context is current."""
    return f"{login.context.name} ({core.partition(',')[0]})" if login.context else core

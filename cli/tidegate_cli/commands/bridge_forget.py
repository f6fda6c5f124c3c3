"""Implements `tidegate bridge forget`."""

from functools import partial
from typing import Annotated

import typer

from tidegate_admin.trust.contexts.login import LoginOptions
from tidegate_cli.commands.failures import say
from tidegate_cli.commands.terminal import printable
from tidegate_cli.commands.tls_options import Core, ask_core, with_login
lazy from tidegate_admin.observe.state.forget import forget_bridges

HELP = """\b
Examples:
  # Needs an installed gateway with a further server of that name:
  tidegate server remove bridge-2

This former command does only the last step of `tidegate server remove`.

Record that a stopped bridge will not come back. `tidegate status` and the monitor stop reporting it, and edges no
longer fail over to it. If the bridge runs again, it is listed again.
"""


@with_login
def forget(
    names: Annotated[list[str], typer.Argument(help="The bridges' ids, as `tidegate status` prints them.")],
    *,
    core: Core,
    login: LoginOptions,
) -> None:
    """Forget bridges that were taken out of service."""
    ask_core(core, login, partial(forget_bridges, names=names, core=core, login=login.resolve()))
    say(f"forgotten: {printable(', '.join(names))}")

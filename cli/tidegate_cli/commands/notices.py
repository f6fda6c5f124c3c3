"""Prints the notices of the management layer."""

from collections.abc import Iterable

from tidegate_admin.notices import Notice
from tidegate_cli.commands.failures import say
from tidegate_cli.commands.terminal import printable


def show_notices(notices: Iterable[Notice]) -> None:
    """Print each notice on stderr."""
    for notice in notices:
        say(f"{notice.kind}: " + "\n".join(map(printable, notice.text.splitlines())))

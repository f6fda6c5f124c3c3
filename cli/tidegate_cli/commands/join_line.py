"""Prints the command with which another machine joins. That machine may have the packages, or run a container."""

from tidegate_cli.commands.failures import say
from tidegate_runtime.container import is_container
from tidegate_runtime.hints import as_root


def join_line(arguments: str) -> str:
    """Return the command with which a site joins."""
    return as_root(f"tidegate edge join {arguments}")


def explain_join_line() -> None:
    """In a container, whose command lacks sudo, say how each kind of site takes its token."""
    if is_container():
        say("note: run that as root at the site, or start the site's container with `-e TIDEGATE_TOKEN=TOKEN`")

"""The name under which installed scripts and other programs know the command."""

from tidegate_cli.commands import main, make_app

__all__ = ["main", "make_app"]

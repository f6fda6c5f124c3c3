"""Re-exports the `tidegate` command under the name that installed scripts and other programs import."""

from tidegate_cli.commands import main, make_app

__all__ = ["main", "make_app"]

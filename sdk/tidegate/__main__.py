"""Runs the `tidegate` command for `python -m tidegate`."""

from tidegate_cli.commands import main

main()

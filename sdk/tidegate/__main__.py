"""`python -m tidegate` is the `tidegate` command."""

from tidegate_cli.commands import main

main()

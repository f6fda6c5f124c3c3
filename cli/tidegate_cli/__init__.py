"""Implements the `tidegate` command, which parses options, calls the other packages, and prints the results."""

from tidegate_runtime.first_process import exit_at_signals

exit_at_signals()  # before the command's imports, which take seconds on a small machine

"""Implements the `tidegate` command, which parses options, calls the other packages, and prints the results."""

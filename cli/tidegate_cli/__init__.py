"""Implements the `tidegate` command. `commands` parses the command line, and the other modules do the work."""

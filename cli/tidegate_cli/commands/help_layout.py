"""Lays out `tidegate --help`: the commands under headings, each with its whole summary."""

from __future__ import annotations

from typing import Any, Final

from typer.core import TyperGroup

HEADINGS: Final = {
    "Try it": ("demo", "dev", "sim", "verify"),
    "Run a component": ("server", "edge", "bridge", "core", "sink", "init"),
    "Read events and send commands": ("tail", "tui", "command", "stream", "group"),
    "Operate": (
        "status",
        "doctor",
        "config",
        "site",
        "cluster",
        "node",
        "quorum",
        "monitoring",
        "version",
        "completion",
    ),
    "Control access": ("reader", "context", "pki", "device", "passwd", "user", "acl"),
}
"""The commands under each heading, in the order in which they are shown."""


class CommandsByHeading(TyperGroup):
    """The top-level command group. Long summaries wrap instead of being truncated."""

    def format_commands(self, ctx: Any, formatter: Any) -> None:  # noqa: ARG002 # TyperGroup's signature
        """Write one section per heading. The arguments are Click's, whose types Typer does not export."""
        width = max(map(len, self.commands))
        for heading, names in HEADINGS.items():
            commands = {name: self.commands[name] for name in names if name in self.commands}
            if commands:
                with formatter.section(heading):
                    formatter.write_dl([(name.ljust(width), one.short_help) for name, one in commands.items()])

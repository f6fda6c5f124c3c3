"""`tidegate edge import`: converts a mosquitto configuration into an edge's settings."""

# ruff: noqa: PLC0415 # `tidegate --help` loads this file, and must not load the edge
from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from tidegate_cli.commands.failures import Debug, extra_required, failures_reported, say

HELP = """\b
Examples:
  tidegate edge import /etc/mosquitto/mosquitto.conf > edge.toml

Print the settings of an edge that takes this mosquitto's place, and name each line that can't be carried over.
"""


def convert(
    file: Annotated[Path, typer.Argument(help="A mosquitto.conf.", show_default=False)], *, debug: Debug = False
) -> None:
    """Turn mosquitto's settings into an edge's."""
    with failures_reported(debug=debug, prints_data=True), extra_required("edge import", "edge"):
        from tidegate_edge.mosquitto_import.converter import convert

        converted = convert(file)
        typer.echo(converted.toml, nl=False)
        for line in converted.left_out:
            say(line)

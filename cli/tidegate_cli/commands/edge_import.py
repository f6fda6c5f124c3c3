"""Implements `tidegate edge import`, which converts a mosquitto configuration into an edge's settings."""

from enum import StrEnum
from pathlib import Path
from typing import Annotated

import typer

from tidegate_cli.commands.failures import say
from tidegate_wire.errors import ConfigError
lazy from tidegate_edge.mosquitto_import import converter

HELP = """\b
Examples:
  # Needs mosquitto's configuration file:
  tidegate edge import /etc/mosquitto/mosquitto.conf > edge.toml
  tidegate edge import mosquitto.conf --mosquitto-version 2.1 --ignore max_qos > edge.toml

Print the settings of an edge that replaces this mosquitto, and report each difference on stderr. Run it on mosquitto's
machine, as a user who may read its files. The exit code is 2 if the edge would allow more than mosquitto did, lock
clients out, serve nobody, or not start.
"""


class MosquittoVersion(StrEnum):
    """The versions whose configuration can be imported."""

    V2_0 = "2.0"
    V2_1 = "2.1"


def convert(
    file: Annotated[Path, typer.Argument(help="A mosquitto.conf.", show_default=False)],
    *,
    mosquitto_version: Annotated[
        MosquittoVersion | None,
        typer.Option(help="The mosquitto version that used FILE; by default 2.0, unless FILE needs 2.1."),
    ] = None,
    ignore: Annotated[
        list[str] | None, typer.Option(metavar="DIRECTIVE", help="A directive to ignore; may be repeated.")
    ] = None,
) -> None:
    """Convert mosquitto's configuration into an edge's settings."""
    converted = converter.convert(
        file, version=mosquitto_version.value if mosquitto_version else None, ignored=ignore or ()
    )
    typer.echo(converted.toml, nl=False)
    for finding in converted.findings:
        say(str(finding))
    if converted.errors:
        raise ConfigError(
            "an edge with these settings can't replace this mosquitto yet",
            hint="keep mosquitto running, fix the errors above, and import again",
        )

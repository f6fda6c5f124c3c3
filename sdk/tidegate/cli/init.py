"""`tidegate init`: a commented configuration file to begin with."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated

import typer

from tidegate.cli.failures import failures_reported, say
from tidegate.cli.parts import PartName, part_named
from tidegate_wire.errors import ConfigError

HELP = """\b
Examples:
  tidegate init edge
  tidegate init core --output /etc/tidegate/core.toml
  tidegate init bridge --output - | less

Write a TOML file with every setting of a part: what it means, what it may be, its default commented out. What has to be
given stands there with an example; look through that, then run the part with --config.
"""


def init(
    *,
    part: Annotated[PartName, typer.Argument(help="Whose settings.", show_default=False)],
    output: Annotated[
        str | None,
        typer.Option(help="Where to; - is stdout.  [default: PART.toml]", metavar="FILE", show_default=False),
    ] = None,
    force: Annotated[bool, typer.Option("--force", help="Overwrite a file that is there.")] = False,
    debug: Annotated[bool, typer.Option("--debug", help="Show the traceback of an error.")] = False,
) -> None:
    """Write a commented configuration file."""
    with failures_reported(debug=debug, prints_data=True):
        from tidegate.cli.part_command import settings_model  # noqa: PLC0415 # pydantic: `--help` does not need it
        from tidegate.config_template import config_template  # noqa: PLC0415 # as above

        text = config_template(settings_model(part_named(part)), part=part.value)
        if output == "-":
            sys.stdout.write(text)
            sys.stdout.flush()
            return
        path = Path(output or f"{part.value}.toml")
        _write(path, text, force=force)
        say(f"{path} written; look through it, then: tidegate {part.value} --config {path}")


def _write(path: Path, text: str, *, force: bool) -> None:
    try:
        if not path.parent.exists():
            path.parent.mkdir(parents=True)
        with path.open("w" if force else "x", encoding="utf-8") as file:
            file.write(text)
    except FileExistsError as error:
        raise ConfigError(
            f"--output: {path} is there already", hint="write elsewhere with --output FILE, or over it with --force"
        ) from error
    except OSError as error:
        raise ConfigError(f"--output: {path}: can't be written: {error.strerror}") from error

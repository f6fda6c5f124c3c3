"""Defines the option of every command that reads a CSV file."""

from typing import Annotated

import typer

Encoding = Annotated[
    str, typer.Option(metavar="NAME", help="The CSV file's encoding, such as cp1250, unless it has a byte-order mark.")
]

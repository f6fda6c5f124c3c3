"""Defines the options with which commands select sites by their labels."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from tidegate_cli.commands.tls_options import LoginOptions, find_ca_dir
from tidegate_cli.inventory.folder import Inventory
from tidegate_cli.inventory.labels import Labels

SelectLabels = Annotated[
    list[str] | None,
    typer.Option("--label", metavar="KEY=VALUE", help="Select the sites that have this label; may be repeated."),
]
LabelsDir = Annotated[
    Path | None,
    typer.Option("--dir", metavar="DIR", help="The CA's folder, which has the labels; by default the context's."),
]
"""For a command that needs the CA's folder only if it selects by labels."""


def labels_of_sites(directory: Path | None, login: LoginOptions) -> dict[str, Labels]:
    """Return the labels of each site in the CA's folder.

    Raises:
        ConfigError: there is no such folder, or it can't be read.
    """
    return Inventory(directory or find_ca_dir(login.context_name)).sites()

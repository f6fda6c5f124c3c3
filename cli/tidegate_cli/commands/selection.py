"""Defines the options with which commands select sites by their labels."""

from pathlib import Path
from typing import Annotated

import typer

from tidegate_admin.fleet.sites.selection import SiteSelection
from tidegate_wire.errors import ConfigError

SelectLabels = Annotated[
    list[str] | None,
    typer.Option("--label", metavar="KEY=VALUE", help="Select the sites that have this label; may be repeated."),
]
LabelsDir = Annotated[
    Path | None,
    typer.Option("--dir", metavar="DIR", help="The CA's folder, which has the labels; by default the context's."),
]
"""For a command that needs the CA's folder only if it selects by labels."""
Sites = Annotated[list[str] | None, typer.Argument(metavar="[SITE]...", help="The sites' names.", show_default=False)]
AllSites = Annotated[bool, typer.Option("--all", help="Select every site that has connected.")]


def selection_of(
    names: list[str] | None, labels: list[str] | None, directory: Path | None, *, everyone: bool
) -> SiteSelection:
    """Combine the options. Raises `ConfigError` unless they select sites in one way."""
    if everyone == bool(names or labels):
        raise ConfigError("select the sites either by name or with --label KEY=VALUE, or give --all")
    return SiteSelection(names or (), labels or (), directory)

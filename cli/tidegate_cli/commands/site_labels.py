"""Implements `tidegate site label`, which shows and changes the labels of sites."""

import json
from pathlib import Path
from typing import Annotated

import typer

from tidegate_admin.fleet.sites.labels import format_labels, parse_labels
from tidegate_admin.fleet.sites.selection import label_sites
from tidegate_admin.trust.ca.inventory import Inventory
from tidegate_cli.commands.selection import SelectLabels
from tidegate_cli.commands.terminal import table
from tidegate_cli.commands.tls_options import with_ca_dir

HELP = """\b
Examples:
  # Needs an installed gateway with the site plant-7:
  {sudo}tidegate site label plant-7 region=north link=lte
  {sudo}tidegate site label plant-7 link=
  # Needs an installed gateway and sites with the label region=north:
  {sudo}tidegate site label --label region=north team=arctic
  # Needs an installed gateway:
  {sudo}tidegate site label --json

Set the labels of sites, or without KEY=VALUE print them. An empty value removes a label. Desired configuration,
commands and device accounts can select sites by their labels. A site gets the settings, shared accounts and version
of its new labels by itself.
"""


@with_ca_dir
def label(
    words: Annotated[list[str] | None, typer.Argument(metavar="[SITE]... [KEY=VALUE]...", show_default=False)] = None,
    *,
    labels: SelectLabels = None,
    force: Annotated[bool, typer.Option("--force", help="Accept a name that the CA's folder does not know.")] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object.")] = False,
    directory: Path,
) -> None:
    """Show or change labels."""
    names = [word for word in words or () if "=" not in word]
    changes = parse_labels(word for word in words or () if "=" in word)
    shown = label_sites(Inventory(directory), names, labels or (), changes, force=force)
    if as_json:
        typer.echo(json.dumps(shown))
        return
    if shown:
        typer.echo(table((), [(name, format_labels(own)) for name, own in shown.items()]))

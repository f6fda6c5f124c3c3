"""Implements `tidegate site label`, which shows and changes the labels of sites."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Annotated

import typer

from tidegate_cli.commands.failures import Debug, failures_reported
from tidegate_cli.commands.selection import SelectLabels
from tidegate_cli.commands.terminal import printable
from tidegate_cli.commands.tls_options import with_ca_dir
from tidegate_cli.inventory.folder import Inventory
from tidegate_cli.inventory.labels import Selector, format_labels, nearest, parse_labels
from tidegate_wire.errors import ConfigError
from tidegate_wire.uplink.topics import is_edge_id

HELP = """\b
Examples:
  tidegate site label plant-7 region=north link=lte
  tidegate site label plant-7 link=
  tidegate site label --label region=north team=arctic
  tidegate site label --json

Set the labels of sites, or without KEY=VALUE print them. An empty value removes a label. Desired configuration,
commands and device accounts can select sites by their labels. After a change, `tidegate config diff` shows which sites
should get other settings.
"""


@with_ca_dir
def label(
    words: Annotated[list[str] | None, typer.Argument(metavar="[SITE]... [KEY=VALUE]...", show_default=False)] = None,
    *,
    labels: SelectLabels = None,
    force: Annotated[bool, typer.Option("--force", help="Accept a name that the CA's folder does not know.")] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object.")] = False,
    directory: Path,
    debug: Debug = False,
) -> None:
    """Show or change labels."""
    with failures_reported(debug=debug, prints_data=True):
        names = [word for word in words or () if "=" not in word]
        changes = parse_labels(word for word in words or () if "=" in word)
        if changes and not (names or labels):
            raise ConfigError("name the sites to change, or select them with --label KEY=VALUE")
        inventory = Inventory(directory)
        with inventory.locked():
            sites = inventory.sites()
            for name in names:
                if name not in sites and not (is_edge_id(name) and (force or (directory / f"{name}.crt").exists())):
                    raise ConfigError(
                        f"{directory} has no site {name!r}{nearest(name, sites)}",
                        hint="write a label as KEY=VALUE; --force accepts a site that was set up without this CA",
                    )
            chosen = set(names or sites) & set(Selector.parse(labels).select(sites) if labels else names or sites)
            inventory.change_labels(dict.fromkeys(chosen, changes))
            sites = inventory.sites()
        shown = {name: sites.get(name, {}) for name in sorted(chosen)}
        if as_json:
            typer.echo(json.dumps(shown))
            return
        width = max(map(len, shown), default=0)
        for name, own in shown.items():
            typer.echo(f"{name:<{width}}  {printable(format_labels(own))}".rstrip())

"""Implements `tidegate manual`."""

from __future__ import annotations

from typing import Annotated

import typer

from tidegate_admin.manual import CONTENTS, page_file, read_page

HELP = """\b
Examples:
  tidegate manual
  tidegate manual operate/troubleshooting
  tidegate manual install/software#uninstall
  tidegate manual examples/cold-chain/alarms.toml > alarms.toml
  tidegate manual CHANGELOG
  tidegate manual SECURITY#report-a-bug

Print a page of this version's manual as Markdown, or one section of it. Without a page, print the table of contents.
To follow a link, give its target as the page. `tidegate manual examples` lists the example programs and settings.
The command needs no network.
"""


def manual(
    page: Annotated[str, typer.Argument(help="PAGE or PAGE#HEADING.", show_default=False)] = CONTENTS,
    *,
    path: Annotated[bool, typer.Option("--path", help="Print where the page's file is instead.")] = False,
) -> None:
    """Print a page of the manual."""
    typer.echo(page_file(page) if path else read_page(page).rstrip())

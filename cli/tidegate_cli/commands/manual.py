"""Implements `tidegate manual`."""

from typing import Annotated, Final

import typer

from tidegate_admin.manual import CONTENTS, page_file, read_page, search_hint, sections
from tidegate_cli.commands.failures import say
from tidegate_wire.errors import ConfigError
lazy from tidegate_admin.manual_search import search

HELP = """\b
Examples:
  tidegate manual
  tidegate manual --search restore a backup
  tidegate manual operate/troubleshooting
  tidegate manual install/software#uninstall
  tidegate manual examples/cold-chain/alarms.toml > alarms.toml
  tidegate manual CHANGELOG
  tidegate manual SECURITY#report-a-bug

Print a page of this version's manual as Markdown, or one section of it. Without a page, print the table of contents.
To follow a link, give its target as the page. `tidegate manual examples` lists the example programs and settings.
The command needs no network.

With --search, list the sections and examples that match your words best, each with a matching line. To read a result,
give its name as the page. The exit code is 2 if nothing matches.
"""

_RESULTS_MAX: Final = 8
"""That many fit on a screen of 24 lines."""


def manual(
    page: Annotated[
        list[str] | None, typer.Argument(metavar="[PAGE]", help="PAGE or PAGE#HEADING.", show_default=False)
    ] = None,
    *,
    search: Annotated[
        str | None, typer.Option(metavar="WORDS", help="Search all pages and examples.", show_default=False)
    ] = None,
    path: Annotated[bool, typer.Option("--path", help="Print where the page's file is instead.")] = False,
) -> None:
    """Print a page of the manual, or search it."""
    words = page or []  # also the words after the first one of a search without quotes
    if search is None:
        if words[1:]:
            raise ConfigError("give one page at a time", hint=search_hint(" ".join(words)))
        reference = words[0] if words else CONTENTS
        typer.echo(page_file(reference) if path else read_page(reference).rstrip())
    elif path:
        raise ConfigError("--path can't be used with --search", hint="search first, and then give a result with --path")
    else:
        _print_matches(" ".join([search, *words]))


def _print_matches(text: str) -> None:
    found = search(sections(), text)
    if not found.matches:
        raise ConfigError(
            f"nothing in the manual matches {text!r}",
            hint="check the spelling, or try other words; `tidegate manual` lists the pages",
        )
    if found.unknown_words:
        say(f"note: no page contains {' or '.join(map(repr, found.unknown_words))}")
    for match in found.matches[:_RESULTS_MAX]:
        typer.echo(f"{match.reference}\n    {match.line}")

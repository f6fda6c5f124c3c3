"""Implements `tidegate site desired`, which shows what is declared for sites, and which sites differ from it."""

import json
from datetime import UTC, datetime
from typing import Annotated

import typer

from tidegate_admin.trust.contexts.login import LoginOptions
from tidegate_cli.commands.failures import say
from tidegate_cli.commands.selection import LabelsDir, Sites
from tidegate_cli.commands.terminal import printable, table
from tidegate_cli.commands.tls_options import Core, ask_core, with_login
from tidegate_wire.errors import RefusedError
lazy from tidegate_admin.fleet.desired.overview import read_overview
lazy from tidegate_admin.fleet.desired.publishing import publish_folder
lazy from tidegate_admin.fleet.sites.selection import labels_dir

HELP = """\b
Examples:
  tidegate site desired
  # Needs the site plant-7:
  tidegate site desired plant-7 --json

List what `config apply`, `site upgrade` and `device` have declared for sites, the latest last. Then list each site that
differs from its desired state, with the reason. For the sites that you name, list also what is in sync.
"""


@with_login
def desired(
    sites: Sites = None,
    *,
    publish: Annotated[
        bool, typer.Option("--publish", help="First give the cluster what it lacks of the CA's folder.")
    ] = False,
    directory: LabelsDir = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object.")] = False,
    core: Core,
    login: LoginOptions,
) -> None:
    """Show the desired state."""
    if publish and (notices := publish_folder(labels_dir(directory, login), core, login, everything=True)):
        raise RefusedError(notices[0].text)
    declared, standings = ask_core(core, login, lambda admin: read_overview(admin, sites or ()))
    if as_json:
        typer.echo(
            json.dumps({"declared": [one._asdict() for one in declared], "sites": [one._asdict() for one in standings]})
        )
        return
    if not (declared or standings):
        say("nothing is declared, and no site differs")
    if rows := [(_time(one.time_ms), one.subject, printable(one.what), printable(one.scope)) for one in declared]:
        typer.echo(table(("DECLARED", "SUBJECT", "WHAT", "FOR"), rows) + "\n")
    if standings:
        typer.echo(table(("SITE", "SUBJECT", "STATE", "REASON"), [tuple(map(printable, one)) for one in standings]))
    elif declared:
        say("no site that has reported is known to differ")


def _time(time_ms: int) -> str:
    """The configurations of version 0.3.0 have no time."""
    return f"{datetime.fromtimestamp(time_ms / 1000, UTC):%Y-%m-%d %H:%M} UTC" if time_ms > 10**9 else "earlier"

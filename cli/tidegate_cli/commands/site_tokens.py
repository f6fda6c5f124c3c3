"""Implements `tidegate site token`, `approve` and `replace`, with which many machines join from one image."""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from enum import StrEnum
from pathlib import Path
from typing import Annotated

import typer

from tidegate_admin.fleet.sites.labels import format_labels, parse_labels
from tidegate_admin.trust.contexts.login import LoginOptions
from tidegate_admin.units import format_duration
from tidegate_cli.commands.confirmation import Yes
from tidegate_cli.commands.durations import (
    DAY_S,
    HOUR_S,
    YEAR_S,
    lifetime_option,
)
from tidegate_cli.commands.failures import USAGE_ERROR, say
from tidegate_cli.commands.join_line import explain_join_line, join_line
from tidegate_cli.commands.notices import show_notices
from tidegate_cli.commands.rollouts import Channel, cluster_of, finished
from tidegate_cli.commands.site_backlog import confirm_replacement
from tidegate_cli.commands.terminal import table
from tidegate_cli.commands.tls_options import Core, with_ca_dir, with_login
from tidegate_wire.fleet_size import SITES_MAX
lazy from tidegate_admin.fleet.sites.registry import SiteRegistry
lazy from tidegate_admin.fleet.sites.renaming import prepare_name
lazy from tidegate_admin.fleet.sites.replacement import replace_site
lazy from tidegate_admin.fleet.sites.tokens import ReusableTokens, TokenEntry
lazy from tidegate_runtime.enrolment.tokens import SiteToken, token_id

_TOKEN_S = 30 * DAY_S
_REPLACEMENT_S = 14 * DAY_S

TOKEN_HELP = """\b
Examples:
  # Needs an installed gateway:
  {sudo}tidegate site token --uses 200 --expires 30d --label region=north > tidegate-token
  {sudo}tidegate site token --approve
  {sudo}tidegate site token list
  # Needs an installed gateway, and an id from `tidegate site token list`:
  {sudo}tidegate site token revoke 5f3a9c1e

Print a reusable token, with which many machines join as new sites. Put it into their image as the file `tidegate-token`
on the boot partition. Each machine takes its host name as its site's name, and can't take the name of a site that
exists or was revoked. Keep the token secret. It is printed only once.

Revoking a token stops further machines from joining, also those that wait for approval. The sites that have joined with
it keep working.
"""

APPROVE_HELP = """\b
Examples:
  # Needs an installed gateway, and machines that wait for approval:
  {sudo}tidegate site approve plant-7 plant-8
  {sudo}tidegate site approve --all

Admit the machines that have used a token with --approve. `tidegate site list` shows them as waiting. To reject one, run
`tidegate site revoke`. A machine can be approved after its token has expired, but not after the token was revoked.
"""

REPLACE_HELP = """\b
Examples:
  # Needs an installed gateway with the site plant-7:
  {sudo}tidegate site replace plant-7

Prepare a site for a new SD card or machine. The old edge is revoked, and the events that it has not sent stay on its
card. If it is online and has such events, the command asks first.
The site keeps its labels, and its device accounts and desired configuration are queued for the new edge.
The new edge also gets the settings with which the old one has joined, except for files, access rules and the proxy.

The command prints a one-time token for the new machine. If the site has joined with a reusable token, a machine with
that same token and the site's name can take its place too. That does not count as a use, and needs approval if the
token does. Whichever is used first counts.
"""

RENAME_HELP = """\b
Examples:
  # Needs an installed gateway with the site plant-7:
  {sudo}tidegate site rename plant-7 mill

Give a new name the labels, device accounts, desired configuration and version of a site, and print the command with
which the site's machine takes that name. That command first sends the whole backlog under the old name. Afterwards,
remove the old name with `tidegate site remove`. Delivered events keep the old name.
"""


class Action(StrEnum):
    """What `site token` does."""

    CREATE = "create"
    LIST = "list"
    REVOKE = "revoke"


class NameSource(StrEnum):
    """Where a machine takes its site's name from."""

    HOSTNAME = "hostname"
    SERIAL = "serial"


@with_ca_dir
def token(  # one parameter per option
    action: Annotated[Action, typer.Argument(help="What to do.")] = Action.CREATE,
    given: Annotated[
        str | None, typer.Argument(metavar="[ID]", help="The token to revoke.", show_default=False)
    ] = None,
    *,
    uses: Annotated[int, typer.Option(min=1, max=SITES_MAX, help="How many machines may join with it.")] = 100,
    valid_s: Annotated[
        float, lifetime_option("How long it is valid, up to 10y.", s_min=0.001, s_max=10 * YEAR_S)
    ] = _TOKEN_S,
    labels: Annotated[
        list[str] | None, typer.Option("--label", metavar="KEY=VALUE", help="A label for its sites; may be repeated.")
    ] = None,
    approve: Annotated[bool, typer.Option("--approve", help="A new site waits for `tidegate site approve`.")] = False,
    name_from: Annotated[
        NameSource, typer.Option(help="With `serial`, the serial number is appended to the host name.")
    ] = NameSource.HOSTNAME,
    as_json: Annotated[bool, typer.Option("--json", help="With list: print JSON, with each token's sites.")] = False,
    directory: Path,
) -> None:
    """Make, list or revoke reusable tokens."""
    if (given is None) == (action is Action.REVOKE):
        raise USAGE_ERROR("`revoke` needs a token's id, and nothing else takes one")
    with _tokens(directory) as tokens:
        if given is not None:
            revoked = tokens.revoke(given)
            joined = len(revoked.sites)
            say(f"the token {revoked.id} is revoked; the sites that have joined with it ({joined}) keep working")
        elif action is Action.LIST:
            _print(tokens.entries(), as_json=as_json)
        else:
            by_serial = name_from is NameSource.SERIAL
            text = tokens.make(
                uses=uses, valid_s=valid_s, labels=parse_labels(labels or ()), approve=approve, by_serial=by_serial
            )
            typer.echo(text)
            made = SiteToken.parse(text).statement
            say(f"the token {token_id(made)} admits up to {uses:,} machines until {_time(made.expires_s)}")


@with_ca_dir
def approve(
    names: Annotated[
        list[str] | None, typer.Argument(metavar="[SITE]...", help="The sites.", show_default=False)
    ] = None,
    *,
    everyone: Annotated[bool, typer.Option("--all", help="Approve every machine that waits.")] = False,
    directory: Path,
) -> None:
    """Admit waiting machines."""
    if bool(names) == everyone:
        raise USAGE_ERROR("give either the names of sites or --all")
    with _tokens(directory) as tokens:
        approved = tokens.approve(names or None)
    say("\n".join(f"{name} is approved, and joins within a minute" for name in approved) or "no machine is waiting")


@with_login
@with_ca_dir
def replace(  # one parameter per option
    name: Annotated[str, typer.Argument(help="The site's name.", show_default=False)],
    *,
    valid_s: Annotated[
        float, lifetime_option("How long the new edge has to join.", s_min=0.001, s_max=29 * DAY_S)
    ] = _REPLACEMENT_S,
    host: Annotated[
        list[str] | None, typer.Option(help="As for `site add`; by default, the hosts of the old edge.")
    ] = None,
    fresh: Annotated[bool, typer.Option("--fresh", help="Don't pass on the old edge's join options.")] = False,
    yes: Yes = False,
    core: Core,
    channel: Channel = "",
    directory: Path,
    login: LoginOptions,
) -> None:
    """Prepare a site for a new edge."""
    if not yes:
        confirm_replacement(name, core, login)
    hours, registry = valid_s / HOUR_S, SiteRegistry(directory)
    try:
        job = replace_site(
            registry,
            cluster_of(core, login, channel),
            directory,
            name,
            hosts=host or (),
            hours=hours,
            inherits=not fresh,
        )
        done = finished(job, if_interrupted="run the command again")
    finally:
        show_notices(registry.notices)
    say(f"the old edge of {name} is revoked")
    say(f"device accounts queued for the new edge: {done.accounts:,}")
    if done.configuration_version is not None:
        say(f"configuration queued for the new edge: version {done.configuration_version}")
    if done.version:
        say(f"the new edge is upgraded to {done.version}")
    approval = " and approve it" if done.needs_approval else ""
    with_image = f"boot a fresh card whose machine takes the name {name}{approval}, or " if done.takes_image else ""
    expires = format_duration(round(valid_s * 1000))
    say(f"within {expires}, {with_image}save this line as tidegate-token on a fresh card's boot partition:")
    typer.echo(join_line(done.token))
    explain_join_line()


@with_login
@with_ca_dir
def rename(
    old: Annotated[str, typer.Argument(help="The site's name.", show_default=False)],
    new: Annotated[str, typer.Argument(help="Its new name.", show_default=False)],
    *,
    core: Core,
    channel: Channel = "",
    directory: Path,
    login: LoginOptions,
) -> None:
    """Prepare a new name for a site."""
    registry = SiteRegistry(directory)
    try:
        job = prepare_name(registry, cluster_of(core, login, channel), directory, old, new)
        signed = finished(job, if_interrupted="run the command again")
    finally:
        show_notices(registry.notices)
    say(f"within a day, run this line at {old}:")
    typer.echo(join_line(f"--rename-from {old} {signed}"))


@contextmanager
def _tokens(directory: Path) -> Iterator[ReusableTokens]:
    registry = SiteRegistry(directory)
    try:
        yield ReusableTokens(registry, directory)
    finally:
        show_notices(registry.notices)


def _print(entries: list[TokenEntry], *, as_json: bool) -> None:
    rows = [
        (
            one.id,
            one.state,
            f"{one.used} of {one.uses}",
            _time(one.expires_s),
            "yes" if one.approve else "no",
            format_labels(one.labels),
        )
        for one in entries
    ]
    if as_json:
        typer.echo(json.dumps([one._asdict() for one in entries]))
    elif rows:
        typer.echo(table(("ID", "STATE", "USED", "EXPIRES", "APPROVAL", "LABELS"), rows))
    else:
        say("there is no reusable token; `tidegate site token` makes one")


def _time(time_s: int) -> str:
    return f"{datetime.fromtimestamp(time_s, UTC):%Y-%m-%d %H:%M} UTC"

"""Implements `tidegate reader`, which gives consumers their credentials and read access."""

import json
import shlex
from collections.abc import Awaitable, Callable
from dataclasses import asdict
from pathlib import Path
from typing import Annotated

import typer

from tidegate_admin.trust.contexts.login import LoginOptions
from tidegate_cli.commands.failures import say
from tidegate_cli.commands.framework import command_group
from tidegate_cli.commands.notices import show_notices
from tidegate_cli.commands.terminal import printable, table
from tidegate_cli.commands.tls_options import Core, ask_core, with_login
from tidegate_wire.mappings import MAPPINGS_STREAM
lazy from tidegate.kafka_admin import KafkaAdmin
lazy from tidegate_admin.trust.contexts.lookup import possible_ca_dirs
lazy from tidegate_admin.trust.readers.registry import ReaderRegistry
lazy from tidegate_admin.trust.readers.rights import reader_acls

HELP = """\b
Examples:
  # Needs an installed gateway:
  {sudo}tidegate reader add dashboards --stream events
  {sudo}tidegate reader list
  # Needs an installed gateway with the reader dashboards:
  {sudo}tidegate reader remove dashboards

Manage readers. A reader is a consumer with its own login, which may read some streams and change none.
"""

ADD_HELP = """\b
Examples:
  # Needs an installed gateway:
  {sudo}tidegate reader add dashboards --stream events
  {sudo}tidegate reader add reports --stream 'plant-*' --group nightly --output nightly.properties
  # Needs an installed gateway with the reader dashboards:
  {sudo}tidegate reader add dashboards --stream events --renew

Create a login that may read the streams, and write it to NAME.properties. The SDK, the sinks, `kcat -F` and Java
clients all accept that file. The reader may use the consumer group NAME, and every group that starts with NAME-.
It gets only the mappings that match its own events, and learns nothing of the sites in other streams.
A wildcard leaves out the groups of other readers, and the internal streams, which begin with `tidegate.` or `__`.

If the reader exists, it gets the additional streams and groups, and keeps its credentials.
"""

LIST_HELP = """\b
Examples:
  # Needs an installed gateway:
  {sudo}tidegate reader list --json

List the users and certificates that may only read, with all their rights.
"""

REMOVE_HELP = """\b
Examples:
  # Needs an installed gateway with the reader dashboards:
  {sudo}tidegate reader remove dashboards

Delete a reader's password and ACLs, and revoke its certificate if it has one. Its groups' offsets are kept.
"""

REPAIR_HELP = """\b
Examples:
  # Needs an installed gateway:
  {sudo}tidegate reader repair

Narrow the wildcards of readers and monitors that an earlier version added, and search the readers' streams for events
whose mappings they lack. It is safe to run at any time.
"""

NARROW_HELP = """\b
Examples:
  # Needs an installed gateway with the reader dashboards:
  {sudo}tidegate reader narrow dashboards

Take away a reader's rights on the internal streams, which describe all sites. It keeps its events, and gets the
mappings for them. First upgrade its SDK programs and sinks to this version, because earlier ones can't read those.
A monitor or an alarm service loses only the streams with secrets.
"""

Name = Annotated[str, typer.Argument(help="The reader's name.", show_default=False)]
Directory = Annotated[
    Path | None,
    typer.Option("--dir", metavar="DIR", help="The CA's folder, if readers get certificates; as for `tidegate site`."),
]


def make_app() -> typer.Typer:
    """Build the `tidegate reader` command group."""
    app = command_group(HELP)
    app.command("add", help=ADD_HELP, short_help="Give a consumer a login and read access.")(_add)
    app.command("list", help=LIST_HELP, short_help="List the readers.")(_list)
    app.command("remove", help=REMOVE_HELP, short_help="Remove a reader.")(_remove)
    app.command("repair", help=REPAIR_HELP, short_help="Narrow wildcards that cover too much.")(_repair)
    app.command("narrow", help=NARROW_HELP, short_help="Hide other customers' sites from a reader.")(_narrow)
    return app


@with_login
def _add(
    name: Name,
    *,
    streams: Annotated[
        list[str],
        typer.Option(
            "--stream", metavar="NAME", help="A stream that it may read, or a prefix with *; may be repeated."
        ),
    ],
    groups: Annotated[
        list[str] | None,
        typer.Option("--group", metavar="NAME", help="Another group that it may use; may be repeated."),
    ] = None,
    completeness: Annotated[
        bool,
        typer.Option("--completeness", help="Also allow status reports and loss records, which show what is missing."),
    ] = False,
    all_sites: Annotated[
        bool,
        typer.Option("--all-sites", help="Let it learn of all sites, also those in streams that it may not read."),
    ] = False,
    output: Annotated[
        Path | None, typer.Option(metavar="FILE", help="The file to write; by default, NAME.properties.")
    ] = None,
    renew: Annotated[bool, typer.Option("--renew", help="Replace its credentials; the old ones stop working.")] = False,
    core: Core,
    directory: Directory = None,
    login: LoginOptions,
) -> None:
    streams = [one.strip() for names in streams for one in names.split(",")]
    acls = reader_acls(name, streams, groups or (), completeness=completeness, all_sites=all_sites)
    file = output or Path(f"{name}.properties")

    async def add(registry: ReaderRegistry) -> tuple[list[Path], list[str]]:
        return await registry.add(name, acls, file, renew=renew), await registry.missing_streams(streams)

    paths, missing = _ask(core, login, directory, add)
    for stream in missing:
        say(f"note: the stream {stream} does not exist yet")
    if not paths:
        say(f"{name} may read {', '.join(streams)}, and keeps its credentials; --renew writes new ones")
        return
    say(f"{name} may read {', '.join(streams)}; its login is in {' and '.join(map(str, paths))}")
    example = next((stream for stream in streams if not stream.endswith("*")), "STREAM")
    say(f"try it: {shlex.join(['tidegate', 'tail', example, '--client-properties', str(file)])}")


@with_login
def _list(
    *,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object.")] = False,
    core: Core,
    login: LoginOptions,
) -> None:
    readers = _ask(core, login, None, lambda registry: registry.readers())
    if as_json:
        typer.echo(json.dumps({"readers": [asdict(reader) for reader in readers]}))
    else:
        rows = [(one.name, *map(", ".join, (one.streams, one.groups, one.other_rights))) for one in readers]
        typer.echo(table(("name", "streams", "groups", "other rights"), rows))


@with_login
def _remove(name: Name, *, core: Core, directory: Directory = None, login: LoginOptions) -> None:
    _ask(core, login, directory, lambda registry: registry.remove(name))
    say(f"{printable(name)} is removed")


@with_login
def _repair(*, core: Core, directory: Directory = None, login: LoginOptions) -> None:
    repaired = _ask(core, login, directory, lambda registry: registry.repair())
    for problem in repaired:
        say(f"repaired: {printable(problem)}")
    if not repaired:
        say("no reader's wildcard covers too much")


@with_login
def _narrow(name: Name, *, core: Core, login: LoginOptions) -> None:
    streams = _ask(core, login, None, lambda registry: registry.narrow(name))
    done = f"may no longer read {', '.join(streams)}" if streams else "has no such right to take away"
    say(printable(f"{name} {done}"))
    if MAPPINGS_STREAM in streams:
        say("warning: its SDK programs and sinks need this version; earlier ones log a warning and apply no mappings")


def _ask[T](core: str, login: LoginOptions, directory: Path | None, ask: Callable[[ReaderRegistry], Awaitable[T]]) -> T:
    async def with_registry(admin: KafkaAdmin) -> T:
        registry = ReaderRegistry(admin, login.resolve(), core=core, ca_dirs=possible_ca_dirs(directory, login))
        try:
            return await ask(registry)
        finally:
            show_notices(registry.notices)

    return ask_core(core, login, with_registry)

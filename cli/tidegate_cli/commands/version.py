"""Implements `tidegate version`."""

import json
from collections import Counter
from collections.abc import Sequence
from functools import partial
from typing import Annotated
lazy import platform
lazy import ssl
lazy from importlib import metadata

import typer

from tidegate_admin.trust.contexts.login import LoginOptions
from tidegate_cli.commands.terminal import printable, table
from tidegate_cli.commands.tls_options import ask_core, find_cluster, with_login
from tidegate_wire.errors import ConfigError
lazy from tidegate_admin.observe.state.versions import UNKNOWN, Running, find_versions

HELP = """\b
Examples:
  tidegate version
  tidegate version --all

Print this command's version, with those of its Python and OpenSSL. With --all, print the version that each node, bridge
and edge runs. For one that is offline, that is the last version that it reported. Nodes of Apache Kafka report none.
"""


@with_login
def version(
    *,
    everywhere: Annotated[bool, typer.Option("--all", help="Show every node, bridge and edge.")] = False,
    core: Annotated[str | None, typer.Option(help="Nodes of the core, for --all.", metavar="HOST:PORT")] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object per component.")] = False,
    login: LoginOptions,
) -> None:
    """Print this version, or that of every component."""
    if not everywhere:
        own, python, openssl = metadata.version("tidegate"), platform.python_version(), ssl.OPENSSL_VERSION.split()[1]
        if as_json:
            typer.echo(json.dumps({"version": own, "python": python, "openssl": openssl}))
        else:
            typer.echo(f"tidegate {own} (Python {python}, OpenSSL {openssl})")
        return
    core, login = find_cluster(core, login)
    if not core:
        raise ConfigError("--all needs the core's address", hint="give --core HOST:PORT, or save a context")
    found = ask_core(core, login, partial(find_versions, core=core, login=login.resolve()))
    typer.echo("\n".join(json.dumps(one._asdict()) for one in found) if as_json else _table(found))


def _table(found: Sequence[Running]) -> str:
    parts, versions = Counter(one.part for one in found), Counter(printable(one.version) for one in found)
    who = ", ".join(
        f"1 {part}" if parts[part] == 1 else f"{parts[part]} {part}s" for part in ("node", "bridge", "edge")
    )
    what = ", ".join(
        f"{count} {name}" if name == UNKNOWN else f"{count} on {name}" for name, count in sorted(versions.items())
    )
    is_even = len(versions) == 1 and UNKNOWN not in versions
    return "\n".join(
        [table(Running._fields, found), f"{who}: all run {next(iter(versions))}" if is_even else f"{who}: {what}"]
    )

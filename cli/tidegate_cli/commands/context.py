"""Implements `tidegate context`, which saves clusters with their credentials, and chooses the one that commands use."""

import json
import sys
from pathlib import Path
from typing import Annotated, Any

import typer

from tidegate_admin.trust.contexts.login import LoginOptions
from tidegate_cli.commands.failures import say
from tidegate_cli.commands.framework import command_group
from tidegate_cli.commands.notices import show_notices
from tidegate_cli.commands.terminal import printable, table
from tidegate_cli.commands.tls_options import with_login_options
from tidegate_wire.errors import ConfigError
lazy from tidegate_admin.trust.contexts import changes, export
lazy from tidegate_admin.trust.contexts import store as contexts
lazy from tidegate_admin.trust.contexts.store import Context
lazy from tidegate_runtime.files import decode_text, read_text

HELP = """\b
Examples:
  tidegate context list
  # Needs a cluster at that address:
  tidegate context add lab --core 10.0.0.1:9092
  # Needs the context lab:
  tidegate context use lab

A context is a name for a cluster's addresses, your credentials and the CA's folder. Commands use the current context,
so they need no --core and no TLS options. A running `tidegate dev` is the context `dev`.

A command uses the first of these: --context, TIDEGATE_CONTEXT, your current context, the machine's current context,
and a running `tidegate dev`. Options and environment variables override a context. If --core names another cluster,
the context's credentials are not sent.
"""

ADD_HELP = """\b
Examples:
  # Needs a cluster at that address:
  tidegate context add lab --core 10.0.0.1:9092
  # Needs Kafka at that address, and a password in anna.password:
  tidegate context add kafka --core kafka.example:9093 --sasl-username anna --sasl-password-file anna.password --use
  # Needs a cluster at that address, and its CA and certificates in ./pki:
  tidegate context add prod --core 10.0.0.1:9092 --dir pki --tls-certificate pki/admin.crt --tls-key pki/admin.key

Save a context. It holds the paths of your files, and no secret. With --client-properties, the addresses and the login
come from a Kafka client's file. The context becomes the current one if no saved context is current yet, or if you give
--use.
"""

LIST_HELP = """\b
Examples:
  tidegate context list

List your contexts, the machine's, and a running `tidegate dev`. A star marks the current one.
"""

SHOW_HELP = """\b
Examples:
  tidegate context show
  # Needs the context prod:
  tidegate context show prod --json

Print a context's addresses and files. Without a name, print the current context.
"""

USE_HELP = """\b
Examples:
  tidegate context use dev
  # Needs the context prod:
  tidegate context use prod

Choose the context that your commands use from now on.
"""

REMOVE_HELP = """\b
Examples:
  # Needs the context lab:
  tidegate context remove lab

Remove a context. The cluster and your own files stay. Credentials that `tidegate context import` stored are deleted.
"""

EXPORT_HELP = """\b
Examples:
  # Needs the context prod:
  tidegate context export prod > prod.json
  # Needs an installed gateway:
  {sudo}tidegate context export | tidegate context import

Print a context together with its credentials, for `tidegate context import`. Keep the output secret: whoever has it has
the context's rights on the cluster. It does not contain the CA's key.
"""

IMPORT_HELP = """\b
Examples:
  # Needs a file from `tidegate context export`:
  tidegate context import prod.json
  # Needs an installed gateway on gw.example.com, and SSH to it:
  ssh root@gw.example.com tidegate context export | tidegate context import --name prod

Save an exported context as your own, and store its credentials in a folder that only you can read. Import it again
after its certificate has been renewed.
"""

Name = Annotated[str, typer.Argument(help="The context's name.", show_default=False)]
OptionalName = Annotated[str | None, typer.Argument(help="The context's name; by default, the current one.")]
Json = Annotated[bool, typer.Option("--json", help="Print one JSON object.")]
System = Annotated[bool, typer.Option("--system", help="Change the machine's contexts, in {etc}.")]
Use = Annotated[bool, typer.Option("--use", help="Make it the current context.")]
Force = Annotated[bool, typer.Option("--force", help="Replace a different context of this name.")]


def make_app() -> typer.Typer:
    """Build the `tidegate context` command group."""
    app = command_group(HELP)
    app.command("list", help=LIST_HELP, short_help="List the contexts.")(_list)
    app.command("show", help=SHOW_HELP, short_help="Print a context's addresses and files.")(_show)
    app.command("add", help=ADD_HELP, short_help="Save a cluster with its credentials.")(_add)
    app.command("use", help=USE_HELP, short_help="Choose the current context.")(_use)
    app.command("remove", help=REMOVE_HELP, short_help="Remove a context.")(_remove)
    app.command("export", help=EXPORT_HELP, short_help="Print a context with its credentials.")(_export)
    app.command("import", help=IMPORT_HELP, short_help="Save an exported context.")(_import)
    return app


def _list(*, as_json: Json = False) -> None:
    saved = contexts.visible()
    found = [_fields(context, saved.current) for _, context in sorted(saved.contexts.items())]
    if as_json:
        typer.echo(json.dumps({"contexts": found}))
    elif found:
        rows = [
            ("*" if one["current"] else "", one["name"], one["core"], one["file"] or "tidegate dev") for one in found
        ]
        typer.echo(table(("", "context", "core", "from"), rows))
    else:
        say("there are no contexts; save one with `tidegate context add`, or start `tidegate dev`")
    if saved.current and saved.current not in saved.contexts:
        say(f"warning: the current context, {printable(saved.current)}, is missing; run `tidegate context use NAME`")


def _show(name: OptionalName = None, *, as_json: Json = False) -> None:
    fields = _fields(changes.required(name), contexts.visible().current)
    words = fields | {"current": "yes" if fields["current"] else "no"}
    text = table((), [(key, value) for key, value in words.items() if value])
    typer.echo(json.dumps(fields) if as_json else text)


@with_login_options
def _add(
    name: Name,
    *,
    core: Annotated[str, typer.Option(help="Addresses of the core.", metavar="HOST:PORT", show_default=False)],
    ca_dir: Annotated[
        Path | None, typer.Option("--dir", metavar="DIR", help="The CA's folder, for `tidegate site` and `pki issue`.")
    ] = None,
    use: Use = False,
    force: Force = False,
    system: System = False,
    login: LoginOptions,
) -> None:
    _report_saved(changes.add(name, core, login.given, ca_dir, use=use, force=force, system=system))


def _use(name: Name, *, system: System = False) -> None:
    context = changes.required(name)
    notices = changes.use(context, system=system)
    say(f"commands now use the context {context.name} ({printable(context.core)})")
    show_notices(notices)


def _remove(name: Name, *, system: System = False) -> None:
    changes.remove(name, system=system)
    say(f"the context {name} is removed; the current context is {printable(contexts.visible().current or 'none')}")


def _export(name: OptionalName = None) -> None:
    typer.echo(export.export(changes.required(name)))


def _import(
    file: Annotated[Path | None, typer.Argument(help="The exported context; by default, standard input.")] = None,
    *,
    name: Annotated[str | None, typer.Option(help="Save it under this name.", show_default=False)] = None,
    use: Use = False,
    force: Force = False,
) -> None:
    if file is not None and file != Path("-"):
        text = read_text(file, bytes_max=export.BYTES_MAX)
    elif sys.stdin.isatty():
        raise ConfigError("there is nothing to import", hint="name a file, or pipe `tidegate context export` in")
    else:
        text = decode_text(sys.stdin.buffer.read(export.BYTES_MAX), source="standard input")
    _report_saved(changes.add_exported(text, name=name, use=use, force=force))


def _report_saved(context: Context) -> None:
    if contexts.visible().current == context.name:
        say(f"the context {context.name} is saved, and commands now use it")
    else:
        say(f"the context {context.name} is saved; choose it with `tidegate context use {context.name}`")


def _fields(context: Context, current: str | None) -> dict[str, Any]:
    return {
        "name": context.name,
        "current": context.name == current,
        "core": context.core,
        **context.login,
        "ca_dir": context.ca_dir and str(context.ca_dir),
        "file": context.source and str(context.source),
    }

"""Implements `tidegate user` and `tidegate acl`, which manage the core's users and their permissions."""

import json
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Annotated

import typer

from tidegate_admin.trust.contexts.login import LoginOptions
from tidegate_cli.commands.failures import say
from tidegate_cli.commands.framework import command_group
from tidegate_cli.commands.shared_cluster import ACLS_HELP, plan_acls
from tidegate_cli.commands.terminal import printable, table
from tidegate_cli.commands.tls_options import Core, ask_core, with_login
from tidegate_wire.errors import ConfigError, RefusedError
lazy from tidegate.kafka_admin.access import list_acls, list_users, remove_user, set_password
lazy from tidegate_admin.cluster import access
lazy from tidegate_admin.trust.readers.grants import add_acls_by_hand, remove_acls_by_hand
lazy from tidegate_runtime.kafka_client.client_files import read_text
lazy from tidegate_wire.kafka.acls import Acl, AclFilter

USER_HELP = """\b
Examples:
  tidegate user add anna
  tidegate user list
  # Needs the user anna:
  tidegate user remove anna

Manage the users who can log in to the core. Users log in with SASL PLAIN or SCRAM, at the core's sasl_ssl and
sasl_plaintext listeners.
"""

USER_ADD_HELP = """\b
Examples:
  tidegate user add anna
  # Needs a password in the file bridge-1.password:
  tidegate user add bridge-1 --password-file bridge-1.password

Add a user, or change a user's password. The command prompts for the password, unless it comes from a file or stdin.
"""

USER_LIST_HELP = """\b
Examples:
  tidegate user list

List the users and the SCRAM mechanisms that each has a password for. PLAIN works with either mechanism.
"""

USER_REMOVE_HELP = """\b
Examples:
  # Needs the user anna:
  tidegate user remove anna

Remove a user. The core closes the user's connections within five seconds. The user's ACLs are kept: remove them with
`tidegate acl remove NAME --all`.
"""

ACL_HELP = """\b
Examples:
  # Needs a core with ACLs, as an installed gateway has:
  tidegate acl add anna --allow read --stream events --group dashboards
  tidegate acl list
  # Needs ACLs of the user anna:
  tidegate acl remove anna --all

Manage what users and certificates may do. ACLs are enforced on a closed core, which is one with access rules
(`tidegate manual operate/security`). There, anything that no ACL allows is refused.
"""

ACL_ADD_HELP = """\b
Examples:
  # Needs a core with ACLs, as an installed gateway has:
  tidegate acl add anna --allow read --stream 'plant-*' --group dashboards
  tidegate acl add bridge-1 --role bridge

Allow or deny operations on streams, consumer groups or the cluster. A name that ends in * matches every name with that
prefix. A deny rule overrides any allow rule. The operations are read, write, create, delete, alter, describe,
describe-configs, alter-configs, idempotent-write and all.
"""

ACL_LIST_HELP = """\b
Examples:
  # Needs a core with ACLs, as an installed gateway has:
  tidegate acl list
  tidegate acl list anna --json

List all ACLs, or those of one user or certificate.
"""

ACL_REMOVE_HELP = """\b
Examples:
  # Needs ACLs of the user anna:
  tidegate acl remove anna --allow read --stream events
  tidegate acl remove anna --all

Remove the ACLs that `tidegate acl add` creates with the same options, or with --all every ACL of a name.
"""

User = Annotated[str, typer.Argument(help="The user's name.", show_default=False)]
Who = Annotated[str, typer.Argument(help="The name of a user or certificate; * means everyone.", show_default=False)]
Allow = Annotated[list[str] | None, typer.Option(help="The operations to allow.", metavar="OPERATION[,...]")]
Deny = Annotated[list[str] | None, typer.Option(help="The operations to deny.", metavar="OPERATION[,...]")]
Streams = Annotated[
    list[str] | None, typer.Option("--stream", "--topic", help="The stream that the rule applies to.", metavar="NAME")
]
Groups = Annotated[list[str] | None, typer.Option(help="The consumer group that the rule applies to.", metavar="NAME")]
Cluster = Annotated[bool, typer.Option("--cluster", help="Apply the rule to the cluster.")]
Role = Annotated[
    str | None,
    typer.Option(
        help="The full set of ACLs that this kind of client needs.", metavar="bridge|monitor|commander|fleet|alarms"
    ),
]
Host = Annotated[
    str, typer.Option(help="Apply the rule only to clients at this IP address.", metavar="ADDRESS", show_default=False)
]
Json = Annotated[bool, typer.Option("--json", help="Print one JSON object.")]


def make_user_app() -> typer.Typer:
    """Build the `tidegate user` command group."""
    app = command_group(USER_HELP)
    app.command("add", help=USER_ADD_HELP, short_help="Add a user, or change a password.")(_add_user)
    app.command("list", help=USER_LIST_HELP, short_help="List the users.")(_list_users)
    app.command("remove", help=USER_REMOVE_HELP, short_help="Remove a user.")(_remove_user)
    return app


def make_acl_app() -> typer.Typer:
    """Build the `tidegate acl` command group."""
    app = command_group(ACL_HELP)
    app.command("add", help=ACL_ADD_HELP, short_help="Allow or deny operations.")(_add_acls)
    app.command("list", help=ACL_LIST_HELP, short_help="List the ACLs.")(_list_acls)
    app.command("remove", help=ACL_REMOVE_HELP, short_help="Remove ACLs.")(_remove_acls)
    app.command("plan", help=ACLS_HELP, short_help="Print the least rights for your own Kafka.")(plan_acls)
    return app


@with_login
def _add_user(
    name: User,
    *,
    core: Core,
    password_file: Annotated[Path | None, typer.Option(help="Read the new password from this file.")] = None,
    password_stdin: Annotated[bool, typer.Option("--password-stdin", help="Read the password from stdin.")] = False,
    login: LoginOptions,
) -> None:
    if password_file is not None:
        password = read_text(password_file).rstrip("\r\n")
    elif password_stdin or not sys.stdin.isatty():
        password = sys.stdin.readline().rstrip("\r\n")
    else:
        password = typer.prompt(f"Password of {name}", hide_input=True, confirmation_prompt=True, err=True)
    if not password or not password.isprintable():
        raise ConfigError("the password must be a single, non-empty line of text", hint="give --password-file FILE")
    ask_core(core, login, lambda admin: set_password(admin, name, password))
    say(f"{printable(name)} can log in")


@with_login
def _list_users(*, core: Core, as_json: Json = False, login: LoginOptions) -> None:
    found = sorted(ask_core(core, login, list_users).items())
    users = [{"name": name, "mechanisms": [scram.mechanism for scram in scrams]} for name, scrams in found]
    rows = [(name, ", ".join(scram.mechanism for scram in scrams)) for name, scrams in found]
    typer.echo(json.dumps({"users": users}) if as_json else table(("name", "mechanisms"), rows))


@with_login
def _remove_user(name: User, *, core: Core, login: LoginOptions) -> None:
    ask_core(core, login, lambda admin: remove_user(admin, name))
    say(f"{printable(name)} is removed")


@with_login
def _add_acls(
    name: Who,
    *,
    core: Core,
    allow: Allow = None,
    deny: Deny = None,
    stream: Streams = None,
    group: Groups = None,
    cluster: Cluster = False,
    role: Role = None,
    host: Host = "*",
    login: LoginOptions,
) -> None:
    acls = access.Rules(role, allow or (), deny or (), stream or (), group or (), cluster, host).acls(name)
    _show(ask_core(core, login, lambda admin: add_acls_by_hand(admin, acls)))


@with_login
def _list_acls(
    name: Annotated[str | None, typer.Argument(help="List only this name's ACLs.", show_default=False)] = None,
    *,
    core: Core,
    as_json: Json = False,
    login: LoginOptions,
) -> None:
    of_name = AclFilter(principal=name and access.principal(name))
    acls = sorted(ask_core(core, login, lambda admin: list_acls(admin, of_name)))
    if as_json:
        typer.echo(json.dumps({"acls": [dict(zip(acl._fields, acl.to_words(), strict=True)) for acl in acls]}))
    else:
        _show(acls)


@with_login
def _remove_acls(
    name: Who,
    *,
    core: Core,
    everything: Annotated[bool, typer.Option("--all", help="Remove every ACL of this name.")] = False,
    allow: Allow = None,
    deny: Deny = None,
    stream: Streams = None,
    group: Groups = None,
    cluster: Cluster = False,
    role: Role = None,
    host: Host = "*",
    login: LoginOptions,
) -> None:
    rules = access.Rules(role, allow or (), deny or (), stream or (), group or (), cluster, host)
    filters = rules.filters(name, everything=everything)
    removed = ask_core(core, login, lambda admin: remove_acls_by_hand(admin, filters))
    if not removed:
        raise RefusedError(f"{name} has no such ACL", hint=f"list the ACLs with: tidegate acl list --core {core}")
    _show(removed)


def _show(acls: Iterable[Acl]) -> None:
    typer.echo(table(("name", "rule", "operation", "on", "from"), access.in_words(acls)))

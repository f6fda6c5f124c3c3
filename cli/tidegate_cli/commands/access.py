"""Implements `tidegate user` and `tidegate acl`, which manage the core's users and their permissions."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from tidegate_cli.commands.components import command_group
from tidegate_cli.commands.failures import extra_required, failures_reported, say
from tidegate_cli.commands.terminal import printable
from tidegate_cli.commands.tls_options import Core, Debug, LoginOptions, ask_core, with_login
from tidegate_wire.errors import ConfigError, RefusedError

if TYPE_CHECKING:
    from tidegate_wire.kafka.acls import Acl

# ruff: noqa: PLC0415 # `tidegate --help` must not load a Kafka client

USER_HELP = """\b
Examples:
  tidegate user add anna --core 127.0.0.1:9092
  tidegate user list --core 127.0.0.1:9092
  tidegate user remove anna --core 127.0.0.1:9092

Manage the users who can log in to the core. Users log in with SASL PLAIN or SCRAM, at the core's sasl_ssl and
sasl_plaintext listeners.
"""

USER_ADD_HELP = """\b
Examples:
  tidegate user add anna --core 127.0.0.1:9092
  tidegate user add bridge-1 --password-file bridge-1.password --core 127.0.0.1:9092

Add a user, or change a user's password. The command prompts for the password, unless it comes from a file or stdin.
"""

USER_LIST_HELP = """\b
Examples:
  tidegate user list --core 127.0.0.1:9092

List the users and the SCRAM mechanisms that each has a password for. PLAIN works with either mechanism.
"""

USER_REMOVE_HELP = """\b
Examples:
  tidegate user remove anna --core 127.0.0.1:9092

Remove a user. The core closes the user's connections within five seconds. The user's ACLs are kept: remove them with
`tidegate acl remove NAME --all`.
"""

ACL_HELP = """\b
Examples:
  tidegate acl add anna --allow read --stream events --group dashboards --core 127.0.0.1:9092
  tidegate acl list --core 127.0.0.1:9092
  tidegate acl remove anna --all --core 127.0.0.1:9092

Manage what users and certificates may do. ACLs are enforced on a closed core, which is one with access rules
(docs/how-to/access-control.md). There, anything that no ACL allows is refused.
"""

ACL_ADD_HELP = """\b
Examples:
  tidegate acl add anna --allow read --stream 'plant-*' --group dashboards --core 127.0.0.1:9092
  tidegate acl add bridge-1 --role bridge --core 127.0.0.1:9092

Allow or deny operations on streams, consumer groups or the cluster. A name that ends in * matches every name with that
prefix. A deny rule overrides any allow rule. The operations are read, write, create, delete, alter, describe,
describe-configs, alter-configs, idempotent-write and all.
"""

ACL_LIST_HELP = """\b
Examples:
  tidegate acl list --core 127.0.0.1:9092
  tidegate acl list anna --json --core 127.0.0.1:9092

List all ACLs, or those of one user or certificate.
"""

ACL_REMOVE_HELP = """\b
Examples:
  tidegate acl remove anna --allow read --stream events --core 127.0.0.1:9092
  tidegate acl remove anna --all --core 127.0.0.1:9092

Remove the ACLs that `tidegate acl add` creates with the same options, or with --all every ACL of a name.
"""

_ROLES = {
    "bridge": (
        ("write,create,describe-configs", "TOPIC", "*"),
        ("read", "TOPIC", "tidegate.*"),
        ("describe-configs", "CLUSTER", ""),
    ),
    "monitor": (
        ("read", "TOPIC", "*"),
        ("write", "TOPIC", "tidegate.watches"),
        ("describe", "GROUP", "*"),
        ("describe,describe-configs", "CLUSTER", ""),
    ),
    "commander": (
        ("read,write", "TOPIC", "tidegate.commands"),
        ("read", "TOPIC", "tidegate.outcomes"),
        ("read", "TOPIC", "tidegate.edges"),
    ),
}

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
    str | None, typer.Option(help="The full set of ACLs that this kind of client needs.", metavar="|".join(_ROLES))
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
    return app


@with_login
def _add_user(
    name: User,
    *,
    core: Core,
    password_file: Annotated[Path | None, typer.Option(help="Read the new password from this file.")] = None,
    password_stdin: Annotated[bool, typer.Option("--password-stdin", help="Read the password from stdin.")] = False,
    login: LoginOptions,
    debug: Debug = False,
) -> None:
    with failures_reported(debug=debug), extra_required("user", "admin"):
        from tidegate.kafka_admin.access import set_password
        from tidegate_runtime.kafka_client.client_files import read_text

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
def _list_users(*, core: Core, as_json: Json = False, login: LoginOptions, debug: Debug = False) -> None:
    with failures_reported(debug=debug, prints_data=True), extra_required("user", "admin"):
        from tidegate.kafka_admin.access import list_users

        found = sorted(ask_core(core, login, list_users).items())
        users = [{"name": name, "mechanisms": [scram.mechanism for scram in scrams]} for name, scrams in found]
        rows = [(name, ", ".join(scram.mechanism for scram in scrams)) for name, scrams in found]
        typer.echo(json.dumps({"users": users}) if as_json else _table([("name", "mechanisms"), *rows]))


@with_login
def _remove_user(name: User, *, core: Core, login: LoginOptions, debug: Debug = False) -> None:
    with failures_reported(debug=debug), extra_required("user", "admin"):
        from tidegate.kafka_admin.access import remove_user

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
    debug: Debug = False,
) -> None:
    with failures_reported(debug=debug, prints_data=True), extra_required("acl", "admin"):
        from tidegate.kafka_admin.access import add_acls

        acls = _acls(name, host, _rules(role, allow, deny, streams=stream, groups=group, cluster=cluster))
        ask_core(core, login, lambda admin: add_acls(admin, acls))
        _show(acls)


@with_login
def _list_acls(
    name: Annotated[str | None, typer.Argument(help="List only this name's ACLs.", show_default=False)] = None,
    *,
    core: Core,
    as_json: Json = False,
    login: LoginOptions,
    debug: Debug = False,
) -> None:
    with failures_reported(debug=debug, prints_data=True), extra_required("acl", "admin"):
        from tidegate.kafka_admin.access import list_acls
        from tidegate_wire.kafka.acls import AclFilter

        wanted = AclFilter(principal=name and _principal(name))
        acls = sorted(ask_core(core, login, lambda admin: list_acls(admin, wanted)))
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
    debug: Debug = False,
) -> None:
    with failures_reported(debug=debug, prints_data=True), extra_required("acl", "admin"):
        from tidegate.kafka_admin.access import remove_acls
        from tidegate_wire.kafka.acls import AclFilter

        if not everything:
            rules = _rules(role, allow, deny, streams=stream, groups=group, cluster=cluster)
            filters = [AclFilter(*acl) for acl in _acls(name, host, rules)]
        elif allow or deny or stream or group or cluster or role or host != "*":
            raise ConfigError(
                "--all removes every ACL of the name, so it takes no other rule options",
                hint="leave out --all, or the other options",
            )
        else:
            filters = [AclFilter(principal=_principal(name))]
        removed = ask_core(core, login, lambda admin: remove_acls(admin, filters))
        if not removed:
            raise RefusedError(f"{name} has no such ACL", hint=f"list the ACLs with: tidegate acl list --core {core}")
        _show(removed)


def _principal(name: str) -> str:
    return f"User:{name.removeprefix('User:')}"


def _rules(
    role: Role, allow: Allow, deny: Deny, *, streams: Streams, groups: Groups, cluster: bool
) -> list[tuple[str, ...]]:
    """Turn the options into rules, as text: permission, operations, resource type and name pattern."""
    if role is not None and role not in _ROLES:
        raise ConfigError(f"--role: {role!r} is not {' or '.join(_ROLES)}")
    said = [("ALLOW", words) for words in allow or ()] + [("DENY", words) for words in deny or ()]
    about = [("TOPIC", name) for names in streams or () for name in names.split(",")]
    about += [("GROUP", name) for name in groups or ()] + [("CLUSTER", "")] * cluster
    if bool(said) != bool(about) or not (said or role):
        hint = "for example --allow read --stream events, or --role bridge"
        raise ConfigError("give --allow or --deny, with --stream, --group or --cluster", hint=hint)
    of_role = [("ALLOW", *rule) for rule in _ROLES.get(role or "", ())]
    return [*of_role, *(what + where for what in said for where in about)]


def _acls(who: str, host: str, rules: Iterable[tuple[str, ...]]) -> list[Acl]:
    from tidegate_wire.kafka.acls import CLUSTER, OPERATIONS, Acl, Operation, Permission, ResourceType, parse_pattern

    acls = []
    for permission, operations, kind, pattern in rules:
        resource = ResourceType[kind]
        if "*" in pattern[:-1]:
            raise ConfigError(f"{pattern!r}: * is allowed only at the end of a name")
        matching, name = parse_pattern(CLUSTER if resource is ResourceType.CLUSTER else pattern)
        possible = {one.name.replace("_", ""): one for one in (*OPERATIONS[resource], Operation.ALL)}
        for word in operations.split(","):
            operation = possible.get("".join(filter(str.isalpha, word.upper())))
            if operation is None:
                words = ", ".join(_word(one.name) for one in possible.values())
                raise ConfigError(f"{word!r} is not an operation on a {_word(kind)}", hint=f"use one of: {words}")
            acls.append(Acl(resource, matching, name, _principal(who), host, operation, Permission[permission]))
    return acls


def _word(name: str) -> str:
    return "stream" if name == "TOPIC" else name.lower().replace("_", "-")


def _show(acls: Iterable[Acl]) -> None:
    def row(acl: Acl) -> tuple[str, ...]:
        kind, pattern = _word(acl.resource.name), acl.name + "*" * (acl.pattern.name == "PREFIXED")
        on, name = kind if kind == "cluster" else f"{kind} {pattern}", acl.principal.removeprefix("User:")
        return name, _word(acl.permission.name), _word(acl.operation.name), on, acl.host

    typer.echo(_table([("name", "rule", "operation", "on", "from"), *sorted(set(map(row, acls)))]))


def _table(rows: Iterable[Iterable[str]]) -> str:
    cells = [[printable(cell) for cell in row] for row in rows]
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    return "\n".join("  ".join(map(str.ljust, row, widths)).rstrip() for row in cells)

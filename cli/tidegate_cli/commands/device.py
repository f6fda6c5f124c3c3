"""Implements `tidegate device`, which manages the device accounts and topic ACLs of all sites from one place."""

import json
import sys
from collections.abc import Callable, Coroutine
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from tidegate_admin.fleet.rollout.outcomes import Status
from tidegate_admin.fleet.sites.selection import select_with_accounts
from tidegate_admin.trust.ca.inventory import Inventory
from tidegate_admin.trust.contexts.login import LoginOptions
from tidegate_cli.commands import device_certificates as certificates
from tidegate_cli.commands import passwd, revocation
from tidegate_cli.commands.csv_options import Encoding
from tidegate_cli.commands.failures import say
from tidegate_cli.commands.framework import command_group
from tidegate_cli.commands.notices import show_notices
from tidegate_cli.commands.rollouts import Channel, Wait, cluster_of, finished, sum_up
from tidegate_cli.commands.selection import SelectLabels
from tidegate_cli.commands.terminal import printable
from tidegate_cli.commands.tls_options import Core, find_cluster, with_ca_dir, with_login
from tidegate_runtime.csv_tables import csv_text
from tidegate_wire.errors import ConfigError, RefusedError, UnreachableError
from tidegate_wire.uplink.device_accounts import Account
lazy from tidegate_admin.fleet.accounts.changes import AccountEditor, Changes, Target
lazy from tidegate_admin.fleet.accounts.rollout import AccountRollout, AccountsResult
lazy from tidegate_edge.devices.central_access import CentralUser

HELP = """\b
Examples:
  # Needs an installed gateway with the site plant-7:
  {sudo}tidegate device add plant-7/pump --publish 'sensors/pump/#'
  {sudo}tidegate device list plant-7
  # Needs an installed gateway with the account plant-7/pump:
  {sudo}tidegate device remove plant-7/pump

Manage the MQTT accounts, topic ACLs and certificates of devices. The accounts are kept in the CA's folder, and reach
each edge over its uplink, with password hashes only. A site that is offline gets its changes when it reconnects.
"""

ADD_HELP = """\b
Examples:
  # Needs an installed gateway with the site plant-7:
  {sudo}tidegate device add plant-7/pump
  {sudo}tidegate device add plant-7/panel --password-stdin --subscribe 'sensors/#' --shared
  # Needs an installed gateway and sites with the label region=north:
  {sudo}tidegate device add meter --label region=north --publish 'meters/%u/#'
  # Needs an installed gateway, and its sites' devices in devices.csv:
  {sudo}tidegate device add --from devices.csv

Create an account, and print its generated password. The password can't be shown again. With its first password, a site
stops admitting clients that do not log in. Without --publish and --subscribe, the device may use every topic. The file
has the columns `site` and `device`, and optionally `password`, `publish`, `subscribe` and `deny`. Put a filter that
has a space in "quotes". If a row leaves a device's rights in doubt, no account is changed.

With --label or --all, sites that come later get the account too, if it has --password-stdin or --certificate.
"""

PASSWD_HELP = """\b
Examples:
  # Needs an installed gateway with the account plant-7/pump:
  {sudo}tidegate device passwd plant-7/pump
  # Needs an installed gateway with the account meter at its sites:
  {sudo}tidegate device passwd meter --all --password-stdin

Give an account a new password, and print it if it was generated. The edge disconnects clients that used the old one.

Use this on the server, for accounts from `tidegate device add`. For an account in an edge's own password file, use
`tidegate device password-file` on that edge.
"""

ACL_HELP = """\b
Examples:
  # Needs an installed gateway with the account plant-7/pump:
  {sudo}tidegate device acl plant-7/pump --publish 'sensors/pump/#' --subscribe 'heating/#'
  # Needs an installed gateway, and the account meter at those sites:
  {sudo}tidegate device acl meter --label region=north --all-topics

Replace an account's topic ACL. In a filter, %u stands for the user name and %c for the client id. A device can always
use its own topics for commands and settings.
"""

REMOVE_HELP = """\b
Examples:
  # Needs an installed gateway with the account plant-7/pump:
  {sudo}tidegate device remove plant-7/pump
  # Needs an installed gateway with the account meter at its sites:
  {sudo}tidegate device remove meter --all

Remove an account. The edge disconnects its clients, and still requires a login after the last account is removed.
"""

LIST_HELP = """\b
Examples:
  # Needs an installed gateway:
  {sudo}tidegate device list
  # Needs an installed gateway with the site plant-7:
  {sudo}tidegate device list plant-7 --json

List the accounts in the CA's folder, with their topic ACLs. `tidegate device sync --check` compares them with edges.
"""

SYNC_HELP = """\b
Examples:
  # Needs an installed gateway:
  {sudo}tidegate device sync --check
  # Needs an installed gateway with the site plant-7:
  {sudo}tidegate device sync plant-7

Give the gateway the accounts in the CA's folder, and wait until the sites have them. The gateway keeps sites in sync
by itself, except for one whose accounts may be newer than the folder's. --overwrite replaces those too.
"""

ADOPT_HELP = """\b
Examples:
  # Needs an installed gateway whose site plant-7 is online and has accounts:
  {sudo}tidegate device adopt plant-7

Replace a site's accounts in the CA's folder with those that its edge has, and print the differences. Use it when a
restored or rolled-back server lacks the latest changes. Devices keep their passwords, and removed ones stay out.
"""

WAIT_S: Final = 60.0
_PASSWORD_BYTES_MAX: Final = 65_535
"""The most that an MQTT CONNECT packet can carry."""

_NAME = typer.Argument(
    metavar="SITE/DEVICE", help="The account; only DEVICE with --label or --all.", show_default=False
)
Name = Annotated[str, _NAME]
Sites = Annotated[list[str] | None, typer.Argument(metavar="[SITE]...", help="By default, all.", show_default=False)]
Everywhere = Annotated[bool, typer.Option("--all", help="Select every site.")]
PasswordStdin = Annotated[bool, typer.Option("--password-stdin", help="Read the password from stdin.")]
Publish = Annotated[list[str] | None, typer.Option(metavar="FILTER", help="Allow publishing here; may be repeated.")]
Subscribe = Annotated[list[str] | None, typer.Option(metavar="FILTER", help="Allow receiving these; may be repeated.")]
Deny = Annotated[list[str] | None, typer.Option(metavar="FILTER", help="Forbid these topics; may be repeated.")]
AsJson = Annotated[bool, typer.Option("--json", help="Print one JSON object per line.")]


def make_app() -> typer.Typer:
    """Build the `tidegate device` command group."""
    app = command_group(HELP)
    app.command("add", help=ADD_HELP, short_help="Create an account, and print its password.")(_add)
    app.command("passwd", help=PASSWD_HELP, short_help="Change an account's password.")(_passwd)
    app.command("acl", help=ACL_HELP, short_help="Replace an account's topic ACL.")(_acl)
    app.command("remove", help=REMOVE_HELP, short_help="Remove an account.")(_remove)
    app.command("list", help=LIST_HELP, short_help="List the accounts.")(_list)
    app.command("sync", help=SYNC_HELP, short_help="Bring sites in line with the CA's folder.")(_sync)
    app.command("adopt", help=ADOPT_HELP, short_help="Take over a site's newer accounts.")(_adopt)
    for name, words, summary, command in (
        ("enrol", certificates.ENROL_HELP, "Print the command that gets a device a certificate.", certificates.enrol),
        ("issue", certificates.ISSUE_HELP, "Issue certificates for a list of devices.", certificates.issue),
        ("revoke", revocation.DEVICE_HELP, "Revoke a device's certificates.", revocation.revoke_device),
        ("password-file", passwd.HELP, "Set a password in an edge's own password file.", passwd.passwd),
    ):
        app.command(name, help=words, short_help=summary)(command)
    return app


def _target(name: str, labels: list[str] | None, *, everywhere: bool) -> Target:
    return Target(name, labels or (), everywhere)


def _password(*, from_stdin: bool) -> bytes:
    password = sys.stdin.buffer.readline(_PASSWORD_BYTES_MAX + 2).rstrip(b"\r\n") if from_stdin else b""
    if from_stdin and not 0 < len(password) <= _PASSWORD_BYTES_MAX:
        raise ConfigError(f"--password-stdin: the first line must have 1 to {_PASSWORD_BYTES_MAX:,} bytes")
    return password


def _acl_of(publish: list[str] | None, subscribe: list[str] | None, deny: list[str] | None) -> Account:
    return Account(publish=tuple(publish or ()), subscribe=tuple(subscribe or ()), deny=tuple(deny or ()))


@dataclass(frozen=True, slots=True)
class _Job:
    """The options that tell a command where the accounts and the sites are."""

    directory: Path
    core: str
    login: LoginOptions
    channel: str
    wait_s: float

    def rollout(self) -> AccountRollout:
        return AccountRollout(cluster_of(self.core, self.login, self.channel), self.directory, self.wait_s)

    def change(self, edit: Callable[[AccountEditor], None], *, is_one: bool = False) -> None:
        """Save and send a change. With `is_one`, a generated password is printed alone, and not as CSV."""

        def show(changes: Changes) -> None:
            show_notices(changes.notices)
            if rows := [(*device, password) for device, password in changes.passwords.items()]:
                sys.stdout.write(f"{rows[0][2]}\n" if is_one else csv_text([("site", "device", "password"), *rows]))
                sys.stdout.flush()

        self.report(self.rollout().change(edit, show), say)

    def report(
        self, job: Coroutine[Any, Any, list[AccountsResult]], echo: Callable[[str], None], *, as_json: bool = False
    ) -> None:
        """Run a job, print each site's result, and raise the error that gives the exit code."""
        check = "`tidegate device sync --check`"
        results = finished(job, if_interrupted=f"{check} shows whether the sites have their accounts")
        for result in results:
            line = ": ".join(filter(None, (result.site, result.state, result.reason)))
            echo(json.dumps(asdict(result)) if as_json else printable(line))
            for warning in result.warnings:
                say(f"warning: {result.site}: {printable(warning)}")
        states = [result.state for result in results]
        if len(results) > 1:
            sum_up(states)
        if Status.REFUSED in states or Status.DIFFERS in states:
            raise RefusedError(
                f"not every site has the accounts that are saved in {self.directory}",
                hint="do what the site's line says, or remove the cause and then run `tidegate device sync`",
            )
        if Status.NO_ANSWER in states and self.wait_s:
            raise UnreachableError("not every site has answered yet", hint=f"check later with {check}")


def add_with_site(
    site: str, names: list[str], add_site: Callable[[], str], *, directory: Path, core: str | None, login: LoginOptions
) -> None:
    """Implement `site add --device`. `add_site` returns the join command, and is called once the names are checked."""
    names = [name.removeprefix(f"{site}/") for name in names]  # as `device add` has them
    for name in names:
        if "," in name:
            raise ConfigError(
                f"--device takes one name, but {name[:80]!r} has a comma", hint="repeat it for each device"
            )
        if "/" in name:
            hint = "if the slash is part of its user name, add it with `tidegate device add`"
            raise ConfigError(f"{name[:80]!r} looks like a device of another site than {site}", hint=hint)
        CentralUser.of(name, Account())
    core, login = find_cluster(core, login)
    if core is None:
        raise ConfigError("--device needs the gateway, but no context is current", hint="give --core or --context")
    job = _Job(directory, core, login, "", 0)
    rollout, command = job.rollout(), add_site()

    def edit(editor: AccountEditor) -> None:
        existing = Inventory(directory).accounts(site)
        for name in dict.fromkeys(names):
            if name in existing:
                say(f"note: the account {site}/{name} exists; `tidegate device passwd` gives it a new password")
            else:
                editor.add(_target(f"{site}/{name}", None, everywhere=False), Account())

    def show(changes: Changes) -> None:
        typer.echo(command)
        for device, password in changes.passwords.items():  # as comments, the lines are harmless in a token file
            typer.echo(printable(f"# password of {device.name}: {password}"))
        show_notices(changes.notices)

    async def change() -> list[AccountsResult]:
        """It is no news that a site which has yet to join gets its accounts later."""
        return [one for one in await rollout.change(edit, show) if one.state is not Status.QUEUED]

    job.report(change(), say)


@with_login
@with_ca_dir
def _add(  # one parameter per option
    name: Annotated[str | None, _NAME] = None,
    *,
    file: Annotated[Path | None, typer.Option("--from", metavar="FILE", help="A CSV file of devices.")] = None,
    encoding: Encoding = "UTF-8",
    labels: SelectLabels = None,
    everywhere: Everywhere = False,
    password_stdin: PasswordStdin = False,
    certificate: Annotated[
        bool, typer.Option("--certificate", help="Set no password: the device logs in with a certificate of this name.")
    ] = False,
    publish: Publish = None,
    subscribe: Subscribe = None,
    deny: Deny = None,
    shared: Annotated[
        bool, typer.Option("--shared", help="Let several clients use the account, each with its own client id.")
    ] = False,
    wait: Wait = WAIT_S,
    channel: Channel = "",
    core: Core,
    directory: Path,
    login: LoginOptions,
) -> None:
    target = _target(name or "", labels, everywhere=everywhere)
    if (name is None) == (file is None) or (file is not None and not target.is_one):
        raise ConfigError("give either SITE/DEVICE, or DEVICE with --label or --all, or --from FILE")
    if certificate and password_stdin:
        raise ConfigError("--certificate and --password-stdin exclude each other")
    new, password = replace(_acl_of(publish, subscribe, deny), shared=shared), _password(from_stdin=password_stdin)

    def edit(editor: AccountEditor) -> None:
        if file is None:
            editor.add(target, new, password=password, has_certificate=certificate)
        else:
            editor.add_listed(file, new, password=password, has_certificate=certificate, encoding=encoding)

    _Job(directory, core, login, channel, wait).change(edit, is_one=file is None and target.is_one)


@with_login
@with_ca_dir
def _passwd(  # one parameter per option
    name: Name,
    *,
    labels: SelectLabels = None,
    everywhere: Everywhere = False,
    password_stdin: PasswordStdin = False,
    wait: Wait = WAIT_S,
    channel: Channel = "",
    core: Core,
    directory: Path,
    login: LoginOptions,
) -> None:
    target, password = _target(name, labels, everywhere=everywhere), _password(from_stdin=password_stdin)
    job = _Job(directory, core, login, channel, wait)
    job.change(lambda editor: editor.change_password(target, password=password), is_one=target.is_one)


@with_login
@with_ca_dir
def _acl(  # one parameter per option
    name: Name,
    *,
    labels: SelectLabels = None,
    everywhere: Everywhere = False,
    publish: Publish = None,
    subscribe: Subscribe = None,
    deny: Deny = None,
    all_topics: Annotated[bool, typer.Option("--all-topics", help="Allow every topic that is not denied.")] = False,
    wait: Wait = WAIT_S,
    channel: Channel = "",
    core: Core,
    directory: Path,
    login: LoginOptions,
) -> None:
    if all_topics == bool(publish or subscribe):
        raise ConfigError("give either --publish and --subscribe with the allowed topics, or --all-topics")
    target, acl = _target(name, labels, everywhere=everywhere), _acl_of(publish, subscribe, deny)
    _Job(directory, core, login, channel, wait).change(lambda editor: editor.change_acl(target, acl))


@with_login
@with_ca_dir
def _remove(  # one parameter per option
    name: Name,
    *,
    labels: SelectLabels = None,
    everywhere: Everywhere = False,
    wait: Wait = WAIT_S,
    channel: Channel = "",
    core: Core,
    directory: Path,
    login: LoginOptions,
) -> None:
    target = _target(name, labels, everywhere=everywhere)
    _Job(directory, core, login, channel, wait).change(lambda editor: editor.remove(target))


@with_login
@with_ca_dir
def _sync(  # one parameter per option
    sites: Sites = None,
    *,
    labels: SelectLabels = None,
    check: Annotated[bool, typer.Option("--check", help="Only compare the online sites with the folder.")] = False,
    overwrite: Annotated[
        bool, typer.Option("--overwrite", help="Also replace accounts that may be newer than the folder's.")
    ] = False,
    as_json: AsJson = False,
    wait: Wait = WAIT_S,
    channel: Channel = "",
    core: Core,
    directory: Path,
    login: LoginOptions,
) -> None:
    job = _Job(directory, core, login, channel, wait)
    syncing = job.rollout().sync(sites or (), labels or (), only_compare=check, overwrite=overwrite)
    job.report(syncing, typer.echo, as_json=as_json)


@with_login
@with_ca_dir
def _adopt(  # one parameter per option
    site: Annotated[str, typer.Argument(metavar="SITE", help="The site, which has to be online.", show_default=False)],
    *,
    wait: Wait = WAIT_S,
    channel: Channel = "",
    core: Core,
    directory: Path,
    login: LoginOptions,
) -> None:
    adoption = finished(_Job(directory, core, login, channel, wait).rollout().adopt(site))
    kinds = {"added": adoption.added, "changed": adoption.changed, "removed": adoption.removed}
    for kind, names in (kinds | {"left out, because it was removed here": adoption.left_out}).items():
        for name in names:
            typer.echo(printable(f"{site}/{name}: {kind}"))
    say(f"this server now has the accounts of {site}")


@with_ca_dir
def _list(sites: Sites = None, *, labels: SelectLabels = None, as_json: AsJson = False, directory: Path) -> None:
    inventory = Inventory(directory)
    for site in select_with_accounts(inventory, sites or (), labels or ()):
        for name, account in sorted(inventory.accounts(site).items()):
            login = "password" if account.password_hash else "certificate"
            lists = {"publish": account.publish, "subscribe": account.subscribe, "deny": account.deny}
            if as_json:
                typer.echo(json.dumps({"site": site, "device": name, "login": login, "shared": account.shared} | lists))
                continue
            words = [
                login,
                *(["shared"] if account.shared else []),
                *([] if account.publish or account.subscribe else ["all topics"]),
            ]
            words += [f"{what} {' '.join(map(_shown, filters))}" for what, filters in lists.items() if filters]
            typer.echo(printable(f"{site}/{name}: {', '.join(words)}"))


def _shown(topic_filter: str) -> str:
    return f'"{topic_filter}"' if any(map(str.isspace, topic_filter)) else topic_filter

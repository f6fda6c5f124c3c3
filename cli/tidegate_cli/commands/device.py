"""Implements `tidegate device`, which manages the device accounts and topic ACLs of all sites from one place."""

# ruff: noqa: PLC0415 # `tidegate --help` loads this file, and must not load a Kafka client or the broker
from __future__ import annotations

import csv
import json
import os
import sys
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from tidegate_cli.commands.components import command_group
from tidegate_cli.commands.failures import Debug, extra_required, failures_reported, run_until_stopped, say
from tidegate_cli.commands.selection import SelectLabels
from tidegate_cli.commands.terminal import printable
from tidegate_cli.commands.tls_options import Core, LoginOptions, with_ca_dir, with_login
from tidegate_cli.inventory.folder import Inventory
from tidegate_cli.inventory.labels import Selector, nearest
from tidegate_wire.errors import ConfigError, RefusedError, TidegateError, UnreachableError
from tidegate_wire.uplink.device_accounts import Account

if TYPE_CHECKING:
    from tidegate_cli.inventory.accounts import AccountRollout, Result
    from tidegate_cli.inventory.lists import ListedDevice

HELP = """\b
Examples:
  tidegate device add plant-7/pump --publish 'sensors/pump/#'
  tidegate device list plant-7
  tidegate device remove plant-7/pump

Manage the MQTT accounts and topic ACLs of devices. The accounts are kept in the CA's folder, and reach each edge over
its uplink, with password hashes only. A site that is offline gets its changes when it reconnects.
"""

ADD_HELP = """\b
Examples:
  tidegate device add plant-7/pump
  tidegate device add plant-7/panel --password-stdin --subscribe 'sensors/#' --shared
  tidegate device add meter --label region=north --publish 'meters/%u/#'
  tidegate device add --from devices.csv

Create an account, and print its generated password. The password can't be shown again. With its first password, a site
stops admitting clients that do not log in. Without --publish and --subscribe, the device may use every topic. The file
has the columns `site` and `device`, and optionally `password`, `publish`, `subscribe` and `deny`.
"""

PASSWD_HELP = """\b
Examples:
  tidegate device passwd plant-7/pump
  tidegate device passwd meter --all --password-stdin

Give an account a new password, and print it if it was generated. The edge disconnects clients that used the old one.
"""

ACL_HELP = """\b
Examples:
  tidegate device acl plant-7/pump --publish 'sensors/pump/#' --subscribe 'heating/#'
  tidegate device acl meter --label region=north --all-topics

Replace an account's topic ACL. In a filter, %u stands for the user name and %c for the client id. A device can always
use its own topics for commands and settings.
"""

REMOVE_HELP = """\b
Examples:
  tidegate device remove plant-7/pump
  tidegate device remove meter --all

Remove an account. The edge disconnects its clients, and still requires a login after the last account is removed.
"""

LIST_HELP = """\b
Examples:
  tidegate device list
  tidegate device list plant-7 --json

List the accounts in the CA's folder, with their topic ACLs. `tidegate device sync --check` compares them with edges.
"""

SYNC_HELP = """\b
Examples:
  tidegate device sync --check
  tidegate device sync plant-7

Send sites all their accounts, and remove those that the CA's folder lacks. Run it after you replace or restore an edge,
or when a site was offline for more than 30 days. It is safe to run at any time.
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
Wait = Annotated[float, typer.Option(min=0, max=86_400, help="Seconds to wait for the sites that are online.")]
Channel = Annotated[str, typer.Option(help="The command channel on which the edges accept settings.", metavar="NAME")]
AsJson = Annotated[bool, typer.Option("--json", help="Print one JSON object per line.")]

Key = tuple[str, str]
"""A site and a user name."""


def make_app() -> typer.Typer:
    """Build the `tidegate device` command group."""
    app = command_group(HELP)
    app.command("add", help=ADD_HELP, short_help="Create an account, and print its password.")(_add)
    app.command("passwd", help=PASSWD_HELP, short_help="Change an account's password.")(_passwd)
    app.command("acl", help=ACL_HELP, short_help="Replace an account's topic ACL.")(_acl)
    app.command("remove", help=REMOVE_HELP, short_help="Remove an account.")(_remove)
    app.command("list", help=LIST_HELP, short_help="List the accounts.")(_list)
    app.command("sync", help=SYNC_HELP, short_help="Send sites all their accounts again.")(_sync)
    return app


@dataclass(frozen=True, slots=True)
class _Target:
    """The account that a command names, at one site or at several."""

    name: str
    labels: Sequence[str] | None
    everywhere: bool

    @property
    def is_one(self) -> bool:
        return not (self.labels or self.everywhere)

    def keys(self, rollout: AccountRollout) -> list[Key]:
        sites = _known_sites(rollout)
        site, slash, device = self.name.partition("/")
        if self.is_one != bool(slash) and (self.is_one or site in sites):
            raise ConfigError("name the account either as SITE/DEVICE, or as DEVICE with --label or --all")
        if not self.is_one:
            return [(site, self.name) for site in Selector.parse(self.labels or ()).select(sites)]
        if site not in sites:
            raise ConfigError(
                f"{site!r} is not a known site{nearest(site, sites)}", hint="add it with `tidegate site add SITE`"
            )
        return [(site, device)]

    def existing(self, rollout: AccountRollout) -> dict[Key, Account]:
        """Return the account at each selected site that has it."""
        accounts = {key: rollout.inventory.accounts(key[0]) for key in self.keys(rollout)}
        if found := {key: at_site[key[1]] for key, at_site in accounts.items() if key[1] in at_site}:
            return found
        near = nearest(next(iter(accounts))[1], {name for at_site in accounts.values() for name in at_site})
        raise ConfigError(f"there is no account {self.name!r}{near}", hint="`tidegate device list` shows the accounts")


def _known_sites(rollout: AccountRollout) -> dict[str, Mapping[str, str]]:
    return {site: {} for site in rollout.reports} | rollout.inventory.sites()


class _Passwords:
    """Hashes the password that was given, or generates one for each account."""

    def __init__(self, *, from_stdin: bool, is_one: bool) -> None:
        self._is_one = is_one
        self._generated: dict[Key, str] = {}
        self._given = sys.stdin.buffer.readline(_PASSWORD_BYTES_MAX + 2).rstrip(b"\r\n") if from_stdin else b""
        if from_stdin and not 0 < len(self._given) <= _PASSWORD_BYTES_MAX:
            raise ConfigError(f"--password-stdin: the first line must have 1 to {_PASSWORD_BYTES_MAX:,} bytes")

    def hash_for(self, key: Key, listed: str = "") -> str:
        from tidegate_cli.inventory.accounts import hash_of, new_password

        if not (listed or self._given):
            self._generated[key] = new_password()
        return hash_of(listed.encode() or self._given or self._generated[key].encode())

    def print_generated(self) -> None:
        if self._generated and self._is_one:
            typer.echo(next(iter(self._generated.values())))
        elif self._generated:
            rows = [(*key, password) for key, password in self._generated.items()]
            csv.writer(sys.stdout, lineterminator="\n").writerows([("site", "device", "password"), *rows])
        sys.stdout.flush()


@dataclass(frozen=True, slots=True)
class _Job:
    """Where a command finds the accounts and the sites."""

    directory: Path
    core: str
    login: LoginOptions
    channel: str
    wait_s: float

    def run(self, send: Callable[[AccountRollout], Awaitable[None]]) -> list[Result]:
        """Call `send` while the folder is locked, so that edges get changes in the order in which they were saved."""
        with extra_required("device", "sdk"):
            from tidegate import Gateway
            from tidegate_cli.inventory.accounts import AccountRollout

        async def roll_out() -> list[Result]:
            inventory, context = Inventory(self.directory), self.login.context
            ca_dir = None if context is None or self.login.context_name else context.ca_dir
            if context and ca_dir and os.access(ca_dir, os.F_OK) and not ca_dir.samefile(self.directory):
                raise ConfigError(
                    f"the folder is {self.directory}, but the cluster of the context {context.name} has {ca_dir}",
                    hint=f"give --dir {ca_dir}, or name the cluster that you mean with --context",
                )
            async with Gateway(self.core, channel=self.channel, login=self.login.resolve()) as gateway:
                rollout = AccountRollout(gateway, inventory, await gateway.status_reports())
                with inventory.locked():
                    await send(rollout)
                return await rollout.results(self.wait_s)

        if (results := run_until_stopped(roll_out())) is None:
            say("interrupted; `tidegate device sync --check` shows whether the sites have their accounts")
            raise KeyboardInterrupt
        return results

    def change(
        self, edit: Callable[[AccountRollout], Mapping[Key, Account | None]], passwords: _Passwords | None = None
    ) -> None:
        """Save and send the accounts that `edit` returns, and report the result."""

        async def send(rollout: AccountRollout) -> None:
            changes: defaultdict[str, dict[str, Account | None]] = defaultdict(dict)
            for (site, name), account in edit(rollout).items():
                changes[site][name] = account
            rollout.save(changes)
            if passwords is not None:
                passwords.print_generated()
            try:
                await rollout.change(changes)
            except TidegateError as error:
                error.hint = f"the change is saved in {self.directory}; send it with `tidegate device sync`"
                raise

        self.report(self.run(send), say)

    def report(self, results: Sequence[Result], echo: Callable[[str], None], *, as_json: bool = False) -> None:
        """Print each site's result, and raise the error that gives the exit code."""
        from tidegate_cli.inventory.accounts import State

        for result in results:
            line = ": ".join(filter(None, (result.site, result.state, result.reason)))
            echo(json.dumps(asdict(result)) if as_json else printable(line))
            for warning in result.warnings:
                say(f"warning: {result.site}: {printable(warning)}")
        states = Counter(result.state for result in results)
        if len(results) > 1:
            say(", ".join(f"{state}: {count}" for state, count in states.items()))
        if states[State.REFUSED] or states[State.DIFFERS]:
            raise RefusedError(
                f"not every site has the accounts that are saved in {self.directory}",
                hint="remove the cause, then run `tidegate device sync`",
            )
        if states[State.NO_ANSWER] and self.wait_s:
            raise UnreachableError(
                "not every site has answered yet", hint="check later with `tidegate device sync --check`"
            )


@with_login
@with_ca_dir
def _add(  # one parameter per option
    name: Annotated[str | None, _NAME] = None,
    *,
    file: Annotated[Path | None, typer.Option("--from", metavar="FILE", help="A CSV file of devices.")] = None,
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
    debug: Debug = False,
) -> None:
    target = _Target(name or "", labels, everywhere)
    new = Account(publish=(*(publish or ()),), subscribe=(*(subscribe or ()),), deny=(*(deny or ()),), shared=shared)

    def add_named(rollout: AccountRollout) -> dict[Key, Account]:
        keys = target.keys(rollout)
        if not (missing := [key for key in keys if key[1] not in rollout.inventory.accounts(key[0])]):
            raise ConfigError(
                f"the account {name} already exists",
                hint="change it with `tidegate device passwd` or `tidegate device acl`",
            )
        if len(missing) < len(keys):
            say(f"{len(keys) - len(missing)} of {len(keys)} sites already have this account, and keep it unchanged")
        return {key: new if certificate else replace(new, password_hash=passwords.hash_for(key)) for key in missing}

    def add_listed(rollout: AccountRollout) -> dict[Key, Account]:
        from tidegate_cli.inventory.accounts import check_account
        from tidegate_cli.inventory.lists import read_devices

        def with_acl(account: Account, row: ListedDevice) -> Account:
            names = ("publish", "subscribe", "deny")
            lists = (row.filters.get(name, getattr(account, name)) for name in names)
            return Account(
                password_hash=account.password_hash, shared=account.shared, **dict(zip(names, lists, strict=True))
            )

        assert file is not None
        rows = read_devices(
            file,
            [*_known_sites(rollout)],
            lambda device, row: check_account(device, with_acl(new, row)),
            hint="no account was changed",
            warn=lambda text: say(f"warning: {text}"),
        )
        saved = {site: rollout.inventory.accounts(site) for site in {site for site, _ in rows}}
        accounts = {}
        for key, row in rows.items():
            old = saved[key[0]].get(key[1])
            accounts[key] = with_acl(old or new, row)
            is_current = old is not None and (not row.password or _has_password(old, row.password))
            if not is_current and (row.password or not certificate):
                accounts[key] = replace(accounts[key], password_hash=passwords.hash_for(key, row.password))
        return accounts

    with failures_reported(debug=debug):
        if (name is None) == (file is None) or (file is not None and not target.is_one):
            raise ConfigError("give either SITE/DEVICE, or DEVICE with --label or --all, or --from FILE")
        if certificate and password_stdin:
            raise ConfigError("--certificate and --password-stdin exclude each other")
        passwords = _Passwords(from_stdin=password_stdin, is_one=file is None and target.is_one)
        _Job(directory, core, login, channel, wait).change(add_named if file is None else add_listed, passwords)


def _has_password(account: Account, password: str) -> bool:
    from tidegate_broker.password_file import PasswordHash

    return bool(account.password_hash) and PasswordHash.parse(account.password_hash).matches(password.encode())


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
    debug: Debug = False,
) -> None:
    def edit(rollout: AccountRollout) -> dict[Key, Account]:
        return {
            key: replace(one, password_hash=passwords.hash_for(key)) for key, one in target.existing(rollout).items()
        }

    with failures_reported(debug=debug):
        target = _Target(name, labels, everywhere)
        passwords = _Passwords(from_stdin=password_stdin, is_one=target.is_one)
        _Job(directory, core, login, channel, wait).change(edit, passwords)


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
    debug: Debug = False,
) -> None:
    def edit(rollout: AccountRollout) -> dict[Key, Account]:
        return {
            key: replace(one, publish=(*(publish or ()),), subscribe=(*(subscribe or ()),), deny=(*(deny or ()),))
            for key, one in _Target(name, labels, everywhere).existing(rollout).items()
        }

    with failures_reported(debug=debug):
        if all_topics == bool(publish or subscribe):
            raise ConfigError("give either --publish and --subscribe with the allowed topics, or --all-topics")
        _Job(directory, core, login, channel, wait).change(edit)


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
    debug: Debug = False,
) -> None:
    def edit(rollout: AccountRollout) -> dict[Key, None]:
        accounts = _Target(name, labels, everywhere).existing(rollout)
        if not all(account.password_hash for account in accounts.values()):
            say("warning: the device's certificate stays valid, without this ACL; see `tidegate site revoke`")
        return dict.fromkeys(accounts)

    with failures_reported(debug=debug):
        _Job(directory, core, login, channel, wait).change(edit)


@with_login
@with_ca_dir
def _sync(  # one parameter per option
    sites: Sites = None,
    *,
    labels: SelectLabels = None,
    check: Annotated[bool, typer.Option("--check", help="Only compare the online sites with the folder.")] = False,
    as_json: AsJson = False,
    wait: Wait = WAIT_S,
    channel: Channel = "",
    core: Core,
    directory: Path,
    login: LoginOptions,
    debug: Debug = False,
) -> None:
    async def send(rollout: AccountRollout) -> None:
        if not (chosen := _with_accounts(rollout.inventory, sites, labels)):
            raise ConfigError(f"no selected site has accounts in {directory}", hint="see `tidegate device add`")
        await (rollout.ask(chosen, max(wait, WAIT_S)) if check else rollout.sync(chosen))

    with failures_reported(debug=debug):
        job = _Job(directory, core, login, channel, wait)
        job.report(job.run(send), typer.echo, as_json=as_json)


@with_ca_dir
def _list(
    sites: Sites = None, *, labels: SelectLabels = None, as_json: AsJson = False, directory: Path, debug: Debug = False
) -> None:
    with failures_reported(debug=debug, prints_data=True):
        inventory = Inventory(directory)
        for site in _with_accounts(inventory, sites, labels):
            for name, account in sorted(inventory.accounts(site).items()):
                login = "password" if account.password_hash else "certificate"
                lists = {"publish": account.publish, "subscribe": account.subscribe, "deny": account.deny}
                if as_json:
                    typer.echo(
                        json.dumps({"site": site, "device": name, "login": login, "shared": account.shared} | lists)
                    )
                    continue
                words = [
                    login,
                    *["shared"] * account.shared,
                    *["all topics"] * (not account.publish + account.subscribe),
                ]
                words += [f"{what} {' '.join(filters)}" for what, filters in lists.items() if filters]
                typer.echo(printable(f"{site}/{name}: {', '.join(words)}"))


def _with_accounts(inventory: Inventory, sites: Sequence[str] | None, labels: Sequence[str] | None) -> list[str]:
    """Return the selected sites that have accounts."""
    known = inventory.sites()
    if unknown := set(sites or ()) - known.keys():
        raise ConfigError(f"{inventory.directory} has no site {min(unknown)!r}{nearest(min(unknown), known)}")
    chosen = set(Selector.parse(labels).select(known) if labels else known) & set(sites or known)
    return [site for site in inventory.sites_with_accounts() if site in chosen]

"""Works out changes to the device accounts, and saves them in the CA's folder."""

import secrets
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import cache, partial
from pathlib import Path
from typing import Final, NamedTuple

from tidegate_admin.fleet.accounts.password_file import salted_hash
from tidegate_admin.fleet.sites.discovery import expected_labels
from tidegate_admin.fleet.sites.labels import nearest
from tidegate_admin.fleet.sites.lists import read_devices
from tidegate_admin.fleet.sites.selection import scope_of, select_sites
from tidegate_admin.notices import Notice
from tidegate_admin.trust.ca.inventory import Inventory
from tidegate_broker.password_file import PasswordHash
from tidegate_edge.devices.central_access import CentralUser
from tidegate_runtime.desired.declarations import AccountRule, Action
from tidegate_wire.errors import ConfigError
from tidegate_wire.uplink.device_accounts import Account, check_site_limits, digest_of, encode_entry

_PASSWORD_ALPHABET: Final = "abcdefghijkmnpqrstuvwxyzABCDEFGHJKLMNPQRSTUVWXYZ23456789"
"""It needs no quoting in a shell or a spreadsheet, and has no characters that look alike."""
_PASSWORD_LENGTH: Final = 20
"""That makes 116 bits."""


class Device(NamedTuple):
    """An account's site and user name."""

    site: str
    name: str


class Target(NamedTuple):
    """An account at one site, written as SITE/DEVICE, or an account DEVICE at several sites."""

    name: str
    labels: Sequence[str] = ()
    everywhere: bool = False

    @property
    def is_one(self) -> bool:
        """Whether the name includes the site."""
        return not (self.labels or self.everywhere)


@dataclass(slots=True)
class Changes:
    """The changes of one command."""

    accounts: defaultdict[str, dict[str, Account | None]] = field(default_factory=lambda: defaultdict(dict))
    """By site and user name. None removes an account."""
    digests: dict[str, str] = field(default_factory=dict)
    """The digest that each site's accounts had before."""
    passwords: dict[Device, str] = field(default_factory=dict)
    """The generated passwords. Nothing else keeps them."""
    notices: list[Notice] = field(default_factory=list)


class AccountEditor:
    """Collects changes until `save`. Hold the inventory's lock meanwhile. All methods raise `ConfigError`.

    A method generates a password for each account, unless it is given a `password`. A change for all sites or for a
    label also becomes a rule for the sites that come later.
    """

    def __init__(self, inventory: Inventory, reported: Iterable[str] = ()) -> None:
        """`reported` names the sites that have reported to the cluster."""
        self._inventory, self._sites = inventory, inventory.sites(reported)
        self._saved = cache(inventory.accounts)
        self._changes = Changes()
        self._rule: AccountRule | None = None
        self._unhashed: dict[Device, Callable[[], str]] = {}
        """Hashing takes long, so `save` does it after all checks have passed."""

    def add(self, target: Target, new: Account, *, password: bytes = b"", has_certificate: bool = False) -> None:
        """Create the account at each selected site that lacks it. With `has_certificate`, it gets no password.

        If all of them have it, the command still counts for later sites, unless a rule already gives it to those.
        """
        devices = self._devices(target)
        missing = [device for device in devices if device.name not in self._saved(device.site)]
        if devices and not missing and (target.is_one or self._inventory.shares(target.name, scope_of(target.labels))):
            raise ConfigError(
                f"the account {target.name} already exists",
                hint="change it with `tidegate device passwd` or `tidegate device acl`",
            )
        if kept := len(devices) - len(missing):
            text = f"{kept} of {len(devices)} sites already have this account, and keep it unchanged"
            self._changes.notices.append(Notice("note", text))
        shared = self._share(target, "add", new, password, needs_password=not has_certificate)
        for device in missing:
            self._set(device, shared or (new if has_certificate else self._with_password(device, new, password)))

    def add_listed(
        self, file: Path, new: Account, *, password: bytes = b"", has_certificate: bool = False, encoding: str = "UTF-8"
    ) -> None:
        """Create or update the accounts of a CSV file. Only a password in the file changes an existing one."""
        rows, notices = read_devices(
            file,
            [*self._sites],
            lambda name, row: CentralUser.of(name, row.applied_to(self._saved(row.site).get(name, new))),
            hint="no account was changed",
            encoding=encoding,
        )
        self._changes.notices += notices
        unlimited = []
        for (site, name), row in rows.items():
            device, old = Device(site, name), self._saved(site).get(name)
            account = row.applied_to(old or new)
            if row.password or not (old or has_certificate):
                account = self._with_password(device, account, row.password.encode() or password, old)
            self._set(device, account)
            if row.filters.keys() - {"deny"} and not account.publish + account.subscribe:
                unlimited.append(f"{site}/{name}")
        if unlimited:
            self._warn(f"rows without a filter allow every topic: {unlimited[0]} and {len(unlimited) - 1} more")

    def change_password(self, target: Target, *, password: bytes = b"") -> None:
        """Give the account a new password at each selected site that has it."""
        shared = self._share(target, "passwd", Account(), password, needs_password=True)
        for device, account in self._existing(target).items():
            new = shared and replace(account, password_hash=shared.password_hash)
            self._set(device, new or self._with_password(device, account, password))

    def change_acl(self, target: Target, acl: Account) -> None:
        """Give the account the topic filters of `acl` at each selected site that has it."""
        self._share(target, "acl", acl)
        for device, account in self._existing(target).items():
            self._set(device, replace(account, publish=acl.publish, subscribe=acl.subscribe, deny=acl.deny))

    def remove(self, target: Target) -> None:
        """Remove the account at each selected site that has it."""
        self._share(target, "remove", Account())
        if lacking := [one for one in self._devices(target) if target.is_one and self._lacks_password(one)]:
            self._set(lacking[0], None)
            return
        accounts = self._existing(target)
        if not all(account.password_hash for account in accounts.values()):
            self._warn("the device's certificate stays valid, without this ACL; see `tidegate device revoke`")
        for device in accounts:
            self._set(device, None)

    def sites_with_changed_accounts(self) -> list[str]:
        """Return the sites that would be sent an account which the folder has already."""
        changes = self._changes.accounts.items()
        return [site for site, some in changes if any(one and name in self._saved(site) for name, one in some.items())]

    def save(self, rule_id: str = "", channel: str = "", digest_at: Callable[[str], str] = lambda _site: "") -> Changes:
        """Store the changes in the folder. If an edge would refuse one of them, nothing is stored.

        `digest_at(site)` returns the digest that the site's edge is known to have.
        """
        desired = {}
        if self._rule is not None:
            CentralUser.of(self._rule.name, self._rule.account)
        for site, changed in self._changes.accounts.items():
            desired[site] = {name: one for name, one in {**self._saved(site), **changed}.items() if one}
            check_site_limits(site, [encode_entry(name, one) for name, one in desired[site].items()])
            for name in changed.keys() & desired[site].keys():
                CentralUser.of(name, desired[site][name])
        for (site, name), make_hash in self._unhashed.items():
            account = replace(desired[site][name], password_hash=make_hash())
            desired[site][name] = self._changes.accounts[site][name] = account
        for site, accounts in desired.items():
            removed = self._changes.accounts[site].keys() - accounts.keys()
            declined = removed if self._rule is None and self._inventory.has_rule_for(removed) else ()
            self._changes.digests[site] = digest_of(self._saved(site))
            self._inventory.save_accounts(site, accounts, had=digest_at(site), declined=declined)
        if self._rule is not None:
            self._inventory.save_declaration(replace(self._rule, id=rule_id, channel=channel))
        return self._changes

    def _devices(self, target: Target) -> list[Device]:
        site, slash, name = target.name.partition("/")
        if target.is_one != bool(slash) and (target.is_one or site in self._sites):
            raise ConfigError("name the account either as SITE/DEVICE, or as DEVICE with --label or --all")
        if target.is_one:
            return [Device(one, name) for one in select_sites(self._sites, [site])]
        expected = expected_labels(self._inventory.directory)
        if not (sites := select_sites(self._sites, labels=target.labels, expected=expected)) and not expected:
            raise ConfigError("there is no site yet", hint="add one with `tidegate site add SITE`")
        return [Device(one, target.name) for one in sites]

    def _share(
        self, target: Target, action: Action, account: Account, password: bytes = b"", *, needs_password: bool = False
    ) -> Account | None:
        """Make a change for several sites a rule, and return the account if it is the same at all of them."""
        if target.is_one:
            return None
        if needs_password and password:
            account = replace(account, password_hash=str(salted_hash(password)))
        is_own = needs_password and not password
        scope = scope_of(target.labels)
        self._rule = AccountRule(
            id="", scope=scope, name=target.name, action=action, account=account, has_own_passwords=is_own
        )
        return None if is_own else account

    def _lacks_password(self, device: Device) -> bool:
        return device.name in self._inventory.lacking_passwords(device.site)

    def _existing(self, target: Target) -> dict[Device, Account]:
        devices = self._devices(target)
        if found := {one: self._saved(one.site)[one.name] for one in devices if one.name in self._saved(one.site)}:
            return found
        if not target.is_one and self._inventory.has_rule_for([target.name]):
            return {}
        near = nearest(
            devices[0].name if devices else target.name, {name for one in devices for name in self._saved(one.site)}
        )
        raise ConfigError(
            f"there is no account {target.name!r}{near}", hint="`tidegate device list` shows the accounts"
        )

    def _with_password(self, device: Device, account: Account, password: bytes, old: Account | None = None) -> Account:
        """Return the account with a placeholder for the hash. `old` keeps its hash if it has this password."""
        if not password:
            generated = "".join(secrets.choice(_PASSWORD_ALPHABET) for _ in range(_PASSWORD_LENGTH))
            self._changes.passwords[device], password = generated, generated.encode()
        self._unhashed[device] = partial(_hash_of, password, old.password_hash if old else "")
        return replace(account, password_hash=_placeholder_hash())

    def _set(self, device: Device, account: Account | None) -> None:
        self._changes.accounts[device.site][device.name] = account

    def _warn(self, text: str) -> None:
        self._changes.notices.append(Notice("warning", text))


@cache
def _placeholder_hash() -> str:
    """Return a hash of the usual length."""
    return str(salted_hash(secrets.token_bytes()))


def _hash_of(password: bytes, old_hash: str) -> str:
    return old_hash if old_hash and PasswordHash.parse(old_hash).matches(password) else str(salted_hash(password))

"""Defines the records of `tidegate.desired`: what operators have declared, and what the CA's folder has for a site."""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar, Final, Literal, Self

from tidegate_runtime.desired.account_history import AccountHistory
from tidegate_runtime.desired.records import Subject, encode, split
from tidegate_runtime.desired.scope import Labels, Match, Scope
from tidegate_wire.uplink.desired_config import HOLD_S, TRIAL_S, Document
from tidegate_wire.uplink.device_accounts import Account

Action = Literal["add", "passwd", "acl", "remove"]

ID: Final = re.compile(r"d\d{13}[0-9a-f]{4}")
"""A declaration's id is its time in ms and a random part, so the later of two has the greater id."""
ALL_AT_ONCE: Final = 1_000_000
"""The size of a wave that has no limit."""


def id_at(time_ms: int, chance: int = 0) -> str:
    """Return an id of this time."""
    return f"d{time_ms:013d}{chance % 0x10000:04x}"


def time_of(declaration_id: str) -> int:
    """Return the time in an id, or 0 if the text does not begin with one."""
    return int(declaration_id[1:14]) if ID.match(declaration_id) else 0


@dataclass(frozen=True, slots=True)
class Waves:
    """How a change goes through the sites."""

    at_once: int
    wait_s: float
    """A site that has not finished after this long counts as failed, until it does."""
    failures_max: int = 0
    starts_with_one: bool = False
    """Whether the waves stay small until a site has passed its trial with readings."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Declaration:
    """What one command has declared. For each site and subject, the latest one whose scope has the site counts."""

    subject: ClassVar[Subject]

    id: str
    scope: Scope
    waves: Waves | None = None
    """Without waves, all sites get the change at once, and a failure stops nothing."""
    channel: str = ""

    def records(self) -> dict[str, bytes]:
        """Return the declaration's records by key."""
        return split(f"{self.subject}/{self.id}", encode(self))

    def supersedes(self, earlier: Declaration) -> bool:
        """Whether the earlier declaration, which has the same subject, can never count again."""
        return self.scope.includes(earlier.scope)


@dataclass(frozen=True, slots=True)
class Layer:
    """One table of a fleet file."""

    settings: Mapping[str, Any] = field(default_factory=dict)
    devices: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    match: Match = field(default_factory=Match)


@dataclass(frozen=True, slots=True, kw_only=True)
class Previous:
    """What a `config apply` has replaced."""

    documents: tuple[Layer, ...] = ()
    """What the selected sites ran with. Each is a whole document, and its patterns are the names of its sites."""
    layers: tuple[Layer, ...] = ()
    sites: Mapping[str, Layer] = field(default_factory=dict)
    """The last fleet file that has worked, for all other sites."""

    def document(self, site: str) -> Document | None:
        """Return what a site ran with, if that was known."""
        found = next((one for one in self.documents if site in one.match.patterns), None)
        return Document(settings=found.settings, devices=found.devices) if found else None


@dataclass(frozen=True, slots=True, kw_only=True)
class DeclaredSettings(Declaration):
    """A fleet file, as `tidegate config apply` has applied it."""

    subject = Subject.SETTINGS

    revision: int
    """It is above the version of every document that was known at the time."""
    layers: tuple[Layer, ...] = ()
    """`[all]`, and then the groups. A later layer overrides an earlier one, and a site's own overrides them all."""
    sites: Mapping[str, Layer] = field(default_factory=dict)
    hold_s: float = HOLD_S
    trial_s: float = TRIAL_S
    may_stop_readings: bool = True
    """The default is for the declarations of version 0.4.0, whose filters must still reach new sites."""
    meant_forwards: frozenset[str] = frozenset()
    """The values of `forward`, as text, that an earlier declaration for these sites has allowed to stop readings."""
    previous: Previous | None = None
    undoes: str = ""
    """For `config rollback --site`, the declaration that may still count for other sites."""

    @classmethod
    def of_documents(cls, declaration_id: str, revision: int, documents: Mapping[str, Document]) -> Self:
        """Return the declaration that gives each of these sites its document."""
        sites = {site: Layer(one.settings, one.devices) for site, one in documents.items()}
        return cls(id=declaration_id, scope=Scope(frozenset(sites)), revision=revision, sites=sites)

    def document(self, site: str, labels: Labels, version: int) -> Document:
        """Return a site's document. Raises `UplinkMessageError` if it is too large."""
        settings: dict[str, Any] = {}
        devices: dict[str, dict[str, Any]] = {}
        for layer in (*self.layers, self.sites.get(site)):
            if layer is not None and layer.match.has(site, labels):
                settings |= layer.settings
                for device, values in layer.devices.items():
                    devices.setdefault(device, {}).update(values)
        return Document(version=version, settings=settings, devices=devices, hold_s=self.hold_s, trial_s=self.trial_s)


@dataclass(frozen=True, slots=True, kw_only=True)
class DeclaredVersion(Declaration):
    """A run of `tidegate site upgrade`."""

    subject = Subject.VERSION

    version: str = ""
    """It is empty for a cancellation, after which each site stays at the version that it has."""
    metered: bool = False
    replaces: frozenset[str] = frozenset()
    """The versions that the selected sites ran at the time. A site is not downgraded from any other."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AccountRule(Declaration):
    """A `tidegate device` command for all sites or for a label. A later site gets what these commands add up to."""

    subject = Subject.ACCOUNTS

    name: str
    action: Action
    account: Account = field(default_factory=Account)
    has_own_passwords: bool = False
    """The command has generated a password for each site, so there is none for a later site."""

    def supersedes(self, earlier: Declaration) -> bool:
        """An addition changes no account that exists, so it supersedes nothing."""
        if not isinstance(earlier, AccountRule) or earlier.name != self.name or self.action == "add":
            return False
        return self.action in ("remove", earlier.action) and self.scope.includes(earlier.scope)


def shared_accounts(rules: Iterable[AccountRule], site: str, labels: Labels) -> tuple[dict[str, Account], list[str]]:
    """Return the accounts that the rules give a site, and the names of those for which it lacks a password."""
    accounts: dict[str, Account] = {}
    lacking: dict[str, bool] = {}
    for rule in rules:
        name, new = rule.name, rule.account
        if not rule.scope.has(site, labels) or (rule.action == "add") == (name in accounts):
            continue
        if rule.action == "add":
            accounts[name], lacking[name] = new, rule.has_own_passwords
        elif rule.action == "passwd":
            accounts[name] = replace(accounts[name], password_hash=new.password_hash)
            lacking[name] = rule.has_own_passwords
        elif rule.action == "acl":
            accounts[name] = replace(accounts[name], publish=new.publish, subscribe=new.subscribe, deny=new.deny)
        else:
            del accounts[name], lacking[name]
    usable = {name: account for name, account in accounts.items() if not lacking[name]}
    return usable, sorted(accounts.keys() - usable.keys())


@dataclass(frozen=True, slots=True, kw_only=True)
class SiteLabels:
    """A site's labels. A site without this record has those of the token with which it joined."""

    labels: Labels = field(default_factory=dict)
    changed_ms: int = 0
    removed_ms: int = 0
    """When a site of this name was last removed. Earlier declarations no longer name it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SiteAccounts:
    """Describes a site's accounts, whose pages are in `tidegate.desired.accounts`. They include the shared ones."""

    history: AccountHistory
    stamp_ms: int
    """When they were published."""
    pages: int
    change_pages: int = 0
    change_from: str = ""
    """The last change alone, and the digest to which it applies."""
    overwrite_ms: int = 0
    """When the operator last chose these accounts over whatever the site had."""
    replaced_ms: int = 0
    """When `site replace` last prepared the site for a new edge."""
    lacking: tuple[str, ...] = ()
    """The shared accounts for which the site has no password."""
    channel: str = ""

    @property
    def target(self) -> str:
        """Identifies this publication."""
        return f"{self.history.digest}@{self.stamp_ms}"

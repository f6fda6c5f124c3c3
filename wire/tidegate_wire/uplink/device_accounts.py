"""Encodes and decodes a site's centrally managed device accounts, which travel as commands to the edge itself. No I/O.

Each command states the desired accounts for some user names, so it can be repeated and needs no earlier one. The edge
answers with a digest of all its accounts. A command without a payload only asks for that answer, and one
with `export_from` also for a page of the accounts.
"""

import hashlib
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, Self

from tidegate_wire.errors import ConfigError
from tidegate_wire.uplink.commands import PAGE_BYTES
from tidegate_wire.uplink.json_fields import UplinkMessageError, from_json, get, get_optional, strings, to_json

ACCOUNTS_HANDLER: Final = "accounts"
"""The `topic` of such a command."""
ACCOUNTS_MAX: Final = 20_000
"""The most accounts of one site."""
ACCOUNT_BYTES_MAX: Final = PAGE_BYTES
"""The largest account, which leaves room for a few hundred topic filters."""
SITE_BYTES_MAX: Final = 16 * 1024 * 1024 - 64
"""The JSON of all accounts of one site. With its other fields, an edge's file then has about 16 MiB."""

_FILTER_LISTS: Final = ("publish", "subscribe", "deny")
_FIELDS: Final = ("password_hash", *_FILTER_LISTS, "shared")


@dataclass(frozen=True, slots=True, kw_only=True)
class Account:
    """One device's login and topic ACL. Without `publish` and `subscribe`, it may use every topic outside `deny`."""

    password_hash: str = ""
    """In the format of mosquitto's password file. It is empty for a device that logs in with a certificate."""
    publish: tuple[str, ...] = ()
    subscribe: tuple[str, ...] = ()
    deny: tuple[str, ...] = ()
    shared: bool = False
    """Whether several clients use the account, each with its own client id. Otherwise the user name is the id."""

    def to_fields(self) -> dict[str, Any]:
        """Return the fields that are not empty, for JSON."""
        return {name: value for name in _FIELDS if (value := getattr(self, name))}

    @classmethod
    def from_fields(cls, given: Any) -> Self:
        """The reverse of `to_fields`. An unknown field is an error, because it may be meant to restrict the device.

        Raises:
            UplinkMessageError: the fields are not those of an account.
        """
        password_hash = get(given, "password_hash", str, "")
        _refuse_unknown(given, _FIELDS)
        filters = {name: tuple(strings(get(given, name, list, []), name)) for name in _FILTER_LISTS}
        return cls(password_hash=password_hash, shared=get(given, "shared", bool, False), **filters)


def accounts_to_fields(accounts: Mapping[str, Account]) -> dict[str, Any]:
    """Return accounts for JSON, sorted by user name."""
    return {name: accounts[name].to_fields() for name in sorted(accounts)}


def accounts_from_fields(given: Mapping[str, Any]) -> dict[str, Account]:
    """The reverse of `accounts_to_fields`.

    Raises:
        UplinkMessageError: an entry is not an account.
    """
    return {name: Account.from_fields(given[name]) for name in strings(list(given), "accounts")}


def digest_of(accounts: Mapping[str, Account]) -> str:
    """Return a short text that is equal for equal accounts."""
    return digest_of_json(to_json(accounts_to_fields(accounts)))


def digest_of_json(accounts_json: bytes) -> str:
    """Return the digest of accounts that are already encoded."""
    return hashlib.sha256(accounts_json).hexdigest()[:32]


def encode_entry(name: str, account: Account) -> bytes:
    """Return `"name":{...}`, which is one account's part of the JSON of all accounts."""
    return to_json({name: account.to_fields()})[1:-1]


def check_site_limits(site: str, entries: Collection[bytes]) -> None:
    """Raise `ConfigError` if a site can't have all these accounts, which `encode_entry` has encoded."""
    if len(entries) > ACCOUNTS_MAX:
        raise ConfigError(f"{site} would have more than {ACCOUNTS_MAX:,} accounts", hint="divide them among more sites")
    if sum(map(len, entries)) + len(entries) > SITE_BYTES_MAX:
        raise ConfigError(f"the accounts of {site} would have more than 16 MiB", hint="use wildcards in topic filters")


@dataclass(frozen=True, slots=True, kw_only=True)
class AccountUpdate:
    """The payload of one command."""

    accounts: Mapping[str, Account] = field(default_factory=dict)
    remove: tuple[str, ...] = ()
    complete_from: str | None = None
    """If set, the edge also removes every other account from this user name on, in the order of code points."""
    complete_before: str | None = None
    """Where that range of names ends. None means that it has no end."""
    export_from: str | None = None
    """If set, the edge changes nothing, and answers with a page of its accounts from this user name on."""

    @classmethod
    def pages(cls, accounts: Mapping[str, Account], *, complete: bool) -> Iterator[Self]:
        """Split accounts into updates that fit a slow link. With `complete`, they also remove all other accounts."""
        page: dict[str, Account] = {}
        first, size_bytes = "" if complete else None, 0
        for name in sorted(accounts):
            account_bytes = len(to_json({name: accounts[name].to_fields()}))
            if page and size_bytes + account_bytes > PAGE_BYTES:
                before = name if complete else None
                yield cls(accounts=page, complete_from=first, complete_before=before)
                page, first, size_bytes = {}, before, 0
            page[name] = accounts[name]
            size_bytes += account_bytes
        yield cls(accounts=page, complete_from=first)

    def applied_to(self, accounts: Mapping[str, Account]) -> dict[str, Account]:
        """Return the accounts after this update."""
        return self.without_removed(accounts) | dict(self.accounts)

    def without_removed[T](self, accounts: Mapping[str, T]) -> dict[str, T]:
        """Return a copy without the accounts that this update removes."""
        kept, first, before = dict(accounts), self.complete_from, self.complete_before
        covered = [] if first is None else [one for one in kept if first <= one and (before is None or one < before)]
        for name in (*self.remove, *covered):
            kept.pop(name, None)
        return kept

    def encode(self) -> bytes:
        """Return the JSON payload."""
        rest = {"remove": self.remove or None, "from": self.complete_from, "before": self.complete_before}
        rest["export_from"] = self.export_from
        given = {name: value for name, value in rest.items() if value is not None}
        return to_json({"accounts": accounts_to_fields(self.accounts)} | given)

    @classmethod
    def decode(cls, payload: bytes) -> Self:
        """Read a payload.

        Raises:
            UplinkMessageError: it is not such an update.
        """
        given = from_json(payload, "accounts")
        _refuse_unknown(given, ("accounts", "remove", "from", "before", "export_from"))
        return cls(
            accounts=accounts_from_fields(get(given, "accounts", dict, {})),
            remove=tuple(strings(get(given, "remove", list, []), "remove")),
            complete_from=get_optional(given, "from", str),
            complete_before=get_optional(given, "before", str),
            export_from=get_optional(given, "export_from", str),
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class AccountReport:
    """An edge's answer, which describes the accounts that it now has."""

    digest: str
    count: int
    notes: tuple[str, ...] = ()
    """What the operator should know, such as an account that the site's own password file overrides."""
    changed_ms: int = 0
    """The time of the command that last changed the accounts, or 0 if that is not known."""
    is_timed: bool = True
    """False for the answer of an edge up to 0.3.0, which has no `changed_ms`."""
    exported: Mapping[str, Account] = field(default_factory=dict)
    """The answer to `export_from`. It is empty after the last account."""

    def encode(self) -> bytes:
        """Return the JSON payload."""
        fields = {"digest": self.digest, "count": self.count, "notes": self.notes, "changed_ms": self.changed_ms}
        return to_json(fields | ({"exported": accounts_to_fields(self.exported)} if self.exported else {}))

    @classmethod
    def decode(cls, payload: bytes) -> Self:
        """Read a payload.

        Raises:
            UplinkMessageError: it is not such an answer.
        """
        given = from_json(payload, "account report")
        notes = tuple(strings(get(given, "notes", list, []), "notes"))
        return cls(
            digest=get(given, "digest", str),
            count=get(given, "count", int),
            notes=notes,
            changed_ms=get(given, "changed_ms", int, 0),
            is_timed="changed_ms" in given,
            exported=accounts_from_fields(get(given, "exported", dict, {})),
        )


def _refuse_unknown(given: Mapping[str, Any], known: tuple[str, ...]) -> None:
    if unknown := given.keys() - set(known):
        raise UplinkMessageError(f"{min(unknown)[:64]!r} is not one of {', '.join(known)}")

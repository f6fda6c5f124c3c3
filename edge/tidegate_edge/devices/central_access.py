"""Turns centrally managed device accounts into password hashes and topic rules. No I/O."""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Final, NamedTuple

from tidegate_broker.password_file import PasswordHash, check_username
from tidegate_edge.devices.acl_file import AccessRules, Right, Rule, rule_for
from tidegate_wire.errors import ConfigError
from tidegate_wire.uplink.commands import ANSWER_TOPICS, COMMAND_TOPICS
from tidegate_wire.uplink.desired_config import APPLIED_TOPICS, SETTINGS_TOPICS, check_device_name
from tidegate_wire.uplink.device_accounts import ACCOUNT_BYTES_MAX, Account, encode_entry
from tidegate_wire.uplink.json_fields import UplinkMessageError, to_json

_OWN_TOPICS: Final = (
    rule_for(Right.READ, f"{COMMAND_TOPICS}%c/+"),
    rule_for(Right.READ, f"{SETTINGS_TOPICS}%c"),
    rule_for(Right.WRITE, f"{ANSWER_TOPICS}%c/+"),
    rule_for(Right.WRITE, f"{APPLIED_TOPICS}%c"),
)
"""A device with a topic ACL can still get its commands and settings, and answer them."""
_RIGHTS: Final = (("publish", Right.WRITE), ("subscribe", Right.READ), ("deny", Right(0)))


class CentralUser(NamedTuple):
    """An account in the form in which the broker checks it."""

    password: PasswordHash | None
    entry: bytes
    """The account as `encode_entry` wrote it. As objects, its rules would take up to thirty times the memory."""
    is_restricted: bool
    """Whether the topics that no rule allows are forbidden."""
    is_shared: bool

    @property
    def rules(self) -> AccessRules:
        """The account's topic rules."""
        return _rules_of(self.entry)

    @classmethod
    def of(cls, name: str, account: Account) -> CentralUser:
        """Validate and convert an account.

        Raises:
            ConfigError: the name, the hash or a topic filter is invalid.
        """
        check_username(name, "device")
        try:
            check_device_name(name)
        except UplinkMessageError as error:
            raise ConfigError(f"{name[:80]!r} can't be a device's name, because it has +, # or *") from error
        if name != name.strip():
            raise ConfigError(f"{name[:80]!r} can't be a device's name, because it begins or ends with a space")
        for topic_filter in (*account.publish, *account.subscribe, *account.deny):
            try:
                rule_for(Right.READ, topic_filter)
            except ConfigError as error:
                raise ConfigError(f"{name}: {topic_filter[:80]!r} is not a topic filter: {error}") from error
        if len(to_json(account.to_fields())) > ACCOUNT_BYTES_MAX:
            raise ConfigError(f"{name}: its topic filters have more than {ACCOUNT_BYTES_MAX} bytes; use wildcards")
        try:
            password = PasswordHash.parse(account.password_hash) if account.password_hash else None
        except ConfigError as error:
            raise ConfigError(f"{name}: password_hash: {error}") from error
        is_restricted = bool(account.publish or account.subscribe)
        return cls(password, encode_entry(name, account), is_restricted, account.shared)


@lru_cache(16)
def _rules_of(entry: bytes) -> AccessRules:
    (fields,) = json.loads(b"{%s}" % entry).values()
    rules = [Rule(tuple(one.split("/")), rights) for name, rights in _RIGHTS for one in fields.get(name, ())]
    return AccessRules(patterns=[*rules, *_OWN_TOPICS] if any(rule.rights for rule in rules) else rules)


@dataclass(frozen=True, slots=True)
class CentralAccess:
    """All central accounts of a site, by user name."""

    users: Mapping[str, CentralUser] = field(default_factory=dict)
    requires_login: bool = False
    """It becomes true with the first password, and stays true, so that removing the last account opens no site."""

    @property
    def is_in_use(self) -> bool:
        """Whether the broker has anything to check."""
        return bool(self.users) or self.requires_login

"""Turns centrally managed device accounts into password hashes and topic rules. No I/O."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from tidegate_broker.password_file import PasswordHash, check_username
from tidegate_edge.devices.acl_file import AccessRules, Right, rule_for
from tidegate_wire.errors import ConfigError
from tidegate_wire.uplink.commands import ANSWER_TOPICS, COMMAND_TOPICS
from tidegate_wire.uplink.desired_config import APPLIED_TOPICS, SETTINGS_TOPICS, check_device_name
from tidegate_wire.uplink.device_accounts import ACCOUNT_BYTES_MAX, Account
from tidegate_wire.uplink.json_fields import UplinkMessageError, to_json

_OWN_TOPICS: Final = (
    rule_for(Right.READ, f"{COMMAND_TOPICS}%c/+"),
    rule_for(Right.READ, f"{SETTINGS_TOPICS}%c"),
    rule_for(Right.WRITE, f"{ANSWER_TOPICS}%c/+"),
    rule_for(Right.WRITE, f"{APPLIED_TOPICS}%c"),
)
"""A device with a topic ACL can still get its commands and settings, and answer them."""


class CentralUser(NamedTuple):
    """An account in the form in which the broker checks it."""

    password: PasswordHash | None
    rules: AccessRules
    is_restricted: bool
    """Whether the topics that no rule allows are forbidden."""
    is_shared: bool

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
        lists = ((Right.WRITE, account.publish), (Right.READ, account.subscribe), (Right(0), account.deny))
        rules = []
        for rights, topic_filter in ((rights, one) for rights, filters in lists for one in filters):
            try:
                rules.append(rule_for(rights, topic_filter))
            except ConfigError as error:
                raise ConfigError(f"{name}: {topic_filter[:80]!r} is not a topic filter: {error}") from error
        if len(to_json(account.to_fields())) > ACCOUNT_BYTES_MAX:
            raise ConfigError(f"{name}: its topic filters have more than {ACCOUNT_BYTES_MAX} bytes; use wildcards")
        try:
            password = PasswordHash.parse(account.password_hash) if account.password_hash else None
        except ConfigError as error:
            raise ConfigError(f"{name}: password_hash: {error}") from error
        is_restricted = bool(account.publish or account.subscribe)
        patterns = [*rules, *_OWN_TOPICS] if is_restricted else rules
        return cls(password, AccessRules(patterns=patterns), is_restricted, account.shared)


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

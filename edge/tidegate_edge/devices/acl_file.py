"""mosquitto's access control file: which topics a client may publish on, and hear (man mosquitto.conf, acl_file).

    topic read status/#                  before the first user: for clients without a name
    user boiler
    topic write sensors/boiler/#         read, write, readwrite or deny; without a word readwrite
    pattern readwrite devices/%u/#       for everybody; %u is the user name, %c the client id

What no rule names is forbidden. A deny wins over what else matches; a user's own topics win over patterns.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import Flag
from typing import Final, NamedTuple

from tidegate_broker.access import Client
from tidegate_wire.errors import ConfigError
from tidegate_wire.mqtt.errors import MqttError
from tidegate_wire.mqtt.topics import check_topic_filter, filter_matches


class Right(Flag):
    """What a rule is about."""

    READ = 1
    """To be sent what is published there."""
    WRITE = 2
    """To publish there."""


_RIGHTS: Final = {
    "read": Right.READ,
    "write": Right.WRITE,
    "readwrite": Right.READ | Right.WRITE,
    "deny": Right(0),
}


class Rule(NamedTuple):
    """One `topic` or `pattern`."""

    levels: tuple[str, ...]
    """Of its topic filter."""
    rights: Right
    """None at all: it denies."""


@dataclass(frozen=True, slots=True)
class AccessRules:
    """A whole file."""

    topics: dict[str | None, list[Rule]] = field(default_factory=dict)
    """By user name; None: clients without one."""
    patterns: list[Rule] = field(default_factory=list)

    def allow(self, client: Client, right: Right, topic: str) -> bool:
        """Whether a client has a right on a topic."""
        levels = topic.split("/")
        verdict = _verdict(self.topics.get(client.username, ()), right, levels)
        if verdict is None and self.patterns and not _has_wildcard(client):
            verdict = _verdict(_written_out(self.patterns, client), right, levels)
        return verdict is True


def parse_acl(text: str, source: str) -> AccessRules:
    """Read a file; `source` names it in errors.

    Raises:
        ConfigError: a line is no rule; the message names it.
    """
    rules = AccessRules()
    username: str | None = None
    for number, line in enumerate(text.split("\n"), start=1):
        if line.startswith("#") or not line.strip():
            continue
        try:
            username = _take_line(rules, username, line.strip())
        except ConfigError as error:
            raise ConfigError(f"{source}, line {number}: {error}", hint="see `man mosquitto.conf`, acl_file") from error
    return rules


def _take_line(rules: AccessRules, username: str | None, line: str) -> str | None:
    """Add a line, which stands below `username`; returns whom the next one stands below."""
    keyword, _, rest = line.partition(" ")
    rest = rest.strip()
    if keyword not in ("user", "topic", "pattern"):
        raise ConfigError(f"{keyword[:40]!r} is not user, topic or pattern, with a space behind it")
    if not rest:
        raise ConfigError(f"nothing stands behind {keyword}")
    if keyword == "user":
        return rest
    place = rules.patterns if keyword == "pattern" else rules.topics.setdefault(username, [])
    place.append(_rule(rest))
    return username


def _rule(text: str) -> Rule:
    word, space, topic_filter = text.partition(" ")
    if not space:
        word, topic_filter = "readwrite", text
    rights = _RIGHTS.get(word)
    if rights is None:
        raise ConfigError(f"{word[:40]!r} is not read, write, readwrite or deny")
    topic_filter = topic_filter.strip()
    try:
        check_topic_filter(topic_filter)
    except MqttError as error:
        raise ConfigError(str(error)) from error
    return Rule(tuple(topic_filter.split("/")), rights)


def _verdict(rules: Iterable[Rule], right: Right, levels: list[str]) -> bool | None:
    """None: no rule says anything."""
    verdict = None
    for rule in rules:
        if (not rule.rights or right in rule.rights) and filter_matches(rule.levels, levels):
            if not rule.rights:
                return False
            verdict = True
    return verdict


def _has_wildcard(client: Client) -> bool:
    """A name with a wildcard would stand for others' names in a pattern."""
    return any(sign in name for name in (client.client_id, client.username or "") for sign in "+#")


def _written_out(patterns: list[Rule], client: Client) -> Iterable[Rule]:
    """The patterns as they are for one client; %u is left out for one without a name. A name is one level: with a slash
    in it, it matches nothing.
    """
    names = {"%c": client.client_id, "%u": client.username or ""}
    for levels, rights in patterns:
        if client.username is not None or "%u" not in levels:
            yield Rule(tuple(names.get(level, level) for level in levels), rights)

"""Parses mosquitto's ACL file, which says what a client may publish and receive (man mosquitto.conf, acl_file).

topic read status/#                  before the first user: for clients without a name
    user boiler
    topic write sensors/boiler/#         read, write, readwrite (the default) or deny
    pattern readwrite devices/%u/#       for everybody; %u is the user name, %c the client id

Whatever no rule allows is forbidden. A deny overrides other matches, and a user's own topics override patterns.
mosquitto 2.0 and 2.1 expand %u and %c differently: see `Dialect`.
"""

import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import Flag
from typing import Final, Literal, NamedTuple

from tidegate_broker.access import Client
from tidegate_wire.errors import ConfigError
from tidegate_wire.mqtt.errors import MqttError
from tidegate_wire.mqtt.topics import check_topic_filter, filter_matches

Dialect = Literal["tidegate", "mosquitto-2.0", "mosquitto-2.1"]
"""How %u and %c are filled in:

                   inside a level   a name with a slash   a name that begins with $, at the start of a pattern
    tidegate       filled in        matches nothing       matches
    mosquitto-2.0  filled in        is several levels     matches
    mosquitto-2.1  stays as it is   matches nothing       matches nothing
"""
_PLACEHOLDER: Final = re.compile("%[cu]")


class Right(Flag):
    """The access that a rule grants or denies."""

    READ = 1
    """The right to receive messages on a topic."""
    WRITE = 2
    """The right to publish on a topic."""


_RIGHTS: Final = {
    "read": Right.READ,
    "write": Right.WRITE,
    "readwrite": Right.READ | Right.WRITE,
    "deny": Right(0),
}


class Rule(NamedTuple):
    """One `topic` or `pattern` line."""

    levels: tuple[str, ...]
    """The levels of the rule's topic filter."""
    rights: Right
    """The rights that the rule grants. A rule without any is a deny."""


@dataclass(frozen=True, slots=True)
class AccessRules:
    """All rules of one ACL file."""

    topics: dict[str | None, list[Rule]] = field(default_factory=dict)
    """The `topic` rules by user name. The key None stands for clients without a name."""
    patterns: list[Rule] = field(default_factory=list)
    dialect: Dialect = "tidegate"

    @property
    def grants_nothing(self) -> bool:
        """Whether no client may publish or receive anything."""
        return not any(rule.rights for rules in (*self.topics.values(), self.patterns) for rule in rules)

    @property
    def depends_on_dialect(self) -> bool:
        """Whether a pattern has %u or %c."""
        return any(_PLACEHOLDER.search(level) for rule in self.patterns for level in rule.levels)

    def allow(self, client: Client, right: Right, topic: str) -> bool:
        """Whether a client has a right on a topic."""
        return self.verdict(client, right, topic) is True

    def verdict(self, client: Client, right: Right, topic: str) -> bool | None:
        """Whether a rule grants the right or denies it; None if no rule matches."""
        levels = topic.split("/")
        verdict = _verdict(self.topics.get(client.username, ()), right, levels)
        if verdict is None and self.patterns and not _has_wildcard(client):
            verdict = _verdict(_filled_in(self.patterns, client, self.dialect), right, levels)
        return verdict

    def grants_by_name(self, client: Client, topic: str) -> bool:
        """Whether a rule that spells out the topic's first level lets the client read the topic.

        A filter such as `#` was written without this topic in mind. One with %c matches whatever id a client claims.
        """
        levels = topic.split("/")
        patterns = [] if _has_wildcard(client) else [one for one in self.patterns if "%c" not in "/".join(one.levels)]
        rules = (*self.topics.get(client.username, ()), *_filled_in(patterns, client, self.dialect))
        return _verdict((one for one in rules if one.levels[0] == levels[0]), Right.READ, levels) is True


def parse_acl(text: str, source: str, dialect: Dialect = "tidegate") -> AccessRules:
    """Read a file; `source` names it in errors.

    Raises:
        ConfigError: a line is no rule; the message names it.
    """
    rules = AccessRules(dialect=dialect)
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
    """Add a line that follows `user USERNAME`. Return the user name that applies to the next line."""
    keyword, _, rest = line.partition(" ")
    rest = rest.strip()
    if keyword not in ("user", "topic", "pattern"):
        raise ConfigError(f"{keyword[:40]!r} is not user, topic or pattern, followed by a space")
    if not rest:
        raise ConfigError(f"{keyword} needs a value after it")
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
    return rule_for(rights, topic_filter.strip())


def rule_for(rights: Right, topic_filter: str) -> Rule:
    """Build a rule.

    Raises:
        ConfigError: the topic filter is invalid.
    """
    try:
        # In a rule, $share is a level like any other; the space keeps it from being checked as a shared subscription.
        check_topic_filter(topic_filter.replace("$share/", "$share /", 1))
    except MqttError as error:
        raise ConfigError(str(error)) from error
    return Rule(tuple(topic_filter.split("/")), rights)


def _verdict(rules: Iterable[Rule], right: Right, levels: list[str]) -> bool | None:
    """Return whether the rules allow the access, or None if no rule matches."""
    verdict = None
    for rule in rules:
        if (not rule.rights or right in rule.rights) and filter_matches(rule.levels, levels):
            if not rule.rights:
                return False
            verdict = True
    return verdict


def _has_wildcard(client: Client) -> bool:
    """Whether a name has a wildcard. In a pattern, such a name would match other clients' names."""
    return any(sign in name for name in (client.client_id, client.username or "") for sign in "+#")


def _filled_in(patterns: list[Rule], client: Client, dialect: Dialect) -> Iterable[Rule]:
    """The patterns with the client's names in them. A pattern with %u does not apply to a client without a name."""
    names = {"%c": client.client_id, "%u": client.username or ""}
    for levels, rights in patterns:
        if client.username is None and any("%u" in level for level in levels):
            continue
        if dialect == "mosquitto-2.1":
            is_empty = any(names.get(level) == "" for level in levels)
            if not is_empty and not names.get(levels[0], "").startswith("$"):
                yield Rule(tuple(names.get(level, level) for level in levels), rights)
            continue
        filled = [_PLACEHOLDER.sub(lambda found: names[found[0]], level) if "%" in level else level for level in levels]
        yield Rule(tuple("/".join(filled).split("/") if dialect == "mosquitto-2.0" else filled), rights)

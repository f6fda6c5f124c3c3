"""Checks and matches topic names and topic filters (MQTT 5, sections 4.7 and 4.8.2)."""

from collections.abc import Sequence
from typing import Final, NamedTuple

from tidegate_wire.mqtt.errors import MalformedPacketError, OverLimitError, ProtocolViolationError, ReasonCode
from tidegate_wire.mqtt.primitives import decode_utf8, decode_without_controls

SHARE_PREFIX: Final = "$share/"
_BROKERS_PREFIXES: Final = ("$SYS/broker/", "$SYS/tidegate/", "$sparkplug/certificates/", SHARE_PREFIX)
_BRIDGE_STATE: Final = ("$SYS", "broker", "connection", "+", "state")
_WILDCARDS: Final = ("+", "#")

_SPECIFICATION_BYTES_MAX: Final = 65_535
_CACHED_NAMES_MAX: Final = 8_192
"""The most topic names in a cache. A full cache is cleared. At 200 bytes a name, it stays below 4 MB."""


class SharedFilter(NamedTuple):
    """The two parts of `$share/{group}/{filter}`."""

    group: str
    topic_filter: str


class TopicNames:
    """Checks topic names and caches the valid ones, because devices use the same few all the time."""

    __slots__ = ("_bytes_max", "_levels_max", "known", "text")

    def __init__(
        self,
        *,
        bytes_max: int = _SPECIFICATION_BYTES_MAX,
        levels_max: int = _SPECIFICATION_BYTES_MAX,
        allow_control_characters: bool = True,
    ) -> None:
        self._bytes_max = bytes_max
        self._levels_max = levels_max
        self.text = decode_utf8 if allow_control_characters else decode_without_controls
        """Decodes and checks the bytes of a string. A decoder applies it to all other strings too."""
        self.known: dict[bytes, str] = {}
        """The valid names by their UTF-8 bytes. A hot path checks here before it calls `decode`."""

    def decode(self, raw: bytes) -> str:
        """Decode and check a topic name.

        Raises:
            MalformedPacketError: it is not a UTF-8 string.
            ProtocolViolationError: it is not a topic name, or is above the limits.
        """
        name = self.known.get(raw)
        if name is not None:
            return name
        if len(raw) > self._bytes_max:
            raise OverLimitError(f"a topic name of more than {self._bytes_max} bytes", ReasonCode.TOPIC_NAME_INVALID)
        name = self.text(raw)
        check_topic_name(name)
        if name.count("/") >= self._levels_max:
            raise OverLimitError(f"a topic name of more than {self._levels_max} levels", ReasonCode.TOPIC_NAME_INVALID)
        if len(self.known) >= _CACHED_NAMES_MAX:
            self.known.clear()
        self.known[raw] = name
        return name


def is_the_brokers(name: str) -> bool:
    """Whether a topic is reserved for the broker (section 4.7.2). The state topics of mosquitto bridges are not."""
    return name.startswith(_BROKERS_PREFIXES) and not filter_matches(_BRIDGE_STATE, name.split("/"))


def check_topic_name(name: str) -> None:
    """Check that a string is a valid topic name.

    Raises:
        ProtocolViolationError: it is empty, or has a wildcard.
    """
    if not name or "+" in name or "#" in name:
        reason = ReasonCode.MALFORMED_PACKET if name else ReasonCode.PROTOCOL_ERROR  # section 3.3.2.1
        raise ProtocolViolationError(f"{name[:40]!r} is not a topic name: it is empty or has a wildcard", reason)


def check_topic_filter(text: str) -> None:
    """Check that a string is a valid topic filter, shared or not.

    Raises:
        MalformedPacketError: it is empty, a wildcard does not stand where it may, or a share name is wrong.
    """
    shared = split_shared(text)
    topic_filter = text if shared is None else shared.topic_filter
    if not topic_filter:
        raise MalformedPacketError(f"{text[:40]!r} is not a topic filter: it is empty")
    levels = topic_filter.split("/")
    if any(len(level) > 1 and ("+" in level or "#" in level) for level in levels) or "#" in levels[:-1]:
        raise MalformedPacketError(
            f"{text[:40]!r} is not a topic filter: + and # must be whole levels, and # must be the last level"
        )
    if shared is not None and (not shared.group or "+" in shared.group or "#" in shared.group):
        raise MalformedPacketError(f"{text[:40]!r}: a share name has at least one character and no wildcard")


def filter_matches(topic_filter: Sequence[str], name: Sequence[str]) -> bool:
    """Whether an unshared filter matches a name, both as levels (section 4.7). Use `TopicTree` for many filters."""
    if name[0].startswith("$") and topic_filter[0] in _WILDCARDS:
        return False
    for position, level in enumerate(topic_filter):
        if level == "#":
            return True
        if position >= len(name) or level not in ("+", name[position]):
            return False
    return len(topic_filter) == len(name)


def covers(topic_filter: str, other: str) -> bool:
    """Whether an unshared filter matches a topic, or every topic of another filter."""
    wide, narrow = topic_filter.split("/"), other.split("/")
    return filter_matches(wide, narrow) and (narrow[-1] != "#" or "#" in wide[: len(narrow)])


def split_shared(text: str) -> SharedFilter | None:
    """The parts of a shared subscription's filter; None for every other filter."""
    if not text.startswith(SHARE_PREFIX):
        return None
    group, _, topic_filter = text[len(SHARE_PREFIX) :].partition("/")
    return SharedFilter(group, topic_filter)


class _Node[V]:
    __slots__ = ("children", "value")

    def __init__(self) -> None:
        self.children: dict[str, _Node[V]] = {}
        self.value: V | None = None


class TopicTree[V]:
    """One value for each path of topic levels."""

    def __init__(self) -> None:
        self._root: _Node[V] = _Node()
        self._size = 0

    def __len__(self) -> int:
        return self._size

    def get(self, path: str) -> V | None:
        """The value at exactly `path`."""
        node: _Node[V] | None = self._root
        for level in path.split("/"):
            node = node.children.get(level) if node is not None else None
        return None if node is None else node.value

    def set(self, path: str, value: V) -> None:
        """Put `value` at `path`, in place of what was there."""
        node = self._root
        for level in path.split("/"):
            child = node.children.get(level)
            if child is None:
                child = node.children[level] = _Node()
            node = child
        self._size += node.value is None
        node.value = value

    def remove(self, path: str) -> V | None:
        """Remove and return the value at `path`, and prune the levels that become empty."""
        levels = path.split("/")
        nodes = [self._root]
        for level in levels:
            child = nodes[-1].children.get(level)
            if child is None:
                return None
            nodes.append(child)
        removed = nodes[-1].value
        self._size -= removed is not None
        nodes[-1].value = None
        for parent, level in zip(nodes[-2::-1], reversed(levels), strict=True):
            child = parent.children[level]
            if child.children or child.value is not None:
                break
            del parent.children[level]
        return removed

    def matching(self, topic: str) -> list[V]:
        """The values of the stored filters that match a topic name (MQTT 5, section 4.7)."""
        found: list[V] = []
        nodes = [self._root]
        hidden = topic.startswith("$")  # a leading wildcard does not match these
        for depth, level in enumerate(topic.split("/")):
            wildcards = depth > 0 or not hidden
            following: list[_Node[V]] = []
            for node in nodes:
                children = node.children
                if (child := children.get(level)) is not None:
                    following.append(child)
                if wildcards:
                    if (child := children.get("+")) is not None:
                        following.append(child)
                    if (child := children.get("#")) is not None and child.value is not None:
                        found.append(child.value)
            nodes = following
            if not nodes:
                return found
        for node in nodes:
            if node.value is not None:
                found.append(node.value)
            # "a/#" matches "a" too
            if (child := node.children.get("#")) is not None and child.value is not None:
                found.append(child.value)
        return found

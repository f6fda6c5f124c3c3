"""Follows each Sparkplug node through its births, data and deaths, and gives each message its `Context`."""

from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from tidegate_wire.sparkplug.births import Published
from tidegate_wire.sparkplug.codec import read_death_bd_seq, read_definitions, read_seq
from tidegate_wire.sparkplug.message import Context, Definitions

SESSIONS_BYTES_MAX: Final = 256 * 1024 * 1024
"""Enough for about a million metrics. Beyond it, the nodes that were silent longest are forgotten."""

_METRIC_BYTES: Final = 250
_SEQ_MODULUS: Final = 256


class Source(NamedTuple):
    """Where a message was read."""

    partition: tuple[str, int]
    jumps: int
    """How often the reader has skipped events of that partition, or gone back in it."""


@dataclass(frozen=True, slots=True)
class _Birth:
    published: Published
    definitions: Definitions | None
    names: tuple[str, ...]
    size_bytes: int

    @classmethod
    def of(cls, published: Published) -> _Birth:
        definitions = read_definitions(published.payload)
        declared = definitions.by_name.values() if definitions else ()
        names = tuple(one.name for one in declared if one.type != "Template")
        size_bytes = sum(_METRIC_BYTES + len(one.name) + len(one.unit or "") for one in declared)
        return cls(published, definitions, names, size_bytes + published.size_bytes)


@dataclass(slots=True)
class _Session:
    size_bytes: int
    births: dict[str, _Birth] = field(default_factory=dict)
    """By device. The node's own is under the empty name."""
    seq: int | None = None
    source: Source | None = None
    """Where the node was last seen."""


class Sessions:
    """The state of all nodes.

    Args:
        find_births: Returns the births that were valid at a message, like `BirthArchive.valid_at`. It is asked
            whenever a birth may have been missed.
    """

    def __init__(
        self, find_births: Callable[[Published], list[Published]], bytes_max: int = SESSIONS_BYTES_MAX
    ) -> None:
        self._find_births = find_births
        self._bytes_max = bytes_max
        self._sessions: OrderedDict[tuple[str, str, str], _Session] = OrderedDict()
        self._size_bytes = 0

    def take(self, message: Published, source: Source) -> Context:
        """Take the next message of a partition."""
        topic = message.topic
        session = self._sessions.get(message.node_id)
        if session is None:
            session = self._sessions[message.node_id] = _Session(message.size_bytes - len(message.payload))
            self._size_bytes += session.size_bytes
        self._sessions.move_to_end(message.node_id)
        missed = 0
        if topic.type in ("NCMD", "DCMD"):  # from a host, so it has no seq and may be in another partition
            if session.source is None:
                self._recover(session, message)
        else:
            missed = self._follow(session, message, source)
        birth = session.births.get(topic.device)
        while self._size_bytes > self._bytes_max and len(self._sessions) > 1:
            self._size_bytes -= self._sessions.popitem(last=False)[1].size_bytes
        return Context(birth.definitions if birth else None, missed, _stale(session, message))

    def _follow(self, session: _Session, message: Published, source: Source) -> int:
        """Update the session, and return how many messages are missing before this one."""
        topic, missed = message.topic, 0
        before, session.source = session.source, source
        is_unbroken = before == source
        if not is_unbroken:
            session.seq = None
            if before is None or before.partition == source.partition:  # the known state is from before the jump
                for device in list(session.births):
                    self._drop(session, device)
        if topic.type != "NDEATH":
            seq = read_seq(message.payload)
            if seq is not None and session.seq is not None and seq != session.seq and topic.type != "NBIRTH":
                missed = (seq - session.seq - 1) % _SEQ_MODULUS
            session.seq = seq
        is_unknown = topic.device not in session.births and not topic.is_birth
        if topic.type != "NBIRTH" and (missed or is_unknown or not is_unbroken):
            self._recover(session, message)
        if topic.is_birth:
            self._apply(session, message)
        return missed

    def _recover(self, session: _Session, message: Published) -> None:
        """Apply the archived births that are newer than the known ones."""
        for found in self._find_births(message):
            known = (session.births.get(device) for device in ("", found.topic.device))
            if all(birth is None or _is_after(found, birth.published) for birth in known):
                self._apply(session, found)

    def _apply(self, session: _Session, published: Published) -> None:
        device = published.topic.device
        for replaced in session.births.keys() & {device} if device else list(session.births):
            self._drop(session, replaced)
        birth = session.births[device] = _Birth.of(published)
        self._resize(session, birth.size_bytes)
        while session.size_bytes > self._bytes_max // 4 and len(session.births) > 1:
            self._drop(session, next(filter(None, session.births)))

    def _drop(self, session: _Session, device: str) -> None:
        self._resize(session, -session.births.pop(device).size_bytes)

    def _resize(self, session: _Session, change_bytes: int) -> None:
        session.size_bytes += change_bytes
        self._size_bytes += change_bytes


def _is_after(one: Published, other: Published) -> bool:
    if one.stream == other.stream:
        return one.sequence > other.sequence
    return one.received_ms > other.received_ms


def _stale(session: _Session, message: Published) -> dict[str, tuple[str, ...]] | None:
    topic = message.topic
    if topic.type == "DDEATH":
        return {topic.device: birth.names if (birth := session.births.get(topic.device)) else ()}
    if topic.type != "NDEATH":
        return None
    born = birth.definitions if (birth := session.births.get("")) else None
    if born and born.bd_seq is not None and read_death_bd_seq(message.payload, born) not in (born.bd_seq, None):
        return None  # only another bdSeq shows that the death belongs to an earlier connection
    return {"": ()} | {device: one.names for device, one in session.births.items()}

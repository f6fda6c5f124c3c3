"""Reads which client ids and words version 0.5.0 has counted as one sensor. They stay so until a mapping settles it.

That version stored a JSON object for each group of senders, in PostgreSQL and in the alarm service's snapshot. Such an
object is fixed data now. For client ids and for words, it has the `first` name, the recent `runs` of names, and a
`split` if the names had turned out to be several sensors. The `heirs` of a split stayed one sensor with the first name.
"""

import zlib
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from tidegate_values.sensors.sender import Sender, device_of, node_topic

_NAME_CHARS_MAX: Final = 48

Group = tuple[str, str, str, str]
"""Edge, topic, declared device and source id."""


class _Names(NamedTuple):
    first: str
    heirs: frozenset[str] | None
    """None stands for all names, also new ones."""

    def has(self, name: str) -> bool:
        return self.heirs is None or name == self.first or shortened(name) in self.heirs


class Joined(NamedTuple):
    """The verdicts on one group."""

    clients: _Names | None
    words: _Names | None

    @classmethod
    def read(cls, stored: Any) -> Joined | None:
        """Return None if nothing was joined that would be apart today, or if the object is damaged."""
        try:
            joined = cls(_names(stored["clients"], device_of), _names(stored.get("words"), str))
        except LookupError, TypeError, AttributeError:
            return None
        return joined if any(joined) else None

    def device_of(self, sender: Sender) -> str | None:
        """Return the client id that a sender's id was joined to. Ask this after `Sender.under`."""
        clients = self.clients
        return clients.first if clients and sender.is_own is None and clients.has(sender.device) else None

    def source_of(self, sender: Sender) -> str | None:
        """Return the source that a sender's source was joined to."""
        words = self.words
        return words.first if words and not sender.is_address and words.has(sender.source) else None


def group_of(sender: Sender) -> Group:
    """Return the key under which the verdicts on a sender were stored. Ask this after `Sender.under`."""
    return sender.edge, node_topic(sender.topic), sender.device if sender.is_own else "", sender.source_id


def _names(turns: Any, identity: Callable[[str], str]) -> _Names | None:
    if turns is None:
        return None
    first, split = turns["first"], turns.get("split")
    names = split["heirs"] if split else [run["name"] for run in turns["runs"]]
    if {identity(name) for name in names} <= {identity(shortened(first))}:
        return None
    return _Names(first, frozenset(names) if split else None)


def shortened(name: str) -> str:
    """Return a name of bounded length that stands for this one."""
    if len(name) <= _NAME_CHARS_MAX:
        return name
    return f"{name[: _NAME_CHARS_MAX - 9]}~{zlib.crc32(name.encode(errors='backslashreplace')):08x}"

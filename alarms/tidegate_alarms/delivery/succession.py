"""Decides which stored outbox each recipient continues with after the settings have changed. It does no I/O."""

from collections.abc import Iterable, Mapping

from pydantic import BaseModel

from tidegate_alarms.delivery.outbox import Entry


class Traits(BaseModel):
    """What a recipient is recognised by after its URL has changed. The parts of the URL are 16-bit digests."""

    kind: str
    address: str = ""
    host: str = ""
    path: str = ""
    filters: str = ""
    table: int = 0
    place: int = 0

    def is_same_person(self, other: Traits) -> bool:
        """Whether both URLs list the same recipient."""
        return bool(self.address) and (self.kind, self.address) == (other.kind, other.address)

    def likeness(self, other: Traits) -> tuple[int, ...]:
        """Return a key that is greater for a likelier predecessor."""
        shared = sum(getattr(self, name) == getattr(other, name) for name in ("kind", "host", "path", "filters"))
        return self.is_same_person(other), shared, self.table == other.table, self.place == other.place


def predecessors(current: Mapping[str, Traits], stored: Mapping[str, Traits]) -> dict[str, str]:
    """Return the stored key for each current key that has one. A new key takes the likeliest of those that are gone."""
    found = {key: key for key in current if key in stored}
    gone = stored.keys() - found.keys()
    pairs = [(current[new].likeness(stored[old]), new, old) for new in current.keys() - found.keys() for old in gone]
    for _, new, old in sorted(pairs, reverse=True):
        if new not in found and old in gone:
            found[new] = old
            gone.remove(old)
    return found


def inherited(entries: Iterable[Entry], old: Traits, new: Traits) -> list[Entry]:
    """Return the entries for a changed URL. If somebody else may be reading now, the open alarms count as unsent."""
    entries = list(entries)
    is_repair = (old.kind, old.address) == (new.kind, new.address) and any(one.unsent for one in entries)
    if is_repair or new.is_same_person(old):
        return entries
    is_same_place = (old.kind, old.address, old.host, old.path) == (new.kind, new.address, new.host, new.path)
    return with_open_unsent(entries, may_have_them=is_same_place)


def with_open_unsent(entries: Iterable[Entry], *, may_have_them: bool = True) -> list[Entry]:
    """Return the entries with which a recipient gets the open alarms once more.

    If it may have them already, it gets their clears even if its settings no longer ask for them.
    """
    return [
        one if one.cleared else one.model_copy(update={"sent_ms": None, "was_tried": may_have_them and one.may_be_sent})
        for one in entries
    ]

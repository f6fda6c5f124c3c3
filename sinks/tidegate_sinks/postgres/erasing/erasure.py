"""Defines the record of an erase, and decides which events and values it keeps out of the tables. It does no I/O.

An erase covers what the site had delivered by then, and nothing that the site receives later. The server's clock can't
draw that line, because a site's clock may be slow or fast by years. So the line is drawn in the site's own sequence
numbers and receive times, as the tables had them. Both are needed: a clock can jump back, and the sequence numbers of
a replaced edge start again at 1.

For example, the tables had a site's events up to sequence 500, received at 10:00 by its clock:

    sequence   received   the event is                                  covered
    480        09:58      one that the site resends                     yes
    501        09:55      a new one, after the clock was corrected      no
    1          10:30      the first of the edge that has replaced it    no

Names are kept as digests, so that an erased site's name is not readable in the record.
"""

import hashlib
import json
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache
from typing import Final, NamedTuple, Self

from tidegate import Event
from tidegate_sinks.postgres.rows import encoded
from tidegate_sinks.values import TIME_MS_MAX, TIME_MS_MIN, storable_sequence
from tidegate_values.sensors.sender import Sender

_VERSION: Final = 1
_DAY_MS: Final = 86_400_000


@lru_cache(maxsize=32_768)
def digest_of(*names: str) -> str:
    """Return what stands for these names in a record. It is the same for a name and for its text in a column."""
    return hashlib.blake2b(b"\0".join(map(encoded, names)), digest_size=12).hexdigest()


class Mark(NamedTuple):
    """Covers a site's events in one stream up to a sequence number, if their receive time is in a range."""

    stream: str
    sequence: int
    first_ms: int
    last_ms: int


def fewest_marks(found: Iterable[Mark], now_ms: int) -> tuple[Mark, ...]:
    """Return a few marks that cover the events of many.

    A mark in the past reaches back without a limit, so it also covers events of which a retention has left only values.
    A mark in the future comes from a fast clock. It keeps its start, or it would cover the first events of a new edge.
    """
    marks: list[Mark] = []
    future: list[Mark] = []
    for one in sorted(found, key=lambda one: (one.stream, -one.last_ms, -one.sequence)):
        if one.first_ms <= now_ms:
            if not marks or marks[-1].stream != one.stream or marks[-1].sequence < one.sequence:
                marks.append(one._replace(first_ms=TIME_MS_MIN))
        elif future and (later := future[-1]).stream == one.stream and later.first_ms - one.last_ms < _DAY_MS:
            sequence, first_ms = max(later.sequence, one.sequence), min(later.first_ms, one.first_ms)
            future[-1] = later._replace(sequence=sequence, first_ms=first_ms)
        else:
            future.append(one)
    return (*marks, *future)


@dataclass(frozen=True)
class Erasure:
    """What one erase has selected."""

    site: str
    device: str | None
    """These two are digests. None stands for every device."""
    start_ms: int | None
    end_ms: int | None
    """The first time after the period. None stands for no limit."""
    time_ms: int
    """When the erase began, by the database's clock."""
    marks: tuple[Mark, ...]
    senders: frozenset[str]
    """With a device: the digest of each device, topic and source under which its values were published."""

    @property
    def is_whole_site(self) -> bool:
        """Whether it selects all readings of the site."""
        return (self.device, self.start_ms, self.end_ms) == (None, None, None)

    @cached_property
    def text(self) -> str:
        """The record as JSON, in ASCII."""
        period = {"start_ms": self.start_ms, "end_ms": self.end_ms, "time_ms": self.time_ms}
        fields = {"version": _VERSION, "site": self.site, "device": self.device, **period}
        return json.dumps(fields | {"marks": self.marks, "senders": sorted(self.senders)}, separators=(",", ":"))

    @cached_property
    def key(self) -> str:
        """Identifies the record, which never changes."""
        return hashlib.blake2b(self.text.encode(), digest_size=12).hexdigest()

    @classmethod
    def decode(cls, text: str | bytes) -> Self | None:
        """Read `text`. Return None if it is damaged, or has a later format."""
        try:
            fields = json.loads(text)
            device = None if fields["device"] is None else str(fields["device"])
            start_ms, end_ms = (None if fields[name] is None else int(fields[name]) for name in ("start_ms", "end_ms"))
            marks = tuple(Mark(str(stream), *map(int, numbers)) for stream, *numbers in fields["marks"])
            senders = frozenset(map(str, fields["senders"]))
            erasure = cls(str(fields["site"]), device, start_ms, end_ms, int(fields["time_ms"]), marks, senders)
            return erasure if fields["version"] == _VERSION else None
        except ValueError, TypeError, KeyError, OverflowError, RecursionError:
            return None

    def has_time(self, time_ms: int) -> bool:
        """Whether the time of an event or of a value is in the period."""
        return (self.start_ms is None or self.start_ms <= time_ms) and (self.end_ms is None or time_ms < self.end_ms)

    def covers(self, stream: str, sequence: int, received_ms: int) -> bool:
        """Whether the site had delivered this event before the erase."""
        return any(
            sequence <= one.sequence and stream == one.stream and one.first_ms <= received_ms <= one.last_ms
            for one in self.marks
        )


class Erasures:
    """All erasures of one table. It is false if there are none, so a writer then skips every check."""

    def __init__(self, erasures: Iterable[Erasure] = ()) -> None:
        self.by_key = {one.key: one for one in erasures}
        self._by_site: defaultdict[str, list[Erasure]] = defaultdict(list)
        for one in self.by_key.values():
            self._by_site[one.site].append(one)
        self._covered_to_ms = max((mark.last_ms for one in self for mark in one.marks), default=TIME_MS_MIN)

    def __iter__(self) -> Iterator[Erasure]:
        return iter(self.by_key.values())

    def __len__(self) -> int:
        return len(self.by_key)

    def has_event(self, event: Event) -> bool:
        """Whether an event was erased."""
        covering = self._covering(event)
        return bool(covering) and any(
            one.has_time(event.event_time_ms) and one.device in (None, digest_of(event.device)) for one in covering
        )

    def of_values(self, event: Event, sender: Sender, topic: str) -> Callable[[int], bool] | None:
        """Return a test for the times of a sender's values in an event, or None if none of them was erased.

        A value can have another device or time than its event, so an event may stay while its values are erased.
        """
        if not (covering := self._covering(event)):
            return None
        name = digest_of(sender.device, topic, sender.source)
        periods = [one.has_time for one in covering if one.device is None or name in one.senders]
        return (lambda time_ms: any(has_time(time_ms) for has_time in periods)) if periods else None

    def of_whole_site(self, site: str) -> list[Erasure]:
        """Return the erasures of all of a site's readings."""
        return [one for one in self._by_site.get(digest_of(site), ()) if one.is_whole_site]

    def has_loss(self, site: str, stream: str, last_sequence: int, time_ms: int) -> bool:
        """Whether a loss record belongs to the erased history of a whole site."""
        return any(
            time_ms <= one.time_ms
            and any(mark.stream == stream and last_sequence <= mark.sequence for mark in one.marks)
            for one in self.of_whole_site(site)
        )

    def _covering(self, event: Event) -> Sequence[Erasure]:
        received_ms = event.receive_time_ms
        received_ms = min(max(event.event_time_ms if received_ms is None else received_ms, TIME_MS_MIN), TIME_MS_MAX)
        if received_ms > self._covered_to_ms or not (of_site := self._by_site.get(digest_of(event.edge))):
            return ()
        sequence = storable_sequence(event) or 0
        return [one for one in of_site if one.covers(event.stream, sequence, received_ms)]

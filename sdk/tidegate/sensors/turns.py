"""Tells names that follow one another from names that keep taking turns.

A name is a client id, or a word in a payload. A run is a period in which only one name has published. Events may come
again or out of order, as they do after a restart or from several partitions, so runs are sorted by their positions.
"""

from __future__ import annotations

import re
import zlib
from bisect import bisect_right
from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Final, NamedTuple

Position = tuple[int, int]
"""An event's receive time in ms, and its sequence."""

_ANY_SEQUENCE: Final = 2**63
_WORDS: Final = re.compile(r"[A-Z]?[a-z]{1,15}(?:[-_ ][A-Z]?[a-z]{1,15})*")
_RUNS_MAX: Final = 48
_NAME_CHARS_MAX: Final = 48
_RETURNS_CONTESTED: Final = 10
_LASTING_MS: Final = 60_000
_LASTING_EVENTS: Final = 3
_ALONE_MS_MAX: Final = 8 * 86_400_000
"""Nothing was publishing beside a name that was alone for this long."""
_VISIT_MS: Final = 4 * 3_600_000

# A fleet that is too large for the runs shows by a sample of its names. Within these turns, 17 % of random 16-bit ids
# come up again, so 20 of the 24 do with a chance of less than one in 10^11.
_SAMPLE_NAMES: Final = 24
_SAMPLE_RETURNS: Final = 20
_SAMPLE_TURNS: Final = 12_000

_CHANGES_MAX: Final = 100
"""How many changes of a doubtful field are remembered. A counter that wraps after 64 or more never fits twice."""


class Evidence(NamedTuple):
    """How many returns make several sensors."""

    among_equals: int
    for_newcomer: int
    """This applies beside a name that has long been alone."""


@dataclass(slots=True)
class Run:
    """A period with one name."""

    name: str
    first: Position
    last: Position
    events: int = 1
    """It stops counting when the run has enough of them to be lasting."""

    @property
    def length_ms(self) -> int:
        """The time between its first and its last event."""
        return self.last[0] - self.first[0]

    @property
    def is_lasting(self) -> bool:
        """Whether it is more than one report or one burst."""
        return self.events >= _LASTING_EVENTS and self.length_ms > _LASTING_MS


@dataclass(slots=True)
class Split:
    """The verdict that the names are several sensors."""

    since_ms: int = 0
    """From this time on, values of other sensors may have been taken for those of the first."""
    heirs: list[str] = field(default_factory=list)
    """The names that had followed one another before. They stay one sensor, which now publishes as the last of them."""
    may_be_visit: bool = False
    """Whether one newcomer has joined a sensor, and may leave again soon."""


@dataclass(slots=True)
class Turns:
    """The names of one kind in one group."""

    first: str
    """The name that the sensor keeps."""
    runs: list[Run] = field(default_factory=list)
    count: int = 0
    """How often the name has changed."""
    sample: dict[str, bool] | None = None
    """The first names of a period, and whether each has returned."""
    sample_ms: int = 0
    split: Split | None = None
    """A new verdict is a new object."""

    @classmethod
    def after(cls, lives: Mapping[str, Collection[int]]) -> Turns:
        """Continue where stored series end. Each name comes with the receive times of its first and last values."""
        spans = sorted((max(times_ms), min(times_ms), name) for name, times_ms in lives.items())[-_RUNS_MAX:]
        newest_ms, began_ms, newest = spans[-1]
        turns = cls(newest)
        recent = [one for one in spans if one[0] >= min(began_ms, newest_ms - _ALONE_MS_MAX)]
        # A technician's visit also lies within a sensor's life, but it is brief by comparison.
        overlaps = sum(
            one[0] - max(one[1], later[1]) > min((later[0] - later[1]) / 4, _VISIT_MS)
            for one, later in pairwise(recent)
        )
        if overlaps and 4 * overlaps >= len(recent) - 1:
            turns.settle()
            return turns
        for last_ms, first_ms, name in spans:
            first = max((first_ms - 1, 0), turns.runs[-1].last if turns.runs else (-1, 0))
            turns.runs.append(Run(shortened(name), first, (last_ms - 1, _ANY_SEQUENCE)))
        return turns

    @property
    def is_settled(self) -> bool:
        """Whether no event can change the verdict."""
        return self.split is not None and not self.split.heirs

    @property
    def has_ever_new_names(self) -> bool:
        """Whether dozens of names have followed one another."""
        return len({run.name for run in self.runs}) > _SAMPLE_NAMES

    @property
    def has_unrelated_names(self) -> bool:
        """Whether its first three names are different words, such as boiler, pump and door.

        A client that changes its id keeps the beginning, or draws digits, or draws a long one.
        """
        if len(self.runs) != 3 or self.runs[0].is_lasting:
            return False
        return len({run.name[:3] for run in self.runs if _WORDS.fullmatch(run.name)}) == 3

    def has_just_interrupted(self, runs_min: int) -> bool:
        """Whether the newest run may only interrupt the name before it, which has had at least this many runs.

        A run stops being in doubt with its second event. If the other name came first and has returned, it must last.
        """
        if self.split is not None or len(self.runs) < 2 or self.has_ever_new_names:
            return False
        counts, (before, newest) = Counter(run.name for run in self.runs), self.runs[-2:]
        if counts[before.name] >= max(counts[newest.name], 2):
            return not newest.is_lasting
        return newest.events == 1 and counts[before.name] >= runs_min

    def owner(self, name: str) -> str:
        """Return the name of the sensor that publishes under this name."""
        return self.first if self.split is None or shortened(name) in self.split.heirs else name

    def note(self, name: str, at: Position, needed: Evidence) -> bool:
        """Take an event. Return whether it begins a run or changes the verdict."""
        if self.is_settled:
            return False
        name = shortened(name)
        if not self.runs:
            self.runs.append(Run(name, at, at))
            return False
        newest = self.runs[-1]
        if at < newest.last and at[1] > newest.last[1]:  # the edge's clock has stepped back
            at = newest.last[0], at[1]
        if self.split is not None:
            return at > newest.last and self._review(self.split, name, at)
        if not self._place(name, at):
            return False
        self.count += 1
        if self._has_sample_returned(name, at):
            self.settle(self.sample_ms)
        elif [run.name for run in self.runs].count(name) > 1:
            self._judge(needed)
        return True

    def extend(self, name: str, at: Position) -> bool:
        """Take an event that can't change the verdict, which is the usual case. Otherwise return False."""
        if self.split is not None:
            return not self.split.heirs
        if not self.runs or (run := self.runs[-1]).name != name or at <= run.last:
            return False
        run.last = at
        if run.events < _LASTING_EVENTS:
            run.events += 1
        return True

    def settle(self, since_ms: int = 0) -> None:
        """Make each name a sensor of its own, for good."""
        self.split, self.runs, self.sample = Split(since_ms), [], None

    @property
    def is_contested(self) -> bool:
        """Whether names return more often than by chance, although they still count as one sensor."""
        counts = sorted(Counter(run.name for run in self.runs).values())
        if self.split is not None or len(counts) < 2:
            return False
        return counts[-1] > _RETURNS_CONTESTED or (counts[-2] > 2 and len(self.runs) >= 2 * len(counts))

    def _place(self, name: str, at: Position) -> bool:
        """Add an event to the runs, and return whether it begins a new one."""
        runs = self.runs
        index = len(runs) if at >= runs[-1].last else bisect_right(runs, at, key=lambda run: run.first)
        before = runs[index - 1] if index else None
        if before is None and len(runs) >= _RUNS_MAX:
            return False
        if before is not None and before.name == name:
            if at > before.last:
                before.last, before.events = at, min(before.events + 1, _LASTING_EVENTS)
            return False
        if before is not None and at < before.last:  # it comes from another partition, and interrupts that run
            runs.insert(index, Run(before.name, (at[0], at[1] + 1), before.last, before.events))
            before.last = at
        elif index < len(runs) and runs[index].name == name:
            runs[index].first = at
            return False
        runs.insert(index, Run(name, at, at))
        del runs[:-_RUNS_MAX]
        return True

    def _has_sample_returned(self, name: str, at: Position) -> bool:
        if self.sample is None or self.count % _SAMPLE_TURNS == 0:
            self.sample, self.sample_ms = {}, at[0]
        if name in self.sample or len(self.sample) < _SAMPLE_NAMES:
            self.sample[name] = name in self.sample
            return sum(self.sample.values()) >= _SAMPLE_RETURNS
        return False

    def _judge(self, needed: Evidence) -> None:
        runs = self.runs
        returns, start = self._returns()
        if returns < needed.among_equals:
            return
        period_ms = max(runs[-1].last[0] - runs[start].last[0], _LASTING_MS)
        alone = [index for index in range(start + 1) if runs[index].length_ms > period_ms]
        if not alone:
            self.settle(min(self.sample_ms, runs[0].last[0]))
        elif returns >= needed.for_newcomer:
            host, later = runs[alone[-1]], {run.name for run in runs[alone[-1] :]}
            heirs = [*dict.fromkeys(run.name for run in runs if run.name not in later), host.name]
            if shortened(self.first) in later - {host.name}:
                self.settle(self.sample_ms)
            else:
                self.split, self.runs, self.sample = Split(host.last[0], heirs, len(later) == 2), runs[-1:], None

    def _returns(self) -> tuple[int, int]:
        """Find the latest runs in which each name has come twice on average. Return their returns, and their start.

        The returns of the most frequent name don't count, because a sensor returns after every test message.
        """
        runs, counts, most, found = self.runs, Counter[str](), 0, (0, 0)
        for length, run in enumerate(reversed(runs), 1):
            if length > 1 and run.is_lasting and runs[1 - length].is_lasting:  # one has taken over from the other
                break
            counts[run.name] += 1
            most = max(most, counts[run.name])
            if length >= 2 * len(counts):
                found = length - len(counts) - (most - 1), len(runs) - length
            if run.length_ms > _ALONE_MS_MAX:
                break
        return found

    def _review(self, split: Split, name: str, at: Position) -> bool:
        """Take a new event after others have joined a sensor. Return whether it changes the verdict."""
        self._place(name, at)
        del self.runs[:-1]
        if name == split.heirs[-1]:
            if split.may_be_visit and self.runs[0].length_ms > _VISIT_MS:
                self.split = None
        elif name in split.heirs or name == shortened(self.first):  # it had only been silent
            self.settle(self.sample_ms)
        elif split.may_be_visit and at[0] - split.since_ms > _VISIT_MS:
            self.split = Split(split.since_ms, split.heirs)
        return self.split is not split


@dataclass(slots=True)
class Changes:
    """The recent contents of a field that either counts messages or names sensors.

    A counter moves on, and a sensor's id returns. One retransmission or one restart of a counter is not enough.
    """

    checksums: list[int] = field(default_factory=list)
    last: Position = (-1, -1)
    is_returning: bool = False
    """Whether the contents have each come twice on average, as in A, B, A, B."""

    def note(self, text: str, at: Position) -> bool:
        """Take an event, and return whether the field has changed. An event from before the last change is ignored."""
        recent, checksum = self.checksums, _checksum(text)
        if (recent and recent[-1] == checksum) or (at < self.last and at[1] <= self.last[1]):
            return False
        has_returned, self.last = checksum in recent, at
        recent.append(checksum)
        del recent[:-_CHANGES_MAX]
        self.is_returning = has_returned and len(recent) >= 2 * len(set(recent))
        return True


def shortened(name: str) -> str:
    """Return a name of bounded length that stands for this one."""
    return name if len(name) <= _NAME_CHARS_MAX else f"{name[: _NAME_CHARS_MAX - 9]}~{_checksum(name):08x}"


def _checksum(text: str) -> int:
    return zlib.crc32(text.encode(errors="backslashreplace"))

"""Works out when a site's edge was not running, because its sensors were then unheard and not silent. No I/O."""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterator
from dataclasses import dataclass, field
from heapq import merge
from math import inf
from operator import itemgetter
from typing import Annotated, Final

from pydantic import Field

_KEPT_MAX: Final = 32
"""So many of the pauses and starts before the site's progress are kept. The later ones are needed for its backlog."""
_PAUSES_MAX: Final = 100_000
"""A pause that is forgotten counts as silence, so these limits hide no alarm."""
_WAITING_MAX: Final = 1_000
_REPORT_MS: Final = 60_000
"""A longer time without a sign of life is a pause, whatever the rules are."""
_FRESH_STARTS_MAX: Final = 2
"""Later restarts only pause the count, so that a nightly reboot can't hide a dead sensor."""


@dataclass(slots=True)
class Uptime:
    """What is known of one edge. All times are by its clock."""

    alive_ms: int = 0
    """The last time at which it is known to have run."""
    pauses: list[tuple[int, int]] = field(default_factory=list)
    """The recent periods without such evidence. A short one stays only if it is the last, or contains a start."""
    starts_ms: list[int] = field(default_factory=list)
    runs_ms: Annotated[dict[int, int], Field(exclude=True)] = field(default_factory=dict)
    """For each recent start, the time until which that process is known to have run."""
    reported_ms: int = 0
    """The time of its last status report. No start before that will be reported any more."""

    def __post_init__(self) -> None:
        self.starts_ms.sort()  # a snapshot of 0.6.0 has them in the order of the reports

    def known_ms(self, waiting: int) -> float:
        """Return until when its starts are known. A report precedes a backlog, so a long one does not wait for more."""
        return self.reported_ms if waiting < _WAITING_MAX else inf

    def note_alive(self, time_ms: int, pause_ms_min: float) -> None:
        """Take the time of an event, or of the site's progress."""
        if time_ms <= self.alive_ms:
            return
        pause_ms = time_ms - self.alive_ms
        if (pause_ms > pause_ms_min or pause_ms > _REPORT_MS) and self.alive_ms:
            if (last := self.pauses[-1:]) and last[0][1] - last[0][0] <= pause_ms_min and not self._has_start(*last[0]):
                self.pauses.pop()
            stop_ms = max([self.alive_ms, *(b for a, b in self.runs_ms.items() if a <= self.alive_ms)])
            self.pauses += [(stop_ms, time_ms)] if stop_ms < time_ms else []
            del self.pauses[:-_PAUSES_MAX]
        self.alive_ms = time_ms

    def note_start(self, time_ms: int) -> None:
        """Take the start time in a status report."""
        if time_ms not in self.starts_ms:
            insort(self.starts_ms, time_ms)

    def note_running(self, started_ms: int, until_ms: int) -> None:
        """Take the lifetime of a process so far. An idle edge sends nothing for hours, and that is no pause."""
        self.runs_ms[started_ms] = max(until_ms, self.runs_ms.get(started_ms, 0))
        self.reported_ms = max(self.reported_ms, until_ms)
        first = bisect_left(self.pauses, started_ms, key=itemgetter(0))
        self.pauses[first:] = [(max(a, until_ms), b) for a, b in self.pauses[first:] if until_ms < b]

    def trim(self, complete_ms: int) -> None:
        """Forget the oldest of the pauses and starts that the site's progress has passed."""
        del self.pauses[: max(0, bisect_right(self.pauses, complete_ms, key=itemgetter(1)) - _KEPT_MAX)]
        del self.starts_ms[: max(0, bisect_right(self.starts_ms, complete_ms) - _KEPT_MAX)]
        for started_ms in sorted(one for one in self.runs_ms if one <= complete_ms)[:-_KEPT_MAX]:
            del self.runs_ms[started_ms]

    def silent_at_ms(self, heard_ms: int, silent_ms: int, *, may_guess: bool = True) -> int:
        """When a sensor has been silent for `silent_ms`. After a restart of the edge, it gets the whole time again.

        An edge reports only its last start, so with `may_guess`, a long pause before that counts as a restart too.
        """
        has_forgotten = len(self.starts_ms) >= _KEPT_MAX and heard_ms < self.starts_ms[0]
        due_ms, restarts = heard_ms + silent_ms, has_forgotten * _FRESH_STARTS_MAX
        if not self.starts_ms or heard_ms >= self.starts_ms[-1]:
            return due_ms
        pauses = self._early_pauses(heard_ms) if may_guess else ()
        for stop_ms, start_ms, is_known in merge(self._downtimes(heard_ms), pauses):
            if stop_ms >= due_ms:
                break
            if is_known or 2 * (start_ms - stop_ms) > silent_ms:
                restarts += 1
                due_ms = start_ms + silent_ms if restarts <= _FRESH_STARTS_MAX else due_ms + start_ms - stop_ms
        return due_ms

    def _has_start(self, after_ms: int, until_ms: int) -> bool:
        return bisect_right(self.starts_ms, after_ms) < bisect_right(self.starts_ms, until_ms)

    def _downtimes(self, after_ms: int) -> Iterator[tuple[int, int, bool]]:
        """Yield each known start after a time, with the last sign of life before it."""
        starts_ms, pauses = self.starts_ms, self.pauses
        for start_ms in starts_ms[bisect_right(starts_ms, after_ms) : bisect_right(starts_ms, self.alive_ms)]:
            at = bisect_left(pauses, start_ms, key=itemgetter(1))
            yield min(start_ms, pauses[at][0] if at < len(pauses) else start_ms), start_ms, True

    def _early_pauses(self, after_ms: int) -> Iterator[tuple[int, int, bool]]:
        """Yield the pauses that end between a time and the last start."""
        first = bisect_right(self.pauses, after_ms, key=itemgetter(1))
        end = bisect_left(self.pauses, self.starts_ms[-1], key=itemgetter(1))
        return ((*self.pauses[at], False) for at in range(first, end))

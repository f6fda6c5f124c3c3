"""Works out when a site's edge was not running, because its sensors were then unheard and not silent. No I/O."""

from dataclasses import dataclass, field
from typing import Annotated, Final

from pydantic import Field

_KEPT_MAX: Final = 32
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

    def note_alive(self, time_ms: int, pause_ms_min: float) -> None:
        """Take the time of an event, or of the site's progress."""
        if time_ms <= self.alive_ms:
            return
        pause_ms = time_ms - self.alive_ms
        if (pause_ms > pause_ms_min or pause_ms > _REPORT_MS) and self.alive_ms:
            for a, b in self.pauses[-1:]:
                if b - a <= pause_ms_min and not any(a < start <= b for start in self.starts_ms):
                    self.pauses.pop()
            self.pauses = [*self.pauses[-_KEPT_MAX:], (self.alive_ms, time_ms)]
            self._shorten_pauses()
        self.alive_ms = time_ms

    def note_start(self, time_ms: int) -> None:
        """Take the start time in a status report."""
        if time_ms not in self.starts_ms:
            self.starts_ms = [*self.starts_ms[-_KEPT_MAX:], time_ms]

    def note_running(self, started_ms: int, until_ms: int) -> None:
        """Take the lifetime of a process so far. An idle edge sends nothing for hours, and that is no pause."""
        self.runs_ms[started_ms] = max(until_ms, self.runs_ms.get(started_ms, 0))
        if len(self.runs_ms) > _KEPT_MAX:
            del self.runs_ms[next(iter(self.runs_ms))]
        self._shorten_pauses()

    def _shorten_pauses(self) -> None:
        for started_ms, until_ms in self.runs_ms.items():
            shortened = ((until_ms if started_ms <= a < until_ms else a, b) for a, b in self.pauses)
            self.pauses = [(a, b) for a, b in shortened if a < b]

    def silent_at_ms(self, heard_ms: int, silent_ms: int) -> int:
        """When a sensor has been silent for `silent_ms`. After a restart of the edge, it gets the whole time again."""
        due_ms, restarts = heard_ms + silent_ms, 0
        for stop_ms, start_ms in self._downtimes(heard_ms, silent_ms):
            if stop_ms < due_ms:
                restarts += 1
                due_ms = start_ms + silent_ms if restarts <= _FRESH_STARTS_MAX else due_ms + start_ms - stop_ms
        return due_ms

    def _downtimes(self, after_ms: int, silent_ms: int) -> list[tuple[int, int]]:
        """An edge reports only its last start, so a long pause before that may hide another one."""
        starts = [start for start in self.starts_ms if after_ms < start <= self.alive_ms]
        known = [(next((a for a, b in self.pauses if a < start <= b), start), start) for start in starts]
        last_start_ms = max(self.starts_ms, default=0)
        hidden = [(a, b) for a, b in self.pauses if after_ms < b < last_start_ms and 2 * (b - a) > silent_ms]
        return sorted([*known, *hidden])

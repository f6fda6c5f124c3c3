"""Decides whether a site's usual readings have stopped. No I/O: callers pass in how long the edge has run, in seconds.

Silence alone may be a closed shop, so it must last longer than the site's pauses explain. Devices that are turned away
during a silence are evidence of a fault, unless they were also turned away while the readings came.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final, Literal

HOUR_S: Final = 3_600
DAY_S: Final = 24 * HOUR_S

LEARNING_S: Final = 8 * DAY_S
"""Only after a whole week is it known that a site does not close."""
CLOSING_S: Final = 4 * HOUR_S
"""A site with such a pause closes at times, so it may also close for public holidays."""
HOLIDAYS_S: Final = 6 * DAY_S
"""Longer than a weekend with three public holidays."""
SILENCE_S_MIN: Final = HOUR_S
EVIDENCE_S: Final = 120
"""For how long devices must be turned away, with no reading in between."""
EXCLUDED_S: Final = 60

_DAYS_REMEMBERED: Final = 35
_INTERVALS_REMEMBERED: Final = 16
_INTERVALS_MIN: Final = 10
_REPEATS: Final = 3
"""What happens this often is no accident."""
_MARGIN: Final = 3
_RETRY_S_MAX: Final = 330
"""A device that is turned away tries again within this time, or with its next reading."""

Sign = Literal["excluded", "unmatched", "refused"]
"""A message that only the earlier filters forwarded, one that no filter names, or a refused connection or message."""
SIGNS: Final[tuple[Sign, ...]] = ("excluded", "unmatched", "refused")


@dataclass(slots=True)
class Streak:
    """The occurrences of one sign since the last reading, without a long break."""

    first_s: float
    last_s: float
    count: int = 0
    samples: int = 0


@dataclass(slots=True)
class SilenceRule:
    """What is usual at one site. The fields are stored, and times count from the edge's first start."""

    now_s: float = 0.0
    has_readings: bool = False
    observed_s: float = 0.0
    """For how long the usual readings have been observed."""
    quiet_since_s: float = 0.0
    is_meant: bool = False
    """Whether an operator has said that the present silence is meant."""
    was_reported: bool = False
    was_closed: bool = False
    """Whether the present silence has included a day that is declared as quiet."""
    intervals_s: list[float] = field(default_factory=list)
    pauses_s: dict[int, float] = field(default_factory=dict)
    """The longest pause that was not reported, for each of the last days with readings."""
    reported_pauses_s: dict[int, float] = field(default_factory=dict)
    usual_per_s: dict[Sign, float] = field(default_factory=dict)
    """The rate of each sign in about the last hour with readings."""
    counts: dict[Sign, int] = field(default_factory=dict)
    """The signs in the present silence."""
    streaks: dict[Sign, Streak] = field(default_factory=dict)

    def note(self, elapsed_s: float, readings: int, signs: Mapping[Sign, int], *, is_quiet_day: bool = False) -> None:
        """Take what has happened since the last call."""
        self.now_s = now_s = self.now_s + elapsed_s
        for sign, count in signs.items():
            if count:
                self.counts[sign] = self.counts.get(sign, 0) + count
                streak = self.streaks.setdefault(sign, Streak(now_s - elapsed_s, now_s))
                streak.last_s, streak.count, streak.samples = now_s, streak.count + count, streak.samples + 1
        if readings:
            self._end_pause()
            return
        if is_quiet_day:
            self.quiet_since_s, self.was_closed = now_s, True
        break_s = max(_RETRY_S_MAX, self._overdue_s())
        self.streaks = {sign: one for sign, one in self.streaks.items() if now_s - one.last_s <= break_s}

    def judge(self, declared_s: int | None = None) -> Sign | Literal["silent"] | None:
        """Return why the readings count as stopped, if they do. `declared_s` is the setting `quiet_s_max`."""
        if self.is_meant or declared_s == 0:
            return None
        limit_s = declared_s or self.limit_s()
        sign = next(filter(self._is_evidence, SIGNS), None)
        is_silent = limit_s is not None and self.now_s - self.quiet_since_s > limit_s
        # Evidence in the night does not make the night unusual.
        self.was_reported |= is_silent or (sign is not None and self._began_with_silence(sign))
        return sign or ("silent" if is_silent else None)

    def limit_s(self) -> float | None:
        """Return the longest silence that needs no attention, or None if the site has no usual readings."""
        if len(self.intervals_s) < _INTERVALS_MIN or self.observed_s < SILENCE_S_MIN:
            return None
        habits_s = sorted(self.reported_pauses_s.values())[: 1 - _REPEATS]
        longest_s = max((*self.pauses_s.values(), *habits_s), default=0)
        if self.observed_s < LEARNING_S or longest_s >= CLOSING_S:
            return HOLIDAYS_S if longest_s <= HOLIDAYS_S else 2 * longest_s
        return max(SILENCE_S_MIN, _MARGIN * longest_s)

    def _overdue_s(self) -> float:
        """After how long a reading is overdue while the site is open. The longest interval may have been a night."""
        return 1.5 * max(sorted(self.intervals_s)[:-1], default=HOUR_S if self.has_readings else 0)

    def _began_with_silence(self, sign: Sign) -> bool:
        return self.streaks[sign].first_s - self.quiet_since_s <= max(_RETRY_S_MAX, self._overdue_s())

    def _is_evidence(self, sign: Sign) -> bool:
        if (streak := self.streaks.get(sign)) is None:
            return False
        if sign == "excluded":
            return self.now_s - streak.first_s >= EXCLUDED_S
        span_s = streak.last_s - streak.first_s
        is_unusual = streak.count > _MARGIN * self.usual_per_s.get(sign, 0) * span_s
        is_overdue = self.now_s - self.quiet_since_s > self._overdue_s()
        return streak.samples >= _REPEATS and span_s >= EVIDENCE_S and is_unusual and is_overdue

    def _end_pause(self) -> None:
        pause_s, day = self.now_s - self.quiet_since_s, int(self.now_s // DAY_S)
        if self.has_readings and not self.was_closed:
            self.intervals_s = [*self.intervals_s[1 - _INTERVALS_REMEMBERED :], pause_s]
        if not self.has_readings:
            self.has_readings = True
        elif self.is_meant or self.was_closed or self.was_reported:
            if not (self.is_meant or self.was_closed):
                self.reported_pauses_s[day] = max(pause_s, self.reported_pauses_s.get(day, 0))
            if self.observed_s < LEARNING_S and (self.was_closed or pause_s >= CLOSING_S):
                self.observed_s = min(self.observed_s, SILENCE_S_MIN)  # the pause may have hidden the first weekend
        elif pause_s > 0:
            self.observed_s += pause_s
            self.pauses_s[day] = max(pause_s, self.pauses_s.get(day, 0))
            weight = min(1, pause_s / min(HOUR_S, self.observed_s))
            for sign in SIGNS:
                usual = self.usual_per_s.get(sign, 0)
                self.usual_per_s[sign] = usual + weight * (self.counts.get(sign, 0) / pause_s - usual)
        for old in sorted({*self.pauses_s, *self.reported_pauses_s})[:-_DAYS_REMEMBERED]:
            self.pauses_s.pop(old, None)
            self.reported_pauses_s.pop(old, None)
        self.quiet_since_s, self.counts, self.streaks = self.now_s, {}, {}
        self.is_meant = self.was_reported = self.was_closed = False

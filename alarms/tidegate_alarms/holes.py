"""Remembers the holes in a series' samples, and collects the old samples that fill them later. It does no I/O.

A logger that was offline may send its present reading first, and its buffer afterwards. The series judges the present
reading at once. If the pause before that reading was unusually long, the series also keeps its state from before the
pause. It then records its samples until nothing that has happened in the pause can change an alarm any more, which is
usually so after one normal sample. With these, buffers.py can judge the whole period again, in the order of time.

An old sample outside every hole belongs to a period that has been judged, so it is a duplicate. Where that is not sure,
because a hole has been forgotten, the period is reported as not judged.
"""

from bisect import bisect_left
from collections.abc import Hashable, Sequence
from copy import deepcopy
from dataclasses import dataclass, field
from itertools import batched, chain, groupby, pairwise
from math import inf
from operator import itemgetter
from typing import Annotated, Final, NamedTuple, Protocol

from pydantic import Field

from tidegate_alarms.clocks import BACKFILL_MS, TOLERANCE_MS, Expected, Placed
from tidegate_alarms.episodes import Episode
from tidegate_alarms.limit_units import converted
from tidegate_alarms.memory import RuleMemory
from tidegate_alarms.plan import Plan, Sample
from tidegate_alarms.rules import GuardRule, Rule
from tidegate_values.mapping_fields import FieldMeaning, Meaning
from tidegate_wire.uplink.device_time import AGE_MS_MAX

AWAITED_MS: Final = 86_400_000
"""A hole records its series' samples, and its guards remember their past, for at most this long after a pause."""
SAMPLES_MAX: Final = 100_000
"""The limit for one hole, after thinning."""
_EXACT_SAMPLES: Final = 2_000
_IDLE_SAMPLES_MAX: Final = 128
"""A hole is thinned out beyond the first number during an upload, and otherwise stays within the second."""
_HOLES_MAX: Final = 4
_GAPS_MAX: Final = 16
"""A hole with more gaps takes a buffer's own pauses for silence, as those of a logger that sends only changes."""
CLEARED_MAX: Final = 8
"""A series without times of its own remembers so many of its alarms, in case a buffer with times repeats them."""
_DOUBT_MS: Final = 3_600_000
"""Where a buffer is likely, old times count as the present only after this long without a new one."""
_FIRST_DOUBT_MS: Final = 120_000
"""The same for an alarming value after a series' only reading."""
_PAUSE_MS_MIN: Final = 2_000
_PAUSE_FACTOR: Final = 1.5
"""After so many times the usual spacing, a sample is missing."""
_PARTS_OF_WITHIN: Final = 128
_BATCH_MS: Final = 2_000
"""Old samples are judged together once none has come for this long, and at the latest after `TOLERANCE_MS`."""
_TIME: Final = itemgetter(0)

Period = tuple[int, int]


class Watched(Protocol):
    """What a hole needs of its series."""

    name: str
    plan: Plan
    episodes: dict[str, Episode]
    memory: dict[str, RuleMemory] | None

    @property
    def quantity(self) -> str:
        """The name that may suggest its unit."""

    @property
    def last(self) -> Sample | None:
        """The last usable value, with the time of the last sample."""


class Incident(NamedTuple):
    """An episode that the series or a buffer has had, reduced to what recognizes it."""

    id: str
    rule: str
    began_ms: int
    ended_ms: int | None
    is_sent: bool

    @classmethod
    def of(cls, rule: str, episode: Episode) -> Incident:
        """Reduce a rule's episode."""
        ended_ms = episode.returned_ms or episode.ended_ms
        return cls(episode.id, rule, episode.began_ms, ended_ms, is_sent=episode.raised_ms is not None)

    def is_same(self, other: Incident) -> bool:
        """Whether another one has this one's beginning or end in it. One that lies strictly inside is a further one."""
        own_ms, other_ms = self.ended_ms or inf, other.ended_ms or inf
        has_beginning = other.began_ms == self.began_ms or other.began_ms < self.began_ms < other_ms
        return self.rule == other.rule and (has_beginning or other.began_ms < own_ms <= other_ms)


@dataclass(slots=True)
class Hole:
    """A series' state before a pause, and its samples since. Further pauses belong to it for as long as it records."""

    last: Sample | None = None
    episodes: dict[str, Episode] = field(default_factory=dict)
    memory: dict[str, RuleMemory] | None = None
    """The state. A series that was new has none."""
    samples: list[Sample] = field(default_factory=list)
    pauses: list[Period] = field(default_factory=list)
    gaps: list[Period] = field(default_factory=list)
    """The pauses as they were, and what no buffer has covered of them."""
    incidents: dict[str, Incident] = field(default_factory=dict)
    is_recording: bool = False
    calm_ms: int | None = None
    """Since when the recorded samples have been normal."""
    is_changed: bool = False
    """Whether the present upload has added samples."""
    thinned: int = 0
    """The number of samples after the last thinning."""
    silence_ms: int | None = None
    """If live samples without times have come during its first pause: the longest time between two of them."""

    @property
    def period(self) -> Period:
        """From the state to the last sample."""
        return self.last.time_ms if self.last else self.pauses[0][0], self.samples[-1].time_ms

    def overlaps(self, from_ms: float, to_ms: float) -> bool:
        """Whether its period has a time in common with another."""
        return from_ms <= self.period[1] and self.period[0] < to_ms

    def awaits(self, time_ms: int) -> bool:
        """Whether a time lies in one of its pauses."""
        at = bisect_left(self.pauses, time_ms, key=_TIME)
        return at > 0 and time_ms < self.pauses[at - 1][1]

    def long_gaps(self, spacing_ms: int) -> list[Period]:
        """Return the gaps that have room for a sample."""
        return [(a, b) for a, b in self.gaps if b - a > _PAUSE_FACTOR * spacing_ms]

    def heard_gaps(self, spacing_ms: int) -> list[Period]:
        """Return the gaps in which live samples must have come. No buffered value holds through them."""
        gaps = self.long_gaps(spacing_ms) if self.silence_ms is not None else []
        first_ms, last_ms = self.samples[0].time_ms, self.pauses[0][1]
        return [(a, b) for a, b in gaps if first_ms < b <= last_ms and b - a > (self.silence_ms or 0) + TOLERANCE_MS]

    def record(self, samples: Sequence[Sample], series: Watched) -> None:
        """Add the series' newest samples."""
        for sample in samples:
            self.calm_ms = calm_since(self.calm_ms, self.samples[-1] if self.samples else None, sample, series)
            if self.awaits(sample.time_ms - 1) and not self.awaits(sample.time_ms):  # it follows a pause
                self.calm_ms = calm_since(None, None, sample, series)
            self.samples.append(sample)
        self.thin(series)
        is_full = len(self.samples) > (SAMPLES_MAX if self.is_changed else _IDLE_SAMPLES_MAX + self.thinned // 2)
        is_late = samples[-1].time_ms - self.pauses[-1][1] > AWAITED_MS
        self.is_recording = not (is_full or is_late or has_settled(self.calm_ms, samples[-1], series.plan))

    def insert(self, sample: Sample, series: Watched) -> bool:
        """Add an old sample, unless it has one with that time. Return False if there is no room."""
        at = bisect_left(self.samples, sample.time_ms, key=_TIME)
        if self.samples[at].time_ms != sample.time_ms:
            if len(self.samples) >= SAMPLES_MAX:
                return False
            self.samples.insert(at, sample)
            self.is_changed = True
            self.thin(series)
        return True

    def cover(self, from_ms: int, to_ms: int) -> None:
        """Take that a buffer has sent all samples of a period."""
        parts = ((part for part in ((a, min(b, from_ms)), (max(a, to_ms), b))) for a, b in self.gaps)
        self.gaps = [(a, b) for both in parts for a, b in both if a < b]

    def thin(self, series: Watched, *, at_once: bool = False) -> None:
        """Of samples in a row that the rules treat alike, keep the first, the last, the lowest and the highest."""
        allowed = max(2 * self.thinned, _EXACT_SAMPLES if self.is_changed else _IDLE_SAMPLES_MAX // 4)
        if len(self.samples) <= allowed and not at_once:
            return
        ends_ms, kept = {time_ms for period in self.pauses + self.gaps for time_ms in period}, []
        for _, alike in groupby(self.samples, lambda one: _kind_of(one, series)):
            run = list(alike)
            by_number = sorted(run, key=lambda one: one.number or 0)
            times_ms = {one.time_ms for one in (run[0], run[-1], by_number[0], by_number[-1])}
            kept += [one for one in run if one.time_ms in times_ms or one.time_ms in ends_ms]
        self.samples, self.thinned = kept, len(kept)


@dataclass(slots=True)
class Upload:
    """The old samples that a series is receiving. Its times of arrival say when to judge them."""

    pause_ms: int
    """The longest time between two of its messages."""
    live_spacing_ms: int
    """The series' spacing before the upload, if it was known. An upload may pause from one live sample to the next."""
    arrived_ms: int
    span: Period
    """The times in the last message."""
    due_ms: int = 0
    unjudged_ms: int | None = None
    """When the first message has arrived that has not been judged."""
    direction: int = 0
    """1 while it sends the oldest samples first, and -1 while it sends the newest first."""
    lost: Period | None = None
    """The times of the samples that can't be judged."""

    def open_gaps(self, hole: Hole, spacing_ms: int) -> list[Period]:
        """Return the gaps in which samples may still come: those that are long enough, and that it has not passed."""
        gaps = hole.long_gaps(spacing_ms)
        if not self.direction:
            return gaps
        return [(a, b) for a, b in gaps if (b > self.span[1] if self.direction > 0 else a < self.span[0])]


@dataclass(slots=True)
class Holes:
    """The holes of one series, oldest first."""

    sure_ms: int
    """From this time on, all that has been left out lies in a hole that is known."""
    holes: list[Hole] = field(default_factory=list)
    spacing_ms: int = 0
    """The usual time between two samples. It follows a shorter one at once, and a longer one slowly."""
    old_ms: int = 0
    """The time of the last old sample."""
    old_spacing_ms: int = 0
    old_count: int = 0
    """The shortest time between two samples of the last upload, and their number."""
    live_spacing_ms: int = 0
    """Like `spacing_ms`, without regard to old samples."""
    old_heard_ms: int = 0
    overtaken_ms: int = 0
    """When the last old sample has arrived, and the last one that a new sample has followed."""
    upload: Upload | None = None
    declared: tuple[FieldMeaning, ...] = ()
    """What the mappings declared about the field when that sample came."""
    usual_ms: Annotated[float, Field(exclude=True)] = 0
    """`take` need not get a normal sample that comes within this time after the last one."""

    @classmethod
    def of(cls, series: Watched, time_ms: int, cleared: Sequence[Incident], silence_ms: int) -> Holes:
        """Begin with a series' first sample that has a time of its own.

        All time before a new series is a hole. That is also so if only a device's buffer has times of its own. The hole
        then gets the series' last alarms and its longest silence, and leaves out the time of any earlier alarms.
        """
        last = series.last
        if last and last.time_ms <= time_ms:
            return cls(last.time_ms)
        end_ms = last.time_ms if last else time_ms
        known_ms = (cleared[0].ended_ms or 0) if len(cleared) >= CLEARED_MAX else 0
        pause = max(end_ms - AGE_MS_MAX, min(known_ms, end_ms)), end_ms
        hole = Hole(pauses=[pause], gaps=[pause], is_recording=True)
        if last:
            hole.incidents, hole.silence_ms = {one.id: one for one in cleared}, silence_ms
            hole.record([last], series)
        return cls(pause[0], [hole])

    @property
    def _pause_ms(self) -> float:
        return max(_PAUSE_MS_MIN, _PAUSE_FACTOR * self.spacing_ms)

    @property
    def buffer_spacing_ms(self) -> int:
        """The time between two buffered samples. Live ones may come much more often."""
        return self.old_spacing_ms if self.old_count > 2 else self.spacing_ms  # two may lie far apart

    def expects(self, time_ms: int) -> Expected:
        """Return what speaks for a buffer, if an old sample has this time."""
        if not any(hole.awaits(time_ms) for hole in self.holes):
            return Expected.NO
        return Expected.HOLE if self.upload is None else Expected.UPLOAD

    def patience_ms(self, sample: Sample, offset_ms: int, heard_ms: int, series: Watched) -> float:
        """Return for how long no new time must have come before an old sample may count as the present.

        A buffer is likely if the sample fits into an outage, or if live samples have come between old ones. The time
        before a series counts as an outage only until its spacing is known. That includes the pause which the
        first correction of a slow clock leaves. A new alarm waits less than anything else.
        """
        holes = [one for one in self.holes if one.awaits(sample.time_ms + offset_ms)]
        overdue_ms = _PAUSE_FACTOR * self.live_spacing_ms
        is_outage = any(one.last or (sample.time_ms > one.pauses[0][1] and not offset_ms) for one in holes)
        is_urgent = not series.episodes and (sample.flaw or series.plan.is_alarming(sample, series.quantity))
        if is_outage or heard_ms - self.overtaken_ms <= _DOUBT_MS:
            return min(max(overdue_ms, BACKFILL_MS), _DOUBT_MS) if is_urgent else _DOUBT_MS
        if holes and not overdue_ms:
            return _FIRST_DOUBT_MS if is_urgent else _DOUBT_MS
        return min(overdue_ms, BACKFILL_MS) if holes or series.episodes else 0

    def awaited_from_ms(self, time_ms: int) -> int:
        """Return the earliest time for which a buffer is likely to come, given that of the series' last sample."""
        awaited = (one for one in self.holes if one.is_changed or one.pauses[-1][1] + AWAITED_MS > time_ms)
        return min((one.period[0] for one in awaited), default=time_ms)

    def take(self, placed: Placed, heard_ms: int, series: Watched, meaning: Meaning | None) -> bool:
        """Take the samples of a message before the series judges the new ones, and return whether any may be new.

        An old sample may be from a clock that was set back, which the next one will show. If that would be too late
        for a rule with `silent_for`, an old sample that comes on schedule counts as new.
        """
        if placed.old:
            self.declared, self.old_heard_ms = meaning.entries if meaning else (), heard_ms
            self._take_old(placed.old, heard_ms, series)
        has_recorded = self._take_new(placed.samples, series) if placed.samples else True
        self.usual_ms = 0 if has_recorded or self.upload or not self.spacing_ms else self._pause_ms
        is_due = series.last and max(heard_ms - series.last.time_ms, series.plan.silent_ms / 2) <= self._pause_ms
        return bool(placed.samples or is_due or (self.upload and self.upload.arrived_ms == heard_ms))

    def _take_new(self, samples: Sequence[Sample], series: Watched) -> bool:
        """Return whether a hole has recorded them."""
        last, pauses = series.last, []
        before_ms = last.time_ms if last else None
        if self.holes and self.holes[-1].samples and samples[0].time_ms < self.holes[-1].samples[-1].time_ms:
            self.forget(samples[0].time_ms)  # the clock was ahead
        for time_ms in map(_TIME, samples):
            if before_ms is not None and (distance_ms := time_ms - before_ms) > 0:
                pauses += [(before_ms, time_ms)] if distance_ms > self._pause_ms else []
                self.spacing_ms = _next_spacing_ms(self.spacing_ms, distance_ms)
                self.live_spacing_ms = _next_spacing_ms(self.live_spacing_ms, distance_ms)
            before_ms = time_ms
        for hole in self.holes[-1:] if pauses else ():  # a logger that always has pauses needs a new hole at times
            hole.is_recording &= pauses[0][0] - hole.pauses[0][1] < AWAITED_MS
        if pauses and not (self.holes and self.holes[-1].is_recording):
            self._make_room()
            episodes = {name: one for name, one in series.episodes.items() if not one.is_silence}
            self.holes.append(Hole(last, deepcopy(episodes), deepcopy(series.memory), is_recording=True))
        self.overtaken_ms = self.old_heard_ms
        if not (self.holes and (hole := self.holes[-1]).is_recording):
            return False
        hole.pauses += pauses
        hole.gaps += pauses
        hole.record(samples, series)
        hole.is_recording |= not self.spacing_ms  # the next pause can't be told from a hole, and needs no second one
        return True

    def _take_old(self, samples: Sequence[Sample], heard_ms: int, series: Watched) -> None:
        span, is_news = (samples[0].time_ms, samples[-1].time_ms), False
        upload = self.upload or Upload(0, self.spacing_ms, heard_ms, span)
        self.old_count *= self.upload is not None
        for sample in samples:
            time_ms = sample.time_ms
            hole = next((one for one in self.holes if one.awaits(time_ms)), None)
            if distance_ms := abs(time_ms - self.old_ms) * bool(self.old_ms):
                if 2 * distance_ms <= self.spacing_ms and series.last:  # so every pause so far has been a hole
                    self.sure_ms = series.last.time_ms
                self.spacing_ms = min(self.spacing_ms or distance_ms, distance_ms)
                self.old_spacing_ms = min(self.old_spacing_ms, distance_ms) if self.old_count > 1 else distance_ms
            self.old_ms, self.old_count = time_ms, self.old_count + (time_ms != self.old_ms)
            if hole and hole.insert(sample, series):
                is_news |= hole.is_changed
            elif hole or (self._may_lack(time_ms) and any(may_raise(one, sample, series) for one in series.plan.rules)):
                from_ms, to_ms = upload.lost or (time_ms, time_ms)
                is_news, upload.lost = True, (min(from_ms, time_ms), max(to_ms, time_ms))
        if is_news:
            self._go_on(upload, [*map(_TIME, samples)], heard_ms)

    def _may_lack(self, time_ms: int) -> bool:
        return time_ms < self.sure_ms and not any(one.overlaps(time_ms, time_ms + 1) for one in self.holes)

    def _go_on(self, upload: Upload, times_ms: list[int], heard_ms: int) -> None:
        """Note a message of an upload. It continues the last one, unless the upload has turned.

        Where a regular buffer has left samples out, a gap stays, because they may come later.
        """
        span = times_ms[0], times_ms[-1]
        if upload.span != span:
            direction = 1 if span > upload.span else -1
            if direction != -upload.direction:
                times_ms = sorted({*times_ms, upload.span[direction > 0]})
            upload.direction = 0 if direction == -upload.direction else direction
        left_out = [(a, b) for a, b in pairwise(times_ms) if b - a > _PAUSE_FACTOR * self.buffer_spacing_ms]
        is_regular = 2 * len(left_out) <= len(times_ms)
        for hole in self.holes:
            kept = left_out if is_regular and len(hole.gaps) + len(left_out) <= _GAPS_MAX else []
            for part in batched([times_ms[0], *chain(*kept), times_ms[-1]], 2, strict=True):
                hole.cover(*part)
        upload.pause_ms, upload.unjudged_ms = (
            max(upload.pause_ms, heard_ms - upload.arrived_ms),
            upload.unjudged_ms or heard_ms,
        )
        upload.due_ms = min(heard_ms + _BATCH_MS, upload.unjudged_ms + TOLERANCE_MS)
        self.upload, upload.span, upload.arrived_ms = upload, span, heard_ms

    def note(self, rule: str, episode: Episode) -> None:
        """Take an episode of the series, so that a buffer does not raise it again.

        If the first sample after an outage has ended it, its clear waits a moment for a buffer with the true end.
        """
        for hole in self.holes:
            from_ms, to_ms = hole.pauses[-1]
            if episode.ended_ms == to_ms > from_ms + BACKFILL_MS and episode.due_ms:
                episode.due_ms = max(episode.due_ms, to_ms + TOLERANCE_MS)
            if episode.id in hole.incidents or hole.overlaps(episode.began_ms, episode.ended_ms or inf):
                hole.incidents[episode.id] = Incident.of(rule, episode)

    def forget(self, time_ms: int) -> None:
        """Drop all holes, because the device's clock has been set."""
        self.holes, self.upload, self.sure_ms = [], None, time_ms

    def _make_room(self) -> None:
        """Forget the hole that lacks the least, but not the last one, which a buffer is most likely to fill."""
        idle = [one for one in self.holes[:-1] if not one.is_changed]
        if len(idle) + 1 >= _HOLES_MAX:
            hole = min(idle, key=_missing_ms)
            self.holes = [one for one in self.holes if one is not hole]
            self.sure_ms = max([self.sure_ms, *(to_ms for _, to_ms in hole.long_gaps(self.spacing_ms))])


def _next_spacing_ms(spacing_ms: int, distance_ms: int) -> int:
    return min(distance_ms, spacing_ms + spacing_ms // 4 or distance_ms)


def calm_since(since_ms: int | None, before: Sample | None, sample: Sample, series: Watched) -> int | None:
    """Return since when each sample has been normal, beyond any hysteresis. Under `unchanged_for`, that is a change."""
    for rule in series.plan.judging:
        if isinstance(rule, GuardRule) or rule.within_ms:
            continue
        if rule.unchanged_for:
            is_calm = before is not None and before.raw != sample.raw
        else:
            number = converted(sample.number, sample.unit, series.quantity, rule.unit)
            verdict = rule.is_alarming(sample.raw, number, is_raised=True)
            is_calm = verdict is False or (rule.momentary and not verdict)
        if not is_calm:
            return None
    return None if sample.flaw else since_ms or sample.time_ms


def has_settled(calm_ms: int | None, sample: Sample, plan: Plan) -> bool:
    """Whether the samples have been normal for so long that no earlier one can change an alarm."""
    reach_ms = max((rule.clear_after_ms + rule.within_ms for rule in plan.judging), default=0)
    return calm_ms is not None and sample.time_ms - calm_ms >= reach_ms


def _kind_of(sample: Sample, series: Watched) -> list[Hashable]:
    kind: list[Hashable] = [sample.flaw, sample.unit]
    for rule in series.plan.judging:
        if rule.within_ms:
            kind.append(sample.time_ms * _PARTS_OF_WITHIN // rule.within_ms)
        elif rule.unchanged_for:
            kind.append(sample.raw)
        elif rule.momentary:
            kind.append(may_raise(rule, sample, series) and sample.time_ms)
        else:
            number = converted(sample.number, sample.unit, series.quantity, rule.unit)
            kind += [rule.is_alarming(sample.raw, number, is_raised=one) for one in (False, True)]
    return kind


def may_raise(rule: Rule, sample: Sample, series: Watched) -> bool:
    """Whether a sample could raise a rule's alarm, with the right samples around it."""
    if rule.silent_ms or rule.within_ms or rule.unchanged_for:
        return not rule.silent_ms
    number = converted(sample.number, sample.unit, series.quantity, rule.unit)
    return bool(rule.is_alarming(sample.raw, number, is_raised=False))


def _missing_ms(hole: Hole) -> int:
    return max((b - a for a, b in hole.gaps), default=0)

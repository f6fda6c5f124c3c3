"""Judges the old samples that holes.py has collected, and joins the result with the present. It does no I/O.

A scratch series starts from the state before a hole, and takes the hole's samples in the order of time, as if they were
live. So each rule's logic exists only once. An incident of the scratch series is sent unless the real series, or an
earlier look at the same hole, has had it. What is still open at the end gives the real series its true beginning.

While an upload goes on, parts of the hole are still missing, and a value must not be taken to hold through them. So the
samples are judged in runs between such gaps. An incident that touches a gap waits until the gap is filled, or until the
upload is over. Only one that lasts into the present is raised at once, and its beginning is corrected later.
"""

from collections.abc import Iterator, Sequence
from copy import deepcopy
from dataclasses import dataclass, fields
from itertools import pairwise
from math import inf
from operator import itemgetter
from typing import Final

from tidegate.alarms import Alarm
from tidegate_alarms.clocks import TOLERANCE_MS
from tidegate_alarms.deferred import Deferred, settle_rule
from tidegate_alarms.episodes import Change, Episode, Step
from tidegate_alarms.holes import Hole, Holes, Incident, Period, Upload, calm_since, has_settled, may_raise
from tidegate_alarms.plan import Plan, Sample
from tidegate_alarms.rules import Rule
from tidegate_alarms.sensor_field import SensorField
from tidegate_alarms.series import Series
from tidegate_alarms.uptime import Uptime
from tidegate_values.mapping_fields import Meaning

_SMALL_GAP_FACTOR: Final = 2.5
"""A gap of so many times the spacing may be all that a logger has missed while it reconnected."""
_RESUMED_MS: Final = 600_000
"""An upload that has left a larger gap may go on after this long, whatever its pace has been."""
_LOST: Final = "its device has sent old samples that the service can no longer place among the others"
_NO_GUARD: Final = "its device has sent old samples, and the guard's value at that time is not known"
_LATE_GUARD: Final = "its guard's values for that time have come later"


def needs_progress(plan: Plan) -> bool:
    """Whether an upload must wait for the site's progress. Otherwise, the sensor's next message does as well."""
    return bool(plan.guards) or any(one.unchanged_for or (one.guard and one.guard.topic) for one in plan.rules)


def review(series: Series, deferred: Deferred, uptime: Uptime) -> Iterator[Change]:
    """Judge an upload that is due. It counts from the due time, so that a replay with other progress does the same."""
    if (holes := series.holes) and (upload := holes.upload):
        time_ms = max([upload.due_ms, *(one.settled_ms for one in (series.memory or {}).values())])
        yield from _Review(deferred, uptime, time_ms).of(series, holes, upload)


def finish(series: Series, deferred: Deferred, uptime: Uptime, complete_ms: int) -> Iterator[Change]:
    """Judge an upload as if nothing more came."""
    if (holes := series.holes) and (upload := holes.upload):
        look = _Review(deferred, uptime, max(complete_ms, upload.arrived_ms))
        yield from look.of(series, holes, upload, is_last=True)


@dataclass(frozen=True, slots=True)
class _Review:
    """One look at an upload. The series and its guards have had all events up to `complete_ms`."""

    deferred: Deferred
    uptime: Uptime
    complete_ms: int

    def of(self, series: Series, holes: Holes, upload: Upload, *, is_last: bool = False) -> Iterator[Change]:
        """Judge the upload of a series, and set the time of the next look."""
        changed = [hole for hole in holes.holes if hole.is_changed]
        spacing_ms = holes.buffer_spacing_ms
        over_ms = _over_at_ms(upload, changed, spacing_ms)
        is_over = is_last or over_ms <= self.complete_ms
        for hole in changed:
            is_left = is_over or not hole.overlaps(upload.span[0], upload.span[1] + 1)  # some uploads never end
            gaps = hole.heard_gaps(spacing_ms) if is_left else upload.open_gaps(hole, spacing_ms)
            yield from self._judge(series, hole, gaps, is_over=is_left)
            if is_left:
                yield from self._pass_on(series, hole)
                hole.is_changed = False
                hole.is_recording &= bool(hole.long_gaps(spacing_ms))
                hole.thin(series, at_once=True)
        if upload.lost and (is_over or upload.span[0] > upload.lost[1]):
            yield from series.not_judged([one.name for one in series.plan.judging], *upload.lost, _LOST)
            upload.lost = None
        holes.upload, upload.due_ms, upload.unjudged_ms = None if is_over else upload, over_ms, None

    def _pass_on(self, guard: Series, hole: Hole) -> Iterator[Change]:
        """Judge again what another sensor's buffer guards. An upload that is not over will do that by itself."""
        from_ms, to_ms = hole.samples[0].time_ms, hole.pauses[-1][1]
        for series, rule in self.deferred.guarded_by(guard):
            if series.key[:2] == guard.key[:2]:
                continue
            own = [one for one in series.holes.holes if one.overlaps(from_ms, to_ms)] if series.holes else []
            for one in own:
                if not one.is_changed:
                    yield from self._judge(series, one, [], is_over=True)
            steps = self._guard_steps(series, rule, hole.period)
            if not own and any(a.raises != b.raises and from_ms <= b.time_ms < to_ms for a, b in pairwise(steps)):
                yield from series.not_judged([rule.name], from_ms, to_ms, _LATE_GUARD)

    def _judge(self, series: Series, hole: Hole, gaps: Sequence[Period], *, is_over: bool) -> Iterator[Change]:
        deferred = [one for one in series.plan.rules if one.is_deferred and series.memory_of(one)]
        for rule in deferred:  # the series' own incidents must be known
            yield from settle_rule(series, rule, self.deferred.guard_steps(series, rule), self.complete_ms, self.uptime)
        ready = [one for one in deferred if is_over or not self._awaits_guard(series, one, hole)]
        guards = {one.name: self._guard_steps(series, one, hole.period) for one in ready}
        rules = [one for one in series.plan.rules if one.name in guards or not (one.silent_ms or one.is_deferred)]
        assert series.holes is not None
        for name, episode in series.episodes.items():
            series.holes.note(name, episode)
        starts_ms = sorted({-1, *(to_ms for _, to_ms in gaps)})
        for from_ms, to_ms in pairwise([*starts_ms, inf]):
            if not (samples := [one for one in hole.samples if from_ms <= one.time_ms < to_ms]):
                continue
            scratch, changes = _replay(series, hole if from_ms < 0 else Hole(), samples)
            is_present = to_ms == inf and hole.is_recording
            is_ahead = to_ms == inf and samples[-1].time_ms > self.complete_ms  # a deferred rule has yet to get there
            until_ms = self.complete_ms if is_present else min(self.complete_ms, samples[-1].time_ms)
            sure_ms = -inf if from_ms < 0 or is_over else _settled_at_ms(samples, series)
            for rule in rules:
                if rule.is_deferred:
                    changes += settle_rule(scratch, rule, guards[rule.name], until_ms, self.uptime)
                yield from _send_past(series, hole, rule, changes, sure_ms)
                if is_present or (is_ahead and rule.is_deferred):
                    if memory := scratch.memory_of(rule):  # the real guard lacks its buffer's steps
                        memory.settled_ms = max(memory.settled_ms, min(until_ms, hole.pauses[-1][1]))
                    yield from _join(series, scratch, hole, rule, is_whole=from_ms < 0)
                if is_over and to_ms == inf:
                    yield from _report_rest(series, scratch, hole, rule, guards.get(rule.name, ()))
                elif is_over and (own := scratch.episodes.get(rule.name)):
                    yield from series.not_judged([rule.name], own.began_ms, samples[-1].time_ms, _LOST)

    def _awaits_guard(self, series: Series, rule: Rule, hole: Hole) -> bool:
        """Whether the guard is another sensor, which still lacks samples from the time of the hole's own."""
        guards = self.deferred.guards_of(series, rule) if rule.guard else []
        return any(
            from_ms < hole.pauses[-1][1] and hole.samples[0].time_ms < to_ms
            for guard in guards
            if guard.holes and guard.key[:2] != series.key[:2]
            for one in guard.holes.holes
            for from_ms, to_ms in one.long_gaps(guard.holes.buffer_spacing_ms)
        )

    def _guard_steps(self, series: Series, rule: Rule, period: Period) -> Sequence[Step]:
        """Return when a rule has applied in a period, by what its guard has sent live and from its own buffer."""
        steps = self.deferred.guard_steps(series, rule)
        if rule.guard_rule is None or not steps:
            return steps
        (guard,) = self.deferred.guards_of(series, rule)
        for hole in _holes_of(guard):
            if hole.overlaps(*period):
                from_ms, to_ms = hole.period
                own = _replay(guard, hole, hole.samples)[0].remember(rule.guard_rule).steps
                own = [one for one in own if one.time_ms > from_ms] if hole.last else own
                steps = sorted([*(one for one in steps if not from_ms < one.time_ms <= to_ms), *own], key=itemgetter(0))
        return steps


def _holes_of(series: Series) -> list[Hole]:
    return series.holes.holes if series.holes else []


def _over_at_ms(upload: Upload, holes: Sequence[Hole], spacing_ms: int) -> int:
    """Return when an upload counts as over, if nothing more comes. It gets longer while much is still missing."""
    pause_ms = upload.pause_ms
    for hole in holes:
        for from_ms, to_ms in upload.open_gaps(hole, spacing_ms):
            if to_ms - from_ms > _SMALL_GAP_FACTOR * spacing_ms:
                is_first = hole.last is None and to_ms <= hole.samples[0].time_ms  # nobody knows that any is missing
                pause_ms = max(pause_ms, upload.live_spacing_ms, 0 if is_first else _RESUMED_MS // 2)
    return upload.arrived_ms + max(TOLERANCE_MS, 2 * pause_ms)


def _replay(series: Series, start: Hole, samples: Sequence[Sample]) -> tuple[Series, list[Change]]:
    """Return a series with the same names and rules that has had these samples after a state, and its changes."""
    assert series.holes is not None
    names = {one.name: getattr(series, one.name) for one in fields(SensorField)}
    scratch = Series(**names, plan=series.plan, episodes=deepcopy(start.episodes), memory=deepcopy(start.memory))
    scratch.first_unit, meaning = series.first_unit, Meaning(series.holes.declared) if series.holes.declared else None
    for rule in series.plan.rules:  # an alarm that was raised while the last value held needs its true end
        episode = None if rule.is_deferred else scratch.episodes.get(rule.name)
        known = episode and episode.raised_ms is None and start.incidents.get(episode.id)
        if episode and known and known.is_sent and episode.due_ms and episode.due_ms < start.pauses[0][1]:
            episode.reach(episode.due_ms)
    if last := start.last:
        scratch.time_ms, scratch.raw, scratch.number, _, scratch.unit = last
    return scratch, [change for one in samples for change in scratch.replay(one, meaning)]


def _settled_at_ms(samples: Sequence[Sample], series: Series) -> float:
    """Return the time after which it does not matter what has happened before these samples."""
    calm_ms = None
    for before, sample in pairwise([None, *samples]):
        assert sample is not None
        if has_settled(calm_ms := calm_since(calm_ms, before, sample, series), sample, series.plan):
            return sample.time_ms
    return inf


def _known_as(hole: Hole, incident: Incident) -> Incident | None:
    """Return the same incident as the series has had it. One that was not sent still gives its id."""
    same = [one for one in hole.incidents.values() if one.is_same(incident)]
    return max(same, key=lambda one: one.is_sent, default=None)


def _send_past(series: Series, hole: Hole, rule: Rule, changes: Sequence[Change], sure_ms: float) -> Iterator[Change]:
    """Send the incidents that are over and new. They must have begun at a time from which the past is sure."""
    own = [one for one in changes if one.alarm.rule == rule.name]
    raises = {one.alarm.id: one for one in own if one.alarm.state == "raised"}
    for clear in (one for one in own if one.alarm.state == "cleared" and one.alarm.began_ms >= sure_ms):
        alarm = clear.alarm
        incident = Incident(alarm.id, rule.name, alarm.began_ms, alarm.ended_ms or alarm.began_ms, is_sent=True)
        known, live = _known_as(hole, incident), series.episodes.get(rule.name)
        if known and known.is_sent:
            if live and live.id == known.id:
                _correct(live, rule, alarm)
            if known.id == alarm.id and (known.ended_ms or inf) <= hole.pauses[0][1]:  # it has not covered the hole
                hole.incidents[known.id] = incident
        elif alarm.id in raises:
            incident = incident._replace(id=known.id if known else alarm.id)
            hole.incidents[incident.id] = incident
            yield from (_late(one.alarm, incident.id, one.known_ms) for one in (raises[alarm.id], clear))


def _join(series: Series, scratch: Series, hole: Hole, rule: Rule, *, is_whole: bool) -> Iterator[Change]:
    """Give a series the episode with which the scratch series has ended. Without the whole past, it may be short."""
    live, own = series.episodes.get(rule.name), scratch.episodes.get(rule.name)
    known = own and _known_as(hole, Incident(own.id, rule.name, own.began_ms, own.ended_ms, is_sent=False))
    memory, is_whole = scratch.memory_of(rule), is_whole and not series.mixing
    if (
        memory
        and memory.rise
        and hole.is_recording
        and (is_whole or memory.since_ms + rule.within_ms <= series.time_ms)
    ):
        series.remember(rule).rise = memory.rise
    if live and live.raised_ms is not None:
        if own and known and known.id == live.id:
            _correct(live, rule, own)
    elif known and known.is_sent:
        return  # it has been cleared, so what follows is an alarm of its own
    elif is_whole or (own and (own.began_ms < live.began_ms if live else own.raised_ms)):
        if rule.is_deferred and memory:
            real = series.remember(rule)
            real.steps = memory.steps + [one for one in real.steps if one.time_ms > hole.period[1]]
            real.settled_ms, series.has_new_steps = memory.settled_ms, True
        series.episodes.pop(rule.name, None)
        if own:
            series.episodes[rule.name], own.id = own, known.id if known else own.id
            if own.raised_ms is not None:
                yield _late(series.record(rule, own, series.reading(rule), is_clear=False), own.id, own.raised_ms)


def _correct(live: Episode, rule: Rule, true: Episode | Alarm) -> None:
    """Give an open alarm its true times, for its clear. An old sample ends only one that a newer sample has ended."""
    if true.began_ms < live.began_ms and true.raised_ms:
        live.began_ms, live.raised_ms = true.began_ms, true.raised_ms
    if true.peak is not None and live.peak is not None:
        live.peak = max(live.peak, true.peak, key=rule.excess)
    if live.ended_ms is not None and true.ended_ms is not None:
        live.ended_ms, live.due_ms = true.ended_ms, true.ended_ms + rule.clear_after_ms


def _report_rest(series: Series, scratch: Series, hole: Hole, rule: Rule, guard: Sequence[Step]) -> Iterator[Change]:
    """Report what the end of an upload leaves undecided."""
    own = None if hole.is_recording else scratch.episodes.get(rule.name)
    if own and own.raised_ms is not None and own is not series.episodes.get(rule.name):
        known = _known_as(hole, Incident(own.id, rule.name, own.began_ms, None, is_sent=False))
        if not (known and known.is_sent):
            yield from series.not_judged([rule.name], own.began_ms, hole.period[1], _LOST)
    if rule.guard:
        known_ms = guard[0].time_ms if guard else inf
        times_ms = [one.time_ms for one in hole.samples if one.time_ms < known_ms and may_raise(rule, one, series)]
        if times_ms:
            yield from series.not_judged([rule.name], times_ms[0], times_ms[-1], _NO_GUARD)


def _late(alarm: Alarm, alarm_id: str, known_ms: int) -> Change:
    return Change(alarm.model_copy(update={"id": alarm_id, "late": True}), known_ms)

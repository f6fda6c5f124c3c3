"""Applies the rules with `while` or `unchanged_for` as a site's progress allows. It does no I/O.

A guard may come from another device, and so through another partition, earlier or later than the value that it guards.
And a value may have stayed the same only because the edge had no power, which the site reports later. So the series
only note when their verdicts change. This module merges those steps by time, once all events up to then are known.

A site reports no progress while its backlog drains, so the steps of a long outage would pile up. Once a series is
crowded with steps, `relieve` does the first of these things that helps:

1. It settles the rule as far as the order of events allows. One sensor's events are in order, so its steps are known up
   to its last message, and so are those of its guard. That suffices unless a guard on another topic is quiet or lags.
2. It keeps the steps, and `due_ms` has the site asked for its progress.
3. It drops the readings that no alarm will show, unless the guard turns out to have changed among them. Every change of
   a verdict stays, so the alarms keep their ids and times.
4. It drops the oldest steps, and that period is reported as not judged.
"""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Collection, Hashable, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import groupby
from math import inf
from typing import Final

from tidegate_alarms.episodes import Change, Episode, Step, follow, reach
from tidegate_alarms.holes import AWAITED_MS
from tidegate_alarms.memory import ROOM_MIN, RuleMemory, index_at, key_of
from tidegate_alarms.rules import Rule
from tidegate_alarms.series import Series
from tidegate_alarms.uptime import Uptime

ASK_STEPS: Final = 1_000
THIN_STEPS: Final = 200_000
STEPS_MAX: Final = 1_000_000
"""The numbers of waiting steps for measures 2 to 4. The first counts for one series, and the others for its site."""

_SKIPPED: Final = "too many of its site's readings were waiting for a guard"
_ALWAYS: Final = (Step(0, raises=True, holds=True),)
_EDITED: Final = {"ended_ms": None, "reason": "its rule has changed"}
_OFF: Final = {"reason": "its guard no longer holds"}


class Deferred:
    """One site's series that have a deferred rule, or are a guard."""

    def __init__(self) -> None:
        self.series: dict[Series, None] = {}
        self._guards: dict[Hashable, list[Series]] | None = None
        self._due_ms: float | None = None

    def add(self, series: Series) -> None:
        """Take a series with its plan."""
        if series.plan.guards or any(rule.is_deferred for rule in series.plan.rules):
            self.series[series] = self._guards = self._due_ms = None

    def remove(self, series: Series) -> None:
        """Forget a series."""
        if series in self.series:
            del self.series[series]
            self._guards = self._due_ms = None

    def note_change(self) -> None:
        """Call this when an alarm may be due earlier than before."""
        self._due_ms = None

    def guards_of(self, series: Series, rule: Rule) -> list[Series]:
        """Return the series that may be the guard of a rule for this one. Only a single one can be used."""
        if self._guards is None:
            self._guards = defaultdict(list)
            for one in self.series:
                for guard in one.plan.guards:
                    self._guards[guard.name, one.key[:2]].append(one)
                    self._guards[guard.name, one.topic].append(one)
        has_topic = rule.guard and rule.guard.topic
        found = self._guards.get((rule.name, rule.guard_topic(series.topic) if has_topic else series.key[:2]), [])
        found = [one for one in found if not one.retired_ms]
        return [one for one in found if one.key[1] == series.key[1]] or found

    def guarded_by(self, guard: Series) -> list[tuple[Series, Rule]]:
        """Return the series and rules whose guard this one is."""
        pairs = _pairs(self.series) if guard.plan.guards else ()
        return [(series, rule) for series, rule in pairs if rule.guard and self.guards_of(series, rule) == [guard]]

    def guard_steps(self, series: Series, rule: Rule) -> Sequence[Step]:
        """Return when a rule applies to a series. Before the first step, that is unknown."""
        if rule.guard_rule is None:
            return _ALWAYS
        guards = self.guards_of(series, rule)
        memory = guards[0].memory_of(rule.guard_rule) if len(guards) == 1 else None
        return memory.steps if memory else ()

    def settle(self, complete_ms: int, uptime: Uptime) -> Iterator[Change]:
        """Raise and clear what the site's progress decides."""
        needed_ms: dict[int, int] = {}  # by the identity of a guard's steps
        for series, rule in _pairs(self.series):
            yield from self._settle(series, rule, complete_ms, uptime)
            key = id(self.guard_steps(series, rule))
            needed_ms[key] = min(_awaited_from_ms(series, complete_ms), needed_ms.get(key, complete_ms))
        for series in self.series:
            for memory in map(series.remember, series.plan.guards):
                memory.trim(complete_ms, needed_ms.get(id(memory.steps), complete_ms - AWAITED_MS))
        self._due_ms = None

    def relieve(self, fields: Collection[Series], uptime: Uptime) -> Iterator[Change]:
        """Reduce the steps of one sensor's series, after all of them have taken a message."""
        passed_ms: dict[str, float] = {}
        needed_ms = min(_awaited_from_ms(one, one.arrived_ms) for one in fields)
        for series, rule in _pairs(fields):
            known_ms = self._known_ms(series, rule, uptime)
            yield from self._settle(series, rule, known_ms, uptime)
            self._limit(series, rule, uptime)
            if rule.guard and not rule.guard.topic:  # a guard on another topic may guard sensors that are still unread
                passed_ms[rule.name] = min(known_ms, passed_ms.get(rule.name, inf))
        for series in fields:
            for guard in series.plan.guards:
                series.remember(guard).trim(passed_ms.get(guard.name, 0), needed_ms)
                self._limit(series, guard, uptime)

    def keep_guards(self, due: Collection[Series]) -> None:
        """Keep those of the series that guard another one, because a mode may be sent once and hold for a year."""
        for series, rule in _pairs(self.series) if any(one.plan.guards for one in due) else ():
            if rule.guard_rule and series not in due and len(guards := self.guards_of(series, rule)) == 1:
                memory = guards[0].remember(rule.guard_rule)
                memory.needed_ms = max(memory.needed_ms, series.heard_ms)

    def due_ms(self, time_ms: int, uptime: Uptime) -> float:
        """Return when an alarm would next change if nothing else arrived. A result after `time_ms` may be early."""
        if self._due_ms is None or self._due_ms <= time_ms:
            self._due_ms = min((self._first_ms(*pair, uptime) for pair in _pairs(self.series)), default=inf)
        return self._due_ms

    def _first_ms(self, series: Series, rule: Rule, uptime: Uptime) -> float:
        steps = series.remember(rule).steps
        until_ms = steps[ASK_STEPS].time_ms if len(steps) > ASK_STEPS else inf
        return min(until_ms, next(self._forecast(series, rule, until_ms, uptime), inf))

    def _forecast(self, series: Series, rule: Rule, until_ms: float, uptime: Uptime) -> Iterator[int]:
        """Yield the times at which a rule's alarms would change if nothing else arrived."""
        steps = list(_merged(series.remember(rule), self._past_guard(series, rule), until_ms))
        copies = {name: replace(one) for name, one in series.episodes.items()}
        return (change[-1] for change in _walk(series, copies, rule, steps, until_ms=until_ms, uptime=uptime))

    def _guard_memories(self, series: Series, rule: Rule) -> list[RuleMemory]:
        """Return those of the series that may be the guard, the first one heard first."""
        found = (one.memory_of(rule.guard_rule) for one in self.guards_of(series, rule)) if rule.guard_rule else ()
        return sorted(filter(None, found), key=lambda one: one.since_ms)

    def _past_guard(self, series: Series, rule: Rule) -> Sequence[Step]:
        """Like `guard_steps`, but a guard that several sensors send is known until the second one was heard."""
        if len(memories := self._guard_memories(series, rule)) < 2:
            return self.guard_steps(series, rule)
        until_ms = memories[1].since_ms
        return [*(one for one in memories[0].steps if one.time_ms < until_ms), Step(until_ms, None, None)]

    def _settle(self, series: Series, rule: Rule, until_ms: float, uptime: Uptime) -> Iterator[Change]:
        memory = series.remember(rule)
        for one in (memory, *self._guard_memories(series, rule)[:1]):
            if one.skipped and (from_ms := _unsettled_ms(memory)) < one.skipped[1] <= until_ms:
                yield from series.not_judged([rule.name], max(from_ms, one.skipped[0]), one.skipped[1], _SKIPPED)
        yield from settle_rule(series, rule, self._past_guard(series, rule), until_ms, uptime)

    def _known_ms(self, series: Series, rule: Rule, uptime: Uptime) -> float:
        """Return a time up to which no event that is still unread can change the rule's alarms."""
        steps, own_ms = series.remember(rule).steps, series.arrived_ms - max(0, series.lag_ms)
        known_ms: float = own_ms
        if rule.guard and len(guards := self.guards_of(series, rule)) == 1:
            both = series, guards[0]
            is_in_order = series.key[:2] == guards[0].key[:2] and series.topic == guards[0].topic
            heard_ms = max(one.arrived_ms for one in both) if is_in_order else 0
            known_ms = min(max(heard_ms, one.arrived_ms) - max(0, one.lag_ms) for one in both)
        elif rule.guard:
            known_ms = 0
        if rule.unchanged_for:
            known_ms = min(known_ms, uptime.known_ms(len(steps)))
        if rule.name not in series.episodes:  # while no value is alarming, nothing else matters
            known_ms = max(known_ms, next((min(own_ms, one.time_ms) for one in steps if one.raises), own_ms))
        return known_ms - 1

    def _limit(self, series: Series, rule: Rule, uptime: Uptime) -> None:
        memory = series.remember(rule)
        if len(memory.steps) > max(ASK_STEPS, memory.room):
            series.has_new_steps = True
            if rule.is_deferred and self._count_steps() > THIN_STEPS:
                guard_ms = (one.time_ms for one in self._past_guard(series, rule))
                cuts_ms = sorted([*guard_ms, *self._forecast(series, rule, inf, uptime)])
                memory.steps[:-ROOM_MIN] = _thinned(memory.steps[:-ROOM_MIN], rule, cuts_ms)
            memory.skip(self._count_steps() - STEPS_MAX)
        if len(memory.steps) > memory.room:
            memory.room = 2 * len(memory.steps)

    def _count_steps(self) -> int:
        return sum(len(one.steps) for series in self.series for one in (series.memory or {}).values())


def settle_rule(series: Series, rule: Rule, guard: Sequence[Step], until_ms: float, uptime: Uptime) -> Iterator[Change]:
    """Raise and clear one rule's alarms up to a time until which its steps and those of its guard are complete."""
    memory = series.remember(rule)
    steps = list(_merged(memory, guard, until_ms))
    for episode, is_clear, step, due_ms in _walk(
        series, series.episodes, rule, steps, until_ms=until_ms, uptime=uptime
    ):
        alarm = series.record(rule, episode, step.reading, is_clear=is_clear)
        is_edit = step.is_edit or step.time_ms <= memory.edited_ms
        if is_clear and (is_edit or step.is_off):
            alarm = alarm.model_copy(update=_EDITED if is_edit else _OFF)
        yield Change(alarm, due_ms)
    memory.settled_ms = steps[-1].time_ms if steps else memory.settled_ms
    memory.trim(until_ms)


def _pairs(fields: Iterable[Series]) -> Iterator[tuple[Series, Rule]]:
    for series in fields:
        if series.memory and not series.retired_ms:
            yield from ((series, one) for one in series.plan.rules if one.is_deferred and key_of(one) in series.memory)


def _unsettled_ms(memory: RuleMemory) -> int:
    """While a value is normal, its guard decides nothing. So the next value may be a buffered one of any age."""
    steps = memory.steps
    if len(steps) > 1 and steps[0].holds is False:
        return max(steps[0].time_ms, min(memory.settled_ms, steps[1].time_ms))
    return max(memory.settled_ms, steps[0].time_ms if steps else 0)


def _awaited_from_ms(series: Series, now_ms: int) -> int:
    """Return the earliest time for which a series may still get buffered samples, which then need their guard."""
    return series.holes.awaited_from_ms(series.time_ms) if series.holes else now_ms


def _thinned(steps: Sequence[Step], rule: Rule, cuts_ms: Sequence[int]) -> list[Step]:
    """Of the steps with one verdict between two of these times, keep the first, the peak and the last."""
    kept: list[Step] = []
    for _, group in groupby(steps, key=lambda one: (one[1:3], one.is_lapse, bisect_right(cuts_ms, one.time_ms))):
        run = list(group)
        peak = max(run, key=lambda one: rule.excess(one.number) if one.holds and one.number is not None else -inf)
        kept += dict.fromkeys([run[0], peak, run[-1]])
    return kept


def _merged(memory: RuleMemory, guard: Sequence[Step], until_ms: float) -> Iterator[Step]:
    """Yield the rule's verdicts under its guard. A step that has arrived too late counts from the last settled one."""
    from_ms, own = _unsettled_ms(memory), memory.steps[: index_at(memory.steps, until_ms) + 1]
    guard = guard[index_at(guard, from_ms) : index_at(guard, until_ms) + 1]
    changes = [(max(one.time_ms, from_ms), is_own, one) for is_own, side in enumerate((guard, own)) for one in side]
    changes = sorted((one for one in changes if one[0] <= until_ms), key=lambda change: change[:2])
    applies, last = Step(0, None, None), None
    for at, (time_ms, is_own, step) in enumerate(changes, 1):
        applies, last = (applies, step) if is_own else (step, last)
        if last and (is_own or at == len(changes) or changes[at][0] > time_ms):  # one message may change both
            verdicts, is_edit = (last[1:3], last.is_edit) if applies.raises else (applies[1:3], applies.is_edit)
            if applies.raises is None and last.raises is False:  # it clears no alarm, but `for` starts again
                verdicts = False, None
            is_off, is_lapse = applies.raises is False, applies.is_lapse or last.is_lapse
            yield Step(time_ms, *verdicts, last.reading, last.number, is_edit, is_off, is_lapse)


def _walk(
    series: Series, episodes: dict[str, Episode], rule: Rule, steps: Sequence[Step], *, until_ms: float, uptime: Uptime
) -> Iterator[tuple[Episode, bool, Step, int]]:
    """Follow the steps. Yield each episode that is due, whether it clears, the step in force, and the time."""
    for at, step in enumerate(steps, 1):
        follow(episodes, rule, step, partial(series.alarm_id, rule.name, step.time_ms))
        if (episode := episodes.get(rule.name)) is None or (due_ms := episode.due_ms) is None:
            continue
        if rule.unchanged_for and (episode.raised_ms is None or episode.returned_ms):
            since_ms = episode.returned_ms or episode.began_ms
            due_ms = max(due_ms, uptime.silent_at_ms(since_ms, rule.lasts_ms, may_guess=False))
        known_ms, end_ms = due_ms, until_ms
        if at < len(steps):
            end_ms = steps[at].time_ms
        elif step.time_ms <= series.time_ms < due_ms:  # the device's next value would be as late as its last one
            known_ms += series.lag_ms
        if known_ms <= end_ms:
            yield from ((*change, step, known_ms) for change in reach(episodes, rule.name, due_ms))

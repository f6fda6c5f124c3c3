"""Applies the rules with `while` or `unchanged_for` as a site's progress allows. It does no I/O.

A guard may come from another device, and so through another partition, earlier or later than the value that it guards.
And a value may have stayed the same only because the edge had no power, which the site reports later. So the series
only note when their verdicts change. This module merges those steps by time, once all events up to then are known.
"""

from collections import defaultdict
from collections.abc import Collection, Hashable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from math import inf
from typing import Final

from tidegate_alarms.episodes import Change, Episode, Step, follow, reach
from tidegate_alarms.memory import key_of
from tidegate_alarms.rules import Rule
from tidegate_alarms.series import Series
from tidegate_alarms.uptime import Uptime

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

    def guard_steps(self, series: Series, rule: Rule) -> Sequence[Step]:
        """Return when a rule applies to a series. Before the first step, that is unknown."""
        if rule.guard_rule is None:
            return _ALWAYS
        guards = self.guards_of(series, rule)
        memory = guards[0].memory_of(rule.guard_rule) if len(guards) == 1 else None
        return memory.steps if memory else ()

    def settle(self, complete_ms: int, uptime: Uptime) -> Iterator[Change]:
        """Raise and clear what the site's progress decides."""
        for series, rule in self._pairs():
            memory, guard = series.remember(rule), self.guard_steps(series, rule)
            steps = [one for one in _merged(memory.steps, guard, memory.settled_ms) if one.time_ms <= complete_ms]
            walk = _walk(series, series.episodes, rule, steps, until_ms=complete_ms, uptime=uptime)
            for episode, is_clear, step, due_ms in walk:
                alarm = series.record(rule, episode, step.reading, is_clear=is_clear)
                is_edit = step.is_edit or step.time_ms <= memory.edited_ms
                if is_clear and (is_edit or step.is_off):
                    alarm = alarm.model_copy(update=_EDITED if is_edit else _OFF)
                yield Change(alarm, due_ms)
            memory.settled_ms = steps[-1].time_ms if steps else memory.settled_ms
            memory.trim(complete_ms)
        for series in self.series:
            for own in series.plan.guards:
                series.remember(own).trim(complete_ms)
        self._due_ms = None

    def keep_guards(self, due: Collection[Series]) -> None:
        """Keep those of the series that guard another one, because a mode may be sent once and hold for a year."""
        for series, rule in self._pairs() if any(one.plan.guards for one in due) else ():
            if rule.guard_rule and series not in due and len(guards := self.guards_of(series, rule)) == 1:
                memory = guards[0].remember(rule.guard_rule)
                memory.needed_ms = max(memory.needed_ms, series.heard_ms)

    def due_ms(self, time_ms: int, uptime: Uptime) -> float:
        """Return when an alarm would next change if nothing else arrived. A result after `time_ms` may be early."""
        if self._due_ms is None or self._due_ms <= time_ms:
            self._due_ms = min((self._first_ms(*pair, uptime) for pair in self._pairs()), default=inf)
        return self._due_ms

    def _first_ms(self, series: Series, rule: Rule, uptime: Uptime) -> float:
        memory = series.remember(rule)
        steps = list(_merged(memory.steps, self.guard_steps(series, rule), memory.settled_ms))
        copies = {name: replace(one) for name, one in series.episodes.items()}
        return next((change[-1] for change in _walk(series, copies, rule, steps, until_ms=inf, uptime=uptime)), inf)

    def _pairs(self) -> Iterator[tuple[Series, Rule]]:
        for series in self.series:
            if series.memory and not series.retired_ms:
                yield from (
                    (series, one) for one in series.plan.rules if one.is_deferred and key_of(one) in series.memory
                )


def _merged(own: Sequence[Step], guard: Sequence[Step], from_ms: int) -> Iterator[Step]:
    """Yield the rule's verdicts under its guard. A step that has arrived too late counts from `from_ms`."""
    from_ms = max(from_ms, own[0].time_ms) if own else from_ms
    changes = [(max(one.time_ms, from_ms), is_own, one) for is_own, side in enumerate((guard, own)) for one in side]
    changes.sort(key=lambda change: change[:2])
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
            due_ms = max(due_ms, uptime.silent_at_ms(episode.returned_ms or episode.began_ms, rule.lasts_ms))
        known_ms, end_ms = due_ms, until_ms
        if at < len(steps):
            end_ms = steps[at].time_ms
        elif step.time_ms <= series.time_ms < due_ms:  # the device's next value would be as late as its last one
            known_ms += series.lag_ms
        if known_ms <= end_ms:
            yield from ((*change, step, known_ms) for change in reach(episodes, rule.name, due_ms))

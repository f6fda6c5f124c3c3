"""Defines an episode: a period in which something is wrong with a sensor. It does no I/O."""

import hashlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final, NamedTuple

from tidegate.alarms import Alarm
from tidegate_alarms.rules import Rule
from tidegate_alarms.states import Raw

REPLACED: Final = "the alarm was raised again, and the new one replaces this one"
"""The reason in the closing of an alarm whose condition has returned after a lapse."""


class Change(NamedTuple):
    """A raise or a clear, and the time at which the edge could first know of it."""

    alarm: Alarm
    known_ms: int


def alarm_id(*parts: object) -> str:
    """Derive an id from what identifies an alarm, so that a replay gives the same one."""
    return hashlib.blake2b(ascii(parts).encode(), digest_size=10).hexdigest()


class Step(NamedTuple):
    """What a rule makes of a value. None means that it can't judge it."""

    time_ms: int
    raises: bool | None
    holds: bool | None
    """Whether the value keeps a raised alarm open, which differs from `raises` within the hysteresis."""
    reading: Raw = None
    number: float | None = None
    is_edit: bool = False
    """Whether an edit of the rule has changed the verdict, and no new value."""
    is_off: bool = False
    """Whether the verdict is that of a guard that does not hold."""
    is_lapse: bool = False
    """Whether the value, or that of the guard, is an unknown state that may be normal, as states.py explains."""


@dataclass(slots=True)
class Episode:
    """It becomes an alarm once it has lasted.

    A lapse is no evidence, so a raised episode stays open. But what follows the lapse may be a new incident, of which
    somebody must be told. So once the condition has returned and has lasted again, a new episode replaces this one.
    """

    id: str
    began_ms: int
    due_ms: int | None = None
    """When it is raised, or if it is raised already, when it is cleared. It is None while that is undecided."""
    raised_ms: int | None = None
    ended_ms: int | None = None
    peak: float | None = None
    is_silence: bool = False
    has_lapsed: bool = False
    returned_ms: int | None = None
    """When the condition has returned after a lapse. `due_ms` is then the time at which this episode is replaced."""

    def reach(self, due_ms: int) -> bool:
        """Take that its due time has passed, and return whether that clears it."""
        if self.raised_ms is not None:
            return True
        self.raised_ms, self.due_ms = due_ms, None
        return False

    def shift(self, shift_ms: int, after_ms: int) -> None:
        """Move its beginning or its end, if that has not been reported, and a wrong clock has put it after a time."""
        if self.due_ms is None or (self.ended_ms or self.returned_ms or self.began_ms) <= after_ms:
            return
        self.due_ms += shift_ms
        if self.returned_ms is not None:
            self.returned_ms += shift_ms
        elif self.ended_ms is None:
            self.began_ms += shift_ms
        else:
            self.ended_ms += shift_ms

    def under(self, rule: Rule, raw: Raw, number: float | None, now_ms: int, edited_ms: int) -> Episode | None:
        """Return what is left of it under a rule that may have been edited, given the last value.

        An idle site's time, `now_ms`, can be hours old. So an open alarm counts as having lasted until the edit.
        """
        if self.is_silence != bool(rule.silent_ms):
            return None
        due_ms = self.began_ms + (rule.silent_ms or rule.lasts_ms)
        is_early = self.raised_ms is not None and max(self.raised_ms, now_ms, edited_ms) < due_ms
        if self.is_silence:
            return None if is_early else self
        if self.ended_ms is not None:
            self.due_ms = self.ended_ms + rule.clear_after_ms
            return self
        is_inside = self.peak is not None and rule.state is None and rule.excess(self.peak) <= 0
        if rule.is_alarming(raw, number, is_raised=not (is_inside or is_early)) is False:
            return None
        if is_early:
            return Episode(alarm_id(self.id), self.began_ms, due_ms, peak=self.peak)
        if self.raised_ms is None and self.began_ms <= now_ms:
            self.due_ms = due_ms
        return self


def instant(rule: Rule, time_ms: int, raw: Raw, number: float | None, *, was_idle: bool) -> Step | None:
    """Return the step without a duration that precedes a new state: an event such as a press, or a lapse as null."""
    if rule.momentary:
        return Step(time_ms, raises=True, holds=True, reading=raw) if rule.states.verdict(raw, number) else None
    return Step(time_ms, None, None, is_lapse=True) if was_idle else None


def follow(episodes: dict[str, Episode], rule: Rule, step: Step, new_id: Callable[[], str]) -> None:
    """Begin, continue or end a rule's episode. The caller raises or clears it when its due time has passed."""
    episode, time_ms = episodes.get(rule.name), step.time_ms
    is_raised = episode is not None and episode.raised_ms is not None
    verdict = step.holds if is_raised else step.raises
    if verdict:
        if episode is None:
            episode = episodes[rule.name] = Episode(new_id(), time_ms)
        if episode.has_lapsed and step.raises:
            episode.ended_ms, episode.returned_ms = None, episode.returned_ms or time_ms
            episode.due_ms = max(time_ms, episode.returned_ms + rule.lasts_ms)
        elif is_raised:
            episode.due_ms = episode.ended_ms = episode.returned_ms = None
        elif episode.due_ms is None:
            episode.due_ms = max(time_ms, episode.began_ms + rule.lasts_ms)
        if rule.state is None and step.number is not None:
            episode.peak = step.number if episode.peak is None else max(episode.peak, step.number, key=rule.excess)
    elif episode is not None:
        _interrupt(episodes, rule, step, is_normal=verdict is False)


def _interrupt(episodes: dict[str, Episode], rule: Rule, step: Step, *, is_normal: bool) -> None:
    """Take a step that does not continue a rule's episode."""
    episode = episodes[rule.name]
    is_raised = episode.raised_ms is not None
    if is_normal or step.is_lapse or step.raises is False:
        episode.returned_ms = None
    if not is_raised and (is_normal or step.is_lapse):
        del episodes[rule.name]
    elif not is_normal:
        episode.has_lapsed |= step.is_lapse
        # Nobody knows whether the value has stayed normal. An alarming value holds, but a guard must be known.
        if (is_raised and episode.returned_ms is None) or rule.is_deferred:
            episode.due_ms = episode.ended_ms = None
    elif episode.ended_ms is None:
        episode.ended_ms, episode.due_ms = step.time_ms, step.time_ms + rule.clear_after_ms


def reach(episodes: dict[str, Episode], name: str, due_ms: int) -> Iterator[tuple[Episode, bool]]:
    """Take that the due time of a rule's episode has passed. Yield each episode that changes, and whether it closes."""
    episode = episodes[name]
    if episode.returned_ms is not None:
        new_id = alarm_id(episode.id, episode.returned_ms)
        episodes[name] = Episode(new_id, episode.returned_ms, raised_ms=due_ms)
        yield from ((episodes[name], False), (episode, True))  # in this order, so that one alarm is always open
        return
    if is_clear := episode.reach(due_ms):
        del episodes[name]
    yield episode, is_clear

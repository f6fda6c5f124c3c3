"""Defines what a series remembers for one rule, beside its episode. Most series need nothing. It does no I/O."""

from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass, field
from math import inf
from operator import itemgetter
from typing import Annotated, Final

from pydantic import Field

from tidegate_alarms.episodes import Step
from tidegate_alarms.rises import Rise
from tidegate_alarms.rules import GuardRule, Rule
from tidegate_alarms.states import Raw

_PAST_STEPS_MAX: Final = 2_000
"""A guard remembers at most so many of its changes for the buffers of the sensors that it guards."""
ROOM_MIN: Final = 64
"""So many steps or silences simply wait for the site's progress. deferred.py explains what happens to more."""


@dataclass(slots=True)
class RuleMemory:
    """Each kind of rule uses only its own fields."""

    since_ms: int
    notice: str = ""
    """The key of the notice that reports the sensor as not judged."""
    sent: tuple[str, ...] | None = None
    """What a sensor that has never sent the rule's field sends instead. None if it may leave the field out."""
    rise: Rise | None = None
    value: Raw = None
    """For `unchanged_for`: the last usable value."""
    steps: list[Step] = field(default_factory=list)
    """For a deferred rule or a guard: the step in force, and the changes of its verdict or reading since."""
    settled_ms: int = 0
    """The time of the last step that the episode has followed."""
    edited_ms: int = 0
    """The site's time at which a rule with an episode became a deferred one. What ends it by then is that edit."""
    needed_ms: int = 0
    """For a guard: a time at which a sensor that it guards was heard."""
    skipped: tuple[int, int] | None = None
    """The last period whose steps were dropped, because too many were waiting."""
    room: Annotated[int, Field(exclude=True)] = ROOM_MIN
    """With more steps, it is crowded. It doubles with the steps that must stay, so the total work is linear."""

    def note(self, step: Step) -> bool:
        """Add a step, and return whether its verdict differs from the last one."""
        steps = self.steps
        if steps and steps[-1][1:5] == step[1:5]:
            return False
        is_change = not steps or steps[-1][1:3] != step[1:3]
        steps.append(step._replace(time_ms=max(step.time_ms, steps[-1].time_ms)) if steps else step)
        return is_change

    def revise(self, step: Step) -> None:
        """Take the verdict of a rule that may have been edited. If the value no longer raises, it never did."""
        if self.steps and (last := self.steps[-1]).holds and not step.raises and last[1:3] != step[1:3]:
            self.steps[-1] = last._replace(raises=step.raises, holds=step.holds, is_edit=True)

    def backdate(self, replayed: RuleMemory) -> None:
        """Take from a replay since when an edited guard has had its verdict."""
        if self.steps and replayed.steps and (last := replayed.steps[-1]).time_ms < self.steps[-1].time_ms:
            last = last._replace(is_edit=self.steps[-1].is_edit)
            self.steps = [*(one for one in self.steps if one.time_ms < last.time_ms), last]

    def adopt(self, replayed: RuleMemory, began_ms: int) -> bool:
        """Take the steps of a replay whose episode began at this time, unless its own steps have yet to get there."""
        if self.settled_ms < began_ms:
            return False
        self.steps, self.settled_ms = replayed.steps, replayed.settled_ms
        return True

    def note_value(self, step: Step, unchanged_ms: int, *, is_raised: bool) -> bool:
        """Take a value under `unchanged_for`, and return whether the rule may be due earlier than before.

        Each value is alarming, and a change ends the episode before it. Only those that may have lasted are kept.
        """
        steps, before, self.value = self.steps, self.value, step.reading
        if before is None or before == step.reading:
            return self.note(step)
        if len(steps) > 2 and steps[-2].raises is False and step.time_ms - steps[-1].time_ms < unchanged_ms:
            del steps[-2 if steps[-3].raises is False else -1 :]
        self.note(step._replace(raises=False, holds=False))
        self.note(step)
        return is_raised

    def shift(self, shift_ms: int, after_ms: int) -> None:
        """Move what a wrong clock has put after a time."""

        def moved(time_ms: int) -> int:
            return time_ms + shift_ms if time_ms > after_ms else time_ms

        self.steps = [one._replace(time_ms=moved(one.time_ms)) for one in self.steps]
        if self.rise:
            self.rise.shift(moved)

    def trim(self, until_ms: float, needed_ms: float = inf) -> None:
        """Forget the steps that another one has replaced by this time. A guard keeps some from `needed_ms` on."""
        count = index_at(self.steps, until_ms)
        del self.steps[: max(count - _PAST_STEPS_MAX, min(count, index_at(self.steps, needed_ms)))]
        self.room = min(self.room, ROOM_MIN + 2 * len(self.steps))

    def skip(self, count: int) -> None:
        """Replace up to so many of the oldest waiting steps by one that is unknown, and remember that period."""
        steps = self.steps
        first = 0 if self.skipped and self.skipped[0] == steps[0].time_ms else 1
        if (end := min(count, len(steps) - ROOM_MIN)) > first + 1:
            self.skipped = steps[first].time_ms, steps[end].time_ms
            steps[first:end] = [Step(self.skipped[0], None, None, is_lapse=True)]


def index_at(steps: Sequence[Step], time_ms: float) -> int:
    """Return the index of the step that is in force at a time, or 0 if all are later."""
    return max(0, bisect_right(steps, time_ms, key=itemgetter(0)) - 1)


def key_of(rule: Rule) -> str:
    """Return the key of a rule's memory. A field may be the guard of a rule that also covers it."""
    return f"\0{rule.name}" if isinstance(rule, GuardRule) else rule.name

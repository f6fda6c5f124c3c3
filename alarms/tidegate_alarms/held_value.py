"""Says what each rule makes of a field's last usable value, and words the records of its alarms. It does no I/O."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Annotated

from pydantic import Field

from tidegate.alarms import STATUS_RULE, Alarm
from tidegate_alarms.clocks import (
    Position,
)
from tidegate_alarms.episodes import REPLACED, Change, Episode, Step
from tidegate_alarms.gaps import FORGOTTEN, Gap
from tidegate_alarms.holes import CLEARED_MAX, Holes, Incident
from tidegate_alarms.limit_units import conversion_to, converted, differ, quantity_in
from tidegate_alarms.memory import RuleMemory, key_of
from tidegate_alarms.mixing import Mixing
from tidegate_alarms.plan import Plan, Sample, storable
from tidegate_alarms.rules import GuardRule, Rule
from tidegate_alarms.sensor_field import SensorField
from tidegate_alarms.states import Raw
from tidegate_values.payloads import WHOLE_PAYLOAD
from tidegate_values.payloads.meanings import reading_of


@dataclass(slots=True, eq=False)
class HeldValue(SensorField):
    """The last value of a field, and its episodes by the names of their rules. `Series` moves them on."""

    raw: Raw = None
    number: float | None = None
    is_suspect: bool = False
    """Whether that value is probably no measurement, so that only some rules heed it."""
    unit: str | None = None
    first_unit: str | None = None
    """It is set once the unit has changed. In another unit, a value clears no alarm of a rule without `unit`."""
    loose_unit: str = ""
    """The last unit that a payload has had beside several numbers. It may be this field's."""
    time_ms: int = -1
    heard_ms: int = 0
    """When the last usable value has arrived, or else the first message."""
    arrived_ms: int = 0
    position: Position = (-1, -1)
    """When the last message has arrived, with or without a usable value, and its position."""
    holes: Holes | None = None
    cleared: tuple[Incident, ...] = ()
    """It has holes once a sample has had a time of its own. Until then, it keeps its last alarms for them."""
    gap: Gap | None = None
    episodes: dict[str, Episode] = field(default_factory=dict)
    advice: tuple[Position, str] | None = None
    """What to do if the client id that has followed its own is the same sensor. It holds until its next message."""
    mixing: Mixing | None = None
    memory: dict[str, RuleMemory] | None = None
    """By the key of a rule. That of whole messages has one for each rule whose field the sensor has never sent."""
    plan: Annotated[Plan, Field(exclude=True)] = field(default=Plan())

    @property
    def is_alarming(self) -> bool:
        """Whether its last value meets the condition of a rule."""
        return any(not one.is_silence and one.ended_ms is None for one in self.episodes.values())

    @property
    def has_switched_unit(self) -> bool:
        """Whether its last value has another unit than it had at first."""
        return self.first_unit is not None and differ(self.first_unit, self.unit)

    @property
    def quantity(self) -> str:
        """The name that may suggest its unit, followed by a loose one. A bare payload has that name in its topic."""
        name = quantity_in(self.topic) if self.name == WHOLE_PAYLOAD else self.name
        return f"{name} {self.loose_unit}" if self.loose_unit else name

    @property
    def last(self) -> Sample | None:
        """Its last usable value, with the time of its last sample."""
        return Sample(self.time_ms, self.raw, self.number, "", self.unit) if self.time_ms >= 0 else None

    def memory_of(self, rule: Rule) -> RuleMemory | None:
        """Return what it remembers for a rule, if anything."""
        return self.memory.get(key_of(rule)) if self.memory else None

    def remember(self, rule: Rule) -> RuleMemory:
        """Return its memory for a rule, which may be new."""
        self.memory = self.memory or {}
        return self.memory_of(rule) or self.memory.setdefault(key_of(rule), RuleMemory(self.arrived_ms))

    def is_held(self, rule: Rule) -> bool:
        """Whether a rule's condition holds, or has held, for what may be another sensor than that of the last value."""
        if (mixing := self.mixing) is None:
            return False
        is_guard, memory = isinstance(rule, GuardRule), self.memory_of(rule)
        begins_ms = [one.time_ms for one in memory.steps[-1:] if one.holds] if memory else []
        begins_ms += [self.episodes[rule.name].began_ms] if rule.name in self.episodes and not is_guard else []
        is_firm = mixing.is_firm and (is_guard or rule.is_deferred)
        return bool(begins_ms) and (is_firm or min(begins_ms) <= mixing.until_ms)

    def step(self, rule: Rule, time_ms: int) -> Step:
        """Return what a rule about values makes of the last usable one."""
        if self.is_suspect and not rule.heeds(self.raw, self._number_for(rule)):
            return Step(time_ms, None, None, self.reading(rule))
        if rule.unchanged_for:
            verdict = None if self.is_held(rule) else True
            return Step(time_ms, verdict, verdict, self.reading(rule))
        raises = holds = rule.is_alarming(self.raw, number := self._number_for(rule), is_raised=False)
        if not raises and self.is_held(rule):
            raises = holds = None
        elif rule.momentary:  # it is over, and `_take_instants` has raised the alarm
            raises = holds = False
        elif raises is None and rule.states.may_lack_normal:
            return Step(time_ms, None, None, self.reading(rule), number, is_lapse=True)
        elif not raises and self._lacks_unit(rule):
            holds = None
        elif rule.hysteresis and not raises:
            holds = rule.is_alarming(self.raw, number, is_raised=True)
        return Step(time_ms, raises, holds, self.reading(rule), number)

    def _lacks_unit(self, rule: Rule) -> bool:
        return self.has_switched_unit and rule.has_limit and rule.unit is None

    def reading(self, rule: Rule) -> Raw:
        """Return what a rule's alarm shows: the last usable value, or the rise of a counter."""
        if rule.within_ms or (rule.unit and self._number_for(rule) not in (None, self.number)):
            return self._number_for(rule)
        return None if rule.silent_ms else reading_of(self.raw, self.number)

    def unit_for(self, rule: Rule) -> str:
        """Return the unit of that reading."""
        is_converted = rule.unit and conversion_to(rule.unit, self.unit, self.quantity)
        return str(storable((rule.unit if is_converted else self.unit) or ""))

    def _number_for(self, rule: Rule) -> float | None:
        if not rule.within_ms or self.number is None:
            return converted(self.number, self.unit, self.quantity, rule.unit)
        memory = self.memory_of(rule)
        rise = memory.rise.within(rule.within_ms) if memory and memory.rise else 0
        return converted(rise, self.unit, self.quantity, rule.unit, is_rise=True)

    def farewell(self, time_ms: int, reason: str) -> Iterator[Change]:
        """Report that the sensor is being forgotten, as an alarm that is closed at once."""
        gap = Gap(
            Episode(self.alarm_id(STATUS_RULE, FORGOTTEN, self.heard_ms), self.heard_ms, raised_ms=time_ms), FORGOTTEN
        )
        yield Change(alarm := self._gap_record(gap), time_ms)
        yield Change(alarm.model_copy(update={"state": "cleared", "reason": reason}), time_ms)

    def all_episodes(self) -> list[Episode]:
        """Those of its rules, and that of its gap."""
        return [*self.episodes.values(), *([self.gap.episode] if self.gap else [])]

    def raised(self) -> Iterator[Alarm]:
        """The raises of the open alarms."""
        for rule in self.plan.rules if self.episodes else ():
            if (episode := self.episodes.get(rule.name)) and episode.raised_ms is not None:
                yield self._record(rule, episode)
        if self.gap and self.gap.episode.raised_ms is not None:
            yield self._gap_record(self.gap)

    def _record(self, rule: Rule, episode: Episode, *, is_clear: bool = False) -> Alarm:
        is_others = self.is_held(rule) and not (rule.silent_ms or self.step(rule, self.time_ms).raises)
        return self.record(rule, episode, episode.peak if is_others else self.reading(rule), is_clear=is_clear)

    def record(self, rule: Rule, episode: Episode, value: Raw, *, is_clear: bool) -> Alarm:
        """Return the raise or the clear of an episode, which its holes then know as sent."""
        if self.holes:
            self.holes.note(rule.name, episode)
        elif is_clear and not rule.silent_ms:
            self.cleared = (*self.cleared, Incident.of(rule.name, episode))[-CLEARED_MAX:]
        value = None if is_clear and rule.momentary else value  # no word has ended it
        unit = "" if value is None else rule.unit or self.unit_for(rule)
        reason = REPLACED if is_clear and episode.returned_ms is not None else ""
        words = {"rule": rule.name, "text": rule.describe(self.name, self.topic), "unit": unit, "reason": reason}
        return self._advised(self._alarm(episode, is_clear=is_clear, field=self.name, value=value, **words))

    def _advised(self, alarm: Alarm) -> Alarm:
        hint = self.advice[1] if self.advice and self.advice[0] == self.position else self.mixing and self.mixing.hint
        if not hint or alarm.state != "raised":
            return alarm
        text = alarm.text.removesuffix(alarm.hint).rstrip(". ")
        return alarm.model_copy(update={"text": f"{text}. {hint}", "hint": hint})

    def _gap_record(self, gap: Gap) -> Alarm:
        rules = list(dict.fromkeys(rule.name for rule in self.plan.judging or self.plan.rules)) or list(
            self.memory or ()
        )
        words, is_clear = gap.describe(self.name, rules), gap.episode.ended_ms is not None
        return self._advised(
            self._alarm(gap.episode, is_clear=is_clear, rule=STATUS_RULE, unapplied_rules=rules, **words)
        )

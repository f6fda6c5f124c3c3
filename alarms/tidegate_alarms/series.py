"""Decides when one field of one sensor raises and clears alarms. It does no I/O, and reads no clock.

A value holds until the next usable one. Two things prove that it has lasted: the time of the next value, and the site's
progress, which says that no next one was received. A value may be older than its arrival, so a series keeps its lag.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from math import inf
from operator import itemgetter
from typing import Annotated, Final

from pydantic import Field

from tidegate.alarms import STATUS_RULE
from tidegate_alarms.clocks import (
    BACKFILL_MS,
    TOLERANCE_MS,
    ZONE_MS_MAX,
    Arrival,
    DeviceClock,
    Expected,
    Placed,
)
from tidegate_alarms.episodes import Change, Episode, Step, alarm_id, follow, instant, reach
from tidegate_alarms.gaps import HABIT_MAX, MISSING, REGULAR, SILENT, SILENT_MS_MIN, Gap, habit_after
from tidegate_alarms.held_value import HeldValue
from tidegate_alarms.holes import Holes
from tidegate_alarms.limit_units import converted, differ
from tidegate_alarms.list_samples import Buffered, UnreadLists
from tidegate_alarms.memory import key_of
from tidegate_alarms.mixing import Mixing
from tidegate_alarms.plan import NULL, Sample
from tidegate_alarms.repeats import Contents, Dial, Sent
from tidegate_alarms.rises import Rise
from tidegate_alarms.rules import GuardRule, Rule
from tidegate_alarms.states import Raw
from tidegate_alarms.uptime import Uptime
from tidegate_values.mapping_fields import Meaning
from tidegate_values.payloads import Value
from tidegate_values.quality import Past, judge

_PASSING_MS_MAX: Final = 60_000
_PASSING_PARTS: Final = 30
"""A source has stayed if it is heard again after a minute, or after this part of a shorter `silent_for`."""
_WORDS_MAX: Final = 8


@dataclass(slots=True, eq=False)
class Series(HeldValue):
    """Takes a field's messages and its site's progress, and moves its value and its episodes on."""

    past: Past = None
    lag_ms: int = 0
    """How long after its time the last sample has arrived."""
    pause_ms: int = 0
    """The longest time between two messages."""
    clock: DeviceClock | None = None
    sent: Sent | None = None
    contents: Contents | None = None
    """What repeats.py compares a field's samples with, and whole messages. The usual case in `take` leaves `sent`."""
    dial: Dial | None = None
    """The same for messages with an unusable time. One series of a sensor keeps it for all."""
    habit: int = 0
    skips: int = 0
    """gaps.py explains these two."""
    retired_ms: int = 0
    """If it is set, nothing counts until a usable value arrives after this time."""
    is_left_out: bool = False
    """Whether it has lost all its rules during an alarm. It still follows its values, in case a rule comes back."""
    silences: tuple[tuple[str, int, int], ...] = ()
    """A rule, and a silence that has ended. It is judged once the edge's restarts up to then are known."""
    is_declared: bool = False
    """Whether a mapping has said where the sender's device or source is."""
    doubt: str = ""
    """The fields beside the source that may name the sensor. A mapping may declare one of them later."""
    is_passing: bool = False
    """Whether its source has joined others only for a moment so far, like a car's tyre. Its silence is no alarm."""
    words: tuple[Raw, ...] = ()
    """The last different states that have been a lapse for a rule or a guard."""
    live_names: tuple[str, ...] = ()
    """If its samples may be a buffer, it continues under the first of these fields that its sensor sends."""
    unread: UnreadLists | None = None
    key: Annotated[tuple[str, str, str], Field(exclude=True)] = ("", "", "")
    wake_ms: Annotated[float, Field(exclude=True)] = inf
    """The time of its timer."""
    usual_ms: Annotated[float, Field(exclude=True)] = 0
    """After a shorter pause, a value that no rule minds changes nothing, and leaves no hole."""
    has_new_steps: Annotated[bool, Field(exclude=True)] = False
    """Whether a deferred rule may be due earlier than before. The caller resets it."""

    @property
    def needed_ms(self) -> int:
        """The time from which `forget_after` counts. A failed probe stays known while its device sends."""
        has_trouble = self.episodes or self.retired_ms or (self.gap and self.gap.episode.raised_ms)
        own_ms = max(self.heard_ms, self.arrived_ms) if has_trouble else self.heard_ms
        return max(own_ms, *(one.needed_ms for one in self.memory.values())) if self.memory else own_ms

    def take(self, values: list[Value], arrival: Arrival) -> list[Change] | None:
        """Take the values of one event. Return None if no timer can have become earlier."""
        if len(values) == 1 and not (self.episodes or self.gap or self.clock or self.skips or self.retired_ms):
            position, (value, past) = arrival.position, judge(values[0], self.past)
            _, number, time_ms, quality, raw, unit, _ = value
            heard_ms = position[0]
            plan, pause_ms, is_repeat = self.plan, heard_ms - self.arrived_ms, raw == self.raw
            low, high = plan.calm.get(unit) or plan.calm_in(unit)
            if (  # the usual case: a normal value that is on time
                0 < pause_ms < self.usual_ms
                and arrival.complete_ms <= heard_ms <= arrival.now_ms
                and position > self.position
                and time_ms > self.time_ms >= 0
                and -TOLERANCE_MS <= heard_ms - time_ms <= TOLERANCE_MS
                and quality == "good"
                and unit == self.unit
                and self.heard_ms == self.arrived_ms
                and not (arrival.is_will or self.is_passing or self.is_suspect or self.mixing)
                and ((number and low <= number <= high) or (is_repeat and number == self.number))
            ):
                self.raw, self.number, self.time_ms, self.lag_ms = raw, number, time_ms, heard_ms - time_ms
                self.position, self.heard_ms, self.arrived_ms, self.past = position, heard_ms, heard_ms, past
                if pause_ms > self.pause_ms:  # noqa: PLR1730 # `max` is slower
                    self.pause_ms = pause_ms
                if self.habit < (HABIT_MAX if is_repeat else REGULAR):
                    self.habit = habit_after(self.habit, is_repeat=is_repeat)
                    return [] if self.habit == HABIT_MAX else None
                return None
        is_repeat, sent = self.is_repeat(values, arrival), Sent.of(values, arrival.position[0])
        if is_repeat or (interval_ms := self._arrive(arrival)) is None:
            self.sent = self.sent or (sent if is_repeat else None)
            return None
        self.sent = sent
        return list(self._take(values, arrival, interval_ms))

    def replay(self, sample: Sample, meaning: Meaning | None) -> Iterator[Change]:
        """Take a sample as if it had arrived when it was measured."""
        self.arrived_ms = sample.time_ms
        return self._apply(Placed([sample]), sample.time_ms, 0, meaning)

    def is_repeat(self, values: Sequence[Value], arrival: Arrival) -> bool:
        """Whether it has had these samples of its field before. They then change nothing."""
        if (sent := Sent.of(values, arrival.position[0])) is None:
            return False
        if self.clock and self.clock.skipped and self.plan.is_alarming(self.clock.skipped[0], self.quantity):
            return False  # it has not been judged, and may be from a clock that restarts for each message
        if self.sent and self.sent.last_ms == sent.last_ms:
            return sent.repeats(self.sent)
        if self.retired_ms:  # it has dropped its value, or has been forgotten since
            return not self.sent and sent.last_ms <= self.retired_ms
        time_ms = self.clock.time_ms if self.clock else self.time_ms
        return sent.repeats(Sent(time_ms, time_ms, self.raw))

    def note_contents(self, values: Sequence[Value], arrival: Arrival) -> bool:
        """Take the values of a whole message that has times of its own, and return whether the message is a repeat."""
        if arrival.position[1] <= self.position[1] and arrival.after(self.position, self.arrived_ms) is None:
            return True
        self.contents, heard_ms = self.contents or Contents(), self.retired_ms or self.heard_ms
        return not (self.contents.take(values, arrival.position[0], heard_ms) or self.is_passing or not heard_ms)

    def miss(self, others: Sequence[Value], arrival: Arrival) -> Iterator[Change]:
        """Take a message of the sensor that lacks this field."""
        if (interval_ms := self._arrive(arrival)) is not None:
            self.heard_ms = self.heard_ms or self.arrived_ms
            yield from () if self.retired_ms else self._lack(MISSING, interval_ms, others)

    def inherit(self, older: Series) -> Iterator[Change]:
        """Take over the alarms of a series that has turned out to be the same sensor, and has been silent since."""
        yield from older._hear(self.heard_ms)
        if self.gap is None:
            yield from older._end_gap(self.heard_ms)
        self.episodes |= {
            name: one for name, one in older.episodes.items() if name not in self.episodes or one.raised_ms
        }
        yield from self._judge(self.time_ms)

    def learn(self, replayed: Series) -> None:
        """Take from a replay of the same events since when an edited rule's condition has held."""
        if replayed.position != self.position or self.retired_ms:
            return
        for key, memory in (replayed.memory or {}).items():
            self.memory = self.memory or {}
            if memory.since_ms < self.memory.setdefault(key, memory).since_ms:
                memory.notice, memory.edited_ms = self.memory[key].notice, self.memory[key].edited_ms
                self.memory[key] = memory
        for guard in self.plan.guards:
            self.remember(guard).backdate(replayed.remember(guard))
        for rule in self.plan.rules:
            own, theirs = self.episodes.get(rule.name), replayed.episodes.get(rule.name)
            if (
                theirs
                and theirs.ended_ms is None
                and not replayed._lacks_unit(rule)  # it may have begun while the sensor had another unit
                and (own is None or (own.raised_ms is None and theirs.began_ms < own.began_ms))
                and (not rule.is_deferred or self.remember(rule).adopt(replayed.remember(rule), theirs.began_ms))
            ):
                self.episodes[rule.name] = theirs

    def resume(self, now_ms: int, edited_ms: int = 0) -> Iterator[Change]:
        """Continue under rules that may have changed at `edited_ms`. The site's time has reached `now_ms`."""
        before, self.episodes, self.arrived_ms, self.usual_ms = self.episodes, {}, self.arrived_ms or self.heard_ms, 0
        if self.past is None:  # the snapshots of version 0.6.0 have only the last usable value
            _, self.past = judge(Value(self.name, self.number, self.time_ms, "good", self.raw), None)
        if self.memory and self.name:
            keys = set(map(key_of, self.plan.judging))
            self.memory = {key: one for key, one in self.memory.items() if key in keys} or None
        for rule in self.plan.judging if self.raw is not None else ():
            if (memory := self.memory_of(rule)) and not self.is_held(rule):
                memory.revise(self.step(rule, self.time_ms))
            elif not memory and rule.is_deferred and rule.name in before:
                self.remember(rule).edited_ms = max(now_ms, self.arrived_ms)
        for rule in self.plan.rules:
            is_undecided = rule.is_deferred or self.is_suspect or (self.gap and self.gap.has_cancelled_clear)
            is_doubted = is_undecided or self.mixing or self._lacks_unit(rule)
            last = (None, None) if is_doubted else (self.raw, self._number_for(rule))
            reached_ms = now_ms if rule.silent_ms else max(self.time_ms, now_ms - self.lag_ms)
            open_until_ms = edited_ms if rule.silent_ms else edited_ms - self.lag_ms
            if rule.name in before and (episode := before[rule.name].under(rule, *last, reached_ms, open_until_ms)):
                self.episodes[rule.name] = episode
        if gap := self.gap:
            is_excused = gap.why == MISSING and self.plan.is_required is False
            if is_excused or (gap.why == SILENT and not self.plan.reports_silence):
                self.gap = None
            elif gap.episode.raised_ms is not None and not self._has_condition:
                gap.episode = Episode(alarm_id(gap.episode.id), gap.episode.began_ms, gap.episode.raised_ms)
        if self.clock is None and abs(self.lag_ms) > TOLERANCE_MS:
            self.clock = DeviceClock.after(self.time_ms, self.lag_ms)
        return self._reach(self.time_ms) if self.mixing else self._judge(self.time_ms)  # it may be another's value

    def retire(self, time_ms: int) -> None:
        """Drop its alarms and its value, unless it has had a usable one since this time."""
        if self.heard_ms <= time_ms or self.raw is None:
            self.retired_ms, self.episodes, self.silences = max(self.retired_ms, time_ms), {}, ()
            self.raw = self.gap = self.clock = self.holes = None
            self.sent = self.sent if self.sent and self.sent.last_ms >= self.time_ms else None
            self.memory = None if self.name else self.memory

    @property
    def _has_condition(self) -> bool:
        return bool(self.plan.judging)

    def _arrive(self, arrival: Arrival) -> int | None:
        """Return the time since the last message, or None if this one is not new."""
        if (arrived_ms := arrival.after(self.position, self.arrived_ms)) is None:
            return None
        interval_ms = arrived_ms - (self.arrived_ms or arrived_ms)
        self.position, self.arrived_ms, self.pause_ms = arrival.position, arrived_ms, max(self.pause_ms, interval_ms)
        return interval_ms

    def _take(self, values: Sequence[Value], arrival: Arrival, interval_ms: int) -> Iterator[Change]:
        plan, heard_ms, past, samples = self.plan, self.arrived_ms, self.past, []
        for value in values:
            sample, self.past = plan.sample_of(value, self.past)
            samples.append(sample)
        samples.sort(key=itemgetter(0))
        is_alive = not arrival.is_will and any(one.is_usable for one in samples)
        if self.retired_ms:
            if not is_alive or heard_ms <= self.retired_ms:
                return
            self.retired_ms = self.heard_ms = 0
        if self.is_passing and self.heard_ms:
            if heard_ms - self.heard_ms < min(plan.silent_ms / _PASSING_PARTS, _PASSING_MS_MAX):
                return
            self.is_passing, self.heard_ms = heard_ms - self.heard_ms > plan.silent_ms, 0
        placed = self._place(samples, arrival, values[-1])
        self.past = self.past if placed.samples else past
        is_alive &= self._note_holes(placed, values[-1].meaning)
        if (is_alive or not self.heard_ms) and (all_ms := self._all_heard_ms()):
            yield from self._hear(all_ms)
        yield from self._apply(placed, heard_ms, interval_ms, values[-1].meaning)

    def _all_heard_ms(self) -> int | None:
        """Return since when each of its sensors has been heard, or None if a silence must not end."""
        if not (self.mixing and self.mixing.hint and self.plan.silent_ms < inf):
            return self.arrived_ms
        heard_ms = min(self.mixing.heard.values(), default=None)
        is_open = any(one.is_silence for one in self.episodes.values())
        if is_open and (heard_ms is None or self.arrived_ms - heard_ms > self.plan.silent_ms):
            return None
        return heard_ms or self.arrived_ms

    def _place(self, samples: list[Sample], arrival: Arrival, value: Value) -> Placed:
        last, heard_ms = samples[-1], self.arrived_ms
        clock = self.clock or DeviceClock.after(self.time_ms, self.lag_ms)
        may_be_own = self.holes and not clock.offset_ms and clock.time_ms < last.time_ms == heard_ms
        if samples[0].time_ms == last.time_ms == arrival.position[0] and not may_be_own:  # it has been given no time
            self.clock = None
            samples = [one._replace(time_ms=heard_ms) for one in samples]
            return Placed(samples, self.lag_ms, clock.sure_ms, clock.old(()))
        holes = self.holes = self.holes or Holes.of(self, samples[0].time_ms, self.cleared, self.pause_ms)
        is_history, offset_ms = (
            isinstance(value, Buffered) or (value.metric and value.metric.is_historical),
            clock.offset_ms,
        )
        expected = Expected.HISTORY if is_history else holes.expects(last.time_ms + offset_ms)
        patience_ms = holes.patience_ms(last, offset_ms, heard_ms, self) if clock.skipped else 0
        placed = clock.place(samples, heard_ms, expected, patience_ms)
        self.clock = None if clock.is_right else clock
        if holes.upload and clock.offset_ms != offset_ms:  # it was no upload
            holes.forget(heard_ms)
        return placed

    def _note_holes(self, placed: Placed, meaning: Meaning | None) -> bool:
        """Give samples to its holes before they are judged, and return whether they are a sign of life."""
        is_new = self.holes is None or self.holes.take(placed, self.arrived_ms, self, meaning)
        self.usual_ms = min(self.plan.usual_ms, self.holes.usual_ms if self.holes else inf)
        return is_new

    def _apply(
        self, placed: Placed, heard_ms: int, interval_ms: int, meaning: Meaning | None = None
    ) -> Iterator[Change]:
        if not placed.samples:
            return
        for episode in self.episodes.values():
            episode.shift(placed.shift_ms, placed.after_ms)
        for memory in self.memory.values() if self.memory and placed.shift_ms else ():
            memory.shift(placed.shift_ms, placed.after_ms)
        self.time_ms = placed.samples[-1].time_ms
        self.lag_ms = heard_ms - self.time_ms
        for sample in placed.samples:
            time_ms, raw, number, flaw, unit = sample
            yield from self._reach(time_ms)
            if sample.is_usable:
                self._note_habit(raw)
                was_idle = bool(self.gap and self.gap.is_idle)
                yield from self._end_gap(heard_ms)
                self.raw, self.number, self.is_suspect = raw, number, bool(flaw)
                if unit != self.unit:
                    self._change_unit(unit, meaning)
                for rule in self.plan.limits:
                    if rule.within_ms and number is not None and not flaw:
                        yield from self._count(rule, time_ms, number, meaning)
                if self.plan.states:
                    yield from self._take_instants(time_ms, was_idle=was_idle)
                yield from self._judge(time_ms)
        if not sample.is_usable:
            is_idle = flaw == NULL and self._may_be_unset
            yield from self._lack(MISSING if is_idle else flaw, interval_ms)
            if is_idle and self.gap:
                self.gap.is_idle = True

    def _take_instants(self, time_ms: int, *, was_idle: bool) -> Iterator[Change]:
        for rule in self.plan.states:
            if (step := instant(rule, time_ms, self.raw, self.number, was_idle=was_idle)) is None:
                continue
            if rule.is_deferred:
                self.has_new_steps |= self.remember(rule).note(step)
            else:
                follow(self.episodes, rule, step, partial(self.alarm_id, rule.name, time_ms, self.position))
        yield from self._reach(time_ms)

    def _count(self, rule: Rule, time_ms: int, number: float, meaning: Meaning | None) -> Iterator[Change]:
        """Take a counter's reading. A rise that is spread over a long run of false readings may have been a burst."""
        memory = self.remember(rule)
        memory.rise = memory.rise or Rise()
        step = memory.rise.take(time_ms, number, meaning, rule.within_ms)
        if step.span_ms and not self.step(rule, time_ms).raises:
            rise = converted(step.increase, self.unit, self.quantity, rule.unit, is_rise=True)
            if rule.is_alarming(rise, rise, is_raised=False):
                yield from self.not_judged([rule.name], *step.span_ms, "it rose while it sent false readings")

    def _change_unit(self, unit: str | None, meaning: Meaning | None) -> None:
        """A unit that a mapping declares is the operator's choice. Totals in two units have no difference."""
        for memory in self.memory.values() if self.memory and differ(self.unit, unit) else ():
            memory.rise = None
        self.first_unit, self.unit = None if meaning and meaning.unit else self.first_unit or self.unit, unit

    @property
    def _may_be_unset(self) -> bool:
        """Whether null may mean idle, as in a button's `"action": null`. Under `normal`, or in a guard, it can't."""
        plan = self.plan
        is_strict = plan.needs_number or plan.guards or any(rule.normal is not None for rule in plan.states)
        return bool(plan.states) and not is_strict

    def _note_habit(self, raw: Raw) -> None:
        # A state that comes back unchanged may be an event, such as the press of a button.
        # After an unusable value, the old number is a change.
        is_repeat = raw == self.raw and not (self.gap and (self.plan.states or self.gap.why != MISSING))
        self.skips = self.skips * 9 // 10
        if self.gap:
            self.habit, self.skips = self.gap.lesson(self.habit, self.skips, has_changed=not is_repeat)
        self.habit = habit_after(self.habit, is_repeat=is_repeat)

    def _lack(self, why: str, interval_ms: int, others: Sequence[Value] = ()) -> Iterator[Change]:
        """Take a message without a usable value."""
        plan, time_ms = self.plan, self.arrived_ms
        if why == MISSING and plan.is_required is False:
            return
        yield from self._reach_gap(time_ms - 1)
        gap = self.gap = self.gap or Gap(Episode(self.alarm_id(STATUS_RULE, self.position), time_ms))
        if why != MISSING or plan.is_required:
            gap.note_flaw(why, time_ms, interval_ms, plan)
            self._note_unknown(time_ms)
            for episode in (self.episodes.get(rule.name) for rule in plan.rules if not rule.is_deferred):
                if episode and episode.ended_ms is not None:  # nobody knows whether the value has stayed normal
                    episode.due_ms, episode.ended_ms, gap.has_cancelled_clear = None, None, True
        else:
            gap.note_absence(others, time_ms, plan, habit=self.habit, skips=self.skips)
        yield from self._reach_gap(time_ms)

    def _reach_gap(self, time_ms: int) -> Iterator[Change]:
        if (gap := self.gap) and (due_ms := gap.episode.due_ms) and due_ms <= time_ms and self._has_condition:
            gap.episode.reach(due_ms)
            self._note_unknown(due_ms)
            yield Change(self._gap_record(gap), due_ms)

    def _end_gap(self, time_ms: int) -> Iterator[Change]:
        if gap := self.gap:
            yield from self._reach_gap(time_ms - 1)
            self.gap, gap.episode.ended_ms = None, time_ms
            if gap.episode.raised_ms is not None:
                yield Change(self._gap_record(gap), time_ms)

    def _judge(self, time_ms: int) -> Iterator[Change]:
        """Apply the rules to the last value, which has this time."""
        for rule in () if self.raw is None else self.plan.judging:
            step, episode = self.step(rule, time_ms), self.episodes.get(rule.name)
            if step.is_lapse and self.raw not in self.words:
                self.words = (*self.words, self.raw)[-_WORDS_MAX:]
            if self.mixing and step.raises and not isinstance(rule, GuardRule):
                self.mixing.raised_by = self.mixing.content
            if not (rule.is_deferred or isinstance(rule, GuardRule)):
                # After a restart, a normal value from before a gap clears nothing.
                if step.raises or (episode and not (self.gap and episode.raised_ms and step.holds is False)):
                    follow(self.episodes, rule, step, partial(self.alarm_id, rule.name, time_ms, self.position))
                if self.mixing and episode and step.raises is False:
                    self._doubt_end(self.mixing, rule, episode, time_ms)
                if self.holes and rule.name in self.episodes:
                    self.holes.note(rule.name, self.episodes[rule.name])
            elif (self.gap and self.gap.has_failed) or (step.raises is None and self.is_held(rule)):
                continue
            elif rule.unchanged_for:
                memory, is_raised = self.remember(rule), episode is not None and episode.raised_ms is not None
                # A jump to an error code clears nothing, also if the alarm still waits for the site's progress.
                has_lasted = any(one.raises and one.time_ms + rule.lasts_ms <= time_ms for one in memory.steps[-1:])
                if not self.is_suspect or (step.raises and not (is_raised or has_lasted)):
                    self.has_new_steps |= memory.note_value(step, rule.lasts_ms, is_raised=is_raised)
            else:
                self.has_new_steps |= self.remember(rule).note(
                    step if rule.is_deferred or step.is_lapse else Step(*step[:3])
                )
        yield from self._reach(time_ms)

    def _doubt_end(self, mixing: Mixing, rule: Rule, episode: Episode, time_ms: int) -> None:
        """Take a normal value that may turn out to be another sensor's."""
        if rule.name not in self.episodes:
            mixing.interrupted.setdefault(rule.name, episode)
        elif episode.ended_ms is not None:
            episode.due_ms = max(episode.ended_ms + rule.clear_after_ms, time_ms + mixing.wait_ms(self.pause_ms))

    def _note_unknown(self, time_ms: int) -> None:
        for rule in self.plan.judging:
            if rule.is_deferred or isinstance(rule, GuardRule):
                self.remember(rule).note(Step(time_ms, None, None, self.reading(rule)))

    def advance(self, complete_ms: int, uptime: Uptime) -> Iterator[Change]:
        """Take the site's progress."""
        if self.retired_ms:
            return
        if self.clock and (skipped := self.clock.skipped) and self._believed_at_ms() <= complete_ms:
            self._note_holes(placed := self.clock.restart([skipped]), None)
            yield from self._apply(placed, skipped[1], 0)
        if self.unread and (period := self.unread.pop(complete_ms)):
            why = "a list in its payload can't be read, as `tidegate mapping try` explains"
            yield from self.not_judged([rule.name for rule in self.plan.rules + self.plan.guards], *period, why)
        if (dead_ms := self._dead_at_ms(uptime)) <= complete_ms:
            self.gap = Gap(Episode(self.alarm_id(STATUS_RULE, self.heard_ms), self.heard_ms, round(dead_ms)), SILENT)
        yield from self._reach(complete_ms - self.lag_ms)
        yield from self._reach_gap(complete_ms)
        for rule in self.plan.rules:
            if not rule.silent_ms or self.is_passing:
                continue
            yield from self._judge_silences(rule, complete_ms, uptime) if self.silences else ()
            if (
                rule.name not in self.episodes
                and (due_ms := uptime.silent_at_ms(self.heard_ms, rule.silent_ms)) < complete_ms
            ):
                episode = self.episodes[rule.name] = Episode(
                    self.alarm_id(rule.name, self.heard_ms), self.heard_ms, raised_ms=due_ms, is_silence=True
                )
                yield Change(self._record(rule, episode), due_ms)
        self.silences = tuple(one for one in self.silences if one[2] > complete_ms)

    def _judge_silences(self, rule: Rule, complete_ms: int, uptime: Uptime) -> Iterator[Change]:
        doubted_ms: list[int] = []
        for began_ms, ended_ms in (one[1:] for one in self.silences if one[0] == rule.name and one[2] <= complete_ms):
            if (due_ms := uptime.silent_at_ms(began_ms, rule.silent_ms)) < ended_ms:
                episode = Episode(self.alarm_id(rule.name, began_ms), began_ms, raised_ms=due_ms, ended_ms=ended_ms)
                yield Change(self._record(rule, episode), due_ms)
                yield Change(self._record(rule, episode, is_clear=True), ended_ms)
            elif uptime.silent_at_ms(began_ms, rule.silent_ms, may_guess=False) < ended_ms:
                doubted_ms += began_ms, ended_ms
        if doubted_ms:
            why = "its whole site was silent at times, and may have had no power"
            yield from self.not_judged([rule.name], doubted_ms[0], doubted_ms[-1], why)

    def due_times_ms(self, uptime: Uptime) -> Iterator[float]:
        """The times of the site's progress at which `advance` has something to do."""
        if self.retired_ms:
            return
        for rule in self.plan.rules if self.episodes else ():
            if (episode := self.episodes.get(rule.name)) and episode.due_ms is not None and not rule.is_deferred:
                yield episode.due_ms + self.lag_ms
        if self.holes and self.holes.upload:
            yield self.holes.upload.due_ms
        if self.unread and self.unread.period:
            yield self.unread.due_ms
        yield from (self._believed_at_ms(), self._dead_at_ms(uptime), self.silences[0][2] if self.silences else inf)
        if self.gap and self.gap.episode.due_ms and self._has_condition:
            yield self.gap.episode.due_ms
        for rule in self.plan.rules:
            if rule.silent_ms and rule.name not in self.episodes and not self.is_passing:
                yield uptime.silent_at_ms(self.heard_ms, rule.silent_ms) + 1

    def _believed_at_ms(self) -> float:
        """A lone sample that seemed to be an old one counts after all, if it is alarming and nothing follows it."""
        if not (self.clock and self.clock.skipped) or self.clock.is_backfilling:
            return inf
        sample, heard_ms = self.clock.skipped
        wait_ms = 2 * self.pause_ms if self.habit >= REGULAR else min(2 * self.pause_ms, BACKFILL_MS)
        is_wrong = sample.flaw or self.plan.is_alarming(sample, self.quantity)
        wait_ms = max(wait_ms, BACKFILL_MS if self.holes and self.holes.expects(sample.time_ms) else TOLERANCE_MS)
        return heard_ms + wait_ms if is_wrong and self.clock.time_ms - sample.time_ms <= ZONE_MS_MAX else inf

    def _dead_at_ms(self, uptime: Uptime) -> float:
        """When a sensor that used to send regularly is reported, although no rule has `silent_for`."""
        is_covered = self.gap and (self.gap.episode.due_ms or self.gap.episode.raised_ms)
        if is_covered or not self.plan.reports_silence or (self.habit < HABIT_MAX and not self.plan.is_required):
            return inf
        return uptime.silent_at_ms(self.arrived_ms, max(SILENT_MS_MIN, 2 * self.pause_ms))

    def _hear(self, heard_ms: int) -> Iterator[Change]:
        for rule in self.plan.rules:
            if rule.silent_ms and (episode := self.episodes.pop(rule.name, None)):
                episode.ended_ms = heard_ms
                yield Change(self._record(rule, episode, is_clear=True), heard_ms)
            elif self.heard_ms and 0 < rule.silent_ms < heard_ms - self.heard_ms:
                self.silences = (*self.silences, (rule.name, self.heard_ms, heard_ms))
        self.heard_ms = heard_ms

    def _reach(self, time_ms: int) -> Iterator[Change]:
        """The last value has held until this time."""
        for rule in self.plan.rules if self.episodes else ():
            episode = self.episodes.get(rule.name)
            if episode and (due_ms := episode.due_ms) is not None and due_ms <= time_ms and not rule.is_deferred:
                for changed, is_clear in reach(self.episodes, rule.name, due_ms):
                    yield Change(self._record(rule, changed, is_clear=is_clear), due_ms + self.lag_ms)
